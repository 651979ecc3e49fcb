"""Plan the deletion of a file system: what blocks it, and the order of the teardown."""

from __future__ import annotations

from datetime import datetime, timedelta

from curve_operator import names
from curve_operator.controllers.filesystem.actions import FilesystemPlan, MarkVolume, Remove, RemoveVolume
from curve_operator.controllers.filesystem.observed import DELETED, Seen, data_of, made_for
from curve_operator.controllers.filesystem.settings import Wanted
from curve_operator.model.actions import Delete, Finding, MarkClaim, SetFinalizers
from curve_operator.model.observed import Manifest, moment
from curve_storage.units import format_size

PATIENCE = timedelta(minutes=2)
"""How long a confirmed deletion waits for an unreachable MDS."""
CLAIM = "PersistentVolumeClaim"


def in_use(wanted: Wanted, seen: Seen) -> list[str]:
    """Return a message for each known user or content of the file system."""
    found = []
    answers, record = seen.answers, seen.own(wanted.store)
    if volumes := seen.persistent_volumes:
        found.append(f"{len(volumes)} PersistentVolume(s) use the file system: {names.some(volumes)}")
    if record is not None and record.mounts:
        found.append(f"the file system is mounted at {names.some(record.mounts)}")
    if record is not None and answers.usage is not None and answers.usage.files > 1:
        found.append(
            f"the file system holds {answers.usage.files - 1} files and directories, {format_size(answers.usage.bytes)}"
        )
    if answers.sharing and (record is not None or wanted.spec.s3 is None):
        others = [each.name for each in answers.sharing]
        found.append(f"{len(others)} other file system(s) use the same object store: {names.some(others)}")
    if seen.forgotten and wanted.spec.s3 is None:
        found.append(f"{seen.place} may hold the file system's data, but the MDS has no record of it")
    elif answers.found_filesystems and wanted.spec.s3 is None and (seen.volume if seen.on_volume else seen.claim):
        found.append(f"{seen.place} may hold file systems that a restore has found (curve metadata status)")
    return found


def blockers(wanted: Wanted, seen: Seen) -> list[str]:
    """Return a message for everything that blocks the deletion. An empty list means that it may proceed.

    If the cluster is gone, only the pods are removed, so no data can be lost and nothing blocks.
    """
    if wanted.confirmed or seen.cluster_resource is None or seen.elsewhere:
        return []
    found = in_use(wanted, seen)
    if unknown := seen.answers.error or seen.answers.usage_error:
        found.append(f"cannot check whether the file system is empty ({unknown})")
    return found


def plan_blocked(wanted: Wanted, found: list[str], plan: FilesystemPlan) -> None:
    """Set the DeletionBlocked condition, with the command that forces the deletion."""
    text = (
        f"{'; '.join(found)}. Delete them first, or force the deletion and lose the data: kubectl annotate "
        f"curvefilesystem {wanted.name} -n {wanted.namespace} {names.ANNOTATION_CONFIRM}={wanted.name}"
    )
    plan.findings.append(Finding("DeletionBlocked", True, "InUse", text))
    plan.waiting.insert(0, found[0])


def plan_teardown(wanted: Wanted, seen: Seen, now: datetime, plan: FilesystemPlan) -> None:
    """Delete the file system, then its pods, then its PVC or volume, and finally remove the finalizer."""
    answers, own_store = seen.answers, wanted.spec.s3 is None
    reached = seen.cluster_resource is not None and not answers.error and not seen.elsewhere
    if reached:
        record = seen.own(wanted.store)
        # File systems that share an S3 bucket do not depend on this resource. Those that share its own store would lose
        # their data, so they are deleted too.
        going = [*(answers.sharing if own_store else ()), *([record] if record else [])]
        if record and seen.volume and seen.volume.data != DELETED:
            plan.calls.append(
                MarkVolume(wanted.name, seen.volume.id, DELETED, "the file system is about to be deleted")
            )
        elif record and own_store and not seen.on_volume and seen.claim is not None and data_of(seen.claim) != DELETED:
            plan.add(MarkClaim(names.store_claim(wanted.name), DELETED, "the file system is about to be deleted"))
        for each in going:
            # There is no need to delete objects from a PVC or volume that is deleted as a whole, and no object server
            # may be running. An unfinished creation may never have reached its store.
            leave = own_store or each.state == "creating"
            plan.calls.append(Remove(each.name, leave, wanted.confirmed, "the CurveFilesystem is being deleted"))
        if going:
            plan.wait(f"file system {names.some([each.name for each in going])} to be deleted")
            return
    waited = now - moment(seen.resource["metadata"]["deletionTimestamp"])
    if answers.error and seen.cluster_resource is not None and waited < PATIENCE:
        plan.wait(answers.error)
        return
    kept = not reached and not wanted.confirmed
    if not reached:
        text = (
            "the cluster was not reached, so the file system's metadata remains. To remove it: curve fs delete "
            f"{wanted.name} --yes --leave-objects"
        )
        if seen.on_volume:
            text += f"; {seen.place} also remains: curve volume release, then curve volume delete"
        if kept and own_store:
            text = (
                f"the cluster is gone, so {seen.place} is kept. A cluster that is recreated from the same disks will "
                "find the data there"
            ) + ("" if seen.on_volume else "; otherwise delete it")
        plan.findings.append(Finding("DataRemoved", False, "NoCluster", text))
    claim = seen.get(CLAIM, names.store_claim(wanted.name))
    # This resource's own record is gone by now, so a remaining record is another file system with the same name.
    namesake = answers.record is not None and not wanted.confirmed
    foreign = not own_store or seen.on_volume or made_for(claim) not in ("", seen.cluster_id)
    if claim is not None and not kept and (foreign or namesake):
        kept = True
        text = f"{CLAIM} {names.store_claim(wanted.name)} is kept because it may hold the data of another file system"
        if reached:
            plan.findings.append(Finding("DataRemoved", False, "ClaimConflict", text))
    left = [
        (kind, name, item["apiVersion"])
        for (kind, name), item in sorted(seen.objects.items(), reverse=True)
        if kind != CLAIM or not (kept or item["metadata"].get("deletionTimestamp"))
    ]
    for kind, name, api in left:
        plan.add(Delete(api, kind, name, "the file system is being deleted"))
    if left:
        plan.wait("the object store's Kubernetes objects to be deleted")
        return
    if seen.volume is not None and namesake:
        text = f"{seen.place} is kept because it may hold the data of another file system"
        plan.findings.append(Finding("DataRemoved", False, "VolumeConflict", text))
    elif seen.volume is not None:
        if running := [pod["metadata"]["name"] for pod in seen.pods if not _overdue(pod, now)]:
            plan.wait(f"pods to terminate: {names.some(running)}")
        else:
            plan.calls.append(RemoveVolume(wanted.name, seen.volume.id, "the file system is being deleted"))
            plan.wait(f"{seen.place} to be deleted")
        return
    rest = tuple(name for name in seen.finalizers if name != names.FILESYSTEM_FINALIZER)
    plan.add(SetFinalizers(rest, "all objects of the file system have been deleted"))


def _overdue(pod: Manifest, now: datetime) -> bool:
    """Return whether the pod's grace period has expired. On a failed node, a terminating pod is never removed."""
    end = pod["metadata"].get("deletionTimestamp")
    return bool(end) and moment(end) < now
