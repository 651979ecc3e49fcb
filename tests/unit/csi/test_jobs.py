"""Tests for the background jobs that outlast a CSI call."""

import asyncio

import pytest

from curve_csi.snapshots.jobs import Jobs, Report
from curve_storage.errors import Aborted, Corruption


async def start_slow_job(jobs: Jobs) -> asyncio.Future[None]:
    """Start a job that outlasts the first wait, and return the future that decides its outcome."""
    outcome = asyncio.get_running_loop().create_future()

    async def work(report: Report) -> None:
        report("half done")
        await outcome

    jobs.start("key", work)
    with pytest.raises(Aborted, match="half done"):
        await jobs.wait("key")
    return outcome


async def test_failure_between_two_calls_is_reported_once() -> None:
    jobs = Jobs(wait_seconds=0.001)
    (await start_slow_job(jobs)).set_exception(Corruption("bad object"))
    await asyncio.sleep(0)
    with pytest.raises(Corruption):
        await jobs.wait("key")
    assert "key" not in jobs


async def test_job_survives_a_cancelled_call() -> None:
    jobs = Jobs(wait_seconds=0.001)
    outcome = await start_slow_job(jobs)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            await jobs.wait("key")
    outcome.set_result(None)
    await jobs.wait("key")


async def test_job_that_nobody_asks_about_is_cancelled_and_forgotten() -> None:
    jobs = Jobs(wait_seconds=0.001, abandon_seconds=0.001)
    outcome = await start_slow_job(jobs)
    await asyncio.wait([outcome], timeout=30)
    assert outcome.cancelled() and "key" not in jobs
