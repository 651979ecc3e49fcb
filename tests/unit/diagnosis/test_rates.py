"""Tests for parsing metrics and computing rates."""

import pytest
from prometheus_client import CollectorRegistry, Histogram, generate_latest

from curve_storage.diagnosis.rates import measure
from curve_storage.diagnosis.samples import parse
from tests.unit.diagnosis.states import cluster


@pytest.mark.parametrize("path", ["/plain", '/a,le="1"} 2', "/back\\n\nslash\\", "/ü\u2028"])
def test_histogram_of_the_client_library_gives_rate_mean_and_quantiles(path: str) -> None:
    registry = CollectorRegistry()
    labels = {"operation": "read", "path": path, "volume": "3"}
    family = Histogram("curve_volume_request_seconds", "", list(labels), buckets=(1, 2, 4), registry=registry)
    family.labels(**labels).observe(100)
    before = cluster(0, extra=generate_latest(registry).decode())
    for seconds in [1.5] * 90 + [3] * 10:
        family.labels(**labels).observe(seconds)
    text = generate_latest(registry).decode()
    assert [series.labels for series in parse(text)] == [labels]
    rates = measure(before, cluster(10, extra=text))
    load = rates.claims["far/away"]
    assert (load.read_iops, load.latency, load.p50, load.p99) == pytest.approx((10, 1.65, 1 + 5 / 9, 3.8))
    assert rates.total.iops == rates.nodes["n1"].iops == 20


def test_restarted_or_new_counters_give_no_rate() -> None:
    assert measure(cluster(10), cluster(20, io={1: (1, 0.002), 2: (1, 0.002)})).claims == {}
