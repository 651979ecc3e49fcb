"""Run tiers, areas or parts of the full run stage by stage, continuing after failures, and print the totals.

The reports of the stages are written to build/test-STAGE.xml, and the coverage data of the parts to build/coverage.
"""

import argparse
import json
import os
import shutil
import signal
import subprocess
import sys
import time
import xml.etree.ElementTree as ET
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from types import FrameType

from tests.runner import line_coverage, retry
from tests.runner.areas import AREAS
from tests.runner.tiers import PARTS, ROOT, TIERS, Stage

BUILD = ROOT / "build"
CLEANUP_TIMEOUT = 120.0
RETRY_TIMEOUT = 1800.0
"""Seconds allowed for retrying a stage's failed tests, in addition to the stage's own limit."""
COMPILED = {"PYTHONPATH": str(BUILD / "compiled"), "CURVE_EXPECT_COMPILED": "1"}


@dataclass
class Outcome:
    """The exit status, duration and test counts of one stage."""

    stage: Stage
    code: int
    seconds: float
    passed: int = 0
    failed: int = 0
    skipped: int = 0
    retried: int = 0
    """The number of tests that passed only on retry."""
    failures: tuple[retry.Failure, ...] = ()
    """The tests that failed at their first attempt."""
    skips: tuple[str, ...] = ()
    """The name of each skipped test, followed by the reason."""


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
    except KeyboardInterrupt, SystemExit:
        end(process)
        raise


def _terminated(number: int, frame: FrameType | None) -> None:
    # Ignore further signals, so that they do not interrupt the cleanup.
    signal.signal(number, signal.SIG_IGN)
    raise SystemExit(128 + number)


def run_pytest(name: str, arguments: Sequence[str], environment: dict[str, str], limit: float) -> tuple[int, Path]:
    """Run pytest, and return its exit status and the path of its JUnit report, which may not exist."""
    report = BUILD / f"test-{name}.xml"
    report.unlink(missing_ok=True)
    command = [sys.executable, "-m", "pytest", "-q", "--durations=10", *arguments, f"--junitxml={report}"]
    return finish(start(command, environment), name, limit), report


def run(stage: Stage, coverage: Path | None = None) -> Outcome:
    """Run one stage and its retries. If `coverage` is given, each Python process saves its lines beside that file."""
    print(f"\n==== {stage.name}", flush=True)
    environment = {**os.environ, **(COMPILED if stage.compiled else {})}
    if coverage is not None:
        environment |= {"COVERAGE_PROCESS_START": str(ROOT / "pyproject.toml"), "COVERAGE_FILE": str(coverage)}
    started = time.monotonic()
    code, report = run_pytest(stage.name, [*stage.arguments, "-m", stage.markers], environment, stage.limit)
    outcome = Outcome(stage, code, time.monotonic() - started)
    if report.exists():
        outcome.failures = tuple(retry.read_report(report, ROOT)[0])
        outcome.skips = tuple(read_skips(report))
        for suite in ET.parse(report).getroot().iter("testsuite"):
            failed = int(suite.get("failures", 0)) + int(suite.get("errors", 0))
            skipped = int(suite.get("skipped", 0))
            outcome.failed += failed
            outcome.skipped += skipped
            outcome.passed += int(suite.get("tests", 0)) - failed - skipped
    lacks_rights = os.geteuid() != 0 and outcome.skipped > 0
    if outcome.failed == 0 and (code != 0 or (outcome.passed == 0 and not lacks_rights)):
        # Count the stage itself as a failure: it was aborted, found no tests or skipped them all even as root.
        outcome.code = code or 1
        outcome.failed = 1
    if stage.retry_timeouts and code == 1:
        retry_failures(outcome, environment)
    return outcome


def read_skips(report: Path) -> Iterator[str]:
    for case in ET.parse(report).getroot().iter("testcase"):
        if (skip := case.find("skipped")) is not None:
            test = retry.node_id(case.get("classname", ""), case.get("name", ""), ROOT)
            yield f"{test} - {skip.get('message')}"


def run_static_checks() -> tuple[Outcome, str]:
    """Run `make check` with low priority, so that it uses the time in which tests wait. Also return its output."""
    started = time.monotonic()
    done = subprocess.run(
        ["nice", "make", "--no-print-directory", "check"],
        cwd=ROOT,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    failed = int(done.returncode != 0)
    outcome = Outcome(Stage("checks", ()), done.returncode, time.monotonic() - started, 1 - failed, failed)
    return outcome, done.stdout


def run_beside_static_checks(stages: Sequence[Stage]) -> list[Outcome]:
    with ThreadPoolExecutor(1) as pool:
        checks = pool.submit(run_static_checks)
        outcomes = [run(stage) for stage in stages]
        print("\n==== checks", flush=True)
        outcome, output = checks.result()
    print(output if outcome.failed else "ruff, mypy and the import contracts found nothing")
    return [*outcomes, outcome]


def prepare_area(name: str) -> None:
    """Install the programs that an area's tests need, or exit."""
    needs_all_tools = AREAS[name].needs_all_tools
    target = "tools" if needs_all_tools else "tools-packaged"
    if code := subprocess.run(["make", "--no-print-directory", target], cwd=ROOT).returncode:
        raise SystemExit(code)
    if needs_all_tools:
        # The operator's etcd pods need the current version of etcd, which is among these tools.
        os.environ.setdefault("CURVE_ETCD", str(Path(os.environ["CURVE_CACHE"], "bin", "etcd-server")))


def retry_failures(outcome: Outcome, environment: dict[str, str]) -> None:
    """Rerun a stage's failed tests in a new, serial pytest process, if the retry policy allows it."""
    name = outcome.stage.name
    if objection := retry.reason_not_to_retry(list(outcome.failures)):
        print(f"\n{name}: not retrying: {objection}", flush=True)
        return
    print(f"\n==== {name}: retrying the tests that timed out")
    for failure in outcome.failures:
        print(f"failed first: {failure.test}: {failure.line}", flush=True)
    started = time.monotonic()
    tests = [failure.test for failure in outcome.failures]
    code, report = run_pytest(f"{name}-again", tests, environment, RETRY_TIMEOUT)
    outcome.seconds += time.monotonic() - started
    passed = retry.read_report(report, ROOT)[1] if report.exists() else set()
    outcome.retried = len(passed.intersection(tests))
    outcome.failed = max(len(tests) - outcome.retried, int(code != 0))
    if outcome.failed == 0:
        outcome.code = 0


def run_part(name: str) -> list[Outcome]:
    """Run one part of the full run, save its coverage data, and return the outcomes of its stages."""
    data = line_coverage.data_file(BUILD / "coverage", name)
    shutil.rmtree(data.parent, ignore_errors=True)
    data.parent.mkdir(parents=True)
    # Some tests run programs as other users, and those programs also save their lines here.
    data.parent.chmod(0o1777)
    outcomes = [run(stage, data) for stage in PARTS[name]]
    line_coverage.merge_processes(data)
    return outcomes


def format_counts(outcomes: Sequence[Outcome]) -> str:
    passed, failed, skipped, retried = (
        sum(getattr(outcome, key) for outcome in outcomes) for key in ("passed", "failed", "skipped", "retried")
    )
    return f"{passed} passed, {failed} failed, {skipped} skipped" + f", {retried} passed on retry" * (retried > 0)


def print_summary(outcomes: Sequence[Outcome], coverage: Sequence[str], seconds: float) -> None:
    print("\n==== summary")
    for outcome in outcomes:
        verdict = "ok" if outcome.code == 0 else "FAILED"
        print(f"{outcome.stage.name:11} {verdict:6} {outcome.seconds / 60:5.1f} min  {format_counts([outcome])}")
    for line in coverage:
        print(line)
    for outcome in outcomes:
        for skip in outcome.skips:
            print(f"SKIPPED {skip}")
    for outcome in outcomes:
        for failure in outcome.failures:
            print(f"{'FAILED' if outcome.code else 'RETRIED'} {failure.test} - {failure.line}")
    print(f"{format_counts(outcomes)} in {seconds:.0f} s")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.runner.suite", description=__doc__)
    parser.add_argument("names", nargs="*", help="tiers, areas with --area, or parts with --full (default: all)")
    parser.add_argument("--check", action="store_true", help="run the static checks at the same time")
    kinds = parser.add_mutually_exclusive_group()
    kinds.add_argument("--area", action="store_true", help="run all tests of areas, except the slow ones")
    kinds.add_argument("--full", action="store_true", help="run parts of the full run, and report line coverage")
    parser.add_argument("--list", action="store_true", help="print the names as a JSON list, and run nothing")
    arguments = parser.parse_args()
    kind = "part" if arguments.full else "area" if arguments.area else "tier"
    known = list({"part": PARTS, "area": AREAS, "tier": TIERS}[kind])
    names = arguments.names or known
    if unknown := [name for name in names if name not in known]:
        parser.exit(2, f"error: there is no {kind} named {', '.join(unknown)}. Choose from: {', '.join(known)}\n")
    if arguments.list:
        print(json.dumps(names))
        return
    signal.signal(signal.SIGTERM, _terminated)
    BUILD.mkdir(exist_ok=True)
    started = time.monotonic()
    coverage = []
    reaches_floor = True
    if arguments.full:
        outcomes = [outcome for name in names for outcome in run_part(name)]
        coverage = [line_coverage.report(BUILD / "coverage", name, [name])[1] for name in names]
        if set(names) == set(PARTS):
            reaches_floor, summary = line_coverage.check_floor(BUILD / "coverage")
            coverage.append(summary)
    else:
        if arguments.area:
            for name in names:
                prepare_area(name)
        stages = [stage for name in names for stage in (AREAS[name].stages() if arguments.area else TIERS[name])]
        outcomes = run_beside_static_checks(stages) if arguments.check else [run(stage) for stage in stages]
    print_summary(outcomes, coverage, time.monotonic() - started)
    raise SystemExit(0 if reaches_floor and all(outcome.code == 0 for outcome in outcomes) else 1)


if __name__ == "__main__":
    main()
