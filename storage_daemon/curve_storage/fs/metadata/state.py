"""The record that describes a partition as a whole, which every command reads and updates.

Times are milliseconds on the *partition's clock*, by which sessions, leases and unlinked files expire. Only commands
advance it, each by a few seconds at most, so neither an outage nor a wrong wall clock moves it far.

A mount is identified by its *session* ID, and a quota directory by its inode number.

Partition 0 holds the root directory. If a quota directory lives in another partition, its entry in the root is a
*referral* to that partition. A *slice* is one written range of a file.
"""

import msgspec

from curve_storage.fs.protocol.model import QuotaUsage


class InodeLease(msgspec.Struct, array_like=True):
    """A write lease: a mount's exclusive right to change inodes of one quota directory locally.

    The mount records the changes in its journal and sends them later. They must not fail then, so a share of the quotas
    is set aside for the lease.

    Attributes:
        last_seen: The time of the last renewal.
        bytes, files: The size of the share.
        used_bytes, used_files: How much of the share the journal has used.
        reinstated: Whether the lease had expired, and was put back to keep other mounts away until its late journal has
            been applied. It allows no new changes.
    """

    session: int
    quota_dir: int
    last_seen: int = 0
    bytes: int = 0
    files: int = 0
    used_bytes: int = 0
    used_files: int = 0
    reinstated: bool = False


class Reservation(msgspec.Struct, array_like=True):
    """Quota that is set aside for writes that a mount has acknowledged to applications, but has not sent yet.

    Attributes:
        last_seen: The time of the last renewal.
        recalled: Whether another request needs the quota. The reservation can then no longer be renewed.
    """

    session: int
    quota_dir: int
    bytes: int
    last_seen: int
    recalled: bool = False


class Capture(msgspec.Struct, array_like=True):
    """A snapshot that is being taken.

    It first pauses the writers to fix its point in time, then resumes them, and then copies the metadata. Until it is
    complete, the slices that files remove are kept for it. Resuming sets both times below to 0. If the client crashes
    before that, the pause ends at these times.

    Attributes:
        quota_dir: The directory of which the snapshot is taken, or 0 for the whole partition.
        no_leases_until: The time until which no write leases are granted there.
        frozen_until: The time until which mounts cannot change any file. Only a snapshot of several partitions sets it.
    """

    quota_dir: int
    no_leases_until: int = 0
    frozen_until: int = 0

    @property
    def is_resumed(self) -> bool:
        """Whether the writers have been resumed, which shows that the snapshot's point in time has passed."""
        return not self.no_leases_until

    def covers(self, quota_dir: int) -> bool:
        """Return whether the snapshot includes a quota directory."""
        return self.quota_dir in (0, quota_dir)


class PartitionState(msgspec.Struct, array_like=True):
    """The settings, counters and leases of a partition.

    Attributes:
        retention_ms: How long deleted files and unreferenced objects are kept before garbage collection removes them.
        ino_counter: The low bits of the highest inode number allocated. The high bits are the partition's number.
        clock: The partition's clock.
        wall: The leader's wall-clock time at the last command, in milliseconds.
        usage: The file system's quota. It includes the last reported usage of the other partitions.
        dropped: Whether the partition was deleted. This record remains, so that no delayed command recreates it.
        last_lease_id: The ID of the newest write lease or read lease.
        leases: The write leases, by their IDs. Read leases are stored under a key of their own.
        trash_retention_ms: How long removed files stay in the trash, or 0 if they bypass it.
        last_trash_id: The ID of the newest trash entry.
        captures: The snapshots that are being taken, by their IDs.
        has_shared: Whether a snapshot has ever been begun. Until then no file shares data with a snapshot or a clone,
            so commands need not look that up.
        last_revoked_ticket: The highest ticket of a referral that this partition has given up. A ticket numbers the
            referrals in the order of their creation, so this lets the partition recognize a delayed command.
        encrypted: Whether the data of all slices must be encrypted.
        trash_history: The last `ExpireTrash.history` other than 0. That number changes with each rescue of the file
            system after a loss of disks.
        trash_restarted_at: The time at which that number arrived. The retention time of all earlier trash entries
            starts again then.
    """

    retention_ms: int = 0
    ino_counter: int = 1
    clock: int = 0
    wall: int = 0
    usage: QuotaUsage = msgspec.field(default_factory=QuotaUsage)
    dropped: bool = False
    last_lease_id: int = 0
    leases: dict[int, InodeLease] = {}
    reservations: list[Reservation] = []
    trash_retention_ms: int = 0
    last_trash_id: int = 0
    captures: dict[int, Capture] = {}
    has_shared: bool = False
    last_revoked_ticket: int = 0
    encrypted: bool = False
    trash_history: int = 0
    trash_restarted_at: int = 0
