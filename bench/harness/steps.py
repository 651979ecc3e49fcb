"""Measure one step of a workload: its rate, the CPU time of each kind of process, and the bytes written to disk."""

from __future__ import annotations

import os
import resource
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from bench.harness import block_jobs, disk_stats, goals
from curve_storage.playground import Playground
from curve_storage.playground.processes import command_line
from curve_storage.units import KiB, MiB
from testkit.playground import proc_stats

PROCESS_KINDS = {
    "data process": ("filesystem_process", "volume_process"),
    "object server": ("objectserver",),
    "chunkservers": ("chunkserver.main",),
    "metaservers": ("metaserver.main",),
}
"""The kinds of daemons whose CPU time is reported, each with words of their command lines."""
CPU_KINDS = ("application", *PROCESS_KINDS)
_QUIET_SECONDS = 0.05
_QUIET_CORES = 0.1
_MAX_QUIET_POLLS = 20


class Step(NamedTuple):
    """A measured piece of work.

    Attributes:
        amount: The number of files, operations or MiB, as the title says. It is ignored if `run` returns a fio result.
        goal: The lowest acceptable rate, as a multiple of the rate of `goals.BASELINE_COMMIT`.
        from_disk: Whether the servers' files are removed from the page cache first.
        writes_new_data: Whether the step writes `amount` MiB to unused space.
    """

    title: str
    amount: int
    run: Callable[[], object]
    goal: float = goals.NO_LOSS
    from_disk: bool = False
    writes_new_data: bool = False

    @property
    def is_large(self) -> bool:
        return "1 MiB" in self.title


def evict(directory: Path) -> None:
    """Remove the clean pages of all files below `directory` from the page cache, without entering mounts."""
    for parent, children, names in os.walk(directory):
        children[:] = [child for child in children if not os.path.ismount(Path(parent, child))]
        for path in (Path(parent, name) for name in names):
            # The daemons delete files in the meantime.
            with suppress(FileNotFoundError):
                if path.is_file():
                    with path.open("rb", buffering=0) as file:
                        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


class Meter:
    """Measures steps on the system whose files are in `directory`. Only for a playground does it know the daemons."""

    def __init__(self, directory: Path, playground: Playground | None = None) -> None:
        self._directory = directory
        self._playground = playground
        self._idle_cores: dict[str, float] = {}

    def daemons(self) -> dict[int, str]:
        """Return the kind of each daemon on the data path, by PID."""
        found = {}
        for known in self._playground.processes() if self._playground else ():
            command = " ".join(command_line(known.pid))
            for kind, words in PROCESS_KINDS.items():
                if any(word in command for word in words):
                    found[known.pid] = kind
        return found

    def calibrate(self) -> None:
        """Measure the CPU use of the idle daemons, which `measure` then subtracts."""
        daemons = self.daemons()
        self._wait_until_quiet(daemons)
        self._idle_cores = _cores(daemons, 1.0)

    def measure(self, step: Step) -> dict[str, float]:
        """Run a step, and return its `rate` and the milliseconds of CPU time per unit for each of `CPU_KINDS`.

        For new data, `replica writes` is the number of bytes that the chunkservers wrote for each byte. `disk writes`
        is the same for the whole disk, so it includes staging files, journals and whatever else runs on the machine.
        """
        daemons = self.daemons()
        self._wait_until_quiet(daemons)
        # The writeback of earlier steps must not disturb this one.
        os.sync()
        if step.from_disk:
            evict(self._directory)
        disk = disk_stats.read(self._directory)
        written = _replica_bytes(daemons)
        cpu = _cpu_seconds(daemons)
        start = time.perf_counter()
        outcome = step.run()
        amount = float(step.amount)
        seconds = time.perf_counter() - start
        if isinstance(outcome, block_jobs.Result):
            amount = outcome.operations
            seconds = outcome.operations / outcome.value
        # The slowest replica is still working.
        self._wait_until_quiet(daemons)
        spent = _cpu_seconds(daemons)
        elapsed = time.perf_counter() - start
        found = {"rate": amount / seconds}
        for kind in CPU_KINDS if daemons else ():
            busy = spent[kind] - cpu[kind] - self._idle_cores.get(kind, 0.0) * elapsed
            found[kind] = 1000 * max(0.0, busy) / amount
        if daemons and isinstance(outcome, block_jobs.Result):
            # fio's own figure leaves out its startup.
            found["application"] = outcome.load_us / 1000
        if step.writes_new_data:
            os.sync()
            if disk:
                found["disk writes"] = (disk_stats.read(self._directory)["KiB"] - disk["KiB"]) * KiB / MiB / amount
            if daemons:
                # Both figures are upper bounds, because Linux charges a process for the whole folio that it dirties.
                charged = (_replica_bytes(daemons) - written) / MiB / amount
                found["replica writes"] = min(charged, found.get("disk writes", charged))
        return found

    def _wait_until_quiet(self, daemons: dict[int, str]) -> None:
        for _ in range(_MAX_QUIET_POLLS if daemons else 0):
            if sum(_cores(daemons, _QUIET_SECONDS).values()) < sum(self._idle_cores.values()) + _QUIET_CORES:
                return


def _cpu_seconds(daemons: dict[int, str]) -> dict[str, float]:
    seconds = dict.fromkeys(CPU_KINDS, 0.0)
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    seconds["application"] = time.process_time() + children.ru_utime + children.ru_stime
    for pid, kind in daemons.items():
        seconds[kind] += proc_stats.cpu_seconds(pid)
    return seconds


def _cores(daemons: dict[int, str], seconds: float) -> dict[str, float]:
    """Return the number of cores that each kind of daemon uses during the next `seconds`."""
    before = _cpu_seconds(daemons)
    start = time.perf_counter()
    time.sleep(seconds)
    after = _cpu_seconds(daemons)
    elapsed = time.perf_counter() - start
    return {kind: (after[kind] - before[kind]) / elapsed for kind in PROCESS_KINDS}


def _replica_bytes(daemons: dict[int, str]) -> int:
    return sum(proc_stats.bytes_written(pid) for pid, kind in daemons.items() if kind == "chunkservers")
