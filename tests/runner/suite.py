"""Run the test suite stage by stage, continuing after failures, and print the totals.

The Makefile assigns the stages to `make test`, `make test-long` and `make e2e`.
Slow tests are sharded (see `sharding`) unless `--all` is given.
"""

from __future__ import annotations

import argparse
import functools
import os
import signal
import subprocess
import sys
import time
import xml.etree.ElementTree as ET
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from types import FrameType

from tests.runner import retry, sharding
from tests.runner import seeds as new_seeds
from tests.runner.background import Background
from tests.runner.sharding import Shard

ROOT = Path(__file__).resolve().parents[2]
BUILD = ROOT / "build"
CLEANUP_TIMEOUT = 120.0
BUILD_TIMEOUT = 3600.0
RETRY_TIMEOUT = 1800.0
"""Seconds allowed for retrying a stage's failed tests, in addition to the stage's own limit."""
BACKGROUND_TEST_TIMEOUT = 1200
"""Seconds that a test in a background stage may take, unless its own mark sets a timeout."""
COMPILED = {"PYTHONPATH": str(BUILD / "compiled"), "CURVE_EXPECT_COMPILED": "1"}
SIM_SECONDS = float(os.environ.get("SIM_SECONDS", "1200"))
"""Seconds after which no further seed is started. Normally all `seeds.COUNT` seeds finish earlier."""


@dataclass(frozen=True)
class Stage:
    """One stage of the test suite.

    Attributes:
        limit: Seconds after which the stage is aborted.
        workers: The number of xdist workers, or 0 for stages that need the whole machine.
        whole: Whether all tests of a file run on the same worker.
        seeds: The number of new seeds for each kind of simulation that run after the tests.
        all_seeds: The same number for a run with `--all`.
        compiled: Whether to use the compiled modules from `make compiled`.
        retry_timeouts: Whether tests that fail with a timeout are retried.
        shards: Each run includes one in this many of the stage's tests; `shard` marks multiply it. 0 runs all tests.
        in_background: Whether the stage runs at low priority alongside later stages. It must not depend on real time.
    """

    name: str
    what: str
    paths: tuple[str, ...]
    limit: int
    workers: int = 0
    whole: bool = False
    seeds: int = 0
    all_seeds: int = 0
    compiled: bool = False
    retry_timeouts: bool = False
    shards: int = 1
    in_background: bool = False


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
PLAYGROUNDS = tuple(
    f"tests/integration/{part}" for part in ("chaos", "docs", "observability", "playground", "versions", "volumehost")
)
MAIN_PATHS = (
    "tests/integration/csi/test_devices.py",
    "tests/integration/operator/test_api_server.py::test_operator_process_reconciles_every_kind_with_chart_rbac",
    "tests/integration/playground/test_cli.py::test_ext4_on_attached_volume_survives_crash_resize_and_reattach",
    "tests/integration/playground/test_demo.py::test_demo_runs_as_the_tutorial_shows",
    "tests/integration/playground/test_fencing.py",
    "tests/integration/playground/test_snapshots.py",
    "tests/integration/fs/test_coherence.py",
    "tests/integration/fs/test_sqlite.py",
)
STAGES = (
    Stage("unit", "fast tests, without root", ("tests/unit",), 1500, 2),
    Stage("seeds", "a few new seeds of each simulation", (), 0, seeds=4, all_seeds=4, in_background=True),
    Stage("main", "the main paths, with real processes", MAIN_PATHS, 900, retry_timeouts=True, shards=0),
    Stage(
        "simulation",
        "simulations, crash sweeps, mutation tests, new seeds",
        ("tests/simulation",),
        3000,
        2,
        seeds=new_seeds.SHARDED_COUNT,
        all_seeds=new_seeds.COUNT,
        shards=3,
        in_background=True,
    ),
    Stage(
        "compiled",
        "the data path, compiled",
        COMPILED_PATHS,
        1500,
        2,
        whole=True,
        compiled=True,
        retry_timeouts=True,
        shards=3,
    ),
    Stage(
        "services",
        "etcd, MDS, chunkservers, FUSE, csi-sanity",
        SERVICES,
        1800,
        2,
        whole=True,
        retry_timeouts=True,
        shards=3,
    ),
    Stage(
        "integration", "playgrounds, volumes on loop devices, chaos", PLAYGROUNDS, 1800, retry_timeouts=True, shards=4
    ),
    Stage(
        "files",
        "the shared file system, in two mounts",
        ("tests/integration/fs",),
        1800,
        compiled=True,
        retry_timeouts=True,
        shards=3,
    ),
    Stage("e2e", "a real Kubernetes of three nodes", ("e2e/tests",), 3300, retry_timeouts=True),
)


@dataclass
class Outcome:
    """The exit status, duration and test counts of one stage."""

    stage: Stage
    code: int
    seconds: float
    passed: int = 0
    failed: int = 0
    skipped: int = 0
    late: int = 0
    """The number of tests that passed only on retry."""
    left: int = 0
    """The number of tests and new seeds that sharding left out."""
    failures: tuple[retry.Failure, ...] = ()
    """The tests that failed at their first attempt."""


def start(command: list[str], environment: dict[str, str] | None = None) -> subprocess.Popen[bytes]:
    """Start a child that handles SIGINT, even if this process ignores it because it runs under nohup or in CI."""
    return subprocess.Popen(command, cwd=ROOT, preexec_fn=_heed_interrupts, env=environment)


def _heed_interrupts() -> None:
    signal.signal(signal.SIGINT, signal.SIG_DFL)


def end(process: subprocess.Popen[bytes]) -> None:
    """Interrupt pytest so that its fixtures can clean up, and kill it after `CLEANUP_TIMEOUT` seconds."""
    process.send_signal(signal.SIGINT)
    try:
        process.wait(CLEANUP_TIMEOUT)
    except subprocess.TimeoutExpired:
        print(f"not cleaned up after {CLEANUP_TIMEOUT:g} s, killed", flush=True)
        process.kill()
        # A process that is blocked on a FUSE mount survives SIGKILL.
        with suppress(subprocess.TimeoutExpired):
            process.wait(CLEANUP_TIMEOUT)


def finish(process: subprocess.Popen[bytes], what: str, limit: float) -> int:
    """Wait for a child and return its exit status, or 124 if it was stopped after `limit` seconds.

    If this process is interrupted, it stops the child first.
    """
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
    # Ignore further signals, so that they do not interrupt the cleanup.
    signal.signal(number, signal.SIG_IGN)
    raise SystemExit(128 + number)


def run_tests(
    stage: Stage, what: str, tests: Sequence[str], limit: float, shard: Path | None = None
) -> tuple[int, Path]:
    """Run pytest, and return its exit status and the path of its JUnit report, which may not exist.

    `what` names the run. `shard` is the file of a saved `Shard`, or None to run all tests.
    """
    report = BUILD / f"test-{what}.xml"
    report.unlink(missing_ok=True)
    command = [sys.executable, "-m", "pytest", "-q", *tests, f"--junitxml={report}", "--durations=10"]
    if stage.in_background:
        # This stage gets only the CPU time that the others leave, so the default timeout per test is too short.
        command.append(f"--timeout={BACKGROUND_TEST_TIMEOUT}")
    if stage.workers:
        command += ["-n", str(stage.workers), "--dist", "loadfile" if stage.whole else "load"]
    environment = {**os.environ, **(COMPILED if stage.compiled else {})}
    environment.pop(sharding.VARIABLE, None)
    if shard is not None:
        environment[sharding.VARIABLE] = str(shard)
    process = start(command, environment)
    return finish(process, what, limit), report


def run(stage: Stage, shard: Shard | None = None) -> Outcome:
    """Run one stage, including its retries and new seeds. With no shard, all tests run."""
    print(f"\n==== {stage.name}: {stage.what}", flush=True)
    outcome = Outcome(stage, 0, 0.0)
    if stage.paths:
        outcome = run_shard(stage, shard if stage.shards else None)
    if stage.seeds and outcome.code in (0, 1):
        run_new_seeds(outcome, stage.all_seeds if shard is None else stage.seeds)
    return outcome


def run_shard(stage: Stage, shard: Shard | None) -> Outcome:
    """Run a stage's tests in one shard, or all of them, and retry those that timed out."""
    saved = BUILD / f"shard-{stage.name}.json" if shard else None
    if shard and saved:
        replace(shard, every=stage.shards).save(saved)
    started = time.monotonic()
    code, report = run_tests(stage, stage.name, stage.paths, stage.limit, saved)
    outcome = Outcome(stage, code, time.monotonic() - started)
    if saved and sharding.deselected_file(saved).exists():
        outcome.left = len(sharding.deselected_file(saved).read_text().splitlines())
    if report.exists():
        outcome.failures = tuple(retry.read_report(report, ROOT)[0])
        for suite in ET.parse(report).getroot().iter("testsuite"):
            failed = int(suite.get("failures", 0)) + int(suite.get("errors", 0))
            skipped = int(suite.get("skipped", 0))
            outcome.failed += failed
            outcome.skipped += skipped
            outcome.passed += int(suite.get("tests", 0)) - failed - skipped
    if code != 0 and outcome.failed == 0:
        # Count the stage itself as a failure: it was aborted or found no tests.
        outcome.failed = 1
    if stage.retry_timeouts and code == 1 and report.exists():
        retry_failures(outcome, report)
    return outcome


def retry_failures(outcome: Outcome, report: Path) -> None:
    """Rerun a stage's failed tests in a new, serial pytest process, if the retry policy allows it."""
    failures, _ = retry.read_report(report, ROOT)
    if objection := retry.reason_not_to_retry(failures):
        print(f"\n{outcome.stage.name}: not retrying: {objection}", flush=True)
        return
    print(f"\n==== {outcome.stage.name}: retrying the failed tests")
    for failure in failures:
        print(f"failed first: {failure.test}: {failure.line}", flush=True)
    started = time.monotonic()
    tests = [failure.test for failure in failures]
    code, report = run_tests(replace(outcome.stage, workers=0), f"{outcome.stage.name}-again", tests, RETRY_TIMEOUT)
    outcome.seconds += time.monotonic() - started
    passed = retry.read_report(report, ROOT)[1] if report.exists() else set()
    outcome.late = len(passed.intersection(tests))
    outcome.failed = max(len(tests) - outcome.late, int(code != 0))
    if outcome.failed == 0:
        outcome.code = 0


def run_new_seeds(outcome: Outcome, count: int = new_seeds.COUNT) -> None:
    """Run `count` new seeds for each kind of simulation, and add the result to `outcome`."""
    started = time.monotonic()
    base = new_seeds.base(ROOT)
    arguments = new_seeds.arguments(base, count)
    print(
        f"\n{count} new seeds of each kind, base {base}. Exactly these: python {' '.join(arguments)}",
        flush=True,
    )
    process = start([sys.executable, *arguments, "--seconds", f"{SIM_SECONDS:.0f}"])
    # Allow extra time for simulations that have already started.
    code = finish(process, "new seeds", SIM_SECONDS + 600)
    outcome.seconds += time.monotonic() - started
    outcome.code = outcome.code or code
    outcome.passed += code == 0
    outcome.failed += code != 0
    if code != 0:
        outcome.failures += (retry.Failure("new seeds", f"repeat them with: python {' '.join(arguments)}"),)
    outcome.left += (outcome.stage.all_seeds - count) * len(new_seeds.KINDS)


def run_all(stages: Sequence[Stage], shard: Shard | None) -> list[Outcome]:
    """Run the stages in sequence, except for background stages, and return the outcomes in stage order."""
    outcomes: dict[str, Outcome] = {}
    with ExitStack() as waiting:
        started = []
        for number, stage in enumerate(stages):
            if stage.in_background and stages[number + 1 :]:
                print(f"\n==== {stage.name}: running in the background; its output is printed at the end", flush=True)
                work = functools.partial(run, stage, shard)
                started.append(waiting.enter_context(Background(work, BUILD / f"{stage.name}.log")))
            else:
                outcomes[stage.name] = run(stage, shard)
        outcomes.update((outcome.stage.name, outcome) for outcome in [one.result() for one in started])
    return [outcomes[stage.name] for stage in stages]


@contextmanager
def building_ahead(targets: Sequence[str]) -> Iterator[None]:
    """Make the targets at the lowest priority while the block runs, and wait for them afterwards.

    A failure is only printed, because the suite that needs a target makes it again.
    """
    if not targets:
        yield
        return

    def build() -> int:
        print(f"\n==== built in the background: {' '.join(targets)}", flush=True)
        return finish(start(["make", *targets]), "make", BUILD_TIMEOUT)

    with Background(build, BUILD / "build-ahead.log") as running:
        yield
        running.result()


def format_counts(outcomes: Sequence[Outcome]) -> str:
    passed, failed, skipped, late = (
        sum(getattr(outcome, key) for outcome in outcomes) for key in ("passed", "failed", "skipped", "late")
    )
    return f"{passed} passed, {failed} failed, {skipped} skipped" + f", {late} passed on retry" * (late > 0)


def left(outcome: Outcome) -> str:
    """Return the summary suffix with the number of tests in other shards and the command that runs them."""
    command = f"python -m tests.runner.suite --all {outcome.stage.name}"
    return f", {outcome.left} in other shards: {command}" if outcome.left else ""


def announce_shard() -> Shard | None:
    """Determine this checkout's shard, print it, and return it."""
    shard = sharding.current_shard(ROOT)
    if shard is None:
        print("cannot determine the changed files from git; running all tests without sharding", flush=True)
    else:
        touched = f"some of those affected by the {len(shard.changed)} changed files"
        print(f"shard {shard.number}: a subset of the slow tests, plus {touched}", flush=True)
    return shard


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.runner.suite", description=__doc__)
    parser.add_argument("stages", nargs="*", default=[stage.name for stage in STAGES])
    parser.add_argument("--all", action="store_true", help="run all slow tests instead of one shard")
    parser.add_argument(
        "--build-ahead", action="append", default=[], metavar="TARGET", help="make this target in the background"
    )
    arguments = parser.parse_args()
    wanted = arguments.stages
    known = {stage.name: stage for stage in STAGES}
    if unknown := [name for name in wanted if name not in known]:
        parser.error(f"no such stage: {', '.join(unknown)}; there are {', '.join(known)}")
    signal.signal(signal.SIGTERM, _terminated)
    BUILD.mkdir(exist_ok=True)
    shard = None if arguments.all else announce_shard()
    began = time.monotonic()
    longer = 4 if arguments.all else 1
    with building_ahead(arguments.build_ahead):
        outcomes = run_all([replace(known[name], limit=known[name].limit * longer) for name in wanted], shard)
    print("\n==== summary")
    for outcome in outcomes:
        verdict = "ok" if outcome.code == 0 else "FAILED"
        print(
            f"{outcome.stage.name:11} {verdict:6} {outcome.seconds:6.0f} s  {format_counts([outcome])}{left(outcome)}"
        )
    for failure in (each for outcome in outcomes if outcome.code for each in outcome.failures):
        print(f"FAILED {failure.test} - {failure.line}")
    print(f"{format_counts(outcomes)} in {time.monotonic() - began:.0f} s")
    raise SystemExit(0 if all(outcome.code == 0 for outcome in outcomes) else 1)


if __name__ == "__main__":
    main()
