"""Run the chaos test with a fixed seed and with a random one, and test the cleanup after a killed run."""

import os
import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from e2e.chaos import cleanup
from tests.support.waiting import WaitTimeout

pytestmark = [
    pytest.mark.etcd,
    pytest.mark.root,
    pytest.mark.skipif(os.geteuid() != 0, reason="namespaces, mounts and loop devices need root"),
]
ROOT = Path(__file__).resolve().parents[3]
# Setup and the final comparison take about 90 seconds on an idle machine.
LIMIT = 900.0


@pytest.fixture
def directory() -> Iterator[Path]:
    """Create a temporary directory whose path is short enough for Unix sockets."""
    with tempfile.TemporaryDirectory(prefix="chaos-") as name:
        yield Path(name)


def chaos(directory: Path, *arguments: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-m", "e2e.chaos", "--dir", str(directory), *arguments],
        cwd=ROOT,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
    )


def assert_nothing_left(directory: Path) -> None:
    assert not cleanup.find_processes(directory)
    assert not cleanup.find_loop_devices(directory)


def only_timed_out(output: str) -> bool:
    """Return whether every problem of the run is an expired wait of `World.until`, which never waits for data."""
    problems = [line for line in output.splitlines() if line.startswith(("PROBLEM: ", "error: "))]
    return bool(problems) and all(re.search(r": not within \d+ s: ", line) for line in problems)


def verdict(output: str) -> str:
    """Return the output lines that give the seed and describe the problems."""
    return "\n".join(line for line in output.splitlines() if line.startswith(("seed ", "PROBLEM: ", "error: ")))


@pytest.mark.timeout(LIMIT + 120)
@pytest.mark.parametrize(
    "arguments",
    [
        pytest.param(["--minutes", "1.5", "--interval", "8", "--seed", "11"], id="short"),
        pytest.param(["--minutes", "5"], id="new seed", marks=pytest.mark.slow),
        pytest.param(["--minutes", "2", "--encrypted"], id="encrypted", marks=pytest.mark.slow),
        pytest.param(["--minutes", "2", "--all-features"], id="all features", marks=pytest.mark.slow),
    ],
)
def test_chaos_run_loses_no_data(directory: Path, arguments: list[str]) -> None:
    process = chaos(directory, *arguments)
    try:
        output, _ = process.communicate(timeout=LIMIT)
    finally:
        if process.poll() is None:
            process.send_signal(signal.SIGTERM)
            process.communicate(timeout=90)
    print(output)
    if process.returncode == 1 and only_timed_out(output):
        assert_nothing_left(directory)
        raise WaitTimeout(verdict(output))
    assert process.returncode == 0, verdict(output)
    assert "nothing lost" in output.splitlines()[-1]
    assert_nothing_left(directory)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_clean_option_removes_leftovers_of_killed_chaos_run(directory: Path) -> None:
    process = chaos(directory, "--minutes", "5")
    assert process.stdout is not None
    # The loop also ends if the process exits.
    for line in process.stdout:
        if "faults begin" in line:
            break
    devices = cleanup.find_loop_devices(directory)
    assert len(devices) == 5, "three disks, two volumes"
    process.kill()
    process.wait(30)
    assert cleanup.find_processes(directory)
    cleaned = chaos(directory, "--clean")
    output, _ = cleaned.communicate(timeout=200)
    assert cleaned.returncode == 0, output
    assert_nothing_left(directory)
    assert [entry.name for entry in directory.iterdir()] == ["lock"]
