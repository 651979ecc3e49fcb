"""Directory operations, with the semantics of mknod(2), link(2), unlink(2), rmdir(2) and rename(2).

The kernel's checks are repeated here, because its cached view may predate a change by another mount.

Each entry is stored twice: by name, for lookups, and by its *position*, for listings. New entries get ever lower
positions while listings proceed upwards, so a listing never reaches entries that were created after it began.

Partition 0 has the real root directory, and every other partition an invisible one for its own quota directories. A
*referral* is an entry of the real root that stands for a quota directory in another partition (see `referrals`).

An inode that loses its last name is not removed here, because a mount may have it open. It is queued instead.
To *charge* is to count towards the quotas: `charge_quota(inode, bytes, files)`. Each name of a file counts as one file,
and its bytes count once. A file without a name counts only while open, as `charge_unlinked` records in `open_unlinked`.

A *lease* is a mount's temporary, exclusive right to change certain inodes. The mount then runs these functions on its
own copy of them and records the requests in a *journal*, which the metaserver replays later with the same functions.
Reading an inode that another mount has leased aborts the request with a conflict.

A `Partition` buffers the changes of one request, and `fail` discards them all, so a check may come after a change.

If a mount has lost acknowledged writes to a file, `write_errors.check_publishable` refuses to give it a new name. A
program could otherwise put the incomplete file in the place of an intact one.
"""

import errno
import stat
from typing import Final

import msgspec

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import attributes, file_charges, trash_entries, unlinked_inodes, write_errors
from curve_storage.fs.metadata.partition import Partition, fail
from curve_storage.fs.protocol.database_locks import is_lock_file_name
from curve_storage.fs.protocol.model import (
    INO_BITS,
    MAX_LINKS,
    MAX_NAME_LENGTH,
    MAX_SYMLINK_LENGTH,
    ROOT_INO,
    DirEntry,
    EntryName,
    Inode,
)
from curve_storage.fs.protocol.requests.base import InodeReply, encode
from curve_storage.fs.protocol.requests.directories import CreateInode, Link, Remove, Rename, UnlinkReply

DIRECTORY_SIZE: Final = 4096
MAX_RENAME_DEPTH: Final = 1000
"""The deepest level to which a directory can be moved. The check reads every ancestor, within one Raft command."""
_NEXT_POSITION: Final = 0
"""Stands for the directory's next unused position, where a position is expected."""
INODE_TYPES: Final = (stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK, stat.S_IFIFO, stat.S_IFSOCK, stat.S_IFCHR, stat.S_IFBLK)
decode_entry: Final = msgspec.msgpack.Decoder(DirEntry).decode


def create_root(partition: Partition, time: int) -> None:
    root = Inode(
        ROOT_INO, stat.S_IFDIR | 0o1777, uid=0, gid=0, links=2, atime=time, mtime=time, ctime=time,
        size=DIRECTORY_SIZE, parent=ROOT_INO,
    )  # fmt: skip
    partition.mark_changed(root)
    # The roots of the other partitions are invisible.
    partition.charge_quota(root, 0, 0 if partition.number else 1)


def get_directory(partition: Partition, ino: int) -> Inode:
    """Return a directory's inode. Fails with ENOTDIR for another type, and with ENOENT if it was removed."""
    inode = partition.inode(ino)
    if not inode.is_directory:
        fail(errno.ENOTDIR)
    return inode if inode.links and not partition.is_in_deleted_quota_dir(inode) else fail(errno.ENOENT)


def find_entry(partition: Partition, parent: int, name: bytes) -> DirEntry | None:
    """Validate a name and return its entry in `parent`, or None if it does not exist."""
    if len(name) > MAX_NAME_LENGTH:
        fail(errno.ENAMETOOLONG)
    if name in (b"", b".", b"..") or b"/" in name or b"\0" in name:
        fail(errno.EINVAL)
    found = partition.get(keys.key(keys.ENTRY, parent) + name)
    return None if found is None else decode_entry(found)


def create_inode(partition: Partition, request: CreateInode) -> InodeReply:
    """Create an inode and, unless it is an unnamed temporary file, its directory entry."""
    parent = get_directory(partition, request.parent)
    kind = stat.S_IFMT(request.mode & 0xFFFF)
    time = request.time
    if kind not in INODE_TYPES or (request.name is None and kind != stat.S_IFREG):
        fail(errno.EINVAL)
    if len(request.target) > MAX_SYMLINK_LENGTH:
        fail(errno.ENAMETOOLONG)
    if request.name is not None and (existing := find_entry(partition, parent.ino, request.name)) is not None:
        if partition.is_referral(existing.ino):
            fail(errno.EEXIST)
        other = partition.inode(existing.ino)
        # With `or_open`, an existing file is opened instead, as open(2) does without O_EXCL. The kernel has not checked
        # the permissions of this file, so open it only if the caller surely may.
        allowed = request.uid == 0 or (request.uid == other.uid and other.mode & 0o600 == 0o600)
        if not (request.or_open and other.is_file and allowed):
            fail(errno.EEXIST)
        return InodeReply(inode=other)
    # Under a lease, the mount has chosen the number already, and the new inode belongs to that lease too.
    ino = partition.allocate_ino(request.ino)
    inode = Inode(ino, request.mode & 0xFFFF, request.uid, request.gid, 0, time, time, time, device=request.device)
    inode.quota_dir = parent.quota_dir
    inode.lease = partition.lease
    if inode.is_directory:
        # This is the directory's own ".". The link for its name is added below.
        inode.links = 1
        inode.size = DIRECTORY_SIZE
    elif kind == stat.S_IFLNK:
        inode.target, inode.size = request.target, len(request.target)
    elif kind == stat.S_IFREG:
        # The creating mount may ask for the file's *delegation*, which lets it delay its writes (see `delegations`).
        inode.delegated_to = request.delegate_to
    attributes.inherit(partition, parent, inode, request.umask)
    partition.mark_changed(inode)
    if request.name is None:
        # A temporary file is treated like a file that was unlinked while it is open.
        file_charges.charge_unlinked(partition, inode)
        unlinked_inodes.retain(partition, inode)
    else:
        inode.links += 1
        partition.charge_quota(inode, inode.charged_bytes, 1)
        _add_entry(partition, parent, request.name, inode, time)
    return InodeReply(inode=inode)


def link(partition: Partition, request: Link) -> InodeReply:
    check_same_partition(request.ino, request.parent)
    inode = partition.inode(request.ino)
    parent = get_directory(partition, request.parent)
    if inode.is_directory:
        fail(errno.EPERM)
    write_errors.check_publishable(inode)
    add_link(partition, inode, parent, request.name, request.time)
    return InodeReply(inode=inode)


def add_link(partition: Partition, inode: Inode, parent: Inode, name: bytes, time: int) -> None:
    """Give a file another name, or give a removed directory a name again. Fails as link(2) does."""
    if find_entry(partition, parent.ino, name) is not None:
        fail(errno.EEXIST)
    if inode.quota_dir != parent.quota_dir:
        fail(errno.EXDEV)
    if inode.links >= MAX_LINKS:
        fail(errno.EMLINK)
    # The file was created with O_TMPFILE, is in the trash, or another mount has just unlinked it.
    if not inode.links:
        unlinked_inodes.cancel_removal(partition, inode)
        file_charges.charge_unlinked(partition, inode)
        # `charge_unlinked` has made sure that the file is charged exactly once, whether or not it was open. It stays
        # charged, now because it has a name.
        inode.open_unlinked = False
    else:
        partition.charge_quota(inode, 0, 1)
    # A directory regains the links for both its name and its own ".".
    inode.links += 2 if inode.is_directory else 1
    _add_entry(partition, parent, name, inode, time)


def remove(partition: Partition, request: Remove) -> UnlinkReply:
    parent = get_directory(partition, request.parent)
    entry = find_entry(partition, parent.ino, request.name) or fail(errno.ENOENT)
    inode = _get_local_inode(partition, entry)
    _check_removal(inode, request.directory)
    _check_not_quota_dir(inode)
    # The trash entry comes first, because it records the parent's mtime from before the removal.
    _keep_in_trash(partition, parent, request.name, inode, request.time)
    _remove_entry(partition, parent, request.name, entry, request.time)
    return _unlink(partition, inode)


def rename(partition: Partition, request: Rename) -> UnlinkReply:
    """Move an entry, replace another one with it, or exchange the two, as renameat2(2) does."""
    check_same_partition(request.parent, request.new_parent)
    source = get_directory(partition, request.parent)
    target = get_directory(partition, request.new_parent)
    entry = find_entry(partition, source.ino, request.name) or fail(errno.ENOENT)
    existing = find_entry(partition, target.ino, request.new_name)
    if existing is not None and request.no_replace:
        fail(errno.EEXIST)
    if existing is None and request.exchange:
        fail(errno.ENOENT)
    # Renaming a file to another of its own names does nothing. Referrals are excluded, because all those to one
    # partition have the same inode number, although they stand for different directories.
    if existing is not None and existing.ino == entry.ino and not partition.is_referral(entry.ino):
        return UnlinkReply()
    inode = _get_renamable_inode(partition, entry)
    if source.quota_dir != target.quota_dir:
        fail(errno.EXDEV)
    _check_no_cycle(partition, inode, target)
    write_errors.check_publishable(inode)
    renaming = _Renaming(partition, request, source, target, entry, inode)
    if existing is None:
        return renaming.move()
    return renaming.exchange_with(existing) if request.exchange else renaming.replace(existing)


class _Renaming:
    """The three ways to rename `entry`, which names `inode`, from the directory `source` to the directory `target`."""

    def __init__(
        self, partition: Partition, request: Rename, source: Inode, target: Inode, entry: DirEntry, inode: Inode
    ) -> None:
        self._partition = partition
        self._request = request
        self._source = source
        self._target = target
        self._entry = entry
        self._inode = inode

    def move(self) -> UnlinkReply:
        """Give the inode a new name that is not in use."""
        self._remove_old_name()
        # Within one directory the entry keeps its position, so that a concurrent listing returns it exactly once.
        self._add_new_name(self._entry.position if self._source is self._target else _NEXT_POSITION)
        return UnlinkReply()

    def replace(self, existing: DirEntry) -> UnlinkReply:
        """Give the inode the name of an existing entry, whose own inode loses that link."""
        partition = self._partition
        request = self._request
        if existing.ino == self._source.ino:
            # As in `mv -T a/b a`, the directory to replace contains the moved entry. Fail now, before it seems empty.
            _check_removal(self._source, self._inode.is_directory)
        self._remove_old_name()
        replaced = _get_renamable_inode(partition, existing)
        _check_removal(replaced, self._inode.is_directory)
        _keep_in_trash(partition, self._target, request.new_name, replaced, request.time)
        self._take_over(existing)
        return _unlink(partition, replaced)

    def exchange_with(self, existing: DirEntry) -> UnlinkReply:
        """Give the inode the name of an existing entry, whose own inode gets the old name."""
        partition = self._partition
        self._remove_old_name()
        other = _get_renamable_inode(partition, existing)
        _check_no_cycle(partition, other, self._source)
        write_errors.check_publishable(other)
        self._take_over(existing)
        _add_entry(partition, self._source, self._request.name, other, self._request.time, self._entry.position)
        return UnlinkReply()

    def _take_over(self, existing: DirEntry) -> None:
        _remove_entry(self._partition, self._target, self._request.new_name, existing, self._request.time)
        self._add_new_name(existing.position)

    def _remove_old_name(self) -> None:
        _remove_entry(self._partition, self._source, self._request.name, self._entry, self._request.time)

    def _add_new_name(self, position: int) -> None:
        _add_entry(self._partition, self._target, self._request.new_name, self._inode, self._request.time, position)


def detach_from_root(partition: Partition, name: bytes, time: int) -> None:
    """Remove an entry from the root directory, even if it is a directory that is not empty."""
    _remove_entry(
        partition, partition.inode(ROOT_INO), name, find_entry(partition, ROOT_INO, name) or fail(errno.ENOENT), time
    )


def attach_to_root(partition: Partition, name: bytes, inode: Inode, time: int) -> None:
    """Give a detached directory an entry in the root directory. Fails with EEXIST if the name is taken."""
    if find_entry(partition, ROOT_INO, name) is not None:
        fail(errno.EEXIST)
    _add_entry(partition, partition.inode(ROOT_INO), name, inode, time)


def restore_entry(partition: Partition, parent: Inode, name: bytes, inode: Inode) -> None:
    """Add an entry to a directory that is being restored, without changing any times. Fails with EINVAL."""
    if not parent.is_directory or find_entry(partition, parent.ino, name) is not None:
        fail(errno.EINVAL)
    times = parent.mtime, parent.ctime
    _add_entry(partition, parent, name, inode, inode.ctime)
    parent.mtime, parent.ctime = times


def check_same_partition(first: int, second: int) -> None:
    """Fail with EXDEV if two inodes are in different partitions."""
    if first >> INO_BITS != second >> INO_BITS:
        fail(errno.EXDEV)


def _get_local_inode(partition: Partition, entry: DirEntry) -> Inode:
    """Return the inode of an entry that is to be removed. Fails with EBUSY for a referral, as for a quota directory."""
    if partition.is_referral(entry.ino):
        fail(errno.EBUSY)
    return partition.inode(entry.ino)


def _get_renamable_inode(partition: Partition, entry: DirEntry) -> Inode:
    """Return the inode of an entry that a rename affects. Fails with EBUSY for a referral or a quota directory."""
    inode = _get_local_inode(partition, entry)
    _check_not_quota_dir(inode)
    return inode


def _keep_in_trash(partition: Partition, parent: Inode, name: bytes, inode: Inode, time: int) -> None:
    # A mount's copy of leased inodes has no trash. The metaserver adds the entry when it replays the journal.
    if partition.state.trash_retention_ms:
        trash_entries.add(partition, parent, name, inode, time)


def _check_not_quota_dir(inode: Inode) -> None:
    """Fail with EBUSY for a quota directory. Like a mount point, it cannot be removed or renamed by users."""
    if inode.quota_dir == inode.ino:
        fail(errno.EBUSY)


def _check_removal(inode: Inode, as_directory: bool) -> None:
    """Fail unless rmdir(2) or, if `as_directory` is false, unlink(2) may remove this inode."""
    if inode.is_directory != as_directory:
        fail(errno.ENOTDIR if as_directory else errno.EISDIR)
    if inode.entries:
        fail(errno.ENOTEMPTY)


def _check_no_cycle(partition: Partition, moved: Inode, into: Inode) -> None:
    """Fail with EINVAL if a directory would be moved into its own subtree.

    Fails with EXDEV if `into` is too deep to find that out, which makes programs such as mv(1) copy the directory.
    """
    if not moved.is_directory or moved.parent == into.ino:
        return
    for _ in range(MAX_RENAME_DEPTH):
        if into.ino == moved.ino:
            fail(errno.EINVAL)
        # The root and quota directories never move. Do not read them, because another mount may have leased them.
        if into.parent in (ROOT_INO, into.quota_dir):
            return
        into = partition.inode(into.parent)
    fail(errno.EXDEV)


def store_entry(partition: Partition, parent: Inode, name: bytes, ino: int, position: int = _NEXT_POSITION) -> DirEntry:
    """Write the keys of a directory entry. The caller must update the counters of `parent` and mark it as changed."""
    if position == _NEXT_POSITION:
        position = parent.next_position
        parent.next_position -= 1
    entry = DirEntry(ino, position)
    partition.put(keys.key(keys.ENTRY, parent.ino) + name, encode(entry))
    partition.put(keys.key(keys.POSITION, parent.ino, position), ino.to_bytes(8) + name)
    partition.count_name(parent.quota_dir, name, 1)
    return entry


def delete_entry(partition: Partition, parent: Inode, name: bytes, entry: DirEntry) -> None:
    """Delete the keys that store a directory entry, and subtract its name from the space usage."""
    partition.delete(keys.key(keys.ENTRY, parent.ino) + name)
    partition.delete(keys.key(keys.POSITION, parent.ino, entry.position))
    partition.count_name(parent.quota_dir, name, -1)


def _add_entry(
    partition: Partition, parent: Inode, name: bytes, inode: Inode, time: int, position: int = _NEXT_POSITION
) -> None:
    """Add a directory entry for `inode`. `position` is its place in listings."""
    # A partition other than 0 may use only the names in the root that were assigned to it (see `referrals`).
    if parent.ino == ROOT_INO and partition.number and partition.get(keys.ACCEPTED_NAME + name) is None:
        fail(errno.EREMOTE)
    store_entry(partition, parent, name, inode.ino, position)
    if inode.is_directory:
        inode.parent = parent.ino
    elif is_lock_file_name(name):
        # Only one mount at a time may lock the lock file of an SQLite or LMDB database. Such a file is recognized by
        # its name, but a lock request has only the inode (see `database_locks`).
        inode.lock_file_name = EntryName(parent.ino, name)
    _update_counts(partition, parent, inode, 1, time)


def _remove_entry(partition: Partition, parent: Inode, name: bytes, entry: DirEntry, time: int) -> None:
    delete_entry(partition, parent, name, entry)
    # Other mounts must stop caching the names of this inode.
    partition.stale_names.add(entry.ino)
    _update_counts(partition, parent, partition.inode(entry.ino), -1, time)


def _update_counts(partition: Partition, parent: Inode, inode: Inode, delta: int, time: int) -> None:
    """Update counters and timestamps after an entry was added (`delta` is 1) or removed (-1)."""
    parent.entries += delta
    if inode.is_directory:
        parent.links += delta
    parent.mtime = time
    partition.mark_changed(parent, time)
    partition.mark_changed(inode, time)


def _unlink(partition: Partition, inode: Inode) -> UnlinkReply:
    """Drop one link of an inode whose entry has been removed, and queue the inode for removal if it was the last."""
    inode.links = 0 if inode.is_directory else inode.links - 1
    partition.charge_quota(inode, 0 if inode.links else -inode.charged_bytes, -1)
    if inode.links:
        return UnlinkReply()
    unlinked_inodes.retain(partition, inode)
    return UnlinkReply(unlinked=[inode.ino])
