"""The steps of which a migration consists. Each is one request to the API server, or a wait.

An update or a deletion applies only to the observed version of its object, so a step that a concurrent command has
overtaken fails. The *source* is the PersistentVolume that the PVC has at the start. An annotation on it holds the
*record* of the migration.

Most steps change the `claimRef` of a PersistentVolume, which Kubernetes interprets as follows:

- With a PVC's name but no UID, the volume is *reserved*: it is Available, but only a PVC of that name can bind to it.
- With the UID of an existing PVC, it belongs to that PVC.
- With any other UID, it is *Released*. Nothing can bind to it, and its data survives only under the policy Retain.

A `Request` is what the user has asked for. Its `key`, a hash of the PVC's namespace and name, labels the volumes.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

from msgspec.structs import replace

from curve_kube.objects.meta import KubeObject, Manifest
from curve_kube.objects.storage import PersistentVolume, PersistentVolumeClaim
from curve_kubectl.migrate import manifests
from curve_kubectl.migrate.state import (
    Migration,
    Observed,
    Request,
    claim_ref_of,
    is_reserved_for,
    phase_of,
)
from curve_operator import names
from curve_operator.names import MIGRATION_KEY
from curve_storage.errors import AlreadyExists

POLICY_FIELD = "persistentVolumeReclaimPolicy"


@dataclass(frozen=True)
class Step:
    """The next step of a PVC's migration, and the message that describes it to the user.

    "ready" says that it is time to stop the application. "ask nodes" says that the step depends on `Observed.nodes`,
    which are too expensive to read for every step. "hand over" releases the `managedFields` of the recreated PVC, so
    that Helm or Argo CD can change it again with server-side apply.

    Attributes:
        subject: The manifest to create, or the kind, name and version of the object to change or delete.
        patch: A JSON merge patch.
        planned: The objects that later steps will create. The API server must accept them in a dry run first.
        warning: The reason for a wait. Unlike a new message, a new warning does not count as progress.
        milestone: What must be new for the step to count as progress, or "" if that is the message.
    """

    action: Literal["create", "hand over", "patch", "delete", "ask nodes", "wait", "ready", "done"]
    message: str
    subject: Manifest = field(default_factory=dict)
    patch: Manifest = field(default_factory=dict)
    planned: Sequence[Manifest] = ()
    warning: str = ""
    milestone: str = ""


def _identify(item: KubeObject) -> Manifest:
    """Return the subject of a step that changes an existing object."""
    version = item.metadata.resource_version
    metadata = {"namespace": item.namespace, "name": item.name, "uid": item.uid, "resourceVersion": version}
    return {"kind": item.resource.kind, "metadata": metadata}


def delete_object(item: KubeObject, message: str) -> Step:
    return Step("delete", message, _identify(item))


def touch_claim(claim: PersistentVolumeClaim, value: str, message: str) -> Step:
    """Return the step that annotates a PVC, so that Kubernetes looks at it before its next periodic check."""
    metadata = {"resourceVersion": claim.metadata.resource_version, "annotations": {MIGRATION_KEY: value}}
    return Step("patch", message, _identify(claim), {"metadata": metadata})


def hand_over(claim: PersistentVolumeClaim) -> Step:
    return Step("hand over", "handing the PVC over to the tool that has deployed it", _identify(claim))


def patch_volume(volume: PersistentVolume, message: str, metadata: Manifest | None = None, **spec: Any) -> Step:
    version = {"resourceVersion": volume.metadata.resource_version}
    return Step("patch", message, _identify(volume), {"metadata": {**version, **(metadata or {})}, "spec": spec})


def write_record(source: PersistentVolume, migration: Migration, message: str) -> Step:
    """Return the step that writes the record of the migration to the source."""
    return patch_volume(source, message, {"annotations": {MIGRATION_KEY: migration.encode()}})


def claim_ref_patch(namespace: str, name: str, uid: str | None = None) -> dict[str, str | None]:
    """Return the patch of a `claimRef`. Without a UID, it reserves the volume for the next PVC of this name."""
    return {"namespace": namespace, "name": name, "uid": uid, "resourceVersion": None}


def take_source(request: Request, source: PersistentVolume, migration: Migration) -> Step:
    """Return the step that takes the source away from the PVC, and records that in the same update.

    The source is reserved for a temporary PVC, `source_claim`, so the user's PVC becomes Lost.
    """
    record = replace(migration, is_in_service=False)
    return patch_volume(
        source,
        f"retaining pv/{source.name}. From now on, no pod can start with the PVC until the migration has ended",
        {"labels": {MIGRATION_KEY: request.key}, "annotations": {MIGRATION_KEY: record.encode()}},
        claimRef=claim_ref_patch(request.curve_namespace, migration.source_claim),
        persistentVolumeReclaimPolicy="Retain",
    )


def release_volume(request: Request, volume: PersistentVolume, **metadata: Any) -> Step:
    """Return the step that retains a PersistentVolume and prevents any new PVC from binding to its stale data."""
    return patch_volume(
        volume,
        f"retaining pv/{volume.name}",
        {"labels": {MIGRATION_KEY: request.key}, **metadata},
        # No PVC has the volume's UID.
        claimRef=claim_ref_patch(request.namespace, request.name, volume.uid),
        persistentVolumeReclaimPolicy="Retain",
    )


def reserve_volume(
    request: Request,
    volume: PersistentVolume,
    namespace: str,
    name: str,
    claim: PersistentVolumeClaim | None,
    **spec: Any,
) -> Step | None:
    """Return the step that lets the PVC `name` bind to a volume, or None if it can. The PVC need not exist."""
    uid_to_write, *also_accepted = _list_suitable_uids(volume, claim)
    present_uid = claim_ref_of(volume).uid or None
    if is_reserved_for(volume, namespace, name) and present_uid in (uid_to_write, *also_accepted):
        return None
    return patch_volume(
        volume,
        f"reserving pv/{volume.name} for the PVC",
        # The label lets a later command find the reservation even if the record has been lost.
        {"labels": {MIGRATION_KEY: request.key}},
        claimRef=claim_ref_patch(namespace, name, uid_to_write),
        persistentVolumeReclaimPolicy="Retain",
        **spec,
    )


def _list_suitable_uids(volume: PersistentVolume, claim: PersistentVolumeClaim | None) -> list[str | None]:
    """Return the UIDs in a `claimRef` that let the PVC bind, the one to write first. None stands for no UID."""
    # The PVC has yet to be created, or to be created again because it names another volume. Its UID is not known.
    if claim is None or claim.spec.volume_name not in ("", volume.name):
        return [None]
    # Kubernetes fills in the UID when it binds a Pending PVC, and may have done so already.
    if phase_of(claim) == "Pending":
        return [None, claim.uid]
    # It does not do that for a PVC that is bound or has lost its volume.
    return [claim.uid]


def wait_for_deletion(pods: Sequence[str]) -> Step:
    return Step("wait", f"waiting until these pods have been deleted: {names.abbreviate(pods)}")


def explain_cancelling(request: Request, source: PersistentVolume) -> str:
    return f"To cancel the migration, run: {request.format_command('--back-to', source.name)}"


def refuse_replacement(request: Request, claim: PersistentVolumeClaim, retained: PersistentVolume) -> AlreadyExists:
    """Return the error for a PVC that someone has created again for another volume. The user must choose its data."""
    volume = claim.spec.volume_name
    keeping = f". To keep pv/{volume} instead and end the migration, run: {request.format_command('--back-to', volume)}"
    return AlreadyExists(
        f"cannot give the PVC its data: it was created again by someone else, for pv/{volume}",
        todo=f"Its former data is retained in pv/{retained.name}. To use that, suspend the tool that has created the "
        "PVC, stop its pods, save anything that was written to it, delete it, and repeat the command"
        + (keeping if phase_of(claim) == "Bound" else ""),
    )


def find_original(observed: Observed, migration: Migration) -> PersistentVolumeClaim | None:
    """Return the PVC with which the migration began, unless it has been deleted."""
    return observed.claim if observed.claim and observed.claim.uid == migration.claim["uid"] else None


def summarize_claim(observed: Observed) -> Manifest:
    """Return the parts of the PVC that the record keeps, in order to create it again."""
    assert observed.claim_manifest is not None
    return manifests.summarize_claim(observed.claim_manifest)


def build_claims(request: Request, source: PersistentVolume, migration: Migration) -> list[dict[str, Any]]:
    """Return the two temporary PVCs through which a pod copies the source.

    During the *first pass*, the application still uses the source. The pod then reads through an *alias*, a second
    PersistentVolume for the same storage.
    """
    build_read_claim = manifests.build_alias_claim if migration.is_in_first_pass else manifests.build_source_claim
    return [build_read_claim(request, migration, source), manifests.build_target_claim(request, migration, source)]
