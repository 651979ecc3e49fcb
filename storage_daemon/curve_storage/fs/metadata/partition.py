"""One request's transactional view of a partition: its changes take effect together or not at all.

Each request gets a new `Partition`, which reads from the key-value store and buffers every write. An operation in `ops`
typically gets an inode with `inode`, changes it in place, and calls `mark_changed` and `charge_quota`. The caller then
stores the result of `changes`. If the operation calls `fail` instead, the caller just drops the `Partition`.

Reading an inode checks its *write lease*, one mount's temporary, exclusive right to change certain inodes locally. The
mount, identified by its *session* ID, sends those changes later from its *journal*. Each inode stores the ID of its
last lease, which is live while `PartitionState.leases` has that ID.

Each quota directory has three totals, which answer different questions:

    Quota usage     How full is the PVC? It counts files that have a name or are open. Operations call `charge_quota`.
    Deleted files   Is garbage collection falling behind? It counts all other inodes, and is updated automatically.
    Space usage     What is in the object store? An inode's part is updated automatically, the rest by `space_change`.

For example, in MiB:

    Event                                        Quota usage   Deleted files   Space usage
    10 are written, and 4 of them overwritten.   10            0               14
    The file is deleted and closed.              0             10              14
    Garbage collection removes the inode.        0             0               14
    It deletes the objects.                      0             0               0

Free quota can be *promised* to mounts, for changes that they have acknowledged but not sent: as the *share* of a lease,
or as a *reservation* for writes without one. A request that needs promised space conflicts, and is retried after its
client has had the promise *recalled*.
"""

import errno
import os
from collections.abc import Mapping
from typing import Any, Final, NoReturn, Protocol

import msgspec

from curve_storage.errors import InvalidArgument
from curve_storage.fs.metadata import keys, promises
from curve_storage.fs.metadata.state import InodeLease, PartitionState
from curve_storage.fs.protocol.dump_format import Pair
from curve_storage.fs.protocol.model import (
    INO_BITS,
    MAX_INT64,
    MAX_QUOTA_USAGE,
    Inode,
    QuotaDirectory,
    QuotaUsage,
    SpaceUsage,
    long_name_bytes,
)
from curve_storage.fs.protocol.requests.base import LeaseConflict, Reply, Request, RequestHeader, encode
from curve_storage.fs.protocol.requests.codec import reply_type
from curve_storage.fs.protocol.requests.leases import LEASE_TTL

MAX_TICK_MS: Final = 5000
"""The most milliseconds by which one command can advance the partition's clock."""
BYPASS_ALL_LEASES: Final = None
"""The value of `bypass_session` that ignores all leases."""
BYPASS_NO_LEASES: Final = 0
"""The value of `bypass_session` with which every live lease causes a conflict."""


class KeyReader(Protocol):
    """Read access to an ordered key-value store. Methods may raise Corruption or DiskFailed."""

    def get(self, key: bytes) -> bytes | None: ...

    def scan(self, start: bytes, end: bytes, limit: int, *, backwards: bool = False) -> list[Pair]:
        """Return up to `limit` pairs with `start <= key < end`, in descending order from the end if `backwards`."""
        ...


# This is control flow rather than a failure: the client retries the request.
class LeaseConflictError(Exception):
    """The request is blocked by a lease, a delegation or a quota reservation, and has changed nothing.

    See `LeaseConflict` for the arguments.
    """

    def __init__(
        self, number: int, lease: InodeLease, ino: int = 0, *, shared: bool = False, delegated: bool = False
    ) -> None:
        self.leased = LeaseConflict(number, lease.session, ino, shared, delegated)


decode_state: Final = msgspec.msgpack.Decoder(PartitionState).decode
decode_inode: Final = msgspec.msgpack.Decoder(Inode).decode
decode_quota_dir: Final = msgspec.msgpack.Decoder(QuotaDirectory).decode
decode_space: Final = msgspec.msgpack.Decoder(SpaceUsage).decode
_NO_SPACE_USED: Final = SpaceUsage()


def fail(error_number: int) -> NoReturn:
    """Abort the request with an errno. Its changes are discarded."""
    raise OSError(error_number, os.strerror(error_number))


def error_reply(request: Request[Any], error: OSError | LeaseConflictError) -> Reply:
    """Return the reply for a request that was aborted by an errno or a lease conflict."""
    reply: type[Reply] = reply_type(request)
    return reply(leased=error.leased) if isinstance(error, LeaseConflictError) else reply(error.errno or errno.EIO)


def missing_partition_error(header: RequestHeader) -> InvalidArgument:
    """Return the error for an unknown partition. NotFound would make the client try other replicas forever."""
    return InvalidArgument(
        f"partition {header.partition} is not in this copyset; it was deleted or never created",
        where=f"file system {header.filesystem}",
        todo="See `curve fs list`. If a rescue has lost the partition: curve fs partitions NAME --recreate"
        if header.partition
        else "See `curve fs list`. If a rescue has lost the file system: curve fs delete NAME --leave-metadata",
    )


class Partition:
    """A partition's keys together with the buffered changes of one request.

    Methods take keys without the partition prefix. `get` sees the buffered changes, but `scan` does not.

    Args:
        bypass_session: The session whose leased inodes are returned as stored instead of causing a conflict, or
            BYPASS_ALL_LEASES or BYPASS_NO_LEASES.
        state: The partition's state. If it is None, it is read from the store.

    Attributes:
        keys: The keys that the request has changed, with their prefix.
        inodes: The inodes that the request has changed.
        stale_names: The inodes that other mounts must look up again, because the request has renamed, removed or leased
            them, or has changed their `ownership`.
        ended_leases: The quota directories in which the request has ended a lease.
        space_changes: What the request adds to the space usage, by quota directory.
        removes_xattrs: Whether the request has removed an extended attribute. See `_count_space`.
        session: The mount whose command or journal is being applied, or 0.
        lease: While a journal is applied, the ID of its lease, to which new inodes belong. Otherwise 0.
        unreleased_leases: The leases whose journals the calling mount has yet to finish. They cause a conflict even if
            they have expired, because a command that overtook such a journal would get it rejected.
        reserving_session: The session whose quota reservation (see `promises`) this request may use, or 0.
    """

    def __init__(
        self,
        stored: KeyReader,
        filesystem: int,
        number: int,
        *,
        bypass_session: int | None = BYPASS_ALL_LEASES,
        state: PartitionState | None = None,
    ) -> None:
        self.filesystem = filesystem
        self.number = number
        self.session = 0
        self.lease = 0
        self.reserving_session = 0
        self.removes_xattrs = False
        self.unreleased_leases: Mapping[int, InodeLease] = {}
        self.prefix = keys.prefix(filesystem, number)
        self.keys: dict[bytes, bytes | None] = {}
        self.inodes: dict[int, Inode] = {}
        self.stale_names: set[int] = set()
        self.ended_leases: set[int] = set()
        self._stored = stored
        self._bypass_session = bypass_session
        self._inodes: dict[int, Inode] = {}
        """The inodes that the request has read or changed, so that each has only one object."""
        self.space_changes: dict[int, SpaceUsage] = {}
        if state is None and (found := self.get(keys.STATE)) is not None:
            state = decode_state(found)
        self.exists = state is not None
        self.state = state or PartitionState()

    def tick(self, wall: int) -> None:
        """Advance the partition's logical clock, and remove the leases and quota reservations that have expired.

        The clock advances by as much as the leader's wall time `wall`, in milliseconds, has since the last command, but
        by at most MAX_TICK_MS, so that neither an outage nor a wrong wall clock makes all leases expire at once.
        """
        self.state.clock += max(0, min(wall - self.state.wall, MAX_TICK_MS))
        self.state.wall = wall
        oldest = self.state.clock - LEASE_TTL * 1000
        if self.state.reservations:
            self.state.reservations = [each for each in self.state.reservations if each.last_seen >= oldest]
        if self.state.leases:
            self.state.leases = {number: each for number, each in self.state.leases.items() if each.last_seen >= oldest}

    def get(self, key: bytes) -> bytes | None:
        key = self.prefix + key
        return self.keys[key] if key in self.keys else self._stored.get(key)

    def put(self, key: bytes, value: bytes) -> None:
        self.keys[self.prefix + key] = value

    def delete(self, key: bytes) -> None:
        self.keys[self.prefix + key] = None

    def scan(self, start: bytes, end: bytes, limit: int = MAX_INT64, *, backwards: bool = False) -> list[Pair]:
        if start >= end:
            return []
        found = self._stored.scan(self.prefix + start, self.prefix + end, limit, backwards=backwards)
        return [(key[len(self.prefix) :], value) for key, value in found]

    def scan_prefix(self, start: bytes, limit: int = MAX_INT64, *, backwards: bool = False) -> list[Pair]:
        """Return the stored pairs whose keys begin with `start`."""
        return self.scan(start, keys.prefix_end(start), limit, backwards=backwards)

    # ---- Inodes

    def find(self, ino: int) -> Inode | None:
        """Return an inode, or None if it does not exist. Raises LeaseConflictError if a mount's lease blocks access."""
        inode = self._inodes.get(ino)
        if inode is None and (inode := self.peek(ino)) is not None:
            # While a journal is applied, `self.lease` is its lease, whose inodes need no check. Otherwise it is 0, so
            # every inode with a lease ID is checked.
            if inode.lease != self.lease:
                self._check_lease(inode)
            self._inodes[ino] = inode
        return inode

    def peek(self, ino: int) -> Inode | None:
        """Return a copy of an inode, or None, regardless of any lease on it."""
        found = self.get(keys.key(keys.INODE, ino))
        return None if found is None else decode_inode(found)

    def is_referral(self, ino: int) -> bool:
        """Return whether a directory entry with this inode number refers to another partition."""
        return ino >> INO_BITS != self.number

    def _check_lease(self, inode: Inode) -> None:
        """Raise LeaseConflictError if another mount has leased an inode. If its lease has ended, clear the ID."""
        if self._bypass_session is BYPASS_ALL_LEASES:
            return
        lease = self.state.leases.get(inode.lease) or self.unreleased_leases.get(inode.lease)
        if lease is None:
            inode.lease = 0
            # Store the cleared lease ID, so that a late journal of the expired lease can no longer change the inode.
            self.put(keys.key(keys.INODE, inode.ino), encode(inode))
        elif lease.session != self._bypass_session:
            raise LeaseConflictError(inode.lease, lease, inode.ino)

    def require_no_leases(self, quota_dir: int) -> None:
        """Raise LeaseConflictError if a mount holds a lease in the quota directory, or anywhere if `quota_dir` is 0."""
        for number, lease in promises.leases_in(self.state, quota_dir).items():
            raise LeaseConflictError(number, lease)

    def allocate_ino(self, chosen: int) -> int:
        """Return the next unused inode number of the partition.

        `chosen` is ignored here. It is the number that a mount has assigned under a lease, which `LeasedPartition`
        returns instead.
        """
        self.state.ino_counter += 1
        if self.state.ino_counter >> INO_BITS:
            fail(errno.ENOSPC)
        return self.number << INO_BITS | self.state.ino_counter

    def inode(self, ino: int) -> Inode:
        """Return an inode, as the same object on every call. Fails with ESTALE if it does not exist."""
        return self.find(ino) or fail(errno.ESTALE)

    def mark_changed(self, inode: Inode, time: int | None = None) -> None:
        """Mark an inode to be stored at the end of the request, and set its ctime to `time` if that is given."""
        if inode.ino not in self.inodes:
            inode.change += 1
            self.inodes[inode.ino] = self._inodes[inode.ino] = inode
        if time is not None:
            inode.ctime = time

    def delete_inode(self, inode: Inode) -> None:
        self._count_deleted(inode, None)
        self._count_space(inode, deleted=True)
        self.stale_names.add(inode.ino)
        self.inodes.pop(inode.ino, None)
        self._inodes.pop(inode.ino, None)
        self.delete(keys.key(keys.INODE, inode.ino))

    # ---- Quotas

    def get_quota_dir(self, ino: int) -> QuotaDirectory | None:
        """Return a copy of a quota directory's record, or None if it does not exist or was deleted."""
        found = self.get(keys.key(keys.QUOTA_DIR, ino)) if ino else None
        return None if found is None else decode_quota_dir(found)

    def store_quota_dir(self, quota_dir: QuotaDirectory) -> None:
        self.put(keys.key(keys.QUOTA_DIR, quota_dir.ino), encode(quota_dir))

    def is_in_deleted_quota_dir(self, inode: Inode) -> bool:
        """Return whether the inode belongs to a quota directory that has been deleted."""
        return bool(inode.quota_dir) and self.get(keys.key(keys.QUOTA_DIR, inode.quota_dir)) is None

    def charge_quota(self, inode: Inode, size: int, files: int = 0, *, checked: bool = True) -> None:
        """Add bytes and files, which may be negative, to the quotas that apply to an inode.

        Raises:
            OSError: ENOSPC if `checked` and a quota is exceeded; ESTALE for growth in a deleted quota directory.
            LeaseConflictError: The change needs space that is promised to a lease or a reservation.
        """
        session = self.reserving_session
        if size > 0 and session and promises.use_reservation(self.state, session, inode.quota_dir, size):
            # The limits were checked when the reservation was made.
            checked = False
        if inode.quota_dir:
            quota_dir = self.get_quota_dir(inode.quota_dir)
            if quota_dir is None:
                if size > 0 or files > 0:
                    fail(errno.ESTALE)
                # Deleting the directory has already taken its whole usage off the file system's quota.
                return
            if checked:
                self._check_may_grow(quota_dir, size, files)
            self._charge(quota_dir.usage, quota_dir.ino, size, files, checked)
            self.store_quota_dir(quota_dir)
            # A quota directory in the trash no longer counts towards the file system's quota.
            if quota_dir.in_trash:
                return
        self._charge(self.state.usage, promises.WHOLE_FILESYSTEM, size, files, checked)

    def _check_may_grow(self, quota_dir: QuotaDirectory, size: int, files: int) -> None:
        """Fail if a quota directory would grow although it is in the trash, or has too many deleted files."""
        if quota_dir.in_trash and (size > 0 or files > 0):
            fail(errno.ESTALE)
        # A write that a mount has already acknowledged must not fail. Under a byte limit, it has a reservation
        # and never gets here. Without a limit there are no reservations to recognize it by, so no write is refused.
        is_refusable_write = size > 0 and quota_dir.usage.max_bytes > 0
        may_be_refused = files > 0 or is_refusable_write
        if may_be_refused and self.has_too_much_deleted(quota_dir):
            fail(errno.ENOSPC)

    def _charge(self, usage: QuotaUsage, quota_dir: int, size: int, files: int, checked: bool) -> None:
        """Add to the usage of one quota and, if `checked`, enforce its limits."""
        usage.bytes += size
        usage.files += files
        if checked:
            self._check_limits(usage, quota_dir, adds_bytes=size > 0, adds_files=files > 0)

    def _check_limits(self, usage: QuotaUsage, quota_dir: int, *, adds_bytes: bool, adds_files: bool) -> None:
        """Raise if a quota's new usage exceeds its limits, or takes a part that is promised to a mount.

        A limit applies only to a figure that has grown, so that a request can always reduce an exceeded quota's usage.

        For example, with a limit of 100, unused shares of 20 and reservations of 10, a new usage of up to 70 passes. Up
        to 80, the reservations are recalled. Beyond that the leases are. With none left, only more than 100 fails.
        """
        if adds_bytes and usage.bytes > MAX_QUOTA_USAGE:
            fail(errno.ENOSPC)
        free_bytes = usage.max_bytes - usage.bytes if adds_bytes and usage.max_bytes else MAX_INT64
        free_files = usage.max_files - usage.files if adds_files and usage.max_files else MAX_INT64
        no_limit_applies = free_bytes == free_files == MAX_INT64
        if no_limit_applies:
            return
        leased = promises.unused_shares(self.state, quota_dir)
        if free_bytes < leased.bytes or free_files < leased.files:
            # Leases may not need all that is promised to them, so have them recalled before failing.
            self.require_no_leases(quota_dir)
            fail(errno.ENOSPC)
        if free_bytes < leased.bytes + promises.reserved_bytes(self.state, quota_dir):
            # The change would fit without the reservations. The lease ID 0 tells the client to recall them.
            raise LeaseConflictError(0, InodeLease(0, quota_dir), quota_dir)

    # ---- Deleted files

    def _count_deleted(self, inode: Inode, new_size: int | None) -> None:
        """Make an inode count among its quota directory's deleted files with `new_size` bytes or, if None, not at all.

        The inode remembers in `deleted_bytes` what it has added, so that this can be taken back exactly.
        """
        old_size = inode.deleted_bytes
        inode.deleted_bytes = new_size
        if new_size == old_size or (quota_dir := self.get_quota_dir(inode.quota_dir)) is None:
            return
        if old_size is not None:
            quota_dir.deleted.bytes -= old_size
            quota_dir.deleted.files -= 1
        if new_size is not None:
            quota_dir.deleted.bytes += new_size
            quota_dir.deleted.files += 1
        self.store_quota_dir(quota_dir)

    def has_too_much_deleted(self, quota_dir: QuotaDirectory | None) -> bool:
        """Return whether so many deleted files await garbage collection in a quota directory that it may not grow."""
        if quota_dir is None or not quota_dir.has_too_much_deleted():
            return False
        # Files in the trash are meant to stay for days, so check again without them, up to the size of the quota.
        tolerated_trash = min(self.space(quota_dir.ino).trash, quota_dir.usage.max_bytes)
        return quota_dir.has_too_much_deleted(exempt_bytes=tolerated_trash)

    # ---- Space usage

    def space(self, quota_dir: int | None = None) -> SpaceUsage:
        """Return the stored space usage of a quota directory, or of the whole partition."""
        found = self.get(_space_key(quota_dir))
        return SpaceUsage() if found is None else decode_space(found)

    def space_change(self, quota_dir: int) -> SpaceUsage:
        """Return what this request adds to the space usage of a quota directory, for the caller to modify."""
        return self.space_changes.setdefault(quota_dir, SpaceUsage())

    def count_name(self, quota_dir: int, name: bytes, sign: int) -> None:
        """Add a long file name's extra metadata to a quota directory's usage, or subtract it if `sign` is -1."""
        if quota_dir and (size := long_name_bytes(name)):
            self.space_change(quota_dir).metadata += sign * size

    def _count_space(self, inode: Inode, *, deleted: bool) -> None:
        """Add the change in an inode's space usage to `space_changes`. A deleted inode uses no space.

        The change is measured against the inode's stored version, so call this before replacing or deleting that.
        """
        # This only saves reading the stored version. An inode that has just lost its last attribute did use space.
        if not _may_use_space(inode) and not self.removes_xattrs:
            return
        change = self.space_change(inode.quota_dir)
        if not deleted:
            change.add(inode.space)
        if (stored := self.peek(inode.ino)) is not None:
            change.add(stored.space, -1)

    def _add_space(self, quota_dir: int | None, change: SpaceUsage) -> None:
        """Add to the stored space usage of a quota directory or, with None, to that of the whole partition."""
        usage = self.space(quota_dir)
        usage.add(change)
        if usage == _NO_SPACE_USED:
            self.delete(_space_key(quota_dir))
            # The record of a removed quota directory is kept only while space is charged to it.
            if quota_dir and self.get(removed := keys.key(keys.REMOVED_QUOTA_DIR, quota_dir)) is not None:
                self.delete(removed)
        else:
            self.put(_space_key(quota_dir), encode(usage))

    # ---- Completing a request

    def store_inodes(self) -> None:
        """Store the changed inodes, and add the usage that follows from them to `space_changes`."""
        for ino, inode in self.inodes.items():
            # An inode that no quota is charged for counts as deleted instead. Its preallocated ranges are left out,
            # because they leave nothing for garbage collection.
            is_charged = inode.links > 0 or inode.open_unlinked
            self._count_deleted(inode, None if is_charged else inode.used_bytes + inode.xattr_bytes)
            self._count_space(inode, deleted=False)
            self.put(keys.key(keys.INODE, ino), encode(inode))

    def apply_space_changes(self, changes: dict[int, SpaceUsage]) -> None:
        """Update the space counters of the partition and its quota directories, given each directory's change."""
        for quota_dir, change in changes.items():
            if change != _NO_SPACE_USED:
                self._add_space(quota_dir, change)
                self._add_space(None, change)

    def changes(self) -> dict[bytes, bytes | None]:
        """Return all keys that the request has changed, with their prefix, including the partition's state."""
        self.store_inodes()
        self.apply_space_changes(self.space_changes)
        self.space_changes.clear()
        self.put(keys.STATE, encode(self.state))
        return self.keys


def _may_use_space(inode: Inode) -> bool:
    """Return whether an inode has ever had content, or has extended attributes or a link target."""
    # `version` counts the changes of the content, and `last_slice_seq` the written ranges that were ever added.
    has_had_content = inode.last_slice_seq > 0 or inode.version > 0 or len(inode.preallocated) > 0
    return has_had_content or inode.xattr_bytes != 0 or len(inode.target) > 0


def _space_key(quota_dir: int | None) -> bytes:
    return keys.SPACE if quota_dir is None else keys.key(keys.SPACE, quota_dir)
