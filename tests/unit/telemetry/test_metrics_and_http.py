"""Test metrics, structured logging and the HTTP health endpoint."""

import asyncio
import contextlib
import io
import json
import logging
import subprocess
import sys
from collections.abc import Iterator

import pytest
import structlog
from prometheus_client import CollectorRegistry, Gauge, Metric, generate_latest
from prometheus_client.parser import text_string_to_metric_families

from curve_storage.errors import InvalidArgument, Unavailable
from curve_storage.system.listener import MAX_CONNECTIONS
from curve_storage.telemetry import logs, metrics
from curve_storage.telemetry.http import HttpEndpoint
from tests.support.idle_connections import idle_connections, is_closed


async def fetch(port: int, request: str) -> tuple[int, str]:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(request.encode())
    answer = await asyncio.wait_for(reader.read(), 30)
    writer.close()
    head, _, body = answer.partition(b"\r\n\r\n")
    return int(head.split()[1]), body.decode()


async def test_http_endpoint_serves_metrics_and_health() -> None:
    reasons: dict[str, str | None] = {"health": None, "ready": "no leader yet"}
    metrics.counter("curve_test_things_total", "Things").inc(3)
    endpoint = HttpEndpoint("127.0.0.1", 0, metrics.registry(), lambda: reasons["health"], lambda: reasons["ready"])
    port = await endpoint.start()
    try:
        status, body = await fetch(port, "GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n")
        assert status == 200
        families = {family.name: family for family in text_string_to_metric_families(body)}
        assert families["curve_test_things"].samples[0].value == 3
        assert "process_resident_memory_bytes" in families
        assert await fetch(port, "GET /healthz HTTP/1.1\r\n\r\n") == (200, "ok\n")
        assert await fetch(port, "GET /readyz?x=1 HTTP/1.1\r\n\r\n") == (503, "no leader yet\n")
        reasons["health"] = "disk failed"
        reasons["ready"] = None
        assert await fetch(port, "GET /healthz HTTP/1.1\r\n\r\n") == (503, "disk failed\n")
        assert await fetch(port, "GET /readyz HTTP/1.0\r\n\r\n") == (200, "ok\n")
        assert (await fetch(port, "HEAD /metrics HTTP/1.1\r\n\r\n"))[1] == ""
        assert (await fetch(port, "GET /nothing HTTP/1.1\r\n\r\n"))[0] == 404
        assert (await fetch(port, "POST /metrics HTTP/1.1\r\n\r\n"))[0] == 405
        assert (await fetch(port, "rubbish\r\n\r\n"))[0] == 400
        assert (await fetch(port, "GET /" + "x" * 20000 + " HTTP/1.1\r\n\r\n"))[0] == 431
        _reader, silent = await asyncio.open_connection("127.0.0.1", port)
        silent.write(b"GET /met")
        silent.close()
        with pytest.raises(Unavailable, match="cannot listen"):
            await HttpEndpoint("127.0.0.1", port, metrics.registry(), lambda: None, lambda: None).start()
    finally:
        await endpoint.stop()


@pytest.mark.virtual_time
async def test_metrics_page_is_rendered_once_for_many_requests() -> None:
    made = 0

    class Slow:
        def collect(self) -> Iterator[Metric]:
            nonlocal made
            made += 1
            yield Metric("curve_test_made", "Pages", "gauge")

    registry = CollectorRegistry(auto_describe=False)
    registry.register(Slow())
    made = 0
    endpoint = HttpEndpoint("127.0.0.1", 0, registry, lambda: None, lambda: None)
    port = await endpoint.start()
    pages = await asyncio.gather(*(fetch(port, "GET /metrics HTTP/1.1\r\n\r\n") for _ in range(50)))
    assert {status for status, _ in pages} == {200}
    assert made < 10, "the page must be rendered at most once per second"
    await endpoint.stop()


async def test_failing_probe_returns_http_500() -> None:
    def broken() -> str | None:
        raise RuntimeError("probe broke")

    endpoint = HttpEndpoint("127.0.0.1", 0, metrics.registry(), broken, lambda: None)
    port = await endpoint.start()
    status, body = await fetch(port, "GET /healthz HTTP/1.1\r\n\r\n")
    assert status == 500 and "probe broke" in body
    await endpoint.stop()


def test_metrics_are_shared_by_name() -> None:
    first = metrics.histogram("curve_test_seconds", "Time", ("op",))
    assert metrics.histogram("curve_test_seconds", "Time", ("op",)) is first
    first.labels("read").observe(0.003)
    text = generate_latest(metrics.registry()).decode()
    assert 'curve_test_seconds_bucket{le="0.005",op="read"} 1.0' in text
    assert 'curve_test_seconds_bucket{le="0.0025",op="read"} 0.0' in text
    with pytest.raises(InvalidArgument, match="different type"):
        metrics.counter("curve_test_seconds", "Time")
    for name in ("requests_total", "curve_", "curve_Bad", "curve_a-b"):
        with pytest.raises(InvalidArgument, match="not a metric name"):
            metrics.gauge(name, "x")


def lines(stream: io.StringIO) -> list[dict[str, str]]:
    return [json.loads(line) for line in stream.getvalue().splitlines()]


def test_log_lines_contain_the_event_and_its_fields() -> None:
    stream = io.StringIO()
    logs.configure("info", "mds", "node-1", stream)
    log = logs.get("mds.server")
    log.debug("not shown")
    with logs.request_context("r1"):
        log.info("volume created", path="/a", token=b"abc", keyring_file="k")
    log.info("after")
    try:
        raise ValueError("bad")
    except ValueError:
        log.exception("failed")
    logging.getLogger("some.library").warning("its %s", "words")
    logging.getLogger("some.library").info("too chatty")
    first, second, third, fourth = lines(stream)
    assert {key: first[key] for key in ("level", "event", "component", "node", "request_id", "source", "path")} == {
        "level": "info",
        "event": "volume created",
        "component": "mds",
        "node": "node-1",
        "request_id": "r1",
        "source": "mds.server",
        "path": "/a",
    }
    assert first["token"] == first["keyring_file"] == "(hidden)" and first["ts"].endswith("Z")
    assert "request_id" not in second
    assert "ValueError: bad" in third["exception"] and third["level"] == "error"
    assert (fourth["event"], fourth["level"], fourth["component"]) == ("its words", "warning", "mds")
    with pytest.raises(InvalidArgument, match="not a log level"):
        logs.configure("loud")


async def test_request_contexts_do_not_mix() -> None:
    stream = io.StringIO()
    logs.configure("info", "mds", "", stream)
    log = logs.get("x")

    async def work(name: str) -> None:
        with logs.request_context(name):
            for _ in range(3):
                await asyncio.sleep(0)
                log.info("step", of=name)

    await asyncio.gather(*[work(f"r{number}") for number in range(5)])
    found = lines(stream)
    assert len(found) == 15 and all(line["request_id"] == line["of"] for line in found)


@pytest.mark.virtual_time
async def test_client_that_floods_the_endpoint_is_throttled_without_delaying_others() -> None:
    """Pages are rendered on the event loop that serves disk I/O, and anyone may request them."""
    endpoint = HttpEndpoint("127.0.0.1", 0, CollectorRegistry(), lambda: None, lambda: None)
    port = await endpoint.start()
    answered = 0

    async def ask() -> None:
        nonlocal answered
        while True:
            await fetch(port, "GET /metrics HTTP/1.1\r\n\r\n")
            answered += 1

    asking = [asyncio.create_task(ask()) for _ in range(20)]
    started = asyncio.get_running_loop().time()
    try:
        await asyncio.sleep(1)
        reader, writer = await asyncio.open_connection("127.0.0.1", port, local_addr=("127.0.0.2", 0))
        writer.write(b"GET /healthz HTTP/1.1\r\n\r\n")
        assert b"ok" in await asyncio.wait_for(reader.read(), 0.9)
        writer.close()
        taken = asyncio.get_running_loop().time() - started
        assert answered <= 21 + 20 * taken
    finally:
        for task in asking:
            task.cancel()
        await asyncio.gather(*asking, return_exceptions=True)
        await endpoint.stop()


@pytest.mark.medium
@pytest.mark.parametrize("source", ["127.0.0.1", "127.0.0.2"], ids=["same address", "other address"])
@pytest.mark.parametrize("sent", [b"", b"GET /metrics HTTP/1.1\r\n\r\n"], ids=["idle", "scraping"])
async def test_probe_is_answered_however_many_connections_others_hold(source: str, sent: bytes) -> None:
    endpoint = HttpEndpoint("127.0.0.1", 0, CollectorRegistry(), lambda: None, lambda: None)
    port = await endpoint.start()
    async with idle_connections(port, 2 * MAX_CONNECTIONS, source) as held:
        for each in held[-MAX_CONNECTIONS // 2 :]:
            each.send(sent)
        assert await is_closed(held[0])
        for path in ("/healthz", "/readyz"):
            assert await asyncio.wait_for(fetch(port, f"GET {path} HTTP/1.1\r\n\r\n"), 5) == (200, "ok\n")
    await endpoint.stop()


async def test_page_of_several_parts_arrives_complete() -> None:
    registry = CollectorRegistry()
    Gauge("curve_test_long", "x" * 5_000_000, registry=registry)
    endpoint = HttpEndpoint("127.0.0.1", 0, registry, lambda: None, lambda: None)
    assert await fetch(await endpoint.start(), "GET /metrics HTTP/1.1\r\n\r\n") == (
        200,
        generate_latest(registry).decode(),
    )
    await endpoint.stop()


def test_repeated_log_lines_are_suppressed_and_counted() -> None:
    now = 100.0
    repeats = logs.RateLimiter(lambda: now)

    def passed(count: int, event: str = "request failed", method: str = "warning") -> list[dict[str, object]]:
        found = []
        for _ in range(count):
            with contextlib.suppress(structlog.DropEvent):
                found.append(dict(repeats(None, method, {"event": event, "source": "fuse"})))
        return found

    assert len(passed(100_000)) == repeats.BURST
    assert len(passed(3, "another")) == 3
    assert len(passed(1000, method="debug")) == 1000
    now += repeats.INTERVAL
    assert passed(2) == [{"event": "request failed", "source": "fuse", "suppressed": 100_000 - repeats.BURST}]
    now += 3600
    assert len(passed(1000)) == repeats.BURST


def test_log_output_of_a_process_is_rate_limited() -> None:
    out = io.StringIO()
    logs.configure("info", "volume", stream=out)
    log = logs.get("test.repeats")
    for _ in range(5000):
        log.warning("request failed")
    assert len(out.getvalue().splitlines()) == logs.RateLimiter.BURST


EMBEDDING_PROGRAM = """
import structlog
from curve_storage.telemetry import logs

def fail(data_key):
    raise ValueError("the cause")

for processors in (None, [structlog.processors.dict_tracebacks, structlog.processors.JSONRenderer()]):
    structlog.configure(processors=processors)
    try:
        fail("key" * 3)
    except ValueError:
        logs.get("client").exception("failed", token="token" * 3)
"""


def test_secrets_stay_hidden_in_a_program_that_does_not_use_our_log_configuration() -> None:
    output = subprocess.check_output([sys.executable, "-c", EMBEDDING_PROGRAM], text=True, timeout=60)
    assert "keykeykey" not in output and "tokentoken" not in output
    assert output.count("ValueError: the cause") == 2
