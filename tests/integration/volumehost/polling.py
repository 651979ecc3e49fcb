"""Waits for the tests of the database charts, whose checks each start a process."""

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from tests.integration.volumehost.conftest import until
from tests.support.waiting import WaitTimeout


def wait(check: Callable[[], Any], what: str, seconds: float = 180) -> Any:
    """Like `until`, with a pause of one second between the checks."""
    return until(lambda: check() or time.sleep(1), what, seconds)


def wait_for_data(check: Callable[[], Any], what: str) -> None:
    """Wait for expected data. Unlike with `wait`, a test that fails here is not retried."""
    with suppress(WaitTimeout):
        wait(check, what)
        return
    raise AssertionError(f"expected data is missing: {what}")
