"""Garbage collection: remove unlinked inodes and the contents of deleted quota directories, in bounded steps.

An inode that has lost its last name waits in a queue until no mount can have it open (`unlinked_inodes`). Removing it
turns its slices into *garbage*, which waits in another queue until the maintenance worker has deleted the objects
(`garbage_slices`). A permanently deleted quota directory does not wait, and is removed directory by directory.

A *step* is one `CollectGarbage` command. It blocks all other commands of the partition, so its work is limited, and the
worker repeats it until nothing is due. Work is measured in slices. `Inode.last_slice_seq`, the number of slices that a
file has ever had, is an upper bound for those that it has now.
"""

from dataclasses import dataclass
from typing import Final

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import (
    content,
    file_charges,
    garbage_slices,
    locks,
    slices,
    unlinked_inodes,
    write_errors,
)
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.protocol.dump_format import Pair
from curve_storage.fs.protocol.model import Inode
from curve_storage.fs.protocol.requests.base import Reply
from curve_storage.fs.protocol.requests.gc import CollectGarbage, GetGcWork

_MAX_INODES_PER_STEP: Final = 128
"""The maximum number of unlinked inodes that one step removes, and of inodes in deleted directories."""
_XATTR_BYTES_PER_SLICE: Final = 256
"""Removing this many bytes of extended attributes counts as much work as removing one slice."""
_FEW_SLICES: Final = 2
"""A file that has never had more slices than this is removed without truncating it first."""


@dataclass
class _Budget:
    """How many more inodes and slices one step may remove from deleted directories."""

    inodes: int
    slices: int

    def spend_on(self, inode: Inode) -> None:
        self.inodes -= 1
        self.slices -= _weight(inode)


def has_work(partition: Partition, query: GetGcWork) -> bool:
    """Return whether a `CollectGarbage` command would find inodes to remove."""
    return bool(unlinked_inodes.find_due(partition, 1, query) or partition.scan_prefix(keys.DELETED_DIR, 1))


def collect(partition: Partition, request: CollectGarbage) -> Reply:
    """Run one step of garbage collection.

    It records which removed slices the client has deleted from the object store and which it could not, and then
    removes a bounded number of inodes that are due.
    """
    garbage_slices.record_results(partition, request)
    # Each step does both kinds of work, because other directories' writes may be waiting for their unlinked files.
    _remove_deleted_dirs(partition, partition.scan_prefix(keys.DELETED_DIR, _MAX_INODES_PER_STEP))
    _remove_unlinked(partition, unlinked_inodes.find_due(partition, _MAX_INODES_PER_STEP, request))
    return Reply()


def _remove_unlinked(partition: Partition, due: list[Pair]) -> None:
    """Remove as many inodes as fit into one step.

    Each is given by its key in the queue, and by its key in the queue's index, which is empty if it has none.
    """
    work = 0
    for key, index_key in due:
        inode = partition.inode(keys.queued_ino_of(key))
        if work >= slices.MAX_SLICES_PER_STEP:
            break
        if inode.trash_links:
            # One of the inode's former names is in the trash, from which it can be recovered. It therefore only leaves
            # the queue. Purging its last trash entry queues it again.
            file_charges.uncharge_unlinked(partition, inode)
        else:
            work += _weight(inode)
            if not _destroy(partition, inode):
                # The inode stays in the queue for the next step, and can no longer be opened or linked.
                inode.last_open_time = unlinked_inodes.REMOVING
                break
        partition.delete(key)
        if index_key:
            partition.delete(index_key)


def _weight(inode: Inode) -> int:
    """Estimate the work of removing an inode, in slices, so that one step never loads many large attributes."""
    return inode.last_slice_seq + inode.xattr_bytes // _XATTR_BYTES_PER_SLICE


def _destroy(partition: Partition, inode: Inode) -> bool:
    """Remove an inode with its slices, extended attributes and locks.

    Returns False if the file has too many slices or chunks for one command, so that the call must be repeated.
    """
    # An unlinked file that a mount had open may still count towards the quotas.
    file_charges.uncharge_unlinked(partition, inode)
    if inode.is_file and inode.last_slice_seq <= _FEW_SLICES:
        # A truncation needs three scans, which would take most of the time for a tree of small files.
        for key, value in partition.scan_prefix(keys.key(keys.SLICE, inode.ino)):
            slices.remove_slice(partition, inode, key, slices.decode_slice(value))
    elif inode.is_file and not content.resize(partition, inode, 0):
        return False
    # `layout` is not 0 once a file has been compacted. It then has a further key for each compacted chunk.
    if inode.layout:
        layouts = partition.scan_prefix(keys.key(keys.CHUNK_LAYOUT, inode.ino), slices.MAX_SLICES_PER_STEP)
        for key, _ in layouts:
            partition.delete(key)
        if len(layouts) == slices.MAX_SLICES_PER_STEP:
            return False
    if inode.xattr_list_size:
        for name, _ in partition.scan_prefix(keys.key(keys.XATTR, inode.ino)):
            partition.delete(name)
    # If the trash has ever been used, the directory may have a record of the last entry purged from it.
    if inode.is_directory and partition.state.last_trash_id:
        partition.delete(keys.key(keys.PURGED, inode.ino))
    locks.remove_all(partition, inode.ino)
    write_errors.clear(partition, inode)
    partition.delete_inode(inode)
    return True


def mark_deleted(partition: Partition, directory: int, position: int = 0) -> None:
    """Queue a directory for recursive removal.

    A directory's entries are numbered, and those up to `position` are already removed. Scans start there, so that they
    need not step over RocksDB's tombstones.
    """
    partition.put(keys.key(keys.DELETED_DIR, directory), position.to_bytes(8))


def _remove_deleted_dirs(partition: Partition, queued: list[Pair]) -> None:
    """Empty and remove as many of the directories that `mark_deleted` has queued as fit into one step."""
    budget = _Budget(inodes=_MAX_INODES_PER_STEP, slices=slices.MAX_SLICES_PER_STEP)
    for queue_key, emptied_up_to in queued:
        ino = keys.first_number(queue_key)
        if not _empty_directory(partition, ino, int.from_bytes(emptied_up_to), budget):
            return
        directory = partition.inode(ino)
        budget.spend_on(directory)
        _destroy(partition, directory)
        partition.delete(queue_key)
        if budget.inodes <= 0 or budget.slices <= 0:
            return


def _empty_directory(partition: Partition, directory: int, emptied_up_to: int, budget: _Budget) -> bool:
    """Remove a directory's entries after the position `emptied_up_to`. Return False if another step is needed."""
    start = keys.key(keys.POSITION, directory, emptied_up_to + 1)
    for key, value in partition.scan(start, keys.key(keys.POSITION, directory + 1), budget.inodes):
        ino, name = keys.listed_entry(value)
        inode = partition.inode(ino)
        if not _drop_link(partition, inode, budget):
            # The entry stays, so that the next step continues with this file.
            return False
        partition.delete(key)
        partition.delete(keys.key(keys.ENTRY, directory) + name)
        partition.count_name(inode.quota_dir, name, -1)
        mark_deleted(partition, directory, keys.position_of(key))
        budget.spend_on(inode)
    # If the scan has not reached its limit, it has found all entries.
    return budget.inodes > 0


def _drop_link(partition: Partition, inode: Inode, budget: _Budget) -> bool:
    """Deal with an inode that is about to lose an entry in a deleted directory. Return False if that is unfinished."""
    if inode.is_directory:
        # There is no recursion. The subdirectory joins the queue, and a later step empties it.
        mark_deleted(partition, inode.ino)
        return True
    if inode.links > 1:
        # The file's other names are in the same quota directory. The last of them removes it.
        inode.links -= 1
        partition.mark_changed(inode)
        return True
    return budget.slices > 0 and _destroy(partition, inode)
