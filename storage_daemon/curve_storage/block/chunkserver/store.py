"""Report a chunkserver's capacity and load in heartbeats, and run its periodic housekeeping.

The *pool* is the disk's stock of preallocated chunk files, and preallocating them is called *formatting*. *Layers* are
sparse files with the writes after a snapshot. The pool gives up `layer_share` files to make room for them. The *trash*
here holds the files of removed replicas.
"""

from collections.abc import Callable

from curve_storage.block.chunkserver.copyset.registry import BlockCopysets
from curve_storage.block.chunkserver.disk.file_pool import ChunkPool
from curve_storage.block.chunkserver.disk.monitor import DiskMonitor
from curve_storage.block.chunkserver.statistics import IoStatistics
from curve_storage.clock import Clock
from curve_storage.errors import CurveError
from curve_storage.replica_server.store import DiskUsage
from curve_storage.units import CHUNK_SIZE


class ChunkStore:
    """Reports a chunkserver's capacity and load for heartbeats, and runs its periodic housekeeping.

    It implements `replica_server.store.Store`. `clock` is the machine's local clock. `damaged_volumes` returns the
    IDs of the volumes with bad blocks that no other replica can repair.
    """

    def __init__(
        self,
        copysets: BlockCopysets,
        pool: ChunkPool,
        disk: DiskMonitor,
        statistics: IoStatistics,
        clock: Clock,
        damaged_volumes: Callable[[], set[int]] = set,
    ) -> None:
        self._copysets = copysets
        self._pool = pool
        self._disk = disk
        self._statistics = statistics
        self._clock = clock
        self._damaged_volumes = damaged_volumes

    def usage(self) -> DiskUsage:
        state, message = self._disk.state()
        pool = self._pool.status()
        rates = self._statistics.rates(self._clock.monotonic())
        return DiskUsage(
            state=state,
            message=message,
            # `usable` excludes the layers' share, which counts as both capacity and use. It also excludes a reserve
            # for committed writes. Those can take `used` above `usable`, hence the `min`.
            capacity=(pool.usable + self._pool.layer_share) * CHUNK_SIZE,
            used=(min(self._pool.used, pool.usable) + self._pool.layer_share) * CHUNK_SIZE,
            format_percent=pool.format_percent,
            read_iops=rates.read_iops,
            write_iops=rates.write_iops,
            read_bps=rates.read_bps,
            write_bps=rates.write_bps,
            damaged_volumes=tuple(sorted(self._damaged_volumes())),
        )

    def replica_size(self, group: int) -> int | None:
        """Return the bytes of a replica's chunks and layers, or None if it is not in service."""
        copyset = self._copysets.by_group.get(group)
        return None if copyset is None else len(copyset.chunks) * CHUNK_SIZE + copyset.layers.size

    async def housekeeping(self) -> None:
        """Recheck the disk's state and recycle expired trash, or all trash if a pool on the disk has run out."""
        self._pool.set_layer_bytes(sum(copyset.layers.size for copyset in self._copysets.by_group.values()))
        self._disk.probe_free_space()
        self._copysets.empty_trash(self._clock.monotonic(), urgent=self._pool.is_disk_exhausted)

    def failed(self, error: CurveError) -> None:
        self._disk.failed(error)
