"""Define the inputs of a migration's decisions: the request, the recorded progress and the observed objects."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import msgspec

from curve_operator.names import MIGRATION_KEY

Manifest = Mapping[str, Any]
SOURCE_CLAIM = re.compile(r"migrate-[0-9a-f]+-source")
"""Matches the `source_claim` of any migration."""


@dataclass(frozen=True)
class Request:
    """A user's request to migrate one PVC, either to another StorageClass or back to an old volume.

    Exactly one of `to_class` and `back_to` is set.

    Attributes:
        back_to: The name of an old PersistentVolume of the PVC.
        size: The new size as a quantity, or "" to keep the size.
        node: The node on which to copy, or "" to let the scheduler choose.
        pod_spec: The spec of a pod with the Curve image.
    """

    namespace: str
    name: str
    curve_namespace: str
    to_class: str = ""
    back_to: str = ""
    size: str = ""
    node: str = ""
    pod_spec: Manifest = field(default_factory=dict)

    @property
    def key(self) -> str:
        """A hash of the PVC's namespace and name, for use in a label, where the name itself may be too long."""
        return hashlib.sha256(f"{self.namespace}/{self.name}".encode()).hexdigest()[:20]

    def format_command(self, options: str) -> str:
        return f"kubectl curve migrate pvc/{self.name} -n {self.namespace} {options}"


class Migration(msgspec.Struct, frozen=True, omit_defaults=True):
    """The record of an unfinished migration. `to_class`, `back_to`, `size` and `node` are those of its request.

    Attributes:
        prefix: Begins the names of the temporary objects. It differs between attempts.
        claim: The parts of the original PVC that the new one needs, and its UID.
        source_policy: The reclaim policy that the source had.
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
    attributes_class: str = ""
    destination: str = ""
    destination_policy: str = ""

    @property
    def owners(self) -> list[Manifest]:
        """The `ownerReferences` of the original PVC."""
        return list(self.claim["metadata"].get("ownerReferences", ()))

    @property
    def source_claim(self) -> str:
        return f"{self.prefix}-source"

    @property
    def target_claim(self) -> str:
        return f"{self.prefix}-target"

    @property
    def pod(self) -> str:
        return f"{self.prefix}-copy"

    @property
    def binding_pod(self) -> str:
        return f"{self.prefix}-bind"

    def encode(self) -> str:
        return msgspec.json.encode(self).decode()


def find_migration(volumes: Sequence[Manifest]) -> tuple[Manifest, Migration] | None:
    """Find a PVC's unfinished migration, which is recorded in an annotation of the source PersistentVolume.

    Return that PersistentVolume and the record, or None if none of `volumes` has one.
    """
    for volume in volumes:
        if text := annotations_of(volume).get(MIGRATION_KEY):
            return volume, msgspec.json.decode(text, type=Migration)
    return None


@dataclass(frozen=True)
class Observed:
    """The Kubernetes objects from which the next step of a PVC's migration is chosen.

    The fields from `classes` on are read only while no migration is recorded.

    Attributes:
        labelled: The PVC's old PersistentVolumes, and the source and reserved destination of its unfinished migration.
        volumes: By name, those and the PersistentVolumes that the record and the PVCs refer to. While no migration
            is recorded, also those without a `claimRef`.
        pods: The pods of the PVC's namespace.
        temporary: The temporary pods and PVCs, by name.
        pod_report: The last line in the log of the pod that copies.
        pod_warning: Why that pod is pending, or why its log cannot be read.
        deleted_owners: While the PVC does not exist, the UIDs of its recorded owners that are deleted or being deleted.
        drivers: Whether each of Curve's CSI drivers is the file system driver.
    """

    claim: Manifest | None
    labelled: Sequence[Manifest] = ()
    volumes: Mapping[str, Manifest] = field(default_factory=dict)
    pods: Sequence[Manifest] = ()
    temporary: Mapping[str, Manifest] = field(default_factory=dict)
    pod_report: str = ""
    pod_warning: str = ""
    deleted_owners: Collection[str] = ()
    classes: Mapping[str, Manifest] = field(default_factory=dict)
    quotas: Sequence[Manifest] = ()
    replications: Sequence[Manifest] = ()
    drivers: Mapping[str, bool] = field(default_factory=dict)

    def volume_of(self, claim: Manifest | None) -> Manifest | None:
        """Return the PersistentVolume of a PVC, if each of the two is bound to the other."""
        if claim is None or phase_of(claim) != "Bound":
            return None
        volume = self.volumes.get(claim["spec"]["volumeName"])
        return volume if volume and volume["spec"].get("claimRef", {}).get("uid") == claim["metadata"]["uid"] else None


def name_of(item: Manifest) -> str:
    return str(item["metadata"]["name"])


def annotations_of(item: Manifest) -> Mapping[str, str]:
    return dict(item["metadata"].get("annotations", {}))


def phase_of(item: Manifest) -> str:
    return str(item.get("status", {}).get("phase", "Pending"))


def class_of(item: Manifest) -> str:
    return str(item["spec"].get("storageClassName", ""))


def policy_of(volume: Manifest) -> str:
    return str(volume["spec"]["persistentVolumeReclaimPolicy"])


def is_deleting(item: Manifest) -> bool:
    return "deletionTimestamp" in item["metadata"]


def is_provisioned(volume: Manifest) -> bool:
    """Return whether a provisioner has created a PersistentVolume, and so can delete its data."""
    return "pv.kubernetes.io/provisioned-by" in annotations_of(volume)


def has_existed_before_claim(volume: Manifest) -> bool:
    """Return whether Kubernetes has chosen an existing PersistentVolume for its PVC, instead of provisioning one."""
    return "pv.kubernetes.io/bound-by-controller" in annotations_of(volume)


def lacks_node(volume: Manifest) -> bool:
    """Return whether a PersistentVolume is a hostPath volume without node affinity, so that its node is unknown."""
    return "hostPath" in volume["spec"] and "nodeAffinity" not in volume["spec"]


def is_being_reclaimed(volume: Manifest) -> bool:
    """Return whether a PersistentVolume or its data may be deleted at any moment."""
    return is_deleting(volume) or (phase_of(volume) in ("Released", "Failed") and policy_of(volume) != "Retain")


def is_reserved_for(volume: Manifest, namespace: str, name: str) -> bool:
    reference = volume["spec"].get("claimRef", {})
    return (reference.get("namespace"), reference.get("name")) == (namespace, name)
