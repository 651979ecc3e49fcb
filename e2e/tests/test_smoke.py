"""Test block volumes on the test cluster: provisioning, process kills under load, expansion and node loss."""

import json
import os
import signal
import time
from typing import Any

import pytest

from e2e.smoke import block_volume
from e2e.smoke.faults import VerifiedLoad, container_processes, data_processes, kill_main, pod_name, pods
from testkit.installation.install import NAMESPACE, XFS_CLASS, Installation
from testkit.installation.workload import Workload, claim, late_binding_class, pod, sync_pods
from testkit.testcluster.cluster import KubeCluster
from testkit.testcluster.command import CommandFailed
from testkit.testcluster.progress import Progress

pytestmark = [pytest.mark.box, pytest.mark.timeout(900)]
LOAD_SECONDS = 25
BURST = 20


@pytest.fixture
def work(box: KubeCluster, installation: Installation) -> Workload:
    return Workload(box)


def settle(box: KubeCluster, installation: Installation) -> None:
    box.wait("cluster healthy again", installation.healthy, 180)
    box.wait("driver ready again", installation.driver_ready, 180)


def test_block_volume_written_on_one_node_is_readable_on_another(box: KubeCluster, installation: Installation) -> None:
    result = block_volume.run(box, Progress())
    assert result.written == result.read
    print(f"claim bound after {result.bound:.1f} s, pod with a new volume ready after {result.ready:.1f} s")


def test_container_image_contains_compiled_data_path(box: KubeCluster, installation: Installation) -> None:
    where = "import curve_storage.block.chunkserver.copyset.state_machine as module; print(module.__file__)"
    name = pod_name(pods(box, "chunkserver")[0])
    assert box.kubectl("exec", name, "-n", NAMESPACE, "--", "python3", "-c", where).strip().endswith(".so")


def _claim(volume: dict[str, Any]) -> str:
    return str(volume["spec"].get("claimRef", {}).get("name", ""))


def test_burst_of_pvcs_is_bound_to_distinct_volumes(box: KubeCluster, work: Workload) -> None:
    """Binding times are printed but not asserted, because the machine may be busy."""
    names = [f"burst-{number}" for number in range(BURST)]
    started = time.monotonic()
    box.apply(*(claim(name) for name in names), server_side=False)
    applied = time.monotonic() - started
    bound: dict[str, float] = {}

    def all_bound() -> bool:
        for item in box.get("pvc", "-n", "default")["items"]:
            name = item["metadata"]["name"]
            if item["status"].get("phase") == "Bound" and name in names:
                bound.setdefault(name, time.monotonic() - started)
        return len(bound) == BURST

    try:
        box.wait("all claims bound", all_bound, 240)
        times = sorted(bound.values())
        print(
            f"burst of {BURST} claims, applied in {applied:.1f} s: first bound after {times[0]:.1f} s, half after "
            f"{times[BURST // 2]:.1f} s, all bound after {times[-1]:.1f} s"
        )
        made = [item["spec"] for item in box.get("pv")["items"] if _claim(item) in names]
        assert len({spec["csi"]["volumeHandle"] for spec in made}) == BURST, "claims share a volume"
    finally:
        work.delete(*(f"pvc/{name}" for name in names))


def test_tiny_pvc_gets_its_size_and_oversized_pvc_fails_with_event(box: KubeCluster, work: Workload) -> None:
    box.apply(claim("tiny", "100Mi"), claim("huge", "500Ti"))
    try:
        box.wait("tiny claim bound", lambda: work.bound("tiny"), 60)
        assert box.get("pvc", "tiny", "-n", "default")["status"]["capacity"]["storage"] == "100Mi"

        def told() -> list[str]:
            items = box.get("events", "-n", "default", "--field-selector", "involvedObject.name=huge")["items"]
            return [item["message"] for item in items if item["reason"] == "ProvisioningFailed"]

        box.wait("an event about the huge claim", told, 60)
        assert "500 TiB" in told()[0], told()
        print(told()[0])
        assert not work.bound("huge")
    finally:
        work.delete("pvc/tiny", "pvc/huge")


FAULTS = ("chunkserver", "mds", "csi-node", "volumehost", "data-process")


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_killing_component_under_load_causes_no_io_error_or_corruption(
    box: KubeCluster, installation: Installation, fault: str
) -> None:
    settle(box, installation)
    node = box.nodes()[1].name
    load = VerifiedLoad(box, f"load-{fault}", node, LOAD_SECONDS)
    try:
        load.await_writing()
        if fault == "chunkserver":
            victim = kill_main(box, pod_name(pods(box, "chunkserver")[0]))
        elif fault == "mds":
            leader = installation.cluster()["status"]["mdsLeader"]
            named = [item for item in pods(box, "mds") if pod_name(item) in leader or leader in pod_name(item)]
            victim = kill_main(box, pod_name(named[0]))
        elif fault == "csi-node":
            victim = kill_main(box, pod_name(pods(box, "node", node)[0]))
        elif fault == "volumehost":
            victim = kill_main(box, pod_name(pods(box, "volumehost", node)[0]))
        else:
            host = pod_name(pods(box, "volumehost", node)[0])
            serving = data_processes(box, host)
            assert serving, container_processes(box, host)
            for victim in serving:
                os.kill(victim.pid, signal.SIGKILL)
        stall = load.result()
        print(f"kill -9 of {fault} (pid {victim.pid}): no I/O error, data verified, longest request {stall:.2f} s")
    finally:
        load.remove()


def test_mounted_xfs_volume_expands_online(box: KubeCluster, work: Workload) -> None:
    # Use XFS, because ext4 grows online only on nodes that grant CAP_SYS_RESOURCE. Elsewhere it grows at the next
    # staging.
    box.apply(claim("grow", storage_class=XFS_CLASS), pod("grow", "grow", "sleep 600"))
    try:
        box.wait("pod ready", lambda: work.ready("grow"), 180)
        before = int(work.run("grow", "stat", "-f", "-c", "%b", "/data"))
        box.kubectl(
            "patch", "pvc", "grow", "--type=merge", "-p", '{"spec":{"resources":{"requests":{"storage":"2Gi"}}}}'
        )

        def has_grown() -> bool:
            sync_pods(box, "grow")
            return int(work.run("grow", "stat", "-f", "-c", "%b", "/data")) > 1.8 * before

        box.wait("file system grown", has_grown, every=1)
    finally:
        work.delete("pod/grow", "pvc/grow")


@pytest.mark.slow
def test_zone_label_added_to_node_becomes_usable_in_volume_topology(
    box: KubeCluster, installation: Installation, work: Workload
) -> None:
    """The nodes start without zone labels, which is the case that all other tests cover."""
    node = box.nodes()[1].name
    label = "topology.kubernetes.io/zone"
    allowed = [{"matchLabelExpressions": [{"key": label, "values": ["attic"]}]}]
    zoned = late_binding_class("zoned", {"accessibility": "zone"}, allowedTopologies=allowed)

    def known() -> bool:
        drivers = box.get("csinode", node)["spec"].get("drivers") or []
        return any(label in (driver.get("topologyKeys") or []) for driver in drivers)

    assert not known()
    box.kubectl("label", "node", node, f"{label}=attic")
    try:
        # The plugin would notice the label within a minute. Restarting it makes that immediate.
        box.kubectl("delete", "pod", "-n", NAMESPACE, pod_name(pods(box, "node", node)[0]))
        box.wait("the driver knows the node's zone", known, 90)
        box.apply(zoned, claim("zoned", storage_class="zoned"), pod("zoned", "zoned", "hostname"))
        work.finish("zoned")
        assert box.get("pod", "zoned", "-n", "default")["spec"]["nodeName"] == node
        (volume,) = [item for item in box.get("pv")["items"] if _claim(item) == "zoned"]
        (term,) = volume["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"]
        assert term["matchExpressions"] == [{"key": label, "operator": "In", "values": ["attic"]}]
        box.kubectl("label", "node", node, f"{label}-")
        # At this point the driver still reports the removed zone.
        box.apply(claim("everywhere"))
        box.wait("claim bound without a zone", lambda: work.bound("everywhere"), 60)
    finally:
        work.delete("pod/zoned", "pvc/zoned", "pvc/everywhere")
        box.kubectl("delete", "storageclass", "zoned", "--ignore-not-found")
        box.kubectl("label", "node", node, f"{label}-")
        box.wait("the driver knows that the zone is gone", lambda: not known(), 90)


def await_log_message(box: KubeCluster, work: Workload, name: str, word: str, timeout: float) -> None:
    """Wait until a pod's log contains `word`, and fail if the pod fails its data check first."""
    said = ""

    def done() -> bool:
        nonlocal said
        said = work.logs(name)
        return word in said or work.phase(name) == "Failed"

    box.wait(f"pod {name} says {word!r}", done, timeout)
    assert word in said, f"the data differ from what was acknowledged: {said[-500:]}"


def test_raw_block_pvc_is_writable_and_rejects_writes_when_read_only(box: KubeCluster, work: Workload) -> None:
    script = (
        "dd if=/dev/urandom of=/tmp/x bs=1M count=4; dd if=/tmp/x of=/dev/data bs=1M oflag=direct; "
        "cmp -n 4194304 /tmp/x /dev/data; echo same; sleep 600"
    )
    box.apply(claim("raw", mode="ReadWriteOncePod", block=True), pod("raw", "raw", script, block=True))
    try:
        await_log_message(box, work, "raw", "same", 180)
        work.delete("pod/raw")
        # A read-only bind mount does not protect a device node. The container's device cgroup rule does.
        reader = pod("raw", "raw", "od -N1 /dev/data; ! dd if=/dev/zero of=/dev/data count=1", block=True)
        reader["spec"]["volumes"][0]["persistentVolumeClaim"]["readOnly"] = True
        box.apply(reader)
        assert "not permitted" in work.finish("raw")
    finally:
        work.delete("pod/raw", "pvc/raw")


def test_partitioned_node_is_fenced_and_pod_moves_with_its_volume(
    box: KubeCluster, installation: Installation, work: Workload
) -> None:
    """Failover must be automatic, late writes from the old node must be rejected, and that node must rejoin clean."""
    settle(box, installation)
    lost = box.nodes()[2]
    writer = (
        "cat /data/mark || true; while true; do echo $NODE > /data/new; sync /data/new; mv /data/new /data/mark; "
        "sync -f /data; echo written-on-$NODE; sleep 0.2; done"
    )
    spec = pod("moving", "moving", writer, restart="Always")["spec"]
    spec["containers"][0]["env"] = [{"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}]
    there = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [lost.name]}]}
    preferred = [{"weight": 100, "preference": there}]
    spec["affinity"] = {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": preferred}}
    labels = {"app": "moving"}
    stateful = {
        "apiVersion": "apps/v1",
        "kind": "StatefulSet",
        "metadata": {"name": "moving", "namespace": "default"},
        "spec": {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": spec}},
    }

    def said_elsewhere() -> list[str]:
        # Check the node first, because `kubectl logs` would hang for a pod on the partitioned node.
        try:
            node = box.get("pod", "moving-0")["spec"].get("nodeName", lost.name)
            lines = [] if node == lost.name else box.kubectl("logs", "moving-0").split()
        except CommandFailed:
            return []
        return lines if f"written-on-{node}" in lines else []

    box.apply(claim("moving"), stateful)
    try:
        box.wait("the pod is made", lambda: box.get("pods", "-l", "app=moving")["items"], 60)
        await_log_message(box, work, "moving-0", f"written-on-{lost.name}", 180)
        lost.partition()
        started = time.monotonic()
        try:
            box.wait("the pod writes on another node", said_elsewhere, 240, every=1.0)
            print(f"the pod wrote on another node {time.monotonic() - started:.1f} s after its node was cut off")
        finally:
            lost.heal()
        assert said_elsewhere()[0] == lost.name, "an acknowledged write is missing"
        assert box.get("events", "--field-selector=involvedObject.name=moving-0,reason=CurveNodeFenced")["items"]
        box.wait("node ready", lambda: _node_ready(box, lost.name), 180)
        # By the time the kubelet has stopped the old pod and detached the volume, the old data process has tried to
        # flush its pending writes.
        host = pod_name(pods(box, "volumehost", lost.name)[0])
        box.wait("volume detached from the lost node", lambda: not data_processes(box, host), 180)
        box.wait("no taint is left", lambda: not box.get("node", lost.name)["spec"].get("taints"), 60)
        new = box.get("pod", "moving-0")["spec"]["nodeName"]
        work.delete("statefulset/moving")
        box.wait("the writer has ended", lambda: not box.get("pods", "-l", "app=moving")["items"], 60)
        box.apply(pod("moving-check", "moving", "cat /data/mark", node=new))
        assert work.finish("moving-check").splitlines()[0] == new, "a late write was accepted"
    finally:
        work.delete("statefulset/moving", "pod/moving-check", "pvc/moving")


def _node_ready(box: KubeCluster, name: str) -> bool:
    conditions = box.get("node", name)["status"]["conditions"]
    return any(each["type"] == "Ready" and each["status"] == "True" for each in conditions)


def test_curvecluster_with_unknown_fields_is_rejected(box: KubeCluster, installation: Installation) -> None:
    cluster = installation.cluster()
    cluster["metadata"] = {"name": "bad", "namespace": NAMESPACE}
    cluster.pop("status", None)
    cluster["spec"]["nonsense"] = True
    with pytest.raises(CommandFailed, match="nonsense"):
        box.kubectl("create", "-f", "-", stdin=json.dumps(cluster))
    with pytest.raises(CommandFailed, match=r"(?i)invalid|unknown"):
        del cluster["spec"]["nonsense"]
        cluster["spec"]["etcd"] = {"replicas": 2}
        box.kubectl("create", "-f", "-", stdin=json.dumps(cluster))


def test_curvecluster_deletion_is_refused_while_volumes_exist(
    box: KubeCluster, installation: Installation, work: Workload
) -> None:
    """The count must exceed one, because the shared file system's object store always uses a volume."""
    box.apply(claim("kept"))
    box.wait("claim bound", lambda: work.bound("kept"), 60)
    box.wait("the cluster counts it", lambda: installation.cluster()["status"]["volumes"] > 1, 60)
    for cascade in ("background", "foreground"):
        with pytest.raises(CommandFailed, match=r"volume\(s\) exist.*confirm-deletion=curve"):
            box.kubectl("delete", "curvecluster", "curve", "-n", NAMESPACE, "--wait=false", f"--cascade={cascade}")
    assert "deletionTimestamp" not in installation.cluster()["metadata"]
    work.delete("pvc/kept")
