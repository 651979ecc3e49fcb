"""Run tiers of tests or parts of the full run stage by stage, continuing after failures, and print the totals.

The reports of the stages are written to build/test-STAGE.xml, and the coverage data of the parts to build/coverage.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import signal
import subprocess
import sys
import time
import xml.etree.ElementTree as ET
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from types import FrameType

from tests.runner import line_coverage, retry
from tests.runner.tiers import PARTS, TIERS, Stage

ROOT = Path(__file__).resolve().parents[2]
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


def run_pytest(name: str, arguments: Sequence[str], environment: dict[str, str], limit: float) -> tuple[int, Path]:
    """Run pytest, and return its exit status and the path of its JUnit report, which may not exist."""
    report = BUILD / f"test-{name}.xml"
    report.unlink(missing_ok=True)
    command = [sys.executable, "-m", "pytest", "-q", *arguments, f"--junitxml={report}", "--durations=10"]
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
        for suite in ET.parse(report).getroot().iter("testsuite"):
            failed = int(suite.get("failures", 0)) + int(suite.get("errors", 0))
            skipped = int(suite.get("skipped", 0))
            outcome.failed += failed
            outcome.skipped += skipped
            outcome.passed += int(suite.get("tests", 0)) - failed - skipped
    if outcome.failed == 0 and (code != 0 or outcome.passed == 0):
        # Count the stage itself as a failure: it was aborted, found no tests or skipped them all.
        outcome.code = code or 1
        outcome.failed = 1
    if stage.retry_timeouts and code == 1:
        retry_failures(outcome, environment)
    return outcome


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


def print_summary(outcomes: Sequence[Outcome], coverage: Sequence[str]) -> None:
    print("\n==== summary")
    for outcome in outcomes:
        verdict = "ok" if outcome.code == 0 else "FAILED"
        print(f"{outcome.stage.name:11} {verdict:6} {outcome.seconds / 60:5.1f} min  {format_counts([outcome])}")
    for line in coverage:
        print(line)
    for outcome in outcomes:
        for failure in outcome.failures:
            print(f"{'FAILED' if outcome.code else 'RETRIED'} {failure.test} - {failure.line}")
    print(f"{format_counts(outcomes)} in {sum(outcome.seconds for outcome in outcomes):.0f} s")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.runner.suite", description=__doc__)
    parser.add_argument("names", nargs="*", help="tiers, or parts with --full (default: all)")
    parser.add_argument("--full", action="store_true", help="run parts of the full run, and report line coverage")
    parser.add_argument("--list", action="store_true", help="print the names as a JSON list, and run nothing")
    arguments = parser.parse_args()
    known = list(PARTS if arguments.full else TIERS)
    names = arguments.names or known
    if unknown := [name for name in names if name not in known]:
        parser.error(f"unknown name: {', '.join(unknown)}; choose from {', '.join(known)}")
    if arguments.list:
        print(json.dumps(names))
        return
    signal.signal(signal.SIGTERM, _terminated)
    BUILD.mkdir(exist_ok=True)
    coverage = []
    reaches_floor = True
    if arguments.full:
        outcomes = [outcome for name in names for outcome in run_part(name)]
        coverage = [line_coverage.report(BUILD / "coverage", name, [name])[1] for name in names]
        if set(names) == set(PARTS):
            reaches_floor, summary = line_coverage.check_floor(BUILD / "coverage")
            coverage.append(summary)
    else:
        outcomes = [run(stage) for name in names for stage in TIERS[name]]
    print_summary(outcomes, coverage)
    raise SystemExit(0 if reaches_floor and all(outcome.code == 0 for outcome in outcomes) else 1)


if __name__ == "__main__":
    main()
