"""Measure the CPU and memory that an idle three-node installation uses, on the cluster from `make up`.

A table compares each kind of pod with its requests. Memory is the proportional set size of a pod's processes, which
excludes the page cache, at its peak during the measurement. The table is also useful while a workload runs. Ctrl-C or
`make down` ends the measurement early. Requires root.
"""

from __future__ import annotations

import argparse
import re
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from rich.table import Table

from bench.harness import output
from bench.scale.report import Report
from curve_operator import names
from curve_storage.errors import CurveError
from curve_storage.units import GiB, MiB
from testkit.installation.install import NAMESPACE
from testkit.installation.pod_requests import requests_of
from testkit.playground import proc_stats
from testkit.testcluster.cluster import KubeCluster

SAMPLE_SECONDS = 5.0
"""The time between samples. Each one reads the page tables of all processes, which slows them down."""
# The systemd cgroup driver writes the UID with underscores.
_POD_UID = re.compile(r"pod([0-9a-f_-]{36})")


def processes_of_pods() -> dict[int, str]:
    """Return the UID of the pod of each process on this machine that belongs to one, by PID."""
    found = {}
    for process in Path("/proc").glob("[0-9]*"):
        # The process may exit at any time.
        with suppress(OSError):
            if uid := _POD_UID.search((process / "cgroup").read_text()):
                found[int(process.name)] = uid[1].replace("_", "-")
    return found


class Meter:
    """Accumulates the peak memory in bytes and the CPU seconds of each pod on this machine, by the pod's UID."""

    def __init__(self) -> None:
        self.memory: Counter[str] = Counter()
        self.cpu_seconds: defaultdict[str, float] = defaultdict(float)
        self.seconds = 0.0
        self._began = time.monotonic()
        self._last_cpu: dict[int, float] | None = None

    def sample(self) -> None:
        memory = Counter[str]()
        cpu = {}
        for pid, uid in processes_of_pods().items():
            with suppress(OSError):
                cpu[pid] = proc_stats.read_process(pid).cpu
                if self._last_cpu is not None:
                    self.cpu_seconds[uid] += cpu[pid] - self._last_cpu.get(pid, 0.0)
                memory[uid] += proc_stats.memory(pid)["pss"]
        self.memory |= memory
        self._last_cpu, self.seconds = cpu, time.monotonic() - self._began


def kind_of(pod: Mapping[str, Any]) -> str:
    labels = pod["metadata"].get("labels", {})
    return str(labels.get(names.LABEL_COMPONENT) or labels.get(names.LABEL_NAME) or pod["metadata"]["name"])


def table(pods: Sequence[Mapping[str, Any]], used: Mapping[str, int], seen: Iterable[Mapping[str, Any]] = ()) -> Table:
    """Return one row for each kind of pod, with the values of its largest pod, and a row with the totals.

    The pods in `seen`, which may no longer run, count only for the memory use of their kind.
    """
    peaks: Counter[str] = Counter()
    for pod in (*pods, *seen):
        peaks |= Counter({kind_of(pod): used.get(pod["metadata"]["uid"], 0)})
    kinds: dict[str, list[tuple[int, int, int]]] = {}
    for pod in pods:
        kinds.setdefault(kind_of(pod), []).append((*requests_of(pod["spec"]), used.get(pod["metadata"]["uid"], 0)))
    out = output.columns(("POD", "NUMBER", "CPU REQUEST", "MEMORY REQUEST", "MEMORY USED"), left=("POD",))

    def add_row(title: str, number: int, cpu: int, requested: int, measured: int) -> None:
        out.add_row(title, str(number), f"{cpu}m", f"{requested // MiB} MiB", f"{measured // MiB} MiB")

    for kind, rows in sorted(kinds.items()):
        add_row(kind, len(rows), max(row[0] for row in rows), max(row[1] for row in rows), peaks[kind])
    everything = [row for rows in kinds.values() for row in rows]
    add_row("total", len(everything), *(sum(row[column] for row in everything) for column in range(3)))
    return out


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--settle", type=float, default=90.0, help="seconds to wait for earlier work to end")
    parser.add_argument("--seconds", type=float, default=120.0, help="duration of the measurement")


def run(arguments: argparse.Namespace, report: Report) -> None:
    cluster = KubeCluster()
    if not cluster.running():
        sys.exit("bench: the test cluster is not running; start it with `make up COMPILED=1`")

    def list_pods() -> list[Any]:
        return list(cluster.get("pods", "-n", NAMESPACE)["items"])

    time.sleep(arguments.settle)
    pods = list_pods()
    meter = Meter()
    seen = {pod["metadata"]["uid"]: pod for pod in pods}
    meter.sample()
    looked_up = set(meter.memory)
    with suppress(KeyboardInterrupt):
        while meter.seconds < arguments.seconds and cluster.running():
            time.sleep(min(SAMPLE_SECONDS, arguments.seconds))
            meter.sample()
            if meter.memory.keys() - looked_up:
                with suppress(CurveError):
                    pods = list_pods()
                    seen |= {pod["metadata"]["uid"]: pod for pod in pods}
                    looked_up.update(meter.memory)
    pods = [pod for pod in pods if pod["metadata"]["uid"] in meter.memory]
    if not pods:
        sys.exit("bench: found no process of Curve's pods; run the command as root, after `make up` has finished")
    output.console(120).print(table(pods, meter.memory, seen.values()))
    cores: defaultdict[str, float] = defaultdict(float)
    for uid, pod in seen.items():
        cores[kind_of(pod)] += meter.cpu_seconds[uid] / meter.seconds
    for kind, used in sorted(cores.items()):
        report.figure(f"CPU of all {kind} pods", used, "cores")
    report.figure("Containers", sum(len(pod["spec"]["containers"]) for pod in pods))
    report.figure("CPU of all pods", sum(cores.values()), "cores", at_most=0.15)
    memory = sum(meter.memory[pod["metadata"]["uid"]] for pod in pods)
    report.figure("Memory of all pods", memory / GiB, "GiB", at_most=2)
