"""Define the inputs of a migration's decisions: the request, the recorded progress and the observed objects.

A migration copies the *source*, a PVC's present PersistentVolume, to a new one, the *target*. A pod in Curve's
namespace does that through two temporary PVCs. The PVC is then created again on the *destination*, which is the target
unless the user goes back or cancels. The source is retained as an *old volume*. See `plan` for the steps.

The *first pass* copies while the application runs, and reads through the *alias*, a second PersistentVolume for the
source's storage. The *last pass* completes the copy after the application has stopped.
"""

import hashlib
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, NamedTuple

import msgspec

from curve_kube.objects.core import Node, ResourceQuota
from curve_kube.objects.custom import CurveReplication
from curve_kube.objects.decoding import decode, from_manifest
from curve_kube.objects.meta import BOUND_BY_CONTROLLER, PROVISIONED_BY, KubeObject, Manifest, ObjectReference
from curve_kube.objects.pods import Pod
from curve_kube.objects.storage import PersistentVolume, PersistentVolumeClaim, StorageClass
from curve_kubectl.migrate.source_kind import SourceKind
from curve_operator.names import MIGRATION_KEY
from curve_storage.untrusted import shell_word

SOURCE_CLAIM = re.compile(r"migrate-[0-9a-f]+-source")
"""Matches the `source_claim` of any migration."""
ALIAS_VOLUME = re.compile(r"migrate-[0-9a-f]+-alias-volume")
"""Matches the `alias_volume` of any migration."""
READY_REPORT = "the first pass is complete"
"""Begins the reports of a pod that has left little for the last pass."""
TOO_SMALL_REPORT = "the new volume is too small"
LIVE_OPTION = "--live"
"""The option of `copier` that distinguishes the pod of the first pass from that of the last one."""
TRUST_OPTION = "--trust-versions"
"""The option of `copier` that lets the last pass skip the files that the first one has found unchanged at its end."""


def key_of(namespace: str, name: str) -> str:
    """Return a hash of a PVC's namespace and name, for use in a label, where the name itself may be too long."""
    return hashlib.sha256(f"{namespace}/{name}".encode()).hexdigest()[:20]


@dataclass(frozen=True)
class Request:
    """A user's request to migrate one PVC, either to another StorageClass or back to an old volume.

    Exactly one of `to_class` and `back_to` is set, unless the request is to `cancel`.

    Attributes:
        back_to: The name of an old PersistentVolume of the PVC.
        cancel: Whether to cancel the unfinished migration, or to finish it if it is too late for that.
        size: The new size as a quantity, or "" to keep the size.
        node: The node on which to copy, or "" to let the scheduler choose.
        offline: Whether to make no first pass while the application runs.
        allow_unencrypted: Whether an encrypted PVC may move to a class that does not encrypt.
        pod_spec: The spec of a pod with the Curve image.
    """

    namespace: str
    name: str
    curve_namespace: str
    to_class: str = ""
    back_to: str = ""
    cancel: bool = False
    size: str = ""
    node: str = ""
    offline: bool = False
    allow_unencrypted: bool = False
    pod_spec: Manifest = field(default_factory=dict)

    @property
    def key(self) -> str:
        return key_of(self.namespace, self.name)

    def format_command(self, option: str, value: str) -> str:
        return (
            f"kubectl curve migrate pvc/{shell_word(self.name)} -n {shell_word(self.namespace)} {option} "
            f"{shell_word(value)}"
        )


class Migration(msgspec.Struct, frozen=True, omit_defaults=True):
    """The record of an unfinished migration. `to_class`, `back_to` and `size` are those of its request.

    Attributes:
        prefix: Begins the names of the temporary objects. It differs between attempts.
        claim: The parts of the original PVC that the new one needs, and its UID.
        source_policy: The reclaim policy that the source had.
        node: The node on which to copy, or "" to let the scheduler choose.
        is_in_service: Whether the PVC still has the source, so that its pods can run.
        has_first_pass: Whether a pod begins to copy while the application runs. It reads through the alias.
        has_watched_stop: Whether that pod was still running when the application had stopped, and so saw every change.
        is_unguarded: Whether only the order of the pods keeps two nodes from mounting the source. See `SourceKind`.
        lacks_node: Whether the source is a path that may have other data, or none, on each node.
        is_enlarged: Whether the target has been replaced with a larger one, because the files did not fit.
        attributes_class: The VolumeAttributesClass of the new volume, or "".
        destination: The PersistentVolume that the PVC will have, or "" until that is decided.
        destination_policy: The reclaim policy that the destination will have at the end.
    """

    prefix: str
    claim: dict[str, Any]
    source_policy: str
    to_class: str = ""
    back_to: str = ""
    size: str = ""
    node: str = ""
    is_in_service: bool = False
    has_first_pass: bool = False
    has_watched_stop: bool = False
    is_unguarded: bool = False
    lacks_node: bool = False
    is_enlarged: bool = False
    attributes_class: str = ""
    destination: str = ""
    destination_policy: str = ""

    @property
    def owners(self) -> list[Manifest]:
        """The `ownerReferences` of the original PVC."""
        return list(self.claim["metadata"].get("ownerReferences", ()))

    @property
    def is_in_first_pass(self) -> bool:
        return self.has_first_pass and self.is_in_service

    @property
    def source_claim(self) -> str:
        return f"{self.prefix}-source"

    @property
    def alias_volume(self) -> str:
        """The name of a second PersistentVolume for the storage of the source, which the PVC can keep meanwhile."""
        return f"{self.prefix}-alias-volume"

    @property
    def alias_claim(self) -> str:
        return f"{self.prefix}-alias"

    @property
    def read_claim(self) -> str:
        """The name of the temporary PVC through which the pod reads."""
        return self.alias_claim if self.is_in_first_pass else self.source_claim

    @property
    def _target_prefix(self) -> str:
        return f"{self.prefix}-larger" if self.is_enlarged else self.prefix

    @property
    def target_claim(self) -> str:
        return f"{self._target_prefix}-target"

    @property
    def pod(self) -> str:
        """The name of the pod that copies. Both passes use it, so their pods cannot exist at the same time."""
        return f"{self._target_prefix}-copy"

    @property
    def binding_pod(self) -> str:
        """The name of the idle pod that makes a class with WaitForFirstConsumer provision the target."""
        return f"{self._target_prefix}-bind"

    def encode(self) -> str:
        return msgspec.json.encode(self).decode()


class RecordedMigration(NamedTuple):
    """An unfinished migration, and the PersistentVolume whose annotation holds its record."""

    source: PersistentVolume
    migration: Migration


def find_migration(volumes: Sequence[PersistentVolume]) -> RecordedMigration | None:
    """Return a PVC's unfinished migration, or None if none of its `volumes` has the record of one."""
    for volume in volumes:
        if text := volume.metadata.annotations.get(MIGRATION_KEY):
            return RecordedMigration(volume, decode(text.encode(), Migration))
    return None


@dataclass(frozen=True)
class NodeReport:
    """A node that can reach the source, and the answer of its kubelet if that was asked.

    Attributes:
        running: The metadata of the pods that run on the node.
        error: Why the kubelet has not answered.
    """

    node: Node
    running: Sequence[KubeObject] = ()
    error: str = ""


@dataclass(frozen=True)
class Observed:
    """The Kubernetes objects from which the next step of a PVC's migration is chosen.

    The fields from `classes` on are read only while no migration is recorded.

    Attributes:
        claim_manifest: The PVC with all its fields, from which its replacement is built.
        labelled: The PVC's old PersistentVolumes, and the source, alias and reserved destination of its migration.
        volumes: By name, those and the PersistentVolumes that the record and the PVCs refer to. While no migration
            is recorded, also those without a `claimRef`.
        pods: The pods of the PVC's namespace.
        temporary_claims: The PVCs that migrations of this PVC have created in Curve's namespace, by name.
        temporary_pods: Their pods, by name.
        pod_report: The last line in the log of the pod that copies.
        pod_warning: Why that pod is pending, or why its log cannot be read.
        deleted_owners: While the PVC does not exist, the UIDs of its recorded owners that are deleted or being deleted.
        source_manifest: The source with all its fields, while an alias may have to be built from it.
        nodes: The nodes that can reach the source, or None unless a step has asked for them.
        drivers: Whether each of Curve's CSI drivers is the file system driver.
        loses_encryption: Whether the PVC's volume is encrypted, but those of the requested class are not.
        source_kind: What a migration may assume about the PVC's volume.
    """

    claim_manifest: Manifest | None
    labelled: Sequence[PersistentVolume] = ()
    volumes: Mapping[str, PersistentVolume] = field(default_factory=dict)
    pods: Sequence[Pod] = ()
    temporary_claims: Mapping[str, PersistentVolumeClaim] = field(default_factory=dict)
    temporary_pods: Mapping[str, Pod] = field(default_factory=dict)
    pod_report: str = ""
    pod_warning: str = ""
    deleted_owners: Collection[str] = ()
    source_manifest: Manifest | None = None
    nodes: Sequence[NodeReport] | None = None
    classes: Mapping[str, StorageClass] = field(default_factory=dict)
    quotas: Sequence[ResourceQuota] = ()
    replications: Sequence[CurveReplication] = ()
    drivers: Mapping[str, bool] = field(default_factory=dict)
    loses_encryption: bool = False
    source_kind: SourceKind = field(default_factory=SourceKind)

    @cached_property
    def claim(self) -> PersistentVolumeClaim | None:
        return None if self.claim_manifest is None else from_manifest(PersistentVolumeClaim, self.claim_manifest)

    @property
    def temporary(self) -> dict[str, PersistentVolume | PersistentVolumeClaim | Pod]:
        aliases = {each.name: each for each in self.labelled if ALIAS_VOLUME.fullmatch(each.name)}
        return {**aliases, **self.temporary_claims, **self.temporary_pods}

    def volume_of(self, claim: PersistentVolumeClaim | None) -> PersistentVolume | None:
        """Return the PersistentVolume of a PVC, if each of the two is bound to the other."""
        if claim is None or phase_of(claim) != "Bound":
            return None
        volume = self.volumes.get(claim.spec.volume_name)
        return volume if volume and claim_ref_of(volume).uid == claim.uid else None


def phase_of(item: Pod | PersistentVolumeClaim | PersistentVolume) -> str:
    return item.status.phase or "Pending"


def class_of(item: PersistentVolumeClaim | PersistentVolume) -> str:
    return item.spec.storage_class_name or ""


def policy_of(volume: PersistentVolume) -> str:
    return volume.spec.persistent_volume_reclaim_policy


def claim_ref_of(volume: PersistentVolume) -> ObjectReference:
    """Return the PVC to which a PersistentVolume is bound or reserved. All fields are empty if there is none."""
    return volume.spec.claim_ref or ObjectReference()


def is_provisioned(volume: PersistentVolume) -> bool:
    """Return whether a provisioner has created a PersistentVolume, and so can delete its data."""
    return PROVISIONED_BY in volume.metadata.annotations


def has_existed_before_claim(volume: PersistentVolume) -> bool:
    """Return whether Kubernetes has chosen an existing PersistentVolume for its PVC, instead of provisioning one."""
    return BOUND_BY_CONTROLLER in volume.metadata.annotations


def is_being_reclaimed(volume: PersistentVolume) -> bool:
    """Return whether a PersistentVolume or its data may be deleted at any moment."""
    return volume.is_deleting or (phase_of(volume) in ("Released", "Failed") and policy_of(volume) != "Retain")


def is_reserved_for(volume: PersistentVolume, namespace: str, name: str) -> bool:
    reference = claim_ref_of(volume)
    return reference.namespace == namespace and reference.name == name
