"""`curve-fs`: the data process that serves one mount of a file system (see `worker.lifecycle`).

When the kernel closes the FUSE connection, the process flushes the remaining writes. It then creates a marker file,
which tells the volume host that no successor is needed.

A *successor* is the process that continues the same FUSE connection after this one has exited, and it is started with
`--takeover`. The two kinds of process treat errors differently. The first process of a mount reports an error and
exits, which fails the mount operation. A successor serves a mount that applications already use, so it retries opening
the file system. If the cluster refuses the mount permanently, the mount is *lost*: the process stays, and fails the
requests with ESTALE so that applications do not hang.

The process starts in two steps. `_open` gets access from the MDS, which does not disturb a predecessor that is still
serving. `_serve` then fences all predecessors at the metaservers, and resumes from the state that they left on disk.

The base class, `Worker`, calls these methods and the other hooks. When the process is told to stop, the requests in
flight get a moment to complete. `_on_drained` runs after that, `_on_stopped` once the process no longer replies to the
kernel, and `_close` just before it exits. `_handle` executes the volume host's control requests. Setting `_finished`
ends the process.
"""

import argparse
import asyncio
from pathlib import Path

import msgspec

from curve_storage.client.cluster import Cluster
from curve_storage.client.config import load_client_config
from curve_storage.errors import CurveError, FailedPrecondition, InvalidArgument, NotFound
from curve_storage.fs.client.cache.cache_directory import CacheLimits
from curve_storage.fs.mount.fuse_ops import FilesystemOperations
from curve_storage.fs.mount.mount import FilesystemMount, LostMountOperations
from curve_storage.fuse.abi import Opcode
from curve_storage.fuse.handshake import SessionParameters
from curve_storage.proto import filesystems_pb2
from curve_storage.system import allocator, mountinfo
from curve_storage.telemetry import logs
from curve_storage.volumehost import fuse_abort
from curve_storage.volumehost.fs.mount_state import FINISHED
from curve_storage.volumehost.ipc.messages import (
    Operation,
    Prepare,
    Report,
    WithheldReply,
)
from curve_storage.volumehost.ipc.server import Reply
from curve_storage.volumehost.worker import entry_point
from curve_storage.volumehost.worker.lifecycle import Worker

_log = logs.get("filesystem")


class FilesystemProcess(Worker):
    """Serves the FUSE requests of one mount, or fails them all if the mount has lost access to its file system."""

    def __init__(self, arguments: argparse.Namespace) -> None:
        super().__init__(arguments, "the file system", f"{arguments.filesystem} at {arguments.path}")
        self._cluster: Cluster | None = None
        self._mount: FilesystemMount | None = None
        self._requests: FilesystemOperations | None = None
        # Why the mount has lost access to its file system, in which case all requests are answered with errors.
        self._lost: CurveError | None = None
        self._finishing: asyncio.Task[None] | None = None
        self._connection: int | None = None
        """The kernel's number for the FUSE connection."""

    async def _open(self) -> None:
        arguments = self._arguments
        requested = filesystems_pb2.Mount(
            id=arguments.mount, node=arguments.node, path=arguments.path, read_only=arguments.read_only
        )
        while self._mount is None and self._lost is None:
            try:
                self._cluster = self._cluster or Cluster(load_client_config(arguments.config))
                self._mount = await FilesystemMount.open(
                    self._cluster, arguments.filesystem, requested, arguments.generation, again=arguments.takeover
                )
            except CurveError as error:
                if not arguments.takeover:
                    # The caller of the mount operation is waiting for the result, and can retry.
                    raise
                # These refusals are permanent. For example, the mount has been released at the MDS.
                if isinstance(error, NotFound | FailedPrecondition):
                    self._lost = error
                else:
                    # In a successor, this only pauses before the next attempt.
                    await self._pause_or_raise(error)

    async def _serve(self) -> None:
        # Look this up now, because the mount table no longer has it once the node unmounts its file systems.
        source = f"curve:{self._arguments.filesystem}:{self._arguments.folder.name}"
        # The number of a FUSE connection is the minor device number of its mount.
        self._connection = next((each.device[1] for each in mountinfo.mounts() if each.source == source), None)
        if self._mount is not None:
            arguments = self._arguments
            # The base class saves unanswered requests on disk for a successor, and encrypts them with this cipher.
            self._cipher = self._mount.cipher
            limits = CacheLimits(arguments.cache_size, arguments.cache_free)
            try:
                self._requests = await self._mount.take_over(
                    arguments.folder,
                    arguments.caches,
                    limits,
                    write_behind=arguments.write_behind,
                    read_leases=arguments.read_leases,
                    mount_point=arguments.path,
                )
            except (FailedPrecondition, InvalidArgument) as error:
                if not self._arguments.takeover:
                    raise
                self._lost = error
        session = self._start_session(self._requests or LostMountOperations(), self._on_connection_closed)
        if self._mount is not None and self._requests is not None:
            self._mount.attach_session(session, self._on_fenced)
            self._mount.track_directories(self._requests)
        else:
            _log.error(
                "mount has lost access to its file system; all I/O fails until it is unmounted", reason=str(self._lost)
            )

    def _on_negotiated(self, parameters: SessionParameters) -> None:
        if self._requests is not None:
            self._requests.on_negotiated(parameters.flags)
        super()._on_negotiated(parameters)

    def _on_fenced(self, error: CurveError) -> None:
        """Exit, because the metaserver has fenced this process.

        Either a newer process serves the mount, or the mount was released. The replacement process finds out which.
        """
        # After an unmount, `_finish` is already ending this process.
        if self._finishing is None:
            _log.warning(
                "data process was fenced off from its mount; exiting so that a successor can take over",
                reason=str(error),
            )
            self._exit_for_successor()

    def _on_connection_closed(self) -> None:
        self._finishing = asyncio.get_running_loop().create_task(self._finish())

    async def _finish(self) -> None:
        """Flush the remaining writes after the last unmount, create the marker file, and let the process exit."""
        try:
            if self._mount is not None:
                await self._mount.finish()
            (self._arguments.folder / FINISHED).touch()
        finally:
            self._finished.set()

    def _is_mounted(self) -> bool:
        # After SIGTERM, the base class keeps serving while this is true, unless I/O is stalled. It need never be false:
        # after the last unmount, `_finish` ends the process as soon as it has flushed its writes.
        return True

    def _end_connection(self) -> None:
        # This is called after SIGTERM if the keeper is gone, so that no successor can answer the remaining requests.
        # Exiting is not enough to fail them: a thread that invalidates pages may be waiting for one of those reads. It
        # cannot be killed, and would keep the descriptor open forever.
        if self._connection is not None:
            try:
                fuse_abort.abort(self._connection)
            except CurveError as error:
                _log.error("failed to abort the FUSE connection; its pending I/O may hang", reason=str(error))

    async def _on_drained(self) -> None:
        if self._mount is not None:
            await self._mount.release_leases()

    async def _on_stopped(self) -> None:
        if self._finishing is not None:
            # The marker file is not created then, so a successor completes the flush.
            self._finishing.cancel()
        if self._mount is not None:
            self._mount.stop()

    async def _close(self) -> None:
        if self._mount is not None:
            await self._mount.close()
        if self._cluster is not None:
            await self._cluster.close()

    async def _handle(self, operation: Operation) -> Reply:
        # `Prepare` asks a process to leave its failed requests unanswered, in case they fail only because the successor
        # has fenced it. Here the successor fences nothing until this process has stopped, so none are withheld.
        if isinstance(operation, Prepare):
            return Reply(WithheldReply(0))
        return await super()._handle(operation)

    def _report(self) -> Report:
        report = super()._report()
        # An application may wait for a file lock indefinitely, so an old request does not indicate a stall.
        report.oldest = 0.0
        report.lost = str(self._lost or "")
        if self._session is not None:
            by_opcode = self._session.statistics.by_opcode
            report.operations = {Opcode(opcode).name.lower(): count for opcode, count in by_opcode.items()}
        if self._requests is not None:
            report.directories = self._requests.directories.report()
        if (mount := self._mount) is None:
            return report
        report.stalled = mount.stall.reason()
        report.lost = str(self._lost or mount.lost or "")
        # A report has all the fields of a `MountSummary`.
        return msgspec.structs.replace(report, **msgspec.structs.asdict(mount.summarize()))


def main() -> None:
    allocator.reuse_large_buffers()
    parser = entry_point.create_parser("curve-fs", "Serves one mount of a file system.")
    parser.add_argument("--filesystem", required=True, help="name of the file system")
    parser.add_argument("--mount", type=int, required=True, help="id of the mount")
    parser.add_argument("--path", required=True, help="mount point")
    parser.add_argument("--folder", type=Path, required=True, help="directory for the state that a successor needs")
    parser.add_argument(
        "--caches", type=Path, required=True, help="directory with the retained caches of earlier mounts"
    )
    parser.add_argument(
        "--no-write-behind",
        dest="write_behind",
        action="store_false",
        help="make every change wait for the metaservers",
    )
    parser.add_argument(
        "--no-read-leases", dest="read_leases", action="store_false", help="send every query to the metaservers"
    )
    parser.add_argument(
        "--generation", type=int, required=True, help="number of this process; higher than that of all its predecessors"
    )
    parser.add_argument("--cache-size", type=int, default=0, help="size limit of the file cache in bytes")
    parser.add_argument("--cache-free", type=float, default=0.0, help="fraction of the disk that the cache leaves free")
    # A process that is started in advance has nothing more to preload than the imports of this module.
    arguments = parser.parse_args(entry_point.command_line(lambda: None))
    entry_point.serve(arguments, "filesystem", "curve-fs", lambda: FilesystemProcess(arguments))


if __name__ == "__main__":
    main()
