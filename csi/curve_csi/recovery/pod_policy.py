"""Decide what happens to the pods of a lost node, a dead mount or a broken volume. This module performs no I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

from curve_csi.block import volume_id as block_id
from curve_csi.fs import volume_id as fs_id
from curve_kube.objects.meta import Manifest
from curve_storage.errors import CurveError
from curve_storage.model.pool_names import is_local_pool

UNREACHABLE = "node.kubernetes.io/unreachable"
_NODE_LOCAL_VOLUME_TYPES = frozenset(
    {"name", "configMap", "secret", "projected", "downwardAPI", "emptyDir", "hostPath", "image", "gitRepo", "csi"}
)
"""Volume types that a replacement pod on another node does not share with the old pod. `csi` is an inline volume."""
_CLAIMS = frozenset({"persistentVolumeClaim", "ephemeral"})


@dataclass(frozen=True)
class Pod:
    """The properties of a pod that matter for recovery.

    Attributes:
        volumes: The MDS IDs of the block volumes that it uses.
        filesystems: The names of the Curve file systems that it uses.
        has_owner: Whether a controller would recreate it.
        mounted: Whether its kubelet has mounted all its volumes.
        terminating: Whether it is being deleted.
        stay_reason: Why it must not be moved off a lost node, or '' if it may be moved.
        job: Whether a Job owns it.
    """

    namespace: str
    name: str
    uid: str
    volumes: frozenset[int] = frozenset()
    filesystems: frozenset[str] = frozenset()
    has_owner: bool = True
    mounted: bool = True
    terminating: bool = False
    stay_reason: str = ""
    job: bool = False


@dataclass(frozen=True)
class Plan:
    """The recovery actions for one lost node.

    Attributes:
        volumes: The block volumes to fence.
        filesystems: The file systems whose mounts are fenced.
        moved: The pods to force-delete.
        recreated: The pods that cannot be moved but lose their mount, and are therefore deleted gracefully.
        left: The pods that are not moved, each with the reason.
    """

    volumes: frozenset[int]
    filesystems: frozenset[str]
    moved: tuple[Pod, ...]
    recreated: tuple[Pod, ...]
    left: tuple[tuple[Pod, str], ...]


def claims(pod: Manifest, *, only_used: bool = False) -> list[str]:
    """Return the names of a pod's PVCs.

    With `only_used`, PVCs that no container uses are omitted. Kubernetes attaches those too, but the kubelet never
    mounts them.
    """
    used = {
        use["name"]
        for kind in ("initContainers", "containers")
        for container in pod["spec"].get(kind) or []
        for use in [*(container.get("volumeMounts") or []), *(container.get("volumeDevices") or [])]
    }
    return [
        each["persistentVolumeClaim"]["claimName"]
        if "persistentVolumeClaim" in each
        else f"{pod['metadata']['name']}-{each['name']}"
        for each in pod["spec"].get("volumes") or []
        if _CLAIMS & each.keys() and (each["name"] in used or not only_used)
    ]


def summarize_pod(
    pod: Manifest, volumes: Iterable[Manifest | None], drivers: Mapping[str, str], cluster: str
) -> Pod | None:
    """Summarize a pod manifest, or return None if the pod has terminated or uses no Curve volume.

    Args:
        pod: The manifest of the pod.
        volumes: The PersistentVolume of each of its PVCs, or None for an unbound PVC.
        drivers: The name of each driver, by kind.
        cluster: The ID of the storage cluster.
    """
    metadata = pod["metadata"]
    status = pod.get("status", {})
    numbers = set()
    names = set()
    pools = set()
    foreign = [
        each["name"] for each in pod["spec"].get("volumes") or [] if each.keys() - _NODE_LOCAL_VOLUME_TYPES - _CLAIMS
    ]
    # A replacement pod gets new ephemeral volumes, so a local one does not tie it to the node.
    ephemeral = {
        f"{metadata['name']}-{each['name']}" for each in pod["spec"].get("volumes") or [] if "ephemeral" in each
    }
    for volume in volumes:
        spec = (volume or {}).get("spec", {})
        source = spec.get("csi", {"driver": ""})
        with suppress(CurveError):
            if source["driver"] == drivers.get("block"):
                if (block := block_id.parse(source["volumeHandle"])).cluster == cluster:
                    numbers.add(block.number)
                    if spec.get("claimRef", {}).get("name") not in ephemeral:
                        pools.add(block.pool)
                    continue
            elif source["driver"] == drivers.get("fs"):
                names.add(fs_id.parse(source["volumeHandle"]).filesystem)
                continue
        foreign.append(volume["metadata"]["name"] if volume else "of an unbound PVC")
    if not (numbers or names) or status.get("phase") in ("Succeeded", "Failed"):
        return None
    owner = next((each["kind"] for each in metadata.get("ownerReferences") or [] if each.get("controller")), "")
    terminating = "deletionTimestamp" in metadata
    # The kubelet creates the sandbox only after all volumes are mounted.
    sandbox = [each["status"] for each in status.get("conditions") or [] if each["type"] == "PodReadyToStartContainers"]
    return Pod(
        metadata["namespace"],
        metadata["name"],
        metadata["uid"],
        frozenset(numbers),
        frozenset(names),
        has_owner=bool(owner),
        mounted=sandbox == ["True"] if sandbox else status.get("phase") == "Running",
        terminating=terminating,
        stay_reason=_find_stay_reason(pod, owner, terminating, foreign, pools),
        job=owner == "Job",
    )


def _find_stay_reason(
    pod: Manifest, owner: str, terminating: bool, foreign: Sequence[str], pools: Iterable[str]
) -> str:
    if local_pool := min(filter(is_local_pool, pools), default=""):
        return (
            "the only copy of its local volume is on that node, so the pod waits for it. If the node will not return, "
            f"run `curve pool abandon {local_pool}`, and delete the Node and the pod's local PVCs"
        )
    if foreign:
        return f"the pod's volume {foreign[0]} is not a Curve volume, and cannot be fenced"
    if owner in ("DaemonSet", "Node"):
        return "the pod belongs to this node (DaemonSet or static pod)"
    if terminating:
        return ""
    if not owner:
        return "the pod has no owner that would recreate it; delete it to release its volumes"
    matching = [
        each
        for each in pod["spec"].get("tolerations") or []
        if each.get("effect", "") in ("", "NoExecute") and each.get("key", "") in ("", UNREACHABLE)
    ]
    # Kubernetes also uses the first matching toleration.
    if matching and matching[0].get("tolerationSeconds") is None:
        return f"the pod tolerates {UNREACHABLE} indefinitely; delete it to release its volumes"
    return ""


def plan(pods: Sequence[Pod], volumes: Collection[int], filesystems: Collection[str]) -> Plan:
    """Decide which volumes and file systems of a lost node to fence, and which of its pods to delete.

    Nothing is fenced if only unmovable pods use it, so those pods continue when the node returns. However, all pods of
    a node share one mount of each file system, so an unmovable pod loses its mount if a movable one uses that file
    system too.
    """
    reasons = {pod: pod.stay_reason for pod in pods if pod.stay_reason}
    while True:
        kept = {number for pod in reasons for number in pod.volumes}
        tied = [pod for pod in pods if pod not in reasons and pod.volumes & kept]
        if not tied:
            break
        reasons |= dict.fromkeys(tied, "the pod shares a volume with a pod that cannot be moved")
    moved = tuple(pod for pod in pods if pod not in reasons)
    unneeded = set(filesystems) - {name for pod in reasons for name in pod.filesystems}
    fenced = frozenset(unneeded | {name for pod in moved for name in pod.filesystems if name in filesystems})
    renewed = tuple(pod for pod in reasons if pod.filesystems & fenced and pod.has_owner and not pod.terminating)
    return Plan(frozenset(volumes) - kept, fenced, moved, renewed, tuple(reasons.items()))


def exclude_unfenced(original: Plan, volumes: Collection[int], filesystems: Collection[str]) -> Plan:
    """Remove from a lost node's recovery plan the volumes and file systems that could not be fenced.

    The pods that use them are not moved yet, and keep all their other volumes.
    """
    waiting = [pod for pod in original.moved if pod.volumes & {*volumes} or pod.filesystems & {*filesystems}]
    return Plan(
        original.volumes.difference(volumes, *(pod.volumes for pod in waiting)),
        original.filesystems.difference(filesystems, *(pod.filesystems for pod in waiting)),
        tuple(pod for pod in original.moved if pod not in waiting),
        tuple(pod for pod in original.recreated if pod.filesystems & original.filesystems.difference(filesystems)),
        original.left,
    )


def exclude_undeleted(original: Plan, undeleted: Collection[Pod]) -> Plan:
    """Remove from a lost node's recovery plan the pods that could not be deleted, and everything that they use."""
    reason = "Kubernetes refused to delete the pod: see the log of the CSI controller"
    return Plan(
        original.volumes.difference(*(pod.volumes for pod in undeleted)),
        original.filesystems.difference(*(pod.filesystems for pod in undeleted)),
        tuple(pod for pod in original.moved if pod not in undeleted),
        tuple(pod for pod in original.recreated if pod not in undeleted),
        (*original.left, *((pod, reason) for pod in original.moved if pod in undeleted)),
    )


def with_dead_mounts(pods: Iterable[Pod], unopened: Collection[int], filesystems: Collection[str]) -> list[Pod]:
    """Return the pods whose kubelet has mounted something that the MDS considers fenced or released.

    Args:
        pods: The pods of one node. They must have been listed before the other two arguments were fetched.
        unopened: The node's volumes that have not been opened in their current epoch.
        filesystems: All file systems that the MDS lists as mounted on the node.
    """
    return [
        pod
        for pod in pods
        if pod.mounted
        and not pod.terminating
        and (any(each in unopened for each in pod.volumes) or any(each not in filesystems for each in pod.filesystems))
    ]


def using(pods: Iterable[Pod], volume: int) -> list[Pod]:
    """Return the pods that have a block volume mounted and are not being deleted."""
    return [pod for pod in pods if volume in pod.volumes and pod.mounted and not pod.terminating]


def find_restart_obstacle(users: Iterable[Pod]) -> str:
    """Return why the pods of a broken volume must not be deleted, or '' if they may be.

    The volume is mounted again only when all of them are gone, so one pod that has to stay would leave the replacements
    of the others unable to start.
    """
    return next((f"pod {pod.name} has no owner that would recreate it" for pod in users if not pod.has_owner), "")
