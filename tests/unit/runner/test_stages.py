"""Tests that the suite's stages cover all test files, and that it builds ahead for later stages."""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest

from tests.runner import suite


def test_every_test_is_in_a_stage() -> None:
    """The stages that only repeat other stages' tests do not count."""
    stages = [stage for stage in suite.STAGES if stage.name not in ("main", "compiled")]
    directories = [suite.ROOT / path for stage in stages for path in stage.paths]
    files = [file for top in ("tests", "e2e") for file in (suite.ROOT / top).rglob("test_*.py")]
    assert len(files) > 100
    assert [file for file in files if not any(file.is_relative_to(directory) for directory in directories)] == []


def test_every_stage_path_exists() -> None:
    paths = [path.partition("::")[0] for stage in suite.STAGES for path in stage.paths]
    assert [path for path in paths if not (suite.ROOT / path).exists()] == []


def test_ci_runs_every_stage() -> None:
    targets = re.findall(r"^make ([\w -]+) BUILD_AHEAD", (suite.ROOT / ".ci" / "run").read_text(), re.MULTILINE)[0]
    makefile = (suite.ROOT / "Makefile").read_text()
    recipes = dict(re.findall(r"^([\w-]+):.*\n\t\$\(SUITE\) (.*)$", makefile, re.MULTILINE))
    stages = [stage for target in targets.split() for stage in recipes[target].split()]
    assert stages == [stage.name for stage in suite.STAGES]


def test_targets_are_built_at_low_priority_while_the_tests_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(suite, "ROOT", tmp_path)
    monkeypatch.setattr(suite, "BUILD", tmp_path)
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "Makefile").write_text("later:\n\tnice > pipe\n\ttouch later\n")
    with suite.building_ahead(["later"]):
        assert (tmp_path / "pipe").read_text() == "19\n"
    assert (tmp_path / "later").exists()
