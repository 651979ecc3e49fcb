"""Measure how long I/O stalls when a process dies or freezes. Requires root.

Eight threads issue random 4 KiB requests (70% writes, O_DIRECT, one at a time each) to a volume on a loop device, while
each fault is injected several times. For each fault the report shows the median and worst of two figures: the slowest
request, and the longest period in which no request completed. Goals apply to the slowest request, which is the stricter
measure. A separate column shows the stall caused by the process's return (restart, SIGCONT, and leaders moving back).
"""

import argparse
import asyncio
import json
import os
import signal
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass, field
from pathlib import Path

from rich.table import Table

from bench.harness import block_jobs, output
from bench.harness.latency_probe import Probe, Wait, median_and_max
from curve_storage.client.cluster import Cluster
from curve_storage.client.config import load_client_config
from curve_storage.playground import PlaygroundOptions
from curve_storage.playground.processes import ProcessIdentity, identity, is_alive, send
from curve_storage.proto import mds_pb2
from curve_storage.units import GiB, MiB, parse_size
from curve_storage.wire.messages import split_group
from testkit.playground.cluster import (
    UP_TIMEOUT,
    BenchmarkCluster,
    LogFunction,
    benchmark_cluster,
    find_chunkserver,
    progress,
    require,
    workspace,
)
from testkit.playground.replica_check import chunks_of

# Seconds after which a stall is treated as permanent.
MAX_STALL_SECONDS = 120.0


@dataclass(frozen=True)
class Goal:
    """The acceptable and the target stall in seconds.

    Zero means unnoticeable: at most 0.1 s, or twice the slowest request before the fault if that is longer.
    """

    acceptable: float
    aim: float

    def verdict(self, worst: float, before: float) -> str:
        floor = max(2 * before, 0.1)
        if worst <= (self.aim or floor):
            return "aim"
        return "met" if worst <= (self.acceptable or floor) else "missed"


GOALS = {
    "kill leader": Goal(1.0, 0.5),
    "stop leader": Goal(2.0, 1.5),
    "kill data process": Goal(0.5, 0.2),
    "kill mds": Goal(0.0, 0.0),
}
NAMES = {
    "kill leader": "kill -9 of the leader chunkserver",
    "stop leader": "SIGSTOP of the leader chunkserver",
    "kill data process": "kill -9 of the data process",
    "kill mds": "kill -9 of the MDS",
}


@dataclass
class Outcome:
    """The measurements for one type of fault, with one entry per round.

    Attributes:
        before: The slowest request in the quiet period before the fault.
        waits: The stalls between injecting the fault and undoing it.
        returns: The stalls from then until the end of the next quiet period.
    """

    fault: str
    before: list[float] = field(default_factory=list)
    waits: list[Wait] = field(default_factory=list)
    returns: list[Wait] = field(default_factory=list)


class Faults:
    """Injects faults into a running cluster and undoes them."""

    def __init__(self, cluster: BenchmarkCluster, report: LogFunction) -> None:
        self._rig = cluster
        self._say = report

    def inject(self, fault: str) -> tuple[float, Callable[[], None]]:
        """Inject a fault, and return its time and a function that undoes it."""
        playground = self._rig.playground
        if fault == "kill data process":
            known = self._data_process()
            undo: Callable[[], None] = self._until_attached
        else:
            name = self._leading_mds() if fault == "kill mds" else self._leading_chunkserver()
            found = playground.identity(name)
            if found is None:
                raise RuntimeError(f"{name} does not run")
            known = found
            undo = self._restart
        number = signal.SIGSTOP if fault == "stop leader" else signal.SIGKILL
        moment = time.monotonic()
        if not send(known, number):
            raise RuntimeError(f"process {known.pid} has gone before the fault")
        if fault == "stop leader":
            return moment, lambda: self._resume(known)
        return moment, undo

    def _resume(self, known: ProcessIdentity) -> None:
        send(known, signal.SIGCONT)

    def _restart(self) -> None:
        asyncio.run(self._rig.playground.up(PlaygroundOptions(), timeout=UP_TIMEOUT))

    def settle(self) -> None:
        """Restart any missing processes and wait until the cluster is healthy."""
        self._restart()

    def _attached(self) -> dict[str, object]:
        listed = json.loads(self._rig.curve("volume", "attachments", "-o", "json"))
        return dict((listed if isinstance(listed, list) else listed["attachments"])[0])

    def _data_process(self) -> ProcessIdentity:
        known = identity(int(str(self._attached()["pid"])))
        if known is None:
            raise RuntimeError("the volume has no data process")
        return known

    def _until_attached(self) -> None:
        deadline = time.monotonic() + MAX_STALL_SECONDS
        while time.monotonic() < deadline:
            found = self._attached()
            if is_alive(identity(int(str(found["pid"] or 0)))) and str(found["health"]).lower() in ("healthy", "ok"):
                return
            time.sleep(0.1)

    def _leading_chunkserver(self) -> str:
        """Return the name of the chunkserver that leads the copyset of the volume's first chunk."""
        path = str(self._attached()["path"])

        async def ask(cluster: Cluster) -> str:
            mds = cluster.mds
            pool, copyset = split_group((await chunks_of(mds, path))[0][0])
            wanted = mds_pb2.GetCopysetsRequest(pool_id=pool, copyset_ids=[copyset])
            leader = (await mds.topology.GetCopysets(wanted, timeout=20)).copysets[0].leader
            listed = await mds.topology.ListChunkServers(mds_pb2.ListChunkServersRequest(), timeout=20)
            server = next(each.server for each in listed.chunkservers if each.id == leader)
            return find_chunkserver(self._rig.playground, server)

        return self._query(ask)

    def _leading_mds(self) -> str:
        async def ask(cluster: Cluster) -> str:
            status = await cluster.mds.admin.GetStatus(mds_pb2.Empty(), timeout=20)
            return str(next(each.name for each in status.mds if each.leader))

        return self._query(ask)

    def _query(self, query: Callable[[Cluster], object]) -> str:
        async def work() -> str:
            cluster = Cluster(load_client_config(self._rig.playground.directory / "client.yaml"))
            try:
                return str(await query(cluster))  # type: ignore[misc]
            finally:
                await cluster.close()

        return asyncio.run(work())


def measure(cluster: BenchmarkCluster, device: str, options: argparse.Namespace, report: LogFunction) -> list[Outcome]:
    faults = Faults(cluster, report)
    outcomes = {fault: Outcome(fault) for fault in options.faults}
    probe = Probe(device, options.size, threads=options.threads)
    probe.start()
    try:
        for number in range(options.rounds):
            for fault, outcome in outcomes.items():
                began = time.monotonic()
                probe.until_progress(began, MAX_STALL_SECONDS)
                # Measure normal latency before the fault.
                time.sleep(options.calm)
                usual = probe.waits(began, time.monotonic())
                moment, undo = faults.inject(fault)
                try:
                    probe.until_progress(moment, MAX_STALL_SECONDS)
                    if fault == "stop leader":
                        time.sleep(max(0.0, moment + options.stopped - time.monotonic()))
                        probe.until_progress(time.monotonic(), MAX_STALL_SECONDS)
                finally:
                    undone = time.monotonic()
                    undo()
                faults.settle()
                time.sleep(options.calm)
                probe.until_progress(time.monotonic(), MAX_STALL_SECONDS)
                wait, after = probe.waits(moment, undone), probe.waits(undone, time.monotonic())
                outcome.before.append(usual.slowest)
                outcome.waits.append(wait)
                outcome.returns.append(after)
                report(
                    f"round {number + 1}, {NAMES[fault]}: slowest request {wait.slowest:.3f} s, standstill "
                    f"{wait.standstill:.3f} s; at its return {after.slowest:.3f} s, before it {usual.slowest:.3f} s"
                )
    finally:
        probe.stop(MAX_STALL_SECONDS)
    return list(outcomes.values())


def table(outcomes: list[Outcome]) -> Table:
    titles = [
        "FAULT", "ROUNDS", "SLOWEST REQUEST", "WORST", "STANDSTILL", "WORST", "RETURN", "BEFORE", "AT LEAST", "AIM",
        "VERDICT",
    ]  # fmt: skip
    out = output.columns(titles, left=("FAULT", "VERDICT"))
    for outcome in outcomes:
        goal = GOALS[outcome.fault]
        middle, worst = median_and_max([wait.slowest for wait in outcome.waits])
        still, longest_still = median_and_max([wait.standstill for wait in outcome.waits])
        before = max(outcome.before)
        after = max(wait.slowest for wait in outcome.returns)
        out.add_row(
            NAMES[outcome.fault], str(len(outcome.waits)), f"{middle:.2f} s", f"{worst:.2f} s", f"{still:.2f} s",
            f"{longest_still:.2f} s", f"{after:.2f} s", f"{before:.2f} s", f"{goal.acceptable:g} s", f"{goal.aim:g} s",
            goal.verdict(worst, before),
        )  # fmt: skip
    return out


def parse_arguments(argv: list[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.block.stalls", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument(
        "--faults", type=output.subset_of(GOALS), default=",".join(GOALS), help=f"some of {', '.join(GOALS)}"
    )
    parser.add_argument("--threads", type=int, default=8)
    parser.add_argument(
        "--calm", type=float, default=3.0, help="seconds of undisturbed I/O before and after each fault"
    )
    parser.add_argument(
        "--stopped", type=float, default=10.0, help="seconds for which a process stays frozen by SIGSTOP"
    )
    parser.add_argument("--size", type=parse_size, default=1024 * MiB, help="size of the test area")
    parser.add_argument("--dir", type=Path, default=None, help="directory on the disk to measure")
    parser.add_argument("--output", type=Path, default=Path("build/stalls.json"))
    options = parser.parse_args(argv)
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    return options


def main() -> None:
    options = parse_arguments()
    require("fio")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    report = progress()
    need = options.size // GiB + 2
    with (
        workspace(options.dir, report) as directory,
        benchmark_cluster(directory, report, disk_size=2 * need * GiB) as cluster,
    ):
        device = cluster.attach("fuse", need)
        report(f"filling {device}")
        block_jobs.fill("fuse", device, size=options.size, report=directory / "fill.json")
        outcomes = measure(cluster, device, options, report)
        cluster.remove("fuse")
    output.write(options.output, [asdict(outcome) for outcome in outcomes])
    out = output.console(200)
    out.print(table(outcomes))
    out.print(f"{os.cpu_count()} cores; written to {options.output}")
    output.exit_if_missed(table(outcomes))


if __name__ == "__main__":
    main()
