"""Tests for the per-cluster reconcile workers: event coalescing, retries and cleanup."""

import asyncio
from collections.abc import Callable

import pytest

from curve_operator.kube.work_queue import STUCK_AFTER_SECONDS, ReconcileResult, WorkQueue
from curve_storage.clock import SystemClock
from curve_storage.errors import Unavailable
from curve_storage.telemetry.loops import check_liveness
from tests.support.hung_loops import seconds_later


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(30):
        while not condition():
            await asyncio.sleep(0.005)


async def test_event_burst_is_coalesced_and_reconciles_do_not_overlap() -> None:
    running = rounds = limit = 0

    async def run(namespace: str, name: str) -> ReconcileResult:
        nonlocal running, rounds, limit
        running += 1
        limit = max(limit, running)
        rounds += 1
        await asyncio.sleep(0.02)
        running -= 1
        return ReconcileResult(1000)

    workers = WorkQueue(run, SystemClock(), debounce=0.05)
    for _ in range(50):
        workers.wake("ns", "a")
    await until(lambda: rounds == 1 and running == 0)
    workers.wake("ns", "a")
    await until(lambda: rounds == 2)
    assert limit == 1
    await workers.close()


async def test_reconcile_runs_periodically_without_events() -> None:
    rounds = 0

    async def run(namespace: str, name: str) -> ReconcileResult:
        nonlocal rounds
        rounds += 1
        return ReconcileResult(0.01)

    workers = WorkQueue(run, SystemClock(), debounce=0)
    workers.wake("ns", "a")
    await until(lambda: rounds >= 5)
    await workers.close()


@pytest.mark.virtual_time
async def test_failed_reconcile_is_retried_and_does_not_block_other_clusters() -> None:
    seen: list[str] = []

    async def run(namespace: str, name: str) -> ReconcileResult:
        seen.append(name)
        if name == "bad" and seen.count("bad") < 2:
            raise Unavailable("no API server")
        if name == "worse" and seen.count("worse") < 2:
            raise RuntimeError("a defect")
        return ReconcileResult(1000)

    workers = WorkQueue(run, SystemClock(), debounce=0)
    for name in ("bad", "worse", "good"):
        workers.wake("ns", name)
    await until(lambda: seen.count("bad") == 2 and seen.count("worse") == 2 and seen.count("good") == 1)
    await workers.close()


async def test_worker_exits_for_deleted_cluster_and_restarts_if_it_is_recreated() -> None:
    rounds = 0

    async def run(namespace: str, name: str) -> ReconcileResult:
        nonlocal rounds
        rounds += 1
        return ReconcileResult(0, gone=True)

    workers = WorkQueue(run, SystemClock(), debounce=0)
    workers.wake("ns", "a")
    await until(lambda: rounds == 1 and not workers._tasks)
    workers.wake("ns", "a")
    await until(lambda: rounds == 2)
    await workers.close()
    workers.wake("ns", "a")
    assert not workers._tasks or all(task.done() for task in workers._tasks.values())


async def test_hung_reconcile_makes_operator_unhealthy() -> None:
    started = asyncio.Event()

    async def run(namespace: str, name: str) -> ReconcileResult:
        started.set()
        await asyncio.Event().wait()
        raise AssertionError

    workers = WorkQueue(run, SystemClock(), debounce=0)
    workers.wake("ns", "a")
    await asyncio.wait_for(started.wait(), 30)
    assert check_liveness().is_alive
    with seconds_later(STUCK_AFTER_SECONDS + 1):
        liveness = check_liveness()
    assert not liveness.is_alive and "ns/a" in liveness.text
    await workers.close()
