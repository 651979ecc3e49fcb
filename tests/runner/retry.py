"""Decide which failed tests of real processes are retried: only those that failed with nothing but timeouts.

The decision uses the types of the exceptions. As a pytest plugin, this module records them in the JUnit report.
"""

import asyncio
import re
import subprocess
import xml.etree.ElementTree as ET
from dataclasses import dataclass
from pathlib import Path

import pytest

from curve_storage.errors import DeadlineExceeded
from tests.support.waiting import WaitTimeout

MAX_RETRIED_TESTS = 10
"""The most failed tests in one stage that are retried. More timeouts than this are unlikely to be accidental."""

TIMEOUTS = (WaitTimeout, DeadlineExceeded, subprocess.TimeoutExpired, TimeoutError)
"""The exceptions after which a test is retried."""

_PROPERTY = "failed_with"
_TIMEOUT = "timeout"
_ERROR = re.compile(r"^(?:E +|[ +]*\| (?=\S))(.*)$", re.MULTILINE)


@dataclass(frozen=True)
class Failure:
    """A failed test.

    Attributes:
        test: The pytest node ID.
        why: The messages of all its errors, without source lines.
        timed_out: Whether every error was a timeout.
    """

    test: str
    why: str
    timed_out: bool = False

    @property
    def line(self) -> str:
        return " ".join(self.why.split())[:300]


def is_timeout(error: BaseException) -> bool:
    """Return whether `error` is a timeout and hides no other failure.

    Another failure can be a member of the same exception group, or the error whose cleanup timed out. An explicit
    cause (`raise ... from`) only explains the timeout, unless it is a failed assertion.
    """
    if isinstance(error, BaseExceptionGroup):
        if not all(is_timeout(member) for member in error.exceptions):
            return False
    elif not _has_timeout_type(error):
        return False
    earlier = error.__cause__ or error.__context__
    explains = error.__suppress_context__
    # asyncio.timeout() interrupts a wait by cancelling it.
    while isinstance(earlier, asyncio.CancelledError):
        earlier = earlier.__context__
        explains = False
    if earlier is None or (explains and not isinstance(earlier, AssertionError)):
        return True
    return is_timeout(earlier)


def _has_timeout_type(error: BaseException) -> bool:
    # pytest-timeout has no exception type of its own.
    if isinstance(error, pytest.fail.Exception):
        return str(error).endswith("from pytest-timeout.")
    # ETIMEDOUT from a system call is an I/O error, not a slow machine.
    if isinstance(error, OSError) and error.errno is not None:
        return False
    return isinstance(error, TIMEOUTS)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> None:
    """Record how the setup, call or teardown of a test failed."""
    if call.excinfo is not None:
        item.user_properties.append((_PROPERTY, _TIMEOUT if is_timeout(call.excinfo.value) else "other"))


def reason_not_to_retry(failures: list[Failure]) -> str:
    """Return the reason why a stage's failures must not be retried, or "" if they may be."""
    if not failures:
        return "the report names no failed test"
    if len(failures) > MAX_RETRIED_TESTS:
        return f"{len(failures)} tests failed, more than {MAX_RETRIED_TESTS}"
    for failure in failures:
        if not failure.timed_out:
            return f"{failure.test} failed with an error that is not a timeout"
    return ""


def read_report(report: Path, root: Path) -> tuple[list[Failure], set[str]]:
    """Return the failures, in order, and the passed tests from a JUnit report of a pytest run in `root`."""
    failed: dict[str, list[str]] = {}
    others: dict[str, bool] = {}
    kinds: dict[str, set[str | None]] = {}
    for case in ET.parse(report).getroot().iter("testcase"):
        test = node_id(case.get("classname", ""), case.get("name", ""), root)
        if bad := [result for result in case if result.tag in ("failure", "error")]:
            failed.setdefault(test, []).extend(
                _error_messages(result.text or result.get("message", "")) for result in bad
            )
            recorded = {entry.get("value") for entry in case.iter("property") if entry.get("name") == _PROPERTY}
            # A crashed worker records no property, which counts as a failure other than a timeout.
            kinds.setdefault(test, set()).update(recorded or {None})
        else:
            others[test] = case.find("skipped") is None
    passed = {test for test, ran in others.items() if ran and test not in failed}
    return [Failure(test, "\n".join(errors), kinds[test] == {_TIMEOUT}) for test, errors in failed.items()], passed


def _error_messages(text: str) -> str:
    """Extract all error messages from a pytest traceback, including chained errors and exception groups.

    The report's `message` attribute has only the last error, and truncates it.
    """
    return "\n".join(line[1] for line in _ERROR.finditer(text)) or text


def node_id(classname: str, name: str, root: Path) -> str:
    """Convert a JUnit class and test name into a pytest node ID, such as `tests/test_a.py::TestB::test_c[d]`."""
    words = classname.split(".")
    for length in range(len(words), 0, -1):
        file = "/".join(words[:length]) + ".py"
        if (root / file).is_file():
            return "::".join((file, *words[length:], name))
    return f"{classname}::{name}"
