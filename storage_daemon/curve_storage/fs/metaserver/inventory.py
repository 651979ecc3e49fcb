"""Report the partitions and mounts of a copyset to an MDS whose metadata was restored from a backup."""

from __future__ import annotations

import struct
from collections.abc import Iterator

from curve_storage.fs.metadata import keys, sessions
from curve_storage.fs.metadata.partition import Keys, Partition
from curve_storage.fs.metaserver.state_machine import Machine
from curve_storage.wire.inventory import HeldPartition, Inventory, InventoryRequest

_END = b"\xff" * 9


async def take(machine: Machine, wish: InventoryRequest) -> Inventory:
    """Return the inventory of one replica. Raises StoreReadOnly, DiskFailed or Corruption."""
    machine.catch_up()
    return Inventory(partitions=partitions(machine.engine))


def partitions(stored: Keys) -> list[HeldPartition]:
    """Return every partition in a database, with its live and its ended sessions."""
    found = []
    for partition in iter_partitions(stored):
        every = [keys.numbers(key, 1)[0] for key, _ in partition.below(keys.SESSION)]
        mounts = [number for number in every if sessions.alive(partition, number)]
        ended = [number for number in every if sessions.load(partition, number).left]
        found.append(HeldPartition(partition.filesystem, partition.number, partition.state.dropped, mounts, ended))
    return found


def iter_partitions(stored: Keys) -> Iterator[Partition]:
    """Yield the partitions of a database in key order."""
    start = keys.prefix(1, 0)
    while first := stored.scan(start, _END, 1):
        partition = Partition(stored, *struct.unpack_from(">II", first[0][0]))
        yield partition
        start = keys.behind(partition.prefix)
