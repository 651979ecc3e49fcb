"""What nothing names any more.

A node without links stays for `State.keep`, and for as long as a mount says that it has it open: so an open costs no
command. Then its records become garbage, which waits as long again for readers that still know them. Mounts delete the
objects, and then have the garbage forgotten.
"""

from __future__ import annotations

import errno
from typing import Final

from curve_storage.files.model import Inode
from curve_storage.files.requests import Garbage, Reply, Sweep
from curve_storage.metaserver import contents, keys
from curve_storage.metaserver.partition import Partition, refuse

_NODES: Final = 128
"""In one step."""
_GARBAGE: Final = 128
_ENDING: Final = -1
"""`Inode.held` of one whose removal has begun."""


def hold(partition: Partition, inode: Inode) -> None:
    """Its time begins now."""
    if inode.held == _ENDING:
        return
    partition.delete(keys.key(keys.NAMELESS, inode.held, inode.node))
    inode.held = partition.state.clock
    partition.put(keys.key(keys.NAMELESS, inode.held, inode.node), b"")
    partition.changed(inode)


def rescue(partition: Partition, inode: Inode) -> None:
    """It gets a name."""
    if inode.held == _ENDING:
        refuse(errno.ENOENT)
    partition.delete(keys.key(keys.NAMELESS, inode.held, inode.node))


def _due(partition: Partition, kind: bytes, limit: int) -> list[tuple[bytes, bytes]]:
    return partition.scan(kind, keys.key(kind, max(0, partition.state.clock - partition.state.keep)), limit)


def has_work(partition: Partition) -> bool:
    return bool(_due(partition, keys.NAMELESS, 1))


def garbage(partition: Partition) -> list[Garbage]:
    """Some whose objects may be deleted."""
    return [
        Garbage(key, keys.numbers(key, 2)[1], contents.decode_record(value))
        for key, value in _due(partition, keys.GARBAGE, _GARBAGE)
    ]


def sweep(partition: Partition, wanted: Sweep) -> Reply:
    for key in wanted.deleted:
        if not key.startswith(keys.GARBAGE):
            refuse(errno.EINVAL)
        partition.delete(key)
    records = 0
    for key, _ in _due(partition, keys.NAMELESS, _NODES):
        inode = partition.inode(keys.numbers(key, 2)[1])
        if records >= contents.STEP:
            break
        records += inode.records
        if inode.is_file and not contents.resize(partition, inode, 0):
            inode.held = _ENDING
            break
        if inode.xattr_names:
            for name, _ in partition.below(keys.key(keys.XATTR, inode.node)):
                partition.delete(name)
        partition.delete(keys.key(keys.LOCKS, inode.node))
        partition.delete(key)
        partition.forget(inode)
    return Reply()
