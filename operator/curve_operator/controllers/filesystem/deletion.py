"""Deleting a file system: what would be lost, and what goes in which order when nothing would. Pure."""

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
"""A deletion that is confirmed waits so long for an MDS that does not answer."""
CLAIM = "PersistentVolumeClaim"


def in_use(wanted: Wanted, seen: Seen) -> list[str]:
    """Sentences on what is known to depend on it."""
    found = []
    answers, record = seen.answers, seen.own(wanted.store)
    if volumes := seen.persistent_volumes:
        found.append(f"{len(volumes)} PersistentVolume(s) use it: {names.some(volumes)}")
    if record is not None and record.mounts:
        found.append(f"it is mounted at {names.some(record.mounts)}")
    if record is not None and answers.usage is not None and answers.usage.files > 1:
        found.append(f"it holds {answers.usage.files - 1} files and directories, {format_size(answers.usage.bytes)}")
    if answers.sharing and (record is not None or wanted.spec.s3 is None):
        others = [each.name for each in answers.sharing]
        found.append(f"{len(others)} other file system(s) have their data in its store: {names.some(others)}")
    if seen.forgotten and wanted.spec.s3 is None:
        found.append(f"{seen.place} may hold its files: the MDS has no record of them")
    elif answers.found_filesystems and wanted.spec.s3 is None and (seen.volume if seen.on_volume else seen.claim):
        found.append(f"{seen.place} may hold file systems that a restore has found (curve metadata status)")
    return found


def blockers(wanted: Wanted, seen: Seen) -> list[str]:
    """Empty: it may go. Without its cluster nothing of it is removed but its pods, so nothing can be lost."""
    if wanted.confirmed or seen.cluster_resource is None or seen.elsewhere:
        return []
    found = in_use(wanted, seen)
    if unknown := seen.answers.error or seen.answers.usage_error:
        found.append(f"nobody knows what it holds ({unknown})")
    return found


def plan_blocked(wanted: Wanted, found: list[str], plan: FilesystemPlan) -> None:
    text = (
        f"{'; '.join(found)}. Delete them first, or lose them: kubectl annotate curvefilesystem {wanted.name} "
        f"-n {wanted.namespace} {names.ANNOTATION_CONFIRM}={wanted.name}"
    )
    plan.findings.append(Finding("DeletionBlocked", True, "InUse", text))
    plan.waiting.insert(0, found[0])


def plan_teardown(wanted: Wanted, seen: Seen, now: datetime, plan: FilesystemPlan) -> None:
    """The file system, then its pods, then its claim or volume, then the finalizer."""
    answers, own_store = seen.answers, wanted.spec.s3 is None
    reached = seen.cluster_resource is not None and not answers.error and not seen.elsewhere
    if reached:
        record = seen.own(wanted.store)
        # what shares a bucket does not need this resource; what shares its claim would be left without data
        going = [*(answers.sharing if own_store else ()), *([record] if record else [])]
        if record and seen.volume and seen.volume.data != DELETED:
            plan.calls.append(
                MarkVolume(wanted.name, seen.volume.id, DELETED, "its file system is about to be deleted")
            )
        elif record and own_store and not seen.on_volume and seen.claim is not None and data_of(seen.claim) != DELETED:
            plan.add(MarkClaim(names.store_claim(wanted.name), DELETED, "its file system is about to be deleted"))
        for each in going:
            # claim or volume go as a whole, also when no pod runs; a creation may not have reached its store
            leave = own_store or each.state == "creating"
            plan.calls.append(Remove(each.name, leave, wanted.confirmed, "its resource is deleted"))
        if going:
            plan.wait(f"file system {names.some([each.name for each in going])} to be deleted")
            return
    waited = now - moment(seen.resource["metadata"]["deletionTimestamp"])
    if answers.error and seen.cluster_resource is not None and waited < PATIENCE:
        plan.wait(answers.error)
        return
    kept = not reached and not wanted.confirmed
    if not reached:
        text = f"its cluster was not reached, so the metadata stay: curve fs delete {wanted.name} --yes --leave-objects"
        if seen.on_volume:
            text += f"; so does {seen.place}: curve volume release, then curve volume delete"
        if kept and own_store:
            text = (
                f"its cluster is gone. Its {seen.place} is kept: a cluster that is made again "
                "from its disks finds the data there"
            ) + ("" if seen.on_volume else "; else delete it")
        plan.findings.append(Finding("DataRemoved", False, "NoCluster", text))
    claim = seen.get(CLAIM, names.store_claim(wanted.name))
    namesake = answers.record is not None and not wanted.confirmed  # this resource's own record is gone by now
    foreign = not own_store or seen.on_volume or made_for(claim) not in ("", seen.cluster_id)
    if claim is not None and not kept and (foreign or namesake):
        kept = True
        text = f"{CLAIM} {names.store_claim(wanted.name)} is kept: it may have the data of another file system"
        if reached:
            plan.findings.append(Finding("DataRemoved", False, "ClaimOfAnother", text))
    left = [
        (kind, name, item["apiVersion"])
        for (kind, name), item in sorted(seen.objects.items(), reverse=True)
        if kind != CLAIM or not (kept or item["metadata"].get("deletionTimestamp"))
    ]
    for kind, name, api in left:
        plan.add(Delete(api, kind, name, "the file system is deleted"))
    if left:
        plan.wait("its store to be gone")
        return
    if seen.volume is not None and namesake:
        text = f"{seen.place} is kept: it may have the data of another file system"
        plan.findings.append(Finding("DataRemoved", False, "VolumeOfAnother", text))
    elif seen.volume is not None:
        if running := [pod["metadata"]["name"] for pod in seen.pods if not _overdue(pod, now)]:
            plan.wait(f"pods to end: {names.some(running)}")
        else:
            plan.calls.append(RemoveVolume(wanted.name, seen.volume.id, "the file system is deleted"))
            plan.wait(f"{seen.place} to be deleted")
        return
    rest = tuple(name for name in seen.finalizers if name != names.FILESYSTEM_FINALIZER)
    plan.add(SetFinalizers(rest, "nothing is left of the file system"))


def _overdue(pod: Manifest, now: datetime) -> bool:
    """Its time to end is over: on a lost node it stays listed for good."""
    end = pod["metadata"].get("deletionTimestamp")
    return bool(end) and moment(end) < now
