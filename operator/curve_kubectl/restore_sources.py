"""The *sources* from which a PVC can be restored, and the choice among them. This performs no I/O.

A snapshot or a backup is *copied* into a new volume. A volume in the trash, or a retained one, is the PVC's own former
volume, and is bound to it again. `kubectl curve restore` builds a `Source` from each of these, fills in what they lack
(the `complete_` functions), and then uses `sort` and `choose`.

The *record* of a PVC (`ClaimRecord`) is the part of its manifest from which it is created again. If none was stored, it
is guessed from the PVC's name. A guessed record has no StorageClass, so `storage_class` tells the two cases apart.

A namespace may have been deleted and created again for another tenant, who must not get the earlier tenant's data. The
sources therefore carry the UID of their namespace, and `NamespaceHistory` finds the latest namespace of a name.
`Recency` is a sort key for times, in which a time in the future is not *plausible* and counts as the oldest.

An administrator's credentials create the objects, and others may be able to write to the bucket or to a volume's
labels. No stored text is therefore copied: each object is built from a fixed set of validated fields.
"""

import hashlib
import json
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from enum import StrEnum
from typing import Annotated, Any

import msgspec

from curve_kube import claim_record
from curve_kube.claim_record import ClaimRecord, ObjectName
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.meta import Manifest, ObjectMeta, ObjectReference
from curve_kube.objects.snapshots import VolumeSnapshot, VolumeSnapshotContent
from curve_kube.objects.storage import ClaimSpec, PersistentVolume, PersistentVolumeClaim, VolumeSpec
from curve_kube.quantities import parse_quantity
from curve_kube.restore_rules import Condition, NamespaceHistory, Recency, claim_of_backup
from curve_kubectl import recorded_volume
from curve_kubectl.recorded_volume import RecordedSpec, TrashEntry
from curve_kubectl.restore_inventory import LOST_BLOCKS, MISSING, Defect
from curve_kubectl.restore_orphans import LiveVolume
from curve_operator import names
from curve_storage.errors import CurveError, InvalidArgument
from curve_storage.telemetry import claims
from curve_storage.units import MiB, format_quantity

RESTORED_LABEL = "csi.curve.io/restored"
"""The label of the snapshot objects that exist only to restore PVCs. Its value is the namespace of the PVCs."""
ORIGIN_ANNOTATION = "csi.curve.io/restored-from"
"""The annotation of a PersistentVolume that a restore has recovered, with the kind and the time of that source."""
_UNCLAIMED = Defect("has no claimRef, so its data may be older than it seems", needs_consent=True)
_BACKUP_HANDLES = ("backup.", "backup-id.")

_Id = Annotated[str, msgspec.Meta(pattern=r"\A[\w-]{1,100}\Z")]
_Size = Annotated[int, msgspec.Meta(ge=0, le=2**62)]
_Time = Annotated[datetime, msgspec.Meta(tz=True)]


class Kind(StrEnum):
    """Where the data of a source is."""

    RETAINED = "retained"
    TRASH = "trash"
    SNAPSHOT = "snapshot"
    BACKUP = "backup"


@dataclass(frozen=True)
class Source:
    """The data that a PVC had at the time `taken`.

    Attributes:
        id: The ID of a backup, or the name of a VolumeSnapshot or a PersistentVolume.
        volume: The name of the PersistentVolume that had the data, or "" if that is unknown.
        shared: Whether that volume is a directory of a shared file system, and not a block volume.
        size: The size of that volume in bytes.
        namespace_uid: The UID of the PVC's namespace, or "" if that is unknown.
        handle: The CSI ID of the snapshot or backup, or else of the volume.
        is_encrypted: Whether a backup is of an encrypted volume.
        defects: What is known to be wrong with its data.
        binding: The spec of the PersistentVolume, unless the source is copied.
        recorded: The spec with which to create that PersistentVolume, if the volume is in the trash.
        entry: Where it is in the trash.
        is_replaced: Whether `--replace` has taken the volume from its PVC. It is then used only if the user names it.
    """

    kind: Kind
    id: str
    taken: datetime
    claim: ClaimRecord
    cluster: str
    volume: str
    shared: bool
    size: int
    namespace_uid: str
    handle: str
    is_encrypted: bool = False
    defects: tuple[Defect, ...] = ()
    binding: VolumeSpec | None = None
    recorded: RecordedSpec | None = None
    entry: TrashEntry | None = None
    is_replaced: bool = False

    @property
    def name(self) -> str:
        return self.claim.metadata.name

    @property
    def namespace(self) -> str:
        return self.claim.metadata.namespace

    @property
    def claim_name(self) -> str:
        return f"{self.namespace}/{self.name}"

    @property
    def storage_class(self) -> str:
        return self.claim.spec.storage_class_name

    @property
    def reference(self) -> str:
        """The name of the source for `--from`."""
        return f"{self.kind}/{self.id}"

    @property
    def taken_ms(self) -> int:
        return to_milliseconds(self.taken)

    @property
    def is_copied(self) -> bool:
        return self.binding is None

    def __str__(self) -> str:
        return f"{self.claim_name} as of {format_time(self.taken)}"


def format_time(time: datetime) -> str:
    return f"{time:%Y-%m-%dT%H:%M:%SZ}"


def to_milliseconds(time: datetime) -> int:
    return round(time.timestamp() * 1e6) // 1000


def sort(sources: Iterable[Source], now: datetime) -> tuple[list[Source], list[str]]:
    """Return the sources with the oldest first, and warnings on those whose times are wrong."""
    now_ms = to_milliseconds(now)

    def second_of(source: Source) -> Recency:
        return Recency.of(source.taken_ms // 1000 * 1000, now_ms)

    # Kubernetes records the release of a volume in whole seconds. Within one second, the volume sorts as the newest,
    # because it has everything that its snapshots and backups have.
    ordered = sorted(sources, key=lambda each: (second_of(each), not each.is_copied, each.taken))
    future = [each for each in ordered if not second_of(each).is_plausible]
    return ordered, [f"the {each.kind} of {each} is dated in the future, and counts as the oldest" for each in future]


class _BackupRow(msgspec.Struct, frozen=True):
    """The fields of a backup in the JSON output of `curve backup list`."""

    id: _Id
    cluster_id: _Id
    created: _Time
    volume_path: str
    filesystem: str
    size: _Size
    used_bytes: _Size
    source_encrypted: bool
    lost_ranges: str = ""


def parse_backups(rows: Iterable[Mapping[str, Any]]) -> tuple[list[Source], list[str]]:
    """Return the backups of PVCs in the output of `curve backup list`, and warnings on those that are left out.

    A backup that has vanished is included as MISSING, so that no older source takes its place.
    """
    found = []
    warnings = []
    for row in rows:
        error_fields = row.get("error") or {}
        condition = Condition.of(
            is_done=row["state"] == "done",
            has_failed=row["state"] == "failed",
            name=row["name"],
            error_code=error_fields.get("code", ""),
        )
        claim = claim_of_backup(row["labels"], row.get("volume_labels", {}))
        if condition is Condition.UNREADABLE:
            warnings.append(f"the backup {row['id']} is unreadable, and may be a newer one: {error_fields['what']}")
        elif condition is not Condition.IRRELEVANT and (claim or claims.MANIFEST_LABEL in row["labels"]):
            try:
                source = _parse_backup(row, claim)
                found.append(replace(source, defects=(MISSING,)) if condition is Condition.VANISHED else source)
            except (ValueError, msgspec.MsgspecError) as error:
                warnings.append(f"the backup {row['id']} is ignored, because it describes no valid PVC: {error}")
    return found, warnings


def _parse_backup(raw: Mapping[str, Any], claim: str) -> Source:
    row = msgspec.convert(raw, _BackupRow)
    if stored := raw["labels"].get(claims.MANIFEST_LABEL):
        record = claim_record.parse(stored)
    else:
        namespace, _, name = claim.partition("/")
        record = _guess_record(namespace, name, shared=bool(row.filesystem))
    return Source(
        Kind.BACKUP,
        row.id,
        row.created,
        record,
        cluster=row.cluster_id,
        volume=row.volume_path.rpartition("/")[2],
        shared=bool(row.filesystem),
        # A shared volume may have no quota, or may exceed it.
        size=max(row.size, row.used_bytes),
        namespace_uid=raw["labels"].get(claims.NAMESPACE_UID_LABEL, ""),
        handle=f"backup-id.{row.id}",
        is_encrypted=row.source_encrypted,
        defects=(LOST_BLOCKS,) if row.lost_ranges else (),
    )


class _TrashRow(msgspec.Struct, frozen=True):
    """The fields that `curve volume list --deleted` and `curve fs trash list` have in common."""

    id: Annotated[int, msgspec.Meta(ge=0)]
    deleted: _Time
    size: _Size
    labels: dict[str, str]
    path: str = ""
    quota: _Size = 0


def parse_trash(
    rows: Iterable[Mapping[str, Any]], filesystem: str, drivers: Mapping[str, bool], namespace: str
) -> tuple[list[Source], list[str]]:
    """Return the deleted PVCs in the trash of a file system, or of block volumes for "", and warnings on invalid ones.

    `drivers` tells for each CSI driver whether it is the file system driver. An empty `namespace` means all.
    """
    found = []
    warnings = []
    for row in rows:
        labels = row["labels"]
        if row.get("status") == "deleting":
            continue
        if not labels.get(claims.SPEC_LABEL):
            owner, claim, volume = claims.claim_of(labels)
            if claim and namespace in ("", owner):
                warnings.append(
                    f"the volume {volume or row['id']} in the trash is ignored, and may have newer data of "
                    f"{owner}/{claim}: its PersistentVolume was not recorded"
                )
            continue
        try:
            spec = json.loads(labels[claims.SPEC_LABEL])
            if namespace in ("", spec["claimRef"]["namespace"]):
                found.append(_parse_deleted(msgspec.convert(row, _TrashRow), spec, filesystem, drivers))
        except (ValueError, LookupError, TypeError, RecursionError, msgspec.MsgspecError, CurveError) as error:
            name = labels.get(claims.PERSISTENT_VOLUME_LABEL, row["id"])
            warnings.append(f"the volume {name} in the trash is ignored, and may have newer data: {error}")
    return found, warnings


def _parse_deleted(row: _TrashRow, spec: Manifest, filesystem: str, drivers: Mapping[str, bool]) -> Source:
    entry = TrashEntry(row.id, filesystem, row.path)
    recorded = recorded_volume.parse(spec, entry, drivers)
    name = msgspec.convert(row.labels[claims.PERSISTENT_VOLUME_LABEL], ObjectName)
    size = max((row.quota or row.size) if filesystem else row.size, 1)
    capacity = {"capacity": {"storage": format_quantity(size)}, "claimRef": spec["claimRef"]}
    binding = from_manifest(PersistentVolume, {"spec": recorded.to_manifest() | capacity}).spec
    released = row.labels.get(claims.RELEASED_LABEL)
    return Source(
        Kind.TRASH,
        name,
        # A retained volume may be deleted long after it was last used.
        min(row.deleted, msgspec.convert(released, _Time)) if released else row.deleted,
        _find_record(binding, row.labels.get(claims.MANIFEST_LABEL, "")),
        cluster=recorded_volume.cluster_of(recorded.csi.volume_handle),
        volume=name,
        shared=bool(filesystem),
        size=size,
        namespace_uid=row.labels.get(claims.NAMESPACE_UID_LABEL, ""),
        handle=recorded.csi.volume_handle,
        binding=binding,
        recorded=recorded,
        entry=entry,
        is_replaced=bool(row.labels.get(claims.REPLACED_LABEL)),
    )


def _find_record(volume: VolumeSpec, stored: str) -> ClaimRecord:
    """Return the stored record of a volume's PVC, or one without labels if there is none. Raises ValueError."""
    reference = volume.claim_ref or ObjectReference()
    with suppress(ValueError):
        record = claim_record.parse(stored)
        # The volume may have been bound to another PVC since.
        if (record.metadata.namespace, record.metadata.name) == (reference.namespace, reference.name):
            return record
    spec = ClaimSpec(volume.access_modes, volume.storage_class_name, volume_mode=volume.volume_mode)
    return _record_of(PersistentVolumeClaim(ObjectMeta(reference.name, reference.namespace), spec=spec))


def _record_of(claim: PersistentVolumeClaim) -> ClaimRecord:
    return claim_record.parse(claim_record.encode(claim))


def _guess_record(namespace: str, name: str, *, shared: bool, volume_mode: str = "") -> ClaimRecord:
    """Return the record of a PVC that is known only by its name, which has no StorageClass. Raises ValueError."""
    spec = ClaimSpec(("ReadWriteMany",) if shared else ("ReadWriteOnce",), volume_mode=volume_mode or "Filesystem")
    return _record_of(PersistentVolumeClaim(ObjectMeta(name, namespace), spec=spec))


def complete_backups(backups: Sequence[Source], others: Sequence[Source], now: datetime) -> list[Source]:
    """Return the backups, after filling in what the manual ones lack from the other sources of their PVCs.

    A *manual* backup, made by `curve backup create`, stores neither the record of its PVC nor the UID of its namespace.
    Both are taken from the newest source of the same volume. Without one, the backup's time may show that it belongs
    to the latest namespace of that name. The record is then taken from the PVC's newest source in that namespace.
    """
    now_ms = to_milliseconds(now)
    histories: dict[tuple[str, str], NamespaceHistory] = defaultdict(NamespaceHistory)
    recorded: dict[tuple[str, str, str, bool], list[Source]] = defaultdict(list)
    for each in sorted((*backups, *others), key=lambda source: source.taken):
        histories[each.cluster, each.namespace].add(each.namespace_uid, Recency.of(each.taken_ms, now_ms))
        if each.storage_class:
            recorded[each.cluster, each.namespace, each.name, each.shared].append(each)

    def complete(backup: Source) -> Source:
        if backup.storage_class or backup.namespace_uid:
            return backup
        history = histories[backup.cluster, backup.namespace]
        uid = history.latest_uid if history.is_of_latest(Recency.of(backup.taken_ms, now_ms)) else ""
        same_name = recorded[backup.cluster, backup.namespace, backup.name, backup.shared]
        related = [each for each in same_name if each.volume == backup.volume]
        if not related and uid:
            related = [each for each in same_name if each.namespace_uid == uid]
        if not related:
            return replace(backup, namespace_uid=uid)
        return replace(backup, claim=related[-1].claim, namespace_uid=related[-1].namespace_uid)

    return list(map(complete, backups))


def from_volume(volume: PersistentVolume, shared: bool) -> Source:
    """Return a PersistentVolume that has a `claimRef` as a source. Raises ValueError if it names no valid PVC.

    One that a restore has recovered, and that has not been released again, keeps the kind and time that it had then.
    """
    annotations = volume.metadata.annotations
    kind, time = Kind.RETAINED.value, volume.status.last_phase_transition_time or volume.metadata.creation_timestamp
    if ORIGIN_ANNOTATION in annotations and volume.status.phase not in ("Released", "Failed"):
        kind, _, time = annotations[ORIGIN_ANNOTATION].partition(" ")
    return Source(
        Kind(kind),
        volume.name,
        datetime.fromisoformat(time).astimezone(UTC),
        _find_record(volume.spec, annotations.get(claim_record.RECORD_ANNOTATION, "")),
        cluster=recorded_volume.cluster_of(volume.handle),
        volume=volume.name,
        shared=shared,
        size=int(parse_quantity(volume.spec.capacity.storage)),
        namespace_uid=annotations.get(claim_record.NAMESPACE_UID_ANNOTATION, ""),
        handle=volume.handle,
        binding=volume.spec,
        is_replaced=claim_record.REPLACED_ANNOTATION in annotations,
    )


def from_unclaimed_volume(volume: PersistentVolume, shared: bool) -> Source:
    """Return a PersistentVolume whose `claimRef` was removed as a source of its last PVC. Raises ValueError.

    Its time is that of the removal, because Kubernetes no longer shows when the PVC was deleted.
    """
    claim = claim_record.parse(volume.metadata.annotations.get(claim_record.RECORD_ANNOTATION, "")).metadata
    spec = msgspec.structs.replace(volume.spec, claim_ref=ObjectReference(namespace=claim.namespace, name=claim.name))
    # The time of an earlier recovery says nothing about the writes since.
    annotations = {key: value for key, value in volume.metadata.annotations.items() if key != ORIGIN_ANNOTATION}
    metadata = msgspec.structs.replace(volume.metadata, annotations=annotations)
    source = from_volume(msgspec.structs.replace(volume, metadata=metadata, spec=spec), shared)
    return replace(source, defects=(_UNCLAIMED,))


def from_orphan(claim: str, volume: LiveVolume, now: datetime) -> Source:
    """Return a volume without a PersistentVolume as a source that cannot be used. Raises ValueError for an invalid PVC.

    It is unknown when the volume was last written, so it counts as current.
    """
    namespace, _, name = claim.partition("/")
    return Source(
        Kind.RETAINED,
        volume.name,
        now,
        _guess_record(namespace, name, shared=volume.shared),
        cluster=recorded_volume.cluster_of(volume.handle),
        volume=volume.name,
        shared=volume.shared,
        size=volume.size,
        namespace_uid="",
        handle=volume.handle,
    )


def from_snapshot(
    snapshot: VolumeSnapshot, content: VolumeSnapshotContent, shared: bool, volumes: Mapping[str, Source]
) -> Source | None:
    """Return a ready snapshot of a PVC as a source, or None for any other VolumeSnapshot. Raises ValueError.

    The record of the PVC comes from the volume of which the snapshot was taken, if `volumes` has its CSI ID.
    """
    name = snapshot.spec.source.persistent_volume_claim_name
    handle = content.status.snapshot_handle
    # A tenant writes the VolumeSnapshot, so only the content proves whose it is.
    is_own = content.spec.volume_snapshot_ref.uid == snapshot.uid and not snapshot.is_deleting
    if not (name and is_own and content.status.ready_to_use) or handle.startswith(_BACKUP_HANDLES):
        return None
    volume = volumes.get(content.spec.source.volume_handle)
    if volume and (volume.namespace, volume.name) == (snapshot.namespace, name):
        record = volume.claim
    else:
        record = _guess_record(snapshot.namespace, name, shared=shared, volume_mode=content.spec.source_volume_mode)
    return Source(
        Kind.SNAPSHOT,
        snapshot.name,
        datetime.fromtimestamp(content.status.creation_time / 1e9, UTC),
        record,
        cluster=recorded_volume.cluster_of(handle),
        volume=volume.volume if volume else "",
        shared=shared,
        size=content.status.restore_size,
        namespace_uid="",
        handle=handle,
    )


def complete_snapshot(snapshot: Source, namespace_uid: str, others: Iterable[Source]) -> Source:
    """Return a snapshot with its namespace's UID and, if its volume is gone, the PVC's record from another source."""
    if not snapshot.storage_class:
        key = (snapshot.namespace, snapshot.name, namespace_uid, snapshot.shared, snapshot.claim.spec.volume_mode)
        same = [
            each
            for each in others
            if each.storage_class
            and (each.namespace, each.name, each.namespace_uid, each.shared, each.claim.spec.volume_mode) == key
        ]
        if same:
            snapshot = replace(snapshot, claim=max(same, key=lambda each: each.taken).claim)
    return replace(snapshot, namespace_uid=namespace_uid)


def choose(sources: Sequence[Source], now: datetime) -> tuple[list[Source], list[str]]:
    """Return the newest source of each PVC of one namespace, and warnings where the user may want another one.

    `sources` must be ordered oldest first, and not be empty.

    Raises:
        InvalidArgument: The sources are from several clusters, whose namespaces may be unrelated.
    """
    clusters = {each.cluster: f"{each.cluster} (latest: {each})" for each in sources}
    if len(clusters) > 1:
        raise InvalidArgument(
            f"there is data of several clusters: {', '.join(clusters.values())}", todo="Choose one with --cluster-id"
        )
    histories: dict[str, list[Source]] = defaultdict(list)
    for each in sources:
        histories[each.name].append(each)
    # The namespace may have been deleted and created again. The newest source decides which one is meant.
    namespace_uid = find_latest_namespace(sources, now)
    chosen = []
    warnings = []
    for _, history in sorted(histories.items()):
        latest = history[-1]
        if latest.namespace_uid not in ("", namespace_uid):
            warnings.append(
                f"leaving out {latest}, because it belongs to an earlier namespace of that name. To restore it, give "
                "its name as an argument"
            )
            continue
        chosen.append(latest)
        warnings += _describe_defects(latest)
        if earlier := [each for each in history if latest.volume and each.volume not in ("", latest.volume)]:
            warnings.append(
                f"the PVC {latest.namespace}/{latest.name} was created again, and its newest source is of the new "
                f"volume. To restore the earlier volume, use --at {format_time(earlier[-1].taken)}"
            )
    return chosen, warnings + _compare_instants([histories[each.name] for each in chosen if not each.shared])


def find_latest_namespace(sources: Sequence[Source], now: datetime) -> str:
    """Return the UID of the namespace of the newest source for which that is known, or ""."""
    history = NamespaceHistory()
    now_ms = to_milliseconds(now)
    for each in sources:
        history.add(each.namespace_uid, Recency.of(each.taken_ms, now_ms))
    return history.latest_uid


def _describe_defects(source: Source) -> list[str]:
    """Return a warning for each way in which a source may not give the PVC back as it was."""
    # `restore.check_defects` gives the remedy for the defects that need the user's consent.
    remedy = "Choose another from --list with --from"
    defects = [each.text if each.needs_consent else f"{each.text}. {remedy}" for each in source.defects]
    if source.kind is Kind.BACKUP and not source.storage_class and MISSING not in source.defects:
        modes = f"{source.claim.spec.access_modes[0]} and the volumeMode {source.claim.spec.volume_mode}"
        defects.append(f"has no record of the PVC, which gets {modes} unless it replaces another")
    return [f"{source.reference} of {source} {each}" for each in defects]


def _compare_instants(histories: Sequence[Sequence[Source]]) -> list[str]:
    """Return a warning if the newest sources of these block PVCs are not from one instant."""
    times = {history[-1].taken for history in histories}
    # Retained and trashed volumes have all their writes, so they are consistent with each other despite their times.
    if len(times) < 2 or not any(history[-1].is_copied for history in histories):
        return []
    common = set.intersection(*({each.taken for each in history} for history in histories))
    return [
        f"the sources of the block PVCs of {histories[0][0].namespace} are from different instants, between "
        f"{format_time(min(times))} and {format_time(max(times))}, so a replica can be ahead of its source"
        + (f". For the last common instant, use --at {format_time(max(common))}" if common else "")
    ]


def helper_name(source: Source, namespace: str) -> str:
    """Return the name of the VolumeSnapshot and the VolumeSnapshotContent that copy a source into a namespace."""
    return f"restored-{hashlib.sha256(f'{namespace}/{source.handle}'.encode()).hexdigest()[:32]}"


def build_helpers(source: Source, namespace: str, driver: str) -> tuple[Manifest, Manifest]:
    """Build the temporary VolumeSnapshotContent and VolumeSnapshot that serve as a restored PVC's dataSource."""
    name = helper_name(source, namespace)
    labels = {RESTORED_LABEL: namespace}
    content = {
        "apiVersion": names.SNAPSHOT_API,
        "kind": "VolumeSnapshotContent",
        "metadata": {"name": name, "labels": labels},
        "spec": {
            "driver": driver,
            "deletionPolicy": "Retain",
            "source": {"snapshotHandle": source.handle},
            "sourceVolumeMode": source.claim.spec.volume_mode,
            "volumeSnapshotRef": {"name": name, "namespace": namespace},
        },
    }
    snapshot = {
        "apiVersion": names.SNAPSHOT_API,
        "kind": "VolumeSnapshot",
        "metadata": {"name": name, "namespace": namespace, "labels": labels},
        "spec": {"source": {"volumeSnapshotContentName": name}},
    }
    return content, snapshot


def build_claim(source: Source, record: ClaimRecord, namespace: str, storage_class: str) -> Manifest:
    """Return the PVC that a record describes, with the data of a source. Only a copy can have another class."""
    if volume := source.binding:
        return claim_record.build_claim(
            record,
            namespace,
            source.name,
            size=claim_record.fit_size(record.size, volume.capacity.storage),
            volumeName=source.id,
            accessModes=[each for each in record.spec.access_modes if each in volume.access_modes]
            or list(volume.access_modes),
            volumeMode=volume.volume_mode,
            storageClassName=volume.storage_class_name,
            volumeAttributesClassName=volume.volume_attributes_class_name or None,
        )
    # Without a recorded size, round that of the source up to whole MiB, and request at least one.
    size = record.size or format_quantity(max(-(-source.size // MiB), 1) * MiB)
    group = names.SNAPSHOT_API.partition("/")[0]
    helper = {"apiGroup": group, "kind": "VolumeSnapshot", "name": helper_name(source, namespace)}
    return claim_record.build_claim(
        record, namespace, source.name, size=size, storageClassName=storage_class, dataSource=helper
    )
