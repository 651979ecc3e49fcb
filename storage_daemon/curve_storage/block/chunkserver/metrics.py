"""The chunkserver's Prometheus gauges, which are computed at scrape time."""

from __future__ import annotations

from collections.abc import Iterator

from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from curve_storage.block.chunkserver.copyset.registry import BlockCopysets
from curve_storage.block.chunkserver.disk.file_pool import ChunkPool
from curve_storage.block.chunkserver.disk.monitor import DiskMonitor
from curve_storage.consensus.api import ConsensusHost, Role


class ChunkServerGauges(Collector):
    """Collects gauges for the chunk pool, the replicas and the disk."""

    def __init__(self, host: ConsensusHost, copysets: BlockCopysets, pool: ChunkPool, disk: DiskMonitor) -> None:
        self._host = host
        self._copysets = copysets
        self._pool = pool
        self._disk = disk

    def describe(self) -> Iterator[Metric]:
        return iter(())

    def collect(self) -> Iterator[Metric]:
        pool = self._pool.status()
        statuses = self._host.statuses()
        missing_chunks = sum(len(one.chunks.missing_chunks) for one in self._copysets.by_group.values())
        tables = [one.layers for one in self._copysets.by_group.values()]
        files = sum(len(one.chunks) for one in self._copysets.by_group.values())
        layers = sum(table.file_count for table in tables)
        values: dict[str, tuple[str, float]] = {
            "pool_free": ("Free chunk files in the pool", pool.free),
            "pool_total": ("Chunk files, used and free", pool.total),
            "pool_format_percent": ("Progress of preallocating the chunk pool, in percent", pool.format_percent),
            "copysets": ("Replicas on this disk", len(statuses)),
            "leaders": ("Copysets this chunkserver leads", sum(one.role is Role.LEADER for one in statuses)),
            "copysets_damaged": (
                "Replicas out of service until they are rebuilt",
                len(self._copysets.damaged) + sum(one.corrupt for one in statuses),
            ),
            "copysets_halted": (
                "Replicas that have stopped applying entries until this chunkserver is upgraded",
                sum(bool(one.halted) for one in statuses),
            ),
            "copysets_hibernating": (
                "Idle replicas whose Raft timers are suspended",
                sum(one.hibernating for one in statuses),
            ),
            "apply_lag": ("Committed entries not yet applied", sum(one.commit - one.applied for one in statuses)),
            "chunks": ("Chunks on this disk", files - layers),
            "layers": ("Layer files, which hold the writes that follow a snapshot or a clone", layers),
            "layer_bytes": ("Bytes in layer files", sum(table.size for table in tables)),
            "cloned_chunks": (
                "Cloned chunks that still read from their source",
                sum(table.dependent_chunks for table in tables),
            ),
            "chunks_hollow": (
                "Chunks that have no file on this disk and must be fetched from another replica",
                missing_chunks,
            ),
            "read_only": ("1 while the file system is full", float(self._disk.read_only)),
        }
        for name, (text, value) in values.items():
            yield GaugeMetricFamily(f"curve_chunkserver_{name}", text, value=value)
