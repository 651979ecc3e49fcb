"""Reconcile restored file system and mount records with the inventory of the metaservers.

The MDS does not issue inode numbers, object names or mount IDs, so a restore cannot cause any of them to be reused.
"""

from __future__ import annotations

from msgspec.structs import replace

from curve_storage.fs.protocol.store_table import StoreTable
from curve_storage.mds.restore.inventory import ClusterInventory
from curve_storage.mds.state import key_records, restore_findings
from curve_storage.mds.state.records import EtcdRecord, MountRecord
from curve_storage.mds.state.tables import CopysetKey, Tables
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.wire.inventory import PartitionInventory


def reconcile(tables: Tables, survey: ClusterInventory) -> tuple[list[EtcdRecord], list[EtcdRecord]]:
    """Compare the restored file systems and mounts with what the metaservers hold, and return the corrections.

    A mount that is known only to the metaservers gets a record without a node. The node is filled in at its next token
    renewal.

    Returns:
        The records to store in etcd, and the records to delete from it.
    """
    held: dict[int, list[tuple[CopysetKey, PartitionInventory]]] = {}
    for key, partition in sorted(survey.partitions, key=lambda each: each[1].number):
        held.setdefault(partition.filesystem, []).append((key, partition))
    puts: list[EtcdRecord] = []
    deletes: list[EtcdRecord] = []
    for filesystem_id, partitions in sorted(held.items()):
        record = tables.filesystems.get(filesystem_id)
        mounts = [each for each in tables.mounts.values() if each.filesystem == filesystem_id]
        if any(partition.dropped for _, partition in partitions):
            if record is not None and record.status != pb.FILESYSTEM_STATUS_DELETING:
                puts.append(
                    restore_findings.filesystem_deleted(filesystem_id, record.name, f"{record.store}/{record.prefix}")
                )
                deletes += [*mounts, record]
            continue
        ended = {mount for _, partition in partitions for mount in partition.ended}
        alive = {mount for _, partition in partitions for mount in partition.mounts} - ended
        deletes += [each for each in mounts if each.id in ended]
        puts += [
            MountRecord(id=each, filesystem=filesystem_id, node="", path="") for each in alive - tables.mounts.keys()
        ]
        found = {partition.number: key for key, partition in partitions}
        copysets = _merge_copysets(() if record is None else record.partitions, found, sorted(survey.unreached))
        stores = max((each.store_table for _, each in partitions), key=lambda data: StoreTable.decode(data).version)
        key_record = max(each.key_record for _, each in partitions)
        if record is None:
            encrypted = any(each.encrypted for _, each in partitions)
            puts.append(
                restore_findings.filesystem_found(filesystem_id, copysets, stores, key_record, encrypted=encrypted)
            )
            continue
        # Partitions are formatted in order, and one that was found may be in use.
        active = max(len(record.partitions) - record.pending_partitions, max(found) + 1)
        updated = replace(record, partitions=copysets, pending_partitions=len(copysets) - active)
        updated = key_records.merge(updated, key_record)
        if StoreTable.decode(stores).version > StoreTable.decode(record.store_table).version:
            updated = replace(updated, store_table=stores)
        if record.status == pb.FILESYSTEM_STATUS_CREATING and (alive or ended):
            updated = replace(updated, status=pb.FILESYSTEM_STATUS_READY)
        if updated != record:
            puts.append(updated)
    return puts, deletes


def _merge_copysets(
    recorded: tuple[CopysetKey, ...], found: dict[int, CopysetKey], skipped: list[CopysetKey]
) -> tuple[CopysetKey, ...]:
    """Return the copyset of each partition, including the partitions that were added after the backup.

    A gap in the numbers means that the restore has skipped the partition's copyset. The partition keeps its number and
    is assumed to be in a skipped copyset of the same pool. If that is wrong, its requests fail with an error.
    """
    known = dict(enumerate(recorded)) | found
    last = found[max(found)]
    assumed = next((key for key in skipped if key[0] == last[0] and key not in known.values()), last)
    return tuple(known.get(number, assumed) for number in range(max(known) + 1))
