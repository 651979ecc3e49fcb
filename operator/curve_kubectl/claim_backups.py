"""Choose the backups from which PVCs are restored, and build the objects that restore them. This performs no I/O.

An administrator's credentials create these objects, and others may be able to write to the bucket. No stored text is
therefore copied: each object is built from a fixed set of validated fields.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Annotated, Any

import msgspec

from curve_kube import claim_record
from curve_kube.claim_record import ClaimRecord
from curve_operator import names
from curve_storage.errors import InvalidArgument
from curve_storage.telemetry.claims import MANIFEST_LABEL, NAMESPACE_UID_LABEL
from curve_storage.units import MiB, format_quantity

RESTORED_LABEL = "csi.curve.io/restored"
"""The label of the snapshot objects that exist only to restore PVCs. Its value is the namespace of the PVCs."""
_CLOCK_TOLERANCE = timedelta(days=1)

_Id = Annotated[str, msgspec.Meta(pattern=r"\A[\w-]{1,100}\Z")]
_Size = Annotated[int, msgspec.Meta(ge=0, le=2**62)]


class _Row(msgspec.Struct, frozen=True):
    """The fields of a backup in the JSON output of `curve backup list`."""

    id: _Id
    cluster_id: _Id
    created: Annotated[datetime, msgspec.Meta(tz=True)]
    volume_path: str
    filesystem: str
    size: _Size
    used_bytes: _Size
    source_encrypted: bool


@dataclass(frozen=True)
class ClaimBackup:
    """A complete backup of a PVC. `volume` tells PVCs of the same name apart, and `size` is in bytes."""

    id: str
    cluster: str
    taken: datetime
    volume: str
    shared: bool
    size: int
    namespace_uid: str
    claim: ClaimRecord
    source_encrypted: bool

    @property
    def name(self) -> str:
        return self.claim.metadata.name

    @property
    def namespace(self) -> str:
        return self.claim.metadata.namespace

    @property
    def storage_class(self) -> str:
        return self.claim.spec.storage_class_name

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name} as of {format_time(self.taken)}"


def format_time(time: datetime) -> str:
    return f"{time:%Y-%m-%dT%H:%M:%SZ}"


def parse(rows: Iterable[Mapping[str, Any]], now: datetime) -> tuple[list[ClaimBackup], list[str]]:
    """Return the usable backups of PVCs in the output of `curve backup list`, oldest first, and warnings on others."""
    found = []
    warnings = []
    for row in rows:
        # The name is stored in the backup's index, so it is missing if that cannot be read.
        if not row["name"]:
            warnings.append(f"the backup {row['id']} is unreadable, and may be a newer one: {row['error']['what']}")
        elif row["state"] == "done" and MANIFEST_LABEL in row["labels"]:
            try:
                found.append(_parse_row(row))
            except (ValueError, msgspec.MsgspecError) as error:
                warnings.append(f"the backup {row['id']} is ignored, because it describes no valid PVC: {error}")
    # One that was made while a clock was ahead would otherwise count as the latest for a long time.
    future = {each.id: each for each in found if each.taken > now + _CLOCK_TOLERANCE}
    warnings += [f"the backup of {each} is dated in the future, and counts as the oldest" for each in future.values()]
    return sorted(found, key=lambda each: (each.id not in future, each.taken)), warnings


def _parse_row(raw: Mapping[str, Any]) -> ClaimBackup:
    row = msgspec.convert(raw, _Row)
    claim = claim_record.parse(raw["labels"][MANIFEST_LABEL])
    # A shared volume may have no quota, or may exceed it.
    size = max(row.size, row.used_bytes)
    uid = raw["labels"].get(NAMESPACE_UID_LABEL, "")
    return ClaimBackup(
        row.id,
        row.cluster_id,
        row.created,
        row.volume_path,
        bool(row.filesystem),
        size,
        uid,
        claim,
        row.source_encrypted,
    )


def choose(backups: Sequence[ClaimBackup]) -> tuple[list[ClaimBackup], list[str]]:
    """Return the latest backup of each PVC of one namespace, and warnings where the user may want another one.

    `backups` must be ordered oldest first, and not be empty.

    Raises:
        InvalidArgument: The backups are from several clusters, whose namespaces may be unrelated.
    """
    clusters = {each.cluster: f"{each.cluster} (latest: {each})" for each in backups}
    if len(clusters) > 1:
        raise InvalidArgument(
            f"the bucket has backups of several clusters: {', '.join(clusters.values())}",
            todo="Choose one with --cluster-id",
        )
    histories: dict[str, list[ClaimBackup]] = defaultdict(list)
    for each in backups:
        histories[each.name].append(each)
    chosen = []
    warnings = []
    for _, history in sorted(histories.items()):
        latest = history[-1]
        # The namespace may have been deleted and created again. The newest backup decides which one is meant.
        if latest.namespace_uid != backups[-1].namespace_uid:
            warnings.append(
                f"leaving out {latest}, because it belongs to an earlier namespace of that name. To restore it, give "
                "its name as an argument"
            )
            continue
        chosen.append(latest)
        if earlier := [each for each in history if each.volume != latest.volume]:
            warnings.append(
                f"the PVC {latest.namespace}/{latest.name} was created again, and its latest backup is of the new "
                f"volume. To restore the earlier volume, use --at {format_time(earlier[-1].taken)}"
            )
    return chosen, warnings + _compare_instants([histories[each.name] for each in chosen if not each.shared])


def _compare_instants(histories: Sequence[Sequence[ClaimBackup]]) -> list[str]:
    """Return a warning if the latest backups of these block PVCs were not cut at one instant."""
    times = {history[-1].taken for history in histories}
    if len(times) < 2:
        return []
    common = set.intersection(*({each.taken for each in history} for history in histories))
    return [
        f"the backups of the block PVCs of {histories[0][0].namespace} are from different instants, between "
        f"{format_time(min(times))} and {format_time(max(times))}, so a replica can be ahead of its source"
        + (f". For the last common instant, use --at {format_time(max(common))}" if common else "")
    ]


def source_name(backup: ClaimBackup, namespace: str) -> str:
    """Return the name of the VolumeSnapshot and the VolumeSnapshotContent that restore a backup into a namespace."""
    return f"restored-{hashlib.sha256(f'{namespace}/{backup.id}'.encode()).hexdigest()[:32]}"


def build_manifests(backup: ClaimBackup, namespace: str, storage_class: str, driver: str) -> list[dict[str, Any]]:
    """Return the VolumeSnapshotContent, VolumeSnapshot and PVC that restore a backup into a namespace."""
    name = source_name(backup, namespace)
    stored = backup.claim
    labels = {RESTORED_LABEL: namespace}
    content = {
        "apiVersion": names.SNAPSHOT_API,
        "kind": "VolumeSnapshotContent",
        "metadata": {"name": name, "labels": labels},
        "spec": {
            "driver": driver,
            "deletionPolicy": "Retain",
            "source": {"snapshotHandle": f"backup-id.{backup.id}"},
            "sourceVolumeMode": stored.spec.volume_mode,
            "volumeSnapshotRef": {"name": name, "namespace": namespace},
        },
    }
    snapshot = {
        "apiVersion": names.SNAPSHOT_API,
        "kind": "VolumeSnapshot",
        "metadata": {"name": name, "namespace": namespace, "labels": labels},
        "spec": {"source": {"volumeSnapshotContentName": name}},
    }
    # Without a recorded size, round that of the backup up to whole MiB, and request at least one.
    size = stored.size or format_quantity(max(-(-backup.size // MiB), 1) * MiB)
    source = {"apiGroup": names.SNAPSHOT_API.partition("/")[0], "kind": "VolumeSnapshot", "name": name}
    claim = claim_record.build_claim(
        stored, namespace, backup.name, size=size, storageClassName=storage_class, dataSource=source
    )
    return [content, snapshot, claim]
