"""Test the operator on the test cluster: failover, deletion protection, data retention and invalid specs.

The tests share one small CurveCluster. They depend on their order, but each can also run alone.
"""

import os
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from e2e.smoke.faults import container_processes, kill_main
from e2e.tests.small_cluster import NAMESPACE, SmallCluster, active_operator
from testkit.installation.install import NAMESPACE as OPERATOR_NAMESPACE
from testkit.installation.install import Installation
from testkit.testcluster.cluster import KubeCluster
from testkit.testcluster.command import CommandFailed
from testkit.testcluster.progress import Progress

pytestmark = [
    pytest.mark.box,
    pytest.mark.timeout(900),
    pytest.mark.slow,
]


@pytest.fixture(scope="module")
def operator(box: KubeCluster) -> Iterator[None]:
    """Install two operators that also watch the test namespace, and restore the previous state afterwards."""
    made = Installation(box, Progress())
    was_there = made.exists()
    box.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}})
    made.install_operator(NAMESPACE, replicas=2)
    box.wait("the operator's pods are the new ones", lambda: rolled_out(box), 180)
    yield
    if was_there:
        made.install_operator()
        box.wait("the operator's pods are as before", lambda: rolled_out(box), 180)
    else:
        made.uninstall()
    box.kubectl("delete", "namespace", NAMESPACE, "--ignore-not-found", "--timeout=120s", timeout=150)


def rolled_out(box: KubeCluster) -> bool:
    """Return whether all operator pods run the current template, including terminating ones that may hold the Lease."""
    pods = box.get("pods", "-n", OPERATOR_NAMESPACE, "-l", "app.kubernetes.io/name=curve-operator")["items"]
    wanted = box.get("deployment", "curve-operator", "-n", OPERATOR_NAMESPACE)["spec"]
    arguments = [pod["spec"]["containers"][0]["args"] for pod in pods]
    same = arguments == [wanted["template"]["spec"]["containers"][0]["args"]] * wanted["replicas"]
    return same and active_operator(box) in [pod["metadata"]["name"] for pod in pods]


@pytest.fixture(scope="module")
def small(box: KubeCluster, operator: None) -> Iterator[SmallCluster]:
    cluster = SmallCluster(box, "small")
    cluster.remove()
    yield cluster
    cluster.remove()


def create_cluster_with_volume(small: SmallCluster) -> None:
    """Create the cluster, wait until it is healthy, and write data to a new volume."""
    small.create()
    small.await_healthy()
    small.run("curve", "volume", "create", "/kept", "--size", "1Gi")
    assert small.transfer("write", "/kept") == "same"


@contextmanager
def without_policy(box: KubeCluster) -> Iterator[None]:
    """Temporarily remove the admission policy, so that only the operator protects clusters from deletion."""
    kind = "validatingadmissionpolicybinding"
    name = f"{OPERATOR_NAMESPACE}-curve-deletion"
    binding = box.get(kind, name)
    box.kubectl("delete", kind, name)
    try:
        yield
    finally:
        kept = {key: binding["metadata"][key] for key in ("name", "labels", "annotations")}
        box.apply({**binding, "metadata": kept})


def deleted(small: SmallCluster) -> bool:
    """Request deletion, and return False if the API server still enforces the admission policy."""
    try:
        small.delete()
    except CommandFailed:
        return False
    return True


def is_deletion_blocked(small: SmallCluster) -> bool:
    return small.condition("DeletionBlocked").get("status") == "True"


def restarts(box: KubeCluster, pod: str) -> int:
    return int(box.get("pod", pod, "-n", OPERATOR_NAMESPACE)["status"]["containerStatuses"][0]["restartCount"])


def test_standby_operator_takes_over_when_leader_is_frozen(box: KubeCluster, small: SmallCluster) -> None:
    """The leader is frozen while it creates a cluster. When it resumes, it must notice the lost Lease and exit."""
    box.wait("an active operator", lambda: active_operator(box), 120)
    first = active_operator(box)
    before = restarts(box, first)
    stopped = container_processes(box, first)[0]
    small.create()
    box.wait("the creation has begun", small.workloads, 60, every=0.1)
    os.kill(stopped.pid, signal.SIGSTOP)
    began = time.monotonic()
    try:
        box.wait("the other operator leads", lambda: active_operator(box) not in ("", first), 60)
        print(f"the second operator led {time.monotonic() - began:.1f} s after the first stood still")
        second = active_operator(box)
    finally:
        # Resume it before its liveness probe fails, so that only the lost Lease can explain its exit.
        os.kill(stopped.pid, signal.SIGCONT)
    box.wait("the first operator has ended", lambda: restarts(box, first) > before, 120)
    small.await_healthy()
    assert active_operator(box) == second


def test_deleting_cluster_with_volumes_is_blocked_with_remedy_and_io_continues(
    box: KubeCluster, small: SmallCluster
) -> None:
    create_cluster_with_volume(small)
    with without_policy(box):
        box.wait("deletion is asked for", lambda: deleted(small), 30)
    box.wait("deletion is refused", lambda: is_deletion_blocked(small), 60)
    text = small.condition("DeletionBlocked")["message"]
    assert "1 volume(s) exist: /kept" in text and "kubectl annotate curvecluster small" in text, text
    box.wait("an event says so", lambda: any("Warning DeletionBlocked:" in each for each in small.events()), 30)
    kill_main(box, active_operator(box))
    assert small.transfer("compare", "/kept") == "same"
    assert all(replicas == 1 for replicas in small.workloads().values())


def test_recreated_cluster_adopts_data_of_deleted_cluster_with_same_name(box: KubeCluster, small: SmallCluster) -> None:
    """This continues the previous test: the operator that blocked the deletion was killed, and its successor acts."""
    # The previous test has not run, so create its state.
    if not is_deletion_blocked(small):
        create_cluster_with_volume(small)
    identity = small.status()["clusterId"]
    small.patch({"metadata": {"annotations": {"operator.curve.io/confirm-deletion": small.name}}})
    small.delete()
    small.await_gone()
    assert (small.disk / ".curve-cluster").exists() and (small.disk / "store").exists()
    small.create()
    box.wait("the cluster waits for a choice", lambda: identity in small.condition("EarlierData").get("message", ""))
    assert not small.workloads()
    small.patch({"spec": {"earlierData": {"adopt": identity}}})
    small.await_healthy()
    assert small.status()["clusterId"] == identity
    assert small.transfer("compare", "/kept") == "same"


def test_confirmed_cleanup_completes_after_operator_is_killed(box: KubeCluster, small: SmallCluster) -> None:
    # The cluster already exists unless this test runs alone.
    small.create()
    small.await_healthy()
    assert any(small.disk.iterdir())
    small.patch({"spec": {"cleanupConfirm": "Confirm"}})
    small.delete()
    box.wait("the teardown has begun", lambda: 0 in small.workloads().values(), 60, every=0.1)
    kill_main(box, active_operator(box))
    assert small.resource()["metadata"]["finalizers"], "killed too late: the deletion was over"
    small.await_gone()
    assert list(small.disk.iterdir()) == []
    assert [each for each in (small.directory / "daemons").rglob("*") if each.is_file()] == []


def test_nonempty_disk_directory_and_unreachable_etcd_are_reported_with_remedies(
    box: KubeCluster, operator: None
) -> None:
    """The foreign files in the directory must survive, even when the cluster is wiped."""
    cluster = SmallCluster(box, "bad", etcd={"endpoints": ["10.255.255.1:2379"]})
    cluster.disk.mkdir(parents=True)
    photos = cluster.disk / "photos"
    photos.write_text("of last summer")
    try:
        cluster.create()
        box.wait(
            "the directory is refused",
            lambda: any("photos" in disk.get("message", "") for disk in cluster.status().get("disks", [])),
            120,
        )
        refusal = cluster.status()["disks"][0]["message"]
        assert cluster.node in refusal and "Name an empty directory in spec.storage" in refusal, refusal
        box.wait("etcd is named", lambda: "10.255.255.1:2379" in cluster.condition("MdsReady").get("message", ""), 180)
        assert "start it or correct spec.etcd.endpoints" in cluster.condition("MdsReady")["message"]
        print(f"refused: {refusal}\n{cluster.condition('MdsReady')['message']}")
    finally:
        cluster.remove()
    assert photos.read_text() == "of last summer"
    photos.unlink()
