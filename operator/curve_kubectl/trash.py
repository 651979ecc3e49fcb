"""`kubectl curve trash`: list deleted block PVCs, and restore one from the spec that its volume has recorded.

A volume in the trash keeps the name and the spec of its former PersistentVolume in its labels. A restore creates that
PersistentVolume and a PVC again, bound to each other, and then takes the volume out of the trash. The recorded spec is
not trusted, so only its checked parts are used.

`user` is a Kubernetes client for the user's namespace. `curve` runs a `curve` command in a CSI controller's pod, and
returns its JSON output. `drivers` says for each of Curve's CSI drivers whether it provides shared files.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Annotated, Any

import msgspec
import typer

from curve_kube import claim_record
from curve_kube.objects.core import Namespace
from curve_kube.objects.meta import PROVISIONED_BY, ObjectReference
from curve_kube.objects.storage import PersistentVolume, PersistentVolumeClaim, StorageClass
from curve_kubectl import recorded_volume, recreate
from curve_kubectl.client import Curve, Kubectl
from curve_kubectl.options import OutputOption
from curve_kubectl.recorded_volume import RecordedSpec
from curve_kubectl.restore import find_installed_drivers
from curve_storage.cli.output import Column, Format, show_rows
from curve_storage.cli.terminal import say
from curve_storage.errors import AlreadyExists, CurveError, FailedPrecondition, InvalidArgument, NotFound, Unavailable
from curve_storage.telemetry import logs
from curve_storage.telemetry.claims import MANIFEST_LABEL, PERSISTENT_VOLUME_LABEL, SPEC_LABEL
from curve_storage.units import format_quantity, format_size
from curve_storage.untrusted import operand, shell_word

app = typer.Typer(help="List and restore deleted block PVCs.", no_args_is_help=True)

_log = logs.get("curve_kubectl.trash")
_COLUMNS = (
    Column("PVC", lambda row: row["name"]),
    Column("PERSISTENTVOLUME", lambda row: row["persistent_volume"]),
    Column("SIZE", lambda row: format_size(row["size"]), right=True),
    Column("DELETED", lambda row: row["deleted"]),
)
_CLAIM_FIELDS = ("accessModes", "volumeMode", "volumeAttributesClassName")
"""The fields that a PVC must have in common with its PersistentVolume, apart from the StorageClass."""


@dataclass(frozen=True)
class DeletedClaim:
    """A PVC whose volume is in the trash. `spec` is its unchecked PersistentVolume spec. `size` is in bytes."""

    name: str
    persistent_volume: str
    volume: int
    size: int
    created: str
    deleted: str
    spec: dict[str, Any]
    record: str = ""


def list_deleted(curve: Curve, namespace: str) -> list[DeletedClaim]:
    """Return the deleted PVCs of a namespace that can be restored, oldest first."""
    found = []
    for volume in curve("volume", "list", "--deleted"):
        labels = volume["labels"]
        if SPEC_LABEL in labels and PERSISTENT_VOLUME_LABEL in labels and volume["status"] != "deleting":
            spec = json.loads(labels[SPEC_LABEL])
            if spec["claimRef"]["namespace"] == namespace:
                names = spec["claimRef"]["name"], labels[PERSISTENT_VOLUME_LABEL]
                times = volume["created"], volume["deleted"]
                found.append(
                    DeletedClaim(*names, volume["id"], volume["size"], *times, spec, labels.get(MANIFEST_LABEL, ""))
                )
    return found


def _check_spec(user: Kubectl, claim: DeletedClaim, drivers: Mapping[str, bool]) -> RecordedSpec:
    """Return the parts of a deleted PVC's recorded spec that are safe to restore."""
    block_drivers = [name for name, is_shared in drivers.items() if not is_shared]
    spec = recorded_volume.parse(claim.spec, claim.volume, block_drivers)
    if not spec.mount_options:
        return spec
    # Root applies these on a node, so they count only if an administrator has also put them in the StorageClass.
    storage_class = user.get(StorageClass, spec.storage_class_name) if spec.storage_class_name else None
    allowed = storage_class.mount_options if storage_class else ()
    if dropped := [each for each in spec.mount_options if each not in allowed]:
        _log.warning("not restoring mount options that the StorageClass does not have", options=dropped)
    return msgspec.structs.replace(spec, mount_options=[each for each in spec.mount_options if each in allowed])


def restoring_manifests(claim: DeletedClaim, checked: RecordedSpec, namespace: str, name: str) -> list[dict[str, Any]]:
    """Return the PersistentVolume and the PVC `namespace`/`name` that use the volume of a deleted PVC."""
    reference = {"namespace": namespace, "name": name}
    storage = {"storage": format_quantity(claim.size)}
    # The annotation makes the provisioner delete the volume again when the PVC is deleted.
    annotations = {PROVISIONED_BY: checked.csi.driver}
    volume_spec = checked.to_manifest() | {"claimRef": reference, "capacity": storage}
    volume = {"metadata": {"name": claim.persistent_volume, "annotations": annotations}, "spec": volume_spec}
    binding = {key: volume_spec.get(key) for key in _CLAIM_FIELDS}
    # The PVC may have been deleted before the controller had recorded it.
    bare = json.dumps({"metadata": reference, "spec": {"accessModes": [], "volumeMode": "Filesystem"}})
    try:
        record = claim_record.parse(claim.record or bare)
    except ValueError as error:
        raise FailedPrecondition(f"cannot restore the PVC {name}: its record is invalid: {error}") from None
    manifest = claim_record.build_claim(
        record,
        namespace,
        name,
        size=claim_record.fit_size(record.size, storage["storage"]),
        storageClassName=checked.storage_class_name,
        volumeName=claim.persistent_volume,
        **binding,
    )
    return [{"apiVersion": "v1", "kind": "PersistentVolume", **volume}, manifest]


def restore(user: Kubectl, curve: Curve, drivers: Mapping[str, bool], target: str, new_name: str = "") -> str:
    """Restore the deleted `pvc/NAME` or `pv/NAME` in the user's namespace, and return the name of the PVC.

    `drivers` is the result of `find_installed_drivers`. The volume leaves the trash last,
    so that an interrupted call can be repeated.

    Raises:
        NotFound: The trash has no such PVC.
        AlreadyExists: Another PVC has the name.
        FailedPrecondition: `pvc/NAME` belonged to an earlier namespace of the same name, or its record is not valid.
        Unavailable: Kubernetes has not finished deleting the PersistentVolume.
    """
    kind, _, wanted = target.partition("/")
    if kind not in ("pvc", "pv") or not wanted:
        raise InvalidArgument(f"cannot restore {target!r}", todo="Use the form pvc/NAME or pv/NAME")
    deleted = list_deleted(curve, user.namespace)
    matching = [each for each in deleted if wanted == (each.name if kind == "pvc" else each.persistent_volume)]
    if not matching:
        raise NotFound(
            f"cannot restore {target}: the trash has no such block PVC of the namespace {user.namespace}",
            todo=f"See what can be restored: kubectl curve trash list -n {shell_word(user.namespace)}",
        )
    claim = matching[-1]
    # Naming the PersistentVolume instead of the PVC is how the user confirms that the tenant is the same.
    if kind == "pvc" and _is_namespace_newer(user, claim):
        raise FailedPrecondition(
            f"cannot restore {target}: it belonged to an earlier namespace named {user.namespace}, and may have "
            "another tenant's data",
            todo=f"If the tenant is the same, restore pv/{claim.persistent_volume}",
        )
    name = new_name or claim.name
    checked = _check_spec(user, claim, drivers)
    volume_manifest, claim_manifest = restoring_manifests(claim, checked, user.namespace, name)
    # Either object may be left from an interrupted call. It is reused if it belongs to this restore.
    old_claim = user.get(PersistentVolumeClaim, name)
    old_volume = user.get(PersistentVolume, claim.persistent_volume)
    if old_claim and old_claim.spec.volume_name != claim.persistent_volume:
        raise AlreadyExists(
            f"cannot restore {target}: the namespace {user.namespace} has another PVC named {name}",
            todo="Choose another name with --to",
        )
    # While it exists, the provisioner may repeat its request to delete the volume.
    if old_volume and (old_volume.is_deleting or old_volume.status.phase in ("Released", "Failed")):
        raise Unavailable(
            f"cannot restore {target}: its PersistentVolume {claim.persistent_volume} is still being deleted",
            todo="Repeat the command when it is gone",
        )
    if old_volume and (bound := (old_volume.spec.claim_ref or ObjectReference()).name) != name:
        raise AlreadyExists(
            f"cannot restore {target} as {name}: an earlier attempt has reserved its volume for the PVC {bound}",
            todo=f"Repeat the command with --to {bound}",
        )
    # The PVC comes first, because only it can be refused, for example by a ResourceQuota.
    if old_claim is None:
        recreate.create_claim(user, claim_manifest)
    elif recreate.needs_handover(old_claim):
        recreate.hand_over(user, name)
    if old_volume is None:
        user.create(volume_manifest)
    try:
        curve("volume", "recover", operand(claim.volume))
    except CurveError as error:
        raise type(error)(
            f"the PVC {name} was created, but its volume may still be in the trash: {error.what}",
            todo="Remove the cause and repeat the command, or delete the PVC",
        ) from error
    return name


def _is_namespace_newer(user: Kubectl, claim: DeletedClaim) -> bool:
    """Return whether the user's namespace was created after the PVC's volume."""
    found = user.get(Namespace, user.namespace)
    if found is None:
        return False
    return datetime.fromisoformat(found.metadata.creation_timestamp) > datetime.fromisoformat(claim.created)


def _in_controller(kubectl: Kubectl) -> Curve:
    return kubectl.in_controller(kubectl.list_driver_pods())


@app.command("list")
def list_claims(
    context: typer.Context,
    output: OutputOption = Format.TABLE,
) -> None:
    """List the deleted block PVCs of a namespace that can be restored, oldest first."""
    namespace = context.obj.for_claims().namespace
    rows = [vars(each) for each in list_deleted(_in_controller(context.obj), namespace)]
    show_rows(rows, _COLUMNS, output, empty=f"The trash has no block PVC of the namespace {namespace}.")


@app.command("restore")
def restore_claim(
    context: typer.Context,
    target: Annotated[str, typer.Argument(help="pvc/NAME for the last PVC that had this name, or pv/NAME.")],
    to: Annotated[str, typer.Option("--to", help="Give the PVC this name instead of its former one.")] = "",
) -> None:
    """Restore a deleted block PVC with its data, its PersistentVolume and its StorageClass."""
    kubectl: Kubectl = context.obj
    name = restore(kubectl.for_claims(), _in_controller(kubectl), find_installed_drivers(kubectl), target, to)
    say(f"persistentvolumeclaim/{name} restored")
