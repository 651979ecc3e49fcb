"""Decide which data belongs to which PVC of a replication. This performs no I/O.

A replication copies the PVCs of a namespace from one site, the primary, to another, the standby. A promotion makes a
site the primary, and a demotion makes it a standby. A block PVC travels as a series of points (snapshots of all volumes
at one instant) into a replica volume. A shared PVC travels as backups, of which the demotion makes a final one. "The
service" is the snapshotclone service, which moves the data. A site is serving while it is the primary and is not being
demoted.

The aim is that no PVC silently gets an empty or outdated volume in place of its data. A user can exempt a PVC from that
with an annotation. Each PVC has one of these states: Bound (it has the replicated data), Reserved (the data waits for
it), Releasing (it was deleted, but it or its PersistentVolume still exists), Missing (it waits, but there is no data),
Conflict (it has other data, or cannot use the replicated data) and Unsupported (it cannot be replicated).

The status is rebuilt in every *round*. In the functions below, `entry` is the status that is being built for a PVC,
`before` is the site's status from the previous round, and `last` is the PVC's entry in it. `is_primary` is the role
now. At a primary, `before.role` tells how it came to be one:

    ""         The resource is *new*, as in a rebuilt Kubernetes cluster. Nothing is known about earlier rounds.
    "Standby"  This is the first round after a promotion.
    "Primary"  The site was the primary already.

An entry describes the PVC's replicated data in one of two fields: `volume` for a block volume, or `shared` for the
directory whose backups hold the files. With neither, the replication has no data for the PVC. `bound_to` is the
PersistentVolume to which the PVC is actually bound, and the state is Reserved unless another is set. The *source* of a
PVC is the volume or directory that the primary replicates.

A shared PVC was last served by the cluster `shared.cluster`, which has its directory. It refers to up to three backups:

    shared.origin  The backup from which that directory was restored.
    shared.final   The backup that a demotion has made of that directory.
    backup         The backup from which this site would restore the PVC now.

A primary is *superseded* if the other site has been promoted as well, and more recently.

`assess_claims` computes the entries for the status. `choose_source` later reads them for CreateVolume. Kubernetes could
also bind a waiting PVC to an existing PersistentVolume without asking the driver, which the *admission policy* of the
Helm chart prevents.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

import msgspec
from pydantic import TypeAdapter, ValidationError

from curve_csi.block import volume_id
from curve_csi.snapshots.claims import labels_of
from curve_kube.objects.custom import CurveReplication, ReplicationSpec
from curve_kube.objects.meta import BIND_COMPLETED, LabelSelector
from curve_kube.objects.storage import CsiSource, PersistentVolume, PersistentVolumeClaim, StorageClass
from curve_kube.replication import AWAITS_DATA, ClaimState, ClaimStatus, SharedSource, SiteStatus
from curve_storage.errors import Corruption, FailedPrecondition
from curve_storage.model.pool_names import is_local_pool
from curve_storage.telemetry.claims import MANIFEST_LABEL, NOT_PRIMARY
from curve_storage.untrusted import shell_word

_CLAIMS = TypeAdapter(list[ClaimStatus])
_OPT_OUT = f"annotate it with {AWAITS_DATA}=false"
_PROVISIONED_SOURCES = ("PersistentVolumeClaim", "VolumeSnapshot")


class RoleUndecided(FailedPrecondition):
    """A PVC cannot be provisioned yet, because it is not certain that this site is the primary of its replication.

    If the site turns out to be the primary and has no replicated data for the PVC, the PVC gets an ordinary volume.
    """


@dataclass(frozen=True)
class Replica:
    """This site's copy of a replicated block volume. `manifest` describes its PVC in JSON."""

    csi_id: str
    manifest: str = ""
    pool: str = ""
    encrypted: bool = False
    persistent_volume: PersistentVolume | None = None
    had_claim: bool = False
    """Whether the volume, whose PVC is missing or unbound, has belonged to a PVC at this site."""


@dataclass(frozen=True)
class Observed:
    """The PVCs, replicated volumes and StorageClasses of one site, from which the state of each PVC is derived.

    All mappings but `drivers` and `classes` are keyed by the name of the PVC.

    Attributes:
        drivers: The name of the driver of each kind, "block" and "fs".
        claims: All PVCs of the namespace.
        sources: `spec.csi` of the PersistentVolumes of the bound PVCs that concern the replication.
        shared: The shared PVCs as the primary has last described them.
        local_pools: The names by which StorageClasses select local pools.
        retained: The paths of the copies that this site has kept of volumes that left the replication.
    """

    cluster: str
    drivers: Mapping[str, str]
    claims: Mapping[str, PersistentVolumeClaim] = field(default_factory=dict)
    sources: Mapping[str, CsiSource] = field(default_factory=dict)
    replicas: Mapping[str, Replica] = field(default_factory=dict)
    shared: Mapping[str, ClaimStatus] = field(default_factory=dict)
    classes: Mapping[str, StorageClass] = field(default_factory=dict)
    local_pools: Collection[str] = ()
    retained: Mapping[str, str] = field(default_factory=dict)

    def find_directory(self, name: str) -> str:
        """Return FILESYSTEM/DIRECTORY of a PVC that is bound to a shared volume that can be backed up, or else ""."""
        source = self.sources.get(name)
        # A handle is `1.<cluster>/<file system>/<directory>`. A manually created one may name a whole file system or a
        # nested directory, neither of which can be backed up.
        path = source.volume_handle.partition("/")[2] if source and source.driver == self.drivers.get("fs") else ""
        return path if path.count("/") == 1 else ""

    def find_block_volume(self, name: str) -> str:
        """Return the CSI ID of the block volume of this cluster to which a PVC is bound, or else ""."""
        handle = self.sources.get(name, CsiSource()).volume_handle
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


def _has_waited(claim: PersistentVolumeClaim) -> bool:
    """Return whether the driver has marked this PVC as waiting for replicated data.

    The mark is the PVC's UID, so it does not apply to a copy of the manifest.
    """
    return claim.metadata.annotations.get(AWAITS_DATA) == claim.uid


def bound_volume(claim: PersistentVolumeClaim | None) -> str:
    """Return the name of the PersistentVolume to which a PVC is or was bound, or ""."""
    return claim.spec.volume_name if claim and claim.status.phase in ("Bound", "Lost") else ""


def choose_source(
    resources: Sequence[CurveReplication], claim: PersistentVolumeClaim
) -> tuple[ClaimStatus, bool] | None:
    """Choose the replicated volume or backup for a new PVC, or return None if it gets an ordinary volume.

    The second value of the result says whether the PVC belongs to a drill (a test of a failover).

    Raises:
        FailedPrecondition: The PVC must wait.
    """
    namespace = claim.namespace
    name = claim.name
    for resource in resources:
        spec = resource.settings
        status = status_of(resource)
        replication = resource.name
        drill = next((each for each in status.drills if each.namespace == namespace), None)
        if drill is None and spec.claims.namespace != namespace:
            continue
        entry = next((each for each in (drill.claims if drill else status.claims) if each.name == name), None)
        # An exemption counts unless it would discard the data of a site that is not serving, because Git or Velero may
        # have copied the annotation from the primary.
        has_data = entry is not None and bool(entry.volume or entry.shared)
        if is_exempt(claim) and (drill or status.is_serving or not has_data):
            continue
        if not drill and not status.is_serving and (entry or is_selected(spec, claim)):
            # A primary is not serving while its resource is new, although the service may have data for it, or during a
            # demotion, which may still be refused. A superseded primary has certainly lost the role.
            if (status.role or spec.initial_role) == "Primary" and status.phase != "Superseded":
                raise RoleUndecided(
                    f"the PVC waits until it is certain that this site is the primary of {replication}",
                    todo="See `kubectl curve replication status`",
                )
            raise FailedPrecondition(
                f"the PVC waits for its replicated data, because {NOT_PRIMARY} {replication}",
                todo=f"It is bound after `kubectl curve replication promote {shell_word(replication)}`",
            )
        if entry and entry.state == "Reserved" and (entry.volume or entry.backup):
            return entry, drill is not None
        # From here on there is no data to give. A PVC with a data source of its own does not end up empty.
        if entry and entry.state == "Missing" and not claim.spec.data_source:
            raise FailedPrecondition(
                f"{replication} has no data for the PVC",
                todo=f"See `kubectl curve replication status`. For an empty volume, {_OPT_OUT}",
            )
        # This leaves Releasing, Conflict, and Reserved for a shared PVC without a backup, all of which must wait.
        if entry and entry.state not in ("Bound", "Unsupported", "Missing"):
            reason = entry.message or "its backup has not been found yet"
            raise FailedPrecondition(f"the PVC cannot get its data from {replication}: {reason}")
    # No replication has claimed the PVC, but it was marked while it waited at a standby. The mark outlives the
    # CurveReplication, so deleting that or changing its selector does not give the PVC an empty volume.
    if _has_waited(claim):
        raise FailedPrecondition(
            "the PVC has waited for replicated data, but no CurveReplication has any for it",
            todo=f"Restore it from a backup. For an empty volume, {_OPT_OUT}",
        )
    return None


def list_ordinary_claims(status: SiteStatus, observed: Observed) -> list[str]:
    """Return the UIDs of the unbound PVCs that expect no replicated data.

    The admission policy lets these bind to any PersistentVolume.
    """
    members = {each.name for each in status.claims}
    return sorted(
        claim.uid
        for name, claim in observed.claims.items()
        if not bound_volume(claim) and (name not in members or (status.is_serving and is_exempt(claim)))
    )


def find_standby_of(resources: Sequence[CurveReplication], csi_id: str) -> str:
    """Return the name of the replication for which this site keeps a block volume as a standby copy, or "".

    Such a volume must not be deleted or expanded.
    """
    for resource in resources:
        status = status_of(resource)
        if not status.is_serving and any(each.volume == csi_id for each in status.claims if each.volume):
            return resource.name
    return ""


def list_outdated_volumes(resources: Sequence[CurveReplication]) -> set[str]:
    """Return the paths of the block volumes whose PVCs the other site has replaced or deleted.

    Such a volume has left the replication and is only retained, while this site's PVC is still bound to it. The driver
    refuses to attach it, because pods would start on outdated data.
    """
    return {
        path
        for status in map(status_of, resources)
        for each in status.claims
        if each.state == "Conflict" and each.bound_to and (path := volume_id.path_for(each.bound_to)) in status.retained
    }


def _is_own(entry: ClaimStatus, cluster: str) -> bool:
    """Return whether a shared PVC was last served by this cluster, which has made no final backup of it."""
    return entry.shared is not None and entry.shared.cluster == cluster and not entry.shared.final


def encode_shared(claims: Sequence[ClaimStatus], final_backups: Mapping[str, str], cluster: str) -> str:
    """Encode a replication's shared PVCs and their final backups as JSON, from which the other site learns of them."""
    described = []
    for each in claims:
        if each.shared:
            # The final backup must have all files. If this site has served the PVC, only the backup of the present
            # demotion does. Otherwise no file has changed here, so an earlier backup is still final: the one that this
            # site would restore or, if it has found none, the one that the other site has named.
            was_served = each.state == "Bound" or _is_own(each, cluster)
            final = final_backups.get(each.name, "") if was_served else each.backup or each.shared.final
            source = each.shared.model_copy(update={"final": final})
            described.append(ClaimStatus(name=each.name, manifest=each.manifest, shared=source))
    return _CLAIMS.dump_json(described, exclude_defaults=True).decode()


def decode_shared(description: str, before: SiteStatus) -> dict[str, ClaimStatus]:
    """Decode the untrusted JSON list of a replication's shared PVCs, and return them by name. Raises Corruption."""
    try:
        # The description is the primary's result of `encode_shared`, which the service passes on. It is empty for a
        # while after a loss of the service's etcd, and the previous round's list is then used.
        found = _CLAIMS.validate_json(description) if description else before.claims
    except ValidationError as error:
        raise Corruption(
            "the other site's list of shared PVCs is invalid", todo="Check who can write to the bucket"
        ) from error
    return {c.name: ClaimStatus(name=c.name, manifest=c.manifest, shared=c.shared) for c in found if c.shared}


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
    except (msgspec.MsgspecError, RecursionError):
        return "its volumeMode cannot be checked, because the primary has sent no valid description of the PVC"
    mode = claim.spec.volume_mode
    return "" if mode == at_primary.spec.volume_mode else f"its volumeMode is {mode}, unlike at the primary"


def assess_claims(
    spec: ReplicationSpec, observed: Observed, before: SiteStatus, *, is_primary: bool
) -> list[ClaimStatus]:
    """Return the status of each PVC that the replication has or selects, such as Bound or Missing, sorted by name.

    The backups of shared PVCs are not looked up here.
    """
    selected = {name for name, claim in observed.claims.items() if is_selected(spec, claim)}
    earlier = {each.name: each for each in before.claims}
    # A standby retains its copy of a volume that leaves the replication. Its PVC may have been deleted by mistake, when
    # the application was stopped at the other site. After a promotion, the name is therefore listed as Missing, so that
    # a new PVC does not silently get an empty volume.
    left = {name for name in observed.retained if is_primary and not bound_volume(observed.claims.get(name))}
    found = []
    for name in sorted({*selected, *left, *observed.replicas, *observed.shared}):
        entry = observed.shared.get(name, ClaimStatus(name=name))
        if replica := observed.replicas.get(name):
            entry = ClaimStatus(name=name, volume=replica.csi_id, manifest=replica.manifest)
        entry = entry.model_copy(update={"bound_to": bound_volume(observed.claims.get(name))})
        last = earlier.get(name)
        if not entry.bound_to:
            # A PVC that is deleted at the serving primary gets no entry, so that a new PVC of that name does not get
            # its volume. That volume can still be among the replicas: the policy Retain keeps it, and the service lists
            # it for as long as the replication has no other. `last` tells a deletion from a wait:
            #     Bound     The PVC has just been deleted.
            #     None      It was deleted earlier, and its entry has been dropped.
            #     Reserved  The volume still waits for its PVC, and keeps its entry.
            is_deleted = is_primary and before.is_serving and (last is None or last.state == "Bound")
            if is_deleted and replica and replica.had_claim:
                continue
            found.append(_assess_unbound(entry, observed, before, last, is_primary=is_primary))
        # The PVC is bound. At a standby, or if it has missed its data, it is only compared with the replicated data.
        # Otherwise its volume becomes the source.
        elif not is_primary or _has_wrong_volume(entry, observed, before, last):
            found.append(_compare_with_source(entry, observed))
        elif name in selected:
            found.append(_assess_bound_at_primary(entry, observed, last))
        # The PVC is replicated, but the selector does not match it. It stays in the replication, because labels that
        # were added by hand are missing after a failover, or after Git has been applied again.
        elif not is_exempt(observed.claims[name]) and (kept := _assess_bound_at_primary(entry, observed, last)):
            note = f"it is replicated, but does not match the selector. Label it or, to leave it out, {_OPT_OUT}"
            found.append(_with_state(kept, kept.state, kept.message or note))
    return [each for each in found if each]


def _has_wrong_volume(entry: ClaimStatus, observed: Observed, before: SiteStatus, last: ClaimStatus | None) -> bool:
    """Return whether a bound PVC at the primary has missed its data, so that its volume must not become the source.

    Normally the primary replicates whatever volume a PVC has. That would lose data if the replication has other data
    for the PVC (`entry.volume` or `entry.shared`), which the PVC should have received.
    """
    if is_exempt(observed.claims[entry.name]):
        return False
    # The previous round did not list the PVC. Normally the PVC is new, and is accepted. But if the resource is new, the
    # service may have data for the PVC that nobody has given up.
    if last is None:
        return not before.role and bool(entry.volume or entry.shared) and not _is_source(entry, observed)
    # A conflict lasts for as long as the PVC keeps that volume, even after a promotion that bypassed the resource.
    if (last.state, last.bound_to) == ("Conflict", entry.bound_to):
        return True
    if last.bound_to and last.state != "Conflict":
        # The PVC was already bound and accepted. It is checked once more just after a promotion, because the point that
        # completes the promotion may bring another volume.
        return before.role == "Standby" and bool(entry.volume or entry.shared) and not _is_source(entry, observed)
    # The PVC was waiting or in conflict, and has just been bound. Without the admission policy, Kubernetes may have
    # chosen any available PersistentVolume of its class. If there is no replica volume, one that was provisioned for
    # this PVC is right too, as after the restore of a backup. The provisioner names that after the PVC's UID.
    is_restored = not entry.volume and entry.bound_to.endswith(observed.claims[entry.name].uid)
    return not is_restored and not _is_source(entry, observed)


def _with_state(entry: ClaimStatus, state: ClaimState, message: str = "") -> ClaimStatus:
    return entry.model_copy(update={"state": state, "message": message})


def _is_source(entry: ClaimStatus, observed: Observed) -> bool:
    """Return whether a PVC is bound to its replicated block volume, or to the shared volume that was last described."""
    if entry.volume:
        return entry.volume == observed.find_block_volume(entry.name)
    source = entry.shared
    path = observed.find_directory(entry.name)
    return source is not None and (source.cluster, source.path) == (observed.cluster, path)


def _assess_unbound(
    entry: ClaimStatus, observed: Observed, before: SiteStatus, last: ClaimStatus | None, *, is_primary: bool
) -> ClaimStatus | None:
    """Return the state of a PVC that is unbound or does not exist, or None if it is no part of the replication."""
    # Only a PVC that is deleted while this site serves it takes its data out of the replication. Unlike
    # `before.is_serving`, this is also true for a primary whose resource is new.
    is_serving = is_primary and (before.is_serving or not before.role)
    claim = observed.claims.get(entry.name)
    replica = observed.replicas.get(entry.name)
    # The replication has no data for this name.
    if replica is None and entry.shared is None:
        # An earlier copy exists, so the name stays listed. That is a problem only once a PVC asks for it.
        if (path := observed.retained.get(entry.name)) and not (claim and is_exempt(claim)):
            note = f"it has left the replication, and {path} is its last copy. For an empty volume, {_OPT_OUT}"
            return _with_state(entry, "Missing", note if claim else "")
        if claim is None or is_exempt(claim):
            return None
        # A new PVC at an established primary gets an ordinary volume.
        if is_primary and before.role != "Standby" and not _has_waited(claim):
            return None
        return _with_state(entry, "Missing", f"no data has arrived for it. For an empty volume, {_OPT_OUT}")
    if replica and (volume := replica.persistent_volume):
        # The PVC is gone, but its PersistentVolume must go too before another PVC can get the replica volume.
        if not is_serving:
            return _with_state(entry, "Releasing", f"its PersistentVolume {volume.name} still exists")
        # The PVC has been deleted at the serving primary. In any other case, the provisioner has just created the
        # PersistentVolume, and the PVC is about to be bound.
        if volume.status.phase in ("Released", "Failed") or (last and last.state == "Bound"):
            return None
    # Drop a shared PVC that was deleted while this site served it, either just now (Bound) or earlier (None). In a new
    # resource `last` is always None, so there it proves no deletion.
    if _is_own(entry, observed.cluster) and is_serving and before.role and (last is None or last.state == "Bound"):
        return None
    # The annotation may have been copied from the primary, so it must not discard the data. See `choose_source`.
    if claim and is_exempt(claim) and not is_serving:
        return _with_state(entry, "Conflict", f"it would get an empty volume. Remove its annotation {AWAITS_DATA}")
    if claim and (problem := _check_pending(claim, entry, replica, observed)):
        return _with_state(entry, "Conflict", f"{problem}. Correct that, and create the PVC again")
    return entry


def _check_pending(
    claim: PersistentVolumeClaim, entry: ClaimStatus, replica: Replica | None, observed: Observed
) -> str:
    """Return why an unbound PVC, as it is specified, could not receive its replicated data, or ""."""
    name = claim.spec.storage_class_name or ""
    # A former primary may keep a local volume that it already has.
    is_local = replica is not None and is_local_pool(replica.pool)
    if problem := check_class(name, "block" if replica else "fs", observed, may_be_local=is_local):
        return problem
    if replica and not replica.encrypted and observed.classes[name].parameters.get("encrypted") == "true":
        return f"the StorageClass {name} requires encryption, but the primary's volume is not encrypted"
    # While Kubernetes is binding the PVC, `volume_name` is its own choice and not the user's.
    is_binding = BIND_COMPLETED in claim.metadata.annotations
    if not is_binding and (claim.spec.volume_name or claim.spec.selector not in (None, LabelSelector())):
        return "it asks for an existing PersistentVolume"
    # The provisioner leaves such a PVC to its populator, and never asks the driver.
    if (source := claim.spec.data_source_ref) and source.kind not in _PROVISIONED_SOURCES:
        return f"a volume populator would fill it from a {source.kind}"
    return check_volume_mode(claim, entry.manifest)


def _compare_with_source(entry: ClaimStatus, observed: Observed) -> ClaimStatus | None:
    """Return the state of a bound PVC, which depends on whether it has the replicated data, or None to ignore it."""
    claim = observed.claims[entry.name]
    if _is_source(entry, observed):
        if claim.is_deleting:
            return _with_state(entry, "Releasing", "it is being deleted. Delete the pods that use it")
        # A standby's block volume cannot be attached, but nothing keeps a pod from writing to a shared directory.
        note = "" if entry.volume else "what is written to it is not replicated. Repeat the demotion to delete it"
        return _with_state(entry, "Bound", note)
    if entry.volume or entry.shared:
        problem = f"it is bound to {entry.bound_to}, which does not have the primary's data"
        return _with_state(entry, "Conflict", f"{problem}. Save what you need from it, and delete the PVC and its pods")
    if is_exempt(claim):
        return None
    problem = f"it is bound to {entry.bound_to}, but the primary has sent no such PVC"
    return _with_state(entry, "Conflict", f"{problem}. Delete it or, to keep it, {_OPT_OUT}")


def _assess_bound_at_primary(entry: ClaimStatus, observed: Observed, last: ClaimStatus | None) -> ClaimStatus | None:
    """Return the entry that makes a bound PVC's volume the source of its data, or None to leave the PVC out."""
    claim = observed.claims[entry.name]
    portable = json.loads(labels_of(claim)[MANIFEST_LABEL])
    portable["size"] = claim.spec.resources.requests.storage
    manifest = json.dumps(portable, separators=(",", ":"))
    bound = ClaimStatus(name=entry.name, state="Bound", bound_to=entry.bound_to, manifest=manifest)
    if volume := observed.find_block_volume(entry.name):
        return bound.model_copy(update={"volume": volume})
    if path := observed.find_directory(entry.name):
        # The backup from which the volume was restored stands in for it until it has a backup of its own.
        origin = last.backup if last and last.state == "Reserved" and not is_exempt(claim) else ""
        # In later rounds the PVC is no longer Reserved, and the origin is carried over from the description.
        if entry.shared and _is_source(entry, observed):
            origin = entry.shared.origin
        return bound.model_copy(update={"shared": SharedSource(cluster=observed.cluster, path=path, origin=origin)})
    if is_exempt(claim):
        return None
    # The PVC's volume cannot be replicated. That is a conflict if other data is waiting for this name.
    if entry.volume or entry.shared:
        return _compare_with_source(entry, observed)
    return _with_state(bound, "Unsupported", f"this cluster cannot replicate its volume. To leave it out, {_OPT_OUT}")
