"""Test the latency histograms of the data path."""

from curve_storage.telemetry.latencies import Latencies
from curve_storage.telemetry.metrics import LATENCY_BUCKETS


def test_duration_is_counted_in_the_first_bucket_whose_bound_it_does_not_exceed() -> None:
    histogram = Latencies()
    for bound in LATENCY_BUCKETS:
        histogram.observe(bound)
        histogram.observe(bound * 1.001, 10)
    assert histogram.counts == [1, *[11] * (len(LATENCY_BUCKETS) - 1), 10]
