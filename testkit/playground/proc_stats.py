"""Read the CPU time, context switches and memory of processes from /proc."""

import os
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from curve_storage.playground.processes import ProcessIdentity, is_alive

_TICKS = os.sysconf("SC_CLK_TCK")


@dataclass(frozen=True)
class CpuUsage:
    """CPU seconds and context switch counts of a process. Subtracting two readings gives an interval's usage."""

    user: float = 0.0
    system: float = 0.0
    voluntary: int = 0
    involuntary: int = 0

    @property
    def cpu(self) -> float:
        return self.user + self.system

    def __add__(self, other: CpuUsage) -> CpuUsage:
        return CpuUsage(
            self.user + other.user,
            self.system + other.system,
            self.voluntary + other.voluntary,
            self.involuntary + other.involuntary,
        )

    def __sub__(self, other: CpuUsage) -> CpuUsage:
        return CpuUsage(
            self.user - other.user,
            self.system - other.system,
            self.voluntary - other.voluntary,
            self.involuntary - other.involuntary,
        )


def parse_stat(text: str) -> tuple[float, float]:
    """Return the user and system CPU seconds from /proc/PID/stat (fields 14 and 15 in proc(5))."""
    fields = text[text.rindex(")") + 2 :].split()
    return int(fields[11]) / _TICKS, int(fields[12]) / _TICKS


def parse_switches(text: str) -> tuple[int, int]:
    """Return a thread's voluntary and involuntary context switches from /proc/PID/task/TID/status."""
    values = dict(line.split(":", 1) for line in text.splitlines() if ":" in line)
    return int(values["voluntary_ctxt_switches"]), int(values["nonvoluntary_ctxt_switches"])


def read_process(pid: int) -> CpuUsage:
    """Return a process's usage, or raise OSError if it has exited. Switches of exited threads are not counted."""
    root = Path(f"/proc/{pid}")
    user, system = parse_stat((root / "stat").read_text())
    voluntary = involuntary = 0
    for thread in (root / "task").iterdir():
        try:
            more = parse_switches((thread / "status").read_text())
        except OSError:
            continue
        voluntary += more[0]
        involuntary += more[1]
    return CpuUsage(user, system, voluntary, involuntary)


def cpu_seconds(pid: int) -> float:
    """Return a process's CPU time with the precision of the scheduler, or raise OSError if it has exited."""
    # This is the clock ID that clock_getcpuclockid(3) returns, which Python does not provide.
    return time.clock_gettime(~pid << 3 | 2)


def thread_cpu_seconds(pid: int) -> dict[int, float]:
    """Return the CPU time of each of a process's threads by its ID, or raise OSError if the process has exited."""
    found = {}
    for thread in Path(f"/proc/{pid}/task").iterdir():
        # Threads of a pool can exit at any time.
        with suppress(OSError):
            found[int(thread.name)] = int((thread / "schedstat").read_text().split()[0]) / 1e9
    return found


def bytes_written(pid: int) -> int:
    """Return the bytes that a process has sent to a disk or left for writeback, or raise OSError if it has exited."""
    counters = dict(line.split(": ") for line in Path(f"/proc/{pid}/io").read_text().splitlines())
    return int(counters["write_bytes"]) - int(counters["cancelled_write_bytes"])


def read(processes: Mapping[ProcessIdentity, str]) -> dict[ProcessIdentity, CpuUsage]:
    """Return the usage of each process that is still running."""
    found = {}
    for known in processes:
        if is_alive(known):
            try:
                found[known] = read_process(known.pid)
            except OSError:
                continue
    return found


def spent(
    before: Mapping[ProcessIdentity, CpuUsage],
    after: Mapping[ProcessIdentity, CpuUsage],
    names: Mapping[ProcessIdentity, str],
) -> dict[str, CpuUsage]:
    """Return the usage between two readings, summed by name. Processes missing from either reading are ignored."""
    found: dict[str, CpuUsage] = {}
    for known, last in after.items():
        if known in before:
            name = names[known]
            found[name] = found.get(name, CpuUsage()) + (last - before[known])
    return found


def machine_busy(text: str | None = None) -> float:
    """Return the non-idle CPU seconds of all cores since boot, from /proc/stat."""
    line = (text if text is not None else Path("/proc/stat").read_text()).splitlines()[0]
    # The fields are user, nice, system, idle, iowait, irq, softirq and steal.
    fields = [int(value) for value in line.split()[1:9]]
    return (sum(fields) - fields[3] - fields[4]) / _TICKS


def memory(pid: int) -> dict[str, int]:
    """Return a process's resident (rss), proportional (pss) and private memory in bytes."""
    found = {"rss": 0, "pss": 0, "private": 0}
    for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()[1:]:
        key, _, rest = line.partition(":")
        value = int(rest.split()[0]) * 1024
        if key in ("Rss", "Pss"):
            found[key.lower()] = value
        elif key in ("Private_Clean", "Private_Dirty"):
            found["private"] += value
    return found
