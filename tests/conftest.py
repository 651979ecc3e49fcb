"""Fixtures shared by all tests."""

import logging
import os
from collections.abc import Iterator
from contextlib import ExitStack

import pytest
import structlog

from tests.runner.reaper import reaping
from tests.support.etcd_cluster import EtcdCluster, EtcdMissing


def pytest_configure(config: pytest.Config) -> None:
    """Prepare the environment and start the reaper before any test module is imported and copies the environment."""
    # A developer's shell may select a cluster, which the tests must not use.
    for name in ("CURVE_PLAYGROUND", "CURVE_CLIENT_CONFIG"):
        os.environ.pop(name, None)
    stack = ExitStack()
    config.add_cleanup(stack.close)
    stack.enter_context(reaping())


@pytest.fixture(scope="session")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdCluster]:
    """Run one etcd member for the whole session. Each test must use its own key prefix."""
    try:
        cluster = EtcdCluster(tmp_path_factory.mktemp("etcd"))
    except EtcdMissing as error:
        pytest.fail(str(error), pytrace=False)
    with cluster:
        yield cluster


@pytest.fixture(autouse=True)
def _logging_as_before() -> Iterator[None]:
    """Restore the logging configuration after each test, because `logs.configure` affects the whole process."""
    root = logging.getLogger()
    before = structlog.get_config()
    handlers = list(root.handlers)
    level = root.level
    yield
    structlog.configure(**before)
    root.handlers[:] = handlers
    root.setLevel(level)
