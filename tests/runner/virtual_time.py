"""Let the tests that have the marker `virtual_time` skip the time in which they only wait for timers.

While the event loop has nothing to do and no other thread is working, the clocks advance up to 50 times as fast as
usual. Otherwise they run at their normal speed, so loopback sockets and worker threads need no replacement, unlike in
the simulator.

Only Python's clocks and asyncio's own event loop are affected. Do not use the marker for a test that waits for another
process, a sleeping thread, or a timer of gRPC, the S3 client or the kernel: its own timeouts would expire first.
"""

import selectors
import threading
import time
from collections.abc import Generator, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from curve_storage.clock import SystemClock

PAUSE_SECONDS = 0.001
"""The real time that the event loop waits for I/O before the clocks jump."""
MAX_JUMP_SECONDS = 0.05
"""The limit of one jump, so that a packet that the kernel delivers late does not find a long timeout expired."""


@contextmanager
def skipping_idle_time() -> Iterator[None]:
    """Replace the clocks, and make them jump whenever an event loop of this thread is idle."""
    real_monotonic = time.monotonic
    real_wall = time.time
    real_select = selectors.DefaultSelector.select
    test_thread = threading.get_ident()
    skipped = 0.0

    def monotonic() -> float:
        return real_monotonic() + skipped

    def wall() -> float:
        return real_wall() + skipped

    def select(selector: selectors.DefaultSelector, timeout: float | None = None) -> Any:
        nonlocal skipped
        if timeout is None or timeout <= PAUSE_SECONDS or threading.get_ident() != test_thread:
            return real_select(selector, timeout)
        events = real_select(selector, PAUSE_SECONDS)
        if not events and not _is_another_thread_working():
            skipped += min(timeout - PAUSE_SECONDS, MAX_JUMP_SECONDS)
        # If no timer is due yet, the event loop calls this function again.
        return events

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(time, "monotonic", monotonic)
        patch.setattr(time, "time", wall)
        patch.setattr(SystemClock, "monotonic", staticmethod(monotonic))
        patch.setattr(SystemClock, "wall", staticmethod(wall))
        patch.setattr(selectors.DefaultSelector, "select", select)
        yield


def _is_another_thread_working() -> bool:
    """Return whether another thread of this process runs, waits for a CPU or waits for a disk."""
    own_id = str(threading.get_native_id())
    for thread in Path("/proc/self/task").iterdir():
        # The thread may end in the meantime.
        with suppress(OSError):
            # The state follows the thread's name, which is in parentheses.
            state = (thread / "stat").read_bytes().rpartition(b") ")[2][:1]
            if thread.name != own_id and state in (b"R", b"D"):
                return True
    return False


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Use virtual time for a marked test, and also for its fixtures, which may keep references to the clocks."""
    if item.get_closest_marker("virtual_time") is None:
        return (yield)
    with skipping_idle_time():
        return (yield)
