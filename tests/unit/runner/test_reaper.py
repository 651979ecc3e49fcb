"""Test that no process of a test outlives pytest."""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from curve_storage.playground import processes
from tests.runner.suite import ROOT

# The daemon is started by a thread that ends, through a parent that exits, and in a session of its own.
LEAKING = """
import subprocess, sys, threading
from pathlib import Path

def test_leak():
    command = ["setsid", "sh", "-c", "sleep 600 > /dev/null 2>&1 & echo $! > $0.new; mv $0.new $0", {pid!r}]
    thread = threading.Thread(target=subprocess.run, args=[command])
    thread.start()
    thread.join()
    sys.stdin.read()
"""


@pytest.mark.parametrize("killed", [True, False], ids=["killed", "passed"])
def test_daemon_lives_exactly_as_long_as_pytest(tmp_path: Path, killed: bool) -> None:
    pid = tmp_path / "pid"
    (tmp_path / "test_leak.py").write_text(LEAKING.format(pid=str(pid)))
    command = [sys.executable, "-m", "pytest", "-s", "-p", "tests.conftest", str(tmp_path)]
    environment = {key: value for key, value in os.environ.items() if not key.startswith("PYTEST_")}
    environment["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    with subprocess.Popen(command, cwd=ROOT, env=environment, stdin=subprocess.PIPE) as run:
        while not pid.exists():
            assert run.poll() is None
            time.sleep(0.05)
        daemon = processes.identity(int(pid.read_text()))
        assert daemon is not None and processes.is_alive(daemon)
        if killed:
            run.kill()
    deadline = time.monotonic() + 60
    while processes.is_alive(daemon) and time.monotonic() < deadline:
        time.sleep(0.05)
    assert not processes.send(daemon, signal.SIGKILL), "the daemon has outlived pytest"
