"""Operations on quotas and on quota directories, which are top-level directories with their own limits.

`Partition.charge_quota` enforces the limits, `directories` prevents files from moving between quota directories, and
`gc` removes the contents of a deleted one.

Partition 0 has the root directory, but a quota directory can be in any partition. If it is in another one, the root has
only a *referral* to that partition (see `referrals`), and the client repeats its request there. Each other partition
has an invisible root of its own, also with the number `ROOT_INO`, so the same code runs in all of them.

The usage of a quota directory also counts towards the quota of the file system (`partition.state.usage`), unless the
directory is in the trash. The root is in no quota directory, so a charge to it changes only that total.

*Usage* is what counts towards a quota. *Space* is all that a directory keeps in storage, including the data in its
trash and snapshots. A mount with a write *lease* changes a directory locally and sends the changes later.
`require_no_leases` raises LeaseConflictError until such leases have ended.
"""

import errno
import stat

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import directories, gc, referrals, successors, trash_entries
from curve_storage.fs.metadata.partition import Partition, decode_quota_dir, fail
from curve_storage.fs.protocol.model import MAX_INT64, ROOT_INO, QuotaDirectory, QuotaUsage, SpaceUsage
from curve_storage.fs.protocol.requests.base import MAX_PAGE_ITEMS, Reply
from curve_storage.fs.protocol.requests.directories import CreateInode
from curve_storage.fs.protocol.requests.quotas import (
    CreateQuotaDirectory,
    DeleteQuotaDirectory,
    ListQuotaDirectories,
    SetQuota,
    UsageReply,
)
from curve_storage.fs.protocol.requests.referrals import AddReferral


def get_by_name(partition: Partition, name: bytes) -> QuotaDirectory:
    """Return a quota directory by name. Fails with ENOENT if the name is missing or is not a quota directory."""
    entry = directories.find_entry(partition, ROOT_INO, name) or fail(errno.ENOENT)
    return partition.get_quota_dir(entry.ino) or fail(errno.ENOENT)


def list_page(partition: Partition, query: ListQuotaDirectories) -> list[QuotaDirectory]:
    """Return one page of the quota directories or, with `query.removed`, of the records that `destroy` has left."""
    kind = keys.REMOVED_QUOTA_DIR if query.removed else keys.QUOTA_DIR
    found = partition.scan(keys.key(kind, query.after + 1), keys.prefix_end(kind), MAX_PAGE_ITEMS)
    return [decode_quota_dir(value) for _, value in found]


def create(partition: Partition, request: CreateQuotaDirectory) -> UsageReply:
    """Create a quota directory, or return the usage of an existing one without changing it."""
    if (entry := directories.find_entry(partition, ROOT_INO, request.name)) is not None:
        if partition.is_referral(entry.ino):
            return UsageReply(referral=entry.ino)
        return UsageReply(usage=(partition.get_quota_dir(entry.ino) or fail(errno.EEXIST)).usage)
    # The result 0 means that this partition creates the directory itself.
    if chosen := referrals.choose_partition(partition, request.candidates):
        return UsageReply(referral=referrals.add(partition, AddReferral(request.name, chosen, request.time)).ino)
    mode = stat.S_IFDIR | stat.S_IMODE(request.mode & 0xFFFF)
    creation = CreateInode(ROOT_INO, request.name, mode, umask=0, uid=0, gid=0, time=request.time)
    inode = directories.create_inode(partition, creation).inode
    assert inode is not None
    inode.uid = request.uid
    # Unless a group is requested, keep the one that the directory has inherited if the root is setgid.
    inode.gid = request.gid or inode.gid
    # A quota directory is recognized by being its own `quota_dir`.
    inode.quota_dir = inode.ino
    usage = QuotaUsage(bytes=inode.charged_bytes, files=1, max_bytes=request.max_bytes, max_files=request.max_files)
    quota_dir = QuotaDirectory(inode.ino, request.name, usage)
    partition.store_quota_dir(quota_dir)
    return UsageReply(usage=quota_dir.usage)


def delete(partition: Partition, request: DeleteQuotaDirectory) -> Reply:
    """Detach a quota directory from the root and free its usage. Move it to the trash or queue it for removal."""
    quota_dir = partition.get_quota_dir(request.ino)
    # A delayed duplicate must not delete a directory that has been restored from the trash since. `restores` counts how
    # often that has happened.
    if quota_dir is None or quota_dir.in_trash or quota_dir.restores != request.restores:
        return Reply()
    # A mount with a write lease may have changes that it has not sent yet, so wait for those.
    partition.require_no_leases(quota_dir.ino)
    root = partition.inode(ROOT_INO)
    if request.to_trash:
        trash_entries.add(partition, root, quota_dir.name, partition.inode(quota_dir.ino), request.time)
        quota_dir.in_trash = True
        partition.store_quota_dir(quota_dir)
    else:
        destroy(partition, quota_dir.ino)
    # What snapshots keep of a deleted directory counts towards the limits of one of its clones, its successor. If this
    # directory is a clone, it can no longer have that role.
    successors.unregister(partition, quota_dir)
    directories.detach_from_root(partition, quota_dir.name, request.time)
    partition.charge_quota(root, -quota_dir.usage.bytes, -quota_dir.usage.files)
    return Reply()


def destroy(partition: Partition, ino: int) -> None:
    """Queue the contents of a quota directory that has lost its name for removal.

    The directory remains the owner of the space that is charged to it, which its snapshots may hold for a long time.
    Its record is kept as REMOVED_QUOTA_DIR meanwhile, so that reports of the space can still name it.
    """
    key = keys.key(keys.QUOTA_DIR, ino)
    if (record := partition.get(key)) is not None and partition.space(ino) != SpaceUsage():
        partition.put(keys.key(keys.REMOVED_QUOTA_DIR, ino), record)
    partition.delete(key)
    gc.mark_deleted(partition, ino)


def restore(partition: Partition, ino: int, name: bytes, time: int) -> None:
    """Attach a quota directory from the trash to the root. Fails with EEXIST, or with ENOSPC if it does not fit."""
    quota_dir = partition.get_quota_dir(ino) or fail(errno.ESTALE)
    directories.attach_to_root(partition, name, partition.inode(ino), time)
    partition.charge_quota(partition.inode(ROOT_INO), quota_dir.usage.bytes, quota_dir.usage.files)
    quota_dir.name = name
    quota_dir.in_trash = False
    quota_dir.restores += 1
    successors.register(partition, quota_dir)
    partition.store_quota_dir(quota_dir)


def set_quota(partition: Partition, request: SetQuota) -> UsageReply:
    """Change the limits of a quota directory or of the file system.

    Part of a quota may be set aside for leases, so lowering a limit raises LeaseConflictError until those have ended.
    """
    quota_dir = None if request.quota_dir is None else get_by_name(partition, request.quota_dir)
    usage = partition.state.usage if quota_dir is None else quota_dir.usage
    if _is_lower(request.max_bytes, usage.max_bytes) or _is_lower(request.max_files, usage.max_files):
        partition.require_no_leases(0 if quota_dir is None else quota_dir.ino)
    usage.max_bytes = usage.max_bytes if request.max_bytes is None else request.max_bytes
    usage.max_files = usage.max_files if request.max_files is None else request.max_files
    if quota_dir is not None:
        quota_dir.labels = quota_dir.labels | (request.labels or {})
        partition.store_quota_dir(quota_dir)
    return UsageReply(usage=usage)


def _is_lower(new: int | None, old: int) -> bool:
    """Return whether a limit is being lowered. None leaves it unchanged, and 0 means unlimited."""
    return new is not None and 0 < new < (old or MAX_INT64)


def effective_usage(partition: Partition, ino: int) -> QuotaUsage:
    """Return the usage for statfs(2): that of the inode's quota directory, capped by the file system's free space."""
    inode = partition.inode(ino)
    whole = partition.state.usage
    if not inode.quota_dir:
        return whole
    # The record is a copy, so the lowered limits are not stored.
    own = (partition.get_quota_dir(inode.quota_dir) or fail(errno.ESTALE)).usage
    own.max_bytes = _effective_limit(own.bytes, own.max_bytes, whole.bytes, whole.max_bytes)
    own.max_files = _effective_limit(own.files, own.max_files, whole.files, whole.max_files)
    return own


def _effective_limit(used: int, limit: int, total_used: int, total_limit: int) -> int:
    """Return a directory's limit, lowered to what it can reach before the file system's quota is exhausted.

    For example, if a directory uses 30 of 100 and the file system has 20 left, the result is 50.
    """
    if not total_limit:
        return limit
    # Report at least 1, because 0 would mean unlimited.
    left = max(1, used + max(0, total_limit - total_used))
    return min(limit, left) if limit else left
