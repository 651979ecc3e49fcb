"""The chunkserver's Prometheus gauges, which are computed at scrape time.

The *pool* is the disk's stock of preallocated chunk files. `host` runs the Raft groups and knows which of them are
corrupt. The replicas in `copysets.damaged` are not run at all.
"""

from collections.abc import Iterator

from curve_storage.block.chunkserver.copyset.open_files import OpenFiles
from curve_storage.block.chunkserver.copyset.registry import BlockCopysets
from curve_storage.block.chunkserver.disk.file_pool import ChunkPool
from curve_storage.block.chunkserver.disk.monitor import DiskMonitor
from curve_storage.consensus.api import ConsensusHost
from curve_storage.telemetry import scraped
from curve_storage.telemetry.scraped import Sample, ScrapeCollector
from curve_storage.units import CHUNK_SIZE

_POOL_FREE = scraped.gauge("curve_chunkserver_chunk_files_free_bytes", "Size of the free chunk files")
_POOL_CAPACITY = scraped.gauge("curve_chunkserver_chunk_files_capacity_bytes", "Size of all chunk files, used and free")
_FORMATTED = scraped.gauge(
    "curve_chunkserver_chunk_files_format_ratio", "Fraction of the chunk files that are preallocated"
)
_DAMAGED = scraped.gauge("curve_chunkserver_copysets_damaged", "Replicas out of service until they are rebuilt")
_HALTED = scraped.gauge(
    "curve_chunkserver_copysets_halted", "Replicas that apply no entries until this chunkserver is upgraded"
)
_HIBERNATING = scraped.gauge("curve_chunkserver_copysets_hibernating", "Idle replicas whose Raft timers are suspended")
_APPLY_LAG = scraped.gauge("curve_chunkserver_apply_lag_entries", "Committed entries not yet applied")
_CHUNKS = scraped.gauge("curve_chunkserver_chunks", "Chunks on this disk")
_OPEN = scraped.gauge("curve_chunkserver_open_chunks", "Chunk and layer files that are open")
_OPEN_LIMIT = scraped.gauge(
    "curve_chunkserver_open_chunks_limit", "Open files beyond which one is closed for each that is opened"
)
_LAYERS = scraped.gauge("curve_chunkserver_layers", "Layer files, which hold the writes after a snapshot or a clone")
_LAYER_BYTES = scraped.gauge("curve_chunkserver_layer_bytes", "Bytes in layer files")
_CLONED = scraped.gauge("curve_chunkserver_cloned_chunks", "Cloned chunks that still read from their source")
_MISSING = scraped.gauge(
    "curve_chunkserver_chunks_hollow", "Chunks that have no file on this disk and must be fetched from another replica"
)
_READ_ONLY = scraped.gauge("curve_chunkserver_read_only", "1 while the file system is full")


class ChunkServerGauges(ScrapeCollector):
    """Collects gauges for the chunk pool, the replicas and the disk."""

    def __init__(
        self, host: ConsensusHost, copysets: BlockCopysets, pool: ChunkPool, disk: DiskMonitor, files: OpenFiles
    ) -> None:
        self._host = host
        self._copysets = copysets
        self._pool = pool
        self._disk = disk
        self._files = files

    def samples(self) -> Iterator[Sample]:
        pool = self._pool.status()
        statuses = self._host.statuses()
        missing_chunks = sum(len(one.chunks.missing_chunks) for one in self._copysets.by_group.values())
        tables = [one.layers for one in self._copysets.by_group.values()]
        # `chunks` also holds the layer files, so they are subtracted below.
        files = sum(len(one.chunks) for one in self._copysets.by_group.values())
        layers = sum(table.file_count for table in tables)
        yield _POOL_FREE.sample(pool.free * CHUNK_SIZE)
        yield _POOL_CAPACITY.sample(pool.total * CHUNK_SIZE)
        yield _FORMATTED.sample(pool.format_percent / 100)
        yield _DAMAGED.sample(len(self._copysets.damaged) + sum(one.corrupt for one in statuses))
        yield _HALTED.sample(sum(bool(one.halted) for one in statuses))
        yield _HIBERNATING.sample(sum(one.hibernating for one in statuses))
        yield _APPLY_LAG.sample(sum(one.commit - one.applied for one in statuses))
        yield _CHUNKS.sample(files - layers)
        yield _OPEN.sample(len(self._files))
        yield _OPEN_LIMIT.sample(self._files.limit)
        yield _LAYERS.sample(layers)
        yield _LAYER_BYTES.sample(sum(table.size for table in tables))
        yield _CLONED.sample(sum(table.dependent_chunks for table in tables))
        yield _MISSING.sample(missing_chunks)
        yield _READ_ONLY.sample(self._disk.read_only)
