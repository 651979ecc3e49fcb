"""Find all sources from which the PVCs of a namespace can be restored.

A *source* is a volume in the trash, a retained PersistentVolume, a snapshot or a backup. If one of these kinds cannot
be listed, the search fails, because that kind may have the newest data.

A *handle* is a CSI ID. A restore either binds a trashed or retained volume to the PVC again, or *copies* a snapshot or
a backup. `restore_sources` converts each kind into a `Source`.

`curve(...)` runs a `curve` command and returns its JSON output. `drivers` tells for each of Curve's CSI drivers whether
it is the file system driver.
"""

import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import cache

from curve_kube.objects.core import Namespace
from curve_kube.objects.snapshots import VolumeSnapshot, VolumeSnapshotContent
from curve_kube.objects.storage import PersistentVolume, PersistentVolumeClaim
from curve_kube.restore_rules import describe_orphan
from curve_kubectl import recorded_volume, restore_orphans, restore_sources
from curve_kubectl.client import Curve, Kubectl
from curve_kubectl.migrate.state import claim_ref_of, is_being_reclaimed
from curve_kubectl.restore_inventory import MISSING, Inventory
from curve_kubectl.restore_sources import ORIGIN_ANNOTATION, Kind, Source
from curve_operator.names import MIGRATION_KEY
from curve_storage.cli.terminal import say
from curve_storage.errors import CurveError
from curve_storage.telemetry.claims import NAMESPACE_LABEL

RELEASE_SECONDS = 60.0
"""How long to wait for the volume of a PVC that has just been deleted to reach the trash."""
_POLL_SECONDS = 1.0


@dataclass
class Findings:
    """The result of a search.

    Attributes:
        sources: Oldest first.
        origins: The retained or deleted volumes that earlier restores have bound to the present PVCs again.
        purged: The volumes that were purged from the trash after an earlier command had failed to take them out.
        orphans: The volumes that exist in Curve, but have no PersistentVolume. They may have the newest data, but a
            restore cannot bind them; see `restore_orphans`.
    """

    sources: list[Source] = field(default_factory=list)
    origins: list[Source] = field(default_factory=list)
    purged: list[Source] = field(default_factory=list)
    orphans: list[Source] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)

    def add(self, sources: list[Source], warnings: list[str]) -> None:
        self.sources += sources
        self.warnings += warnings


def find_namespace_uid(kubectl: Kubectl, name: str) -> str:
    """Return the UID that a namespace has now, or "" if it does not exist."""
    found = kubectl.get(Namespace, name)
    return found.uid if found else ""


def search(
    kubectl: Kubectl,
    curve: Curve,
    drivers: Mapping[str, bool],
    namespace: str,
    kinds: Collection[Kind],
    *,
    skip_unreadable: bool = False,
) -> Findings:
    """Return at least the sources of these kinds for the PVCs of a namespace, or of all for "". Raises CurveError.

    With `skip_unreadable`, a file system or a volume whose PVCs cannot be listed only causes a warning. That is for a
    user who picks a source, instead of asking for the newest.
    """
    found = Findings()
    inventory = Inventory(curve)
    status = curve("status")
    cluster = status["cluster_id"]
    wants_volumes = Kind.TRASH in kinds or Kind.RETAINED in kinds
    # This comes before the other lists, so that something that is adopted in between is not missed.
    unidentified = inventory.find_unidentified() if wants_volumes else {}
    # The PersistentVolumes are read before the trash, so that one that moves there in between is not missed.
    seconds = RELEASE_SECONDS if wants_volumes else 0.0
    volumes, claim_uids = _list_volumes(kubectl, drivers, cluster, namespace, seconds)
    if Kind.TRASH in kinds:
        with _explaining_failure(Kind.TRASH):
            _add_trash(found, inventory, drivers, namespace)
    by_handle = {each.handle: each for each in found.sources}
    for volume in volumes:
        # An interrupted restore may have created the PersistentVolume of a volume that is still in the trash.
        if volume.spec.claim_ref and volume.handle not in by_handle:
            with _skipping_invalid(found, f"pv/{volume.name}"):
                source = by_handle[volume.handle] = restore_sources.from_volume(volume, drivers[volume.driver])
                _add_volume(found, source, volume, claim_uids)
    # The store is "" if the cluster has no backup target, and None if that is unknown.
    if Kind.BACKUP in kinds and status["backups"]["store"] != "":
        only = [f"--label={NAMESPACE_LABEL}={namespace}"] if namespace else []
        with _explaining_failure(Kind.BACKUP):
            backups, warnings = restore_sources.parse_backups(curve("backup", "list", *only))
        # A manual backup has no record of its PVC, and takes that from the other sources.
        found.add(restore_sources.complete_backups(backups, list(by_handle.values()), datetime.now(UTC)), warnings)
    # An orphan's labels may no longer name its PVC. `owners` has the PVCs that the sources record for their volumes.
    owners = {each.volume: each.claim_name for each in found.sources if each.cluster == cluster}
    if Kind.SNAPSHOT in kinds:
        owners |= _add_snapshots(found, kubectl, drivers, cluster, namespace, by_handle)
    if Kind.RETAINED in kinds:
        for volume in volumes:
            if volume.spec.claim_ref is None and volume.handle not in by_handle:
                _add_unclaimed(found, volume, drivers[volume.driver], namespace, owners)
        with _explaining_failure(Kind.RETAINED):
            orphans = restore_orphans.find(
                kubectl, inventory, drivers, cluster, namespace=namespace, known=by_handle, owners=owners
            )
        for claim, orphan in orphans:
            if namespace or not claim.startswith(f"{kubectl.namespace}/"):
                _add_orphan(found, claim, orphan)
    _mark_defects(found, inventory, kinds)
    unreadable = {f"the file system {name}": error for name, error in inventory.unreadable.items()}
    for place, error in (unidentified | unreadable).items():
        problem = f"cannot list the PVCs in {place}, which may have the newest data: {error}"
        if not skip_unreadable:
            raise type(error)(
                problem,
                todo="Remove the cause and repeat the command, or choose a source from --list with --from KIND/NAME, "
                "or use --from backup",
            ) from error
        found.warnings.append(problem)
    # Curve's own namespace has only the temporary PVCs of migrations.
    wanted = [each for each in found.sources if namespace or each.is_copied or each.namespace != kubectl.namespace]
    found.sources, warnings = restore_sources.sort(wanted, datetime.now(UTC))
    found.warnings += warnings
    return found


def _mark_defects(found: Findings, inventory: Inventory, kinds: Collection[Kind]) -> None:
    """Note the defects of the volumes and snapshots of these kinds, and set apart the purged volumes."""

    def mark(source: Source) -> Source:
        if source.kind is Kind.BACKUP or source.kind not in kinds:
            return source
        with _explaining_failure(source.kind):
            if source.kind is Kind.SNAPSHOT:
                defects = inventory.find_snapshot_defects(source.handle)
            else:
                defects = inventory.find_volume_defects(source.handle, is_deleted=source.entry is not None)
            return replace(source, defects=(*source.defects, *defects))

    sources = list(map(mark, found.sources))
    origins = list(map(mark, found.origins))

    # The trash was read first, so a volume that is leaving it is found in one place or the other.
    def is_purged(source: Source) -> bool:
        return source.kind is Kind.TRASH and MISSING in source.defects

    found.sources = [each for each in sources if not is_purged(each)]
    found.origins = [each for each in origins if not is_purged(each)]
    found.purged = list(filter(is_purged, (*sources, *origins)))


@contextmanager
def _explaining_failure(kind: Kind) -> Iterator[None]:
    try:
        yield
    except CurveError as error:
        others = " ".join(f"--from {each}" for each in Kind if each is not kind)
        raise type(error)(
            f"cannot list the sources of the kind {kind}, which may have the newest data: {error}",
            todo=f"Remove the cause and repeat the command, or do without them: {others}",
        ) from error


@contextmanager
def _skipping_invalid(found: Findings, subject: str) -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        found.warnings.append(f"{subject} is ignored, because it describes no valid PVC: {error}")


def _list_volumes(
    kubectl: Kubectl, drivers: Mapping[str, bool], cluster: str, namespace: str, seconds: float
) -> tuple[list[PersistentVolume], set[str]]:
    """Return this cluster's PersistentVolumes for a namespace and the UIDs of its PVCs, once none is being released.

    The PersistentVolumes without a `claimRef` are included for every namespace.
    """
    deadline = time.monotonic() + seconds
    is_reported = False
    while True:
        # Kubernetes may have outlived an earlier installation of Curve, whose volumes are gone.
        volumes = [
            each
            for each in kubectl.list(PersistentVolume)
            if each.driver in drivers
            and recorded_volume.cluster_of(each.handle) == cluster
            and (each.spec.claim_ref is None or namespace in ("", each.spec.claim_ref.namespace))
        ]
        # A PVC that is being deleted may be gone at any moment, and its volume then has the newest data.
        claims = kubectl.list_optional(PersistentVolumeClaim, namespace)
        claim_uids = {each.uid for each in claims if not each.is_deleting}
        moving = [each.name for each in volumes if each.spec.claim_ref and _is_being_released(each, claim_uids)]
        if not moving or time.monotonic() >= deadline:
            return volumes, claim_uids
        if not is_reported:
            is_reported = True
            say(f"waiting for Kubernetes to release pv/{moving[0]}, whose PVC has been deleted", err=True)
        time.sleep(_POLL_SECONDS)


def _is_being_released(volume: PersistentVolume, claim_uids: Collection[str]) -> bool:
    """Return whether a volume has lost its PVC, but is not yet in the trash or retained."""
    uid = claim_ref_of(volume).uid
    if uid in claim_uids:
        return False
    return is_being_reclaimed(volume) or (bool(uid) and volume.status.phase == "Bound")


def _add_volume(found: Findings, source: Source, volume: PersistentVolume, claim_uids: Collection[str]) -> None:
    """Add a PersistentVolume to the sources if it has lost its PVC, or to the origins if a restore has bound it."""
    uid = claim_ref_of(volume).uid
    is_taken_back = ORIGIN_ANNOTATION in volume.metadata.annotations
    # The old volumes of a migration are no sources. `kubectl curve migrate --back-to` returns to those.
    if MIGRATION_KEY in volume.metadata.labels:
        return
    if uid in claim_uids:
        if is_taken_back:
            found.origins.append(source)
    # With a UID, the volume's PVC has been deleted. Without one, the volume is reserved for a future PVC, and is a
    # source only if an interrupted restore has made that reservation.
    elif uid or is_taken_back:
        # Until Kubernetes releases the volume, `taken` is the time at which it was bound, although its data is current.
        is_current = bool(uid) and volume.status.phase == "Bound"
        found.sources.append(replace(source, taken=datetime.now(UTC)) if is_current else source)


def _add_unclaimed(
    found: Findings, volume: PersistentVolume, shared: bool, namespace: str, owners: Mapping[str, str]
) -> None:
    """Add a PersistentVolume without a `claimRef` to the sources, or warn of it if it has no record of its last PVC.

    `owners` has the PVC that snapshots and backups record for the name or the CSI ID of a volume.
    """
    if MIGRATION_KEY in volume.metadata.labels:
        return
    try:
        source = restore_sources.from_unclaimed_volume(volume, shared)
    except ValueError:
        if claim := owners.get(volume.name) or owners.get(volume.handle):
            found.warnings.append(
                f"pv/{volume.name} is ignored, and may have newer data of {claim}: it has no claimRef"
            )
        return
    if namespace in ("", source.namespace):
        found.sources.append(source)


def _add_orphan(found: Findings, claim: str, volume: restore_orphans.LiveVolume) -> None:
    with _skipping_invalid(found, f"the volume {volume.name}"):
        found.orphans.append(restore_sources.from_orphan(claim, volume, datetime.now(UTC)))
        found.warnings.append(f"{claim}: {describe_orphan(volume.name, volume.handle, volume.size)}")


def _add_trash(found: Findings, inventory: Inventory, drivers: Mapping[str, bool], namespace: str) -> None:
    has_block_driver = False in drivers.values()
    has_shared_driver = True in drivers.values()
    if has_block_driver:
        found.add(*restore_sources.parse_trash(inventory.deleted_volumes, "", drivers, namespace))
    for name in inventory.filesystems if has_shared_driver else ():
        found.add(*restore_sources.parse_trash(inventory.list_deleted_directories(name), name, drivers, namespace))


def _add_snapshots(
    found: Findings,
    kubectl: Kubectl,
    drivers: Mapping[str, bool],
    cluster: str,
    namespace: str,
    volumes: Mapping[str, Source],
) -> dict[str, str]:
    """Add the snapshots of PVCs, and return those PVCs by the CSI IDs of the volumes that they had then."""
    owners = {}
    snapshots = kubectl.list_optional(VolumeSnapshot, namespace)
    contents = {each.name: each for each in kubectl.list(VolumeSnapshotContent)} if snapshots else {}
    others = [*found.sources, *volumes.values()]
    find_uid = cache(lambda name: find_namespace_uid(kubectl, name))
    for snapshot in snapshots:
        content = contents.get(snapshot.status.bound_volume_snapshot_content_name)
        if content is None or content.spec.driver not in drivers:
            continue
        # A snapshot with an invalid name for its PVC has never become ready.
        with suppress(ValueError):
            source = restore_sources.from_snapshot(snapshot, content, drivers[content.spec.driver], volumes)
            if source and source.cluster == cluster:
                found.sources.append(restore_sources.complete_snapshot(source, find_uid(source.namespace), others))
                owners[content.spec.source.volume_handle] = source.claim_name
    return owners
