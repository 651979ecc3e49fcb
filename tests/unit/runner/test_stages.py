"""Tests that the suite's stages cover all test files."""

from __future__ import annotations

from tests.runner import suite


def test_every_test_is_in_a_stage() -> None:
    """The stage that only repeats other stages' tests does not count."""
    directories = [suite.ROOT / path for stage in suite.STAGES if stage.name != "compiled" for path in stage.paths]
    files = [file for top in ("tests", "e2e") for file in (suite.ROOT / top).rglob("test_*.py")]
    assert len(files) > 100
    assert [file for file in files if not any(file.is_relative_to(directory) for directory in directories)] == []


def test_every_stage_path_exists() -> None:
    assert [path for stage in suite.STAGES for path in stage.paths if not (suite.ROOT / path).exists()] == []
