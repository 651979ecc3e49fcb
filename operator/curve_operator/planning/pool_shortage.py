"""Decide whether a pool can do without the disks that were removed from the spec. This performs no I/O.

The remaining disks must hold all replicas as safely as now: on enough disks, in enough zones, on enough nodes, and with
enough space. A *local* pool has one replica and lies on one node. Its data can move only to another disk of that node,
and only while the old disk works.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from curve_operator.model.actions import CreatePool
from curve_operator.model.observed import (
    ChunkserverView,
    PoolView,
)
from curve_storage.units import format_size
from curve_storage.untrusted import shell_word

MAX_UTILIZATION = 0.9
"""The highest utilization that the remaining disks may have after a drain."""


class RemainingDisk(NamedTuple):
    """A disk that stays and can take replicas, with the MDS's report on it. One on a PVC counts as a node itself."""

    node: str
    view: ChunkserverView


def find_shortage(
    pool: PoolView, desired: CreatePool | None, remaining: Sequence[RemainingDisk], *, nodes_now: int
) -> str:
    """Return why the remaining disks cannot hold a pool, or "" if they can.

    Args:
        desired: The pool as the spec asks for it, or None if it was removed. Each copyset must span `desired.zones`.
        nodes_now: The number of nodes on which the pool has disks before the removal.
    """
    if desired is None:
        return (
            f"pool {pool.name} is not in spec but still exists: add it back, or move its data elsewhere and run "
            f"`curve pool delete {shell_word(pool.name)}`"
        )
    hint = "add the disk back, or add other disks or nodes"
    capacity_by_zone: Counter[str] = Counter()
    for disk in remaining:
        capacity_by_zone[disk.view.zone] += disk.view.capacity
    if len(remaining) < pool.replicas or len(capacity_by_zone) < desired.zones:
        return (
            f"pool {pool.name} needs {pool.replicas} disks in {desired.zones} zones, but only {len(remaining)} in "
            f"{len(capacity_by_zone)} would remain: {hint}"
        )
    # Enough zones do not imply enough nodes, because a small cluster divides the disks of one node among several zones.
    nodes = len({disk.node for disk in remaining})
    if nodes < min(pool.replicas, nodes_now):
        return f"{pool.replicas} replicas would share {nodes} node(s): {hint}"
    shortage = space_shortage(capacity_by_zone, pool, desired.zones)
    return f"the other disks have {shortage}: {hint}" if shortage else ""


def find_local_obstacle(pool: PoolView, disks: Iterable[ChunkserverView], *, is_desired: bool) -> str:
    """Return why the data of a local pool cannot move to another disk at all, or ""."""
    if down := [disk.id for disk in disks if disk.pool == pool.name and disk.copysets and disk.is_unavailable]:
        return (
            f"a disk of the local pool {pool.name} is down: bring it back, or declare it lost with "
            f"`curve rescue {shell_word(down[0])}`"
        )
    if not is_desired:
        return (
            f"the local pool {pool.name} has {pool.volumes} volume(s): add the disk back, add another one on that "
            "node, or delete the volumes and their snapshots and empty the trash"
        )
    return ""


def space_shortage(capacities: Mapping[str, int], pool: PoolView, zones: int) -> str:
    """Return a message if these capacities, in bytes by zone, cannot hold the pool's data, otherwise "".

    For example, 3 replicas of 100 GiB in 3 zones need 100 GiB in each. Zones of 1000, 1000 and 50 GiB contribute only
    100 + 100 + 45 of the 300 GiB, so they do not suffice.
    """
    # Every other zone holds at least one replica, which limits how much of one zone's capacity can be used.
    # `pool.used` is the size of one replica of the data.
    zone_limit = (pool.replicas - zones + 1) * pool.used
    if sum(min(int(size * MAX_UTILIZATION), zone_limit) for size in capacities.values()) >= pool.replicas * pool.used:
        return ""
    return f"insufficient space for {pool.replicas} replicas of {format_size(pool.used)} in {zones} zones"
