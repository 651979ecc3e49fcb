"""Slow tests of which there are many take turns: a run of `make test` has every n-th of them.

`@pytest.mark.turns(n)` says so: at a function of each of its cases, as `pytestmark` of a module of all its tests
together, which then share their fixtures. `suite.Stage.turns` says it of the modules of a stage that have no mark.
Whose turn it is follows from the code: the same code has the same tests, and each change of it others. What a change
touches runs out of turn; after n the mark may name more files and folders that do so.

Only `tests/runner/suite.py` leaves anything out: `pytest` with the name of a file runs all of it.
"""

from __future__ import annotations

import json
import os
import subprocess
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path, PurePosixPath
from typing import NamedTuple

import pytest

from tests.runner import seeds

VARIABLE = "CURVE_TEST_TURN"
"""Names the file that `Turn.save` wrote for one run of pytest."""
CODE = ("storage_daemon", "operator", "csi", "e2e", "tests")
TESTS = ("tests", "e2e/tests")
LARGE_CHANGE = 60
"""A change of more files than this touches nearly every slow test, and CI has no time to run all of them."""
LANDED = 5
"""So many commits are taken for one change where the history does not say which are new."""


@dataclass(frozen=True)
class Turn:
    """number: whose turn it is; changed: files of the change, from the checkout's root; every: n of the tests without a
    mark."""

    number: int
    changed: tuple[str, ...]
    every: int = 1

    def save(self, path: Path) -> None:
        """For the plugin below, which lists beside it what it has left out."""
        path.write_text(json.dumps(asdict(self)))
        left_by(path).unlink(missing_ok=True)

    @staticmethod
    def load(path: Path) -> Turn:
        found = json.loads(path.read_text())
        return Turn(found["number"], tuple(found["changed"]), found["every"])

    def touches(self, test: str, named: Sequence[str] = ()) -> bool:
        """Whether the change is one of the test file, of what it shares with its neighbours, of the product's part
        that its folder is named after (`curve_storage/fuse` for `tests/integration/fuse`), or of what its mark has named.

        A large change runs nothing out of turn."""
        if len(self.changed) > LARGE_CHANGE:
            return False
        folder = PurePosixPath(test).parent
        for name in self.changed:
            file = PurePosixPath(name)
            if any(file.is_relative_to(path) for path in named):
                return True
            if file.name.startswith("test_"):
                found = name == test
            elif any(file.is_relative_to(top) for top in TESTS):
                found = file.is_relative_to(folder)
            else:
                found = folder.name in file.parts[:-1]
            if found:
                return True
        return False


def left_by(path: Path) -> Path:
    return path.with_suffix(".left")


def now(root: Path) -> Turn | None:
    """The turn of the checkout `root`; None when nothing says what its change touches: then everything runs."""
    files = changed(root)
    return None if files is None else Turn(seeds.base(root, CODE), tuple(files))


def changed(root: Path) -> list[str] | None:
    """Files in which the checkout differs from the commit where its change began: where it left the remote's main
    branch, or LANDED commits ago when it is that branch. None without git or without that much history."""
    try:
        head = _git(root, "rev-parse", "HEAD")
        begin = ""
        for main in ("origin/HEAD", "origin/main"):
            begin = begin or _git(root, "merge-base", "HEAD", main, missing="")
        if begin in ("", head):
            begin = _git(root, "rev-parse", "--verify", "--quiet", f"HEAD~{LANDED}")
        files = _git(root, "diff", "--name-only", "--no-renames", "-z", begin, "--")
        new = _git(root, "ls-files", "--others", "--exclude-standard", "-z")
    except (OSError, subprocess.CalledProcessError):
        return None
    return sorted({name for name in (files + "\0" + new).split("\0") if name})


def _git(root: Path, *arguments: str, missing: str | None = None) -> str:
    """What git says of the checkout, whoever owns it and whatever hook this runs in; `missing` where it fails."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("GIT_")}
    command = ["git", "-c", f"safe.directory={root}", *arguments]
    done = subprocess.run(command, cwd=root, env=environment, capture_output=True, text=True, check=missing is None)
    return missing if done.returncode and missing is not None else done.stdout.strip()


class Case(NamedTuple):
    """unit: what the mark is at, with all its tests; every: n of the mark, None without one; named: files and folders
    that the mark names."""

    file: str
    unit: str
    every: int | None = None
    named: tuple[str, ...] = ()


def deal(tests: Sequence[Case], turn: Turn) -> list[bool]:
    """Which of the tests run now. Units of equal n are dealt out in their order like cards, so that a run has a fair
    share of what lies together, and n turns have everything."""
    places: dict[int, dict[str, int]] = defaultdict(dict)
    run = []
    for test in tests:
        every = test.every or turn.every
        place = places[every].setdefault(test.unit, len(places[every]))
        run.append(place % every == turn.number % every or turn.touches(test.file, test.named))
    return run


def _case(item: pytest.Item) -> Case:
    """Raises UsageError for a mark that says no n, or names what is not there."""
    file = item.path.relative_to(item.config.rootpath).as_posix()
    node, mark = next(item.iter_markers_with_node("turns"), (item, None))
    if mark is None:
        return Case(file, file)
    match mark.args:
        case (int(every), *named) if every > 0 and not mark.kwargs:
            if missing := [name for name in named if not (item.config.rootpath / str(name)).exists()]:
                raise pytest.UsageError(f"{item.nodeid}: its mark `turns` names {missing[0]}, which is not there")
            return Case(file, node.nodeid, every, tuple(named))
    raise pytest.UsageError(f"{item.nodeid}: say how many turns there are: @pytest.mark.turns(3)")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    tests = [_case(item) for item in items]
    if VARIABLE not in os.environ:
        return
    path = Path(os.environ[VARIABLE])
    run = deal(tests, Turn.load(path))
    left = [item for item, mine in zip(items, run, strict=True) if not mine]
    items[:] = [item for item, mine in zip(items, run, strict=True) if mine]
    config.hook.pytest_deselected(items=left)
    if os.environ.get("PYTEST_XDIST_WORKER", "gw0") == "gw0":  # every worker finds the same
        left_by(path).write_text("".join(f"{item.nodeid}\n" for item in left))
