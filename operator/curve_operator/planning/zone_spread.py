"""Spread replicas over real zones when a cluster grows from fewer nodes than zones to enough nodes.

With too few nodes, the disks of one node are assigned to several simulated zones. Once there are enough nodes, each
such daemon is restarted with its node's real zone. The MDS then moves replicas out of zones that have several, adding
each new replica before it drops the old one.

Until all replicas have moved, the disks remain separate failure domains for restarts and drains. A `Slot`, which
stands for one disk and its daemon, therefore goes through three states:

1. Its `zone` and `server` are made up, and it has no `target_zone`.
2. Its `target_zone` is the node's real zone. The MDS sees that zone, while the operator still plans with `zone`.
3. Its `zone` is the real one, its `server` is the node, and `target_zone` is empty again.

`Slot.reported_domain` is the pair (zone, server) that the daemon reports to the MDS in its present state.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace

from curve_operator import names
from curve_operator.model.actions import ConditionUpdate, CreatePool, Plan
from curve_operator.model.observed import ChunkserverView, ObservedCluster
from curve_operator.model.placement import ClusterLayout, Slot, SpreadProgress
from curve_operator.planning.pool_shortage import space_shortage
from curve_operator.planning.scale_in import mds_untrusted_reason

CONDITION = "ZonesSpread"
MOVING = "Moving"
WAITING = "Waiting"
NO_ROOM = "InsufficientSpace"
TOO_FEW = "TooFewNodes"
_FROZEN = "the cluster is paused or its spec is invalid"


def advance_spread(
    observed: ObservedCluster, slots: Sequence[Slot], own_zones: Mapping[str, str], desired: CreatePool, *, frozen: bool
) -> tuple[tuple[Slot, ...], SpreadProgress | None]:
    """Take the next step in moving one pool's disks from simulated zones to the real zones of their nodes.

    Args:
        slots: The pool's disks.
        own_zones: The real zone of each node.
        frozen: Whether the operator must not change anything.

    Returns:
        The disks with their updated zones, and a description of the remaining work, if any.
    """
    simulated = [slot for slot in slots if slot.has_simulated_zone]
    if not simulated:
        return tuple(slots), None
    without_target = [slot for slot in simulated if not slot.target_zone]
    if not without_target:
        # Every disk has been given its real zone. That becomes final once the replicas have moved.
        left = _FROZEN if frozen else _remaining_work(observed, simulated, desired)
        if left:
            return tuple(slots), SpreadProgress(MOVING, f"pool {desired.name}: {left}")
        return tuple(map(_finish_move, slots)), None
    # The move starts only if each disk then has a real zone, and there are enough different ones.
    after = [_begin_move(slot, own_zones) for slot in slots]
    lacks_real_zone = any(slot.has_simulated_zone and not slot.target_zone for slot in after)
    zones_after = {slot.reported_domain.zone for slot in after}
    if lacks_real_zone or len(zones_after) < desired.zones:
        nodes = len({slot.node for slot in slots})
        return tuple(slots), SpreadProgress(
            TOO_FEW, f"pool {desired.name} has {nodes} node(s) for {desired.zones} zones"
        )
    blocker = SpreadProgress(WAITING, _FROZEN) if frozen else _start_blocker(observed, after, desired)
    if blocker:
        shared = names.abbreviate(sorted({slot.node for slot in without_target}))
        return tuple(slots), SpreadProgress(
            blocker.reason, f"pool {desired.name} may have several replicas on {shared}: {blocker.text}"
        )
    return tuple(after), SpreadProgress(
        MOVING, f"pool {desired.name}: {len(simulated)} disk(s) are restarting in their node's zone"
    )


def _begin_move(slot: Slot, own_zones: Mapping[str, str]) -> Slot:
    if not slot.has_simulated_zone:
        return slot
    return replace(slot, target_zone=slot.target_zone or own_zones.get(slot.node, ""))


def _finish_move(slot: Slot) -> Slot:
    return replace(slot, zone=slot.target_zone, server=slot.node, target_zone="") if slot.target_zone else slot


def _start_blocker(observed: ObservedCluster, after: Sequence[Slot], desired: CreatePool) -> SpreadProgress | None:
    """Return why disks must not yet move from simulated zones to their nodes' real zones, or None if they may.

    A copyset with too few zones and no disk to move to would stay degraded.
    """
    mds = observed.mds
    pool = mds.pool(desired.name)
    was_created = observed.status.meta_pool_created if desired.meta else observed.status.pool_created
    # A pool that has never existed has no replicas to endanger. If it has existed, its absence is believed only if the
    # MDS can be trusted, which is tested next.
    if mds.known and pool is None and not was_created:
        return None
    if doubt := mds_untrusted_reason(observed):
        return SpreadProgress(WAITING, doubt)
    if pool is None:
        return None
    capacity: Counter[str] = Counter()
    for slot in after:
        if (view := observed.view_of(slot.name)) and view.accepts_replicas:
            capacity[slot.reported_domain.zone] += view.capacity
    if len(capacity) < desired.zones:
        return SpreadProgress(
            WAITING, f"disks must be in service in {desired.zones} zones first, but are in {len(capacity)}"
        )
    if shortage := space_shortage(capacity, pool, desired.zones):
        return SpreadProgress(NO_ROOM, f"the nodes have {shortage}: add disks or nodes, or delete data")
    if pool.copysets_healthy < pool.copysets:
        return SpreadProgress(WAITING, "every copyset must be healthy first")
    return None


def _remaining_work(observed: ObservedCluster, joining: Sequence[Slot], desired: CreatePool) -> str:
    """Describe what is unfinished in moving disks to their nodes' real zones, or return "" if the move is complete.

    Only then may all disks of a node be restarted together.
    """
    mds = observed.mds
    if not mds.known:
        return f"the MDS is unreachable ({mds.error})"
    if behind := [slot for slot in joining if not _has_joined(slot, observed.view_of(slot.name))]:
        return f"{len(behind)} disk(s) have yet to restart in their node's zone, one at a time"
    pool = mds.pool(desired.name)
    if pool is None:
        return ""
    if pool.crowded:
        return (
            f"{pool.crowded} of {pool.copysets} copysets still have two replicas in one zone and are being moved. If "
            "this number does not fall, the other nodes lack free space: add disks or nodes"
        )
    return "" if pool.copysets_healthy == pool.copysets else "every copyset must be healthy"


def _has_joined(slot: Slot, view: ChunkserverView | None) -> bool:
    return view is not None and view.serving and (view.zone, view.server) == slot.reported_domain


def report_spread(layout: ClusterLayout, plan: Plan) -> None:
    """Set the ZonesSpread condition, which says whether all replicas and daemons are spread over separate nodes.

    False does not degrade the cluster's health, because a single-node cluster cannot do better.
    """
    # `layout.spread` has the results of `advance_spread`, and `plan.spread` the moves of etcd members and MDS pods.
    # `layout.crowding` names the metaservers that are being removed because their node has another one.
    found = [*layout.spread, *plan.spread]
    if layout.crowding:
        found.append(
            SpreadProgress(MOVING, f"{len(layout.crowding)} metaserver(s) that share a node are being replaced")
        )
    # With too few nodes there is nothing to wait for, so that is only reported.
    in_progress = [each for each in found if each.reason != TOO_FEW]
    for each in in_progress:
        plan.wait_for(each.text)
    if found:
        text = "; ".join(each.text for each in found)
        plan.conditions.append(ConditionUpdate(CONDITION, False, (in_progress or found)[0].reason, text))
    else:
        plan.conditions.append(
            ConditionUpdate(CONDITION, True, "SpreadComplete", "no node has disks in more than one zone")
        )
