"""Measure the CPU and memory of a three-node installation, idle and under load, on the cluster from `make up`.

A table compares each kind of pod with its requests. It has two measures of memory, both at their peak. The working set
is what the kubelet compares with the request when it chooses pods to evict. The proportional set size (PSS) of a pod's
processes includes their share of the programs, and no other page cache.

For the load, a pod on each node runs fio on a block PVC and on a shared PVC, while snapshots are taken and deleted.
Requires root.
"""

import argparse
import json
import re
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from rich.table import Table

from bench.harness import output
from bench.scale.report import Report
from curve_operator import names
from curve_storage.units import GiB, MiB
from testkit.installation.install import FILES_CLASS, NAMESPACE
from testkit.installation.pod_requests import requests_of
from testkit.installation.workload import Workload, claim, pod, volume_snapshot
from testkit.playground import proc_stats
from testkit.testcluster.cluster import KubeCluster

SAMPLE_SECONDS = 5.0
"""The time between samples. Each one reads the page tables of all processes, which slows them down."""
# The systemd cgroup driver writes the UID with underscores.
_POD_UID = re.compile(r"pod([0-9a-f_-]{36})")
_LOAD = "bench-load"
# A file system keeps overwritten data for ten minutes, so unlimited writes to it would fill the disks.
_LOAD_SCRIPT = """
mkdir -p /shared/$HOSTNAME
exec fio --time_based --runtime=1d --ioengine=libaio \\
  --name=random --filename=/data/random --size=128M --direct=1 --rw=randrw --bs=4k --iodepth=16 \\
  --name=sequential --filename=/data/sequential --size=128M --direct=1 --rw=rw --bs=1M --iodepth=4 \\
  --name=large-file --filename=/shared/$HOSTNAME/large --size=64M --ioengine=psync --rw=rw --bs=1M --fsync=16 \\
    --rate=,2m \\
  --name=small-files --directory=/shared/$HOSTNAME --nrfiles=2000 --filesize=16k --openfiles=1 --ioengine=psync \\
    --rw=write --bs=16k --create_on_open=1 --file_service_type=sequential --rate=512k
"""


def processes_of_pods() -> dict[int, str]:
    """Return the UID of the pod of each process on this machine that belongs to one, by PID."""
    found = {}
    for process in Path("/proc").glob("[0-9]*"):
        # The process may exit at any time.
        with suppress(OSError):
            if uid := _POD_UID.search((process / "cgroup").read_text()):
                found[int(process.name)] = uid[1].replace("_", "-")
    return found


def working_sets(cluster: KubeCluster) -> Counter[str]:
    """Return the working set in bytes that the kubelets report for each pod, by its UID."""
    found = Counter[str]()
    for node in cluster.nodes():
        summary = cluster.kubectl(
            "get", f"--raw=/api/v1/nodes/{node.name}/proxy/stats/summary?only_cpu_and_memory=true"
        )
        for each in json.loads(summary)["pods"]:
            found[each["podRef"]["uid"]] = each.get("memory", {}).get("workingSetBytes", 0)
    return found


class Usage:
    """Accumulates the peak memory in bytes and the CPU seconds of each pod on this machine, by the pod's UID."""

    def __init__(self) -> None:
        self.pss: Counter[str] = Counter()
        self.working_set: Counter[str] = Counter()
        self.cpu_seconds: defaultdict[str, float] = defaultdict(float)
        self.seconds = 0.0
        self._began = time.monotonic()
        self._last_cpu: dict[int, float] | None = None

    def sample(self, cluster: KubeCluster) -> None:
        self.working_set |= working_sets(cluster)
        pss = Counter[str]()
        cpu = {}
        for pid, uid in processes_of_pods().items():
            with suppress(OSError):
                cpu[pid] = proc_stats.read_process(pid).cpu
                if self._last_cpu is not None:
                    self.cpu_seconds[uid] += cpu[pid] - self._last_cpu.get(pid, 0.0)
                pss[uid] += proc_stats.memory(pid)["pss"]
        self.pss |= pss
        if self._last_cpu is None:
            self._began = time.monotonic()
        self._last_cpu, self.seconds = cpu, time.monotonic() - self._began

    def millicores(self, uid: str) -> int:
        return round(1000 * self.cpu_seconds[uid] / self.seconds)


def kind_of(pod: Mapping[str, Any]) -> str:
    labels = pod["metadata"].get("labels", {})
    return str(labels.get(names.LABEL_COMPONENT) or labels.get(names.LABEL_NAME) or pod["metadata"]["name"])


def table(pods: Sequence[Mapping[str, Any]], usage: Usage) -> Table:
    """Return one row for each kind of pod, with the largest values among its pods, and a row with the totals."""

    def values(pod: Mapping[str, Any]) -> tuple[int, ...]:
        uid = pod["metadata"]["uid"]
        requests = requests_of(pod["spec"])
        return requests.millicores, usage.millicores(uid), requests.memory, usage.working_set[uid], usage.pss[uid]

    out = output.columns(
        ("POD", "NUMBER", "CPU REQUEST", "CPU USED", "MEMORY REQUEST", "WORKING SET", "PSS"), left=("POD",)
    )

    def add_row(title: str, group: Sequence[Mapping[str, Any]], combine: Callable[[Sequence[int]], int]) -> None:
        cpu_request, cpu_used, *memory = map(combine, zip(*map(values, group), strict=True))
        out.add_row(title, str(len(group)), f"{cpu_request}m", f"{cpu_used}m", *(f"{n // MiB} MiB" for n in memory))

    for kind in sorted(set(map(kind_of, pods))):
        add_row(kind, [each for each in pods if kind_of(each) == kind], max)
    add_row("total", pods, sum)
    return out


def measure(cluster: KubeCluster, seconds: float, between_samples: Callable[[], None] = lambda: None) -> Usage:
    usage = Usage()
    usage.sample(cluster)
    while usage.seconds < seconds:
        between_samples()
        time.sleep(min(SAMPLE_SECONDS, seconds))
        usage.sample(cluster)
    return usage


@contextmanager
def load(cluster: KubeCluster) -> Iterator[Callable[[], None]]:
    """Run fio on every node, and provide a function that alternately takes and deletes a snapshot."""
    work = Workload(cluster)
    writers = {f"{_LOAD}-{node.name}": node.name for node in cluster.nodes()}

    def toggle_snapshot() -> None:
        if not (found := cluster.kubectl("get", "volumesnapshot", _LOAD, "--ignore-not-found", "-o", "json").strip()):
            cluster.apply(volume_snapshot(_LOAD, next(iter(writers)), volumeSnapshotClassName="curve-snapshot"))
        elif json.loads(found).get("status", {}).get("readyToUse"):
            work.delete(f"volumesnapshot/{_LOAD}", "--wait=false")

    try:
        cluster.apply(claim(_LOAD, mode="ReadWriteMany", storage_class=FILES_CLASS))
        for name, node in writers.items():
            writer = pod(name, name, _LOAD_SCRIPT, node=node)
            writer["spec"]["volumes"].append({"name": "shared", "persistentVolumeClaim": {"claimName": _LOAD}})
            writer["spec"]["containers"][0]["volumeMounts"].append({"name": "shared", "mountPath": "/shared"})
            cluster.apply(claim(name), writer)
        cluster.wait("fio runs on every node", lambda: all(map(work.ready, writers)), 300, every=2)
        yield toggle_snapshot
        for name in writers:
            if not work.ready(name):
                sys.exit(f"bench: fio ended early in pod {name}: {work.logs(name)[-2000:]}")
    finally:
        created = [f"{kind}/{name}" for kind in ("pod", "pvc") for name in writers]
        work.delete(*created, f"pvc/{_LOAD}", f"volumesnapshot/{_LOAD}", "--wait=false")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--settle", type=float, default=90.0, help="seconds to wait for earlier work to end")
    parser.add_argument("--seconds", type=float, default=120.0, help="duration of the idle measurement")
    parser.add_argument("--load-seconds", type=float, default=180.0, help="duration of the load, or 0 for none")


def run(arguments: argparse.Namespace, report: Report) -> None:
    cluster = KubeCluster()
    if not cluster.running():
        sys.exit("bench: the test cluster is not running; start it with `make up COMPILED=1 DISK_GIB=4`")
    time.sleep(arguments.settle)
    pods = cluster.get("pods", "-n", NAMESPACE, "--field-selector=status.phase=Running")["items"]
    uids = [each["metadata"]["uid"] for each in pods]
    if not set(uids) & set(processes_of_pods().values()):
        sys.exit("bench: found no process of Curve's pods; run the command as root, after `make up` has finished")
    report.figure("Pods", len(pods))
    report.figure("Containers", sum(len(each["spec"]["containers"]) for each in pods))

    idle = measure(cluster, arguments.seconds)
    output.console(120).print(table(pods, idle))
    report.figure("Idle: CPU of all pods", sum(map(idle.millicores, uids)) / 1000, "cores", at_most=0.15)
    report.figure("Idle: PSS of all pods", sum(idle.pss[uid] for uid in uids) / GiB, "GiB", at_most=2)
    if not arguments.load_seconds:
        return

    with load(cluster) as toggle_snapshot:
        busy = measure(cluster, arguments.load_seconds, toggle_snapshot)
        output.console(120).print(table(pods, busy))
    report.figure("Under load: CPU of all pods", sum(map(busy.millicores, uids)) / 1000, "cores")
    report.figure("Under load: PSS of all pods", sum(busy.pss[uid] for uid in uids) / GiB, "GiB")
    above = [each for each in pods if busy.working_set[each["metadata"]["uid"]] > requests_of(each["spec"]).memory]
    report.figure("Under load: pods whose working set exceeds their request", len(above), at_most=0)
