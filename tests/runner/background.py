"""Work of a test run that takes what others leave of the processors: what only computes goes on beside tests that wait
for real processes. Its output is printed when it has ended.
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

LEAST = 19
"""The lowest priority, of a process and of its session (`sched(7)`, autogroup)."""
CLEANUP = 240.0
_DEATH_SIGNAL = 1  # prctl(2)

T = TypeVar("T")


class Background(Generic[T]):
    """Starts `work` in a process of its own; as a context it ends it, if it has not ended by then."""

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
            self._process.join(CLEANUP)
            self._process.kill()
            self._process.join()

    def result(self) -> T:
        """Waits for the end and prints the output. Raises RuntimeError when it came to no result."""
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
    os.nice(LEAST)
    with contextlib.suppress(OSError):  # where there are no autogroups, the process's own priority counts
        Path(f"/proc/{os.getpid()}/autogroup").write_text(str(LEAST))
    ctypes.CDLL(None).prctl(_DEATH_SIGNAL, signal.SIGTERM)
    if os.getppid() != parent:
        raise SystemExit(1)
    with output.open("wb") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
    sys.stdout = sys.stderr = open(1, "w", buffering=1, closefd=False)  # noqa: SIM115 - until the process ends
    sender.send(work())
