"""Garbage collection of unlinked inodes, removed slices and deleted quota directories.

An inode without links is kept for the partition's retention period, which restarts whenever a mount reports that it
still has the file open. That is why opening a file needs no command. Then the inode's slices become garbage, which is
kept for another retention period for readers that have cached them. The maintenance worker deletes the objects and then
removes the garbage records.

When space is short, the worker collects early. All garbage is then due, because a reader that misses an object reloads
the slices. An unlinked inode is due as soon as every mount has reported its open files without it.

A *silent* mount, one that has been out of contact for so long that it has lost its locks, sends no such report. Early
collection then goes ahead without it, but only in quota directories whose writers are waiting for the space of deleted
files, and not for files that the mount is known to have open.

A deleted quota directory has no retention period. It is removed directory by directory, and its garbage is due
immediately. The exception is a *dump*, an exported copy of the metadata, which is usable only while its objects exist.
It holds back all garbage that arises after it for some time, unless space is short.

Two queues hold the pending work, each sorted by time. Inodes have UNLINKED keys, with the fields (time, inode). Slices
have GARBAGE keys, with the fields (time, inode, sequence number, layout, quota directory).

A *slice* is the record of one written range of a file, and names the objects with its data. Times are milliseconds on
the partition's clock, which only commands advance. A *step* is one `CollectGarbage` command. It blocks all other
commands of the partition, so its work is limited, and the worker repeats it until nothing is due.

An unlinked file counts towards its quota only while a mount is known to have it open, which `open_unlinked` records.
`charge_unlinked` and `uncharge_unlinked` start and stop that. The work of a step is measured in slices, for which
`last_slice_seq`, the number that a file has ever had, is an upper bound.
"""

from __future__ import annotations

import errno
from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import Final

from curve_storage.fs.metadata import keys, sessions
from curve_storage.fs.metadata.ops import locks, slices, space
from curve_storage.fs.metadata.partition import Partition, fail
from curve_storage.fs.protocol.dump_format import Pair
from curve_storage.fs.protocol.model import INLINE_LIMIT, OBJECT_SIZE, Inode
from curve_storage.fs.protocol.requests.base import Reply
from curve_storage.fs.protocol.requests.gc import CollectGarbage, DeletionBacklog, GarbageSlice, GetGcWork
from curve_storage.fs.protocol.requests.sessions import SESSION_TTL

_MAX_INODES_PER_STEP: Final = 128
"""The maximum number of unlinked inodes that one step removes, and of inodes in deleted directories."""
_MAX_INDEXED_PER_STEP: Final = 512
"""The maximum number of one quota directory's deleted files among which one step looks for closed ones."""
_MAX_GARBAGE_PER_REPLY: Final = 512
"""The maximum number of garbage slices in one reply."""
_XATTR_BYTES_PER_SLICE: Final = 256
"""Removing this many bytes of extended attributes counts as much work as removing one slice."""
_FEW_SLICES: Final = 2
"""A file that has never had more slices than this is removed without truncating it first."""
_POSTPONED: Final = 1 << 62
"""Added to the time in the key of garbage that could not be deleted, so that it sorts after all other garbage. Such
a key ends with the time of the first failure."""
_KEY_SIZE: Final = len(keys.key(keys.GARBAGE, 0, 0, 0, 0, 0))
"""The length of a GARBAGE key, without the time that a postponed one has at its end."""
MAX_BACKLOG_SLICES: Final = 10_000
_OPEN_MARGIN_MS: Final = 2000
"""Early collection waits this much longer, for an open(2) that was in progress when its file was unlinked."""
_EARLY_RETRY_MS: Final = 10_000
"""Early collection retries a failed deletion after this time, instead of after a retention period."""
_REMOVING: Final = -1
"""The value of `Inode.last_open_time` for an inode whose removal has begun.

Part of its data is gone, so it must not be retained or linked again. Its UNLINKED key keeps the old time, and stays
until the removal is complete.
"""


def retain(partition: Partition, inode: Inode, opened_by: Iterable[int] = ()) -> None:
    """Start or restart the period for which an unlinked inode is kept before garbage collection removes it.

    The inode leaves its write lease, under which a mount would change its own copy of it: the period runs on the
    partition's clock, which a mount cannot read. `opened_by` has sessions that are known to have the file open.
    """
    if inode.last_open_time == _REMOVING:
        return
    openers = _openers(partition.get(_index_key(inode))) if inode.last_open_time else set()
    _dequeue(partition, inode)
    # The time 0 would mean that the inode has never been queued.
    inode.last_open_time = max(1, partition.state.clock)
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
    if inode.last_open_time != _REMOVING and not partition.is_in_deleted_quota_dir(inode):
        slices.charge_unlinked(partition, inode, checked=False)


def record_close(partition: Partition, inode: Inode, session: int) -> None:
    """Stop counting an unlinked file towards its quota, because a mount has closed it."""
    slices.uncharge_unlinked(partition, inode)
    # Queue it again with the same time, without this session. That also updates whether it is in the index, because the
    # file may have grown or shrunk since it was queued.
    if inode.last_open_time != _REMOVING:
        openers = _openers(partition.get(_index_key(inode)))
        _dequeue(partition, inode)
        _enqueue(partition, inode, openers - {session})


def cancel_removal(partition: Partition, inode: Inode) -> None:
    """Cancel the removal of an unlinked inode that gets a name. Fails with ENOENT if removal has begun."""
    if inode.last_open_time == _REMOVING:
        fail(errno.ENOENT)
    _dequeue(partition, inode)


def _due_inodes(partition: Partition, limit: int, request: CollectGarbage | GetGcWork) -> list[Pair]:
    """Return the UNLINKED keys and values of up to `limit` inodes that may be removed.

    An inode is due if it was last known to be open before a cutoff time. There are three cases:

    1. Normally the cutoff is one retention period ago.
    2. With `request.early`, it moves up to just before the time that the reports of all mounts cover. A single mount
       that stops reporting therefore holds it back.
    3. If a mount has stopped reporting and writers are waiting, newer files are due too, but only in the quota
       directories of those writers. For these files, the reports of the remaining mounts suffice.
    """
    now = partition.state.clock
    reports = {session: each.reported_until for session, each in sessions.list_open(partition).items()}
    # Every mount has reported which of the files that were unlinked before this time it still has open.
    reported = min([now, *reports.values()])
    # Case 1. A short retention period can end during a failover, before a mount has been able to report its open files.
    # The cutoff therefore also waits for the reports, but for no longer than SESSION_TTL.
    cutoff = now - partition.state.retention_ms
    cutoff = min(cutoff, max(reported, now - int(SESSION_TTL * 1000)))
    # Case 2. The reports alone suffice, however long the retention period is.
    if request.early:
        cutoff = max(cutoff, reported - _OPEN_MARGIN_MS)
    cutoff = max(0, cutoff)
    due = partition.scan(keys.UNLINKED, keys.key(keys.UNLINKED, cutoff), limit)
    # Case 3 applies only if the oldest report is older than SESSION_TTL. Otherwise no mount is silent.
    if not (request.early and request.waiting) or reported >= now - SESSION_TTL * 1000:
        return due
    # Writers are waiting for space, but a mount has stopped reporting. Also take the files of their directories that no
    # silent mount is known to have open. The search starts at `cutoff`, because `due` has the older ones. These files
    # come first, because the writers need them.
    silent = {session for session in reports if not sessions.is_alive(partition, session)}
    # From here on, `reported` leaves out the silent mounts.
    reported = min([now, *(time for session, time in reports.items() if session not in silent)])
    needed = (
        pair
        for quota_dir in sorted(set(request.waiting))
        if space.waits_for_deleted_files(partition, quota_dir)
        for pair in _closed_files(partition, quota_dir, cutoff, max(0, reported - _OPEN_MARGIN_MS), silent)
    )
    return list(islice(chain(needed, due), limit))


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


def has_work(partition: Partition, query: GetGcWork) -> bool:
    """Return whether a `CollectGarbage` command would find inodes to remove."""
    return bool(_due_inodes(partition, 1, query) or partition.scan_prefix(keys.DELETED_DIR, 1))


def due_garbage(partition: Partition, *, early: bool = False) -> list[GarbageSlice]:
    """Return a batch of removed slices whose objects may now be deleted from the object store.

    Slices whose deletion has failed before are returned only when no others are due.
    """
    expired = max(0, partition.state.clock - partition.state.retention_ms)
    if early:
        # This includes all garbage that has not been postponed, even that which a dump holds back.
        before = _POSTPONED
        retry_before = max(expired, partition.state.clock - _EARLY_RETRY_MS)
    else:
        # Garbage is due if its key's time is below `before`. A metadata dump is usable only while its objects exist, so
        # garbage from `held_since` onwards is kept. That of deleted quota directories has the time DUE_IMMEDIATELY, and
        # is always included.
        before = max(slices.DUE_IMMEDIATELY + 1, min(expired, space.held_since(partition)))
        retry_before = expired
    due = partition.scan(keys.GARBAGE, keys.key(keys.GARBAGE, before), _MAX_GARBAGE_PER_REPLY)
    if not due:
        # The keys of postponed slices have `_POSTPONED` added to their time, so they sort after all others.
        start = keys.key(keys.GARBAGE, _POSTPONED)
        due = partition.scan(start, keys.key(keys.GARBAGE, _POSTPONED + retry_before), _MAX_GARBAGE_PER_REPLY)
    return [GarbageSlice(key, keys.queued_ino_of(key), slices.decode_slice(value)) for key, value in due]


def backlog(partition: Partition) -> DeletionBacklog:
    """Return the number, size and age of the objects that the object store has refused to delete.

    At most MAX_BACKLOG_SLICES slices are counted.
    """
    objects = 0
    size = 0
    earliest = partition.state.clock
    for key, value in partition.scan(
        keys.key(keys.GARBAGE, _POSTPONED), keys.prefix_end(keys.GARBAGE), MAX_BACKLOG_SLICES
    ):
        file_slice = slices.decode_slice(value)
        objects += -(-file_slice.length // OBJECT_SIZE)
        size += file_slice.length
        earliest = min(earliest, int.from_bytes(key[_KEY_SIZE:], "big"))
    return DeletionBacklog(objects, size, (partition.state.clock - earliest) // 1000)


def _postpone(partition: Partition, key: bytes) -> None:
    """Reschedule a removed slice whose objects could not be deleted, for one retention period from now.

    Another worker may have deleted or rescheduled it already.
    """
    for found, value in partition.scan(key, key + b"\0", 1):
        _time, *identity = keys.unpack(found, 5)
        first_failure = found[_KEY_SIZE:] or partition.state.clock.to_bytes(8, "big")
        partition.delete(found)
        partition.put(keys.key(keys.GARBAGE, _POSTPONED + partition.state.clock, *identity) + first_failure, value)


def collect(partition: Partition, request: CollectGarbage) -> Reply:
    """Run one step of garbage collection.

    It records which removed slices the client has deleted from the object store and which it could not, and then
    removes a bounded number of inodes that are due.
    """
    for key in request.postponed:
        if not key.startswith(keys.GARBAGE):
            fail(errno.EINVAL)
        _postpone(partition, key)
    for key in request.deleted:
        if not key.startswith(keys.GARBAGE):
            fail(errno.EINVAL)
        if (found := partition.get(key)) is not None:
            partition.delete(key)
            _time, _ino, _seq, _layout, quota_dir = keys.unpack(key, 5)
            partition.space_change(quota_dir).garbage -= slices.decode_slice(found).length
    # Each step does both kinds of work, because other directories' writes may be waiting for their unlinked files.
    _remove_deleted_dirs(partition, partition.scan_prefix(keys.DELETED_DIR, _MAX_INODES_PER_STEP))
    work = 0
    for key, index_key in _due_inodes(partition, _MAX_INODES_PER_STEP, request):
        inode = partition.inode(keys.queued_ino_of(key))
        if work >= slices.MAX_SLICES_PER_STEP:
            break
        if inode.trash_links:
            # One of the inode's former names is in the trash, from which it can be recovered. It therefore only leaves
            # the queue. Purging its last trash entry queues it again.
            slices.uncharge_unlinked(partition, inode)
        else:
            work += _weight(inode)
            if not _destroy(partition, inode):
                # The inode stays in the queue for the next step, and can no longer be opened or linked.
                inode.last_open_time = _REMOVING
                break
        partition.delete(key)
        if index_key:
            partition.delete(index_key)
    return Reply()


def _weight(inode: Inode) -> int:
    """Estimate the work of removing an inode, in slices, so that one step never loads many large attributes."""
    return inode.last_slice_seq + inode.xattr_bytes // _XATTR_BYTES_PER_SLICE


def _destroy(partition: Partition, inode: Inode) -> bool:
    """Remove an inode with its slices, extended attributes and locks.

    Returns False if the file has too many slices or chunks for one command, so that the call must be repeated.
    """
    slices.uncharge_unlinked(partition, inode)
    if inode.is_file and inode.last_slice_seq <= _FEW_SLICES:
        # A truncation needs three scans, which would take most of the time for a tree of small files.
        for key, value in partition.scan_prefix(keys.key(keys.SLICE, inode.ino)):
            slices.remove_slice(partition, inode, key, slices.decode_slice(value))
    elif inode.is_file and not slices.resize(partition, inode, 0):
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
    partition.delete_inode(inode)
    return True


def mark_deleted(partition: Partition, directory: int, position: int = 0) -> None:
    """Queue a directory for recursive removal.

    `position` records up to where its entries are already removed, so that scans need not skip their tombstones.
    """
    partition.put(keys.key(keys.DELETED_DIR, directory), position.to_bytes(8))


def _remove_deleted_dirs(partition: Partition, deleted_dirs: list[tuple[bytes, bytes]]) -> None:
    """Remove a bounded number of entries and inodes from the directories that are queued for removal.

    There is no recursion: a subdirectory loses its entry and joins the queue. Each directory's entries are read from
    its listing index, the POSITION keys, starting after the position that its queue entry records. If a file cannot be
    removed completely, its entry stays, so that the next step continues with it.
    """
    remaining = _MAX_INODES_PER_STEP
    work = 0
    for queue_key, emptied_up_to in deleted_dirs:
        (ino,) = keys.unpack(queue_key, 1)
        start = keys.key(keys.POSITION, ino, int.from_bytes(emptied_up_to) + 1)
        for key, value in partition.scan(start, keys.key(keys.POSITION, ino + 1), remaining):
            # A value of the listing index is the entry's inode number, followed by its name.
            inode = partition.inode(int.from_bytes(value[:8]))
            name = value[8:]
            if inode.is_directory:
                mark_deleted(partition, inode.ino)
            # The file's other names are in the same quota directory. The last of them removes it.
            elif inode.links > 1:
                inode.links -= 1
                partition.mark_changed(inode)
            elif work >= slices.MAX_SLICES_PER_STEP or not _destroy(partition, inode):
                return
            partition.delete(key)
            partition.delete(keys.key(keys.ENTRY, ino) + name)
            partition.count_name(inode.quota_dir, name, -1)
            mark_deleted(partition, ino, keys.position_of(key))
            remaining -= 1
            work += _weight(inode)
        if not remaining:
            return
        # The scan ended before its limit, so the directory is empty now.
        directory = partition.inode(ino)
        work += _weight(directory)
        _destroy(partition, directory)
        partition.delete(queue_key)
        remaining -= 1
        if not remaining or work >= slices.MAX_SLICES_PER_STEP:
            return
