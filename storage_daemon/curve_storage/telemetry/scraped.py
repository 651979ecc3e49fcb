"""Metrics that are computed from existing state when they are scraped.

They cost nothing between scrapes, and a series disappears together with the object that it describes.
"""

from abc import abstractmethod
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, NamedTuple

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.exposition import generate_latest
from prometheus_client.registry import Collector

from curve_storage.aio.pacing import batches
from curve_storage.telemetry.metrics import LATENCY_BUCKETS

_SAMPLES_PER_STEP = 100
_BOUNDS = (*map(str, LATENCY_BUCKETS), "+Inf")
_Family = CounterMetricFamily | GaugeMetricFamily | HistogramMetricFamily


@dataclass(frozen=True, eq=False)
class ScrapedMetric:
    """The type, name, help text and label names of a metric whose values are computed when it is scraped."""

    family: type[_Family]
    name: str
    documentation: str
    labels: Sequence[str]

    def sample(self, value: float, *labels: object) -> Sample:
        """Return one series of a gauge or counter."""
        return Sample(self, labels, (value,))

    def distribution(self, counts: Sequence[int], seconds: float, *labels: object) -> Sample:
        """Return the series of a histogram, given the requests in each latency bucket and their total duration."""
        return Sample(self, labels, (list(zip(_BOUNDS, accumulate(counts), strict=True)), seconds))


class Sample(NamedTuple):
    """The current value of a metric for one combination of label values."""

    metric: ScrapedMetric
    labels: tuple[object, ...]
    values: tuple[Any, ...]


def gauge(name: str, documentation: str, labels: Sequence[str] = ()) -> ScrapedMetric:
    return ScrapedMetric(GaugeMetricFamily, name, documentation, labels)


def counter(name: str, documentation: str, labels: Sequence[str] = ()) -> ScrapedMetric:
    return ScrapedMetric(CounterMetricFamily, name, documentation, labels)


def histogram(name: str, documentation: str, labels: Sequence[str] = ()) -> ScrapedMetric:
    return ScrapedMetric(HistogramMetricFamily, name, documentation, labels)


class ScrapeCollector(Collector):
    """A Prometheus collector whose subclasses only have to yield samples."""

    @abstractmethod
    def samples(self) -> Iterable[Sample]:
        """Yield the current samples in any order. This runs on the event loop, so it must not block."""

    async def prepare_samples(self) -> Iterable[Sample]:
        """Return `samples` for a scrape. A subclass overrides this if it has to do long work in steps first."""
        return self.samples()

    def collect(self) -> Iterable[Metric]:
        return _to_families(self.samples())

    async def render(self) -> bytes:
        """Return the samples in Prometheus's text format. Other tasks run in between, which `samples` must allow."""
        by_metric: dict[ScrapedMetric, list[Sample]] = {}
        async for batch in batches(await self.prepare_samples(), _SAMPLES_PER_STEP):
            for sample in batch:
                by_metric.setdefault(sample.metric, []).append(sample)
        parts = []
        for samples in by_metric.values():
            is_first = True
            async for batch in batches(samples, _SAMPLES_PER_STEP):
                text = generate_latest(_Collected(_to_families(batch)))
                # The HELP and TYPE lines may appear only once.
                parts.append(text if is_first else text.split(b"\n", 2)[2])
                is_first = False
        return b"".join(parts)


@dataclass(frozen=True)
class _Collected(Collector):
    families: Iterable[Metric]

    def collect(self) -> Iterable[Metric]:
        return self.families


def _to_families(samples: Iterable[Sample]) -> Iterable[Metric]:
    families: dict[ScrapedMetric, _Family] = {}
    for metric, labels, values in samples:
        if metric not in families:
            families[metric] = metric.family(metric.name, metric.documentation, labels=metric.labels)
        families[metric].add_metric([printable(each) for each in labels], *values)
    return families.values()


def printable(label: object) -> str:
    """Return a label value as valid UTF-8. A file name in another encoding would otherwise fail the whole scrape."""
    return str(label).encode(errors="backslashreplace").decode()
