"""Test that the marker `virtual_time` skips idle time, and only that."""

import asyncio
import hashlib
import time

import pytest

from curve_storage.clock import SystemClock
from tests.runner.virtual_time import skipping_idle_time


@pytest.mark.virtual_time
async def test_sleep_advances_the_clocks_without_taking_that_long() -> None:
    clock = SystemClock()
    real_start = time.perf_counter()
    monotonic_start = clock.monotonic()
    wall_start = clock.wall()
    await asyncio.sleep(20)
    assert time.perf_counter() - real_start < 10
    assert clock.monotonic() - monotonic_start >= 20
    assert clock.wall() - wall_start >= 19.9


@pytest.mark.virtual_time
async def test_time_is_not_skipped_while_a_thread_works() -> None:
    def compute() -> float:
        """Keep a CPU busy without the interpreter's lock, and return the seconds that were skipped meanwhile."""
        before = time.monotonic() - time.perf_counter()
        hashlib.pbkdf2_hmac("sha256", b"password", b"salt", 1_000_000)
        return time.monotonic() - time.perf_counter() - before

    assert await asyncio.wait_for(asyncio.to_thread(compute), 100) < 1


def test_real_clocks_are_restored() -> None:
    real = time.monotonic
    system = SystemClock.monotonic
    with skipping_idle_time():
        asyncio.run(asyncio.sleep(1))
    assert time.monotonic is real
    assert SystemClock.monotonic is system
