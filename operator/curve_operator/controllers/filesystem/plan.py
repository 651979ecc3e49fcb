"""Compute a file system's plan from its settings and its observed state, without I/O."""

from __future__ import annotations

from datetime import datetime

from curve_operator import names
from curve_operator.controllers.filesystem import adoption, deletion
from curve_operator.controllers.filesystem.actions import Create, FilesystemPlan, MarkVolume, SetLimits, SetOptions
from curve_operator.controllers.filesystem.objectserver_ha import plan_pair
from curve_operator.controllers.filesystem.objectserver_on_pvc import plan_store
from curve_operator.controllers.filesystem.observed import Record, Seen, data_of
from curve_operator.controllers.filesystem.settings import Wanted
from curve_operator.controllers.filesystem.store_volume import whereabouts
from curve_operator.model.actions import Finding, MarkClaim, SetFinalizers
from curve_storage.units import format_size


def make_plan(wanted: Wanted, seen: Seen, now: datetime) -> FilesystemPlan:
    plan = FilesystemPlan()
    started = names.FILESYSTEM_FINALIZER in seen.finalizers
    if seen.deleting:
        if not started:
            return plan
        found = deletion.blockers(wanted, seen)
        if not found:
            deletion.plan_teardown(wanted, seen, now, plan)
            return plan
        deletion.plan_blocked(wanted, found, plan)
    refusal = _refusal(wanted, seen)
    plan.findings.append(refusal or Finding("Accepted", True, "Valid"))
    leaving = bool(seen.cluster_resource and seen.cluster_resource["metadata"].get("deletionTimestamp"))
    if refusal is not None:
        own = wanted.spec.s3 is None and refusal.reason == "Lost" and seen.forgotten and (seen.volume or seen.claim)
        if own and not wanted.paused and (started or not leaving):
            # Keep the object store running. Adopting the file system reads from it, and deleting the resource removes
            # it.
            _plan_store(wanted, seen, now, plan)
        return plan
    if wanted.paused:
        plan.wait(f"annotation {names.ANNOTATION_PAUSE} to be removed; until then the operator changes nothing")
        return plan
    silent = seen.answers.error
    if not started and leaving:
        silent = f"cluster {wanted.spec.cluster_name} is being deleted"
    _tell(plan, Finding("ClusterReady", not silent, "NotReady" if silent else "Reachable", silent))
    if seen.cluster is None or (silent and not started):
        return plan
    told = _plan_store(wanted, seen, now, plan)
    wrong = None if told is None or told.ok else told
    record = seen.own(wanted.store)
    made = record is not None and record.state == "ready"
    if wrong is None and seen.answers.store_error:
        wrong = Finding("StoreReady", False, "Unreachable", seen.answers.store_error)
    # An existing file system continues with the credentials that the MDS already has.
    if seen.options is None:
        _tell(plan, Finding("CredentialsRead", False, "BadSecret", seen.options_error))
    if wrong is not None or made:
        _tell(plan, wrong or told or Finding("StoreReady", True, "Reachable", wanted.store))
    if silent:
        return plan
    if record is not None and made:
        _keep(wanted, seen, record, plan)
    elif wrong is None and (text := adoption.adoption(wanted, seen)):
        _tell(plan, Finding("MetadataReady", False, "Restored", text))
    elif wrong is None and seen.options is not None and not seen.deleting:
        plan.calls.append(Create(wanted.name, wanted.store, seen.options, "the file system does not exist yet"))
        plan.wait("the file system to be created")
    return plan


def _plan_store(wanted: Wanted, seen: Seen, now: datetime, plan: FilesystemPlan) -> Finding | None:
    """Plan the finalizer and the object store, and return the StoreReady condition if it has a problem to report."""
    assert seen.cluster is not None
    if names.FILESYSTEM_FINALIZER not in seen.finalizers:
        finalizers = (*seen.finalizers, names.FILESYSTEM_FINALIZER)
        plan.add(SetFinalizers(finalizers, "deletion must first check whether the file system holds data"))
    if seen.on_volume:
        return plan_pair(wanted, seen.cluster, seen, now, plan)
    return plan_store(wanted, seen.cluster, seen, plan) if wanted.spec.s3 is None else None


def _tell(plan: FilesystemPlan, finding: Finding) -> None:
    """Add the condition to the plan and, unless it is True, wait for it."""
    plan.findings.append(finding)
    if not finding.ok:
        plan.wait(finding.message)


def _refusal(wanted: Wanted, seen: Seen) -> Finding | None:
    """Return the Accepted=False condition if the spec is invalid, the name is taken or the file system is lost.

    A lost file system is not recreated, because an empty one with the same name would hide the loss.
    """
    record = seen.answers.record
    if wanted.problems:
        return Finding("Accepted", False, "BadSpec", "; ".join(wanted.problems))
    if seen.answers.error:
        return None
    anew = "delete and recreate this resource to get an empty file system"
    if seen.elsewhere:
        text = (
            f"the file system was created in cluster {seen.status['clusterId']}, but the current cluster is "
            f"{seen.answers.cluster_id}: {anew}"
        )
        return Finding("Accepted", False, "Lost", text)
    if record is not None and record.store != wanted.store:
        text = (
            f"the cluster already has a file system with this name, in the object store {record.store}: use "
            "another name"
        )
        return Finding("Accepted", False, "NameTaken", text)
    if seen.forgotten and wanted.spec.s3 is None:
        text = (
            f"the file system was deleted in the MDS, or etcd was restored from an older backup. Its {seen.place} "
            f"still has its objects: adopt it (curve metadata status), restore a newer backup, or {anew}"
        )
        if seen.on_volume and seen.volume is None:
            text += f". Before it is adopted, {whereabouts(wanted, seen)}"
        return Finding("Accepted", False, "Lost", text)
    if record is None and (number := seen.status.get("id")) in seen.answers.found_filesystems:
        return Finding(
            "Accepted",
            False,
            "Lost",
            f"a restore has found this file system; adopt it: {adoption.command(wanted, str(number))}",
        )
    if (record is None and seen.status.get("id")) or (record is not None and record.state == "deleting"):
        return Finding("Accepted", False, "Lost", f"the file system was deleted in the MDS: {anew}")
    return None


def _keep(wanted: Wanted, seen: Seen, record: Record, plan: FilesystemPlan) -> None:
    """Plan the labels, quota and object store options of an existing file system, and report its conditions."""
    answers = seen.answers
    usage = answers.usage
    if text := adoption.dedicated_claims(wanted, seen):
        plan.findings.append(Finding("ClaimsAdopted", False, "FoundByRestore", text))
    _tell(
        plan, Finding("MetadataReady", usage is not None, "Reachable" if usage else "Unreachable", answers.usage_error)
    )
    if (backlog := answers.backlog) is not None and backlog.objects:
        text = (
            f"the object store has refused to delete {backlog.objects} objects ({format_size(backlog.size)}) for "
            f"{backlog.age_seconds // 60} minutes. Check the bucket's permissions and object locks"
        )
        plan.findings.append(Finding("GarbageCollected", False, "DeletionRefused", text))
    if seen.on_volume:
        volume = seen.volume
        if volume is not None and volume.store_of == wanted.name and volume.data != str(record.id):
            plan.calls.append(
                MarkVolume(
                    wanted.name, volume.id, str(record.id), "recording that the volume holds the file system's data"
                )
            )
    elif wanted.spec.s3 is None and seen.claim is not None and data_of(seen.claim) != str(record.id):
        plan.add(
            MarkClaim(
                names.store_claim(wanted.name), str(record.id), "recording that the claim holds the file system's data"
            )
        )
    if usage is not None and (usage.most_bytes, usage.most_files) != wanted.limits:
        plan.calls.append(SetLimits(record.name, *wanted.limits, "the quota differs from spec"))
    if seen.options is not None and seen.options != answers.options:
        followers = tuple(each.name for each in answers.sharing if each.state == "ready")
        plan.calls.append(
            SetOptions(record.name, seen.options, followers, "the S3 address or credentials have changed")
        )
