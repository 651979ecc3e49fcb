"""Store and read the entries of the trash. `fs.metadata.ops.trash` restores and purges them.

An entry stands for one removed name, or for a whole deleted quota directory. The entries of names are also indexed by
quota directory and by name. If a name is removed again, the earlier entry becomes an *old version*, which is purged
first when space is short.

The partition has these kinds of keys:

    TRASH id                    the entry of a removed name
    TRASH_INDEX quota_dir id    the same entries by quota directory, without a value
    TRASH_NAME parent name      the ID of the newest entry of a file with this name
    OLD_VERSION quota_dir id    marks an old version
    TRASHED_QUOTA_DIR id        the entry of a deleted quota directory, which has no index
    PURGED parent               a directory's newest purged entry, by which a restore can tell that it is incomplete
"""

from typing import Final

import msgspec

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.protocol.model import INO_BITS, MAX_INT64, Inode, TrashEntry
from curve_storage.fs.protocol.requests.base import encode

decode: Final = msgspec.msgpack.Decoder(TrashEntry).decode


def add(partition: Partition, parent: Inode, name: bytes, inode: Inode, time: int) -> None:
    """Add a trash entry for a name that is about to be removed from `parent`, so that it can be restored."""
    state = partition.state
    # Like an inode number, the ID has the partition number in its high bits. `last_trash_id` starts at 0, so the OR
    # adds them to the first ID, and changes nothing in later ones.
    state.last_trash_id = (partition.number << INO_BITS) | (state.last_trash_id + 1)
    entry = TrashEntry(
        id=state.last_trash_id,
        ino=inode.ino,
        quota_dir=inode.quota_dir,
        parent=parent.ino,
        name=name,
        is_directory=inode.is_directory,
        # The entry of a quota directory has the size of all its files.
        size=partition.space(inode.ino).live if inode.ino == inode.quota_dir else inode.used_bytes,
        time=time,
        # Unlike the wall-clock `time`, the partition's clock is not moved far by an outage or by a wrong clock.
        clock=state.clock,
        parent_mtime=parent.mtime,
        mtime=inode.mtime,
    )
    if entry.is_quota_dir:
        partition.put(keys.key(keys.TRASHED_QUOTA_DIR, entry.id), encode(entry))
        return
    partition.put(keys.key(keys.TRASH, entry.id), encode(entry))
    partition.put(keys.key(keys.TRASH_INDEX, entry.quota_dir, entry.id), b"")
    partition.space_change(entry.quota_dir).trash_entries += 1
    # A long name still takes space on the metaserver, so it still counts in the quota directory's space usage.
    partition.count_name(entry.quota_dir, name, 1)
    # This keeps the inode and its data from being removed when its last name is gone.
    inode.trash_links += 1
    if not entry.is_directory:
        name_key = keys.key(keys.TRASH_NAME, parent.ino) + name
        if (older := partition.get(name_key)) is not None:
            partition.put(keys.key(keys.OLD_VERSION, entry.quota_dir, int.from_bytes(older)), b"")
        partition.put(name_key, entry.id.to_bytes(8))


def remove(partition: Partition, entry: TrashEntry) -> None:
    """Remove an entry from the trash and from its indexes. The caller must update `Inode.trash_links`."""
    if entry.is_quota_dir:
        partition.delete(keys.key(keys.TRASHED_QUOTA_DIR, entry.id))
        return
    partition.delete(keys.key(keys.TRASH, entry.id))
    partition.delete(keys.key(keys.TRASH_INDEX, entry.quota_dir, entry.id))
    partition.space_change(entry.quota_dir).trash_entries -= 1
    partition.count_name(entry.quota_dir, entry.name, -1)
    name_key = keys.key(keys.TRASH_NAME, entry.parent) + entry.name
    is_newest_version = partition.get(name_key) == entry.id.to_bytes(8)
    if is_newest_version:
        partition.delete(name_key)
    else:
        partition.delete(keys.key(keys.OLD_VERSION, entry.quota_dir, entry.id))


def find(partition: Partition, entry_id: int) -> TrashEntry | None:
    """Return the entry with this ID, or None."""
    found = partition.get(keys.key(keys.TRASH, entry_id)) or partition.get(keys.key(keys.TRASHED_QUOTA_DIR, entry_id))
    return None if found is None else decode(found)


def oldest(partition: Partition, kind: bytes, limit: int = MAX_INT64, after: int = 0) -> list[TrashEntry]:
    """Return up to `limit` trash entries of one kind, in the order of their keys, starting after the key `after`.

    For TRASH and TRASHED_QUOTA_DIR the key is the entry's ID, so these are the oldest. For PURGED it is the inode
    number of the entry's directory.
    """
    return [decode(value) for _, value in partition.scan(keys.key(kind, after + 1), keys.prefix_end(kind), limit)]


def oldest_in(partition: Partition, quota_dir: int, limit: int) -> list[TrashEntry]:
    """Return the oldest entries for names that were removed within one quota directory."""
    return _read_index(partition, keys.key(keys.TRASH_INDEX, quota_dir), limit)


def old_versions(partition: Partition, quota_dir: int, limit: int) -> list[TrashEntry]:
    """Return a quota directory's trashed files for which a later file of the same name was also put in the trash."""
    return _read_index(partition, keys.key(keys.OLD_VERSION, quota_dir), limit)


def _read_index(partition: Partition, prefix: bytes, limit: int) -> list[TrashEntry]:
    entries = []
    for key, _ in partition.scan_prefix(prefix, limit):
        _quota_dir, entry_id = keys.unpack(key, 2)
        if (entry := find(partition, entry_id)) is not None:
            entries.append(entry)
    return entries
