"""Report the state of a chunkserver's disk in heartbeats, and build the errors for clients when it is full.

The *pool* is the disk's stock of preallocated chunk files, and preallocating them is called *formatting*. The pool is
*full* once only its reserve is free, which is kept for committed writes. That does not count while it is still growing.
"""

from collections.abc import Callable
from pathlib import Path

from curve_storage.block.chunkserver.disk.file_pool import ChunkPool
from curve_storage.errors import CurveError, NoSpace
from curve_storage.proto import mds_pb2
from curve_storage.replica_server.disk.health import DiskHealth
from curve_storage.telemetry import logs

log = logs.get("disk")


class DiskMonitor(DiskHealth):
    """Tracks whether a chunkserver's disk is still preallocating chunk files, is full, or has failed.

    An exhausted chunk pool only prevents new chunks, whereas a full file system prevents all writes.
    """

    def __init__(self, directory: Path, pool: ChunkPool, on_failed: Callable[[CurveError], None]) -> None:
        super().__init__(directory, on_failed)
        self._pool = pool
        self._was_full = False
        self.copysets_with_deferred_writes = 0
        """The number of copysets with acknowledged writes that are waiting for space."""

    def no_space_error(self) -> NoSpace:
        """Build the error for a write that needs a new chunk when the pool has none to spare."""
        status = self._pool.status()
        if status.formatting:
            return NoSpace(
                f"the chunk files are still being preallocated ({status.format_percent}% done)",
                todo="Retry in a few seconds",
            )
        return NoSpace(
            f"the chunk files are used up ({status.free} of {status.total} chunks free, {status.reserve} in reserve)",
            todo="Delete volumes, add chunkservers, or enlarge chunk_files.size",
        )

    def state(self) -> tuple[mds_pb2.DiskState.ValueType, str]:
        status = self._pool.status()
        full = status.full and not status.formatting
        if full != self._was_full:
            self._was_full = full
            log.warning("the chunk files are used up" if full else "chunk files are free again", free=status.free)
        base_state = super().state()
        if base_state[0] != mds_pb2.DISK_STATE_NORMAL:
            return base_state
        if full:
            return mds_pb2.DISK_STATE_FULL, str(self.no_space_error())
        if self.copysets_with_deferred_writes:
            return (
                mds_pb2.DISK_STATE_FULL,
                f"acknowledged writes of {self.copysets_with_deferred_writes} copysets wait for space",
            )
        if status.formatting:
            return mds_pb2.DISK_STATE_FORMATTING, f"preallocating chunk files: {status.format_percent}% done"
        return mds_pb2.DISK_STATE_NORMAL, status.message
