"""Calculate the usable capacity of pools and the space that is left for new volumes. All sizes are in bytes."""

from collections.abc import Collection, Iterator, Mapping
from functools import lru_cache
from typing import NamedTuple

from curve_storage.errors import PoolFull
from curve_storage.units import format_size


class Disk(NamedTuple):
    """The location of a disk and its size in bytes. `machine` is empty if it is unknown."""

    zone: str
    machine: str
    capacity: int


class _FullPool(NamedTuple):
    """A pool that is filled to its limit: the size of its data, and the bytes that each disk then holds."""

    usable: float
    on_disk: tuple[float, ...]


def usable_bytes(disks: Collection[Disk], replicas: int, zones: int) -> int:
    """Return how many bytes fit on the disks when each byte is stored `replicas` times, in at least `zones` zones.

    A disk holds at most one copy of a byte, and so does a machine if there are enough machines. A disk, machine or zone
    that is much larger than the others therefore cannot be filled.
    """
    return int(_fill(tuple(disks), replicas, zones).usable)


def shares(disks: Mapping[int, Disk], replicas: int, zones: int) -> dict[int, float]:
    """Return the bytes that each disk holds when the pool is full, by chunkserver ID.

    This is its capacity, unless the placement rules of `usable_bytes` leave a part of it unused. If the disks cannot
    hold the pool at all, their capacities are returned.
    """
    full = _fill(tuple(disks.values()), replicas, zones)
    if not full.usable:
        return {chunkserver: disk.capacity for chunkserver, disk in disks.items()}
    return dict(zip(disks, full.on_disk, strict=True))


class _Room(NamedTuple):
    """The bytes that a disk, machine or zone can contribute to a pool: `fixed` + `copies` * the size of the data.

    What is limited by its own size contributes `fixed` bytes. What is limited by the placement rules contributes whole
    `copies` of the data, however large that is.
    """

    fixed: int = 0
    copies: int = 0

    def bytes_for(self, data_size: float) -> float:
        return self.fixed + self.copies * data_size

    def plus(self, other: _Room) -> _Room:
        return _Room(fixed=self.fixed + other.fixed, copies=self.copies + other.copies)

    def capped(self, max_copies: int, data_size: float) -> _Room:
        """Return the part of this room that can be used if it may hold only `max_copies` copies of the data."""
        return _Room(copies=max_copies) if self.bytes_for(data_size) > max_copies * data_size else self

    def used_fraction(self, max_copies: int, data_size: float) -> float:
        """Return the fraction of this room that is filled if it may hold only `max_copies` copies of the data."""
        return min(1.0, max_copies * data_size / max(1.0, self.bytes_for(data_size)))


class _Layout:
    """The room on each machine and in each zone, for data of an assumed size."""

    def __init__(self, disks: tuple[Disk, ...], replicas: int, zones: int, data_size: float) -> None:
        self.data_size = data_size
        self._disks = disks
        self._replicas = replicas
        self._zones = zones
        # The (zone, machine) of each disk. A disk whose machine is unknown counts as a machine of its own.
        self._machines = [(disk.zone, disk.machine or number) for number, disk in enumerate(disks)]
        # One machine or zone may hold the copies that are left after each other machine, or required zone, has got one.
        self._copies_per_machine = max(1, replicas - len(set(self._machines)) + 1)
        self._copies_per_zone = replicas - zones + 1

        self._on_machine = dict.fromkeys(self._machines, _Room())
        for disk, machine in zip(disks, self._machines, strict=True):
            room = _Room(fixed=disk.capacity).capped(1, data_size)
            self._on_machine[machine] = self._on_machine[machine].plus(room)
        self._in_zone = {disk.zone: _Room() for disk in disks}
        for (zone, _), room in self._on_machine.items():
            self._in_zone[zone] = self._in_zone[zone].plus(room.capped(self._copies_per_machine, data_size))

    def largest_fitting_size(self) -> float:
        """Return the size of the data that fits into this room, or `data_size` if all of it does."""
        for_all_replicas = self._size_with_room_for(self._replicas, per_zone=self._copies_per_zone)
        # Each byte must also be in `zones` different zones, to which a second copy in a zone contributes nothing.
        for_all_zones = self._size_with_room_for(self._zones, per_zone=1)
        return min(for_all_replicas, for_all_zones)

    def _size_with_room_for(self, copies: int, *, per_zone: int) -> float:
        total = _Room()
        for room in self._in_zone.values():
            total = total.plus(room.capped(per_zone, self.data_size))
        missing_copies = copies - total.copies
        return min(self.data_size, total.fixed / missing_copies) if missing_copies > 0 else self.data_size

    def bytes_on_disks(self) -> Iterator[float]:
        """Yield what each disk holds. The disks of a machine or zone that is at its limit are scaled down alike."""
        for disk, machine in zip(self._disks, self._machines, strict=True):
            of_machine = self._on_machine[machine].used_fraction(self._copies_per_machine, self.data_size)
            of_zone = self._in_zone[disk.zone].used_fraction(self._copies_per_zone, self.data_size)
            yield min(disk.capacity, self.data_size) * of_machine * of_zone


@lru_cache(maxsize=16)
def _fill(disks: tuple[Disk, ...], replicas: int, zones: int) -> _FullPool:
    """Find the size of the data in a full pool, by lowering an estimate until it fits.

    For example, with three replicas on disks of 10, 10 and 40 TB:

    1. The first estimate is 60 / 3 = 20 TB.
    2. The large disk may hold only one copy of that. The room is therefore one copy plus 20 TB on the small disks.
    3. The other two copies must fit into those 20 TB, so the next estimate is 10 TB. It fits.

    Each lower estimate puts at least one more copy under a placement rule, so there are at most `replicas` rounds.
    """
    if len({disk.zone for disk in disks}) < zones or len(disks) < replicas:
        return _FullPool(usable=0, on_disk=())
    layout = _Layout(disks, replicas, zones, data_size=sum(disk.capacity for disk in disks) / replicas)
    while (fitting_size := layout.largest_fitting_size()) < layout.data_size:
        layout = _Layout(disks, replicas, zones, data_size=fitting_size)
    return _FullPool(usable=layout.data_size, on_disk=tuple(layout.bytes_on_disks()))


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
        todo += (
            f". The trash of other tenants, or from an unaccepted rescue, takes {format_size(protected)}; "
            "to empty it: curve volume purge"
        )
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
    serving_zones = {disk.zone for disk in present}
    counted = list(present)
    uncounted = lost
    if _is_incomplete_majority(len(serving_zones), needed=zones):
        counted += [disk for disk in lost if disk.zone not in serving_zones]
        uncounted = [disk for disk in lost if disk.zone in serving_zones]
    if _is_incomplete_majority(len(counted), needed=replicas):
        counted += uncounted
    return counted


def _is_incomplete_majority(count: int, *, needed: int) -> bool:
    """Return whether `count` is a majority of the needed zones or disks but not all of them, such as 2 of 3."""
    return needed // 2 < count < needed
