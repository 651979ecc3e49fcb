"""Spread replicas over real zones when a cluster grows from fewer nodes than zones to enough nodes.

With too few nodes, the disks of one node are assigned to several simulated zones. Once there are enough nodes, each
such daemon is restarted with its node's real zone. The MDS then moves replicas out of zones that have several, adding
each new replica before it drops the old one.

Until all replicas have moved, the disks remain separate failure domains for restarts and drains. `Slot.target_zone` is
the zone reported to the MDS, and `Slot.zone` changes only at the end.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace

from curve_operator import names
from curve_operator.model.actions import CreatePool, Finding, Plan
from curve_operator.model.observed import ChunkserverView, Observed
from curve_operator.model.placement import Layout, Slot, Spread
from curve_operator.planning.scale_in import doubt_of, no_room

CONDITION = "ZonesSpread"
MOVING, WAITING, NO_ROOM, TOO_FEW = "Moving", "Waiting", "InsufficientSpace", "TooFewNodes"
_FROZEN = "the cluster is paused or its spec is invalid"


def grow(
    observed: Observed, slots: Sequence[Slot], own_zones: Mapping[str, str], wanted: CreatePool, *, frozen: bool
) -> tuple[tuple[Slot, ...], Spread | None]:
    """Advance the slots of one pool by one step, and return them with the remaining work, if any.

    Args:
        own_zones: The real zone of each node.
        frozen: Whether the operator must not change anything.
    """
    pretended = [slot for slot in slots if slot.pretended]
    if not pretended:
        return tuple(slots), None
    staying = [slot for slot in pretended if not slot.joins]
    if not staying:
        if left := _FROZEN if frozen else _left(observed, pretended, wanted):
            return tuple(slots), Spread(MOVING, f"pool {wanted.name}: {left}")
        return tuple(replace(s, zone=s.joins, server=s.node, joins="") if s.joins else s for s in slots), None
    after = [replace(s, joins=s.joins or own_zones.get(s.node, "")) if s.pretended else s for s in slots]
    if any(slot.pretended and not slot.joins for slot in after) or len({s.told[0] for s in after}) < wanted.zones:
        nodes = len({slot.node for slot in slots})
        return tuple(slots), Spread(TOO_FEW, f"pool {wanted.name} has {nodes} node(s) for {wanted.zones} zones")
    if hold := Spread(WAITING, _FROZEN) if frozen else _hold(observed, after, wanted):
        shared = names.some(sorted({slot.node for slot in staying}))
        return tuple(slots), Spread(
            hold.reason, f"pool {wanted.name} may have several replicas on {shared}: {hold.text}"
        )
    return tuple(after), Spread(
        MOVING, f"pool {wanted.name}: {len(pretended)} disk(s) are restarting in their node's zone"
    )


def _hold(observed: Observed, after: Sequence[Slot], wanted: CreatePool) -> Spread | None:
    """Return why the move must not start, or None if it may.

    A copyset with too few zones and no disk to move to would stay degraded.
    """
    mds = observed.mds
    pool = mds.pool(wanted.name)
    if mds.known and pool is None and not observed.status.get("metaPoolCreated" if wanted.meta else "poolCreated"):
        return None
    if (doubt := doubt_of(observed)) or pool is None:
        return Spread(WAITING, doubt or "the pool must be created first")
    if pool.crowded is None:
        return Spread(WAITING, "the MDS must be upgraded first")
    room: Counter[str] = Counter()
    for slot in after:
        if (view := observed.view_of(slot.name)) and view.takes_copies:
            room[slot.told[0]] += view.capacity
    if len(room) < wanted.zones:
        return Spread(WAITING, f"disks must be in service in {wanted.zones} zones first, but are in {len(room)}")
    if lack := no_room(room, pool, wanted.zones):
        return Spread(NO_ROOM, f"the nodes have {lack}: add disks or nodes, or delete data")
    if pool.copysets_healthy < pool.copysets:
        return Spread(WAITING, "every copyset must be healthy first")
    return None


def _left(observed: Observed, joining: Sequence[Slot], wanted: CreatePool) -> str:
    """Return what must happen before a node's disks may be restarted together, or "" if the move is complete."""
    mds = observed.mds
    if not mds.known:
        return f"the MDS is unreachable ({mds.error})"
    if behind := [slot for slot in joining if not _has_joined(slot, observed.view_of(slot.name))]:
        return f"{len(behind)} disk(s) have yet to restart in their node's zone, one at a time"
    pool = mds.pool(wanted.name)
    if pool is None:
        return ""
    if pool.crowded is None:
        return "the MDS must be upgraded before it can report the progress"
    if pool.crowded:
        return (
            f"{pool.crowded} of {pool.copysets} copysets still have two replicas in one zone and are being moved. If "
            "this number does not fall, the other nodes lack free space: add disks or nodes"
        )
    return "" if pool.copysets_healthy == pool.copysets else "every copyset must be healthy"


def _has_joined(slot: Slot, view: ChunkserverView | None) -> bool:
    return view is not None and view.serving and (view.zone, view.server) == slot.told


def tell(where: Layout, plan: Plan) -> None:
    """Set the ZonesSpread condition.

    False does not degrade the cluster's health, because a single-node cluster cannot do better.
    """
    found = [*where.spread, *plan.spread]
    if where.crowding:
        found.append(Spread(MOVING, f"{len(where.crowding)} metaserver(s) that share a node are being replaced"))
    under_way = [each for each in found if each.reason != TOO_FEW]
    for each in under_way:
        plan.wait(each.text)
    if found:
        text = "; ".join(each.text for each in found)
        plan.findings.append(Finding(CONDITION, False, (under_way or found)[0].reason, text))
    else:
        plan.findings.append(Finding(CONDITION, True, "SpreadComplete", "no node has disks in more than one zone"))
