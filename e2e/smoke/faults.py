"""Helpers for fault tests: find and kill Curve's processes, and run fio with verification meanwhile."""

import json
import os
import signal
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from curve_storage.units import MiB
from testkit.installation.install import NAMESPACE
from testkit.installation.workload import Workload, claim, pod
from testkit.testcluster.cluster import KubeCluster

SIZE = 48 * MiB
FIO = (
    "fio --name=verify --directory=/data --size={size} --rw=randwrite --bs=4k --ioengine=libaio --iodepth=4 --direct=1 "
    "--fallocate=native --time_based --runtime={seconds} --verify=crc32c --verify_fatal=1 --do_verify=1 "
    "--output-format=json --output=/tmp/fio.json && cat /tmp/fio.json"
)


@dataclass(frozen=True)
class Process:
    """A process in a container, as seen from the host."""

    # The PID in the host's PID namespace.

    pid: int
    command: str
    # The contents of /proc/PID/comm.
    name: str


def container_processes(box: KubeCluster, name: str, container: str = "", namespace: str = NAMESPACE) -> list[Process]:
    """Return the processes in a pod's containers, found by cgroup and sorted by PID."""
    status = box.get("pod", name, "-n", namespace)["status"]
    ids = [
        each["containerID"].rpartition("/")[2]
        for each in status["containerStatuses"]
        if container in ("", each["name"]) and each.get("containerID")
    ]
    found = []
    for entry in Path("/proc").iterdir():
        if not entry.name.isdigit():
            continue
        try:
            groups = (entry / "cgroup").read_text()
            if any(one in groups for one in ids):
                command = (entry / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace").strip()
                found.append(Process(int(entry.name), command, (entry / "comm").read_text().strip()))
        except OSError:
            continue
    return sorted(found, key=lambda process: process.pid)


def kill_main(box: KubeCluster, name: str, container: str = "") -> Process:
    """Send SIGKILL to a container's main process, which terminates the whole container."""
    victim = container_processes(box, name, container)[0]
    os.kill(victim.pid, signal.SIGKILL)
    return victim


def data_processes(box: KubeCluster, host: str) -> list[Process]:
    """Return the per-volume data processes in the volume host pod named `host`."""
    return [process for process in container_processes(box, host) if process.name.startswith("curve-vol-")]


def pods(box: KubeCluster, component: str, node: str = "") -> list[dict[str, Any]]:
    """Return the Curve pods with the given app.kubernetes.io/component label, optionally on one node only."""
    items = box.get("pods", "-n", NAMESPACE, "-l", f"app.kubernetes.io/component={component}")["items"]
    return [item for item in items if node in ("", item["spec"].get("nodeName"))]


def pod_name(item: dict[str, Any]) -> str:
    return str(item["metadata"]["name"])


class VerifiedLoad:
    """A pod that runs fio with data verification on its own volume."""

    def __init__(self, box: KubeCluster, name: str, node: str, seconds: int) -> None:
        self._work = Workload(box)
        self._box = box
        self.name = name
        self.seconds = seconds
        box.apply(claim(name), pod(name, name, FIO.format(seconds=seconds, size=SIZE), node=node))

    def await_writing(self) -> None:
        def writing() -> bool:
            script = "cat /proc/[0-9]*/io 2>/dev/null | awk '/^write_bytes/ {n += $2} END {print n}'"
            # Preallocating the file writes no data, so this counts only real I/O.
            return int(self._work.run(self.name, "sh", "-c", script) or 0) > MiB

        self._box.wait(f"fio in pod {self.name} writes", writing, 180, every=0.5)

    def result(self, timeout: float = 300.0) -> float:
        """Wait for fio to succeed, and return its longest write latency in seconds."""
        text = self._work.finish(self.name, self.seconds + timeout)
        job = json.loads(text[text.index("{") :])["jobs"][0]
        assert job["error"] == 0 and job["total_err" if "total_err" in job else "error"] == 0, text[-2000:]
        assert job["write"]["total_ios"] > 50, "fio hardly wrote: the fault would have been missed"
        return float(job["write"]["clat_ns"]["max"]) / 1e9

    def remove(self) -> None:
        self._work.delete(f"pod/{self.name}", f"pvc/{self.name}", force=False)
