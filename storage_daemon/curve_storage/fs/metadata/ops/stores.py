"""Keep the table of a file system's object stores, and find files for the cold store.

Partition 0 has the authoritative table, and the others get copies. The cold store is an optional, cheaper store to
which the maintenance worker moves files that have not changed for a long time (see `fs.maintenance.tiering`).
"""

import errno

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.partition import Partition, decode_inode, fail
from curve_storage.fs.protocol.model import Inode
from curve_storage.fs.protocol.requests.base import MAX_PAGE_ITEMS, Reply
from curve_storage.fs.protocol.requests.stores import ListUnchangedFiles, SetStores, UnchangedFilesReply
from curve_storage.fs.protocol.store_table import StoreTable


def load(partition: Partition) -> StoreTable:
    """Return the partition's store table."""
    return StoreTable.decode(partition.get(keys.STORE_TABLE))


def newer_than(partition: Partition, version: int) -> StoreTable | None:
    """Return the partition's store table if its version is higher than this one."""
    table = load(partition)
    return table if table.version > version else None


def set_table(partition: Partition, request: SetStores) -> Reply:
    """Store a new version of the file system's list of object stores.

    In partition 0, this fails with ESTALE unless the list is the current one or its next version.

    Two concurrent changes therefore cannot both succeed, while a retry does. Other partitions accept any newer version,
    because they may have missed some.
    """
    current = load(partition)
    if not partition.number and request.stores != current and request.stores.version != current.version + 1:
        fail(errno.ESTALE)
    if request.stores.version > current.version:
        partition.put(keys.STORE_TABLE, request.stores.encode())
    return Reply()


def _is_cold(partition: Partition, inode: Inode, query: ListUnchangedFiles) -> bool:
    if not inode.links or inode.used_bytes < query.min_bytes:
        return False
    # `cp -p`, `tar` and `rsync` give a new file an old mtime.
    if max(inode.mtime, inode.ctime) >= query.modified_before:
        return False
    # Restored files keep all their old times, so their age counts from the restore.
    quota_dir = partition.get_quota_dir(inode.quota_dir)
    if quota_dir and quota_dir.filled_at >= query.modified_before:
        return False
    # `inode.lease` is the last write lease that covered the file, and `state.leases` has those that still exist.
    return inode.lease not in partition.state.leases


def list_unchanged(partition: Partition, query: ListUnchangedFiles) -> UnchangedFilesReply:
    """Return the large, long unchanged files among one page of inodes, as candidates for the cold store.

    Leased files are left out, so no lease is recalled.
    """
    found = partition.scan(keys.key(keys.INODE, query.after + 1), keys.prefix_end(keys.INODE), MAX_PAGE_ITEMS)
    inodes = [decode_inode(value) for _, value in found]
    return UnchangedFilesReply(
        inos=[each.ino for each in inodes if _is_cold(partition, each, query)],
        next_after=inodes[-1].ino if len(inodes) == MAX_PAGE_ITEMS else 0,
    )
