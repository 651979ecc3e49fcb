"""What nothing names any more.

A node without links stays for `State.keep`, and for as long as a mount says that it has it open: so an open costs no
command. Then its records become garbage, which waits as long again for readers that still know them. Mounts delete the
objects, and then have the garbage forgotten.

A deleted tree waits for nobody: it is taken apart directory by directory, and its garbage is due at once.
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
"""In one step."""
_GARBAGE: Final = 128
_XATTR_BYTES_PER_RECORD: Final = 256
_POSTPONED: Final = 1 << 62
"""Added to the time in the key of garbage that could not be deleted, so that it sorts after all other garbage. Such
a key ends with the time of the first failure."""
_KEY_SIZE: Final = len(keys.key(keys.GARBAGE, 0, 0, 0))
MAX_BACKLOG_RECORDS: Final = 10_000
_ENDING: Final = -1
"""`Inode.held` of one whose removal has begun."""


def hold(partition: Partition, inode: Inode) -> None:
    """Its time begins now. It goes by the partition's clock, so no lease has it."""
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
    """It gets a name."""
    if inode.held == _ENDING:
        refuse(errno.ENOENT)
    partition.delete(keys.key(keys.NAMELESS, inode.held, inode.node))


def _due(partition: Partition, kind: bytes, limit: int) -> list[tuple[bytes, bytes]]:
    least = slices.AT_ONCE + 1 if kind == keys.GARBAGE else 0
    return partition.scan(kind, keys.key(kind, max(least, partition.state.clock - partition.state.keep)), limit)


def has_work(partition: Partition) -> bool:
    return bool(_due(partition, keys.NAMELESS, 1) or partition.below(keys.DOOMED, 1))


def garbage(partition: Partition) -> list[Garbage]:
    """Some whose objects may be deleted."""
    retry_before = _POSTPONED + max(0, partition.state.clock - partition.state.keep)
    due = _due(partition, keys.GARBAGE, _GARBAGE) or partition.scan(
        keys.key(keys.GARBAGE, _POSTPONED), keys.key(keys.GARBAGE, retry_before), _GARBAGE
    )
    return [Garbage(key, keys.numbers(key, 2)[1], slices.decode_record(value)) for key, value in due]


def backlog(partition: Partition) -> Backlog:
    """Summarize the postponed garbage, up to MAX_BACKLOG_RECORDS records."""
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
    """Make garbage due again after `State.keep`. Another mount may already have deleted or postponed it."""
    for found, value in partition.scan(key, key + b"\0", 1):
        _, node, order = keys.numbers(found, 3)
        first_failure = found[_KEY_SIZE:] or partition.state.clock.to_bytes(8, "big")
        partition.delete(found)
        partition.put(keys.key(keys.GARBAGE, _POSTPONED + partition.state.clock, node, order) + first_failure, value)


def sweep(partition: Partition, wanted: Sweep) -> Reply:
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
    """Estimate the work of removing an inode, in records, so that one step never loads many large attributes."""
    return inode.records + inode.xattr_bytes // _XATTR_BYTES_PER_RECORD


def _destroy(partition: Partition, inode: Inode) -> bool:
    """False: it needs another step."""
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
    """Sweeps remove it with all below. position: it has no entries up to here; a search would walk over them."""
    partition.put(keys.key(keys.DOOMED, directory), position.to_bytes(8))


def _take_apart(partition: Partition, doomed: list[tuple[bytes, bytes]]) -> None:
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
