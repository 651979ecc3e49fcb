"""What becomes of the pods of a node that is lost, or whose mounts are dead. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

from curve_csi.block import volume_id as block_id
from curve_csi.fs import volume_id as fs_id
from curve_csi.kube.client import Manifest
from curve_storage.errors import CurveError

UNREACHABLE = "node.kubernetes.io/unreachable"
_OF_THE_NODE = frozenset(
    {"name", "configMap", "secret", "projected", "downwardAPI", "emptyDir", "hostPath", "image", "gitRepo", "csi"}
)
"""Kinds of volumes that a pod's successor elsewhere does not share with it; `csi` is an inline volume."""
_CLAIMS = frozenset({"persistentVolumeClaim", "ephemeral"})


@dataclass(frozen=True)
class Pod:
    """volumes, filesystems: ours that it uses, by number and name. owner: it would be made anew. mounted: its kubelet
    has mounted them all. stays: why it is not moved off a lost node, '' when it is. job: a Job owns it."""

    namespace: str
    name: str
    uid: str
    volumes: frozenset[int] = frozenset()
    filesystems: frozenset[str] = frozenset()
    owner: bool = True
    mounted: bool = True
    ending: bool = False
    stays: str = ""
    job: bool = False


@dataclass(frozen=True)
class Plan:
    """volumes, filesystems: to be fenced. moved: deleted by force. renewed: they stay but lose their mount, and are
    deleted in the usual way. left: they stay, and why."""

    volumes: frozenset[int]
    filesystems: frozenset[str]
    moved: tuple[Pod, ...]
    renewed: tuple[Pod, ...]
    left: tuple[tuple[Pod, str], ...]


def claims(pod: Manifest, *, only_used: bool = False) -> list[str]:
    """Their names, in the pod's namespace. only_used: by a container. The others are attached too, but no kubelet
    mounts them."""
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


def read(pod: Manifest, volumes: Iterable[Manifest | None], drivers: Mapping[str, str], cluster: str) -> Pod | None:
    """None for one that has finished or uses nothing of ours. volumes: the PersistentVolume of each of its claims, None
    where there is none. drivers: kind → name. cluster: id of the storage cluster."""
    metadata, status = pod["metadata"], pod.get("status", {})
    numbers, names = set(), set()
    foreign = [each["name"] for each in pod["spec"].get("volumes") or [] if each.keys() - _OF_THE_NODE - _CLAIMS]
    for volume in volumes:
        source = (volume or {}).get("spec", {}).get("csi", {"driver": ""})
        with suppress(CurveError):
            if source["driver"] == drivers.get("block"):
                if (block := block_id.parse(source["volumeHandle"])).cluster == cluster:
                    numbers.add(block.number)
                    continue
            elif source["driver"] == drivers.get("fs"):
                names.add(fs_id.parse(source["volumeHandle"]).filesystem)
                continue
        foreign.append(volume["metadata"]["name"] if volume else "of an unbound claim")
    if not (numbers or names) or status.get("phase") in ("Succeeded", "Failed"):
        return None
    owner = next((each["kind"] for each in metadata.get("ownerReferences") or [] if each.get("controller")), "")
    ending = "deletionTimestamp" in metadata
    # a kubelet makes the sandbox when all volumes are mounted
    sandbox = [each["status"] for each in status.get("conditions") or [] if each["type"] == "PodReadyToStartContainers"]
    return Pod(
        metadata["namespace"],
        metadata["name"],
        metadata["uid"],
        frozenset(numbers),
        frozenset(names),
        owner=bool(owner),
        mounted=sandbox == ["True"] if sandbox else status.get("phase") == "Running",
        ending=ending,
        stays=_why_it_stays(pod, owner, ending, foreign),
        job=owner == "Job",
    )


def _why_it_stays(pod: Manifest, owner: str, ending: bool, foreign: Sequence[str]) -> str:
    if foreign:
        return f"its volume {foreign[0]} is not Curve's, and cannot be fenced"
    if owner in ("DaemonSet", "Node"):
        return "it belongs to this node"
    if ending:
        return ""
    if not owner:
        return "it has no owner that would make it anew; delete it, and its volumes are freed"
    matching = [
        each
        for each in pod["spec"].get("tolerations") or []
        if each.get("effect", "") in ("", "NoExecute") and each.get("key", "") in ("", UNREACHABLE)
    ]
    if matching and matching[0].get("tolerationSeconds") is None:  # Kubernetes goes by the first, too
        return f"it tolerates {UNREACHABLE} for ever; delete it, and its volumes are freed"
    return ""


def plan(pods: Sequence[Pod], volumes: Collection[int], filesystems: Collection[str]) -> Plan:
    """For a lost node. volumes, filesystems: what it holds through our drivers.

    Nothing is fenced that only staying pods use: they go on when the node comes back. All pods of a node share one
    mount of a file system."""
    reasons = {pod: pod.stays for pod in pods if pod.stays}
    while True:
        kept = {number for pod in reasons for number in pod.volumes}
        tied = [pod for pod in pods if pod not in reasons and pod.volumes & kept]
        if not tied:
            break
        reasons |= dict.fromkeys(tied, "it shares a volume with a pod that stays")
    moved = tuple(pod for pod in pods if pod not in reasons)
    unneeded = set(filesystems) - {name for pod in reasons for name in pod.filesystems}
    fenced = frozenset(unneeded | {name for pod in moved for name in pod.filesystems if name in filesystems})
    renewed = tuple(pod for pod in reasons if pod.filesystems & fenced and pod.owner and not pod.ending)
    return Plan(frozenset(volumes) - kept, fenced, moved, renewed, tuple(reasons.items()))


def without(wanted: Plan, volumes: Collection[int], filesystems: Collection[str]) -> Plan:
    """What can be done although these could not be fenced: their pods wait, and keep all else that they use."""
    waiting = [pod for pod in wanted.moved if pod.volumes & {*volumes} or pod.filesystems & {*filesystems}]
    return Plan(
        wanted.volumes.difference(volumes, *(pod.volumes for pod in waiting)),
        wanted.filesystems.difference(filesystems, *(pod.filesystems for pod in waiting)),
        tuple(pod for pod in wanted.moved if pod not in waiting),
        tuple(pod for pod in wanted.renewed if pod.filesystems & wanted.filesystems.difference(filesystems)),
        wanted.left,
    )


def refused(wanted: Plan, undeleted: Collection[Pod]) -> Plan:
    """What can be done although these pods could not be deleted: the node stays the holder of what they use."""
    reason = "Kubernetes does not let it be deleted: see the log of the CSI controller"
    return Plan(
        wanted.volumes.difference(*(pod.volumes for pod in undeleted)),
        wanted.filesystems.difference(*(pod.filesystems for pod in undeleted)),
        tuple(pod for pod in wanted.moved if pod not in undeleted),
        tuple(pod for pod in wanted.renewed if pod not in undeleted),
        (*wanted.left, *((pod, reason) for pod in wanted.moved if pod in undeleted)),
    )


def with_dead_mounts(pods: Iterable[Pod], unopened: Collection[int], filesystems: Collection[str]) -> list[Pod]:
    """Those whose kubelet has mounted what the MDS does not know: so it is of an epoch, or a mount, that has ended.
    unopened: volumes of their node that nobody has opened in their epoch; filesystems: all that it has mounted. Both
    must have been asked for after the pods."""
    return [
        pod
        for pod in pods
        if pod.mounted
        and not pod.ending
        and (any(each in unopened for each in pod.volumes) or any(each not in filesystems for each in pod.filesystems))
    ]
