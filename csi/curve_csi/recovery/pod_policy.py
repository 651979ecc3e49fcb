"""Decide what happens to the pods of a lost node, a dead mount or a broken volume. This module performs no I/O.

A pod can leave a lost node only after all its volumes have been fenced, which means that the storage rejects that
node's writes. Otherwise the old pod and its replacement could both write.

The caller recovers a lost node in three steps, and each acts only on what has succeeded in the one before:

1. It fences what `plan` lists, and removes the failures from the plan with `exclude_unfenced`.
2. It deletes the pods that are still in the plan, and removes the failures with `exclude_undeleted`.
3. It detaches the volumes and releases the mounts that are still in the plan.

A *dead mount* is one that was fenced or released while its pod went on running, as on a node that has returned. A
*broken volume* is one whose file system has failed. Both are repaired by deleting the pods, which mounts them again.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime

from curve_csi.block import volume_id as block_id
from curve_csi.fs import volume_id as fs_id
from curve_kube.objects import pods as kubernetes
from curve_kube.objects.meta import find_condition
from curve_kube.objects.storage import PersistentVolume
from curve_storage.errors import CurveError
from curve_storage.model.pool_names import is_local_pool, split_pool_name
from curve_storage.untrusted import shell_word

UNREACHABLE = "node.kubernetes.io/unreachable"


@dataclass(frozen=True)
class Pod:
    """The properties of a pod that matter for recovery.

    Attributes:
        volumes: The MDS IDs of the block volumes that it uses.
        filesystems: The names of the Curve file systems that it uses.
        has_owner: Whether a controller would recreate it.
        mounted: Whether its kubelet has mounted all its volumes.
        mounted_at: Since when, as a Unix time by the node's clock, or None if that is unknown.
        terminating: Whether it is being deleted.
        stay_reason: Why it must not be moved off a lost node, or '' if it may be moved.
        job: Whether a Job owns it. The Job must then be told why the pod was deleted.
        claims: The names of its PVCs.
        writable_claims: Those of them that the kubelet mounts for writing.
    """

    namespace: str
    name: str
    uid: str
    volumes: frozenset[int] = frozenset()
    filesystems: frozenset[str] = frozenset()
    has_owner: bool = True
    mounted: bool = True
    mounted_at: float | None = None
    terminating: bool = False
    stay_reason: str = ""
    job: bool = False
    claims: frozenset[str] = frozenset()
    writable_claims: frozenset[str] = frozenset()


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


def summarize_pod(
    pod: kubernetes.Pod, volumes: Iterable[PersistentVolume | None], drivers: Mapping[str, str], cluster: str
) -> Pod | None:
    """Summarize a pod, or return None if it has terminated or uses no Curve volume.

    Args:
        pod: The pod as Kubernetes has it.
        volumes: The PersistentVolume of each of its PVCs, or None for an unbound PVC.
        drivers: The name of each driver, by kind.
        cluster: The ID of the storage cluster.
    """
    block_volumes: set[int] = set()
    filesystems: set[str] = set()
    pools: set[str] = set()
    # These are the volumes that Curve cannot fence.
    foreign = [each.name for each in pod.spec.volumes if not (each.has_claim or each.is_node_local)]
    # A replacement pod gets new ephemeral volumes, so a local one does not tie it to the node.
    ephemeral = {pod.claim_name_of(each) for each in pod.spec.volumes if each.ephemeral is not None}
    for volume in volumes:
        if volume is None:
            foreign.append("of an unbound PVC")
            continue
        # A manually created PersistentVolume may have a malformed handle.
        with suppress(CurveError):
            if volume.driver == drivers.get("block") and (block := block_id.parse(volume.handle)).cluster == cluster:
                block_volumes.add(block.number)
                if volume.spec.claim_ref is None or volume.spec.claim_ref.name not in ephemeral:
                    pools.add(block.pool)
                continue
            if volume.driver == drivers.get("fs"):
                filesystems.add(fs_id.parse(volume.handle).filesystem)
                continue
        foreign.append(volume.name)
    if not (block_volumes or filesystems) or pod.has_ended:
        return None
    owner = pod.metadata.controller.kind if pod.metadata.controller else ""
    # The kubelet creates the sandbox only after all volumes are mounted.
    sandbox = find_condition(pod.status.conditions, "PodReadyToStartContainers")
    since = sandbox.last_transition_time if sandbox else ""
    return Pod(
        pod.namespace,
        pod.name,
        pod.uid,
        frozenset(block_volumes),
        frozenset(filesystems),
        has_owner=bool(owner),
        mounted=sandbox.status == "True" if sandbox else pod.status.phase == "Running",
        mounted_at=datetime.fromisoformat(since).timestamp() if since else None,
        terminating=pod.is_deleting,
        stay_reason=_find_stay_reason(pod, owner, foreign, pools),
        job=owner == "Job",
        claims=frozenset(pod.claim_names),
        writable_claims=frozenset(pod.claim_name_of(each) for each in pod.spec.volumes if each.has_writable_claim),
    )


def _find_stay_reason(pod: kubernetes.Pod, owner: str, foreign: Sequence[str], pools: Iterable[str]) -> str:
    if local_pool := min(filter(is_local_pool, pools), default=""):
        _, node = split_pool_name(local_pool)
        return (
            "the only copy of its local volume is on that node, so the pod waits for it. If the node will not return, "
            f"run `curve rescue {shell_word(node)}`, and delete the Node and the pod's local PVCs"
        )
    if foreign:
        return f"the pod's volume {foreign[0]} is not a Curve volume, and cannot be fenced"
    if owner in ("DaemonSet", "Node"):
        return "the pod belongs to this node (DaemonSet or static pod)"
    # Somebody has deleted the pod, so neither a missing owner nor a toleration is a reason to keep it.
    if pod.is_deleting:
        return ""
    if not owner:
        return "the pod has no owner that would recreate it; delete it to release its volumes"
    matching = [
        each for each in pod.spec.tolerations if each.effect in ("", "NoExecute") and each.key in ("", UNREACHABLE)
    ]
    # Kubernetes also uses the first matching toleration.
    if matching and matching[0].toleration_seconds is None:
        return f"the pod tolerates {UNREACHABLE} indefinitely; delete it to release its volumes"
    return ""


def plan(pods: Sequence[Pod], volumes: Collection[int], filesystems: Collection[str]) -> Plan:
    """Decide which volumes and file systems of a lost node to fence, and which of its pods to delete.

    `volumes` and `filesystems` are those that the node has attached or mounted, whether or not a pod uses them.

    Nothing is fenced if only unmovable pods use it, so those pods continue when the node returns. However, all pods of
    a node share one mount of each file system, so an unmovable pod loses its mount if a movable one uses that file
    system too.
    """
    reasons = {pod: pod.stay_reason for pod in pods if pod.stay_reason}
    # A pod that stays keeps its block volumes, so every other pod that uses one of them must stay too. Repeat until
    # that adds no pod.
    while True:
        kept_volumes = {number for pod in reasons for number in pod.volumes}
        tied = [pod for pod in pods if pod not in reasons and pod.volumes & kept_volumes]
        if not tied:
            break
        reasons |= dict.fromkeys(tied, "the pod shares a volume with a pod that cannot be moved")
    moved = tuple(pod for pod in pods if pod not in reasons)
    # A mount is fenced if no staying pod uses it, or if a moved pod does. In the second case, the staying pods lose it
    # too, and are deleted if a controller would recreate them.
    unneeded = set(filesystems) - {name for pod in reasons for name in pod.filesystems}
    fenced = frozenset(unneeded | {name for pod in moved for name in pod.filesystems if name in filesystems})
    recreated = tuple(pod for pod in reasons if pod.filesystems & fenced and pod.has_owner and not pod.terminating)
    return Plan(frozenset(volumes) - kept_volumes, fenced, moved, recreated, tuple(reasons.items()))


def exclude_unfenced(original: Plan, volumes: Collection[int], filesystems: Collection[str]) -> Plan:
    """Remove from a lost node's recovery plan the volumes and file systems that could not be fenced.

    The pods that use them are not moved yet. Their other volumes and mounts leave the plan too, even if they have been
    fenced, so that nothing is detached from a pod that still exists.

    A pod in `recreated` stays there if any of its mounts was fenced successfully, because that mount is dead anyway.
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


def with_dead_mounts(pods: Iterable[Pod], unopened: Collection[int], filesystems: Mapping[str, float]) -> list[Pod]:
    """Return the pods whose kubelet has mounted something that the MDS considers fenced or released.

    Args:
        pods: The pods of one node. They must have been listed before the other two arguments were fetched. Otherwise a
            pod that mounted its volumes in between would look dead.
        unopened: The node's volumes that it has not opened since they were last attached or fenced. A pod that has
            mounted one of them therefore still uses a device from before the fencing.
        filesystems: All file systems that the MDS lists as mounted on the node, each with the Unix time at which a
            rescue ended its earlier mounts, or 0. A pod from before that time does not use the present mount.
    """

    def is_dead(pod: Pod, filesystem: str) -> bool:
        if filesystem not in filesystems:
            return True
        return pod.mounted_at is not None and pod.mounted_at < filesystems[filesystem]

    return [
        pod
        for pod in pods
        if pod.mounted
        and not pod.terminating
        and (any(each in unopened for each in pod.volumes) or any(is_dead(pod, each) for each in pod.filesystems))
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
