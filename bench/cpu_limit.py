"""Limit the CPU time of running processes, so that one small machine can stand in for several equal ones.

This needs root, and the cpu controller of cgroup v1 or v2.
"""

import os
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from testkit.playground import proc_stats
from testkit.testcluster.host import cgroups

_PERIOD_MICROSECONDS = 100_000


@dataclass(frozen=True)
class LimitedProcess:
    """A process that may use `cores` CPU seconds per second."""

    pid: int
    cores: float

    def cpu_seconds(self) -> float:
        """Return the CPU time that the process has used since it started."""
        return sum(proc_stats.parse_stat(Path(f"/proc/{self.pid}/stat").read_text()))


@contextmanager
def limited(pids: Iterable[int], cores: float) -> Iterator[list[LimitedProcess]]:
    """Give each process its own limit of `cores`, which must be at least 0.01, and lift the limits on exit."""
    root = cgroups.enable_cpu_controller()
    processes = [LimitedProcess(pid, cores) for pid in pids]
    quota = round(cores * _PERIOD_MICROSECONDS)
    with ExitStack() as cleanup:
        for process in processes:
            group = root / f"curve-bench-{os.getpid()}-{process.pid}"
            former = _find_group(root, process.pid)
            group.mkdir()
            cleanup.callback(_remove_group, group, former)
            if cgroups.is_v2():
                (group / "cpu.max").write_text(f"{quota} {_PERIOD_MICROSECONDS}")
            else:
                (group / "cpu.cfs_period_us").write_text(str(_PERIOD_MICROSECONDS))
                (group / "cpu.cfs_quota_us").write_text(str(quota))
            (group / "cgroup.procs").write_text(str(process.pid))
        yield processes


def _find_group(root: Path, pid: int) -> Path:
    """Return the cgroup of a process in the hierarchy that has the cpu controller."""
    wanted = "" if cgroups.is_v2() else "cpu"
    lines = (line.split(":", 2) for line in Path(f"/proc/{pid}/cgroup").read_text().splitlines())
    group = next(root / path.lstrip("/") for _, controllers, path in lines if wanted in controllers.split(","))
    # A container without a cgroup namespace sees the host's path, but has its own cgroup mounted as the root.
    return group if group.exists() else root


def _remove_group(group: Path, former: Path) -> None:
    for pid in (group / "cgroup.procs").read_text().split():
        with suppress(ProcessLookupError):
            (former / "cgroup.procs").write_text(pid)
    group.rmdir()
