"""Run a CPU-bound test stage at the lowest priority while other stages wait for real processes.

The stage's output is captured, and printed when it has finished.
"""

from __future__ import annotations

import contextlib
import ctypes
import multiprocessing
import os
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, Generic, TypeVar

LOWEST_PRIORITY = 19
"""The nice value for the lowest priority, applied to the process and its autogroup (see sched(7))."""
CLEANUP_TIMEOUT = 240.0
# This is PR_SET_PDEATHSIG in prctl(2).
_DEATH_SIGNAL = 1

T = TypeVar("T")


class Background(Generic[T]):
    """Runs `work` in a child process. As a context manager, it terminates the child if it is still running."""

    def __init__(self, work: Callable[[], T], output: Path) -> None:
        self._output = output
        context = multiprocessing.get_context("fork")
        self._receiver, sender = context.Pipe(duplex=False)
        sys.stdout.flush()
        self._process = context.Process(target=_run, args=(work, output, sender, os.getpid()))
        self._process.start()
        sender.close()

    def __enter__(self) -> Background[T]:
        return self

    def __exit__(self, *_: object) -> None:
        if self._process.is_alive():
            self._process.terminate()
            self._process.join(CLEANUP_TIMEOUT)
            self._process.kill()
            self._process.join()

    def result(self) -> T:
        """Wait for the child, print its output and return its result, or raise RuntimeError if it returned none."""
        try:
            found: T = self._receiver.recv()
        except EOFError as error:
            raise RuntimeError(f"ended without a result; its output is in {self._output}") from error
        finally:
            self._process.join()
            print(self._output.read_text(errors="replace"), flush=True)
        return found


def _run(work: Callable[[], Any], output: Path, sender: Any, parent: int) -> None:
    os.setsid()
    os.nice(LOWEST_PRIORITY)
    # On kernels without autogroups, the process's own nice value is enough.
    with contextlib.suppress(OSError):
        Path(f"/proc/{os.getpid()}/autogroup").write_text(str(LOWEST_PRIORITY))
    ctypes.CDLL(None).prctl(_DEATH_SIGNAL, signal.SIGTERM)
    if os.getppid() != parent:
        raise SystemExit(1)
    with output.open("wb") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
    sys.stdout = sys.stderr = open(1, "w", buffering=1, closefd=False)  # noqa: SIM115 - until the process ends
    sender.send(work())
