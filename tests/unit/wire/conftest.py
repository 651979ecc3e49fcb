"""Run these tests on uvloop, the event loop that the daemons use."""

import asyncio
from collections.abc import Callable

import pytest
import uvloop


def pytest_asyncio_loop_factories(item: pytest.Item) -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    # uvloop has its own clock, which cannot be replaced.
    if item.get_closest_marker("virtual_time"):
        return {"asyncio": asyncio.EventLoop}
    return {"uvloop": uvloop.new_event_loop}
