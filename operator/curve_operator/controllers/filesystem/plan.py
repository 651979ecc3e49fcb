"""What to do now for a file system, from what is wanted and what is there. Pure: no step is remembered."""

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
            # who adopts the file system asks its store; who gives it up deletes the resource, and the store with it
            _plan_store(wanted, seen, now, plan)
        return plan
    if wanted.paused:
        plan.wait(f"annotation {names.ANNOTATION_PAUSE} to be removed: nothing is changed meanwhile")
        return plan
    silent = seen.answers.error
    if not started and leaving:
        silent = f"cluster {wanted.spec.cluster_name} is being deleted"
    _tell(plan, Finding("ClusterReady", not silent, "NotReady" if silent else "Answers", silent))
    if seen.cluster is None or (silent and not started):
        return plan
    told = _plan_store(wanted, seen, now, plan)
    wrong = None if told is None or told.ok else told
    record = seen.own(wanted.store)
    made = record is not None and record.state == "ready"
    if wrong is None and seen.answers.store_error:
        wrong = Finding("StoreReady", False, "NotReached", seen.answers.store_error)
    if seen.options is None:  # one that was made goes on with those it has
        _tell(plan, Finding("CredentialsRead", False, "BadSecret", seen.options_error))
    if wrong is not None or made:
        _tell(plan, wrong or told or Finding("StoreReady", True, "Answers", wanted.store))
    if silent:
        return plan
    if record is not None and made:
        _keep(wanted, seen, record, plan)
    elif wrong is None and (text := adoption.adoption(wanted, seen)):
        _tell(plan, Finding("MetadataReady", False, "Restored", text))
    elif wrong is None and seen.options is not None and not seen.deleting:
        plan.calls.append(Create(wanted.name, wanted.store, seen.options, "it does not exist yet"))
        plan.wait("the file system to be made")
    return plan


def _plan_store(wanted: Wanted, seen: Seen, now: datetime, plan: FilesystemPlan) -> Finding | None:
    assert seen.cluster is not None
    if names.FILESYSTEM_FINALIZER not in seen.finalizers:
        finalizers = (*seen.finalizers, names.FILESYSTEM_FINALIZER)
        plan.add(SetFinalizers(finalizers, "deletion must ask first whether it holds anything"))
    if seen.on_volume:
        return plan_pair(wanted, seen.cluster, seen, now, plan)
    return plan_store(wanted, seen.cluster, seen, plan) if wanted.spec.s3 is None else None


def _tell(plan: FilesystemPlan, finding: Finding) -> None:
    plan.findings.append(finding)
    if not finding.ok:
        plan.wait(finding.message)


def _refusal(wanted: Wanted, seen: Seen) -> Finding | None:
    """One that is lost is not made again: an empty file system of the same name would hide that."""
    record = seen.answers.record
    if wanted.problems:
        return Finding("Accepted", False, "BadSpec", "; ".join(wanted.problems))
    if seen.answers.error:
        return None
    anew = "delete this resource, and make it again for an empty one"
    if seen.elsewhere:
        text = f"it was made in cluster {seen.status['clusterId']}, and this is {seen.answers.cluster_id}: {anew}"
        return Finding("Accepted", False, "Lost", text)
    if record is not None and record.store != wanted.store:
        text = f"the cluster has a file system of this name with the store {record.store}: use another name"
        return Finding("Accepted", False, "NameTaken", text)
    if seen.forgotten and wanted.spec.s3 is None:
        text = (
            f"the file system was deleted at the MDS, or etcd was restored from before it. Its {seen.place} still has "
            f"its objects: adopt it (curve metadata status), restore a later etcd, or {anew}"
        )
        if seen.on_volume and seen.volume is None:
            text += f". Before it is adopted, {whereabouts(wanted, seen)}"
        return Finding("Accepted", False, "Lost", text)
    if record is None and (number := seen.status.get("id")) in seen.answers.found_filesystems:
        return Finding("Accepted", False, "Lost", f"a restore has found it: {adoption.command(wanted, str(number))}")
    if (record is None and seen.status.get("id")) or (record is not None and record.state == "deleting"):
        return Finding("Accepted", False, "Lost", f"the file system was deleted at the MDS: {anew}")
    return None


def _keep(wanted: Wanted, seen: Seen, record: Record, plan: FilesystemPlan) -> None:
    answers = seen.answers
    usage = answers.usage
    if text := adoption.dedicated_claims(wanted, seen):
        plan.findings.append(Finding("ClaimsAdopted", False, "FoundByRestore", text))
    _tell(plan, Finding("MetadataReady", usage is not None, "Answers" if usage else "NotReached", answers.usage_error))
    if (backlog := answers.backlog) is not None and backlog.objects:
        text = (
            f"the store has refused to delete {backlog.objects} objects ({format_size(backlog.size)}) for "
            f"{backlog.age_seconds // 60} minutes. Check the bucket's permissions and object locks"
        )
        plan.findings.append(Finding("GarbageCollected", False, "DeletionRefused", text))
    if seen.on_volume:
        volume = seen.volume
        if volume is not None and volume.store_of == wanted.name and volume.data != str(record.id):
            plan.calls.append(MarkVolume(wanted.name, volume.id, str(record.id), "it must tell that it has data"))
    elif wanted.spec.s3 is None and seen.claim is not None and data_of(seen.claim) != str(record.id):
        plan.add(MarkClaim(names.store_claim(wanted.name), str(record.id), "its claim must tell that it has data"))
    if usage is not None and (usage.most_bytes, usage.most_files) != wanted.limits:
        plan.calls.append(SetLimits(record.name, *wanted.limits, "its quota is not as wanted"))
    if seen.options is not None and seen.options != answers.options:
        followers = tuple(each.name for each in answers.sharing if each.state == "ready")
        plan.calls.append(SetOptions(record.name, seen.options, followers, "address or credentials of S3 have changed"))
