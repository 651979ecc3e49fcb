"""What a site of a replication has observed about its PVCs, and the tests that concern a single PVC.

A replication copies the PVCs of a namespace from a primary site to a standby. A block PVC travels into a *copy* of its
volume, and a shared PVC as backups of its directory. This module performs no I/O.
"""

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

import msgspec

from curve_kube.objects.custom import CurveReplication, ReplicationSpec
from curve_kube.objects.meta import BIND_COMPLETED, LabelSelector
from curve_kube.objects.storage import CsiSource, PersistentVolume, PersistentVolumeClaim, StorageClass
from curve_kube.replication import AWAITS_DATA, ClaimStatus, SiteStatus
from curve_storage.model.pool_names import is_local_pool

OPT_OUT = f"annotate it with {AWAITS_DATA}=false"
"""The end of a message that tells the user how to exempt a PVC from the replication."""
_PROVISIONED_SOURCES = ("PersistentVolumeClaim", "VolumeSnapshot")


@dataclass(frozen=True)
class VolumeCopy:
    """This site's copy of a replicated block volume. `manifest` describes its PVC in JSON."""

    csi_id: str
    manifest: str = ""
    pool: str = ""
    encrypted: bool = False
    persistent_volume: PersistentVolume | None = None
    had_claim: bool = False
    """Whether the volume, whose PVC is missing or unbound, has belonged to a PVC at this site."""
    key_problem: str = ""
    """Why the volume cannot be opened, if this site's keyring lacks its key."""


@dataclass(frozen=True)
class Observed:
    """The PVCs, replicated volumes and StorageClasses of one site, from which the state of each PVC is derived.

    All mappings but `drivers` and `classes` are keyed by the name of the PVC.

    Attributes:
        drivers: The name of the driver of each kind, "block" and "fs".
        claims: All PVCs of the namespace.
        csi_volumes: `spec.csi` of the PersistentVolumes of the bound PVCs that concern the replication.
        copies: This site's volume for each replicated block PVC.
        shared: The shared PVCs as the primary has last described them.
        local_pools: The names by which StorageClasses select local pools.
        retained: The paths of the copies that this site has kept of volumes that left the replication.
    """

    cluster: str
    drivers: Mapping[str, str]
    claims: Mapping[str, PersistentVolumeClaim] = field(default_factory=dict)
    csi_volumes: Mapping[str, CsiSource] = field(default_factory=dict)
    copies: Mapping[str, VolumeCopy] = field(default_factory=dict)
    shared: Mapping[str, ClaimStatus] = field(default_factory=dict)
    classes: Mapping[str, StorageClass] = field(default_factory=dict)
    local_pools: Collection[str] = ()
    retained: Mapping[str, str] = field(default_factory=dict)

    def find_directory(self, name: str) -> str:
        """Return FILESYSTEM/DIRECTORY of a PVC that is bound to a shared volume that can be backed up, or else ""."""
        source = self.csi_volumes.get(name)
        # A handle is `1.<cluster>/<file system>/<directory>`. A manually created one may name a whole file system or a
        # nested directory, neither of which can be backed up.
        path = source.volume_handle.partition("/")[2] if source and source.driver == self.drivers.get("fs") else ""
        return path if path.count("/") == 1 else ""

    def find_block_volume(self, name: str) -> str:
        """Return the CSI ID of the block volume of this cluster to which a PVC is bound, or else ""."""
        handle = self.csi_volumes.get(name, CsiSource()).volume_handle
        # Only the handles of block volumes have a dot after `1.<cluster>`.
        return handle if handle.startswith(f"1.{self.cluster}.") else ""


def status_of(resource: CurveReplication) -> SiteStatus:
    return SiteStatus.model_validate(resource.status)


def is_claim_name(text: str) -> bool:
    return bool(re.fullmatch("[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?", text))


def is_selected(spec: ReplicationSpec, claim: PersistentVolumeClaim) -> bool:
    """Return whether the spec of a CurveReplication selects a PVC. It never selects a pod's ephemeral volume."""
    owner = claim.metadata.controller
    is_ephemeral = owner is not None and owner.kind == "Pod"
    is_in_namespace = claim.namespace == spec.claims.namespace
    return is_in_namespace and not is_ephemeral and spec.claims.selector.matches(claim.metadata.labels)


def is_exempt(claim: PersistentVolumeClaim) -> bool:
    """Return whether a user has annotated a PVC to say that it does not need replicated data."""
    return claim.metadata.annotations.get(AWAITS_DATA) == "false"


def has_waited(claim: PersistentVolumeClaim) -> bool:
    """Return whether the driver has marked this PVC as waiting for replicated data.

    The mark is the PVC's UID, so it does not apply to a copy of the manifest.
    """
    return claim.metadata.annotations.get(AWAITS_DATA) == claim.uid


def bound_volume(claim: PersistentVolumeClaim | None) -> str:
    """Return the name of the PersistentVolume to which a PVC is or was bound, or ""."""
    return claim.spec.volume_name if claim and claim.status.phase in ("Bound", "Lost") else ""


def check_class(name: str, kind: str, observed: Observed, *, may_be_local: bool = False) -> str:
    """Return why a StorageClass cannot hold replicated data of the driver kind `kind`, or ""."""
    found = observed.classes.get(name)
    if found is None or found.provisioner != observed.drivers.get(kind):
        return f"this Curve cluster has no StorageClass {name!r} for {'shared' if kind == 'fs' else 'block'} volumes"
    if not may_be_local and found.parameters.get("pool") in observed.local_pools:
        return f"the StorageClass {name} has local volumes, but a standby needs a class of a replicated pool"
    return ""


class _StoredSpec(msgspec.Struct, rename="camel"):
    # There is no default, because a raw block volume must never pass for a file system.
    volume_mode: str


class _StoredClaim(msgspec.Struct):
    spec: _StoredSpec


def check_volume_mode(claim: PersistentVolumeClaim, manifest: str) -> str:
    """Return an error message if a PVC's volumeMode differs from that at the primary site, or else "".

    With the wrong mode, a node might format a volume that holds raw data.
    """
    if not manifest:
        return ""
    try:
        at_primary = msgspec.json.decode(manifest, type=_StoredClaim)
    except msgspec.MsgspecError, RecursionError:
        return "its volumeMode cannot be checked, because the primary has sent no valid description of the PVC"
    mode = claim.spec.volume_mode
    return "" if mode == at_primary.spec.volume_mode else f"its volumeMode is {mode}, unlike at the primary"


def check_pending(claim: PersistentVolumeClaim, entry: ClaimStatus, copy: VolumeCopy | None, observed: Observed) -> str:
    """Return why an unbound PVC, as it is specified, could not receive its replicated data, or "".

    `entry` is the PVC's entry in the status of the replication. `copy` is None for a shared PVC, which has no copy.
    """
    name = claim.spec.storage_class_name or ""
    # A former primary may keep a local volume that it already has.
    is_local = copy is not None and is_local_pool(copy.pool)
    kind = "block" if copy else "fs"
    if problem := check_class(name, kind, observed, may_be_local=is_local):
        return problem
    if copy and not copy.encrypted and observed.classes[name].parameters.get("encrypted") == "true":
        return f"the StorageClass {name} requires encryption, but the primary's volume is not encrypted"
    # While Kubernetes is binding the PVC, `volume_name` is its own choice and not the user's.
    is_binding = BIND_COMPLETED in claim.metadata.annotations
    if not is_binding and (claim.spec.volume_name or claim.spec.selector not in (None, LabelSelector())):
        return "it asks for an existing PersistentVolume"
    # The provisioner leaves such a PVC to its populator, and never asks the driver.
    if (source := claim.spec.data_source_ref) and source.kind not in _PROVISIONED_SOURCES:
        return f"a volume populator would fill it from a {source.kind}"
    return check_volume_mode(claim, entry.manifest)
