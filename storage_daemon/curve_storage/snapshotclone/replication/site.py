"""What one site of a replication knows about itself when it decides on its next action.

A *point* is a recovery point: a snapshot of all volumes at one instant. A site's *head* is its newest complete point.
The two sites communicate by publishing their `State` in the backup target.

A volume is *held* if the MDS has attached it to the replication instead of a node. Only the replication can then write
to it, to apply the other site's changes. A standby's volumes are held.
"""

from dataclasses import dataclass

from curve_storage.model.standby_content import PointId
from curve_storage.snapshotclone.replication.format import Role, State


@dataclass(frozen=True, kw_only=True)
class Site:
    """The input of the protocol's decisions, apart from the other site's state.

    Attributes:
        state: What the site would publish now. Its `offer` describes the point that it has uploaded last.
        desired_role: The role that the user has requested.
        published: The state that it has recently published, if any.
        is_forced: The user has requested a change of role that does not wait for the other site or the applications.
        is_deleting: The deletion of the replication has been requested.
        busy_points: The points that full copies or backups are reading, or whose snapshots later points carry.
        unsendable_points: The points that are not uploaded, because one of their volumes remains unavailable, or
            because they were taken before a rescue was accepted.
        has_unavailable_volume: At a primary, the MDS cannot take a snapshot of some volume.
        is_held: At least one of its volumes is held.
        is_in_use: At least one of its volumes is attached to, or opened by, something other than the replication.
        is_at_head: Its volumes are held, and equal its head.
        is_demotion_interrupted: A demotion has taken the volumes from their nodes, but has not taken its final point.
        has_lost_volume: At a standby, the newest point was complete once, but a volume has been lost together with its
            snapshot. The remaining snapshots of that point have newer data than the head.
        is_empty: It has no volumes.
        is_rescued: The rescue of one of its volumes has not been accepted.
        is_due: It is time for the next point.
        is_short_of_space: Its points take space that applications need.
        may_try_last_offer: A forced promotion has not tried to receive the other site's last upload yet.
    """

    state: State
    desired_role: Role
    published: State | None = None
    is_forced: bool = False
    is_deleting: bool = False
    busy_points: frozenset[PointId] = frozenset()
    unsendable_points: frozenset[PointId] = frozenset()
    has_unavailable_volume: bool = False
    is_held: bool = False
    is_in_use: bool = False
    is_at_head: bool = False
    is_demotion_interrupted: bool = False
    has_lost_volume: bool = False
    is_empty: bool = False
    is_rescued: bool = False
    is_due: bool = False
    is_short_of_space: bool = False
    may_try_last_offer: bool = False
