"""Test the measurement of the event loop's lag."""

import asyncio
import time

from curve_storage.telemetry import loop_lag, metrics
from curve_storage.telemetry.http import HttpEndpoint


async def test_daemon_with_http_endpoint_exports_a_stall_of_its_event_loop() -> None:
    def total_lag() -> float:
        return metrics.registry().get_sample_value("curve_event_loop_lag_seconds_sum") or 0.0

    endpoint = HttpEndpoint("127.0.0.1", 0, metrics.registry(), lambda: None, lambda: None)
    await endpoint.start()
    before = total_lag()
    time.sleep(loop_lag.INTERVAL_SECONDS + 0.1)  # noqa: ASYNC251
    await asyncio.sleep(0.01)
    await endpoint.stop()
    assert total_lag() - before >= 0.1
    assert (metrics.registry().get_sample_value("curve_event_loop_longest_lag_seconds") or 0.0) >= 0.1
