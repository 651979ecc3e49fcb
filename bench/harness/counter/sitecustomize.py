"""Let a Python process count its interpreted calls and its allocations on request. See `bench.harness.counters`.

Python imports this module at startup if its directory is on PYTHONPATH. A signal starts a count, and the same signal
ends it. The process answers each signal by writing the file PID.json: first `null`, and then the counts.
"""

import ctypes
import json
import os
import signal
import threading
from collections import Counter
from pathlib import Path
from types import CodeType, FrameType


class Counters:
    """The signal handlers of one process. `directory` has the library that counts allocations, and gets the answers."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._calls: Counter[CodeType] = Counter()
        self._is_counting = False

    def toggle_calls(self, _signal: int, _frame: FrameType | None) -> None:
        self._is_counting = not self._is_counting
        if self._is_counting:
            self._calls.clear()
            self._answer(None)
            threading.setprofile_all_threads(self._on_event)
            return
        threading.setprofile_all_threads(None)
        names: Counter[str] = Counter()
        for code, count in self._calls.items():
            names[f"{Path(code.co_filename).stem}: {code.co_qualname}"] += count
        self._answer(names)

    def toggle_allocations(self, _signal: int, _frame: FrameType | None) -> None:
        library = ctypes.PyDLL(str(self._directory / "allocations.so"))
        self._is_counting = not self._is_counting
        if self._is_counting:
            self._answer(None)
            library.start_counting()
        else:
            self._answer({"all": library.stop_counting()})

    def _on_event(self, frame: FrameType, event: str, _argument: object) -> None:
        if event == "call":
            self._calls[frame.f_code] += 1

    def _answer(self, counts: dict[str, int] | None) -> None:
        partial = self._directory / f"{os.getpid()}.new"
        partial.write_text(json.dumps(counts))
        partial.rename(partial.with_suffix(".json"))


if "BENCH_COUNTER_DIRECTORY" in os.environ:
    _counters = Counters(Path(os.environ["BENCH_COUNTER_DIRECTORY"]))
    signal.signal(signal.SIGRTMIN, _counters.toggle_calls)
    signal.signal(signal.SIGRTMIN + 1, _counters.toggle_allocations)
