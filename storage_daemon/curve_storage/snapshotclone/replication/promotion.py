"""Carry out the promotion or demotion of this site. Each can be repeated after an interruption.

A *point* is a snapshot of all volumes at one instant, and newer points have greater IDs. The MDS stores with each
standby volume a *mark* of what it contains. `local` has the volumes, the points and the replication's record.
"""

from curve_storage.model.lost_ranges import LostRanges
from curve_storage.model.standby_content import PointId
from curve_storage.snapshotclone.replication import holding, membership, reverting
from curve_storage.snapshotclone.replication.records import LastPoint
from curve_storage.snapshotclone.replication.volumes import LocalVolumes
from curve_storage.telemetry import logs

log = logs.get("snapshotclone")


async def promote(local: LocalVolumes, point: PointId, *, term: int) -> bool:
    """Revert the volumes to `point` and become the primary. Return False instead if a newer point has appeared.

    `term` counts the promotions at both sites.
    """
    await reverting.return_to(local, local.points[point])
    # An interrupted receive may have requested the snapshots of a newer point, which the MDS has taken only now. The
    # other site would then think that the volumes here have its writes. No such point can appear after this check,
    # because the MDS takes them only while the volumes are marked with their point, and `return_to` has changed that.
    await local.observe()
    if max(local.points, default=None) != point:
        return False
    # Volumes that are not part of this point leave the replication.
    await membership.retire_others(local, local.points[point].snapshots)
    # The status of the replication reports lost blocks only for as long as this point exists.
    for uid, member in local.record.active.items():
        await local.label_lost(member, LostRanges.parse(local.points[point].label.lost.get(uid, "")))
    # The record names the points whose writes the volumes include, because the other site lets only those be
    # overwritten. Later points no longer qualify. This one must stay named after its deletion, as sent points do.
    record = local.record.returned_to(LastPoint(point, local.points[point].label.taken_ms)).with_sent_point(point)
    # `is_forced` means that a forced change of role is pending, which is now over.
    await local.save(record.with_role("primary").with_settings(term=term, is_forced=False))
    log.info("promoted a replication", replication=local.name, point=local.snapshot_name(point))
    return True


async def demote(local: LocalVolumes, number: int) -> None:
    """Take the volumes from their nodes, take a final point with this number, and become a standby."""
    if members := local.record.active.values():
        point = await local.reserve_point(number)
        # This fences the nodes and marks the volumes with the point. The MDS checks those marks when it takes the
        # snapshots, which therefore contain every write.
        await holding.take_from_nodes(local, point)
        await local.take_point(point, int(local.context.clock.wall() * 1000), members, check_marks=True)
    else:
        # Without volumes there can be no final point. Delete the older ones, so that the other site does not mistake
        # one of them for it and promote itself from outdated data.
        await local.delete_points(local.all_points)
    await local.save(local.record.with_role("standby"))
    log.info("demoted a replication", replication=local.name)
