"""Test the selection of jobs, the verdicts and the measurements of `bench.side_by_side`."""

import os
import time
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import MagicMock

import pytest
import yaml

from bench import side_by_side
from bench.harness import comparison, two_mount_jobs, volume_jobs
from bench.harness.comparison import Row
from bench.harness.steps import PROCESS_KINDS, Meter, Step, Transactions, busiest
from curve_storage.playground.certificate import issue_certificate
from curve_storage.playground.layout import PlaygroundLayout, choose_ports
from curve_storage.playground.state import PlaygroundState


def row(title: str, **rounds: list[dict[str, float]]) -> dict[str, Row]:
    return {title: Row(Step(title, 1, print), {system.replace("_", "-"): found for system, found in rounds.items()})}


def verdicts(rows: comparison.Rows) -> list[tuple[object, ...]]:
    """Return the name, the median and the verdict of each goal."""
    names, _, medians, _, _, words = (column.cells for column in comparison.goals_table(rows).columns)
    return list(zip(names, medians, words, strict=True))


def rates(*values: float, threads: dict[str, float] | None = None) -> list[dict[str, float]]:
    times = {busiest(kind): (threads or {}).get(kind, 1.0) for kind in PROCESS_KINDS}
    return [{"rate": value, **times} for value in values]


def test_goals_use_the_median_of_the_ratios_within_each_round() -> None:
    rounds = {"curve": rates(200, 30, 90), "baseline": rates(100, 10, 90), "curve_cleartext": rates(400, 25, 180)}
    assert verdicts(row(two_mount_jobs.ONE_WRITER, **rounds)) == [
        ("Rate / baseline", "2.00", "met"),
        ("Without encryption / baseline", "2.50", "MISSED"),
    ]


def test_goal_that_was_not_measured_has_no_verdict() -> None:
    assert verdicts(row(two_mount_jobs.ONE_WRITER, curve=rates(1))) == []
    found = verdicts(row("Creates", curve=rates(9), baseline=rates(10), cephfs=rates(1)))
    assert found == [("Rate / baseline", "0.90", "MISSED")]


@pytest.mark.parametrize("system", ["curve", "baseline"])
def test_large_area_is_compared_with_the_small_area_of_the_same_system(system: str) -> None:
    rows = row(volume_jobs.LARGE_AREA_WRITES, **{system: rates(50)})
    rows |= row(volume_jobs.SMALL_AREA_WRITES, **{system: rates(100)})
    assert verdicts(rows) == [("Large area / small area", "0.50", "MISSED")]


def test_file_store_is_limited_by_its_busiest_server_and_not_by_a_mount() -> None:
    ours = rates(1, threads={"data process": 9, "chunkservers": 2})
    theirs = rates(1, threads={"object server": 10, "chunkservers": 5})
    found = verdicts(row(two_mount_jobs.FOUR_WRITERS, curve_multicore=ours, baseline=theirs))
    assert ("Busiest thread of one file store, 4 processes per disk / baseline", "0.20", "met") in found


def run_steps(job: str, directory: Path) -> Iterator[Step]:
    """Run and yield the steps of a file job that checks their results."""
    directory.mkdir()
    for step in two_mount_jobs.JOBS[job](directory, directory, 0.01):
        step.run()
        yield step


def test_default_run_measures_every_goal_of_the_data_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in "block_jobs.run", "block_jobs.fill", "database_jobs", "mount_xfs":
        monkeypatch.setattr(f"bench.harness.volume_jobs.{name}", MagicMock())
    options = side_by_side.parse_arguments([])
    cluster = MagicMock(**{"attach.return_value": "/dev/loop0"})
    volumes = volume_jobs.Volumes(volume_jobs.Plan(options.jobs, rounds=1, runtime=1, scale=1), cluster, tmp_path)
    volumes.prepare(MagicMock())
    measured: dict[str, dict[str, list[dict[str, float]]]] = defaultdict(dict)
    for system in options.systems:
        for job in side_by_side.jobs_of(system, options):
            if job in volume_jobs.JOBS:
                steps = volumes.steps(job)
            elif job in ("git", "sqlite", "data_loader"):
                steps = run_steps(job, tmp_path / f"{system}-{job}")
            else:
                steps = two_mount_jobs.JOBS[job](tmp_path, tmp_path, 0.01) if "large_file" in job else iter(())
            for step in steps:
                measured[step.title][system] = rates(1)
    rows = {title: Row(Step(title, 1, print), rounds) for title, rounds in measured.items()}
    skipped = [goal for goal in comparison.goals(rows) if not comparison.ratios(rows, goal.figure, goal.reference)]
    assert {(goal.name, goal.figure.step) for goal in skipped if goal.name != "Encrypted files / plain"} == {
        ("Rate / baseline", volume_jobs.SMALL_AREA_WRITES),
        ("Rate / baseline", volume_jobs.LARGE_AREA_WRITES),
    }


def test_confidence_interval_leaves_out_outliers_only_with_many_rounds() -> None:
    assert comparison.interval([3, 1, 2]) == (1, 3)
    assert comparison.interval(range(1, 31)) == (9, 22)


def test_meter_tells_the_busiest_thread_from_the_total(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.sync", lambda: None)
    monkeypatch.setattr(Meter, "daemons", lambda self: {os.getpid(): "chunkservers"})

    def spin(seconds: float) -> None:
        end = time.thread_time() + seconds
        while time.thread_time() < end:
            pass

    with ThreadPoolExecutor(1) as other_thread:

        def work() -> Transactions:
            other_thread.submit(spin, 0.2).result()
            spin(0.1)
            return Transactions(rate=5, seconds=2)

        found = Meter(tmp_path).measure(Step("work", 0, work))
    assert found["rate"] == 5 and found["chunkservers"] >= 30
    assert 19 <= found["busiest thread"] == found[busiest("chunkservers")] <= found["chunkservers"] - 9


def test_idle_use_is_measured_after_the_last_checkpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Meter, "daemons", lambda self: {1: "chunkservers"})
    monkeypatch.setattr(Meter, "_wait_until_quiet", MagicMock())
    monkeypatch.setattr(Meter, "_checkpoints", MagicMock(side_effect=[0, 5, 5, 5]))
    monkeypatch.setattr("bench.harness.steps._cores", MagicMock(side_effect=[{"chunkservers": 1}, {"chunkservers": 0}]))
    meter = Meter(tmp_path)
    meter.calibrate()
    assert meter._idle_cores == {"chunkservers": 0}


def test_groups_of_jobs_are_expanded_without_repetition() -> None:
    jobs = side_by_side.parse_arguments(["--jobs", "git,files"]).jobs
    assert jobs[0] == "git" and sorted(jobs) == sorted(two_mount_jobs.DEFAULT_JOBS)
    with pytest.raises(SystemExit):
        side_by_side.parse_arguments(["--jobs", "block", "--systems", "curve-s3"])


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
