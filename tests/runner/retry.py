"""Decide which failed tests of real processes are retried: only those that failed with nothing but timeouts.

The decision uses the types of the exceptions. As a pytest plugin, this module records them in the JUnit report.
"""

from __future__ import annotations

import asyncio
import re
import subprocess
import xml.etree.ElementTree as ET
from dataclasses import dataclass
from pathlib import Path

import pytest

from curve_storage.errors import DeadlineExceeded
from tests.support.waiting import WaitTimeout

MOST = 10
"""More late tests than that in one stage are no accident: then none has a second try."""

TIMEOUTS = (WaitTimeout, DeadlineExceeded, subprocess.TimeoutExpired, TimeoutError)
"""The exceptions after which a test is retried."""

_PROPERTY = "failed_with"
_TIMEOUT = "timeout"
_ERROR = re.compile(r"^(?:E +|[ +]*\| (?=\S))(.*)$", re.MULTILINE)


@dataclass(frozen=True)
class Failure:
    """test: as pytest takes it on its command line; why: everything that the errors say, without the source;
    timed_out: whether every error of the test was a timeout."""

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
    while isinstance(earlier, asyncio.CancelledError):  # asyncio.timeout() ends a wait by cancelling it
        earlier, explains = earlier.__context__, False
    if earlier is None or (explains and not isinstance(earlier, AssertionError)):
        return True
    return is_timeout(earlier)


def _has_timeout_type(error: BaseException) -> bool:
    if isinstance(error, pytest.fail.Exception):  # pytest-timeout has no exception type of its own
        return str(error).endswith("from pytest-timeout.")
    if isinstance(error, OSError) and error.errno is not None:  # ETIMEDOUT from a system call is an I/O error
        return False
    return isinstance(error, TIMEOUTS)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> None:
    """Record how the setup, call or teardown of a test failed."""
    if call.excinfo is not None:
        item.user_properties.append((_PROPERTY, _TIMEOUT if is_timeout(call.excinfo.value) else "other"))


def objection(failures: list[Failure]) -> str:
    """Why these failures of one stage have no second try; empty when they have one."""
    if not failures:
        return "the report names no failed test"
    if len(failures) > MOST:
        return f"{len(failures)} tests failed, more than {MOST}"
    for failure in failures:
        if not failure.timed_out:
            return f"{failure.test} failed with an error that is not a timeout"
    return ""


def read_report(report: Path, root: Path) -> tuple[list[Failure], set[str]]:
    """What failed, each test once and in order, and what passed, by `pytest --junitxml` in the folder `root`."""
    failed: dict[str, list[str]] = {}
    others: dict[str, bool] = {}
    kinds: dict[str, set[str | None]] = {}
    for case in ET.parse(report).getroot().iter("testcase"):
        test = _node(case.get("classname", ""), case.get("name", ""), root)
        if bad := [result for result in case if result.tag in ("failure", "error")]:
            failed.setdefault(test, []).extend(_said(result.text or result.get("message", "")) for result in bad)
            recorded = {entry.get("value") for entry in case.iter("property") if entry.get("name") == _PROPERTY}
            kinds.setdefault(test, set()).update(recorded or {None})  # a crashed worker records nothing
        else:
            others[test] = case.find("skipped") is None
    passed = {test for test, ran in others.items() if ran and test not in failed}
    return [Failure(test, "\n".join(said), kinds[test] == {_TIMEOUT}) for test, said in failed.items()], passed


def _said(text: str) -> str:
    """What the errors of a traceback say, as pytest prints it: also the first ones, which the cleanup's may hide, and
    those in a group of exceptions. The report's own `message` has the last one alone, and cuts it short."""
    return "\n".join(line[1] for line in _ERROR.finditer(text)) or text


def _node(classname: str, name: str, root: Path) -> str:
    """`tests.real.test_a.TestB` and `test_c[d]` → `tests/integration/test_a.py::TestB::test_c[d]`."""
    words = classname.split(".")
    for length in range(len(words), 0, -1):
        file = "/".join(words[:length]) + ".py"
        if (root / file).is_file():
            return "::".join((file, *words[length:], name))
    return f"{classname}::{name}"
