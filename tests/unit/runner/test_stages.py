from __future__ import annotations

from tests.runner import suite


def test_every_test_is_in_a_stage() -> None:
    """Beside the one that only repeats some."""
    folders = [suite.ROOT / path for stage in suite.STAGES if stage.name != "compiled" for path in stage.paths]
    files = [file for top in ("tests", "e2e") for file in (suite.ROOT / top).rglob("test_*.py")]
    assert len(files) > 100
    assert [file for file in files if not any(file.is_relative_to(folder) for folder in folders)] == []


def test_what_a_stage_names_is_there() -> None:
    assert [path for stage in suite.STAGES for path in stage.paths if not (suite.ROOT / path).exists()] == []
