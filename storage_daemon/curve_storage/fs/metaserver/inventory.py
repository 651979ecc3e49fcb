"""Report the partitions and mounts of a copyset to an MDS whose metadata was restored from a backup.

The restored MDS knows nothing of what has happened since the backup, so it learns from the metaservers which partitions
exist, which mounts use them or have ended, and their current list of object stores and encryption key record.
"""

import struct
from collections.abc import Iterator

from curve_storage.aio.pacing import cooperatively
from curve_storage.fs.metadata import keys, sessions, traversal
from curve_storage.fs.metadata.partition import KeyReader, Partition
from curve_storage.fs.metaserver.state_machine import MetadataStateMachine
from curve_storage.wire.inventory import Inventory, InventoryRequest, PartitionInventory

_END = b"\xff" * 9
"""A key that sorts after those of all partitions."""


async def take_inventory(machine: MetadataStateMachine, request: InventoryRequest) -> Inventory:
    """Return the partitions of one replica, with the mounts that use them.

    Raises StoreReadOnly, DiskFailed or Corruption.
    """
    # Changes that were kept in memory while the disk was full must reach the database, which is read directly here.
    machine.write_deferred()
    return Inventory(partitions=[await describe_partition(each) for each in iter_partitions(machine.kv_store)])


async def describe_partition(partition: Partition) -> PartitionInventory:
    """Return a partition with its live and its ended mounts.

    The partition keeps a *session* record for every mount and maintenance process that has ever used it. The MDS adds
    the live mounts that it lacks, and deletes the ended ones. It never registers maintenance sessions.
    """
    mounts = []
    ended = []
    async for key, _ in cooperatively(traversal.iter_pairs(partition, keys.SESSION)):
        (number,) = keys.unpack(key, 1)
        if (session := sessions.load(partition, number)).is_maintenance:
            continue
        if session.ended:
            ended.append(number)
        # A mount that is silent but has not ended may or may not return. It is in neither list, so the MDS keeps
        # whatever the backup says of it.
        elif sessions.is_alive(partition, number):
            mounts.append(number)
    stores = partition.get(keys.STORE_TABLE) or b""
    key_record = partition.get(keys.KEY_RECORD) or b""
    state = partition.state
    return PartitionInventory(
        partition.filesystem, partition.number, state.dropped, mounts, ended, stores, key_record, state.encrypted
    )


def iter_partitions(stored: KeyReader) -> Iterator[Partition]:
    """Yield the partitions of a database in key order."""
    for prefix in iter_prefixes(stored):
        yield Partition(stored, *struct.unpack(">II", prefix))


def iter_prefixes(stored: KeyReader) -> Iterator[bytes]:
    """Yield the key prefix of each partition of a database in key order."""
    # File system 0 holds the copyset's own keys.
    start = keys.prefix(1, 0)
    while first := stored.scan(start, _END, 1):
        key, _ = first[0]
        prefix = key[: len(keys.prefix(0, 0))]
        yield prefix
        start = keys.prefix_end(prefix)
