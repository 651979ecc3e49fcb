"""Leases: one mount alone sees and changes some nodes of a tree, and tells of its changes afterwards.

A node carries the number of its lease, so all of them are free the moment that the lease is not in the partition's
state any more. Whoever meets a node of a living lease is told so and waits; the holder hears of it (`recalls`), sends
the rest of its journal, and gives the lease back. A lease whose holder is silent ends by the partition's clock.

A journal that comes after that is still taken if no command has met any of its nodes meanwhile: those that have were
stored without the number. Otherwise none of it is, nor if the holder was silent beyond its time limit
(`Session.check_silence`). Commands of the holder itself wait for its journal.

A lease has a share of each quota, which others do not get, so that nothing in a journal can be refused for space.
"""

from __future__ import annotations

import errno
from typing import Final

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import attributes, journaled
from curve_storage.fs.metadata.ops.journaled import UnderLease
from curve_storage.fs.metadata.partition import Keys, Occupied, Partition, refuse
from curve_storage.fs.metadata.sessions import Session
from curve_storage.fs.metadata.state import Lease
from curve_storage.fs.protocol import requests as r
from curve_storage.fs.protocol.dump_format import Pair
from curve_storage.fs.protocol.model import LARGEST, NODE_BITS, Inode
from curve_storage.fs.protocol.requests import NUMBERS, Grant, Reply
from curve_storage.units import KiB, MiB

MOST_LEASES: Final = 256
"""Of one partition."""
_SHARE_BYTES: Final = 256 * MiB
_SHARE_FILES: Final = 4 * r.MOST_CHANGES
_MOST_XATTR_NAMES: Final = 256
_MOST_XATTRS: Final = 16 * KiB
"""Bytes. A node with more is not leased."""
_BEYOND_A_JOURNAL: Final = 1 << 20
"""More than a journal can add to any count of an inode."""
_OF_A_NODE: Final = 17
"""So long is the start of a key that names kind and node."""


def acquire(partition: Partition, session: Session, number: int, wanted: r.Acquire) -> Reply:
    """number: of the session. EBUSY: another mount has it. Without a grant: it is not fit for a lease."""
    if session.overdue:  # a new journal could carry staged writes that are too old
        return Reply()
    try:
        inode = partition.inode(wanted.node)
    except Occupied as occupied:
        refuse(errno.EAGAIN if occupied.leased.session == number else errno.EBUSY)
    xattrs = _xattrs(partition, inode)
    if xattrs is None or not inode.links or partition.doomed(inode) or partition.get(keys.key(keys.LOCKS, inode.node)):
        return Reply()
    state = partition.state
    inode.lease = next((n for n, each in state.leases.items() if (each.session, each.tree) == (number, inode.tree)), 0)
    if not inode.lease:
        if len(state.leases) >= MOST_LEASES:
            return Reply()
        inode.lease = state.leased = state.leased + 1
        state.leases[inode.lease] = Lease(number, inode.tree)
        session.journals[inode.lease] = 0
    partition.changed(inode)
    return Reply(inode=inode, xattrs=xattrs, grant=_renew(partition, inode.lease, wanted.numbers))


def _xattrs(partition: Partition, inode: Inode) -> dict[bytes, bytes] | None:
    if inode.xattr_names > _MOST_XATTR_NAMES:
        return None
    found = {name: attributes.xattr(partition, inode, name) or b"" for name in attributes.xattr_names(partition, inode)}
    return found if sum(map(len, found.values())) <= _MOST_XATTRS else None


def _renew(partition: Partition, number: int, with_numbers: bool) -> Grant:
    """Its share is a quarter of what is free, and never taken back."""
    state = partition.state
    lease, size, files = state.leases[number], 4 * _SHARE_BYTES, 4 * _SHARE_FILES
    lease.seen = state.clock
    tree = partition.tree(lease.tree)
    for usage, within in [(state.usage, 0), *([(tree.usage, tree.node)] if tree else [])]:
        others = [each for each in partition.leases_in(within).values() if each is not lease]
        if usage.most_bytes:
            promised = sum(each.bytes - each.used_bytes for each in others)
            promised += sum(each.bytes for each in partition.reservations_in(within))
            size = min(size, usage.most_bytes - usage.bytes - promised)
        if usage.most_files:
            files = min(files, usage.most_files - usage.files - sum(each.files - each.used_files for each in others))
    lease.bytes = max(lease.bytes, lease.used_bytes + size // 4)
    lease.files = max(lease.files, lease.used_files + files // 4)
    grant = Grant(number, lease.bytes, lease.files)
    if with_numbers and not (state.nodes + NUMBERS) >> NODE_BITS:
        grant.numbers = partition.number << NODE_BITS | state.nodes + 1
        state.nodes += NUMBERS
    return grant


def replay(stored: Keys, partition: Partition, session: Session, wanted: r.Replay) -> Reply:
    """All of it; or ESTALE and nothing, and the lease has ended."""
    reached = session.journals.get(wanted.lease)
    if reached is None:
        return Reply()
    changes = wanted.changes[reached - wanted.first :]
    try:
        if wanted.first > reached or (changes and wanted.lease <= session.last_late_lease):
            refuse(errno.ESTALE)
        size, files = _apply(stored, partition, wanted.lease, changes)
    except OSError:
        partition.state.leases.pop(wanted.lease, None)  # else `disown` would wait for it
        return Reply(errno.ESTALE)
    reached = session.journals[wanted.lease] = reached + len(changes)
    if wanted.last:
        del session.journals[wanted.lease]
        partition.state.leases.pop(wanted.lease, None)
    if (lease := partition.state.leases.get(wanted.lease)) is None:
        return Reply(number=reached, more=not wanted.last)
    lease.used_bytes += size
    lease.used_files += files
    return Reply(number=reached, more=True, grant=_renew(partition, wanted.lease, wanted.numbers))


def _apply(stored: Keys, partition: Partition, lease: int, changes: list[r.Journaled]) -> tuple[int, int]:
    """By how many bytes and files its tree has grown."""
    earlier, size, files, charged = _Earlier(stored), 0, 0, None
    newest = partition.number << NODE_BITS | partition.state.nodes
    for command in changes:
        step = UnderLease(earlier, partition.filesystem, partition.number, partition.state, lease)
        if isinstance(command, r.Make) and (
            not partition.number << NODE_BITS < command.node <= newest or step.peek(command.node) is not None
        ):
            refuse(errno.EINVAL)
        if journaled.change(step, command).errno:
            refuse(errno.EINVAL)
        step.store_inodes()
        earlier.take(step.keys)
        size, files, charged = size + step.more_bytes, files + step.more_files, step.charged or charged
    if charged is not None:
        partition.count(charged, size, files, checked=False)
    partition.keys.update(earlier.changes)
    return size, files


def give_back(partition: Partition, session: Session) -> Reply:
    for lease in session.journals:
        partition.state.leases.pop(lease, None)
    session.journals = {}
    return Reply()


def disown(partition: Partition, wanted: r.Disown) -> Reply:
    """What the mount knows of these nodes is older than what they are from here on, whatever it has counted."""
    for node in wanted.nodes:
        if (inode := partition.find(node)) is not None:
            partition.changed(inode)
            inode.change += _BEYOND_A_JOURNAL
            inode.version += _BEYOND_A_JOURNAL
            inode.cuts += _BEYOND_A_JOURNAL
    return Reply()


class _Earlier:
    """Implements Keys: with what the earlier changes of a journal have done. Scans stay within one kind and node."""

    def __init__(self, stored: Keys) -> None:
        self.changes: dict[bytes, bytes | None] = {}
        self._stored = stored
        self._by_node: dict[bytes, set[bytes]] = {}

    def take(self, changes: dict[bytes, bytes | None]) -> None:
        self.changes.update(changes)
        for key in changes:
            if key[8:9] == keys.RECORD:
                self._by_node.setdefault(key[:_OF_A_NODE], set()).add(key)

    def get(self, key: bytes) -> bytes | None:
        return self.changes[key] if key in self.changes else self._stored.get(key)

    def scan(self, start: bytes, end: bytes, limit: int, *, backwards: bool = False) -> list[Pair]:
        changed = [key for key in self._by_node.get(start[:_OF_A_NODE], ()) if start <= key < end]
        found: dict[bytes, bytes | None] = dict(
            self._stored.scan(start, end, min(limit + len(changed), LARGEST), backwards=backwards)
        )
        found.update((key, self.changes[key]) for key in changed)
        return sorted(((key, value) for key, value in found.items() if value is not None), reverse=backwards)[:limit]
