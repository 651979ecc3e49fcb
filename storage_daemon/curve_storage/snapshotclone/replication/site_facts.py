"""Draw conclusions from this site's volumes and snapshots. This performs no I/O.

A *point* is a group of snapshots, one for each volume at the same instant. Newer points have greater IDs, and an ID's
`author` is the site that has taken the point. A point is *incomplete* if snapshots of it are missing. A volume is
*marked* with a point (`AtPoint`) while it is attached to the replication and has exactly that point's data.

A volume is *held* while it is attached to the replication instead of a node. `local.points` has the complete points,
and `local.incomplete` a standby's newest point if that is incomplete. `local.all_points` has both.

If a volume is unavailable, a new point *carries* its snapshot from an earlier point (see `absence`). A *rescued* volume
has continued from a minority of its replicas, and may have lost writes. It is in `local.rescued` until an administrator
has checked it and *accepted* the rescue. A snapshot that was taken before these events has `predates_rescue` or
`predates_acceptance` set.
"""

from curve_storage.errors import FailedPrecondition
from curve_storage.model.standby_content import AtPoint, PointId
from curve_storage.snapshotclone.replication.volumes import LocalVolumes, Point


def find_busy_points(local: LocalVolumes) -> frozenset[PointId]:
    """Return the points whose snapshots backups or full copies are reading, or that later points carry."""
    tasks = local.context.table.tasks.values()
    being_read = {(task.source.volume_id, task.source.sn) for task in tasks if not task.ended}
    # A snapshot is a (volume ID, number) pair. If point 8 carries a snapshot of point 7, then 7 is busy but 8 is not.
    carried = {each for point in local.points.values() for each in point.label.carried.items()}
    return frozenset(
        key
        for key, point in local.points.items()
        for snapshot in ((each.volume_id, each.sn) for each in point.snapshots.values())
        if snapshot in being_read or (snapshot in carried and snapshot not in point.label.carried.items())
    )


def describe_lost_blocks(local: LocalVolumes) -> dict[str, str]:
    """Return a message for each volume that lacks blocks in the newest point, by its UID."""
    lost = local.points[max(local.points)].label.lost if local.points else {}
    return {
        uid: f"the standby has zeros in bytes {ranges}, which the primary cannot read. Overwrite them there"
        for uid, ranges in lost.items()
    }


def describe_missing_keys(local: LocalVolumes) -> dict[str, str]:
    """Return a message for each volume whose master key is not in this site's keyring, by its UID."""
    site = local.record.settings.role
    return {
        uid: f"it cannot be opened at the {site}, whose keyring lacks the key {volume.master_key!r}. Its data is "
        "intact. Add that key there with `curve key merge`"
        for uid, member in local.record.active.items()
        if (volume := local.volumes.get(member.volume_id)) and volume.is_key_missing
    }


def is_at_newest_point(local: LocalVolumes) -> bool:
    """Return whether all volumes are held and equal the newest complete point."""
    return bool(local.points) and local.find_marked_point() == max(local.points)


def needs_full_copy(local: LocalVolumes, base: Point | None) -> bool:
    """Return whether this is a standby whose points may have lost writes in a rescue of its copysets.

    `base` is the newest point that both sites have, to which the next changes would be applied. A former primary also
    has a later point, which it may have taken after the rescue.
    """
    point = base or (local.points[max(local.points)] if local.points else None)
    snapshots = point.snapshots.values() if point else ()
    return local.record.settings.role == "standby" and any(each.predates_rescue for each in snapshots)


def find_outdated_points(local: LocalVolumes) -> frozenset[PointId]:
    """Return a primary's points from before its rescued volumes were accepted, replaced or removed.

    Such a point is not sent. It lacks the administrator's repairs, and would overwrite the standby's intact copy of a
    volume that has left.
    """
    record = local.record
    # While a replicated volume awaits acceptance, no point is outdated yet. `check_not_rescued` holds them back.
    is_waiting = any(each.volume_id in local.rescued for each in record.active.values())
    if record.settings.role != "primary" or is_waiting:
        return frozenset()
    return frozenset(
        key
        for key, point in local.points.items()
        for each in point.snapshots.values()
        # A volume that is still rescued here has left the replication. A carried snapshot does not make its point
        # outdated, because the standby has it already, and the next point may carry it too.
        if each.volume_id in local.rescued or (each.predates_acceptance and each.volume_id not in point.label.carried)
    )


def check_not_rescued(local: LocalVolumes, point: Point) -> None:
    """Refuse to send a point that may have lost writes in a rescue, because the other site may still have those."""
    if rescued := [each.volume_path for each in point.snapshots.values() if each.volume_id in local.rescued]:
        raise FailedPrecondition(
            "cannot send a recovery point: the volume was rescued, and the other site may have writes that it lacks",
            where=rescued[0],
            todo="Fail over to the other site, or check the volume and run: curve rescue --accept",
        )
    # Such a point is normally deleted instead, but a backup may be reading it, or its upload may have begun earlier.
    if point.label.id in find_outdated_points(local):
        raise FailedPrecondition(
            "cannot send a recovery point: it was taken before a rescue was accepted",
            where=local.snapshot_name(point.label.id),
            todo="Wait for the next point, which is taken as soon as no backup or copy reads this one",
        )


def has_lost_volume(local: LocalVolumes) -> bool:
    """Return whether the newest point is incomplete because a volume was lost together with its snapshot.

    An incomplete point without any snapshots does not count, because its snapshots were never taken.
    """
    return bool(local.incomplete and local.incomplete.snapshots)


def is_demotion_interrupted(local: LocalVolumes) -> bool:
    """Return whether a demotion has marked all volumes with a new point, but has not taken its snapshots."""
    marked_with = []
    for member in local.record.active.values():
        content = local.content(member)
        # Only a demotion marks a volume with a point of this site. A received point has the other site as author.
        if not isinstance(content, AtPoint) or content.point.author != local.record.settings.id:
            return False
        marked_with.append(content.point)
    # One remaining snapshot shows that a point was taken. Taking it again would hide the loss of a volume.
    taken = [key for key, point in local.all_points.items() if point.snapshots]
    return bool(marked_with) and all(each < max(marked_with) for each in taken)
