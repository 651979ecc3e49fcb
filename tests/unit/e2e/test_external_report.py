"""Tests for reading the report of Kubernetes' external storage tests."""

import json
from typing import Any

import pytest

from e2e.external.suite import Results, read_report


def spec(state: str, kind: str = "It", **fields: Any) -> dict[str, Any]:
    return {
        "ContainerHierarchyTexts": ["clone"],
        "LeafNodeText": "works",
        "LeafNodeType": kind,
        "State": state,
    } | fields


def read(*specs: dict[str, Any], reasons: list[str] | None = None) -> Results:
    return read_report(json.dumps([{"SpecialSuiteFailureReasons": reasons, "SpecReports": specs}]))


def test_skipped_specs_and_setup_steps_do_not_count_as_passed() -> None:
    assert read(spec("passed"), spec("skipped"), spec("passed", "BeforeSuite")) == Results(["clone works"], [])


@pytest.mark.parametrize("state", ["failed", "panicked", "timedout", "interrupted", "aborted"])
def test_every_other_state_is_a_failure(state: str) -> None:
    assert read(spec(state, Failure={"Message": "no data"})) == Results([], [f"clone works: {state}: no data"])


def test_run_that_ended_early_fails_although_its_remaining_specs_are_only_skipped() -> None:
    assert read(spec("skipped"), reasons=["Suite Timeout Elapsed"]).failures == ["Suite Timeout Elapsed"]
