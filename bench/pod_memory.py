"""Compare the resource requests of Curve's pods with the memory that they use on the test cluster (`make up`).

Memory is the proportional set size of a pod's processes, which excludes the page cache. To measure it under load, start
a workload and pass `--watch`: the table then shows the peak, including that of pods that have been replaced. Ctrl-C
ends the measurement early. Requires root.
"""

from __future__ import annotations

import argparse
import re
import sys
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from rich.table import Table

from bench.harness import output, proc_stats
from curve_operator import names
from curve_storage.units import MiB, parse_size
from e2e.smoke.install import NAMESPACE
from e2e.testcluster.cluster import KubeCluster
from e2e.testcluster.command import CommandFailed

SAMPLE_SECONDS = 5.0
"""The time between samples. Each one reads the page tables of all processes, which slows them down."""
# The systemd cgroup driver writes the UID with underscores.
_POD_UID = re.compile(r"pod([0-9a-f_-]{36})")


class Requests(NamedTuple):
    """The resource requests of one pod."""

    millicores: int
    memory: int


def requests_of(pod_spec: Mapping[str, Any]) -> Requests:
    """Return what the scheduler reserves: the sum of the containers, or the largest init container if it is larger."""

    def of(container: Mapping[str, Any]) -> Requests:
        given = container.get("resources", {}).get("requests", {})
        cpu = str(given.get("cpu", "0"))
        millicores = int(cpu[:-1]) if cpu.endswith("m") else round(1000 * float(cpu))
        return Requests(millicores, parse_size(str(given.get("memory", "0"))))

    running = [of(each) for each in pod_spec["containers"]]
    total = Requests(sum(each.millicores for each in running), sum(each.memory for each in running))
    stages = [total, *map(of, pod_spec.get("initContainers", ()))]
    return Requests(max(each.millicores for each in stages), max(each.memory for each in stages))


def memory_by_pod() -> Counter[str]:
    """Return the bytes that the processes of each pod on this machine use, by the pod's UID."""
    found: Counter[str] = Counter()
    for process in Path("/proc").glob("[0-9]*"):
        # The process may exit at any time.
        with suppress(OSError):
            if uid := _POD_UID.search((process / "cgroup").read_text()):
                found[uid[1].replace("_", "-")] += proc_stats.memory(int(process.name))["pss"]
    return found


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


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.pod_memory", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--watch", type=float, default=0.0, help="seconds over which to find each pod's peak")
    end = time.monotonic() + parser.parse_args().watch
    cluster = KubeCluster()
    if not cluster.running():
        sys.exit("bench: the test cluster is not running; start it with `make up`")
    peak = memory_by_pod()
    seen: dict[str, Any] = {}
    looked_up: set[str] = set()
    with suppress(KeyboardInterrupt):
        while time.monotonic() < end:
            if peak.keys() - looked_up:
                with suppress(CommandFailed):
                    seen |= {pod["metadata"]["uid"]: pod for pod in cluster.get("pods", "-n", NAMESPACE)["items"]}
                    looked_up.update(peak)
            time.sleep(SAMPLE_SECONDS)
            peak |= memory_by_pod()
    if not peak:
        sys.exit("bench: cannot read the memory of the pods' processes; run the command as root")
    pods = cluster.get("pods", "-n", NAMESPACE, "--field-selector=status.phase=Running")["items"]
    output.console(120).print(table(pods, peak, seen.values()))


if __name__ == "__main__":
    main()
