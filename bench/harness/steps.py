"""Measure one step of a workload: its rate, the CPU time of the processes and their busiest thread, and disk writes."""

import os
import resource
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from bench.harness import block_jobs, disk_stats
from curve_storage.playground import Playground
from curve_storage.playground.processes import command_line
from curve_storage.units import KiB, MiB
from testkit.playground import proc_stats
from testkit.playground.fs_cluster import read_metric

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
_IDLE_SAMPLE_SECONDS = 3.0
_MAX_IDLE_SAMPLES = 30


class Step(NamedTuple):
    """A measured piece of work.

    Attributes:
        amount: The number of files, operations or MiB, as the title says. It is ignored if `run` returns a fio result
            or `Transactions`.
        from_disk: Whether the servers' files are removed from the page cache first.
        writes_new_data: Whether the step writes `amount` MiB to unused space.
    """

    title: str
    amount: int
    run: Callable[[], object]
    from_disk: bool = False
    writes_new_data: bool = False

    @property
    def is_large(self) -> bool:
        return "1 MiB" in self.title


class Transactions(NamedTuple):
    """The result of a database's own benchmark: its transactions per second, and how long it ran."""

    rate: float
    seconds: float


def busiest(kind: str) -> str:
    """Return the key under which `Meter.measure` reports the busiest thread of one of `PROCESS_KINDS`."""
    return f"busiest thread of {kind}"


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
        """Wait for the checkpoints of the set-up, and measure the daemons' idle CPU use, which `measure` subtracts."""
        daemons = self.daemons()
        self._wait_until_quiet(daemons)
        for _ in range(_MAX_IDLE_SAMPLES if daemons else 0):
            checkpoints = self._checkpoints()
            self._idle_cores = _cores(daemons, _IDLE_SAMPLE_SECONDS)
            if self._checkpoints() == checkpoints:
                return

    def measure(self, step: Step) -> dict[str, float]:
        """Run a step, and return its `rate` and the milliseconds of CPU time per unit for each of `CPU_KINDS`.

        `total` is their sum, and `busiest thread` is the largest time of any one thread of a daemon. With enough cores,
        that thread limits the rate. `checkpoints` counts those that the chunkservers completed during the step.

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
        checkpoints = self._checkpoints()
        threads = {pid: proc_stats.thread_cpu_seconds(pid) for pid in daemons}
        cpu = _cpu_seconds(daemons)
        start = time.perf_counter()
        outcome = step.run()
        amount = float(step.amount)
        seconds = time.perf_counter() - start
        if isinstance(outcome, block_jobs.Result):
            amount = outcome.operations
            seconds = outcome.operations / outcome.value
        elif isinstance(outcome, Transactions):
            amount = outcome.rate * outcome.seconds
            seconds = outcome.seconds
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
        if daemons:
            found["total"] = sum(found[kind] for kind in CPU_KINDS)
            by_kind = _busiest_threads(daemons, threads)
            found |= {busiest(kind): 1000 * busy / amount for kind, busy in by_kind.items()}
            found["busiest thread"] = 1000 * max(by_kind.values()) / amount
            found["checkpoints"] = self._checkpoints() - checkpoints
        if step.writes_new_data:
            os.sync()
            if disk:
                found["disk writes"] = (disk_stats.read(self._directory)["KiB"] - disk["KiB"]) * KiB / MiB / amount
            if daemons:
                # Both figures are upper bounds, because Linux charges a process for the whole folio that it dirties.
                charged = (_replica_bytes(daemons) - written) / MiB / amount
                found["replica writes"] = min(charged, found.get("disk writes", charged))
        return found

    def _checkpoints(self) -> float:
        """Return the number of checkpoints so far. Each replica of each copyset has its own."""
        if self._playground is None:
            return 0
        layout = self._playground.layout()
        names = (f"chunkserver{number + 1}" for number in range(layout.state.all_chunkservers))
        return sum(read_metric(layout, name, "curve_raft_checkpoint_seconds_count") for name in names)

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


def _busiest_threads(daemons: dict[int, str], before: dict[int, dict[int, float]]) -> dict[str, float]:
    """Return the most CPU seconds that one thread of each kind of daemon has used since `before`, which is by PID."""
    most = dict.fromkeys(PROCESS_KINDS, 0.0)
    for pid, kind in daemons.items():
        for thread, seconds in proc_stats.thread_cpu_seconds(pid).items():
            most[kind] = max(most[kind], seconds - before[pid].get(thread, 0.0))
    return most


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
