"""Tests that random seeds are derived from the code and can be reproduced from the printed command."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import pytest

from tests.runner import seeds, suite


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    for name in (
        "storage_daemon/curve_storage/a.py",
        "storage_daemon/curve_storage/deep/b.py",
        "tests/simulation/c.py",
    ):
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(name)
    return tmp_path


def test_each_change_of_the_code_brings_new_seeds(checkout: Path) -> None:
    seen = [seeds.base(checkout)]
    changed = checkout / "storage_daemon/curve_storage/deep/b.py"
    before = changed.read_text()
    changed.write_text("other")
    seen.append(seeds.base(checkout))
    changed.write_text(before)
    assert seeds.base(checkout) == seen[0]
    moved = changed.rename(changed.with_name("d.py"))
    seen.append(seeds.base(checkout))
    moved.unlink()
    seen.append(seeds.base(checkout))
    assert len(set(seen)) == len(seen)
    assert all(0 <= base < 1 << 31 for base in seen)


def test_non_code_changes_do_not_affect_seeds(checkout: Path) -> None:
    """A failing seed must be drawn again, even after a run has left files in the checkout."""
    before = seeds.base(checkout)
    for name in (
        "tests/simulation/failed_seeds.txt",
        "tests/simulation/__pycache__/c.pyc",
        "docs/page.md",
        "tests/unit/d.py",
    ):
        path = checkout / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("new")
    assert seeds.base(checkout) == before


def test_printed_seed_command_matches_executed_command(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    started: list[list[str]] = []

    def start(command: list[str], *_: Any) -> None:
        started.append(command)

    monkeypatch.setattr(suite, "start", start)
    monkeypatch.setattr(suite, "finish", lambda *_: 0)
    outcome = suite.Outcome(suite.STAGES[1], 0, 0.0)
    suite.run_new_seeds(outcome)
    ((python, *arguments),) = started
    base = str(seeds.base(suite.ROOT))
    output = capsys.readouterr().out
    assert python == sys.executable and arguments[arguments.index("--base") + 1] == base
    assert arguments[-2] == "--seconds", "the only thing that a repetition leaves out"
    assert f"python {' '.join(arguments[:-2])}\n" in output and f"{seeds.COUNT} new seeds" in output and base in output
    assert outcome.passed == 1


def test_comments_and_docstrings_do_not_change_the_seeds(checkout: Path) -> None:
    file = checkout / "storage_daemon/curve_storage/a.py"
    file.write_text("def f():\n    return 1\n")
    before = seeds.base(checkout)
    file.write_text('"""A module."""\n\ndef f():\n    """A function."""\n    return 1  # A comment.\n')
    assert seeds.base(checkout) == before
