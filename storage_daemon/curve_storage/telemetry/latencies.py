"""Latency histograms for the data path, kept as plain counters and converted for Prometheus only when scraped."""

from collections.abc import Iterator
from itertools import accumulate
from typing import Final

from prometheus_client.metrics_core import HistogramMetricFamily
from prometheus_client.registry import Collector

from curve_storage.telemetry import metrics

_UPPER_BOUNDS: Final = [*map(float, metrics.LATENCY_BUCKETS), float("inf")]


class Latencies:
    """A latency histogram: the number of requests in each bucket, and the sum of their durations in seconds."""

    __slots__ = ("counts", "seconds")

    def __init__(self) -> None:
        self.counts = [0] * len(_UPPER_BOUNDS)
        self.seconds = 0.0

    def observe(self, seconds: float, count: int = 1) -> None:
        """Record `count` requests that took `seconds` each."""
        # Most requests fall into the first buckets, so in compiled code a scan is cheaper than a call to `bisect`.
        bucket = 0
        while seconds > _UPPER_BOUNDS[bucket]:
            bucket += 1
        self.counts[bucket] += count
        self.seconds += seconds * count


class _HistogramCollector(Collector):
    """Exports one `Latencies` per label value. If `label` is empty, it exports a single unlabelled histogram."""

    def __init__(self, name: str, documentation: str, label: str, kinds: dict[str, Latencies]) -> None:
        self._name = name
        self._documentation = documentation
        self._label = label
        self._kinds = kinds

    def collect(self) -> Iterator[HistogramMetricFamily]:
        labels = [self._label] if self._label else []
        family = HistogramMetricFamily(self._name, self._documentation, labels=labels)
        for value, latencies in self._kinds.items():
            bounds = [*map(str, metrics.LATENCY_BUCKETS), "+Inf"]
            family.add_metric(
                [value] if labels else [],
                list(zip(bounds, accumulate(latencies.counts), strict=True)),
                latencies.seconds,
            )
        yield family


def latencies(name: str, documentation: str, label: str, *values: str) -> list[Latencies]:
    """Register a histogram and return one `Latencies` for each label value, in the order given.

    Call this only once per metric name in a process.
    """
    kinds = {value: Latencies() for value in values}
    metrics.registry().register(_HistogramCollector(name, documentation, label, kinds))
    return list(kinds.values())


def latency(name: str, documentation: str) -> Latencies:
    """Register a histogram without labels and return its `Latencies`."""
    (histogram,) = latencies(name, documentation, "", "")
    return histogram
