"""Test that the tiers, the areas and the parts leave out no test."""

import re
import subprocess
import sys
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from unittest.mock import Mock, call

import pytest

from tests.runner import markers, part_programs
from tests.runner.areas import AREAS
from tests.runner.tiers import NOT_QUICK, PARTS, QUICK, ROOT, TIERS, Stage, can_have_quick_tests

pytestmark = pytest.mark.quick

ALL_FILES = {file for top in ("tests", "e2e") for file in (ROOT / top).rglob("test_*.py")}
TIER_STAGES = [stage for stages in TIERS.values() for stage in stages]
PART_STAGES = [stage for stages in PARTS.values() for stage in stages]


def paths(stage: Stage) -> list[Path]:
    return [ROOT / word for word in stage.arguments if not word.startswith("-")]


def files(stages: Iterable[Stage]) -> set[Path]:
    found = set()
    for stage in stages:
        ignored = {ROOT / word.removeprefix("--ignore=") for word in stage.arguments if word.startswith("--ignore=")}
        for path in paths(stage):
            found |= set(path.rglob("test_*.py") if path.is_dir() else [path]) - ignored
    return found


def test_full_run_includes_every_test() -> None:
    assert len(ALL_FILES) > 100
    assert ALL_FILES - files(PART_STAGES) == set()
    assert not any(stage.markers for stage in PART_STAGES)


def test_tiers_run_every_test_that_is_not_slow_once() -> None:
    """The two marker expressions divide these tests, so each must be applied once to every file that can match it."""

    def count_runs(expression: str) -> Counter[Path]:
        return Counter(file for stage in TIER_STAGES if stage.markers == expression for file in files([stage]))

    assert count_runs(QUICK) == Counter(filter(can_have_quick_tests, ALL_FILES))
    assert count_runs(NOT_QUICK) == Counter(ALL_FILES)
    # The only other stage repeats some tests with the compiled build.
    assert [stage.name for stage in TIER_STAGES if stage.markers not in (QUICK, NOT_QUICK)] == ["compiled"]


@pytest.mark.parametrize(
    ("directory", "marker", "is_quick"),
    [
        ("unit/mds", None, True),
        ("unit/mds", "medium", False),
        ("unit/mds", "slow", False),
        ("unit/docs", None, False),
        ("simulation/scenarios", None, False),
    ],
)
def test_only_unmarked_unit_tests_of_the_product_become_quick(directory: str, marker: str, is_quick: bool) -> None:
    item = Mock(path=ROOT / "tests" / directory / "test_example.py")
    item.iter_markers.return_value = [getattr(pytest.mark, marker)] if marker else []
    markers.pytest_collection_modifyitems([item])
    assert item.add_marker.call_args_list == ([call("quick")] if is_quick else [])


def test_every_test_file_is_in_an_area() -> None:
    in_areas = files(stage for area in AREAS.values() for stage in area.stages())
    assert ALL_FILES - in_areas == set(), "add these files to an area in tests/runner/areas.py"


def test_every_pattern_of_an_area_matches() -> None:
    for area in AREAS.values():
        for pattern in area.patterns_in_one_process() + area.patterns_with_real_processes():
            assert any(ROOT.glob(pattern)), pattern


def test_error_for_an_unknown_area_lists_the_areas() -> None:
    command = [sys.executable, "-m", "tests.runner.suite", "--area", "nothing"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 2
    assert done.stderr == f"error: there is no area named nothing. Choose from: {', '.join(AREAS)}\n"


def test_every_stage_path_exists() -> None:
    assert [path for stage in TIER_STAGES + PART_STAGES for path in paths(stage) if not path.exists()] == []


def test_only_stages_with_real_processes_allow_retries() -> None:
    for stage in TIER_STAGES + PART_STAGES:
        simulated = all(path.relative_to(ROOT).parts[1] in ("unit", "simulation") for path in paths(stage))
        assert stage.retry_timeouts != simulated, stage.name


def test_ci_runs_every_tier() -> None:
    makefile = (ROOT / "Makefile").read_text()
    recipes = dict(re.findall(r"^([\w-]+):.*\n((?:\t.*\n)+)", makefile, re.MULTILINE))
    targets = " ".join(re.findall(r"\$\(MAKE\) (.*)", recipes["ci"])).split()
    tiers = " ".join(
        found for target in targets for found in re.findall(r"\$\(SUITE\) .*?(\w+)\)?$", recipes[target], re.M)
    )
    assert tiers.split() == list(TIERS)
    assert "\nmake ci\n" in (ROOT / ".ci" / "run").read_text()


def test_programs_are_compiled_for_existing_parts() -> None:
    assert part_programs.PROGRAMS.keys() <= PARTS.keys()
