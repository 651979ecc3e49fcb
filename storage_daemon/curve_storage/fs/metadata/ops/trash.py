"""Restore and purge the trash, which keeps deleted quota directories and, if it is enabled, removed files.

The trash is not a directory, because that would show one tenant's files to another. It counts towards no quota. Entries
are purged before their time if a quota directory has more trash than its quota, or if the object store or a
metaserver's disk is nearly full. `trash_shares` decides whose trash gives way then.
Old versions of a file go first, so that a program that keeps saving by rename does not push everything else out.

An *entry* stands for one removed name or one deleted quota directory. To *purge* it is to delete it permanently, after
which garbage collection removes the data. A *tenant* is usually a namespace. An *old version* is a trashed file
for which a later file of the same name is in the trash too.

`Inode.trash_links` counts the entries that refer to an inode, which is kept while it has a name or an entry. For each
directory, the newest entry that was purged from it is remembered under `keys.PURGED`.

A *quota directory* is a directory in the root with a quota of its own, such as that of a PVC.

`fail` discards all changes of a request, so a check may come after a change.
"""

import errno
from typing import Final, NamedTuple

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import (
    directories,
    quotas,
    store_shortage,
    trash_entries,
    trash_shares,
    unlinked_inodes,
)
from curve_storage.fs.metadata.partition import Partition, decode_space, fail
from curve_storage.fs.protocol.model import MAX_INT64, ROOT_INO, TrashEntry
from curve_storage.fs.protocol.requests.base import MAX_PAGE_ITEMS, Reply, encode
from curve_storage.fs.protocol.requests.trash import ExpireTrash, ExpireTrashReply, ListTrash, RestoreTrash, TrashReply

QUOTA_DIR_RETENTION_MS: Final = 24 * 3600 * 1000
"""How long a deleted quota directory can be restored. It equals the default for deleted block volumes."""
_ENTRIES_PER_STEP: Final = 256


class Due(NamedTuple):
    """Trash entries to purge. They are `early` if a lack of space purges them before they expire."""

    entries: list[TrashEntry]
    early: bool


def list_page(partition: Partition, query: ListTrash) -> TrashReply:
    """Return one page of the trash, oldest first, or with `query.purged` of the remembered purged entries."""
    if query.purged:
        return TrashReply(entries=trash_entries.oldest(partition, keys.PURGED, MAX_PAGE_ITEMS, query.after))
    entries = [
        entry
        for kind in (keys.TRASH, keys.TRASHED_QUOTA_DIR)
        for entry in trash_entries.oldest(partition, kind, MAX_PAGE_ITEMS, query.after)
    ]
    return TrashReply(
        entries=sorted(entries, key=lambda entry: entry.id)[:MAX_PAGE_ITEMS],
        retention_seconds=partition.state.trash_retention_ms // 1000,
    )


def restore(partition: Partition, request: RestoreTrash) -> Reply:
    """Give the inode of a trash entry a name again, and charge it to the quotas."""
    entry = trash_entries.find(partition, request.id) or fail(errno.ESTALE)
    # Only a quota directory may be in another partition than its parent, which must be the root.
    if not (entry.is_quota_dir and request.parent == ROOT_INO):
        directories.check_same_partition(entry.ino, request.parent)
    inode = partition.inode(entry.ino)
    parent = directories.get_directory(partition, request.parent)
    parent_mtime = parent.mtime
    trash_entries.remove(partition, entry)
    if entry.is_quota_dir:
        if parent.ino != ROOT_INO:
            fail(errno.EXDEV)
        quotas.restore(partition, entry.ino, request.name, request.time)
        return Reply()
    inode.trash_links -= 1
    directories.add_link(partition, inode, parent, request.name, request.time)
    if request.mtime is not None:
        inode.mtime = request.mtime
    if request.keep_parent_mtime:
        parent.mtime = parent_mtime
    return Reply()


def purge(partition: Partition, ids: list[int]) -> Reply:
    """Permanently delete trash entries, and hand the inodes that have no other name to garbage collection."""
    for entry_id in ids:
        if (entry := trash_entries.find(partition, entry_id)) is None:
            continue
        trash_entries.remove(partition, entry)
        _remember_purged(partition, entry)
        if entry.is_quota_dir:
            quotas.destroy(partition, entry.ino)
        else:
            _drop_trash_link(partition, entry.ino)
    return Reply()


def _remember_purged(partition: Partition, entry: TrashEntry) -> None:
    """Record the newest purged entry of a directory, so that a restore can tell that it would be incomplete."""
    key = keys.key(keys.PURGED, entry.parent)
    recorded = partition.get(key)
    is_newest = recorded is None or trash_entries.decode(recorded).id < entry.id
    # The record is deleted together with the directory's inode, so none is written if that is already gone.
    if is_newest and partition.peek(entry.parent) is not None:
        partition.put(key, encode(entry))


def _drop_trash_link(partition: Partition, ino: int) -> None:
    """Count one entry less for an inode, and queue it for garbage collection if it has no other entry or name."""
    # `partition.inode` would fail if a mount has leased the inode under another name, whereas `peek` does not. But
    # `peek` reads the stored inode, so prefer the copy in `inodes`, which an earlier entry of this batch has changed.
    inode = partition.inodes.get(ino) or partition.peek(ino)
    if inode is None:
        return
    inode.trash_links -= 1
    partition.mark_changed(inode)
    if not (inode.links or inode.trash_links):
        # This starts the period after which garbage collection removes it.
        unlinked_inodes.retain(partition, inode)


def expire(partition: Partition, request: ExpireTrash) -> ExpireTrashReply:
    """Purge one batch of the trash entries that have expired or whose space is needed."""
    state = partition.state
    # `history` is a number that changes with each rescue of the file system. A new one restarts the retention time of
    # all entries, because that time may have ended while the rescue was waiting to be accepted.
    if request.history not in (0, state.trash_history):
        state.trash_history = request.history
        state.trash_restarted_at = state.clock
    entries, early = find_due(partition, request.disk_nearly_full)
    purge(partition, [entry.id for entry in entries])
    return ExpireTrashReply(purged=len(entries), early=early)


def find_due(partition: Partition, disk_nearly_full: bool) -> Due:
    """Return the next trash entries to purge.

    The first of these reasons that applies determines the result:

    1. Entries have reached the end of their retention period.
    2. A quota directory no longer exists, or has more trash than its limits allow.
    3. A metaserver's disk is nearly full.
    4. The object store is short of space.
    """
    files = trash_entries.oldest(partition, keys.TRASH, _ENTRIES_PER_STEP)
    quota_dirs = trash_entries.oldest(partition, keys.TRASHED_QUOTA_DIR, 1)
    expired = [each for each in files if _age_ms(partition, each) >= partition.state.trash_retention_ms]
    expired += [each for each in quota_dirs if _age_ms(partition, each) >= QUOTA_DIR_RETENTION_MS]
    if expired or not (files or quota_dirs):
        return Due(expired, early=False)
    if files and (due := _find_beyond_limits(partition)) is not None:
        return due
    # While a deleted quota directory is still being removed, wait, because that may end the shortage.
    needs_disk_space = disk_nearly_full and not partition.scan_prefix(keys.DELETED_DIR, 1)
    if needs_disk_space and (entry := trash_shares.find_excess_metadata(partition)):
        return Due([entry], early=True)
    return Due(_find_for_full_store(partition), early=True)


def _age_ms(partition: Partition, entry: TrashEntry) -> int:
    """Return how much of an entry's retention time has passed."""
    # An entry's `clock` is the value that the partition's clock had at its deletion, in milliseconds.
    return partition.state.clock - max(entry.clock, partition.state.trash_restarted_at)


def _find_beyond_limits(partition: Partition) -> Due | None:
    """Return entries of the first quota directory that is gone or has too much trash, or None if there is none."""
    # The scan starts at 1, because the number 0 stands for the files outside all quota directories.
    for key, value in partition.scan(keys.key(keys.SPACE, 1), keys.prefix_end(keys.SPACE)):
        (ino,) = keys.unpack(key, 1)
        usage = decode_space(value)
        if not usage.trash_entries:
            continue
        if (quota_dir := partition.get_quota_dir(ino)) is None:
            return Due(trash_entries.oldest_in(partition, ino, _ENTRIES_PER_STEP), early=False)
        excess_bytes = usage.trash - (quota_dir.usage.max_bytes or MAX_INT64)
        excess_entries = usage.trash_entries - (quota_dir.usage.max_files or MAX_INT64)
        if excess_bytes > 0 or excess_entries > 0:
            return Due(_take(_least_needed(partition, ino), excess_bytes, excess_entries), early=True)
        # A directory may not grow while its deleted files are too large. That limit also counts extended attributes,
        # so trash that has passed the test above can exceed it. `unlinked` bytes are freed without any purging.
        if quota_dir.has_too_much_deleted(exempt_bytes=usage.unlinked):
            return Due(_least_needed(partition, ino), early=True)
    return None


def _find_for_full_store(partition: Partition) -> list[TrashEntry]:
    """Return the entries that this partition must purge because the object store is short of space, if any."""
    excess = store_shortage.trash_to_purge(partition)
    # `local` is None if another partition must purge this tenant's trash first.
    if excess is None or excess.local is None:
        return []
    trash = excess.local
    # Files go first, because a whole quota directory is the greater loss and may free much more than is needed. Of the
    # tenant's quota directories, the one with the oldest trashed file gives way.
    heads = [entry for ino in trash.with_files for entry in trash_entries.oldest_in(partition, ino, 1)]
    if heads:
        oldest = min(heads, key=lambda entry: entry.id)
        entries = _least_needed(partition, oldest.quota_dir)
    else:
        entries = trash.quota_dirs
    return _take(entries[:_ENTRIES_PER_STEP], size=excess.bytes, count=0)


def _least_needed(partition: Partition, quota_dir: int) -> list[TrashEntry]:
    """Return the entries of a quota directory to purge first: old versions of files, or else the oldest entries."""
    versions = trash_entries.old_versions(partition, quota_dir, _ENTRIES_PER_STEP)
    return versions or trash_entries.oldest_in(partition, quota_dir, _ENTRIES_PER_STEP)


def _take(entries: list[TrashEntry], size: int, count: int) -> list[TrashEntry]:
    """Return the first entries that together have at least `size` bytes and `count` entries, or all of them."""
    taken: list[TrashEntry] = []
    for entry in entries:
        if size <= 0 and len(taken) >= count:
            break
        taken.append(entry)
        size -= entry.size
    return taken
