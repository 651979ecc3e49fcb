"""What CI runs, stage by stage: `make test`. Goes on after a failed stage, and ends with one line of totals.

Slow tests of which there are many take turns (`turns.py`), unless `--all` is said."""

from __future__ import annotations

import argparse
import functools
import os
import signal
import subprocess
import sys
import time
import xml.etree.ElementTree as ET
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from types import FrameType

from tests.runner import retry
from tests.runner import seeds as new_seeds
from tests.runner import sharding as turns
from tests.runner.background import Background
from tests.runner.sharding import Turn

ROOT = Path(__file__).resolve().parents[2]
BUILD = ROOT / "build"
CLEANUP = 120.0
SECOND_TRY = 1800.0
"""Seconds for the second try of a stage's failed tests, on top of the stage's own limit."""
COMPILED = {"PYTHONPATH": str(BUILD / "compiled"), "CURVE_EXPECT_COMPILED": "1"}
SIM_SECONDS = float(os.environ.get("SIM_SECONDS", "1200"))
"""After so long no new seed is begun. Usually their number ends them: `new_seeds.COUNT`."""


@dataclass(frozen=True)
class Stage:
    """limit: seconds after which the stage is ended; workers: processes, 0 for stages that own the machine; whole:
    a worker runs all tests of a file; seeds: new seeds of the simulations follow the tests; compiled: with the hot
    modules that `make compiled` made, in place of their pure form; again: what fails may have a second try; turns: of
    the files whose tests do not say it themselves each n-th has its turn; beside: it only computes, in simulated time,
    and takes what the stages after it leave of the processors."""

    name: str
    what: str
    paths: tuple[str, ...]
    limit: int
    workers: int = 0
    whole: bool = False
    seeds: bool = False
    compiled: bool = False
    again: bool = False
    turns: int = 1
    beside: bool = False


COMPILED_PATHS = (
    *(f"tests/unit/{package}" for package in ("block", "consensus", "fuse", "wire")),
    "tests/unit/fs/objectserver",
    "tests/unit/compiled",
    "tests/unit/aio/test_eager.py",
    "tests/integration/block/attach",
    "tests/integration/block/chunkserver/test_processes.py",
    "tests/integration/fuse",
    "tests/integration/volumehost/test_node_on_cluster.py",
)
SERVICES = tuple(
    f"tests/integration/{part}" for part in ("block", "consensus", "coordination", "csi", "fuse", "mds", "operator")
)
PLAYGROUNDS = tuple(f"tests/integration/{part}" for part in ("chaos", "docs", "playground", "versions", "volumehost"))
STAGES = (
    Stage("unit", "fast tests, without root", ("tests/unit",), 1500, 2),
    Stage(
        "sim",
        "simulations, crash sweeps, planted mistakes, new seeds",
        ("tests/simulation",),
        4200,
        2,
        seeds=True,
        beside=True,
    ),
    Stage(
        "compiled", "the data path, compiled", COMPILED_PATHS, 1500, 2, whole=True, compiled=True, again=True, turns=3
    ),
    Stage("services", "etcd, MDS, chunkservers, FUSE, csi-sanity", SERVICES, 2400, 2, whole=True, again=True),
    Stage("real", "playgrounds, volumes on loop devices, chaos", PLAYGROUNDS, 3000, again=True),
    Stage("files", "the shared file system, in two mounts", ("tests/integration/fs",), 2700, compiled=True, again=True),
    Stage("box", "a real Kubernetes of three nodes", ("e2e/tests",), 2400, again=True),
)


@dataclass
class Outcome:
    stage: Stage
    code: int
    seconds: float
    passed: int = 0
    failed: int = 0
    skipped: int = 0
    late: int = 0
    """Failed, and passed at the second try."""
    left: int = 0
    """Tests and new seeds whose turn it was not."""


def start(command: list[str], environment: dict[str, str] | None = None) -> subprocess.Popen[bytes]:
    """A child that heeds SIGINT, also when this program was started in the background, which ignores it (nohup, CI)."""
    return subprocess.Popen(command, cwd=ROOT, preexec_fn=_heed_interrupts, env=environment)


def _heed_interrupts() -> None:
    signal.signal(signal.SIGINT, signal.SIG_DFL)


def end(process: subprocess.Popen[bytes]) -> None:
    """SIGINT, by which pytest lets fixtures end what they started; after CLEANUP seconds without mercy."""
    process.send_signal(signal.SIGINT)
    try:
        process.wait(CLEANUP)
    except subprocess.TimeoutExpired:
        print(f"not cleaned up after {CLEANUP:g} s, killed", flush=True)
        process.kill()
        process.wait()


def finish(process: subprocess.Popen[bytes], what: str, limit: float) -> int:
    """Its exit status; 124 when it was ended after `limit` seconds. If this program is ended, the child goes first."""
    try:
        return process.wait(limit)
    except subprocess.TimeoutExpired:
        print(f"{what}: not done after {limit:.0f} s", flush=True)
        end(process)
        return 124
    except (KeyboardInterrupt, SystemExit):
        end(process)
        raise


def _terminated(number: int, frame: FrameType | None) -> None:
    signal.signal(number, signal.SIG_IGN)  # once is enough: the cleanup is on its way
    raise SystemExit(128 + number)


def run_tests(
    stage: Stage, what: str, tests: Sequence[str], limit: float, turn: Path | None = None
) -> tuple[int, Path]:
    """Exit status of pytest, and where its report is, unless it came to none. what: names the run; turn: file of a
    saved `Turn`, None for all tests."""
    report = BUILD / f"test-{what}.xml"
    report.unlink(missing_ok=True)
    command = [sys.executable, "-m", "pytest", "-q", *tests, f"--junitxml={report}", "--durations=10"]
    if stage.workers:
        command += ["-n", str(stage.workers), "--dist", "loadfile" if stage.whole else "load"]
    environment = {**os.environ, **(COMPILED if stage.compiled else {})}
    environment.pop(turns.VARIABLE, None)
    if turn is not None:
        environment[turns.VARIABLE] = str(turn)
    process = start(command, environment)
    return finish(process, what, limit), report


def run(stage: Stage, turn: Turn | None = None) -> Outcome:
    """turn: None for all tests."""
    print(f"\n==== {stage.name}: {stage.what}", flush=True)
    saved = BUILD / f"turn-{stage.name}.json" if turn else None
    if turn and saved:
        replace(turn, every=stage.turns).save(saved)
    started = time.monotonic()
    code, report = run_tests(stage, stage.name, stage.paths, stage.limit, saved)
    outcome = Outcome(stage, code, time.monotonic() - started)
    if saved and turns.left_by(saved).exists():
        outcome.left = len(turns.left_by(saved).read_text().splitlines())
    if report.exists():
        for suite in ET.parse(report).getroot().iter("testsuite"):
            failed = int(suite.get("failures", 0)) + int(suite.get("errors", 0))
            skipped = int(suite.get("skipped", 0))
            outcome.failed += failed
            outcome.skipped += skipped
            outcome.passed += int(suite.get("tests", 0)) - failed - skipped
    if code != 0 and outcome.failed == 0:
        outcome.failed = 1  # the stage itself: ended, or no test was found
    if stage.again and code == 1 and report.exists():
        try_again(outcome, report)
    if stage.seeds and code in (0, 1):
        run_new_seeds(outcome, new_seeds.COUNT if turn is None else new_seeds.IN_TURN)
    return outcome


def try_again(outcome: Outcome, report: Path) -> None:
    """The failed tests of a stage once more, alone and with fixtures made anew, unless `second_try` objects."""
    failures, _ = retry.read_report(report, ROOT)
    if objection := retry.objection(failures):
        print(f"\n{outcome.stage.name}: no second try: {objection}", flush=True)
        return
    print(f"\n==== {outcome.stage.name}: a second try for what failed")
    for failure in failures:
        print(f"failed first: {failure.test}: {failure.line}", flush=True)
    started = time.monotonic()
    tests = [failure.test for failure in failures]
    code, report = run_tests(replace(outcome.stage, workers=0), f"{outcome.stage.name}-again", tests, SECOND_TRY)
    outcome.seconds += time.monotonic() - started
    passed = retry.read_report(report, ROOT)[1] if report.exists() else set()
    outcome.late = len(passed.intersection(tests))
    outcome.failed = max(len(tests) - outcome.late, int(code != 0))
    if outcome.failed == 0:
        outcome.code = 0


def run_new_seeds(outcome: Outcome, count: int = new_seeds.COUNT) -> None:
    """count: of each kind."""
    started = time.monotonic()
    base = new_seeds.base(ROOT)
    arguments = new_seeds.arguments(base, count)
    print(
        f"\n{count} new seeds of each kind, base {base}. Exactly these: python {' '.join(arguments)}",
        flush=True,
    )
    process = start([sys.executable, *arguments, "--seconds", f"{SIM_SECONDS:.0f}"])
    code = finish(process, "new seeds", SIM_SECONDS + 600)  # lives that have begun go to their end
    outcome.seconds += time.monotonic() - started
    outcome.code = outcome.code or code
    outcome.passed += code == 0
    outcome.failed += code != 0
    outcome.left += (new_seeds.COUNT - count) * len(new_seeds.KINDS)


def run_all(stages: Sequence[Stage], turn: Turn | None) -> list[Outcome]:
    """One after the other, except those that may run beside the others; outcomes in the order of `stages`."""
    outcomes: dict[str, Outcome] = {}
    with ExitStack() as waiting:
        started = []
        for number, stage in enumerate(stages):
            if stage.beside and stages[number + 1 :]:
                print(f"\n==== {stage.name}: beside the stages that follow; its output comes at the end", flush=True)
                work = functools.partial(run, stage, turn)
                started.append(waiting.enter_context(Background(work, BUILD / f"{stage.name}.log")))
            else:
                outcomes[stage.name] = run(stage, turn)
        outcomes.update((outcome.stage.name, outcome) for outcome in [one.result() for one in started])
    return [outcomes[stage.name] for stage in stages]


def numbers(outcomes: Sequence[Outcome]) -> str:
    passed, failed, skipped, late = (
        sum(getattr(outcome, key) for outcome in outcomes) for key in ("passed", "failed", "skipped", "late")
    )
    return f"{passed} passed, {failed} failed, {skipped} skipped" + f", {late} passed at the second try" * (late > 0)


def left(outcome: Outcome) -> str:
    """How many wait for their turn, and what runs them now."""
    command = f"python -m tests.runner.suite --all {outcome.stage.name}"
    return f", {outcome.left} left for another turn: {command}" if outcome.left else ""


def present_turn() -> Turn | None:
    """Says whose turn it is, and what runs in spite of it."""
    turn = turns.now(ROOT)
    if turn is None:
        print("git does not say what the change touches: every test runs, in turn or not", flush=True)
    else:
        touched = f"those that the change of {len(turn.changed)} files touches"
        print(f"turn {turn.number}: a part of the slow tests, and {touched}", flush=True)
    return turn


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.runner.suite", description=__doc__)
    parser.add_argument("stages", nargs="*", default=[stage.name for stage in STAGES])
    parser.add_argument("--all", action="store_true", help="also the tests whose turn it is not")
    arguments = parser.parse_args()
    wanted = arguments.stages
    known = {stage.name: stage for stage in STAGES}
    if unknown := [name for name in wanted if name not in known]:
        parser.error(f"no such stage: {', '.join(unknown)}; there are {', '.join(known)}")
    signal.signal(signal.SIGTERM, _terminated)
    BUILD.mkdir(exist_ok=True)
    turn = None if arguments.all else present_turn()
    began = time.monotonic()
    longer = 2 if arguments.all else 1
    outcomes = run_all([replace(known[name], limit=known[name].limit * longer) for name in wanted], turn)
    print("\n==== summary")
    for outcome in outcomes:
        verdict = "ok" if outcome.code == 0 else "FAILED"
        print(f"{outcome.stage.name:8} {verdict:6} {outcome.seconds:6.0f} s  {numbers([outcome])}{left(outcome)}")
    print(f"{numbers(outcomes)} in {time.monotonic() - began:.0f} s")
    raise SystemExit(0 if all(outcome.code == 0 for outcome in outcomes) else 1)


if __name__ == "__main__":
    main()
