"""Tests for rotating slow tests across runs, and for adding those affected by a change."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.runner import sharding, suite
from tests.runner.sharding import RECENT_COMMITS, Shard

pytest_plugins = ["pytester"]
FILE = "tests/integration/fuse/test_a.py"


@pytest.fixture(autouse=True)
def no_chosen_shard(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(sharding.NUMBER_VARIABLE, raising=False)


@pytest.mark.parametrize("every", [2, 3, 4, 7])
def test_full_rotation_runs_every_test_once(every: int) -> None:
    tests = [sharding.Case(FILE, f"{number}", every if number % 3 else None) for number in range(50)]
    parts = [sharding.select_tests(tests, Shard(1000 + number, ())) for number in range(every)]
    for test, runs in zip(tests, zip(*parts, strict=True), strict=True):
        assert sum(runs) == (1 if test.every else every)
    sizes = [sum(part) for part in parts]
    assert max(sizes) - min(sizes) <= 1, "each has a fair share"


def test_unmarked_files_are_not_split_across_shards() -> None:
    tests = [sharding.Case(file, file) for file in "aabbbccdd"] + [
        sharding.Case("e", f"e{number}", 1) for number in range(4)
    ]
    runs = [sharding.select_tests(tests, Shard(number, (), every=3)) for number in range(3)]
    assert ["".join(case.unit for case, mine in zip(tests, each, strict=True) if mine) for each in runs] == [
        "aadde0e1e2e3", "bbbe0e1e2e3", "cce0e1e2e3",
    ]  # fmt: skip


@pytest.mark.parametrize(
    ("changed", "test", "touched"),
    [
        ("storage_daemon/curve_storage/fuse/session.py", "tests/integration/fuse/test_session.py", True),
        ("storage_daemon/curve_storage/playground/cleanup.py", "tests/integration/playground/test_cli.py", True),
        ("storage_daemon/curve_storage/wire/frame.py", "tests/integration/fuse/test_session.py", False),
        ("e2e/chaos/faults.py", "tests/integration/chaos/test_chaos.py", True),
        ("docs/tutorials/playground.md", "tests/integration/docs/test_quick_start.py", True),
        ("tests/integration/fuse/test_a.py", "tests/integration/fuse/test_a.py", True),
        ("tests/integration/fuse/test_b.py", "tests/integration/fuse/test_a.py", False),
        ("tests/integration/fuse/conftest.py", "tests/integration/fuse/test_a.py", True),
        ("tests/unit/fuse/conftest.py", "tests/integration/fuse/test_a.py", False),
        ("tests/simulation/scenarios/conftest.py", "tests/simulation/scenarios/test_mutations.py", True),
        ("e2e/tests/small_cluster.py", "e2e/tests/test_smoke.py", True),
        ("tests/support/ports.py", "e2e/tests/test_smoke.py", False),
    ],
)
def test_changed_files_select_affected_tests(changed: str, test: str, touched: bool) -> None:
    assert Shard(0, ("README.md", changed)).affects(test) == touched
    mine = [sharding.select_tests([sharding.Case(test, test, 2)], Shard(number, (changed,))) for number in (0, 1)]
    assert mine == [[True], [touched]], "outside its shard, too"


def test_marker_can_list_paths_that_trigger_its_test() -> None:
    shard = Shard(0, ("storage_daemon/curve_storage/consensus/raft/core.py",))
    assert shard.affects(FILE, ("storage_daemon/curve_storage/consensus",))
    assert shard.affects(FILE, ("storage_daemon/curve_storage/consensus/raft/core.py",))
    assert not shard.affects(FILE, ("storage_daemon/curve_storage/consensus/raft/log.py",))


# --- which files have changed ----------------------------------------------------------------------------------------


def git(directory: Path, *arguments: str) -> None:
    who = (
        "-c",
        "user.name=a",
        "-c",
        "user.email=a@b",
        "-c",
        "init.defaultBranch=main",
        "-c",
        "protocol.file.allow=always",
    )
    subprocess.run(["git", *who, *arguments], cwd=directory, check=True, capture_output=True)


def commit(directory: Path, name: str) -> None:
    (directory / name).write_text(name)
    git(directory, "add", name)
    git(directory, "commit", "-m", name)


@pytest.fixture
def repository(tmp_path: Path) -> Path:
    directory = tmp_path / "origin"
    directory.mkdir()
    git(directory, "init")
    for number in range(RECENT_COMMITS + 3):
        commit(directory, f"old{number:02}")
    return directory


def test_changed_files_are_relative_to_merge_base(repository: Path, tmp_path: Path) -> None:
    clone = tmp_path / "clone"
    git(tmp_path, "clone", str(repository), str(clone))
    commit(clone, "first")
    commit(clone, "second")
    (clone / "old00").write_text("not committed")
    (clone / "a new one").touch()
    assert sharding.changed_files(clone) == ["a new one", "first", "old00", "second"]


def test_on_main_branch_recent_commits_count_as_changed(repository: Path, tmp_path: Path) -> None:
    """This covers CI runs on main and repositories without a remote."""
    git(tmp_path, "clone", str(repository), "clone")
    expected = [f"old{number:02}" for number in range(3, RECENT_COMMITS + 3)]
    assert sharding.changed_files(tmp_path / "clone") == expected == sharding.changed_files(repository)


def test_git_environment_of_another_repository_is_ignored(
    repository: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    expected = sharding.changed_files(repository)
    monkeypatch.setenv("GIT_DIR", str(tmp_path / "elsewhere"))
    assert sharding.changed_files(repository) == expected != None  # noqa: E711


def test_without_history_everything_runs(
    repository: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    git(tmp_path, "clone", "--depth", "3", f"file://{repository}", "shallow")
    (tmp_path / "export").mkdir()
    monkeypatch.setenv("GIT_CEILING_DIRECTORIES", str(tmp_path))
    for name in ("shallow", "export"):
        assert sharding.current_shard(tmp_path / name) is None
        monkeypatch.setattr(suite, "ROOT", tmp_path / name)
        assert suite.announce_shard() is None
        assert "running all tests" in capsys.readouterr().out


# --- what pytest runs ------------------------------------------------------------------------------------------------

SLOW = """
import pytest

@pytest.mark.shard(3)
@pytest.mark.parametrize("number", range(6))
def test_slow(number):
    if number == 4:
        raise TimeoutError

def test_always():
    pass
"""
WHOLE = """
import pytest
pytestmark = pytest.mark.shard(2)
def test_a(): pass
def test_b(): pass
"""


class Seen:
    def __init__(self) -> None:
        self.items: list[str] = []

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        self.items = [item.name for item in session.items]


@pytest.fixture
def collected(pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch) -> Callable[..., list[str]]:
    """Provide a function that returns the names of the tests collected for a shard, or none on a collection error."""

    def collected(shard: Shard | None, **files: str) -> list[str]:
        pytester.makepyfile(**files)
        pytester.makeini("[pytest]\nmarkers = shard(n)\nasyncio_default_fixture_loop_scope = function")
        monkeypatch.delenv("PYTEST_XDIST_WORKER", raising=False)
        monkeypatch.delenv(sharding.VARIABLE, raising=False)
        if shard is not None:
            shard.save(pytester.path / "shard.json")
            monkeypatch.setenv(sharding.VARIABLE, str(pytester.path / "shard.json"))
        seen = Seen()
        record = pytester.inline_run(
            "--collect-only", "-p", "tests.runner.sharding", "-p", "no:cacheprovider", plugins=[seen]
        )
        return seen.items if record.ret == pytest.ExitCode.OK else []

    return collected


def test_without_sharding_everything_runs(collected: Callable[..., list[str]]) -> None:
    assert len(collected(None, test_slow=SLOW)) == 7


def test_function_marker_shards_cases_and_module_marker_keeps_module_whole(collected: Callable[..., list[str]]) -> None:
    """The tests of a module share their fixtures."""
    files = {"test_c_slow": SLOW, "test_a": WHOLE, "test_b": WHOLE}
    assert collected(Shard(4, ()), **files) == ["test_a", "test_b", "test_slow[1]", "test_slow[4]", "test_always"]
    assert collected(Shard(4, ("test_b.py",)), **files)[:4] == ["test_a", "test_b"] * 2, "changed"


def test_shard_count_of_stage_multiplies_that_of_marker(collected: Callable[..., list[str]]) -> None:
    assert collected(Shard(1, (), every=2), test_slow=SLOW) == ["test_slow[1]"]


def test_marked_cases_are_divided_among_the_shards_of_a_marked_module(collected: Callable[..., list[str]]) -> None:
    module = SLOW + "pytestmark = pytest.mark.shard(2)"
    assert [collected(Shard(number, ()), test_slow=module) for number in range(4)] == [
        ["test_slow[0]", "test_slow[3]", "test_always"],
        [],
        ["test_slow[1]", "test_slow[4]", "test_always"],
        [],
    ]


@pytest.mark.parametrize("mark", ["shard", "shard(0)", "shard('often')", "shard(2, 'gone.py')"])
def test_invalid_shard_marker_is_rejected(
    collected: Callable[..., list[str]], mark: str, capfd: pytest.CaptureFixture[str]
) -> None:
    assert not collected(None, test_bad=f"import pytest\n@pytest.mark.{mark}\ndef test_bad(): pass\n")
    assert "shard" in capfd.readouterr().err


def test_sharded_run_counts_skipped_tests_and_retries_failures(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    """All xdist workers must select the same tests, and retried tests are not sharded again."""
    for name in [name for name in os.environ if name.startswith("PYTEST_")]:
        monkeypatch.delenv(name)
    (tmp_path / "pytest.ini").write_text(f"[pytest]\npythonpath = {suite.ROOT}\nmarkers = shard(n)")
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["tests.runner.retry", "tests.runner.sharding"]')
    (tmp_path / "test_slow.py").write_text(SLOW)
    monkeypatch.setattr(suite, "ROOT", tmp_path)
    monkeypatch.setattr(suite, "BUILD", tmp_path)
    outcome = suite.run(
        suite.Stage("slow", "slow tests", ("test_slow.py",), 100, workers=2, retry_timeouts=True), Shard(1, ())
    )
    assert (outcome.code, outcome.passed, outcome.failed, outcome.left) == (1, 2, 1, 4)
    assert suite.left(outcome) == ", 4 in other shards: python -m tests.runner.suite --all slow"
    output = capfd.readouterr().out
    assert "failed first: test_slow.py::test_slow[4]" in output and "no tests ran" not in output


def test_all_option_runs_every_seed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(suite, "start", lambda *_: None)
    monkeypatch.setattr(suite, "finish", lambda *_: 0)
    outcome = suite.Outcome(next(stage for stage in suite.STAGES if stage.name == "simulation"), 0, 0.0)
    suite.run_new_seeds(outcome)
    assert outcome.left == 0
    suite.run_new_seeds(outcome, suite.new_seeds.SHARDED_COUNT)
    assert outcome.left == 5 * (suite.new_seeds.COUNT - suite.new_seeds.SHARDED_COUNT) > 0


def test_large_change_selects_no_tests_outside_shard() -> None:
    product = tuple(f"storage_daemon/curve_storage/fuse/{number}.py" for number in range(sharding.LARGE_CHANGE))
    changed, unchanged = "tests/integration/fuse/test_a.py", "tests/integration/fuse/test_b.py"
    assert sharding.Shard(0, product).affects(unchanged)
    large = sharding.Shard(0, (*product, changed))
    assert not large.affects(changed)
    assert not large.affects(unchanged, ["storage_daemon"])


def test_change_adds_a_bounded_number_of_tests_and_prefers_changed_files() -> None:
    files = [f"tests/integration/operator/test_{number}.py" for number in range(24)]
    shard = Shard(0, ("operator/curve_operator/names.py", files[22]), every=3)
    selected = sharding.select_tests([sharding.Case(file, file) for file in files], shard)
    assert all(selected[::3]) and selected[22] and sum(selected) == 8 + 2


def test_environment_chooses_the_shard(repository: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SHARD", "7")
    assert sharding.current_shard(repository) == Shard(7, ())
    monkeypatch.setenv("SHARD", "all")
    with pytest.raises(SystemExit, match="must be a shard's number"):
        sharding.current_shard(repository)
