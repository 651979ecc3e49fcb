"""Tests for the decisions of node recovery: which kubelets stopped, which pods move and which mounts are dead."""

from collections.abc import Collection
from typing import Any

import pytest

from curve_csi.options import parse
from curve_csi.recovery import pod_policy
from curve_csi.recovery.kubelet_leases import KubeletMonitor
from curve_csi.recovery.pod_policy import Pod
from curve_kube.objects import pods as kubernetes
from curve_kube.objects.core import Lease
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.meta import ObjectMeta
from curve_kube.objects.storage import PersistentVolume
from curve_storage.errors import ConfigError

DRIVERS = {"block": "block.test", "fs": "fs.test"}
FOR_A_WHILE = {"key": pod_policy.UNREACHABLE, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 300}


def watch(kubelets: KubeletMonitor, seconds: range, nodes: int, stopped: Collection[int]) -> None:
    for now in seconds:
        versions = ["0" if n in stopped else str(1 + now // 10) for n in range(nodes)]
        leases = [Lease(ObjectMeta(name=f"n{n}", resource_version=version)) for n, version in enumerate(versions)]
        kubelets.observe(leases, now)


@pytest.mark.parametrize(
    ("nodes", "stopped", "trusted"), [(2, 1, True), (3, 1, True), (3, 2, False), (9, 3, True), (10, 5, False)]
)
def test_recovery_is_suspended_when_too_many_kubelets_stop(nodes: int, stopped: int, trusted: bool) -> None:
    kubelets = KubeletMonitor(cooldown=30)
    watch(kubelets, range(20), nodes, range(stopped))
    assert not kubelets.has_stopped("n0")
    watch(kubelets, range(20, 21), nodes, range(stopped))
    assert kubelets.has_stopped("n0") and not kubelets.has_stopped(f"n{nodes - 1}")
    assert (kubelets.is_trustworthy, kubelets.is_mass_outage) == (trusted, not trusted)


@pytest.mark.parametrize("phases", [(1, 9, 10), (1, 10), (1, 9, 9, 10)])
def test_no_kubelet_is_judged_while_the_leases_of_a_mass_outage_expire_one_by_one(phases: tuple[int, ...]) -> None:
    """Each kubelet renews at its own second of ten. All are cut off at 50, and fencing is possible from 68."""
    kubelets = KubeletMonitor(cooldown=20)
    for now in range(90):
        versions = [str((min(now, 50) - phase) // 10) for phase in phases]
        leases = [Lease(ObjectMeta(name=f"n{n}", resource_version=version)) for n, version in enumerate(versions)]
        kubelets.observe(leases, now)
        if 20 <= now <= 50:
            assert kubelets.is_trustworthy
        if now >= 68:
            assert kubelets.has_stopped("n0") and not kubelets.is_trustworthy


def test_api_server_outage_does_not_count_as_kubelet_silence() -> None:
    kubelets = KubeletMonitor(cooldown=30)
    watch(kubelets, range(15), 3, {0})
    watch(kubelets, range(100, 105), 3, {0})
    assert not kubelets.has_stopped("n0") and not kubelets.is_trustworthy


def test_nodes_get_grace_period_after_partition_heals() -> None:
    kubelets = KubeletMonitor(cooldown=30)
    watch(kubelets, range(60), 5, range(5))
    watch(kubelets, range(60, 88), 5, {0})
    assert not kubelets.is_trustworthy
    watch(kubelets, range(88, 91), 5, {0})
    assert kubelets.is_trustworthy and kubelets.has_stopped("n0")


def volume(driver: str, handle: str) -> dict[str, Any]:
    return {"metadata": {"name": "pv"}, "spec": {"csi": {"driver": driver, "volumeHandle": handle}}}


BLOCK = volume("block.test", "1.c.default.a")
SHARED = volume("fs.test", "1.c/shared/tree")
SCRATCH = volume("block.test", "1.c.local@n1.b")
SCRATCH["spec"]["claimRef"] = {"name": "p-scratch"}


def read(*volumes: Any, owner: str = "StatefulSet", ending: bool = False, status: Any = None, **spec: Any) -> Any:
    metadata: dict[str, Any] = {"namespace": "default", "name": "p", "uid": "u"}
    metadata |= {"ownerReferences": [{"kind": owner, "controller": True}]} if owner else {}
    metadata |= {"deletionTimestamp": "then"} if ending else {}
    spec = {"tolerations": [FOR_A_WHILE], "volumes": [{"name": "token", "projected": {}}], **spec}
    if "inline" in spec:
        spec["volumes"] = [spec.pop("inline")]
    pod = {"metadata": metadata, "spec": spec, "status": status or {"phase": "Running"}}
    decoded = [each and from_manifest(PersistentVolume, each) for each in volumes]
    return pod_policy.summarize_pod(from_manifest(kubernetes.Pod, pod), decoded, DRIVERS, "c")


@pytest.mark.parametrize(
    ("pod", "stays"),
    [
        (read(BLOCK, SHARED), ""),
        (read(BLOCK, owner="StrimziPodSet"), ""),
        (read(BLOCK, volume("block.test", "1.c.local@n1.b"), ending=True), "curve rescue n1"),
        (read(BLOCK, SCRATCH, inline={"name": "scratch", "ephemeral": {}}), ""),
        (read(BLOCK, SCRATCH, inline={"name": "other", "ephemeral": {}}), "its local volume"),
        (read(BLOCK, owner=""), "no owner"),
        (read(BLOCK, owner="", ending=True), ""),
        (read(SHARED, owner="DaemonSet", ending=True), "belongs to this node"),
        (read(BLOCK, tolerations=[{"operator": "Exists"}]), "indefinitely"),
        (read(BLOCK, tolerations=[{"operator": "Exists"}], ending=True), ""),
        (read(BLOCK, tolerations=[{"operator": "Exists", "effect": "NoSchedule"}, {"key": "gpu"}]), ""),
        (read(BLOCK, volume("other", "x"), ending=True), "cannot be fenced"),
        (read(BLOCK, volume("block.test", "1.another.default.b")), "cannot be fenced"),
        (read(BLOCK, {"metadata": {"name": "pv"}, "spec": {"local": {}}}), "cannot be fenced"),
        (read(BLOCK, None), "cannot be fenced"),
        (read(BLOCK, inline={"name": "export", "nfs": {}}), "export"),
        (read(BLOCK, inline={"name": "time", "hostPath": {}}), ""),
    ],
)
def test_pod_that_cannot_fail_over_gets_a_reason_to_stay(pod: Pod, stays: str) -> None:
    assert stays in pod.stay_reason and bool(stays) == bool(pod.stay_reason)


def test_finished_pods_and_pods_without_curve_volumes_are_ignored() -> None:
    assert read() is read(volume("other", "x")) is read(BLOCK, status={"phase": "Succeeded"}) is None


def pod(name: str, volumes: Collection[int] = (), filesystems: Collection[str] = (), **more: Any) -> Pod:
    return Pod("default", name, name, frozenset(volumes), frozenset(filesystems), **more)


def test_volumes_used_only_by_unmovable_pods_are_not_fenced() -> None:
    moving = pod("db", [1], ["shared"])
    agent = pod("agent", [], ["shared"], stay_reason="daemon")
    bare = pod("bare", [2], ["own"], has_owner=False, stay_reason="bare")
    tied = pod("tied", [2, 3])
    plan = pod_policy.plan([moving, agent, bare, tied], {1, 2, 3, 4}, {"shared", "own", "unused"})
    assert (plan.volumes, plan.filesystems) == ({1, 4}, {"shared", "unused"})
    assert (plan.moved, plan.recreated) == ((moving,), (agent,))
    assert [each for each, _ in plan.left] == [agent, bare, tied]


def test_failed_fence_blocks_only_pods_that_use_it() -> None:
    db = pod("db", [1])
    both = pod("both", [2], ["shared"])
    web = pod("web", [3], ["other"])
    wanted = pod_policy.plan([db, both, web], {1, 2, 3}, {"shared", "other"})
    assert pod_policy.exclude_unfenced(wanted, [], []) == wanted
    rest = pod_policy.exclude_unfenced(wanted, [3], ["shared"])
    assert (rest.moved, rest.volumes, rest.filesystems) == ((db,), {1}, set())


def test_mount_is_dead_when_running_pod_uses_it_but_mds_has_revoked_it() -> None:
    dead = [pod("fenced", [1]), pod("released", [], ["gone"])]
    others = [pod("well", [2], ["shared"]), pod("starting", [1], mounted=False), pod("ending", [1], terminating=True)]
    assert pod_policy.with_dead_mounts(dead + others, {1}, {"shared": 0.0}) == dead
    rebooted = {"phase": "Running", "conditions": [{"type": "PodReadyToStartContainers", "status": "False"}]}
    assert read(BLOCK).mounted and not read(BLOCK, status=rebooted).mounted


@pytest.mark.parametrize("wrong", ["--recover=disk=x", "--recover=block", "--node-loss-after=30"])
def test_invalid_recovery_options_are_rejected(wrong: str) -> None:
    with pytest.raises(ConfigError):
        parse(["controller", "--endpoint=unix:///s", "--client=c", wrong])
