"""Give each disk a second process and kill one, and check that the administrator still sees one healthy disk."""

import os
import signal
from typing import Any

from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample

from curve_operator.model.daemon_config import DATA_PATH
from curve_storage.diagnosis.report import INFO
from curve_storage.model.pool_names import DEFAULT_POOL
from curve_storage.startup.config import SOCKET_DIRECTORY
from e2e.lifecycle.installation import LifecycleInstallation
from e2e.smoke import faults
from testkit.installation.install import NAMESPACE
from testkit.installation.kubectl_plugin import Plugin

PROCESSES = 2
_BUSY_MACHINE = {"disk_slow", "high_latency", "noisy_neighbor", "object_store_slow"}
"""What `doctor` may report because all nodes share one machine."""
_FETCH = "import sys, urllib.request; print(urllib.request.urlopen(sys.argv[1]).read().decode())"


def add_and_kill(site: LifecycleInstallation) -> None:
    """Raise `processesPerDisk`, and kill a process that holds replicas. The change cannot be reverted."""
    disk_ids = set(_list_disks(site))
    capacity = _pool_capacity(site)

    def is_raised() -> bool:
        return all(len(disk["process_ids"]) == PROCESSES for disk in _list_disks(site).values())

    site.change({"cluster": {"spec": {"storage": {"processesPerDisk": PROCESSES}}}})
    site.wait("every disk has its processes", is_raised)
    site.await_healthy()
    _kill_last_process(site, f"{site.status()['disks'][-1]['name']}-0")
    site.await_healthy()

    assert set(_list_disks(site)) == disk_ids
    assert _pool_capacity(site) == capacity
    assert {disk["id"] for disk in site.status()["disks"]} == disk_ids
    for disk in site.status()["disks"]:
        _check_pod(site, f"{disk['name']}-0", disk["id"])
    _check_doctor(site)


def _list_disks(site: LifecycleInstallation) -> dict[int, dict[str, Any]]:
    """Return the chunkservers that are in use, by ID."""
    listed = site.curve("chunkserver", "list", "--pool", DEFAULT_POOL)
    return {each["id"]: each for each in listed if each["admin"] != "retired"}


def _pool_capacity(site: LifecycleInstallation) -> int:
    (capacity,) = (pool["capacity"] for pool in site.curve("pool", "list") if pool["name"] == DEFAULT_POOL)
    return int(capacity)


def _kill_last_process(site: LifecycleInstallation, pod: str) -> None:
    """Kill a pod's last process once it has replicas, and wait until the container has restarted because of that."""

    def container() -> dict[str, Any]:
        (status,) = site.kube_cluster.get("pod", pod, "-n", NAMESPACE)["status"]["containerStatuses"]
        return dict(status)

    copysets = f"{DATA_PATH}/store/process-{PROCESSES}/copysets"
    site.wait("the new process has replicas", lambda: _run_in(site, pod, "ls", copysets))
    restarts = container()["restartCount"]
    _supervisor, *processes = faults.container_processes(site.kube_cluster, pod)
    assert len(processes) == PROCESSES, processes
    os.kill(processes[-1].pid, signal.SIGKILL)
    site.wait("the chunkserver has restarted", lambda: container()["restartCount"] > restarts and container()["ready"])
    assert "a process of the disk has ended" in container()["lastState"]["terminated"]["message"]


def _check_pod(site: LifecycleInstallation, pod: str, disk_id: int) -> None:
    """Check that a pod's metrics describe its whole disk, and that each of its processes has a node socket."""
    found = site.kube_cluster.get("pod", pod, "-n", NAMESPACE)
    ports = {each["name"]: each["containerPort"] for each in found["spec"]["containers"][0]["ports"]}
    url = f"http://127.0.0.1:{ports.pop('http')}/metrics"

    def scrape(name: str) -> list[Sample]:
        families = text_string_to_metric_families(_run_in(site, pod, "python", "-c", _FETCH, url))
        return [sample for family in families for sample in family.samples if sample.name == name]

    def counts_all_replicas() -> bool:
        return [each.value for each in scrape("curve_raft_groups")] == [_list_disks(site)[disk_id]["copysets"]]

    assert [(each.labels["disk"], each.value) for each in scrape("curve_replica_server_info")] == [(str(disk_id), 1)]
    # The counts differ while a replica moves.
    site.wait("the metrics count the replicas of all processes", counts_all_replicas)
    sockets = _run_in(site, pod, "ls", str(SOCKET_DIRECTORY)).split()
    assert len(ports) == PROCESSES
    assert {f"{found['status']['podIP']}:{port}.sock" for port in ports.values()} <= set(sockets)


def _check_doctor(site: LifecycleInstallation) -> None:
    box = site.kube_cluster
    findings = Plugin(box.paths.bin / "kubectl", box.kubeconfig).findings()
    unexpected = [each for each in findings if each["severity"] != INFO and each["code"] not in _BUSY_MACHINE]
    assert not unexpected, unexpected


def _run_in(site: LifecycleInstallation, pod: str, *command: str) -> str:
    return site.kubectl("exec", pod, "-c", "chunkserver", "--", *command)
