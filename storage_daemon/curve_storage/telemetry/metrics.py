"""The process's Prometheus registry, and functions that define metrics where they are used.

`counter`, `gauge` and `histogram` return the existing metric if the name is already registered, so several instances of
a component in one process share it. Names have the form `curve_<part>_<what>_<unit>`.
"""

import re
from collections.abc import Callable, Sequence

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, PlatformCollector, ProcessCollector
from prometheus_client.metrics import MetricWrapperBase, disable_created_metrics

from curve_storage import __version__
from curve_storage.errors import InvalidArgument

LATENCY_BUCKETS = (
    0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0,
)  # fmt: skip
"""Bucket bounds in seconds, from a cached read to a stall that users notice."""

_NAME = re.compile(r"^curve_[a-z][a-z0-9_]*$")
disable_created_metrics()  # type: ignore[no-untyped-call]
_registry = CollectorRegistry()
ProcessCollector(registry=_registry)
PlatformCollector(registry=_registry)
_metrics: dict[str, MetricWrapperBase] = {}


def registry() -> CollectorRegistry:
    return _registry


def counter(name: str, documentation: str, labels: Sequence[str] = ()) -> Counter:
    return _get_or_create(name, Counter, lambda: Counter(name, documentation, labels, registry=_registry))


def gauge(name: str, documentation: str, labels: Sequence[str] = ()) -> Gauge:
    return _get_or_create(name, Gauge, lambda: Gauge(name, documentation, labels, registry=_registry))


def histogram(
    name: str, documentation: str, labels: Sequence[str] = (), buckets: Sequence[float] = LATENCY_BUCKETS
) -> Histogram:
    return _get_or_create(
        name, Histogram, lambda: Histogram(name, documentation, labels, registry=_registry, buckets=buckets)
    )


def _get_or_create[MetricT: MetricWrapperBase](
    name: str, kind: type[MetricT], create: Callable[[], MetricT]
) -> MetricT:
    """Return the metric called `name`, creating it if necessary. Raise InvalidArgument for a bad name or type."""
    if not _NAME.match(name):
        raise InvalidArgument(f"{name!r} is not a metric name", todo="Use curve_<part>_<what>_<unit>")
    metric = _metrics.get(name)
    if metric is None:
        metric = _metrics[name] = create()
    if not isinstance(metric, kind):
        raise InvalidArgument(f"metric {name} is already registered with a different type", todo="Choose another name")
    return metric


gauge("curve_build_info", "Always 1; the label is the version of Curve", ("version",)).labels(__version__).set(1)
