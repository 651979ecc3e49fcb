"""Test that the tiers and the parts leave out no test file."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

from tests.runner import part_programs
from tests.runner.suite import ROOT
from tests.runner.tiers import PARTS, TIERS, Stage

ALL_FILES = {file for top in ("tests", "e2e") for file in (ROOT / top).rglob("test_*.py")}
TIER_STAGES = [stage for stages in TIERS.values() for stage in stages]
PART_STAGES = [stage for stages in PARTS.values() for stage in stages]


def paths(stage: Stage) -> list[Path]:
    return [ROOT / word for word in stage.arguments if not word.startswith("-")]


def files(stages: Iterable[Stage]) -> set[Path]:
    return {
        file
        for stage in stages
        for file in ALL_FILES
        if f"--ignore={file.relative_to(ROOT)}" not in stage.arguments and any(map(file.is_relative_to, paths(stage)))
    }


def test_full_run_includes_every_test() -> None:
    assert len(ALL_FILES) > 100
    assert ALL_FILES - files(PART_STAGES) == set()
    assert not any(stage.markers for stage in PART_STAGES)


def test_only_the_slow_marker_keeps_a_test_out_of_ci() -> None:
    assert ALL_FILES - files(stage for stage in TIER_STAGES if stage.markers.startswith("not slow")) == set()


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
    tiers = " ".join(found for target in targets for found in re.findall(r"\$\(SUITE\) (.*)", recipes[target]))
    assert tiers.split() == list(TIERS)
    assert "\nmake ci\n" in (ROOT / ".ci" / "run").read_text()


def test_programs_are_compiled_for_existing_parts() -> None:
    assert part_programs.PROGRAMS.keys() <= PARTS.keys()
