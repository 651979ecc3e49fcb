"""Reconcile restored file system and mount records with the inventory of the metaservers.

The MDS does not issue inode numbers, object names or mount IDs, so a restore cannot cause any of them to be reused.

The *inventory* lists every partition that the metaservers hold, with the mounts that have a session in it. It is newer
than the backup, and so corrects it. A *finding* is a record that an administrator must review: it reports a file system
that was deleted after the backup, or stands in for one that was created after it until that one is adopted.
"""

from typing import NamedTuple

from msgspec.structs import replace

from curve_storage.fs.protocol.store_table import StoreTable
from curve_storage.mds.restore.inventory import ClusterInventory
from curve_storage.mds.state import key_records, restore_findings
from curve_storage.mds.state.records import EtcdRecord, FilesystemRecord, FindingRecord, MountRecord
from curve_storage.mds.state.tables import CopysetKey, Tables
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.wire.inventory import PartitionInventory


class _FoundPartition(NamedTuple):
    copyset: CopysetKey
    inventory: PartitionInventory


def reconcile(tables: Tables, survey: ClusterInventory) -> tuple[list[EtcdRecord], list[EtcdRecord]]:
    """Compare the restored file systems and mounts with what the metaservers hold, and return the corrections.

    A mount that is known only to the metaservers gets a record without a node. The node is filled in at its next token
    renewal.

    Returns:
        The records to store in etcd, and the records to delete from it.
    """
    held: dict[int, list[_FoundPartition]] = {}
    for copyset, partition in survey.partitions:
        held.setdefault(partition.filesystem, []).append(_FoundPartition(copyset, partition))
    puts: list[EtcdRecord] = []
    deletes: list[EtcdRecord] = []
    for filesystem_id, found in sorted(held.items()):
        found.sort(key=lambda each: each.inventory.number)
        partitions = [each.inventory for each in found]
        record = tables.filesystems.get(filesystem_id)
        mounts = [each for each in tables.mounts.values() if each.filesystem == filesystem_id]
        if any(partition.dropped for partition in partitions):
            # The file system was deleted after the backup. If the backup knows of the deletion, it simply continues.
            if record is not None and record.status != pb.FILESYSTEM_STATUS_DELETING:
                location = f"{record.store}/{record.prefix}"
                puts.append(restore_findings.filesystem_deleted(filesystem_id, record.name, location))
                deletes += [*mounts, record]
            continue
        # Each partition lists its live sessions (`mounts`) and its closed ones (`ended`). A mount that has ended in any
        # partition counts as ended.
        ended = {mount for partition in partitions for mount in partition.ended}
        if not tables.rescuing.isdisjoint(each.copyset for each in found):
            # The survivor has ended all its sessions, but those mounts still work in other partitions. They keep or get
            # a record, so that the rescue notes their IDs when it removes the records.
            ended = set()
        # The partitions do not know of the mounts that the rescue of an object store has ended.
        earlier = record or tables.findings.get((restore_findings.FILESYSTEM, filesystem_id))
        ended.update(earlier.ended_mounts if earlier is not None else ())
        alive = {mount for partition in partitions for mount in partition.mounts} - ended
        deletes += [each for each in mounts if each.id in ended]
        puts += [
            MountRecord(id=each, filesystem=filesystem_id, node="", path="") for each in alive - tables.mounts.keys()
        ]
        corrected = _correct_filesystem(filesystem_id, record, found, sorted(tables.lost_copysets))
        if isinstance(corrected, FindingRecord) and earlier is not None:
            corrected = replace(corrected, ended_mounts=earlier.ended_mounts)
        if corrected != record:
            puts.append(corrected)
    return puts, deletes


def _correct_filesystem(
    filesystem_id: int, record: FilesystemRecord | None, found: list[_FoundPartition], lost: list[CopysetKey]
) -> EtcdRecord:
    """Return a file system's record, updated from its partitions. Without a record, return a finding about it."""
    partitions = [each.inventory for each in found]
    copyset_of = {each.inventory.number: each.copyset for each in found}
    copysets = _merge_copysets(() if record is None else record.partitions, copyset_of, lost)
    stores = max((each.store_table for each in partitions), key=lambda data: StoreTable.decode(data).version)
    # Only partition 0 has the key record. The others report no bytes.
    key_record = max(each.key_record for each in partitions)
    if record is None:
        encrypted = any(each.encrypted for each in partitions)
        return restore_findings.filesystem_found(filesystem_id, copysets, stores, key_record, encrypted=encrypted)
    # Clients use only the active partitions; the `pending_partitions` after them are merely reserved. A partition that
    # was found may have been activated after the backup, and partitions are formatted in order, so all up to the
    # highest one that was found count as active.
    active = max(len(record.partitions) - record.pending_partitions, max(copyset_of) + 1)
    updated = replace(record, partitions=copysets, pending_partitions=len(copysets) - active)
    updated = key_records.merge(updated, key_record)
    if StoreTable.decode(stores).version > StoreTable.decode(record.store_table).version:
        updated = replace(updated, store_table=stores)
    # A file system that has been mounted must have been created completely.
    if record.status == pb.FILESYSTEM_STATUS_CREATING and any(each.mounts or each.ended for each in partitions):
        updated = replace(updated, status=pb.FILESYSTEM_STATUS_READY)
    return updated


def _merge_copysets(
    recorded: tuple[CopysetKey, ...], found: dict[int, CopysetKey], lost: list[CopysetKey]
) -> tuple[CopysetKey, ...]:
    """Return the copyset of each partition, including the partitions that were added after the backup.

    A gap in the numbers means that the partition's copyset is lost, or that its survivor has missed the partition's
    creation. The partition is assumed to be in a lost copyset of the same pool. If that is wrong, its requests fail.
    """
    known = dict(enumerate(recorded)) | found
    last = found[max(found)]
    last_pool, _ = last
    in_same_pool = [(pool, number) for pool, number in lost if pool == last_pool]
    # Without a suitable lost copyset, that of the last partition stands in, because every number needs an entry.
    assumed = next((key for key in in_same_pool if key not in known.values()), last)
    return tuple(known.get(number, assumed) for number in range(max(known) + 1))
