"""Test that the documentation shows the recorded benchmark, and that a run survives the failure of one system."""

import json
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from bench.harness import provenance
from bench.peers import __main__ as peers
from bench.peers import publish, results
from bench.peers.results import Part, Results, Settings

TITLE = "4 KiB random reads, depth 1 (IOPS)"


@pytest.fixture
def run() -> Results:
    """A run that has not measured anything."""
    return Results(
        commit="0123456789abcdef",
        is_modified=False,
        is_compiled=True,
        date="2027-01-01",
        machine=provenance.describe_machine(),
        versions={"Ceph": "16.2.15"},
        settings=Settings(),
    )


def test_page_and_charts_show_the_recorded_run() -> None:
    for file, content in publish.render_files(results.read(results.PUBLISHED)).items():
        assert file.read_text() == content, f"{file.name} is out of date: run `make docs`"


def test_page_has_every_generated_section(run: Results) -> None:
    page = publish.render_files(run)[publish.PAGE]
    assert all(section in page for section in publish.render_sections(run).values())


def test_table_shows_the_median_and_the_largest_deviation_from_it(run: Results) -> None:
    run.rates = {Part.VOLUMES: {"curve": {TITLE: [1111, 1234, 1481]}, "gluster": {TITLE: [57.4]}}}
    assert f"| {TITLE} | 1,230 ±20% | not measured | 57 | not measured |" in publish.render_sections(run)["volumes"]


def test_trial_is_marked_on_the_page_and_in_the_charts(run: Results) -> None:
    trial = replace(run, settings=Settings(scale=0.1), is_compiled=False)
    for content in publish.render_files(trial).values():
        assert "trial at scale 0.1, not compiled, incomplete" in content


def test_failed_system_keeps_its_measurements_and_stays_incomplete(
    run: Results, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def run_inside(arguments: Sequence[str], **_: object) -> None:
        Path(arguments[-1].removeprefix("--output=")).write_text(json.dumps({TITLE: [5]}))
        if "ceph" in arguments:
            raise RuntimeError("ended with status 1")

    monkeypatch.setattr("testkit.sandbox.run_inside", run_inside)
    monkeypatch.setattr("os.sync", lambda: None)
    for system in "ceph", "curve":
        peers.measure_in_sandbox(Part.VOLUMES, system, run, tmp_path)
    results.write(tmp_path / "results.json", run)
    recorded = results.read(tmp_path / "results.json")
    assert recorded.rates == {Part.VOLUMES: {"ceph": {TITLE: [5]}, "curve": {TITLE: [5]}}}
    assert "volumes/ceph" in recorded.find_incomplete() and "volumes/curve" not in recorded.find_incomplete()


def test_run_of_other_sources_is_not_resumed(run: Results, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peers, "describe_run", lambda settings: run)
    monkeypatch.setattr(provenance, "has_changed_since", lambda commit: True)
    results.write(tmp_path / "results.json", run)
    with pytest.raises(SystemExit, match="another build of Curve"):
        peers.read_for_resuming(tmp_path / "results.json")
