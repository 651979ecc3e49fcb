"""Test the test cluster itself: startup, Kubernetes features, node faults and complete teardown.

These tests use a separately named cluster, so they do not disturb the one that the other tests use.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest

from e2e.tests.machine_traces import Traces, snapshot_host
from testkit.testcluster.command import CommandFailed, run
from testkit.testcluster.host import loop_devices, network
from testkit.testcluster.images import conda
from testkit.testcluster.images.catalog import WORKLOAD
from testkit.testcluster.paths import REPOSITORY, cache_from_environment

NAME = "curve-box-check"
DATA = cache_from_environment() / "box-check"
RUNTIME = Path("/run") / NAME
NODES = [f"{NAME}-{number}" for number in (1, 2, 3)]
TIMEOUT = 180.0

pytestmark = [pytest.mark.box, pytest.mark.timeout(900), pytest.mark.slow]


def box(*arguments: str, stdin: str | None = None) -> str:
    command = [sys.executable, "-m", "e2e.testcluster", *arguments]
    return run(command, env={"CURVE_BOX_NAME": NAME}, cwd=REPOSITORY, stdin=stdin, timeout=800)


def eventually(done: Callable[[], object], timeout: float = TIMEOUT, why: Sequence[str] = ()) -> None:
    end = time.monotonic() + timeout
    while not done():
        if time.monotonic() >= end:
            raise TimeoutError(f"not within {timeout} s; last seen: {why[-1:]}")
        time.sleep(0.3)


def ready(node: str) -> str:
    path = '{.status.conditions[?(@.type=="Ready")].status}'
    return box("kubectl", "get", "node", node, "-o", f"jsonpath={path}")


def boot_id(node: str) -> str:
    return box("kubectl", "get", "node", node, "-o", "jsonpath={.status.nodeInfo.bootID}")


def pod(name: str, node: str, command: str) -> Mapping[str, Any]:
    container = {"name": "main", "image": WORKLOAD, "imagePullPolicy": "Never", "command": ["sh", "-c", command]}
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name, "labels": {"app": name}},
        "spec": {"nodeName": node, "terminationGracePeriodSeconds": 0, "containers": [container]},
    }


def apply(*documents: Mapping[str, Any]) -> None:
    items = json.dumps({"apiVersion": "v1", "kind": "List", "items": list(documents)})
    box("kubectl", "apply", "-f", "-", stdin=items)


@pytest.fixture(scope="module")
def before() -> Iterator[Traces]:
    box("down")
    yield snapshot_host(NAME, DATA)
    box("down")


@pytest.fixture(scope="module")
def up(before: Traces) -> None:
    box("up", "--bare", "--zones", "3")


def assert_clean(before: Traces) -> None:
    assert snapshot_host(NAME, DATA).added_since(before) == {}
    assert not RUNTIME.exists()
    assert {entry.name for entry in DATA.iterdir()} <= {"logs"}


@pytest.mark.usefixtures("up")
class TestUp:
    def test_three_nodes_are_labeled_with_three_zones(self) -> None:
        path = "{range .items[*]}{.metadata.name}={.metadata.labels.topology\\.kubernetes\\.io/zone} {end}"
        zones = dict(word.split("=") for word in box("kubectl", "get", "nodes", "-o", f"jsonpath={path}").split())
        assert zones == dict(zip(NODES, ("z1", "z2", "z3"), strict=True))

    def test_kubernetes_and_helm_report_pinned_versions(self) -> None:
        server = json.loads(box("kubectl", "get", "--raw=/version"))
        assert server["gitVersion"] == f"v{conda.PROGRAMS['kube-apiserver'].version}"
        assert f"v{conda.PROGRAMS['helm'].version}" in box("helm", "version")

    def test_up_on_running_cluster_changes_nothing(self) -> None:
        listed = box("status")
        box("up", "--bare")
        assert box("status") == listed

    def test_service_is_reachable_by_dns_name_from_another_node(self) -> None:
        serve = "mkdir /srv/www && cd /srv/www && hostname > name && exec python3 -m http.server 8000"
        ports = [{"port": 80, "targetPort": 8000}]
        service = {
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"name": "web"},
            "spec": {"selector": {"app": "web"}, "ports": ports},
        }
        apply(service, pod("web", NODES[0], serve), pod("client", NODES[1], "exec sleep 100000"))
        box("kubectl", "wait", "--for=condition=Ready", "pod/web", "pod/client", "--timeout=180s")
        fetch = "import urllib.request as r; print(r.urlopen('http://web/name', timeout=5).read().decode())"
        ask = ["kubectl", "exec", "client", "--", "python3", "-c", fetch]
        answers: list[str] = []

        def answered() -> bool:
            try:
                answers.append(box(*ask).strip())
            # kube-proxy rules and DNS records take a moment to propagate.
            except CommandFailed as error:
                answers.append(error.output)
            return answers[-1] == "web"

        eventually(answered, why=answers)
        assert "GET /name" in box("kubectl", "logs", "web")

    def test_network_policy_refuses_other_pods_on_any_node(self) -> None:
        clients = {"friend": NODES[1], "neighbour": NODES[0], "stranger": NODES[1]}
        server = pod("guarded", NODES[0], "exec python3 -m http.server 8000")
        apply(server, *(pod(name, node, "exec sleep 100000") for name, node in clients.items()))
        box("kubectl", "wait", "--for=condition=Ready", "pod", "guarded", *clients, "--timeout=180s")
        address = box("kubectl", "get", "pod", "guarded", "-o", "jsonpath={.status.podIP}")
        connect = f"import socket; s = socket.socket(); s.settimeout(5); print(s.connect_ex(('{address}', 8000)))"

        def admitted() -> set[str]:
            return {name for name in clients if box("kubectl", "exec", name, "--", "python3", "-c", connect) == "0\n"}

        eventually(lambda: admitted() == set(clients))
        rule = {"from": [{"podSelector": {"matchLabels": {"app": "friend"}}}]}
        apply(
            {
                "apiVersion": "networking.k8s.io/v1",
                "kind": "NetworkPolicy",
                "metadata": {"name": "guarded"},
                "spec": {"podSelector": {"matchLabels": {"app": "guarded"}}, "ingress": [rule]},
            }
        )
        eventually(lambda: admitted() == {"friend"})

    def test_containers_start_with_1024_open_files(self) -> None:
        apply(pod("limits", NODES[0], "ulimit -Sn; exec sleep 100000"))
        box("kubectl", "wait", "--for=condition=Ready", "pod/limits", "--timeout=180s")
        assert box("kubectl", "logs", "limits") == "1024\n"

    def test_kubelet_applies_default_thresholds_to_the_nodes_own_disk(self) -> None:
        def ask(path: str) -> Any:
            return json.loads(box("kubectl", "get", f"--raw=/api/v1/nodes/{NODES[0]}/proxy/{path}"))

        thresholds = ask("configz")["kubeletconfig"]["evictionHard"]
        assert (thresholds["nodefs.available"], thresholds["imagefs.available"]) == ("10%", "15%")
        node = ask("stats/summary")["node"]
        size = shutil.disk_usage(DATA / NODES[0]).total
        assert node["fs"]["capacityBytes"] == node["runtime"]["imageFs"]["capacityBytes"] == size
        assert (DATA / NODES[0]).is_mount()

    def test_file_written_on_node_is_invisible_to_host_and_other_nodes(self) -> None:
        box("node", "exec", "1", "--", "sh", "-c", "echo private > /opt/curve-box-check-file")
        assert box("node", "exec", "1", "--", "cat", "/opt/curve-box-check-file") == "private\n"
        assert not Path("/opt/curve-box-check-file").exists()
        assert box("node", "exec", "2", "--", "sh", "-c", "ls /opt").find("curve-box-check-file") == -1

    def test_partitioned_node_becomes_unknown_and_is_ready_after_heal(self) -> None:
        box("node", "partition", "3")
        assert "partitioned" in box("status")
        eventually(lambda: ready(NODES[2]) == "Unknown")
        box("node", "heal", "3")
        eventually(lambda: ready(NODES[2]) == "True")

    def test_node_reboot_keeps_data_detaches_own_loop_devices_and_changes_boot_id(self, tmp_path: Path) -> None:
        earlier = boot_id(NODES[1])
        box(
            "node",
            "exec",
            "2",
            "--",
            "sh",
            "-c",
            "echo kept > /var/lib/curve/kept; truncate -s 64M /var/lib/curve/disk",
        )
        box("node", "exec", "2", "--", "losetup", "--find", "/var/lib/curve/disk")
        stranger = tmp_path / "stranger"
        stranger.write_bytes(bytes(1 << 20))
        own = run(["losetup", "--find", "--show", stranger]).strip()
        try:
            box("node", "stop", "2")
            status = (DATA / NODES[1] / "curve/disk").stat()
            assert not [
                each for each in loop_devices.attached() if (each.device, each.inode) == (status.st_dev, status.st_ino)
            ]
            assert run(["losetup", "--noheadings", "--output", "BACK-FILE", own]).strip() == str(stranger)
        finally:
            run(["losetup", "--detach", own])
        assert "off" in box("status")
        box("node", "start", "2")
        assert box("node", "exec", "2", "--", "cat", "/var/lib/curve/kept") == "kept\n"
        eventually(lambda: boot_id(NODES[1]) != earlier and ready(NODES[1]) == "True")

    def test_node_starts_while_its_former_network_namespace_is_still_in_use(self) -> None:
        earlier = boot_id(NODES[1])
        with (network.NAMESPACES / NODES[1]).open():
            box("node", "stop", "2")
            box("node", "start", "2")
        eventually(lambda: boot_id(NODES[1]) != earlier and ready(NODES[1]) == "True")

    def test_node_reboot_changes_no_mac_address(self) -> None:
        def mac_addresses() -> list[str]:
            interfaces = [(NAME, network.BRIDGE), *((node, "eth0") for node in NODES)]
            links = [json.loads(run(["ip", "-n", where, "-j", "link", "show", name])) for where, name in interfaces]
            return [link["address"] for (link,) in links]

        earlier = mac_addresses()
        boot = boot_id(NODES[1])
        box("node", "stop", "2")
        box("node", "start", "2")
        assert mac_addresses() == earlier
        # An address that the bridge took from a port would change only if that port belonged to the restarted node.
        assert earlier[0] == "02:00:0a:e8:00:01"
        eventually(lambda: boot_id(NODES[1]) != boot and ready(NODES[1]) == "True")

    def test_killed_kubelet_is_restarted(self) -> None:
        count = "ps -eo args | grep -c '[/]kubelet --config'"
        box(
            "node", "exec", "1", "--", "sh", "-c", "kill -9 $(ps -eo pid,args | awk '/[/]kubelet --config/ {print $1}')"
        )
        eventually(lambda: box("node", "exec", "1", "--", "sh", "-c", f"{count} || true").strip() == "1")
        eventually(lambda: ready(NODES[0]) == "True")


class TestDown:
    def test_down_leaves_no_host_resources(self, up: None, before: Traces) -> None:
        box("down")
        assert_clean(before)
        # A second teardown must succeed as well.
        box("down")

    def test_down_leaves_no_host_resources_after_supervisor_is_killed(self, before: Traces) -> None:
        box("up", "--bare")
        box(
            "node",
            "exec",
            "1",
            "--",
            "sh",
            "-c",
            "truncate -s 64M /var/lib/curve/disk; losetup --find /var/lib/curve/disk",
        )
        supervisor, _ = json.loads((RUNTIME / "state.json").read_text())["supervisor"]
        os.kill(supervisor, signal.SIGKILL)
        box("down")
        assert_clean(before)

    @pytest.mark.parametrize("moment", ["state.json", "control.sock", f"netns/{NODES[2]}"])
    def test_down_leaves_no_host_resources_after_startup_is_killed(self, before: Traces, moment: str) -> None:
        seen = Path("/run") / moment if moment.startswith("netns") else RUNTIME / moment
        command = [sys.executable, "-m", "e2e.testcluster", "up", "--bare"]
        environment = {**os.environ, "CURVE_BOX_NAME": NAME}
        with subprocess.Popen(command, cwd=REPOSITORY, env=environment, stderr=subprocess.DEVNULL) as process:
            try:
                eventually(lambda: seen.exists() or process.poll() is not None)
            finally:
                process.kill()
        assert process.returncode == -signal.SIGKILL, "it was done before it could be killed"
        box("down")
        assert_clean(before)
