"""Test the selection of jobs, the verdicts and the measurements of `bench.side_by_side`."""

from __future__ import annotations

import io
from pathlib import Path

import pytest
import yaml
from rich.console import Console

from bench import side_by_side
from bench.harness import two_mount_jobs
from bench.harness.steps import Meter, Step
from curve_storage.playground.certificate import issue_certificate
from curve_storage.playground.layout import PlaygroundLayout, choose_ports
from curve_storage.playground.state import PlaygroundState


def verdicts(step: Step, **rounds: list[dict[str, float]]) -> list[list[str]]:
    """Return the median and the verdict of each goal."""
    row = side_by_side.Row(step, {system.replace("_", "-"): found for system, found in rounds.items()})
    Console(file=(text := io.StringIO()), width=200).print(side_by_side.goals_table([row]))
    return [[words[-5], words[-1]] for words in map(str.split, text.getvalue().splitlines()[1:])]


def rates(*values: float) -> list[dict[str, float]]:
    return [{"rate": value, "replica writes": 3.6} for value in values]


def test_goals_use_the_median_of_the_ratios_within_each_round() -> None:
    step = Step("1 MiB writes", 1, print, goal=2.0, writes_new_data=True)
    found = verdicts(step, curve=rates(200, 30, 90), baseline=rates(100, 10, 90), curve_cleartext=rates(400, 40, 150))
    assert found == [["2.00", "met"], ["3.60", "MISSED"], ["0.60", "MISSED"]]


def test_goal_that_was_not_measured_has_no_verdict() -> None:
    assert verdicts(Step("1 MiB reads", 1, print), curve=rates(1)) == []
    assert verdicts(Step("Creates", 1, print), curve=rates(9), baseline=rates(10), cephfs=rates(1)) == [
        ["0.90", "MISSED"]
    ]


def test_groups_of_jobs_are_expanded_without_repetition() -> None:
    jobs = side_by_side.parse_arguments(["--jobs", "git,files"]).jobs
    assert jobs[0] == "git" and sorted(jobs) == sorted(two_mount_jobs.DEFAULT_JOBS)
    with pytest.raises(SystemExit):
        side_by_side.parse_arguments(["--jobs", "block", "--systems", "cephfs"])


@pytest.mark.parametrize("job", ["four_large_files", "disk_reads", "git", "sqlite", "data_loader"])
def test_job_runs_on_a_local_directory(job: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # Syncing the whole machine can take long while other tests run.
    monkeypatch.setattr("os.sync", lambda: None)
    found = [Meter(tmp_path).measure(step) for step in two_mount_jobs.JOBS[job](tmp_path, tmp_path, 0.01)]
    assert found and all(each["rate"] > 0 for each in found)


def test_every_daemon_and_client_of_a_playground_with_tls_uses_it(tmp_path: Path) -> None:
    tls = issue_certificate(tmp_path / "tls").model_dump(mode="json")
    state = PlaygroundState(metaservers=3, snapshotclone=True, tls=tls)
    choose_ports(state, replace_taken=False)
    PlaygroundLayout(tmp_path, state).write()
    without = [
        file.stem for file in tmp_path.glob("config/*.yaml") if yaml.safe_load(file.read_text()).get("tls") != tls
    ]
    # The volume host takes its certificate from the client configuration.
    assert without == ["volumehost"]
