"""Test that the full run fails if its line coverage is below the required minimum."""

from collections.abc import Iterable
from pathlib import Path

import pytest
from coverage import CoverageData

from tests.runner import line_coverage
from tests.runner.line_coverage import REQUIRED_PARTS, check_floor, data_file
from tests.runner.tiers import PARTS


@pytest.fixture
def module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the only module of a product with ten lines."""
    (package := tmp_path / "curve_example").mkdir()
    (package / "module.py").write_text("pass\n" * 10)
    monkeypatch.setattr(line_coverage, "PRODUCT", (package,))
    return package / "module.py"


def record(directory: Path, part: str, module: Path, lines: Iterable[int]) -> None:
    (directory / part).mkdir()
    data = CoverageData(data_file(directory, part))
    data.add_lines({str(module): list(lines)})
    data.write()


@pytest.mark.parametrize(("covered", "expected"), [(7, False), (8, True)])
def test_floor_applies_to_all_parts_together(tmp_path: Path, module: Path, covered: int, expected: bool) -> None:
    for number, part in enumerate(REQUIRED_PARTS):
        record(tmp_path, part, module, range(1 + number, 1 + covered, len(REQUIRED_PARTS)))
    is_met, summary = check_floor(tmp_path)
    assert is_met is expected and f"{covered}0.0%" in summary


def test_module_that_no_test_imports_counts_as_not_covered(tmp_path: Path, module: Path) -> None:
    module.with_name("unused.py").write_text(module.read_text())
    for part in REQUIRED_PARTS:
        record(tmp_path, part, module, range(1, 11))
    is_met, summary = check_floor(tmp_path)
    assert not is_met and "50.0%" in summary


def test_check_fails_and_names_the_parts_that_have_not_run(tmp_path: Path, module: Path) -> None:
    assert set(REQUIRED_PARTS) <= set(PARTS)
    record(tmp_path, "unit", module, range(1, 11))
    is_met, summary = check_floor(tmp_path)
    assert not is_met and 'PART="simulation services operator ' in summary
