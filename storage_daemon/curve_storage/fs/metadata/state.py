"""The record that describes a partition as a whole: its clock, usage, leases and quota reservations."""

from __future__ import annotations

import msgspec

from curve_storage.fs.protocol.model import QuotaUsage


class InodeLease(msgspec.Struct, array_like=True):
    """A mount's lease on inodes of one quota directory.

    Attributes:
        last_seen: The time of the last renewal, on the partition's clock.
        bytes, files: The lease's share of the quotas. See `LeaseGrant`.
        used_bytes, used_files: How much of the share its journal has used.
        reinstated: Whether the lease had expired, and only keeps other mounts away until its journal has been applied.
            Its inodes may be cached under read leases. See `leases.reinstate`.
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
    """Quota that a session has reserved in a quota directory. `last_seen` is its last renewal, in partition time."""

    session: int
    quota_dir: int
    bytes: int
    last_seen: int
    recalled: bool = False


class Capture(msgspec.Struct, array_like=True):
    """A snapshot that is being taken. Times are on the partition's clock.

    Attributes:
        quota_dir: Its source, or 0 for the whole partition. Slices that are removed from the source are kept.
        no_leases_until: The time until which no leases are granted in the source.
        frozen_until: The time until which mounts cannot change any file.
    """

    quota_dir: int
    no_leases_until: int = 0
    frozen_until: int = 0

    @property
    def is_resumed(self) -> bool:
        """Whether the writers have been resumed, which shows that the snapshot's point in time has passed."""
        return not self.no_leases_until

    def covers(self, quota_dir: int) -> bool:
        return self.quota_dir in (0, quota_dir)


class PartitionState(msgspec.Struct, array_like=True):
    """The state of a partition, which every command reads and updates.

    Attributes:
        retention_ms: How long unreferenced inodes and objects are kept. See `FormatPartition`.
        ino_counter: The counter part of the highest inode number that has been allocated.
        clock: The partition's clock, in milliseconds, by which sessions, leases and unlinked files expire. Only
            commands advance it, each by at most MAX_TICK_MS, so neither an outage nor a wrong wall clock moves it far.
        wall: The leader's wall-clock time at the last command, in milliseconds.
        usage: The file system's quota. It includes the last reported usage of the other partitions.
        dropped: Whether the partition was deleted. This record remains, so that no delayed command recreates it.
        last_lease_id: The ID of the newest lease.
        trash_retention_ms: How long removed files stay in the trash, or 0 if they bypass it.
        last_trash_id: The ID of the newest trash entry.
        captures: The snapshots that are being taken, by their IDs.
        has_shared: Whether a snapshot has ever been begun. Until then, no slice can be shared.
        last_revoked_ticket: The highest ticket of any `RevokeName` command.
        encrypted: Whether the data of all slices must be encrypted.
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
