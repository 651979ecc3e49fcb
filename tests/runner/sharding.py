"""A pytest plugin that shards slow tests, so that each run includes only one in n of them.

On a function, `@pytest.mark.shard(n)` shards its parametrized cases. As a module's `pytestmark`, it keeps the module's
tests together so that they can share fixtures. If both are marked, the function's cases are divided among the shards
that run its module.

`suite.Stage.shards` multiplies n, and shards unmarked modules. `shard(1)` exempts a test from sharding.

The shard is derived from a hash of the code, so the same code always runs the same tests, and each change selects
again. `SHARD` in the environment overrides the hash. A limited number of the tests that the change affects run in
addition. After n, the mark can list further files and directories whose changes affect the test.

Only `tests.runner.suite` enables sharding. Running `pytest` directly runs every selected test.
"""

from __future__ import annotations

import json
import math
import os
import random
import subprocess
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path, PurePosixPath
from typing import NamedTuple

import pytest

from tests.runner import seeds

VARIABLE = "CURVE_TEST_SHARD"
"""The environment variable with the path of the file that `Shard.save` wrote for this pytest run."""
NUMBER_VARIABLE = "SHARD"
"""The environment variable that chooses the shard, as in `make test-long SHARD=7`."""
MAX_ADDED = 0.25
"""How many files and marked cases a change may add to a stage, as a fraction of those in its shard, rounded up."""
CODE = ("storage_daemon", "operator", "csi")
"""The code that selects the shard. Tests are left out, so that the fix for a failed test runs that test again."""
TESTS = ("tests", "e2e/tests")
LARGE_CHANGE = 60
"""The most changed files that still force affected tests to run. A larger change affects too many for CI."""
RECENT_COMMITS = 5
"""The number of recent commits that count as the change when the checkout is on the main branch."""


@dataclass(frozen=True)
class Shard:
    """The selection of slow tests for one run.

    Attributes:
        number: Selects the shard, modulo the number of shards.
        changed: The changed files, relative to the repository root.
        every: The number of shards for tests without a mark, and the factor for those with one.
    """

    number: int
    changed: tuple[str, ...]
    every: int = 1

    def save(self, path: Path) -> None:
        """Write the shard to a file for the pytest plugin, and delete the previous list of deselected tests."""
        path.write_text(json.dumps(asdict(self)))
        deselected_file(path).unlink(missing_ok=True)

    @staticmethod
    def load(path: Path) -> Shard:
        found = json.loads(path.read_text())
        return Shard(found["number"], tuple(found["changed"]), found["every"])

    def affects(self, test: str, named: Sequence[str] = ()) -> bool:
        """Return whether the change affects a test file, which may then run outside its shard.

        A test is affected by changes to itself, to helpers in its directory, to the product package with the same name
        as its directory (`curve_storage/fuse` for `tests/integration/fuse`), and to the paths in `named`. A change of
        more than `LARGE_CHANGE` files affects nothing.
        """
        if len(self.changed) > LARGE_CHANGE:
            return False
        directory = PurePosixPath(test).parent
        for name in self.changed:
            file = PurePosixPath(name)
            if any(file.is_relative_to(path) for path in named):
                return True
            if file.name.startswith("test_"):
                found = name == test
            elif any(file.is_relative_to(top) for top in TESTS):
                found = file.is_relative_to(directory)
            else:
                found = directory.name in file.parts[:-1]
            if found:
                return True
        return False


def deselected_file(path: Path) -> Path:
    """Return the path of the file that lists the tests deselected for the shard saved at `path`."""
    return path.with_suffix(".left")


def current_shard(root: Path) -> Shard | None:
    """Return the shard for a checkout, or None if its changes are unknown and all tests must run.

    A shard that the environment chooses gets no additional tests.
    """
    if chosen := os.environ.get(NUMBER_VARIABLE):
        if not chosen.isdecimal():
            raise SystemExit(f"{NUMBER_VARIABLE} is {chosen!r}, but must be a shard's number, such as 0")
        return Shard(int(chosen), ())
    files = changed_files(root)
    return None if files is None else Shard(seeds.base(root, CODE), tuple(files))


def changed_files(root: Path) -> list[str] | None:
    """Return the files changed since the branch left the remote main branch, or None if git cannot tell.

    On the main branch itself, the last `RECENT_COMMITS` commits count as the change.
    """
    try:
        head = _git(root, "rev-parse", "HEAD")
        begin = ""
        for main in ("origin/HEAD", "origin/main"):
            begin = begin or _git(root, "merge-base", "HEAD", main, missing="")
        if begin in ("", head):
            begin = _git(root, "rev-parse", "--verify", "--quiet", f"HEAD~{RECENT_COMMITS}")
        files = _git(root, "diff", "--name-only", "--no-renames", "-z", begin, "--")
        new = _git(root, "ls-files", "--others", "--exclude-standard", "-z")
    except (OSError, subprocess.CalledProcessError):
        return None
    return sorted({name for name in (files + "\0" + new).split("\0") if name})


def _git(root: Path, *arguments: str, missing: str | None = None) -> str:
    """Run git regardless of the checkout's owner and of inherited GIT_ variables.

    Return `missing` on failure, if set.
    """
    environment = {name: value for name, value in os.environ.items() if not name.startswith("GIT_")}
    command = ["git", "-c", f"safe.directory={root}", *arguments]
    done = subprocess.run(command, cwd=root, env=environment, capture_output=True, text=True, check=missing is None)
    return missing if done.returncode and missing is not None else done.stdout.strip()


class Case(NamedTuple):
    """A collected test, as seen by sharding.

    Attributes:
        unit: The ID of the marked test or module. Tests of the same unit run together.
        every: The number of shards from the mark, or None without a mark.
        named: The paths that the mark lists.
        module: The case of the test's module, if both the module and the test are marked.
    """

    file: str
    unit: str
    every: int | None = None
    named: tuple[str, ...] = ()
    module: Case | None = None


def select_tests(tests: Sequence[Case], shard: Shard) -> list[bool]:
    """Return, for each test, whether it runs in this shard.

    Units with the same n are assigned round-robin, so that each shard samples neighboring tests evenly and n shards
    cover everything. Affected units are added up to `MAX_ADDED`, starting with those in changed files.
    """
    places: dict[int, dict[str, int]] = defaultdict(dict)

    def count(test: Case) -> int:
        return 1 if test.every == 1 else (test.every or 1) * shard.every

    def is_due(test: Case, every: int, number: int) -> bool:
        place = places[every].setdefault(test.unit, len(places[every]))
        return place % every == number % every

    def is_selected(test: Case) -> bool:
        if test.module is None:
            return is_due(test, count(test), shard.number)
        # Evaluate both, so that the test gets the same place in every shard.
        due = is_due(test, test.every or 1, shard.number // count(test.module))
        return is_selected(test.module) and due

    selected = {test.unit for test in tests if is_selected(test)}
    candidates = [
        test for test in dict.fromkeys(tests) if test.unit not in selected and shard.affects(test.file, test.named)
    ]
    # Each shard takes another sample, but all xdist workers must take the same one.
    random.Random(shard.number).shuffle(candidates)
    candidates.sort(key=lambda test: test.file not in shard.changed)
    selected.update(test.unit for test in candidates[: math.ceil(MAX_ADDED * len(selected)) or 1])
    return [test.unit in selected for test in tests]


def _case(item: pytest.Item) -> Case:
    """Read a test's `shard` marks, and raise UsageError if one has no valid n or lists a path that does not exist."""
    file = item.path.relative_to(item.config.rootpath).as_posix()
    case = None
    for node, mark in reversed(list(item.iter_markers_with_node("shard"))):
        match mark.args:
            case (int(every), *named) if every > 0 and not mark.kwargs:
                if missing := [name for name in named if not (item.config.rootpath / str(name)).exists()]:
                    raise pytest.UsageError(f"{item.nodeid}: the shard mark names {missing[0]}, which does not exist")
                case = Case(file, node.nodeid, every, tuple(named), case)
            case _:
                raise pytest.UsageError(f"{item.nodeid}: give the number of shards, as in @pytest.mark.shard(3)")
    return case or Case(file, file)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    tests = [_case(item) for item in items]
    if VARIABLE not in os.environ:
        return
    path = Path(os.environ[VARIABLE])
    run = select_tests(tests, Shard.load(path))
    left = [item for item, mine in zip(items, run, strict=True) if not mine]
    items[:] = [item for item, mine in zip(items, run, strict=True) if mine]
    config.hook.pytest_deselected(items=left)
    # Every xdist worker computes the same list, so only one writes it.
    if os.environ.get("PYTEST_XDIST_WORKER", "gw0") == "gw0":
        deselected_file(path).write_text("".join(f"{item.nodeid}\n" for item in left))
