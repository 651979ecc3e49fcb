"""Run these tests on uvloop, the event loop that the daemons use."""

import asyncio
from pathlib import Path

import pytest
import uvloop

HERE = Path(__file__).parent


@pytest.fixture
def event_loop_policy(request: pytest.FixtureRequest) -> asyncio.AbstractEventLoopPolicy:
    # uvloop has its own clock, which cannot be replaced.
    if request.node.get_closest_marker("virtual_time"):
        return asyncio.DefaultEventLoopPolicy()
    return uvloop.EventLoopPolicy()


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    # Overriding the fixture is deprecated, but pytest-asyncio's alternative is global and would change the event loop
    # of all other tests.
    for item in items:
        if HERE in item.path.parents:
            item.add_marker(pytest.mark.filterwarnings("ignore:Overriding the .event_loop_policy"))
