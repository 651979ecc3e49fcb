"""The changes that restore one PVC. Each can be repeated after an interruption, and none deletes data.

A snapshot or a backup is copied by the CSI driver. The PVC's data source is then a *helper* VolumeSnapshot, whose
VolumeSnapshotContent refers to the source. A volume in the trash or a retained one is *reserved* for the PVC's name
instead, so that any PVC of that name binds to it, even one that a controller has created.

`user` is a client for the namespace of the restored PVC, and `curve` runs a `curve` command.

A `Source` is the data to restore, and `source.name` is the name of the PVC. For a volume, it has these fields:

    id        the name of its PersistentVolume
    handle    its CSI ID
    binding   the spec of that PersistentVolume
    recorded  the spec with which to create the PersistentVolume again, if the volume is in the trash
    entry     its place in the trash, if it is there
"""

import time

import msgspec

from curve_kube import selectors
from curve_kube.claim_record import NAMESPACE_UID_ANNOTATION, RECORD_ANNOTATION, REPLACED_ANNOTATION
from curve_kube.objects.meta import PROVISIONED_BY, Manifest
from curve_kube.objects.snapshots import VolumeSnapshot, VolumeSnapshotContent
from curve_kube.objects.storage import PersistentVolume, PersistentVolumeClaim, StorageClass
from curve_kubectl import recreate, restore_sources
from curve_kubectl.client import Curve, Kubectl
from curve_kubectl.migrate.state import claim_ref_of, is_being_reclaimed, is_reserved_for, policy_of
from curve_kubectl.migrate.steps import POLICY_FIELD, claim_ref_patch
from curve_kubectl.recorded_volume import RecordedSpec
from curve_kubectl.restore_sources import ORIGIN_ANNOTATION, RESTORED_LABEL, Source, format_time
from curve_storage.cli.terminal import say
from curve_storage.errors import AlreadyExists, CurveError, FailedPrecondition

_HELPER_DELETION_SECONDS = 600.0
_CLAIM_DELETION_SECONDS = 60.0
_QUOTA_SECONDS = 30.0
"""How long a ResourceQuota may still count a PVC after its deletion."""
_QUOTA_ERROR = "exceeded quota"


def check_admission(user: Kubectl, manifest: Manifest, replaced: PersistentVolumeClaim | None) -> None:
    """Raise CurveError if Kubernetes would refuse to create a PVC, or to delete the one that it replaces."""
    try:
        user.create(manifest, dry_run=True)
    except CurveError as error:
        # The PVC to be replaced still exists, so it takes the name and counts towards the ResourceQuota.
        is_due_to_replaced = isinstance(error, AlreadyExists) or _QUOTA_ERROR in error.what
        if replaced is None or not is_due_to_replaced:
            raise
    if replaced:
        user.call(lambda kube: kube.delete(PersistentVolumeClaim, replaced.name, user.namespace, dry_run=True))


def create_helpers(user: Kubectl, source: Source, driver: str, size: str) -> None:
    """Create the VolumeSnapshot from which a PVC that requests `size` gets a copy of a source."""
    content, snapshot = restore_sources.build_helpers(source, user.namespace, driver)
    user.create(content)
    user.create(snapshot)
    # The provisioner refuses a PVC that requests less than `restoreSize`, which would be the rounded size of the
    # volume. The snapshot controller keeps a size that is already set, and the driver makes the volume large enough.
    name = snapshot["metadata"]["name"]
    status = {"status": {"restoreSize": size}}
    user.call(lambda kube: kube.patch(VolumeSnapshot, name, user.namespace, status, subresource="status"))


def delete_helpers(user: Kubectl, only: set[str] | None) -> None:
    """Delete the VolumeSnapshots and contents that restores into a namespace have created and no longer need.

    Those that an unbound PVC still refers to are kept, and so are the snapshots and backups themselves. `only`
    limits the deletion to these names.
    """
    restored = selectors.match_labels({RESTORED_LABEL: user.namespace})
    for kind in (VolumeSnapshot, VolumeSnapshotContent):
        found = user.list_optional(kind, user.namespace, labels=restored)
        needed = {data_source_of(each) for each in user.list(PersistentVolumeClaim) if each.status.phase != "Bound"}
        unused = sorted({each.name for each in found if only is None or each.name in only} - needed)
        for name in unused:
            user.delete(kind, name)
        for name in unused:
            user.wait_until_deleted(kind, name, _HELPER_DELETION_SECONDS)


def data_source_of(claim: PersistentVolumeClaim) -> str:
    return claim.spec.data_source.name if claim.spec.data_source else ""


def take_back_volume(user: Kubectl, curve: Curve, source: Source) -> None:
    """Reserve the volume of a source for its PVC, and take it out of the trash if it is there.

    The PersistentVolume is created first. After an interruption, the next command could not restore a volume that is
    no longer in the trash and has no PersistentVolume yet.
    """
    origin = {ORIGIN_ANNOTATION: f"{source.kind} {format_time(source.taken)}"}
    volume = user.get(PersistentVolume, source.id)
    if volume is None and source.recorded and source.binding:
        # The volume is in the trash, and has no PersistentVolume. Create one that only a PVC of this name can bind.
        spec = _without_foreign_options(user, source.recorded).to_manifest() | {
            "claimRef": {"namespace": user.namespace, "name": source.name},
            "capacity": {"storage": source.binding.capacity.storage},
        }
        annotations = origin | {
            # This makes the provisioner delete the volume again when the PVC is deleted.
            PROVISIONED_BY: source.recorded.csi.driver,
            RECORD_ANNOTATION: msgspec.json.encode(source.claim).decode(),
            NAMESPACE_UID_ANNOTATION: source.namespace_uid,
        }
        metadata = {"name": source.id, "annotations": annotations}
        user.create({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": metadata, "spec": spec})
    elif volume is None or volume.handle != source.handle:
        raise FailedPrecondition(
            f"pv/{source.id} has been deleted, or is now another volume", todo="Repeat the command"
        )
    elif not _is_bound_here(user, volume, source):
        # The PersistentVolume exists, so point it at the PVC's name. That is unsafe while it is being reclaimed,
        # because the provisioner may then repeat its request to delete the volume.
        if is_being_reclaimed(volume) or volume.status.phase == "Bound":
            raise FailedPrecondition(
                f"its newest data is in pv/{volume.name}, which is still being released or is in use",
                todo="Repeat the command when it is gone. If it stays, see its events, or set its policy to Retain",
            )
        change = {"annotations": origin, "resourceVersion": volume.metadata.resource_version}
        reference = claim_ref_patch(user.namespace, source.name)
        user.patch(PersistentVolume, volume.name, {"metadata": change, "spec": {"claimRef": reference}})
    if source.entry:
        try:
            curve(*source.entry.recovery_command)
        except CurveError as error:
            raise type(error)(
                f"its volume may still be in the trash: {error.what}",
                todo=f"Remove the cause and repeat the command, or delete pv/{source.id} and choose another source",
            ) from error


def _is_bound_here(user: Kubectl, volume: PersistentVolume, source: Source) -> bool:
    claim = user.get(PersistentVolumeClaim, source.name)
    return claim is not None and claim.uid == claim_ref_of(volume).uid


def _without_foreign_options(user: Kubectl, spec: RecordedSpec) -> RecordedSpec:
    """Return a spec with only those mount options that its StorageClass has, because root applies them on a node."""
    if not spec.mount_options:
        return spec
    storage_class = user.get(StorageClass, spec.storage_class_name) if spec.storage_class_name else None
    allowed = storage_class.mount_options if storage_class else ()
    if dropped := [each for each in spec.mount_options if each not in allowed]:
        say(f"warning: not restoring mount options that the StorageClass does not have: {dropped}", err=True)
    return msgspec.structs.replace(spec, mount_options=[each for each in spec.mount_options if each in allowed])


def set_aside(user: Kubectl, claim: PersistentVolumeClaim) -> str:
    """Delete a PVC but retain its volume, and return the name of that, or "" if it has none. Raises CurveError."""
    volume = user.get(PersistentVolume, claim.spec.volume_name) if claim.spec.volume_name else None
    if volume is not None:
        if claim_ref_of(volume).uid != claim.uid or not is_reserved_for(volume, claim.namespace, claim.name):
            raise FailedPrecondition(
                f"the existing PVC names pv/{volume.name}, but is not bound to it",
                todo="Finish or cancel its migration, or delete the PVC",
            )
        # The annotation remembers the reclaim policy, for when the volume is recovered.
        former = volume.metadata.annotations.get(REPLACED_ANNOTATION) or policy_of(volume)
        metadata = {"annotations": {REPLACED_ANNOTATION: former}, "resourceVersion": volume.metadata.resource_version}
        user.patch(PersistentVolume, volume.name, {"metadata": metadata, "spec": {POLICY_FIELD: "Retain"}})
    # A PVC that had no volume may have got one since, which would be deleted with it. Requiring the resourceVersion
    # that was read prevents that.
    version = "" if volume else claim.metadata.resource_version
    user.call(
        lambda kube: kube.delete(PersistentVolumeClaim, claim.name, user.namespace, uid=claim.uid, version=version)
    )
    user.wait_until_deleted(PersistentVolumeClaim, claim.name, _CLAIM_DELETION_SECONDS)
    if (remaining := user.get(PersistentVolumeClaim, claim.name)) and remaining.uid == claim.uid:
        raise FailedPrecondition("the existing PVC has changed in the meantime", todo="Repeat the command")
    return volume.name if volume else ""


def create_claim(user: Kubectl, manifest: Manifest, *, has_replaced: bool) -> None:
    """Create a PVC. If it replaces another, wait for the ResourceQuota to notice that one's deletion."""
    deadline = time.monotonic() + (_QUOTA_SECONDS if has_replaced else 0.0)
    while True:
        try:
            recreate.create_claim(user, manifest)
            return
        except CurveError as error:
            if _QUOTA_ERROR not in error.what or time.monotonic() >= deadline:
                raise
        time.sleep(1.0)


def restore_policy(user: Kubectl, claim: PersistentVolumeClaim) -> None:
    """Give the volume of a bound PVC the reclaim policy that it had before it was set aside, if it was."""
    volume = user.get(PersistentVolume, claim.spec.volume_name)
    # This cannot be done earlier, because the provisioner would delete a volume that it still sees as Released.
    if volume is None or volume.status.phase != "Bound" or claim_ref_of(volume).uid != claim.uid or claim.is_deleting:
        return
    if policy := volume.metadata.annotations.get(REPLACED_ANNOTATION):
        change = {"metadata": {"annotations": {REPLACED_ANNOTATION: None}}, "spec": {POLICY_FIELD: policy}}
        user.patch(PersistentVolume, volume.name, change)
