"""Report the partitions and mounts of a copyset to an MDS whose metadata was restored from a backup."""

from __future__ import annotations

import struct
from collections.abc import Iterator

from curve_storage.fs.metadata import keys, sessions
from curve_storage.fs.metadata.partition import KeyReader, Partition
from curve_storage.fs.metaserver.state_machine import MetadataStateMachine
from curve_storage.wire.inventory import Inventory, InventoryRequest, PartitionInventory

_END = b"\xff" * 9


async def take_inventory(machine: MetadataStateMachine, request: InventoryRequest) -> Inventory:
    """Return the partitions of one replica, with the mounts that use them.

    Raises StoreReadOnly, DiskFailed or Corruption.
    """
    machine.write_deferred()
    return Inventory(partitions=list_partitions(machine.kv_store))


def list_partitions(stored: KeyReader) -> list[PartitionInventory]:
    """Return every partition in a database, with its live and its ended sessions."""
    found = []
    for partition in iter_partitions(stored):
        every = [keys.unpack(key, 1)[0] for key, _ in partition.scan_prefix(keys.SESSION)]
        every = [number for number in every if not sessions.load(partition, number).is_maintenance]
        mounts = [number for number in every if sessions.is_alive(partition, number)]
        ended = [number for number in every if sessions.load(partition, number).ended]
        stores = partition.get(keys.STORE_TABLE) or b""
        found.append(
            PartitionInventory(partition.filesystem, partition.number, partition.state.dropped, mounts, ended, stores)
        )
    return found


def iter_partitions(stored: KeyReader) -> Iterator[Partition]:
    """Yield the partitions of a database in key order."""
    start = keys.prefix(1, 0)
    while first := stored.scan(start, _END, 1):
        partition = Partition(stored, *struct.unpack_from(">II", first[0][0]))
        yield partition
        start = keys.prefix_end(partition.prefix)
