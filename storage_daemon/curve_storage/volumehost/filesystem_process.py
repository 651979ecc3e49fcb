"""`curve-fs`: one process serves one mount of a file system. See `serving`.

When the kernel has ended the connection it stores what is left, and then says by a file that it needs no successor.
"""

from __future__ import annotations

import argparse
import asyncio
import resource
from pathlib import Path
from typing import Any, get_args

from curve_storage.client.cluster import Cluster
from curve_storage.client.config import load_client_config
from curve_storage.errors import CurveError, FailedPrecondition, InvalidArgument, NotFound
from curve_storage.fs.client.cache.disk_cache import Limits
from curve_storage.fs.client.kept_writes import Aside
from curve_storage.fs.mount.fuse_ops import FileRequests
from curve_storage.fs.mount.kernel_cache import Timeouts
from curve_storage.fs.mount.mount import LostMount, Mount
from curve_storage.fs.mount.passthrough import Policy
from curve_storage.fuse.handshake import SessionFacts
from curve_storage.proto import filesystems_pb2
from curve_storage.telemetry import logs
from curve_storage.volumehost.fs.mount_state import FINISHED
from curve_storage.volumehost.ipc.server import Reply
from curve_storage.volumehost.worker import lifecycle
from curve_storage.volumehost.worker.lifecycle import Serving

_SLABS = 8
_log = logs.get("filesystem")


class FilesystemProcess(Serving):
    def __init__(self, arguments: argparse.Namespace) -> None:
        super().__init__(arguments, "the file system", f"{arguments.filesystem} at {arguments.path}")
        self._cluster: Cluster | None = None
        self._mount: Mount | None = None
        self._requests: FileRequests | None = None
        self._lost: CurveError | None = None
        self._finishing: asyncio.Task[None] | None = None

    async def _open(self) -> None:
        arguments = self._arguments
        _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))  # one for each file that is being written
        wish = filesystems_pb2.Mount(
            id=arguments.mount, node=arguments.node, path=arguments.path, read_only=arguments.read_only
        )
        while self._mount is None and self._lost is None:
            try:
                self._cluster = self._cluster or Cluster(load_client_config(arguments.config))
                self._mount = await Mount.open(
                    self._cluster, arguments.filesystem, wish, arguments.generation, again=arguments.takeover
                )
            except CurveError as error:
                if not arguments.takeover:
                    raise  # somebody waits for the answer, and can try again
                if isinstance(error, NotFound | FailedPrecondition):
                    self._lost = error
                else:
                    await self._wait_after(error)

    async def _serve(self) -> None:
        if self._mount is not None:
            given = self._arguments
            self._mount.limit_late_writes(given.late_limit, Aside(given.kept, given.filesystem, given.path))
            limits = Limits(given.cache_size, given.cache_free)
            try:
                self._requests = await self._mount.take_over(
                    given.folder,
                    given.caches,
                    given.descriptor,
                    limits,
                    given.passthrough,
                    in_step=given.in_step,
                    timeouts=Timeouts(given.entry_timeout, given.attribute_timeout),
                )
            except (FailedPrecondition, InvalidArgument) as error:
                if not self._arguments.takeover:
                    raise
                self._lost = error
        session = self._start_session(self._requests or LostMount(), self._ended, _SLABS)
        if self._mount is not None and self._requests is not None:
            self._mount.served_by(session, self._fenced)
        else:
            _log.error("the file system is lost to this mount", reason=str(self._lost))

    def _negotiated(self, facts: SessionFacts) -> None:
        if self._requests is not None:
            self._requests.granted = facts.flags
        super()._negotiated(facts)

    def _fenced(self, error: CurveError) -> None:
        """Another process serves the mount, or it was released: a successor learns which."""
        if self._finishing is None:
            _log.warning("this process may not serve the mount any more", reason=str(error))
            self._give_way()

    def _ended(self) -> None:
        self._finishing = asyncio.get_running_loop().create_task(self._finish())

    async def _finish(self) -> None:
        try:
            if self._mount is not None:
                await self._mount.finish()
            (self._arguments.folder / FINISHED).touch()
        finally:
            self._finished.set()

    async def _drained(self) -> None:
        if self._mount is not None:
            await self._mount.give_back()

    async def _stopped(self) -> None:
        if self._finishing is not None:
            self._finishing.cancel()
        if self._mount is not None:
            self._mount.stop()

    async def _close(self) -> None:
        if self._mount is not None:
            await self._mount.close()
        if self._cluster is not None:
            await self._cluster.close()

    async def _handle(self, message: dict[str, Any]) -> Reply:
        if message.get("op") == "prepare":  # a successor on standby causes no errors here, so none is withheld
            return {"withheld": 0}, []
        return await super()._handle(message)

    def _report(self) -> dict[str, Any]:
        mount = self._mount
        lost = self._lost or (mount.lost if mount is not None else None)
        return {
            **super()._report(),
            "stalled": mount.stall.reason() if mount is not None else self._waiting,
            "oldest": 0.0,  # a program may wait for a lock as long as it likes
            "lost": str(lost or ""),
        }


def main() -> None:
    parser = lifecycle.parser("curve-fs", "Serves one mount of a file system.")
    parser.add_argument("--filesystem", required=True, help="its name")
    parser.add_argument("--mount", type=int, required=True, help="id of the mount")
    parser.add_argument("--path", required=True, help="where it is mounted")
    parser.add_argument("--folder", type=Path, required=True, help="for what a successor has to find")
    parser.add_argument("--caches", type=Path, required=True, help="where mounts that have ended have left theirs")
    parser.add_argument("--kept", type=Path, required=True, help="directory for writes that are refused")
    parser.add_argument("--late-limit", type=float, required=True, help="seconds of silence after which they are")
    parser.add_argument("--in-step", action="store_true", help="every change waits for the metaservers")
    parser.add_argument("--generation", type=int, required=True, help="higher than that of every process before")
    parser.add_argument("--cache-size", type=int, default=0, help="bytes of contents that are kept in the folder")
    parser.add_argument("--cache-free", type=float, default=0.0, help="share of its disk that they leave free")
    parser.add_argument("--entry-timeout", type=float, default=1.0, help="seconds for which names are cached")
    parser.add_argument("--attribute-timeout", type=float, default=1.0, help="seconds for which attributes are cached")
    parser.add_argument("--passthrough", choices=get_args(Policy), default="never", help="for which cached files")
    arguments = parser.parse_args(lifecycle.command_line(lambda: None))
    lifecycle.serve(arguments, "filesystem", "curve-fs", lambda: FilesystemProcess(arguments))


if __name__ == "__main__":
    main()
