"""Calculate the usable capacity of pools and the space that is left for new volumes. All sizes are in bytes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from curve_storage.errors import PoolsetFull
from curve_storage.units import format_size


def usable_bytes(zone_capacities: Sequence[int], replicas: int, zones: int) -> int:
    """Return how many bytes fit into the zones when each byte is stored `replicas` times.

    No zone may hold more than `replicas - zones + 1` copies of a byte. With as many zones as replicas, the result is
    the largest x for which sum(min(capacity, x)) ≥ replicas · x. A zone that is much larger than the others therefore
    cannot be filled.
    """
    copies_per_zone = max(1, replicas - zones + 1)
    if len(zone_capacities) < zones or not zone_capacities:
        return 0
    low, high = 0, sum(zone_capacities) // replicas
    while low < high:
        middle = (low + high + 1) // 2
        if sum(min(capacity, copies_per_zone * middle) for capacity in zone_capacities) >= replicas * middle:
            low = middle
        else:
            high = middle - 1
    return low


def unprovisioned_bytes(*, capacity: int, provisioned: int, over_provisioning: float) -> int:
    """Return the bytes that can still be provisioned to volumes.

    Volume creation, volume expansion and the reported free capacity all use this value.
    """
    return max(0, int(capacity * over_provisioning) - provisioned)


def check_provisioning(
    *, poolset: str, capacity: int, provisioned: int, requested: int, over_provisioning: float
) -> None:
    """Raise PoolsetFull if the poolset has too little unprovisioned space for the requested number of bytes."""
    remaining = unprovisioned_bytes(capacity=capacity, provisioned=provisioned, over_provisioning=over_provisioning)
    if requested <= remaining:
        return
    raise PoolsetFull(
        f"cannot provision {format_size(requested)}: poolset {poolset} has a usable capacity of "
        f"{format_size(capacity)}, of which {format_size(provisioned)} is provisioned to volumes and "
        f"{format_size(remaining)} is left"
        + (f" (over-provisioning {over_provisioning:g})" if over_provisioning != 1 else ""),
        where=f"poolset {poolset}",
        todo="Add chunkservers, delete volumes, empty the recycle bin with `curve volume purge`, or raise "
        "over_provisioning of the MDS",
    )


def counted_disks(
    present: Mapping[int, tuple[str, int]], lost: Mapping[int, tuple[str, int]], zones: int
) -> Mapping[int, tuple[str, int]]:
    """Return the disks that count towards a pool's capacity. Each mapping is chunkserver ID → (zone, capacity).

    Offline disks still count while a majority of the required zones is serving and no other zone can replace theirs.
    Otherwise a three-node cluster with one node down would have no capacity at all.
    """
    serving = {zone for zone, _ in present.values()}
    if not zones // 2 < len(serving) < zones:
        return present
    return {**present, **{chunkserver_id: disk for chunkserver_id, disk in lost.items() if disk[0] not in serving}}


def sum_by_zone(capacities: Mapping[int, tuple[str, int]]) -> list[int]:
    """Return the total capacity of each zone, given a mapping of chunkserver ID → (zone, capacity)."""
    zones: dict[str, int] = {}
    for zone, capacity in capacities.values():
        zones[zone] = zones.get(zone, 0) + capacity
    return list(zones.values())
