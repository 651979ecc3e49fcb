"""The data model of a file system: inodes, directory entries, slices, locks and quotas.

Sizes and offsets are in bytes, and times are in nanoseconds since the Unix epoch. The structures are stored and sent as
MessagePack arrays, so a new field must be added at the end and have a default.

A file's content is a list of *slices*, each of which records one write. Objects are never modified, so overwritten data
remains stored, as *hidden* data, until *compaction* rewrites the slices. *Garbage collection* later deletes the objects
of removed slices and of deleted files.

For example, an application writes 10 MiB and then overwrites the first 4 MiB. The `Inode` now has two `Slice` records,
whose `SliceObjects` store 14 MiB. The file takes 10 MiB of its quota (`QuotaUsage`), and `SpaceUsage` counts 10 MiB as
live and 4 MiB as hidden.

A *session* is the record of one mount or maintenance process. A *lease* lets a mount change inodes locally, and send
the changes later from its *journal*. The *partition's clock* counts milliseconds, and only commands advance it. A
*tenant* is usually a namespace. A *delegation* lets one mount acknowledge writes to a file before it has sent them. It
is *revoked* if that mount stops responding.
"""

import stat
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from curve_storage.units import KiB, MiB

_SPECIAL_MODE_BITS: Final = stat.S_ISUID | stat.S_ISGID | stat.S_ISVTX

# ---- Inode numbers

ROOT_INO: Final = 1
INO_BITS: Final = 44
"""An inode number is the partition number shifted left by this many bits, plus a counter. It is never reused."""
MAX_PARTITIONS: Final = 64
"""The maximum number of metadata partitions of one file system."""
MAX_INT64: Final = (1 << 63) - 1
"""The upper limit for a file's size and for every other number in a request."""

# ---- File data

CHUNK_SIZE: Final = 64 * MiB
"""Files are divided into chunks of this many bytes. A slice never crosses a chunk boundary."""
OBJECT_SIZE: Final = 4 * MiB
"""The data of a slice is split into objects of this many bytes, which are called blocks."""
PIECE_SIZE: Final = 64 * KiB
"""The number of bytes that one checksum covers."""
ENCRYPTION_UNIT: Final = 16 * KiB
"""In encrypted data, an authentication tag follows each unit of this many bytes. See `fs.client.cipher`."""
TAG_BYTES: Final = 16
SALT_BYTES: Final = 16
INLINE_LIMIT: Final = 16 * KiB
"""The largest write, in bytes, that is stored inline: in the metadata instead of in the object store.

Data that ends at or before this file offset stays inline. Compaction moves other inline data to the object store.
"""
OBJECT_COUNTER_BITS: Final = 36
"""The low bits of `SliceObjects.number` are a counter. The bits above them are the generation of the writer.

A mount's generation rises with each restart of its data process, so a new process never reuses an object's name.
"""
MAX_JOURNALED_DATA: Final = 256 * KiB
"""The most bytes of object data that one command may contain. See `fs.client.write_behind.small_files`."""
TOLERATED_HIDDEN_PERCENT: Final = 4
"""Hidden data up to this percentage of the visible data is not worth rewriting a chunk."""

# ---- Names and attributes

MAX_NAME_LENGTH: Final = 255
MAX_SYMLINK_LENGTH: Final = 4095
"""The longest target of a symbolic link, in bytes."""
MAX_XATTR_SIZE: Final = 64 * KiB
"""The size limit, in bytes, of one extended attribute's value and of the list of an inode's attribute names."""
MAX_XATTR_BYTES: Final = 128 * KiB
"""The maximum total size in bytes of one inode's extended attributes. See `Inode.xattr_bytes`."""
XATTR_OVERHEAD: Final = 32
"""Bytes that each extended attribute is charged in addition to its name and value."""
MAX_LINKS: Final = 65000
MAX_PREALLOCATED_RANGES: Final = 128
"""The maximum number of separate preallocated ranges in one file."""
FIRST_POSITION: Final = 1 << 62
"""The listing position of a directory's first entry.

Later entries get lower positions, while listings proceed upwards. A listing therefore never reaches entries that were
created after it started, and always terminates.
"""

# ---- Quotas and space

MAX_QUOTA_USAGE: Final = 1 << 56
"""The most bytes that a partition charges even without a quota. Preallocation could otherwise overflow its counters."""
DELETED_BYTES_ALLOWANCE: Final = 16 << 30
"""Bytes of deleted files, in addition to its quota, that a quota directory may have waiting for garbage collection."""
DELETED_FILES_ALLOWANCE: Final = 4_000_000
"""The number of deleted inodes, beyond its quota, that a quota directory may have awaiting garbage collection."""
METADATA_BYTES_PER_FILE: Final = 256
"""The typical size on a metaserver of an inode with its directory entry, if the name is not long."""
_SHORT_NAME_LENGTH: Final = 32
"""METADATA_BYTES_PER_FILE covers a name of up to this many bytes."""
# The typical sizes on a metaserver of a slice, of its `SliceObjects` and of a preallocated range.
_SLICE_RECORD_BYTES: Final = 44
_OBJECTS_RECORD_BYTES: Final = 20
_RANGE_BYTES: Final = 12

# ---- Field types, whose bounds are checked when a message is decoded

Number = Annotated[int, Meta(ge=0, le=MAX_INT64)]
PartitionTotal = Annotated[int, Meta(ge=0, le=MAX_INT64 // MAX_PARTITIONS)]
"""A figure of one partition, which is small enough that the sum over all partitions is a `Number`."""
Uint32 = Annotated[int, Meta(ge=0, lt=1 << 32)]
Time = Annotated[int, Meta(ge=-MAX_INT64, le=MAX_INT64)]
Ranges = tuple[tuple[Number, Number], ...]
"""Sorted (start, end) byte ranges of a file that neither overlap nor touch."""


def partition_ino_of(ino: int) -> int:
    """Return the inode number that stands for the partition of an inode. For partition 0, that is ROOT_INO."""
    partition = ino >> INO_BITS
    return (partition << INO_BITS) | ROOT_INO


def encrypted_size(length: int) -> int:
    """Return the bytes that `length` bytes take when they are encrypted."""
    units = (length + ENCRYPTION_UNIT - 1) // ENCRYPTION_UNIT
    return length + TAG_BYTES * units


def long_name_bytes(name: bytes) -> int:
    """Return the metadata bytes that a long file name is charged in addition to the fixed amount for each file.

    The excess length counts twice, because each name is stored in its entry and again in an index.
    """
    return 2 * max(0, len(name) - _SHORT_NAME_LENGTH)


def overlap(ranges: Ranges, start: int = 0, end: int = MAX_INT64) -> int:
    """Return how many bytes from `start` to `end` are within the ranges."""
    return sum(min(high, end) - max(low, start) for low, high in ranges if low < end and start < high) if ranges else 0


def is_valid_preallocation(ranges: Ranges) -> bool:
    """Return whether a file's preallocated ranges are sorted, separate, nonempty and within the maximum number.

    One place within that maximum is always kept for a range that starts at offset 0. A file that has run out of ranges
    can then still preallocate anywhere, by extending the preceding range or, if there is none, by starting at 0.
    """
    bounds = [bound for each in ranges for bound in each]
    bounds_strictly_rise = bounds == sorted(set(bounds))
    ranges_after_offset_0 = sum(low > 0 for low, _ in ranges)
    return bounds_strictly_rise and ranges_after_offset_0 < MAX_PREALLOCATED_RANGES


class SpaceUsage(msgspec.Struct, array_like=True):
    """The bytes that a file system or a quota directory stores, by the reason for which they are kept.

    Data that the directory's files have is in exactly one of these counters:

        live       Applications can read it. In a sparse file, this includes overwritten data until a compaction.
        hidden     It is overwritten or truncated, and compaction frees it.
        trash      Its file can be restored from the trash.
        unlinked   Its file is deleted, and no mount is known to have it open.

    When a compaction or the removal of the inode takes it from the file, it moves to one of these:

        held       Snapshots still refer to it.
        lent       Only clones do.
        garbage    Nothing does, and its objects await deletion.

    Data that several directories have is charged only to one, its *owner*. Two *labels* mark parts of the first group:

        shared     This directory owns it, and snapshots or clones refer to it too.
        borrowed   Another directory owns it, so `total` deducts it.

    For example, for a file of 10 MiB:

        Event                               Directory A                     Its clone B
        A writes the file.                  live 10, total 10
        A gets a snapshot.                  live 10, shared 10, total 10
        B and C are cloned from that.       the same                        live 10, borrowed 10, total 0
        A's file is deleted permanently.    held 10, total 10               the same
        The snapshot is deleted.            lent 10, total 10               the same
        C is removed, which leaves only B.  total 0                         live 10, total 10

    Two more labels mark the data that is in the metadata instead of the object store:

        inline     Compaction will move it to the object store.
        small      It stays: small files, and inline data that snapshots keep.

    The rest is not file data:

        metadata            Extended attributes, long names, the targets of symbolic links, preallocated ranges, and the
                            records of data that is shared with clones.
        snapshot_metadata   The pages of snapshots, and the records of the data that they refer to.
        slice_records       The records of the files' slices, without inline data.
        trash_entries       The number of removed names in the trash.
    """

    live: int = 0
    hidden: int = 0
    unlinked: int = 0
    trash: int = 0
    garbage: int = 0
    inline: int = 0
    trash_entries: int = 0
    held: int = 0
    shared: int = 0
    borrowed: int = 0
    lent: int = 0
    small: int = 0
    metadata: int = 0
    snapshot_metadata: int = 0
    slice_records: int = 0

    @property
    def pending(self) -> int:
        """The bytes that garbage collection will free."""
        return self.unlinked + self.garbage

    @property
    def total(self) -> int:
        """The bytes of file data that are charged to this file system or quota directory, whatever keeps them."""
        return self.live + self.hidden + self.trash + self.pending + self.held + self.lent - self.borrowed

    @property
    def held_bytes(self) -> int:
        """The whole cost of the snapshots: the `held` data, their metadata, and the hidden data that they keep.

        If a file of 10 MiB is truncated to 4 MiB after a snapshot, it still has its slice. The other 6 MiB are thus
        `hidden` instead of `held`, but only the snapshot needs them. No counter has that figure, so it is estimated as
        `shared` (10 MiB) minus `live` (4 MiB). Live data that is not shared makes the estimate too low.
        """
        shared_but_not_live = max(0, self.shared - self.live)
        return self.held + self.snapshot_metadata + shared_but_not_live

    def allocated_bytes(self, files: int) -> int:
        """Return the charged bytes of data and of metadata for this many files, without what only snapshots keep."""
        charged = self.total + self.metadata + self.slice_records + self.snapshot_metadata
        return charged + files * METADATA_BYTES_PER_FILE - self.held_bytes

    def add(self, other: SpaceUsage, sign: int = 1) -> None:
        """Add another usage to this one, or subtract it if `sign` is -1."""
        self.live += sign * other.live
        self.hidden += sign * other.hidden
        self.unlinked += sign * other.unlinked
        self.trash += sign * other.trash
        self.garbage += sign * other.garbage
        self.inline += sign * other.inline
        self.trash_entries += sign * other.trash_entries
        self.held += sign * other.held
        self.shared += sign * other.shared
        self.borrowed += sign * other.borrowed
        self.lent += sign * other.lent
        self.small += sign * other.small
        self.metadata += sign * other.metadata
        self.snapshot_metadata += sign * other.snapshot_metadata
        self.slice_records += sign * other.slice_records


class EntryName(msgspec.Struct, array_like=True, frozen=True):
    """A name in the directory with the inode number `parent`."""

    parent: int
    name: bytes


class Inode(msgspec.Struct, array_like=True):
    """The attributes of a file, directory, symbolic link or special file.

    A file has several sizes. Take one that was extended to 100 MiB, has 8 MiB preallocated, and has had the same 6 MiB
    within those written twice:

        size              100 MiB   the length that stat(2) reports
        stored_bytes       12 MiB   the data of all slices
        used_bytes          8 MiB   an upper bound on the 6 MiB that can be read
        allocated_bytes     8 MiB   what `du` reports
        charged_bytes       8 MiB   what it takes from a quota, which also includes any extended attributes
    """

    ino: int
    mode: int
    uid: int
    gid: int
    links: int
    atime: int
    mtime: int
    ctime: int
    size: int = 0
    device: int = 0
    change: int = 0
    """Incremented whenever any field changes, so that the newer of two copies can be identified."""
    version: int = 0
    """Incremented whenever the file's content changes."""
    truncations: int = 0
    """Incremented when slices are removed without being overwritten, as by truncation or hole punching."""
    last_slice_seq: int = 0
    """The number of slices ever added, which is also the sequence number of the newest one."""
    stored_bytes: int = 0
    """The total bytes of data in the file's slices, including overwritten parts."""
    parent: int = 0
    """The inode number of the parent. Only set for directories."""
    entries: int = 0
    """The number of entries in a directory."""
    next_position: int = FIRST_POSITION
    """The listing position that the directory's next entry will get."""
    xattr_list_size: int = 0
    """The size in bytes of the list of extended attribute names, as listxattr(2) returns it."""
    last_open_time: int = 0
    """For an unlinked inode, the time on the partition's clock at which it was last known to be open."""
    target: bytes = b""
    """The target of a symbolic link."""
    quota_dir: int = 0
    """The inode number of the quota directory in which the inode was created and which it never leaves, or 0."""
    lease: int = 0
    """The ID of the last lease that covered the inode, or 0. See `fs.metadata.ops.leases`.

    In replies to clients it is 0 unless that lease is still held.
    """
    version_lease: int = 0
    """The lease under which `version` was assigned, or 0.

    If a journal is lost, its version numbers are assigned again, so only both fields together identify a file's
    content.
    """
    xattr_bytes: int = 0
    """The size of all extended attributes, including ACLs: names, values and XATTR_OVERHEAD for each."""
    open_unlinked: bool = False
    """Whether the inode is unlinked but counts towards the quotas, because a mount is known to have it open."""
    write_error: int = 0
    """The errno with which acknowledged writes were dropped, until an fsync has reported it. See `write_errors`."""
    deleted_bytes: int | None = None
    """For an unlinked inode that awaits garbage collection, the bytes that it adds to `QuotaDirectory.deleted`.

    None if the inode is not counted there.
    """
    layout: int = 0
    """Incremented by each compaction, which replaces slices without changing the content or `version`."""
    trash_links: int = 0
    """The number of the inode's former names that are in the trash. They keep it from being removed."""
    preallocated: Ranges = ()
    """The ranges that fallocate(2) has charged to the quotas, whether or not they have been written since."""
    stored_in_preallocated: int = 0
    """The part of `stored_bytes` that is within `preallocated`."""
    lock_file_name: EntryName | None = None
    """The last name that the file was given among those that databases use for lock files. See `database_locks`.

    A lock request names only the inode, which otherwise does not know its names.
    """
    delegated_to: int = 0
    """The session of the mount that may have unsent writes to this file, or 0. See `fs.metadata.ops.delegations`."""
    revoked_from: int = 0
    """The session whose delegation was last revoked, until it returns the delegation or another mount writes."""

    def accepts_delayed_writes(self, session: int) -> bool:
        """Return whether the writes that a mount has acknowledged under its delegation can overwrite no newer data."""
        return session in (self.delegated_to, self.revoked_from)

    def end_delegation(self, session: int) -> None:
        """Record that a mount has no more delayed writes, whether its delegation was in force or has been revoked."""
        if self.delegated_to == session:
            self.delegated_to = 0
        if self.revoked_from == session:
            self.revoked_from = 0

    def is_delegated_elsewhere(self, session: int) -> bool:
        """Return whether a mount other than `session` may have writes to this file that the inode does not show."""
        return self.delegated_to != 0 and self.delegated_to != session

    @property
    def is_directory(self) -> bool:
        return stat.S_ISDIR(self.mode)

    @property
    def is_file(self) -> bool:
        return stat.S_ISREG(self.mode)

    @property
    def mode_without_setid(self) -> int:
        """The mode after a write: without setuid, and without setgid if group-executable. Directories keep both."""
        if self.is_directory:
            return self.mode
        return self.mode & ~stat.S_ISUID & ~(stat.S_ISGID if self.mode & stat.S_IXGRP else 0)

    @property
    def ownership(self) -> tuple[int, int, int]:
        """The user ID, the group ID and the mode, which is 0 here unless it has the setuid, setgid or sticky bit.

        Linux takes these from its cache even after they have been invalidated. A command that changes them must
        therefore invalidate the inode's names too, so that the reply to the next lookup replaces them. Linux uses them
        as follows:

        - The owner decides who may change attributes and ACLs, and who may remove the inode from a sticky directory.
        - The group decides whether chmod(2) keeps the setgid bit.
        - A mode with a special bit decides who may link a program, and who may set a directory's extended attributes.
        """
        return self.uid, self.gid, self.mode if self.mode & _SPECIAL_MODE_BITS else 0

    @property
    def used_bytes(self) -> int:
        """An upper bound on the bytes of data that applications can read. Holes do not count.

        The inode does not record which slices overlap, so this is an estimate from totals. If a sparse file of 100 MiB
        has had the same 1 MiB written three times, the result can be 3 MiB until it is compacted.
        """
        if not self.preallocated:
            return min(self.stored_bytes, self.size)
        # Whatever the preallocated ranges store beyond their own length must have been overwritten.
        overwritten = max(0, self.stored_in_preallocated - overlap(self.preallocated))
        return min(self.stored_bytes - overwritten, self.size)

    @property
    def allocated_bytes(self) -> int:
        """The bytes that count for `du` and for quotas: the preallocated ranges, and the data outside them.

        A write within those ranges never changes this.
        """
        return self.allocated_after(self.size, 0)

    def allocated_after(self, size: int, written: int) -> int:
        """Return the bytes that the file would count for quotas after further writes, at the new file size `size`.

        `written` is the number of bytes that are written outside the preallocated ranges.
        """
        if not self.preallocated:
            return min(self.stored_bytes + written, size)
        outside = self.stored_bytes - self.stored_in_preallocated + written
        # Preallocation can extend beyond the file's size, so the cap is the later of the two ends.
        return min(outside + overlap(self.preallocated), max(size, self.preallocated[-1][1]))

    @property
    def space(self) -> SpaceUsage:
        """What the inode contributes to the space usage, apart from the counters that depend on individual slices."""
        used = self.used_bytes
        metadata = self.xattr_bytes + len(self.target) + _RANGE_BYTES * len(self.preallocated)
        if self.links or self.open_unlinked:
            return SpaceUsage(live=used, hidden=self.stored_bytes - used, metadata=metadata)
        if self.trash_links:
            return SpaceUsage(trash=used, hidden=self.stored_bytes - used, metadata=metadata)
        return SpaceUsage(unlinked=self.stored_bytes, metadata=metadata)

    @property
    def charged_bytes(self) -> int:
        """The bytes that the inode takes from a quota: its allocated space and its extended attributes."""
        return self.allocated_bytes + self.xattr_bytes

    @property
    def charged_files(self) -> int:
        """The files that the inode takes from a quota. Each hard link counts as one, as on tmpfs."""
        return 1 if self.is_directory else max(1, self.links)


class DirEntry(msgspec.Struct, array_like=True):
    """A directory entry: the inode that a name refers to, and the entry's position in listings."""

    ino: int
    position: int

    @property
    def ticket(self) -> int:
        """A positive number that is higher for each later entry of the directory.

        It orders the assignments of a name in the root to other partitions. See `fs.metadata.ops.referrals`.
        """
        return FIRST_POSITION + 1 - self.position


class SliceObjects(msgspec.Struct, array_like=True, frozen=True):
    """Identifies the objects that store the data of one slice. Snapshots and clones may share them.

    Attributes:
        session: The ID of the mount or maintenance session that wrote the objects.
        number: A counter that is unique within that session.
        checksums: The CRC32C of each PIECE_SIZE bytes of the slice, as little-endian u32. An encrypted slice has none.
        compaction: 0 if a mount wrote the objects, and otherwise one more than the highest value that they replace.
        store: The ID of the file system's store to which the objects were written.
        origin: In a restored or cloned file, the inode for which the objects were written. Otherwise 0.
    """

    session: Number
    number: Number
    checksums: bytes = b""
    compaction: Uint32 = 0
    store: Uint32 = 0
    origin: Number = 0

    def name(self, ino: int, block: int) -> str:
        """Return the object name of one block, relative to the file system's prefix."""
        return f"{self.session:016x}/{self.origin or ino}_{self.number}_{block}_{self.compaction}"

    def names(self, ino: int, length: int) -> list[str]:
        """Return the object names of all blocks of a slice that is `length` bytes long."""
        return [self.name(ino, block) for block in range(-(-length // OBJECT_SIZE))]


class Slice(msgspec.Struct, array_like=True, frozen=True, omit_defaults=True):
    """A written byte range of a file, within one chunk. Where slices overlap, the newest one wins.

    The data is in `objects` or inline in `data`. A slice with neither is a hole and reads as zeros. If it has a
    `salt`, the data is encrypted, and is longer than `length` by its tags.
    """

    offset: Number
    length: Annotated[int, Meta(gt=0, le=CHUNK_SIZE)]
    objects: SliceObjects | None = None
    data: bytes = b""
    salt: bytes = b""

    @property
    def end(self) -> int:
        return self.offset + self.length

    @property
    def is_hole(self) -> bool:
        return self.objects is None and not self.data

    @property
    def record_bytes(self) -> int:
        """The typical size on a metaserver of the slice's record with its key, without inline data."""
        if self.objects is None:
            return _SLICE_RECORD_BYTES + len(self.salt)
        return _SLICE_RECORD_BYTES + _OBJECTS_RECORD_BYTES + len(self.objects.checksums) + len(self.salt)

    @property
    def inline_bytes(self) -> int:
        """The bytes of the file that the slice stores inline."""
        return self.length if self.data else 0

    def object_size(self, block: int) -> int:
        """Return the size in bytes of one of the slice's objects."""
        length = min(OBJECT_SIZE, self.length - block * OBJECT_SIZE)
        return encrypted_size(length) if self.salt else length

    @property
    def is_temporarily_inline(self) -> bool:
        """Whether the data is in the metadata only until compaction moves it to the object store."""
        return bool(self.data) and self.end > INLINE_LIMIT


class FileLock(msgspec.Struct, array_like=True, frozen=True):
    """An advisory lock on the bytes from `start` to `last`, inclusive.

    Attributes:
        session: The ID of the mount that holds the lock.
        owner: The kernel's lock owner ID, which is unique within that mount.
        is_flock: Whether the lock is from flock(2). Such locks never conflict with those of fcntl(2).
    """

    session: Number
    owner: Annotated[int, Meta(ge=0)]
    start: Number
    last: Number
    exclusive: bool
    is_flock: bool = False
    pid: Uint32 = 0


class QuotaUsage(msgspec.Struct, array_like=True):
    """The usage and limits of a quota. A limit of 0 means unlimited.

    A file counts while it has a name or is known to be open.
    """

    bytes: int = 0
    files: int = 0
    max_bytes: int = 0
    max_files: int = 0


class TenantTrash(msgspec.Struct, array_like=True, frozen=True):
    """One tenant's trash in one partition.

    Attributes:
        oldest: 0 if it has files, and otherwise the `TrashEntry.time` of its oldest quota directory. When space is
            short, the partition with the lowest value purges first, so single files go before whole directories.
    """

    bytes: int
    oldest: int


class PartitionTotals(msgspec.Struct, array_like=True, frozen=True):
    """What a partition uses of the quota and the object store that it shares with the other partitions.

    Attributes:
        bytes, files: Its part of the usage of the file system's quota.
        reclaimable: The bytes that compaction and garbage collection can free.
        trash: The size of the trash by tenant, for the tenants with the largest trash.
        refused_tenants: The tenants whose objects the full store has just refused. All their trash may be purged.
        stored: Its `SpaceUsage.total`.
    """

    bytes: PartitionTotal = 0
    files: PartitionTotal = 0
    reclaimable: int = 0
    trash: dict[str, TenantTrash] = {}
    refused_tenants: list[str] = []
    stored: PartitionTotal = 0


class QuotaDirectory(msgspec.Struct, array_like=True):
    """A directory directly below the root that has its own quota. The directory itself counts as one file."""

    ino: int
    name: bytes
    usage: QuotaUsage
    extra_locks: int = 0
    """The number of locks on the directory's files, not counting the first `locks.FREE_LOCKS` of each file."""
    deleted: QuotaUsage = msgspec.field(default_factory=QuotaUsage)
    """The closed, unlinked inodes that wait for garbage collection. They do not count towards `usage`."""
    in_trash: bool = False
    """Whether it was deleted but can be restored. It then has no name, cannot grow and uses no file system quota."""
    restores: int = 0
    """How often it has been restored from the trash."""
    origin: str = ""
    """Identifies the snapshot, backup or directory from which it was restored or cloned."""
    labels: dict[str, str] = {}
    """Identifies its PVC and sets the limit for its snapshots; see `telemetry.claims` and `snapshot_space`."""
    filled_at: int = 0
    """The wall-clock time at which a restore or a clone began to fill it, or 0. Its files keep their original times."""
    sources: list[int] = []
    """The quota directories that owned its data when it was restored or cloned; see `fs.metadata.ops.successors`."""

    @property
    def is_attached(self) -> bool:
        """Whether the quota directory has a name in the root, which it lacks in the trash and during a restore."""
        return bool(self.name) and not self.in_trash

    def has_too_much_deleted(self, exempt_bytes: int = 0) -> bool:
        """Return whether the deleted inodes, less `exempt_bytes`, exceed the quota by more than a fixed allowance.

        The directory then cannot grow until they have been collected. Deleted files are outside the quota, so it could
        otherwise fill the store by writing and deleting faster than garbage is collected. `exempt_bytes` leaves out a
        part of them, such as the trash, which is meant to be kept for days.
        """
        quota = self.usage
        deleted = self.deleted
        if quota.max_bytes and deleted.bytes - exempt_bytes > quota.max_bytes + DELETED_BYTES_ALLOWANCE:
            return True
        return bool(quota.max_files) and deleted.files > quota.max_files + DELETED_FILES_ALLOWANCE


class TrashEntry(msgspec.Struct, array_like=True, frozen=True):
    """A removed name that can be restored.

    Attributes:
        id: A number that is higher for each later entry of the partition. It contains the partition number in the same
            way as an inode number does.
        size: The bytes of data in the file or, for a quota directory, in all of its files.
        time: The wall-clock time of the removal.
        clock: The same on the partition's clock, in milliseconds.
        parent_mtime: The modification time that the parent directory had before the removal.
        mtime: The inode's own modification time.
    """

    id: int
    ino: int
    quota_dir: int
    parent: int
    name: bytes
    is_directory: bool
    size: int
    time: int
    clock: int
    parent_mtime: int
    mtime: int

    @property
    def is_quota_dir(self) -> bool:
        """Whether this one entry stands for a whole quota directory with its contents."""
        return self.ino == self.quota_dir
