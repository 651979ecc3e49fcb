"""Prometheus metrics of the attached volumes and the mounts, taken from the latest reports of their data processes."""

from __future__ import annotations

import os
from collections.abc import Iterable
from itertools import accumulate
from pathlib import Path
from typing import Any

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from curve_storage.system.kernel import supports_fuse_resend
from curve_storage.telemetry import metrics
from curve_storage.volumehost.fs import kept_writes
from curve_storage.volumehost.host import VolumeHost
from curve_storage.volumehost.supervisor.supervised import Health

_LABELS = ("volume", "path")


class VolumeCollector(Collector):
    """Exports per-volume metrics. Counters reset when a data process is replaced, as with any process restart."""

    def __init__(self, host: VolumeHost, kept: Path) -> None:
        self._kept = kept
        self._host = host

    def collect(self) -> Iterable[Metric]:
        return [*self._collect_volumes(), *self._collect_caches()]

    def _collect_caches(self) -> Iterable[Metric]:
        labels = ("filesystem", "mount")
        families: dict[str, GaugeMetricFamily | CounterMetricFamily] = {
            "used": GaugeMetricFamily("curve_fs_cache_bytes", "Size of a mount's disk cache", labels=labels),
            "store_reads": CounterMetricFamily(
                "curve_fs_store_reads", "Read requests of a mount to the object store", labels=labels
            ),
            "store_read_bytes": CounterMetricFamily(
                "curve_fs_store_read_bytes", "Bytes that a mount has read from the object store", labels=labels
            ),
        }
        for mount in self._host.mounts.by_id.values():
            for key, family in families.items():
                if (value := mount.report.get("cache", {}).get(key)) is not None:
                    family.add_metric([mount.state.filesystem, mount.state.name], value)
        return families.values()

    def _collect_volumes(self) -> Iterable[Metric]:
        seconds = HistogramMetricFamily(
            "curve_volume_request_seconds", "Duration of block device requests", labels=(*_LABELS, "operation")
        )
        transferred = CounterMetricFamily(
            "curve_volume_bytes", "Bytes read and written", labels=(*_LABELS, "operation")
        )
        errors = CounterMetricFamily("curve_volume_errors", "Block device requests that failed", labels=_LABELS)
        resent = CounterMetricFamily(
            "curve_volume_resent_requests",
            "Requests that were run again after a data process was replaced",
            labels=_LABELS,
        )
        inflight = GaugeMetricFamily(
            "curve_volume_inflight_requests", "Block device requests in progress", labels=_LABELS
        )
        oldest = GaugeMetricFamily(
            "curve_volume_oldest_request_seconds", "Age of the oldest request in progress", labels=_LABELS
        )
        takeovers = CounterMetricFamily(
            "curve_volume_takeovers", "Data processes that were replaced after they died", labels=_LABELS
        )
        condition = GaugeMetricFamily(
            "curve_volume_condition",
            "1 for the volume's current condition, 0 for the others",
            labels=(*_LABELS, "condition"),
        )
        owner = GaugeMetricFamily(
            "curve_volume_owner", "1 if this node has write ownership of a shared volume, otherwise 0", labels=_LABELS
        )
        for attachment in self._host.attachments.values():
            labels = [str(attachment.volume_id), attachment.path]
            report = attachment.report
            statistics: dict[str, Any] = report.get("statistics") or {}
            for operation in ("reads", "writes", "others"):
                found = statistics.get(operation)
                if found:
                    bounds = [*map(str, metrics.LATENCY_BUCKETS), "+Inf"]
                    buckets = list(zip(bounds, accumulate(found["counts"]), strict=True))
                    seconds.add_metric([*labels, operation], buckets, found["seconds"])
                    transferred.add_metric([*labels, operation], found["bytes"])
            errors.add_metric(labels, statistics.get("errors", 0))
            resent.add_metric(labels, statistics.get("resent", 0))
            inflight.add_metric(labels, report.get("inflight", 0))
            oldest.add_metric(labels, report.get("oldest", 0.0))
            takeovers.add_metric(labels, attachment.state.takeovers)
            if attachment.state.shared:
                owner.add_metric(labels, float(report.get("owner", False)))
            present, _ = attachment.condition()
            for one in Health:
                condition.add_metric([*labels, one.value], float(one is present))
        kept = GaugeMetricFamily(
            "curve_fs_kept_bytes",
            "Bytes of unsynced writes that were refused and kept aside on this node",
            labels=("filesystem", "mount"),
        )
        for each in kept_writes.find(self._kept):
            kept.add_metric([each.filesystem, each.mount], each.size)
        old_kernel = GaugeMetricFamily(
            "curve_volumehost_old_kernel",
            "1 if the kernel is older than Linux 6.9, so that requests in flight fail when a data process crashes",
            value=float(not supports_fuse_resend(os.uname().release)),
        )
        return [seconds, transferred, errors, resent, inflight, oldest, takeovers, condition, owner, kept, old_kernel]
