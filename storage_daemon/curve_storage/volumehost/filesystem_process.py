"""`curve-fs`: the data process that serves one mount of a file system (see `worker.lifecycle`).

When the kernel closes the FUSE connection, the process flushes the remaining writes. It then creates a marker file,
which tells the volume host that no successor is needed.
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
    """Serves the FUSE requests of one mount, or fails them all if the mount has lost access to its file system."""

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
        # Each file that is being written needs a descriptor.
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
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
                    # The caller of the mount operation is waiting for the result, and can retry.
                    raise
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
                    write_behind=given.write_behind,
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
            _log.error(
                "mount has lost access to its file system; all I/O fails until it is unmounted", reason=str(self._lost)
            )

    def _negotiated(self, facts: SessionFacts) -> None:
        if self._requests is not None:
            self._requests.granted = facts.flags
        super()._negotiated(facts)

    def _fenced(self, error: CurveError) -> None:
        """Exit because another process serves the mount or the mount was released. The successor finds out which."""
        if self._finishing is None:
            _log.warning(
                "data process was fenced off from its mount; exiting so that a successor can take over",
                reason=str(error),
            )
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
        # A successor on standby does not fence this process, so there are no errors to withhold.
        if message.get("op") == "prepare":
            return {"withheld": 0}, []
        return await super()._handle(message)

    def _report(self) -> dict[str, Any]:
        mount = self._mount
        lost = self._lost or (mount.lost if mount is not None else None)
        return {
            **super()._report(),
            "stalled": mount.stall.reason() if mount is not None else self._waiting,
            # An application may wait for a file lock indefinitely, so an old request does not indicate a stall.
            "oldest": 0.0,
            "lost": str(lost or ""),
        }


def main() -> None:
    parser = lifecycle.parser("curve-fs", "Serves one mount of a file system.")
    parser.add_argument("--filesystem", required=True, help="name of the file system")
    parser.add_argument("--mount", type=int, required=True, help="id of the mount")
    parser.add_argument("--path", required=True, help="mount point")
    parser.add_argument("--folder", type=Path, required=True, help="directory for the state that a successor needs")
    parser.add_argument(
        "--caches", type=Path, required=True, help="directory with the retained caches of earlier mounts"
    )
    parser.add_argument("--kept", type=Path, required=True, help="directory for writes that are refused")
    parser.add_argument(
        "--late-limit",
        type=float,
        required=True,
        help="seconds without contact to the cluster after which unsynced writes are refused",
    )
    parser.add_argument(
        "--no-write-behind",
        dest="write_behind",
        action="store_false",
        help="make every change wait for the metaservers",
    )
    parser.add_argument(
        "--generation", type=int, required=True, help="number of this process; higher than that of all its predecessors"
    )
    parser.add_argument("--cache-size", type=int, default=0, help="size limit of the file cache in bytes")
    parser.add_argument("--cache-free", type=float, default=0.0, help="fraction of the disk that the cache leaves free")
    parser.add_argument("--entry-timeout", type=float, default=1.0, help="seconds for which names are cached")
    parser.add_argument("--attribute-timeout", type=float, default=1.0, help="seconds for which attributes are cached")
    parser.add_argument(
        "--passthrough", choices=get_args(Policy), default="never", help="which cached files the kernel reads directly"
    )
    arguments = parser.parse_args(lifecycle.command_line(lambda: None))
    lifecycle.serve(arguments, "filesystem", "curve-fs", lambda: FilesystemProcess(arguments))


if __name__ == "__main__":
    main()
