"""Garbage collection of unlinked inodes, removed slices and deleted quota directories.

An inode without links is kept for the partition's retention period, which restarts whenever a mount reports that it
still has the file open. That is why opening a file needs no command. Then the inode's slices become garbage, which is
kept for another retention period for readers that have cached them. Mounts delete the objects and then remove the
garbage records.

A deleted quota directory has no retention period. It is removed directory by directory, and its garbage is due
immediately.
"""

from __future__ import annotations

import errno
from typing import Final

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import locks, slices
from curve_storage.fs.metadata.partition import Partition, refuse
from curve_storage.fs.protocol.model import BLOCK, Inode
from curve_storage.fs.protocol.requests import Backlog, Garbage, Reply, Sweep

_NODES: Final = 128
"""The maximum number of inodes that one step removes."""
_GARBAGE: Final = 128
"""The maximum number of garbage slices in one reply."""
_XATTR_BYTES_PER_RECORD: Final = 256
_POSTPONED: Final = 1 << 62
"""Added to the time in the key of garbage that could not be deleted, so that it sorts after all other garbage. Such
a key ends with the time of the first failure."""
_KEY_SIZE: Final = len(keys.key(keys.GARBAGE, 0, 0, 0))
MAX_BACKLOG_RECORDS: Final = 10_000
_ENDING: Final = -1
"""The value of `Inode.last_open_time` for an inode whose removal has begun."""


def hold(partition: Partition, inode: Inode) -> None:
    """Start or restart the retention period of an unlinked inode.

    The period runs on the partition's clock, which a mount cannot read, so the inode leaves its lease.
    """
    if inode.held == _ENDING:
        return
    partition.delete(keys.key(keys.NAMELESS, inode.held, inode.node))
    inode.held, inode.lease = partition.state.clock, 0
    partition.put(keys.key(keys.NAMELESS, inode.held, inode.node), b"")
    partition.changed(inode)


def hold_open(partition: Partition, inode: Inode) -> None:
    """Keep an unlinked file that a mount has open, and count it, even beyond a quota."""
    hold(partition, inode)
    if inode.held != _ENDING and not partition.doomed(inode):
        slices.charge_unlinked(partition, inode, checked=False)


def rescue(partition: Partition, inode: Inode) -> None:
    """Cancel the removal of an unlinked inode that gets a name. Fails with ENOENT if removal has begun."""
    if inode.held == _ENDING:
        refuse(errno.ENOENT)
    partition.delete(keys.key(keys.NAMELESS, inode.held, inode.node))


def _due(partition: Partition, kind: bytes, limit: int) -> list[tuple[bytes, bytes]]:
    """Return up to `limit` unlinked inodes or garbage slices whose retention period has ended."""
    least = slices.AT_ONCE + 1 if kind == keys.GARBAGE else 0
    return partition.scan(kind, keys.key(kind, max(least, partition.state.clock - partition.state.keep)), limit)


def has_work(partition: Partition) -> bool:
    """Return whether a `CollectGarbage` command would find inodes to remove."""
    return bool(_due(partition, keys.NAMELESS, 1) or partition.below(keys.DOOMED, 1))


def garbage(partition: Partition) -> list[Garbage]:
    """Return a batch of garbage slices whose objects may be deleted. Postponed ones come last."""
    retry_before = _POSTPONED + max(0, partition.state.clock - partition.state.keep)
    due = _due(partition, keys.GARBAGE, _GARBAGE) or partition.scan(
        keys.key(keys.GARBAGE, _POSTPONED), keys.key(keys.GARBAGE, retry_before), _GARBAGE
    )
    return [Garbage(key, keys.numbers(key, 2)[1], slices.decode_record(value)) for key, value in due]


def backlog(partition: Partition) -> Backlog:
    """Summarize the postponed garbage, up to MAX_BACKLOG_SLICES slices."""
    objects, size, earliest = 0, 0, partition.state.clock
    for key, value in partition.scan(
        keys.key(keys.GARBAGE, _POSTPONED), keys.behind(keys.GARBAGE), MAX_BACKLOG_RECORDS
    ):
        record = slices.decode_record(value)
        objects += -(-record.length // BLOCK)
        size += record.length
        earliest = min(earliest, int.from_bytes(key[_KEY_SIZE:], "big"))
    return Backlog(objects, size, (partition.state.clock - earliest) // 1000)


def _postpone(partition: Partition, key: bytes) -> None:
    """Make garbage due again after the retention period. Another mount may have deleted or postponed it already."""
    for found, value in partition.scan(key, key + b"\0", 1):
        _, node, order = keys.numbers(found, 3)
        first_failure = found[_KEY_SIZE:] or partition.state.clock.to_bytes(8, "big")
        partition.delete(found)
        partition.put(keys.key(keys.GARBAGE, _POSTPONED + partition.state.clock, node, order) + first_failure, value)


def sweep(partition: Partition, wanted: Sweep) -> Reply:
    """Record which garbage was deleted or postponed, then remove a bounded number of inodes that are due."""
    for key in wanted.postponed:
        if not key.startswith(keys.GARBAGE):
            refuse(errno.EINVAL)
        _postpone(partition, key)
    for key in wanted.deleted:
        if not key.startswith(keys.GARBAGE):
            refuse(errno.EINVAL)
        partition.delete(key)
    if doomed := partition.below(keys.DOOMED, _NODES):
        _take_apart(partition, doomed)
        return Reply()
    records = 0
    for key, _ in _due(partition, keys.NAMELESS, _NODES):
        inode = partition.inode(keys.numbers(key, 2)[1])
        if records >= slices.STEP:
            break
        records += _weight(inode)
        if not _destroy(partition, inode):
            inode.held = _ENDING
            break
        partition.delete(key)
    return Reply()


def _weight(inode: Inode) -> int:
    """Estimate the work of removing an inode, in slices, so that one step never loads many large attributes."""
    return inode.records + inode.xattr_bytes // _XATTR_BYTES_PER_RECORD


def _destroy(partition: Partition, inode: Inode) -> bool:
    """Remove an inode with its slices, attributes and locks. Return False if another step is needed."""
    slices.uncharge_unlinked(partition, inode)
    if inode.is_file and not slices.resize(partition, inode, 0):
        return False
    if inode.xattr_names:
        for name, _ in partition.below(keys.key(keys.XATTR, inode.node)):
            partition.delete(name)
    locks.remove_all(partition, inode.node)
    partition.forget(inode)
    return True


def doom(partition: Partition, directory: int, position: int = 0) -> None:
    """Queue a directory for recursive removal.

    `position` records up to where its entries are already removed, so that scans need not skip their tombstones.
    """
    partition.put(keys.key(keys.DOOMED, directory), position.to_bytes(8))


def _take_apart(partition: Partition, doomed: list[tuple[bytes, bytes]]) -> None:
    """Remove a bounded number of entries and inodes from the directories that are queued for removal."""
    left, records = _NODES, 0
    for mark, reached in doomed:
        (node,) = keys.numbers(mark, 1)
        start = keys.key(keys.POSITION, node, int.from_bytes(reached) + 1)
        for key, value in partition.scan(start, keys.key(keys.POSITION, node + 1), left):
            inode = partition.inode(int.from_bytes(value[:8]))
            if inode.is_directory:
                doom(partition, inode.node)
            elif inode.links > 1:
                inode.links -= 1
                partition.changed(inode)
            elif records >= slices.STEP or not _destroy(partition, inode):
                return
            partition.delete(key)
            partition.delete(keys.key(keys.ENTRY, node) + value[8:])
            doom(partition, node, keys.numbers(key, 2)[1])
            left, records = left - 1, records + _weight(inode)
        if not left:
            return
        directory = partition.inode(node)
        records += _weight(directory)
        _destroy(partition, directory)
        partition.delete(mark)
        if not (left := left - 1) or records >= slices.STEP:
            return
