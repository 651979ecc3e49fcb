"""List the snapshots and backups from which a claim (PVC) or volume can be restored.

In Kubernetes, both are VolumeSnapshots, whose class tells their kind. Otherwise they come from the MDS and from the
backup target, where each backup has a *series* that identifies its volume.
"""

from msgspec import Struct

from curve_storage.diagnosis.kube import BACKUP, SNAPSHOT, VolumeSnapshot
from curve_storage.diagnosis.model import ClusterState, Volume
from curve_storage.telemetry.claims import WAITING_FOR_SET


class RestorePoint(Struct, kw_only=True):
    """A snapshot or backup of a claim.

    Attributes:
        reference: The name of a VolumeSnapshot. For a volume without a claim, PATH@SNAPSHOT or the ID of a backup.
        kind: SNAPSHOT, BACKUP, or "" if that is not known.
        state: "ready", "pending" or "failed".
        is_inherited: Whether it has the data of an earlier claim with the same name.
    """

    reference: str
    name: str
    kind: str
    time: float
    state: str = "ready"
    error: str = ""
    is_inherited: bool = False


def list_restore_points(state: ClusterState, volume: Volume) -> list[RestorePoint]:
    """Return the VolumeSnapshots of a claim, or else a volume's snapshots and latest backups, newest first."""
    if volume.claim and state.kubernetes:
        key = volume.namespace, volume.claim
        # Damaged backups are matched by name and not by series, because a VolumeSnapshot may be that of an earlier
        # claim with the same name, whose volume had another series.
        damaged = {each.name for each in state.backups if each.damaged}
        points = [
            to_restore_point(each, volume, is_damaged=each.backup_name in damaged)
            for each in state.kubernetes.snapshots
            if (each.namespace, each.claim) == key
        ]
    else:
        points = [
            RestorePoint(reference=f"{each.path}@{each.name}", name=each.name, kind=SNAPSHOT, time=each.created)
            for each in state.snapshots
            if each.path == volume.path
        ]
        points += [
            RestorePoint(reference=each.id, name=each.name, kind=BACKUP, time=each.created)
            for each in state.backups
            if each.series == volume.backup_series and each.is_usable
        ]
    return sorted(points, key=lambda point: (-point.time, point.name))


def to_restore_point(snapshot: VolumeSnapshot, volume: Volume, *, is_damaged: bool = False) -> RestorePoint:
    # Kubernetes shows WAITING_FOR_SET as an error, but the snapshot merely waits for others that are taken with it.
    error = "" if snapshot.ready or WAITING_FOR_SET in snapshot.error else snapshot.error
    if is_damaged:
        error = "the backup is damaged"
    if error:
        state = "failed"
    elif snapshot.ready:
        state = "ready"
    else:
        state = "pending"
    return RestorePoint(
        reference=snapshot.name,
        name=snapshot.name,
        kind=snapshot.kind,
        time=snapshot.taken or snapshot.created,
        state=state,
        error=error,
        is_inherited=max(snapshot.created, snapshot.taken) < volume.created,
    )
