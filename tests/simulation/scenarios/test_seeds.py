"""Run fixed seeds, new seeds and seeds that failed in the past, and test how the seed runner resumes and reports."""

import json
import random
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.simulation import run_seeds, seed_kinds

BATCHES = 12
SEEDS_IN_BATCH = 10


@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", [pytest.param(2, marks=pytest.mark.quick), 3])
@pytest.mark.parametrize("kind", seed_kinds.KINDS)
def test_fixed_seeds_pass(kind: str, seed: int) -> None:
    seed_kinds.KINDS[kind](seed)


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("kind", seed_kinds.KINDS)
@pytest.mark.parametrize("batch", range(BATCHES))
def test_new_seeds_pass(kind: str, batch: int) -> None:
    for _ in range(SEEDS_IN_BATCH):
        seed = random.SystemRandom().randrange(1 << 31)
        # Print the seed first, so that it is known even if the run never ends.
        print(f"{kind} seed {seed}")
        if failure := run_seeds.run(kind, seed):
            run_seeds.report(kind, seed, failure)
            pytest.fail(f"{run_seeds.repeat(kind, seed)}: {failure[0]}")


@pytest.mark.timeout(900)
@pytest.mark.parametrize(("kind", "seed", "reason"), seed_kinds.stored())
def test_previously_failed_seeds_pass(kind: str, seed: int, reason: str) -> None:
    seed_kinds.KINDS[kind](seed)


def start(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "tests.simulation.run_seeds", *arguments],
        capture_output=True,
        text=True,
        timeout=600,
        check=False,
    )


@pytest.mark.timeout(700)
def test_interrupted_seed_run_resumes_where_it_stopped(tmp_path: Path) -> None:
    state = tmp_path / "state.json"
    first = start("--kind", "consensus", "--seeds", "3", "--workers", "2", "--state", str(state))
    assert first.returncode == 0, first.stdout + first.stderr
    assert json.loads(state.read_text())["consensus 1"]["next"] == 4
    second = start("--kind", "consensus", "--seeds", "5", "--workers", "2", "--state", str(state))
    assert second.returncode == 0, second.stdout + second.stderr
    assert "goes on at seed 4" in second.stdout
    assert "2 seeds (now consensus), 0 failed" in second.stdout


def test_failed_seed_is_reported_with_trace_and_reproduction_command(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    class Broken(AssertionError):
        trace = ["event one", "event two"]

    def fail(seed: int) -> None:
        raise Broken("wrong")

    monkeypatch.setitem(seed_kinds.KINDS, "consensus", fail)
    failure = run_seeds.run("consensus", 7)
    assert failure is not None
    run_seeds.report("consensus", 7, failure)
    said = capsys.readouterr().out
    assert "event one\nevent two" in said
    assert "python -m tests.simulation.run_seeds --kind consensus --seed 7" in said


def test_no_seed_is_skipped_when_seeds_finish_out_of_order(tmp_path: Path) -> None:
    state = run_seeds.State(tmp_path / "state.json", "log", 1)
    state.done(2)
    assert state.next == 1
    state.done(1)
    assert state.next == 3


def test_progress_is_saved_separately_for_each_simulation_kind(tmp_path: Path) -> None:
    first, second = (run_seeds.State(tmp_path / "state.json", kind, 1) for kind in ("log", "copyset"))
    for state in (first, second):
        state.done(1)
        state.save()
    assert [run_seeds.State(tmp_path / "state.json", kind, 1).next for kind in ("log", "copyset")] == [2, 2]


def test_corrupt_state_file_is_named_in_the_error(tmp_path: Path) -> None:
    (tmp_path / "state.json").write_text("{")
    with pytest.raises(SystemExit, match="remove it to begin anew"):
        run_seeds.State(tmp_path / "state.json", "log", 1)


def drawn(monkeypatch: pytest.MonkeyPatch, *arguments: str) -> list[tuple[str, int]]:
    """Return the seeds that the runner would run."""
    found: list[tuple[str, int]] = []

    def run(self: run_seeds.Runner, work: Iterator[tuple[str, int]], *_: object) -> None:
        found.extend(work)

    with monkeypatch.context() as patch:
        patch.setattr(run_seeds.Runner, "run", run)
        patch.setattr(sys, "argv", ["run_seeds.py", *arguments])
        with pytest.raises(SystemExit) as ended:
            run_seeds.main()
    assert ended.value.code == 0
    return found


def test_same_base_yields_same_seeds_with_count_or_time_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    repeat = ["--new", "20", "--base", "4711"]
    seeds = drawn(monkeypatch, *repeat)
    assert [kind for kind, _ in seeds] == sorted(seed_kinds.KINDS) * 20
    assert len({seed for _, seed in seeds}) == len(seeds)
    assert drawn(monkeypatch, *repeat, "--seconds", "3600") == seeds
    cut = drawn(monkeypatch, *repeat, "--seconds", "0.000001")
    assert cut == seeds[: len(cut)] and len(cut) < len(seeds)
    assert not set(drawn(monkeypatch, "--new", "20", "--base", "4712")) & set(seeds)


@pytest.mark.parametrize("arguments", [[], ["--seeds", "3", "--new", "3"], ["--seed", "3", "--seconds", "3"]])
def test_conflicting_seed_options_are_rejected(monkeypatch: pytest.MonkeyPatch, arguments: list[str]) -> None:
    monkeypatch.setattr(sys, "argv", ["run_seeds.py", *arguments])
    with pytest.raises(SystemExit) as ended:
        run_seeds.main()
    assert ended.value.code == 2
