"""Calculate the usable capacity of pools and the space that is left for new volumes. All sizes are in bytes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from functools import lru_cache
from typing import NamedTuple

from curve_storage.errors import PoolFull
from curve_storage.units import format_size


class Disk(NamedTuple):
    """The location of a disk and its size in bytes. `machine` is empty if it is unknown."""

    zone: str
    machine: str
    capacity: int


def usable_bytes(disks: Collection[Disk], replicas: int, zones: int) -> int:
    """Return how many bytes fit on the disks when each byte is stored `replicas` times, in at least `zones` zones.

    A disk holds at most one copy of a byte, and so does a machine if there are enough machines. A disk, machine or zone
    that is much larger than the others therefore cannot be filled.
    """
    return int(_fill(tuple(disks), replicas, zones)[0])


def shares(disks: Mapping[int, Disk], replicas: int, zones: int) -> dict[int, float]:
    """Return the bytes that each disk holds when the pool is full, by chunkserver ID.

    This is its capacity, unless the placement rules of `usable_bytes` leave a part of it unused. If the disks cannot
    hold the pool at all, their capacities are returned.
    """
    usable, held = _fill(tuple(disks.values()), replicas, zones)
    return dict(zip(disks, held if usable else (disk.capacity for disk in disks.values()), strict=True))


@lru_cache(maxsize=16)
def _fill(disks: tuple[Disk, ...], replicas: int, zones: int) -> tuple[float, tuple[float, ...]]:
    """Return the usable bytes, and the bytes on each disk when they are all in use.

    The estimate `usable` starts at the total capacity divided by `replicas`, and is lowered until it fits. For example,
    with three replicas on disks of 10, 10 and 40 TB:

    1. The first estimate is 60 / 3 = 20 TB.
    2. A disk may hold only one copy of the data. The large disk has room for more, so `_limit` counts it as "one copy",
    `_Amount(fixed=0, copies=1)`. The small ones count by their size, as `_Amount(fixed=10 TB, copies=0)`.
    3. `_add` sums the amounts by machine and then by zone, and each sum is limited in the same way.
    4. The total is 20 TB plus one copy, and must hold three copies. `_solve` finds the new estimate: 20 / 2 = 10 TB.
    """
    zone_sizes = Counter[str]()
    for disk in disks:
        zone_sizes[disk.zone] += disk.capacity
    if len(zone_sizes) < zones or len(disks) < replicas:
        return 0, ()
    # A disk whose machine is unknown counts as a machine of its own.
    machines = [(disk.zone, disk.machine or number) for number, disk in enumerate(disks)]
    # The most copies of a byte that one machine and one zone may hold: what is left after each of the other machines,
    # or each of the other required zones, has got one.
    per_machine = max(1, replicas - len(set(machines)) + 1)
    per_zone = replicas - zones + 1
    usable = zone_sizes.total() / replicas
    # Each round lowers the estimate to what fits if the disks, machines and zones that are at their limit now remain
    # there. A round that changes the estimate adds at least one copy to those, so there are at most `replicas` rounds.
    while True:
        on_machine: dict[object, _Amount] = {}
        for disk, machine in zip(disks, machines, strict=True):
            _add(on_machine, machine, _limit(_Amount(disk.capacity, 0), 1, usable))
        in_zone: dict[object, _Amount] = {}
        for machine in dict.fromkeys(machines):
            _add(in_zone, machine[0], _limit(on_machine[machine], per_machine, usable))
        # First, there must be room for all `replicas` copies. Second, each byte must be in `zones` different zones, to
        # which a second copy in the same zone contributes nothing. That test counts at most one copy per zone.
        fits = min(
            _solve([_limit(amount, per_zone, usable) for amount in in_zone.values()], replicas, usable),
            _solve([_limit(amount, 1, usable) for amount in in_zone.values()], zones, usable),
        )
        if fits >= usable:
            break
        usable = fits

    def fraction(amount: _Amount, copies: int) -> float:
        """Return the part of a machine's or zone's space that is used if it may hold `copies` copies."""
        return min(1.0, copies * usable / max(1.0, amount.at(usable)))

    # A disk holds at most one copy. If its machine or zone is at its limit, all disks there are scaled down alike.
    return usable, tuple(
        min(disk.capacity, usable) * fraction(on_machine[machine], per_machine) * fraction(in_zone[disk.zone], per_zone)
        for disk, machine in zip(disks, machines, strict=True)
    )


class _Amount(NamedTuple):
    """The bytes that some disks can hold: `fixed` bytes, and `copies` complete copies of the pool's data."""

    fixed: int
    copies: int

    def at(self, usable: float) -> float:
        return self.fixed + self.copies * usable


def _add(totals: dict[object, _Amount], key: object, amount: _Amount) -> None:
    known = totals.get(key)
    totals[key] = amount if known is None else _Amount(known.fixed + amount.fixed, known.copies + amount.copies)


def _limit(amount: _Amount, copies: int, usable: float) -> _Amount:
    """Return `amount`, capped at `copies` complete copies of `usable` bytes."""
    return _Amount(0, copies) if amount.at(usable) > copies * usable else amount


def _solve(amounts: list[_Amount], copies: int, usable: float) -> float:
    """Return the size of data of which the amounts hold `copies` copies, or `usable` if that is smaller."""
    missing = copies - sum(amount.copies for amount in amounts)
    return min(usable, sum(amount.fixed for amount in amounts) / missing) if missing > 0 else usable


def unprovisioned_bytes(*, capacity: int, provisioned: int, over_provisioning: float) -> int:
    """Return the bytes that can still be provisioned to volumes.

    Volume creation, volume expansion and the reported free capacity all use this value.
    """
    return max(0, int(capacity * over_provisioning) - provisioned)


def check_provisioning(
    *, pool: str, capacity: int, provisioned: int, requested: int, over_provisioning: float, protected: int = 0
) -> None:
    """Raise PoolFull if the pool has too little unprovisioned space for the requested number of bytes.

    `protected` is the part of `provisioned` that is in the trash, but may not be purged for this request.
    """
    remaining = unprovisioned_bytes(capacity=capacity, provisioned=provisioned, over_provisioning=over_provisioning)
    if requested <= remaining:
        return
    todo = "Add chunkservers, delete volumes or snapshots, or raise over_provisioning of the MDS"
    # Mention the trash only if emptying it would be enough.
    if provisioned - protected + requested <= capacity * over_provisioning:
        todo += f". The trash of other tenants takes {format_size(protected)}; to empty it: curve volume purge"
    raise PoolFull(
        f"cannot provision {format_size(requested)}: pool {pool} has a usable capacity of "
        f"{format_size(capacity)}, of which {format_size(provisioned)} is provisioned to volumes and "
        f"{format_size(remaining)} is left"
        + (f" (over-provisioning {over_provisioning:g})" if over_provisioning != 1 else ""),
        where=f"pool {pool}",
        todo=todo,
    )


def counted_disks(present: list[Disk], lost: list[Disk], replicas: int, zones: int) -> list[Disk]:
    """Return the disks that count towards a pool's capacity.

    Offline (`lost`) disks normally do not count. But a three-node cluster with one node down would then have no
    capacity at all. They therefore count if the pool cannot be placed without them, while a majority is still serving.
    """
    serving = {disk.zone for disk in present}
    # Too few zones, such as 2 of 3, so there is no spare one. The disks of the missing zones count as present.
    if zones // 2 < len(serving) < zones:
        present = present + [disk for disk in lost if disk.zone not in serving]
        lost = [disk for disk in lost if disk.zone in serving]
    # If there are still too few disks, such as 2 for 3 replicas, all remaining offline disks count too.
    return present + lost if replicas // 2 < len(present) < replicas else present
