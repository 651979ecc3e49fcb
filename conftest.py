"""Configure all test runs: load the runner's plugins, disable Hypothesis deadlines, and summarize measurements.

Stalls and durations that passing tests print are repeated at the end of the run, so that they appear in CI logs.
"""

import gc
import re

import pytest
from hypothesis import HealthCheck, settings

pytest_plugins = ["tests.runner.markers", "tests.runner.retry", "tests.runner.virtual_time"]

# Disable time limits, because a busy machine is not a bug in the code.
settings.register_profile("curve", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("curve")

_FIGURE = re.compile(
    r"longest|ready after|bound after|seconds? after|\d s after|csi-sanity \w+:|^(MariaDB|PostgreSQL):"
)


def pytest_collection_finish() -> None:
    """Exempt the imported modules from garbage collection, whose pauses could exceed the short timeouts in tests."""
    gc.collect()
    gc.freeze()


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    lines = [
        f"  {report.nodeid.rpartition('/')[2]}: {line}"
        for report in terminalreporter.getreports("passed")
        for line in report.capstdout.splitlines()
        if _FIGURE.search(line) and not line.startswith("{") and len(line) < 200
    ]
    if lines:
        terminalreporter.section("figures")
        for line in lines:
            terminalreporter.line(line)
