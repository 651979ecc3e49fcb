"""Which failures have a second try, and that it is one: alone, with fixtures made anew, told and counted."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
import second_try
import suite
from second_try import Failure

# As the tests in tests/real and e2e/tests say it.
OF_DATA = (
    "AssertionError: chunk 1 block 395\nassert b'\\x8b\\x01\\x00...' == b'\\x8b\\x02\\x00...'",
    "assert {b'late'} == {b'old'}\n  \n  Extra items in the left set:\n  b'late'",
    f"AssertionError: assert '{'3f' * 32}' == '{'a0' * 32}'",
    f"AssertionError: written '{'3f' * 32}', read ''",
    "AssertionError: replicas of chunk 3 differ\nassert 81523.1 < 81523.0",
    "AssertionError: an acknowledged write is missing\nassert None == 15",
    "AssertionError: a write was applied twice\nassert 2 == 1",
    "AssertionError: writes of an older leader were accepted after a newer leader's",
    "Failed: DID NOT RAISE <class 'curve_storage.errors.Fenced'>",
    "AssertionError: block 1650: not a whole version of it: 00000000000000ff",
    "AssertionError: block 1650 holds version 3, not one of [7, 8]",
    "curve_storage.errors.Corruption: chunk 1 block 1 does not match its checksum",
    "AssertionError: pod load-mds failed: verify: bad magic header 0, wanted acca at file /data/verify.0.0 offset 0",
    "AssertionError: crc32c: verify failed at file /mnt/v.0.0 offset 12288, length 4096 (requested block",
    "AssertionError: assert ('Pattern verification failed' not in 'Pattern ver...t offset 513'",
    "AssertionError: ('qemu-img', 'compare', '-f', 'raw'): 1\nContent mismatch at offset 4096!",
    "AssertionError: ('e2fsck', '-fn', '/dev/loop3')\nPass 1: Checking inodes, blocks, and sizes",
    "AssertionError: seed 7: python -m e2e.chaos --minutes 5 --seed 7\n"
    "PROBLEM: shadow nbd: block 12 holds zeros, not version 4 (/nbd)",
    "AssertionError: PROBLEM: replicas differ: chunk 3 of group 0x100000002: server1 4096 blocks",
    "AssertionError: PROBLEM: fio files: fio ended with 1: verify: bad header offset 16384, wanted 12288",
    "AssertionError: PROBLEM: #4 EIO on syncs of chunkserver2: chunkserver2 goes on after its disk failed to sync",
    "AssertionError: assert 'different' == 'same'\n  \n  - same\n  + different",
)
OF_TIME = (
    "AssertionError: not within 60.0 s: fio writes",
    "AssertionError: waited 30 s for end on all of (1, 2, 3)",
    "Failed: Timeout (>400.0s) from pytest-timeout.",
    "TimeoutError",
    "subprocess.TimeoutExpired: Command '['e2fsck', '-fn', '/dev/loop3']' timed out after 60 seconds",
    "curve_storage.errors.DeadlineExceeded: cluster healthy again: not within 180 s → Look at `box logs`.",
    "AssertionError: assert 'degraded' == 'healthy'\n  \n  - healthy\n  + degraded",
    "AssertionError: assert {'x': 1} == {'x': 2}\n  \n  Differing items:\n  {'x': 1} != {'x': 2}",
    "AssertionError: there was a load worth the name\nassert 211 > 250",
    "Failed: not healthy again: 2 of 6 copysets have fewer than 3 replicas",
    "AssertionError: seed 7: python -m e2e.chaos --minutes 5 --seed 7\n"
    "PROBLEM: the cluster to be healthy: not within 300 s\n"
    "seed 7: 20 faults (3 skipped) in 5 minutes, replicas of 12 chunks compared: FAILED",
)


@pytest.mark.parametrize("why", OF_DATA)
def test_what_speaks_of_data_has_no_second_try(why: str) -> None:
    late = Failure("tests/real/test_a.py::test_late", OF_TIME[0])
    assert second_try.speaks_of_data(why)
    assert "test_data speaks of data" in second_try.objection([late, Failure("tests/real/test_a.py::test_data", why)])


@pytest.mark.parametrize("why", OF_TIME)
def test_what_was_late_has_one(why: str) -> None:
    assert second_try.speaks_of_data(why) == ""
    assert second_try.objection([Failure("test", why)] * second_try.MOST) == ""


def test_many_failures_have_none() -> None:
    assert "more than 10" in second_try.objection([Failure("test", OF_TIME[0])] * (second_try.MOST + 1))


def test_only_tests_of_real_processes_have_one() -> None:
    assert [stage.name for stage in suite.STAGES if stage.again] == ["compiled", "services", "real", "files", "box"]


# What the report says last is not all that happened.
HIDDEN = """
import asyncio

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

def test_damaged_is_only_its_name():
    together(wait, wait)
"""


def test_data_behind_other_errors_are_seen(tmp_path: Path) -> None:
    (tmp_path / "pytest.ini").write_text("[pytest]")
    (tmp_path / "test_hidden.py").write_text(HIDDEN)
    report = tmp_path / "report.xml"
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", f"--junitxml={report}"]
    environment = {key: value for key, value in os.environ.items() if not key.startswith("PYTEST_")}
    subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, timeout=100, check=False)
    failures, passed = second_try.read_report(report, tmp_path)
    assert [bool(second_try.speaks_of_data(failure.why)) for failure in failures] == [True, True, True, False]
    assert not passed and "not within 60 s" in failures[-1].line


# Each test fails as long as the fixture has not been made often enough.
MODULE = """
from pathlib import Path
import pytest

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
        assert made >= NEEDED or what == "e", "MESSAGE"

def test_good(made):
    (HERE / "log").open("a").write("good\\n")

@pytest.fixture
def slow(made):
    assert made >= NEEDED, "not within 60 s: a start\\n" + "and a long log\\n" * 500 + "END"

def test_after_a_late_start(slow):
    pass
"""


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> object:
    for name in [name for name in os.environ if name.startswith("PYTEST_")]:
        monkeypatch.delenv(name)
    (tmp_path / "pytest.ini").write_text("[pytest]\naddopts = --import-mode=importlib\n")
    folder = tmp_path / "tests"
    folder.mkdir()
    monkeypatch.setattr(suite, "ROOT", tmp_path)
    monkeypatch.setattr(suite, "BUILD", tmp_path)

    def run(needed: int, message: str = "not within 60 s: it", end: str = "END") -> suite.Outcome:
        text = MODULE.replace("NEEDED", str(needed)).replace("MESSAGE", message).replace("END", end)
        (folder / "test_late.py").write_text(text)
        return suite.run(suite.Stage("real", "late tests", ("tests",), 100, again=True))

    return run


def test_late_tests_run_once_more_and_alone(run, tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:  # type: ignore[no-untyped-def]
    outcome = run(needed=2)
    said = capfd.readouterr().out
    assert (outcome.code, outcome.passed, outcome.failed, outcome.late) == (0, 2, 0, 2), said
    assert (tmp_path / "tests/log").read_text().splitlines() == ["late a/b.c::d", "late e", "good", "late a/b.c::d"]
    assert len(list((tmp_path / "tests").glob("made*-and-gone"))) == 2, "the fixture was made anew"
    assert "failed first: tests/test_late.py::TestFirst::test_late[a/b.c::d]: AssertionError: not within 60 s" in said
    assert "failed first: tests/test_late.py::test_after_a_late_start: AssertionError: not within 60 s: a start" in said
    assert suite.numbers([outcome]) == "2 passed, 0 failed, 0 skipped, 2 passed at the second try"


def test_what_fails_again_has_failed(run) -> None:  # type: ignore[no-untyped-def]
    outcome = run(needed=3)
    assert (outcome.code, outcome.failed, outcome.late) == (1, 2, 0)


@pytest.mark.parametrize("words", [{"message": "replicas differ"}, {"end": "an acknowledged write is missing"}])
def test_data_fail_the_stage_at_once(run, tmp_path: Path, words: dict[str, str]) -> None:  # type: ignore[no-untyped-def]
    """Also where a long message ends with them."""
    outcome = run(needed=2, **words)
    assert (outcome.code, outcome.failed, outcome.late) == (1, 2, 0)
    assert len(list((tmp_path / "tests").glob("made*"))) == 1, "nothing ran again"
