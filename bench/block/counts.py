"""Count the work that each process does for one block request, by default a synced 4 KiB write to a loop device.

    PYTHONPATH=build/compiled python -m bench.block.counts

Unlike times, counts hardly depend on the machine. They include the periodic work of the daemons, whose share grows if
the requests are slow. The job runs once for each kind of count, so that the counters do not count each other.
"""

import argparse
import signal
from dataclasses import asdict, dataclass
from pathlib import Path

from rich.markup import escape
from rich.table import Table

from bench.harness import block_jobs, counters, output, profilers
from curve_storage.units import GiB, MiB
from testkit.playground import proc_stats
from testkit.playground.cluster import BenchmarkCluster, benchmark_cluster, progress, require, workspace

SIZE = 64 * MiB
"""The size in bytes of the area that the job reads and writes."""


@dataclass
class Counts:
    """The work of one process for one request.

    Attributes:
        calls: The calls of each interpreted function.
        syscalls: The system calls by name, and their total under "all".
        thread_wakeups: How often threads other than that of the event loop slept, for work, the GIL or the disk.
        switches: The voluntary context switches of all threads.
    """

    cpu_us: float
    calls: dict[str, float]
    allocations: float
    syscalls: dict[str, float]
    thread_wakeups: float
    switches: float

    @property
    def loop_iterations(self) -> float:
        return self.syscalls.get("epoll_wait", 0.0) + self.syscalls.get("epoll_pwait", 0.0)


def _main_thread_switches(pid: int) -> int:
    return proc_stats.parse_switches(Path(f"/proc/{pid}/task/{pid}/status").read_text())[0]


def _per_request(counts: dict[str, int], requests: int) -> dict[str, float]:
    return {name: count / requests for name, count in sorted(counts.items(), key=lambda item: -item[1])}


def measure(cluster: BenchmarkCluster, place: str, options: argparse.Namespace, directory: Path) -> dict[str, Counts]:
    """Run the job on `place`, and return the counts of the data process, the leader and both followers."""
    job = next(job for job in block_jobs.JOBS if job.key == options.job)

    def run() -> int:
        report = directory / "fio.json"
        return block_jobs.run(job, options.target, place, size=SIZE, runtime=options.runtime, report=report).operations

    # The first run shows which process has which role, and lets the interpreter specialize its code.
    names = cluster.processes()
    idle = proc_stats.read(names)
    run()
    used = {known: usage - idle[known] for known, usage in proc_stats.read(names).items() if known in idle}
    busiest = sorted(used, key=lambda known: used[known].cpu, reverse=True)
    # A warm spare that is starting can use more CPU time than the data process, but it rarely sleeps.
    data_process = max((known for known in used if names[known] == "volume"), key=lambda known: used[known].voluntary)
    pids = {"data process": data_process.pid}
    chunkservers = [known.pid for known in busiest if names[known].startswith("chunkserver")]
    pids.update(zip(("leader", "follower 1", "follower 2"), chunkservers, strict=True))

    before = {name: (proc_stats.read_process(pid), _main_thread_switches(pid)) for name, pid in pids.items()}
    plain_requests = run()
    after = {name: (proc_stats.read_process(pid), _main_thread_switches(pid)) for name, pid in pids.items()}
    with counters.counting(counters.ALLOCATIONS, pids, directory) as allocations:
        allocation_requests = run()
    attached = profilers.count_syscalls(pids, directory)
    try:
        syscall_requests = run()
    finally:
        attached.stop()
    with counters.counting(counters.CALLS, pids, directory) as calls:
        call_requests = run()

    found = {}
    for name in pids:
        usage = after[name][0] - before[name][0]
        syscalls = profilers.parse_perf_stat(profilers.syscall_report(directory, name).read_text())
        found[name] = Counts(
            cpu_us=usage.cpu * 1e6 / plain_requests,
            calls=_per_request(calls[name], call_requests),
            allocations=allocations[name]["all"] / allocation_requests,
            syscalls=_per_request(syscalls, syscall_requests),
            thread_wakeups=(usage.voluntary - (after[name][1] - before[name][1])) / plain_requests,
            switches=usage.voluntary / plain_requests,
        )
    return found


def summary(found: dict[str, Counts]) -> Table:
    titles = (
        "CPU µs",
        "INTERPRETED CALLS",
        "ALLOCATIONS",
        "SYSCALLS",
        "LOOP ITERATIONS",
        "THREAD WAKES",
        "SWITCHES",
    )
    rows = {
        name: (
            each.cpu_us, sum(each.calls.values()), each.allocations, each.syscalls["all"], each.loop_iterations,
            each.thread_wakeups, each.switches,
        )
        for name, each in found.items()
    }  # fmt: skip
    out = output.columns(("PROCESS", *titles), left=("PROCESS",))
    for name, row in rows.items():
        out.add_row(name, *(f"{value:.1f}" for value in row))
    out.add_row("together", *(f"{sum(column):.1f}" for column in zip(*rows.values(), strict=True)))
    return out


def details(found: dict[str, Counts], least: float) -> Table:
    """Return a table of the interpreted functions and system calls that occur at least `least` times per request."""
    out = output.columns(("PROCESS", "CALLS", "FUNCTION OR SYSTEM CALL"), left=("PROCESS", "FUNCTION OR SYSTEM CALL"))
    for name, each in found.items():
        for what, count in (*each.calls.items(), *each.syscalls.items()):
            if count >= least and what != "all":
                out.add_row(name, f"{count:.1f}", escape(what))
    return out


def parse_arguments(argv: list[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.block.counts", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--job", default="write_4k_qd1", choices=block_jobs.KEYS)
    parser.add_argument("--target", default="fuse", choices=["nbd", "fuse"])
    parser.add_argument("--runtime", type=float, default=3.0, help="seconds of each of the five runs")
    parser.add_argument("--least", type=float, default=0.3, help="list what is called this often per request")
    parser.add_argument("--dir", type=Path, default=None, help="directory on the disk to measure")
    parser.add_argument("--output", type=Path, default=Path("build/counts.json"))
    return parser.parse_args(argv)


def main() -> None:
    options = parse_arguments()
    require("fio", "perf", "cc")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    say = progress()
    with (
        workspace(options.dir, say) as directory,
        benchmark_cluster(directory, say, disk_size=2 * GiB, environment=counters.prepare(directory)) as cluster,
    ):
        place = cluster.attach(options.target, 1)
        block_jobs.fill(options.target, place, size=SIZE, report=directory / "fill.json")
        found = measure(cluster, place, options, directory)
        cluster.remove(options.target)
    output.write(options.output, {name: asdict(each) for name, each in found.items()})
    out = output.console(160)
    out.print(details(found, options.least))
    out.print()
    out.print(summary(found))
    out.print(f"\nwritten to {options.output}")


if __name__ == "__main__":
    main()
