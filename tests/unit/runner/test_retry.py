"""Tests for retrying timed-out tests once, in isolation and with fresh fixtures."""

import asyncio
import errno
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.runner import retry, suite
from tests.runner.retry import Failure
from tests.runner.tiers import Stage
from tests.support.waiting import WaitTimeout

CONFIGURATION = f"[pytest]\npythonpath = {suite.ROOT}\naddopts = --import-mode=importlib -p tests.runner.retry\n"


def chained(error: BaseException, earlier: BaseException, *, explicit: bool = False) -> BaseException:
    error.__context__ = earlier
    if explicit:
        error.__cause__ = earlier
    return error


@pytest.mark.parametrize(
    "error",
    [
        FileNotFoundError(errno.ENOENT, "No such file or directory"),
        OSError(errno.EIO, "Input/output error"),
        OSError(errno.ESTALE, "Stale file handle"),
        OSError(errno.ETIMEDOUT, "Connection timed out"),
        AssertionError("assert '41' == '42'"),
        AssertionError("not within 60 s"),
        pytest.fail.Exception("DID NOT RAISE"),
        chained(WaitTimeout(), OSError(errno.EIO, "Input/output error")),
        chained(WaitTimeout(), AssertionError(), explicit=True),
        chained(TimeoutError(), chained(asyncio.CancelledError(), FileNotFoundError()), explicit=True),
    ],
    ids=repr,
)
def test_other_errors_are_not_timeouts(error: BaseException) -> None:
    assert not retry.is_timeout(error)


@pytest.mark.parametrize(
    "error",
    [
        WaitTimeout("the daemon is not ready"),
        subprocess.TimeoutExpired("e2fsck", 60),
        pytest.fail.Exception("Timeout (>400.0s) from pytest-timeout."),
        chained(TimeoutError(), asyncio.CancelledError(), explicit=True),
        chained(WaitTimeout(), ConnectionRefusedError(), explicit=True),
    ],
    ids=repr,
)
def test_timeouts_are_recognized(error: BaseException) -> None:
    assert retry.is_timeout(error)


def test_one_other_failure_or_many_timeouts_prevent_the_retry() -> None:
    late = Failure("test_late", "", timed_out=True)
    assert retry.reason_not_to_retry([late] * retry.MAX_RETRIED_TESTS) == ""
    assert "more than 10" in retry.reason_not_to_retry([late] * (retry.MAX_RETRIED_TESTS + 1))
    assert "test_data failed with" in retry.reason_not_to_retry([late, Failure("test_data", "")])


# In these tests, the last reported exception hides an earlier failure.
HIDDEN = """
import asyncio
import pytest

DATA, LATE = bytes(4096), b"x" * 4096

async def compare():
    assert DATA == LATE, "chunk 1 block 2"

async def wait():
    raise TimeoutError("not within 60 s")

def together(*parts):
    async def run():
        async with asyncio.TaskGroup() as tasks:
            for part in parts:
                tasks.create_task(part())
    asyncio.run(run())

def test_cleanup_fails_too():
    try:
        asyncio.run(compare())
    finally:
        raise TimeoutError("not down within 60 s")

def test_one_of_a_group():
    together(wait, compare)

def test_one_of_a_group_and_the_cleanup():
    try:
        together(wait, compare)
    finally:
        raise TimeoutError("not down within 60 s")

@pytest.fixture
def fails_in_teardown():
    yield
    assert "41" == "42"

def test_teardown_fails_too(fails_in_teardown):
    together(wait)

def test_damaged_is_only_its_name():
    together(wait, wait)
"""


def test_assertion_hidden_behind_timeout_is_not_retried(tmp_path: Path) -> None:
    (tmp_path / "pytest.ini").write_text(CONFIGURATION)
    (tmp_path / "test_hidden.py").write_text(HIDDEN)
    report = tmp_path / "report.xml"
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", f"--junitxml={report}"]
    environment = {key: value for key, value in os.environ.items() if not key.startswith("PYTEST_")}
    subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, timeout=100, check=False)
    failures, passed = retry.read_report(report, tmp_path)
    assert [failure.timed_out for failure in failures] == [False, False, False, False, True]
    assert not passed and "not within 60 s" in failures[-1].line


# Each test fails as long as the fixture has not been made often enough.
MODULE = """
from pathlib import Path
import pytest
from tests.support.waiting import WaitTimeout

HERE = Path(__file__).parent

@pytest.fixture(scope="module")
def made():
    count = len(list(HERE.glob("made*"))) + 1
    (HERE / f"made{count}").touch()
    yield count
    (HERE / f"made{count}").rename(HERE / f"made{count}-and-gone")

class TestFirst:
    @pytest.mark.parametrize("what", ["a/b.c::d", "e"])
    def test_late(self, made, what):
        (HERE / "log").open("a").write(f"late {what}\\n")
        if made < NEEDED and what != "e":
            raise ERROR("not within 60 s")

def test_good(made):
    (HERE / "log").open("a").write("good\\n")

@pytest.fixture
def slow(made):
    if made < NEEDED:
        raise WaitTimeout("not within 60 s: a start")

def test_after_a_late_start(slow):
    pass
"""


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> object:
    for name in [name for name in os.environ if name.startswith("PYTEST_")]:
        monkeypatch.delenv(name)
    (tmp_path / "pytest.ini").write_text(CONFIGURATION)
    directory = tmp_path / "tests"
    directory.mkdir()
    monkeypatch.setattr(suite, "ROOT", tmp_path)
    monkeypatch.setattr(suite, "BUILD", tmp_path)

    def run(needed: int, error: str = "WaitTimeout") -> suite.Outcome:
        text = MODULE.replace("NEEDED", str(needed)).replace("ERROR", error)
        (directory / "test_late.py").write_text(text)
        return suite.run(Stage("real", ("tests",), retry_timeouts=True, limit=100))

    return run


def test_timed_out_tests_are_retried_once_in_isolation(run, tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:  # type: ignore[no-untyped-def]
    outcome = run(needed=2)
    output = capfd.readouterr().out
    assert (outcome.code, outcome.passed, outcome.failed, outcome.retried) == (0, 2, 0, 2), output
    assert (tmp_path / "tests/log").read_text().splitlines() == ["late a/b.c::d", "late e", "good", "late a/b.c::d"]
    assert len(list((tmp_path / "tests").glob("made*-and-gone"))) == 2, "the fixture was made anew"
    assert (
        "failed first: tests/test_late.py::TestFirst::test_late[a/b.c::d]: tests.support.waiting.WaitTimeout: not"
        in output
    )
    assert "failed first: tests/test_late.py::test_after_a_late_start: tests.support.waiting.WaitTimeout: not" in output
    assert suite.format_counts([outcome]) == "2 passed, 0 failed, 0 skipped, 2 passed on retry"


def test_test_that_times_out_twice_fails(run) -> None:  # type: ignore[no-untyped-def]
    outcome = run(needed=3)
    assert (outcome.code, outcome.failed, outcome.retried) == (1, 2, 0)


def test_another_error_fails_the_stage_without_a_retry(run, tmp_path: Path) -> None:  # type: ignore[no-untyped-def]
    outcome = run(needed=2, error="AssertionError")
    assert (outcome.code, outcome.failed, outcome.retried) == (1, 2, 0)
    assert len(list((tmp_path / "tests").glob("made*"))) == 1, "nothing ran again"


@pytest.mark.usefixtures("run")
def test_stage_that_skips_every_test_fails(tmp_path: Path) -> None:
    (tmp_path / "tests/test_skipped.py").write_text("import pytest\ndef test_it(): pytest.skip('needs root')\n")
    outcome = suite.run(Stage("real", ("tests",), retry_timeouts=True, limit=100))
    assert (outcome.code, outcome.failed, outcome.skipped) == (1, 1, 1)
