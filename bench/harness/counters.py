"""Count the interpreted calls and the allocations of running Python processes.

The code that runs inside the processes is in the directory `counter`.
"""

import json
import os
import signal
import subprocess
import sysconfig
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

CALLS = signal.SIGRTMIN
"""Selects the calls of each interpreted function. Resuming a generator or a coroutine counts as a call."""
ALLOCATIONS = signal.SIGRTMIN + 1
"""Selects the number of allocations for Python objects, under the key "all"."""
_SOURCES = Path(__file__).with_name("counter")
_ANSWER_SECONDS = 30.0


def prepare(directory: Path) -> dict[str, str]:
    """Compile the allocation counter into `directory`, and return the environment variables that the processes need."""
    include = f"-I{sysconfig.get_path('include')}"
    library = directory / "allocations.so"
    subprocess.run(
        ["cc", "-std=gnu23", "-O2", "-shared", "-fPIC", include, "-o", library, _SOURCES / "allocations.c"], check=True
    )
    path = os.pathsep.join(filter(None, (str(_SOURCES), os.environ.get("PYTHONPATH"))))
    return {"BENCH_COUNTER_DIRECTORY": str(directory), "PYTHONPATH": path}


@contextmanager
def counting(what: int, pids: Mapping[str, int], directory: Path) -> Iterator[dict[str, dict[str, int]]]:
    """Count CALLS or ALLOCATIONS during the block. Afterwards, the yielded dictionary has the counts by process name.

    Raises TimeoutError if a process does not answer.
    """
    counts: dict[str, dict[str, int]] = {}
    for pid in pids.values():
        _toggle(what, pid, directory)
    yield counts
    for name, pid in pids.items():
        counts[name] = json.loads(_toggle(what, pid, directory))


def _toggle(what: int, pid: int, directory: Path) -> str:
    answer = directory / f"{pid}.json"
    answer.unlink(missing_ok=True)
    os.kill(pid, what)
    deadline = time.monotonic() + _ANSWER_SECONDS
    while not answer.exists():
        if time.monotonic() > deadline:
            raise TimeoutError(f"process {pid} did not start or stop counting within {_ANSWER_SECONDS:g} s")
        time.sleep(0.005)
    return answer.read_text()
