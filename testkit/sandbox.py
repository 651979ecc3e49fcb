"""Run another storage system's daemons in private network, mount and PID namespaces.

Nothing in the sandbox can outlive the benchmark. `unshare` dies with the benchmark (PR_SET_PDEATHSIG), PID 1 dies with
`unshare`, and the kernel then destroys the namespaces.
"""

import ctypes
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from curve_storage.playground.processes import MARK

_PR_SET_PDEATHSIG = 1
_INSIDE = "CURVE_BENCH_SANDBOX"


def die_with_parent() -> None:
    ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


def run_inside(arguments: Sequence[str], *, mark: str, timeout: float) -> None:
    """Run `python ARGUMENTS` in a new sandbox, and raise RuntimeError if it fails or exceeds `timeout` seconds."""
    unshare = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child=SIGKILL", "--mount-proc"]
    process = subprocess.Popen(
        [*unshare, sys.executable, *arguments],
        env={**os.environ, MARK: mark, _INSIDE: "1"},
        preexec_fn=die_with_parent,
    )
    try:
        code = process.wait(timeout)
    except subprocess.TimeoutExpired:
        raise RuntimeError(f"not done after {timeout:g} s") from None
    finally:
        if process.poll() is None:
            process.kill()
            process.wait()
    if code:
        raise RuntimeError(f"ended with status {code}, see above")


def inside() -> None:
    """Set up loopback in the sandbox. Exit if this is no sandbox, because callers mount over system directories."""
    if os.environ.get(_INSIDE) != "1" or os.getpid() != 1:
        sys.exit("this runs in a sandbox only: use `python -m bench.peers`")
    for command in (["ip", "link", "set", "lo", "up"],):
        subprocess.run(command, check=True)


class Daemons:
    """The daemons of one storage system, with their output in the directory `logs`."""

    def __init__(self, logs: Path) -> None:
        self._logs = logs
        self._running: dict[str, subprocess.Popen[bytes]] = {}
        logs.mkdir(parents=True, exist_ok=True)

    def start(self, name: str, argv: Sequence[str]) -> None:
        with (self._logs / f"{name}.out").open("ab") as output:
            self._running[name] = subprocess.Popen(
                list(argv), stdin=subprocess.DEVNULL, stdout=output, stderr=subprocess.STDOUT
            )

    def until(self, what: str, done: Callable[[], bool], timeout: float) -> None:
        """Wait for `done`. Raise RuntimeError with the end of each log if a daemon fails or the timeout expires."""
        deadline = time.monotonic() + timeout
        while not done():
            ended = [name for name, process in self._running.items() if process.poll() not in (None, 0)]
            if ended or time.monotonic() > deadline:
                why = f"{', '.join(ended)} ended" if ended else f"not within {timeout:g} s"
                raise RuntimeError(f"{what}: {why}\n{self.tails()}")
            time.sleep(0.2)

    def tails(self, lines: int = 5) -> str:
        out = []
        for log in sorted(self._logs.iterdir()):
            text = log.read_text(errors="replace").splitlines()[-lines:]
            out += [f"--- {log.name}", *(line[:300] for line in text)]
        return "\n".join(out)

    def stop(self, timeout: float = 20.0) -> None:
        """Terminate the daemons, and kill those that still run after `timeout` seconds."""
        for process in self._running.values():
            process.terminate()
        deadline = time.monotonic() + timeout
        for process in self._running.values():
            try:
                process.wait(max(0.1, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()


def command(argv: Sequence[str], *, timeout: float = 60.0) -> str:
    """Run a program and return its output, or raise RuntimeError with its error message."""
    try:
        done = subprocess.run(list(argv), capture_output=True, text=True, timeout=timeout)
    except subprocess.TimeoutExpired:
        raise RuntimeError(f"{' '.join(argv)}: no answer within {timeout:g} s") from None
    if done.returncode:
        raise RuntimeError(f"{' '.join(argv)}: {(done.stderr or done.stdout).strip()}")
    return done.stdout


def succeeds(argv: Sequence[str], *, timeout: float = 30.0) -> bool:
    try:
        command(argv, timeout=timeout)
    except RuntimeError:
        return False
    return True
