"""Read leases, which let mounts answer queries about some inodes from memory, like read delegations in NFSv4.

A read lease covers ranges of inode numbers within one quota directory, and any number of mounts may lease the same
range. Files that were created together have adjacent numbers, so one command covers a whole subtree without changing
any inode.

A command that would change a covered inode gets a `LeaseConflict` and waits, exactly as for a write lease (see
`leases`). Its ranges then count as contended for a while. Leases on a contended range are neither granted nor renewed,
so readers cannot delay a command for longer than LEASE_TTL.

No lease covers the root directory, an unlinked inode or an inode under a write lease, so mounts must not cache those.

A *range* is identified by one number, `read_range_of(ino)`. A *write lease* is one mount's exclusive right to change
inodes locally. The *partition's clock* counts milliseconds, and only commands advance it.
"""

from collections.abc import Container
from typing import Final

import msgspec
from msgspec.structs import replace

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.partition import KeyReader, LeaseConflictError, Partition, decode_inode
from curve_storage.fs.metadata.state import InodeLease
from curve_storage.fs.protocol.model import ROOT_INO, Inode
from curve_storage.fs.protocol.requests.base import Reply, encode
from curve_storage.fs.protocol.requests.leases import LEASE_TTL
from curve_storage.fs.protocol.requests.read_leases import (
    MAX_READ_LEASES_PER_MOUNT,
    MAX_READ_RANGES,
    AcquireReadLease,
    ReadLeaseReply,
    read_range_of,
)

MAX_READ_LEASES: Final = 128
"""The maximum number of live read leases in one partition."""
CONTENDED_MS: Final = int(LEASE_TTL * 1000) + 5000
"""The most milliseconds for which a range is not leased after a conflict. Existing leases expire before that."""
_CONTENDED_AFTER_RELEASE_MS: Final = 2000
"""Milliseconds that blocked writers get to retry after the last lease on a contended range has been released."""
_INODE_KINDS: Final = frozenset({keys.INODE, keys.ENTRY, keys.POSITION, keys.SLICE, keys.XATTR})
"""The kinds of keys that a mount caches. Each begins with the number of the inode that it belongs to."""


class _ReadLease(msgspec.Struct, array_like=True):
    """One mount's read lease. `last_seen` is the time of its last renewal, on the partition's clock."""

    session: int
    quota_dir: int
    last_seen: int
    ranges: list[int]


class _Contention(msgspec.Struct, array_like=True):
    """A range of a quota directory that is not leased before the time `until` on the partition's clock."""

    quota_dir: int
    range: int
    until: int


class _Table(msgspec.Struct, array_like=True):
    """The read leases of a partition by their IDs, and its contended ranges."""

    leases: dict[int, _ReadLease] = {}
    contended: list[_Contention] = []


_decode: Final = msgspec.msgpack.Decoder(_Table).decode


def _load(partition: Partition) -> _Table:
    """Return the leases and the contended ranges that have not expired."""
    found = partition.get(keys.READ_LEASES)
    if found is None:
        return _Table()
    table = _decode(found)
    now = partition.state.clock
    return _Table(
        {lease_id: each for lease_id, each in table.leases.items() if now - each.last_seen <= LEASE_TTL * 1000},
        [each for each in table.contended if each.until > now],
    )


def _store(partition: Partition, table: _Table) -> None:
    if table.leases or table.contended:
        partition.put(keys.READ_LEASES, encode(table))
    else:
        partition.delete(keys.READ_LEASES)


def acquire(partition: Partition, session_id: int, request: AcquireReadLease) -> ReadLeaseReply:
    """Create or renew a read lease, and add the requested inode ranges unless a change is waiting for them.

    `request.lease` is the lease to renew, or 0 for a new one. An empty reply is a refusal.
    """
    table = _load(partition)
    lease_id = request.lease
    is_new = not lease_id
    lease = _new_lease(table, session_id, request.quota_dir) if is_new else table.leases.get(lease_id)
    if lease is None or lease.session != session_id:
        return ReadLeaseReply()
    contended = {each.range for each in table.contended if each.quota_dir == lease.quota_dir}
    # Do not renew a lease that a change is waiting for.
    if not contended.isdisjoint(lease.ranges):
        return ReadLeaseReply()
    added = sorted(set(request.ranges) - contended - set(lease.ranges))
    lease.ranges += added[: MAX_READ_RANGES - len(lease.ranges)]
    if not lease.ranges:
        return ReadLeaseReply()
    if is_new:
        partition.state.last_lease_id += 1
        lease_id = partition.state.last_lease_id
    lease.last_seen = partition.state.clock
    table.leases[lease_id] = lease
    _store(partition, table)
    return ReadLeaseReply(lease=lease_id, ranges=lease.ranges)


def _new_lease(table: _Table, session_id: int, quota_dir: int) -> _ReadLease | None:
    """Return a lease without ranges, or None if the partition or the mount has too many leases."""
    held = sum(each.session == session_id for each in table.leases.values())
    if len(table.leases) >= MAX_READ_LEASES or held >= MAX_READ_LEASES_PER_MOUNT:
        return None
    return _ReadLease(session_id, quota_dir, last_seen=0, ranges=[])


def release(partition: Partition, session_id: int, lease_id: int | None = None) -> Reply:
    """Release one read lease of a session or, without `lease_id`, all of them."""
    table = _load(partition)
    for each, lease in list(table.leases.items()):
        if lease.session == session_id and lease_id in (None, each):
            del table.leases[each]
            # The mount's kernel may still cache answers from this lease, and the metaserver has not seen which. This
            # makes it treat the whole quota directory as cached there, and tell the mount about changes in it.
            partition.ended_leases.add(lease.quota_dir)
    leased = {(lease.quota_dir, each) for lease in table.leases.values() for each in lease.ranges}
    # Once no lease blocks a contended range, the waiting commands need only a moment to retry.
    if not any((each.quota_dir, each.range) in leased for each in table.contended):
        for contention in table.contended:
            contention.until = min(contention.until, partition.state.clock + _CONTENDED_AFTER_RELEASE_MS)
    _store(partition, table)
    return Reply()


def is_held(partition: Partition, lease_id: int) -> bool:
    """Return whether a read lease with this ID exists and has not expired."""
    return lease_id in _load(partition).leases


def leased_ranges(partition: Partition, quota_dir: int) -> set[int]:
    """Return the ranges of inode numbers in a quota directory on which any mount holds a read lease."""
    return {each for lease in _load(partition).leases.values() if lease.quota_dir == quota_dir for each in lease.ranges}


def check_changes(stored: KeyReader, partition: Partition, write_leases: Container[int]) -> None:
    """Raise LeaseConflictError if the command that has just run in `partition` changes an inode under a read lease.

    `stored` has the keys from before the command. `write_leases` has the IDs of the write leases that were live then.
    No reader can have cached their inodes. It omits *reinstated* leases, which had expired and were put back for a late
    journal, because a reader may have cached their inodes in between.
    """
    if partition.get(keys.READ_LEASES) is None or not (inos := _changed_inos(stored, partition)):
        return
    table = _load(partition)
    # All leases have expired. Storing the table without them lets later commands return at the first test.
    if not table.leases:
        _store(partition, table)
        return
    all_ranges = {each for lease in table.leases.values() for each in lease.ranges}
    for ino in sorted(inos):
        if read_range_of(ino) not in all_ranges:
            continue
        before = _stored_inode(stored, partition, ino)
        # No reader can have cached an inode that is new, unlinked or under a write lease.
        if before is None or not before.links or before.lease in write_leases:
            continue
        for lease_id, lease in table.leases.items():
            if lease.quota_dir == before.quota_dir and read_range_of(ino) in lease.ranges:
                raise LeaseConflictError(lease_id, InodeLease(lease.session, lease.quota_dir), ino, shared=True)


def record_contention(stored: KeyReader, partition: Partition, blocked: Partition) -> None:
    """Stop granting and renewing read leases, for a while, on all inode ranges that a blocked command needs.

    `blocked` has the changes that the command tried to make. If only the conflicting range counted, a reader could
    lease the command's ranges in turn and block it forever.
    """
    inodes = [_stored_inode(stored, blocked, ino) for ino in _changed_inos(stored, blocked)]
    needed = {(each.quota_dir, read_range_of(each.ino)) for each in inodes if each is not None}
    table = _load(partition)
    until = partition.state.clock + CONTENDED_MS
    table.contended = [each for each in table.contended if (each.quota_dir, each.range) not in needed]
    table.contended += [_Contention(quota_dir, range_index, until) for quota_dir, range_index in sorted(needed)]
    _store(partition, table)


def _changed_inos(stored: KeyReader, partition: Partition) -> set[int]:
    """Return the inodes, except the root, of which a command has changed anything that a mount may have cached."""
    # The command's buffered changes are in two places: `inodes` has changed inodes, and `keys` has raw keys.
    changed = set(partition.inodes)
    # After the prefix, a key has one byte for its kind and eight for the inode number.
    start = len(partition.prefix)
    for key, value in partition.keys.items():
        kind = key[start : start + 1]
        ino = int.from_bytes(key[start + 1 : start + 9])
        if kind not in _INODE_KINDS or ino in changed:
            continue
        # Any command that reads an inode clears the ID of its former write lease. Queries never return that ID, so this
        # alone is no change for a reader.
        if kind == keys.INODE and value is not None:
            before = _stored_inode(stored, partition, ino)
            if before is not None and replace(before, lease=0) == decode_inode(value):
                continue
        changed.add(ino)
    return changed - {ROOT_INO}


def _stored_inode(stored: KeyReader, partition: Partition, ino: int) -> Inode | None:
    found = stored.get(partition.prefix + keys.key(keys.INODE, ino))
    return None if found is None else decode_inode(found)
