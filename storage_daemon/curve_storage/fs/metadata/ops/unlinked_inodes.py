"""The queue of inodes that have lost their last name, and the rules for when garbage collection may remove them.

Opening a file needs no command, so the partition does not know who has a file open. Instead, each mount periodically
*reports* the unlinked files that it still has open. An inode is queued under its `last_open_time`, the time at which it
was unlinked or last reported, and is *due* for removal when that is old enough:

1. Normally it must be older than the partition's *retention period*.
2. When space is short, the maintenance worker collects *early*. An inode is then due as soon as every mount has sent a
   report without it.
3. A *silent* mount, one that has been out of contact for longer than SESSION_TTL, sends no reports and would block
   early collection. So in quota directories whose writers wait for space, the reports of the other mounts suffice,
   except for files that the silent mount is known to have open.

Two kinds of key store this. Times are milliseconds on the partition's clock, which only commands advance. A *session*
is the ID of one mount.

    Key                                  Value                            Purpose
    UNLINKED time ino                    the inode's index key, if any    the queue
    UNLINKED_INDEX quota_dir time ino    the sessions that have it open   rule 3
"""

import errno
from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import Final

from curve_storage.fs.metadata import keys, sessions
from curve_storage.fs.metadata.ops import file_charges, write_budgets
from curve_storage.fs.metadata.partition import Partition, fail
from curve_storage.fs.protocol.dump_format import Pair
from curve_storage.fs.protocol.model import INLINE_LIMIT, Inode
from curve_storage.fs.protocol.requests.gc import CollectGarbage, GetGcWork
from curve_storage.fs.protocol.requests.sessions import SESSION_TTL

_MAX_INDEXED_PER_STEP: Final = 512
"""The maximum number of one quota directory's deleted files among which one command looks for closed ones."""
_OPEN_MARGIN_MS: Final = 2000
"""Early collection waits this much longer, for an open(2) that was in progress when its file was unlinked."""
REMOVING: Final = -1
"""The value of `Inode.last_open_time` for an inode whose removal has begun.

Part of its data is gone, so it must not be retained or linked again. Its UNLINKED key keeps the old time, and stays
until the removal is complete.
"""


def retain(partition: Partition, inode: Inode, opened_by: Iterable[int] = ()) -> None:
    """Start or restart the period for which an unlinked inode is kept before garbage collection removes it.

    `opened_by` has sessions that are known to have the file open.
    """
    if inode.last_open_time == REMOVING:
        return
    openers = _openers(partition.get(_index_key(inode))) if inode.last_open_time else set()
    _dequeue(partition, inode)
    # The time 0 would mean that the inode has never been queued.
    inode.last_open_time = max(1, partition.state.clock)
    # Take the inode out of its write lease. A mount must not change its own copy of it any more, because it cannot read
    # the partition's clock, on which the period runs.
    inode.lease = 0
    _enqueue(partition, inode, openers.union(opened_by))
    partition.mark_changed(inode)


def _enqueue(partition: Partition, inode: Inode, openers: set[int]) -> None:
    """Add an unlinked inode to the queue and, unless it is small, to the index that records who has it open.

    The index lets `_closed_files` find the files of one quota directory whose removal frees space in the object store.
    The value of the UNLINKED key is the index key, or empty if there is none.
    """
    # A small file may be stored inline, in the metadata, where its removal frees no objects.
    index_key = _index_key(inode) if inode.stored_bytes > INLINE_LIMIT else b""
    partition.put(keys.key(keys.UNLINKED, inode.last_open_time, inode.ino), index_key)
    if index_key:
        partition.put(index_key, b"".join(session.to_bytes(8) for session in sorted(openers)))


def _openers(index_value: bytes | None) -> set[int]:
    """Return the sessions that have reported an indexed file as open, and are not known to have closed it."""
    value = index_value or b""
    return {int.from_bytes(value[start : start + 8]) for start in range(0, len(value), 8)}


def _dequeue(partition: Partition, inode: Inode) -> None:
    if inode.last_open_time:
        partition.delete(keys.key(keys.UNLINKED, inode.last_open_time, inode.ino))
        partition.delete(_index_key(inode))


def _index_key(inode: Inode) -> bytes:
    return keys.key(keys.UNLINKED_INDEX, inode.quota_dir, inode.last_open_time, inode.ino)


def retain_open(partition: Partition, inode: Inode, session: int) -> None:
    """Postpone the removal of an unlinked file that a mount has open, and count it towards its quota.

    The file is counted even if that exceeds the quota.
    """
    retain(partition, inode, [session])
    if inode.last_open_time != REMOVING and not partition.is_in_deleted_quota_dir(inode):
        file_charges.charge_unlinked(partition, inode, checked=False)


def record_close(partition: Partition, inode: Inode, session: int) -> None:
    """Stop counting an unlinked file towards its quota, because a mount has closed it."""
    file_charges.uncharge_unlinked(partition, inode)
    # Queue it again with the same time, without this session. That also updates whether it is in the index, because the
    # file may have grown or shrunk since it was queued.
    if inode.last_open_time != REMOVING:
        openers = _openers(partition.get(_index_key(inode)))
        _dequeue(partition, inode)
        _enqueue(partition, inode, openers - {session})


def cancel_removal(partition: Partition, inode: Inode) -> None:
    """Cancel the removal of an unlinked inode that gets a name. Fails with ENOENT if removal has begun."""
    if inode.last_open_time == REMOVING:
        fail(errno.ENOENT)
    _dequeue(partition, inode)


def find_due(partition: Partition, limit: int, request: CollectGarbage | GetGcWork) -> list[Pair]:
    """Return the UNLINKED keys and values of up to `limit` inodes that may be removed."""
    now = partition.state.clock
    # Each mount has reported which of the files that were unlinked before this time it still has open.
    reported_until = {session: each.reported_until for session, each in sessions.list_open(partition).items()}
    all_reported_until = min([now, *reported_until.values()])
    cutoff = _retention_cutoff(partition, all_reported_until)
    if request.early:
        cutoff = max(cutoff, all_reported_until - _OPEN_MARGIN_MS)
    due = partition.scan(keys.UNLINKED, keys.key(keys.UNLINKED, cutoff), limit)
    # `request.waiting` lists the quota directories whose writers wait for space (rule 3).
    may_have_silent_mount = all_reported_until < now - SESSION_TTL * 1000
    if not (request.early and request.waiting and may_have_silent_mount):
        return due
    # These files come first, because writers are waiting for their space.
    urgent = _due_despite_silent_mounts(partition, request.waiting, reported_until, since=cutoff)
    return list(islice(chain(urgent, due), limit))


def _retention_cutoff(partition: Partition, all_reported_until: int) -> int:
    """Return the time before which inodes are due by rule 1."""
    now = partition.state.clock
    # A short retention period can end during a failover, before a mount has been able to report its open files. So wait
    # for the reports too, but for no longer than SESSION_TTL.
    reports_awaited_until = max(all_reported_until, now - int(SESSION_TTL * 1000))
    return max(0, min(now - partition.state.retention_ms, reports_awaited_until))


def _due_despite_silent_mounts(
    partition: Partition, quota_dirs: Iterable[int], reported_until: dict[int, int], *, since: int
) -> Iterator[Pair]:
    """Yield the UNLINKED pairs that rule 3 makes due in these quota directories, from the time `since` onwards."""
    silent = {session for session in reported_until if not sessions.is_alive(partition, session)}
    other_reports = [time for session, time in reported_until.items() if session not in silent]
    cutoff = max(0, min([partition.state.clock, *other_reports]) - _OPEN_MARGIN_MS)
    for quota_dir in sorted(set(quota_dirs)):
        if write_budgets.waits_for_deleted_files(partition, quota_dir):
            yield from _closed_files(partition, quota_dir, since, cutoff, silent)


def _closed_files(partition: Partition, quota_dir: int, start: int, end: int, silent: set[int]) -> Iterator[Pair]:
    """Yield the UNLINKED pairs of a directory's indexed files between two times, except those known to be open."""
    first, last = (keys.key(keys.UNLINKED_INDEX, quota_dir, time) for time in (start, end))
    for key, value in partition.scan(first, last, _MAX_INDEXED_PER_STEP):
        _, time, ino = keys.unpack(key, 3)
        # `open_unlinked` says that some mount is known to have the file open, but that test is not enough. Any mount
        # that closes the file clears it, and a silent mount that still has the file open cannot set it again.
        inode = partition.peek(ino)
        if inode is not None and not inode.open_unlinked and silent.isdisjoint(_openers(value)):
            yield keys.key(keys.UNLINKED, time, ino), key
