"""Leases, which give one mount exclusive access to some inodes so that it can change them locally.

A lease covers inodes of one quota directory. The holder records its changes in a journal and sends them in batches.
Each inode stores the ID of its lease, so removing the lease from the partition's state releases all of its inodes in
one step.

A request that touches an inode of a live lease gets a `LeaseConflict` and waits. The holder is notified (see
`fs.metaserver.lease_recall`), sends the rest of its journal and releases the lease. A lease that is not renewed expires
on the partition's clock.

A journal that arrives after its lease has expired is still applied if no command has touched any of its inodes since;
touching an inode clears its lease ID. Otherwise the whole batch is rejected, as it is if the holder was out of contact
beyond its time limit (`MountSession.check_silence`). The holder's own commands wait for its journal.

Each lease is granted a share of every quota that others cannot use, so a journal is never rejected for lack of space.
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
"""The maximum number of live leases in one partition."""
_SHARE_BYTES: Final = 256 * MiB
"""The largest unused share of a byte quota that a lease is granted."""
_SHARE_FILES: Final = 4 * r.MOST_CHANGES
_MOST_XATTR_NAMES: Final = 256
"""An inode whose list of extended attribute names has more bytes than this is not leased."""
_MOST_XATTRS: Final = 16 * KiB
"""An inode whose extended attribute values have more bytes than this is not leased."""
_BEYOND_A_JOURNAL: Final = 1 << 20
"""An increment that exceeds what one journal can add to any counter of an inode."""
_OF_A_NODE: Final = 17
"""The length of the part of a key that holds the partition prefix, the letter and the inode number."""


def acquire(partition: Partition, session: Session, number: int, wanted: r.Acquire) -> r.AcquireReply:
    """Add an inode to the calling mount's lease for its quota directory, creating the lease if necessary.

    Returns:
        The inode, its extended attributes and the grant. The reply is empty if the inode cannot be leased, for example
            because it is unlinked or locked, or because the partition has MAX_LEASES leases.

    Raises:
        OSError: EBUSY if another mount holds the inode, EAGAIN if this mount does, ESTALE if it does not exist.
    """
    # A new journal could contain staged writes that are too old to be applied.
    if session.overdue:
        return r.AcquireReply()
    try:
        inode = partition.inode(wanted.node)
    except Occupied as occupied:
        refuse(errno.EAGAIN if occupied.leased.session == number else errno.EBUSY)
    xattrs = _xattrs(partition, inode)
    if xattrs is None or not inode.links or partition.doomed(inode) or partition.get(keys.key(keys.LOCKS, inode.node)):
        return r.AcquireReply()
    if partition.has_too_much_deleted(inode.tree):
        return r.AcquireReply()
    state = partition.state
    inode.lease = next((n for n, each in state.leases.items() if (each.session, each.tree) == (number, inode.tree)), 0)
    if not inode.lease:
        if len(state.leases) >= MOST_LEASES:
            return r.AcquireReply()
        inode.lease = state.leased = state.leased + 1
        state.leases[inode.lease] = Lease(number, inode.tree)
        session.journals[inode.lease] = 0
    partition.changed(inode)
    return r.AcquireReply(inode=inode, xattrs=xattrs, grant=_renew(partition, inode.lease, wanted.numbers))


def _xattrs(partition: Partition, inode: Inode) -> dict[bytes, bytes] | None:
    """Return all extended attributes of an inode, or None if they are too large for a lease."""
    if inode.xattr_names > _MOST_XATTR_NAMES:
        return None
    found = {name: attributes.xattr(partition, inode, name) or b"" for name in attributes.xattr_names(partition, inode)}
    return found if sum(map(len, found.values())) <= _MOST_XATTRS else None


def _renew(partition: Partition, number: int, with_numbers: bool) -> Grant:
    """Renew a lease and top up its quota share to a quarter of what is free. The share never shrinks."""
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


def replay(stored: Keys, partition: Partition, session: Session, wanted: r.Replay) -> r.ReplayReply:
    """Apply a batch of journal entries atomically, skipping those that were applied before.

    If any entry cannot be applied, none is, the lease ends and the reply has ESTALE.
    """
    reached = session.journals.get(wanted.lease)
    if reached is None:
        return r.ReplayReply()
    changes = wanted.changes[reached - wanted.first :]
    try:
        if wanted.first > reached or (changes and wanted.lease <= session.last_late_lease):
            refuse(errno.ESTALE)
        size, files = _apply(stored, partition, wanted.lease, changes)
    except OSError:
        # End the lease now, because the mount's following `InvalidateInodes` would otherwise wait for it.
        partition.state.leases.pop(wanted.lease, None)
        return r.ReplayReply(errno.ESTALE)
    reached = session.journals[wanted.lease] = reached + len(changes)
    if wanted.last:
        del session.journals[wanted.lease]
        partition.state.leases.pop(wanted.lease, None)
    if (lease := partition.state.leases.get(wanted.lease)) is None:
        return r.ReplayReply(applied=reached, journal_open=not wanted.last)
    lease.used_bytes += size
    lease.used_files += files
    if partition.has_too_much_deleted(lease.tree):  # Without a grant, the mount ends the lease.
        return r.ReplayReply(applied=reached, journal_open=True)
    return r.ReplayReply(applied=reached, journal_open=True, grant=_renew(partition, wanted.lease, wanted.numbers))


def _apply(stored: Keys, partition: Partition, lease: int, changes: list[r.Journaled]) -> tuple[int, int]:
    """Apply journal entries and return the bytes and files that they have added to the quota usage."""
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
    partition.keys.update(earlier.changes)  # This comes first, because both change the quota directory's record.
    if charged is not None:
        partition.count(charged, size, files, checked=False)
    return size, files


def give_back(partition: Partition, session: Session) -> Reply:
    """Release all leases of a session and forget its journals."""
    for lease in session.journals:
        partition.state.leases.pop(lease, None)
    session.journals = {}
    return Reply()


def disown(partition: Partition, wanted: r.Disown) -> Reply:
    """Advance the counters of these inodes beyond any value that the mount's rejected journal has assigned.

    The mount then treats the metaserver's copies as newer than the ones that it has cached.
    """
    for node in wanted.nodes:
        if (inode := partition.find(node)) is not None:
            partition.changed(inode)
            inode.change += _BEYOND_A_JOURNAL
            inode.version += _BEYOND_A_JOURNAL
            inode.cuts += _BEYOND_A_JOURNAL
    return Reply()


class _Earlier:
    """A `KeyReader` that overlays the changes of a batch's earlier entries on the stored keys.

    A scan must stay within one kind of key and one inode.
    """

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
