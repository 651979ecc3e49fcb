"""Compute rates and latencies from the counters in two states.

A *state* has the metrics that were scraped from all daemons at one time. A *series* has the values of all metrics of
one daemon that have the same labels, so the rates for one metric come with those of its siblings. A *load* is the I/O
of one PVC (claim), disk, node or mount.
"""

import math
from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Final

from curve_storage.diagnosis.model import ClusterState
from curve_storage.diagnosis.report import Load, Rates
from curve_storage.diagnosis.samples import Target

_COUNTER_SUFFIXES: Final = ("_total", "_sum", "_count")


def _is_counter(name: str) -> bool:
    """Return whether a value only grows. The name of a histogram's bucket has its upper bound after a colon."""
    return ":" in name or name.endswith(_COUNTER_SUFFIXES)


def changes(
    before: ClusterState, after: ClusterState, metric: str
) -> Iterator[tuple[Target, dict[str, str], dict[str, float]]]:
    """Compute per-second rates from the counters in two cluster states, for each series that has `metric` in both.

    Yield the series' daemon, its labels and its rates. A series whose counters were reset by a restart is left out. One
    that did not change has no rates.
    """
    earlier = {
        (scrape.target.name, *series.labels.values()): (scrape.time, series.values)
        for scrape, series, _ in before.select(metric)
    }
    for scrape, series, _ in after.select(metric):
        key = (scrape.target.name, *series.labels.values())
        if key not in earlier:
            continue
        time, old = earlier[key]
        seconds = scrape.time - time
        if seconds <= 0:
            continue
        # An idle series gets an empty mapping instead of a rate of 0 for each of its counters.
        changed = {} if series.values == old else series.values
        rates = {
            name: (value - old[name]) / seconds for name, value in changed.items() if name in old and _is_counter(name)
        }
        # A counter that has decreased was reset.
        if min(rates.values(), default=0) >= 0:
            yield scrape.target, series.labels, rates


def mean(rates: Mapping[str, float], histogram: str) -> float | None:
    """Return the mean of the values that a histogram observed between two scrapes, or None if there were none."""
    count = rates.get(f"{histogram}_count")
    return rates.get(f"{histogram}_sum", 0.0) / count if count else None


def disk_ids(state: ClusterState) -> dict[str, int]:
    """Return the disk ID of each chunkserver and metaserver whose metrics were read, by the daemon's name."""
    return {s.target.name: int(each.labels["disk"]) for s, each, _ in state.select("curve_replica_server_info")}


class _Meter:
    """Adds up the series that make up one load. Their histograms must have the same bounds."""

    def __init__(self) -> None:
        self.load = Load()
        self.hits = 0.0
        self.misses = 0.0
        self._sums: dict[str, float] = defaultdict(float)

    def add(self, operation: str, rates: Mapping[str, float], histogram: str, transferred: str) -> None:
        """Add the rates of one series. `histogram` names its metric of latencies, and `transferred` that of bytes."""
        load = self.load
        count = rates.get(f"{histogram}_count", 0.0)
        load.iops += count
        # By Little's law, the seconds that requests take per second are the number of requests in progress.
        load.queue_depth += rates.get(f"{histogram}_sum", 0.0)
        if operation == "read":
            load.read_iops += count
            load.read_bytes += rates.get(transferred, 0.0)
        elif operation == "write":
            load.write_iops += count
            load.write_bytes += rates.get(transferred, 0.0)
        # The operation "other" of a mount is counted by type instead, from `curve_fs_operations_total`.
        if operation != "other":
            self.count(operation, count)
        sums = self._sums
        for name, rate in rates.items():
            sums[name] += rate

    def count(self, operation: str, rate: float) -> None:
        if rate:
            self.load.operations[operation] = self.load.operations.get(operation, 0.0) + rate

    def finish(self) -> Load:
        """Return the load, with the latencies and the cache hit ratio that follow from what was added."""
        load = self.load
        if load.iops:
            load.latency = load.queue_depth / load.iops
            buckets: dict[float, float] = defaultdict(float)
            for name, rate in self._sums.items():
                if bound := name.partition(":")[2]:
                    buckets[float(bound)] += rate
            load.p50 = self._quantile(buckets, 0.5)
            load.p99 = self._quantile(buckets, 0.99)
        if self.hits or self.misses:
            load.cache_hit_ratio = self.hits / (self.hits + self.misses)
        return load

    def _quantile(self, buckets: Mapping[float, float], fraction: float) -> float | None:
        """Interpolate within the cumulative buckets, as Prometheus does."""
        rank = fraction * self.load.iops
        lower = 0.0
        below = 0.0
        for bound, count in sorted(buckets.items()):
            if count >= rank:
                # The last bucket has no upper bound, so a quantile in it is reported as its lower one.
                return lower if math.isinf(bound) else lower + (bound - lower) * (rank - below) / (count - below)
            lower = bound
            below = count
        return None


def measure(before: ClusterState, after: ClusterState) -> Rates:
    """Return the load of the claims, disks, nodes and mounts between two states."""
    total = _Meter()
    paths: dict[str, _Meter] = defaultdict(_Meter)
    nodes: dict[str, _Meter] = defaultdict(_Meter)
    mounts: dict[str, _Meter] = defaultdict(_Meter)
    # The label `path` is outdated after a volume has been renamed.
    path_of = {str(volume.id): volume.path for volume in after.volumes}

    def meters(metric: str) -> Iterator[tuple[_Meter, str, dict[str, float]]]:
        """Yield the operation and the rates of each series, once for every load to which it contributes."""
        for target, labels, rates in changes(before, after, metric):
            # The labels show whether the series is that of a block volume, a quota directory or a whole mount. A quota
            # directory adds only to its own load, because the series of its mount include its requests. For the same
            # reason, the series of the root directory adds to none.
            if "volume" in labels:
                found = [total, nodes[target.node], paths[path_of.get(labels["volume"], "?")]]
            elif "directory" in labels:
                found = [paths[directory_path(labels)]] if labels["directory"].strip("/") else []
            else:
                name = labels["filesystem"]
                found = [total, nodes[target.node], paths[f"{name}/"], mounts[f"{name}@{target.node}"]]
            yield from ((meter, labels.get("operation", ""), rates) for meter in found)

    for prefix in ("curve_volume", "curve_fs", "curve_fs_claim"):
        for meter, operation, rates in meters(f"{prefix}_request_seconds_count"):
            meter.add(operation, rates, f"{prefix}_request_seconds", f"{prefix}_bytes_total")
        # A series has all metrics with the same labels, so the one with the errors also has these others.
        for meter, _, rates in meters(f"{prefix}_errors_total"):
            meter.load.errors += rates.get(f"{prefix}_errors_total", 0.0)
            meter.load.throttled += rates.get("curve_volume_throttled_seconds_total", 0.0)
            meter.hits += rates.get("curve_fs_cache_hits_total", 0.0)
            meter.misses += rates.get("curve_fs_cache_misses_total", 0.0)
    for meter, operation, rates in meters("curve_fs_operations_total"):
        if operation not in ("read", "write"):
            meter.count(operation, rates.get("curve_fs_operations_total", 0.0))
    return Rates(
        seconds=after.time - before.time,
        total=total.finish(),
        claims={volume.name: paths[volume.path].finish() for volume in after.volumes if volume.path in paths},
        disks=measure_disks(before, after),
        nodes={name: meter.finish() for name, meter in nodes.items()},
        mounts={name: meter.finish() for name, meter in mounts.items()},
    )


def measure_disks(before: ClusterState, after: ClusterState) -> dict[int, Load]:
    """Return the load of each disk. A request counts only on the disk that answers it, which is the Raft leader's."""
    meters: dict[str, _Meter] = defaultdict(_Meter)
    for target, labels, rates in changes(before, after, "curve_chunkserver_io_seconds_count"):
        meter = meters[target.name]
        meter.add(
            labels.get("operation", ""), rates, "curve_chunkserver_io_seconds", "curve_chunkserver_io_bytes_total"
        )
    for target, _, rates in changes(before, after, "curve_raft_log_sync_seconds_count"):
        meters[target.name].load.sync_latency = mean(rates, "curve_raft_log_sync_seconds")
        meters[target.name].load.syncs = rates.get("curve_raft_log_sync_seconds_count", 0.0)
    loads = {name: meter.finish() for name, meter in meters.items()}
    # This counter of the metaservers has no latencies, so it is added after those have been computed.
    for target, _, rates in changes(before, after, "curve_metaserver_requests_total"):
        loads.setdefault(target.name, Load()).iops += rates.get("curve_metaserver_requests_total", 0.0)
    return {disk: loads[name] for name, disk in disk_ids(after).items() if name in loads}


def directory_path(labels: Mapping[str, str]) -> str:
    """Return the path FILESYSTEM/DIRECTORY of the quota directory that a metric's labels refer to."""
    return f"{labels['filesystem']}/{labels['directory'].strip('/')}"
