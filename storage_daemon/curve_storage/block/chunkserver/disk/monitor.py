"""What the heartbeat says of a disk with chunks, and what clients are told while it is full."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from curve_storage.block.chunkserver.disk.file_pool import ChunkPool
from curve_storage.errors import CurveError, NoSpace
from curve_storage.proto import mds_pb2
from curve_storage.replica_server.disk.health import DiskState
from curve_storage.telemetry import logs

log = logs.get("disk")


class DiskMonitor(DiskState):
    """Implements copyset.DiskSpace. An empty pool only stops new chunks, a full file system all writes."""

    def __init__(self, directory: Path, pool: ChunkPool, on_failed: Callable[[CurveError], None]) -> None:
        super().__init__(directory, on_failed)
        self._pool = pool
        self._was_full = False
        self.crowded = 0
        """Copysets in which acknowledged writes wait for space."""

    def no_space(self) -> NoSpace:
        status = self._pool.status()
        if status.formatting:
            return NoSpace(
                f"the chunk pool is still being made ({status.format_percent} %)", todo="Retry in a few seconds"
            )
        return NoSpace(
            f"the chunk pool is used up ({status.free} of {status.total} chunks free, {status.reserve} in reserve)",
            todo="Delete volumes, add chunkservers, or enlarge pool.size",
        )

    def state(self) -> tuple[mds_pb2.DiskState.ValueType, str]:
        status = self._pool.status()
        full = status.full and not status.formatting
        if full != self._was_full:
            self._was_full = full
            log.warning("the chunk pool is used up" if full else "the chunk pool has chunks again", free=status.free)
        found = super().state()
        if found[0] != mds_pb2.DISK_STATE_NORMAL:
            return found
        if full:
            return mds_pb2.DISK_STATE_FULL, str(self.no_space())
        if self.crowded:
            return mds_pb2.DISK_STATE_FULL, f"acknowledged writes of {self.crowded} copysets wait for space"
        if status.formatting:
            return mds_pb2.DISK_STATE_FORMATTING, f"the chunk pool is being made: {status.format_percent} %"
        return mds_pb2.DISK_STATE_NORMAL, status.message
