"""Add up the parts of a quota that are promised to mounts, and what is left for others.

A mount acknowledges some changes to applications before it sends them to the metaservers. They must not fail then, so
quota is set aside for them in one of two ways:

- Each write lease has a *share* of bytes and files. What the mount has sent already is `used`, and counts as usage.
- A *reservation* covers the bytes of writes that are still only on the mount's disk.

For example, a quota of 100 has a usage of 40. A lease has used 5 of a share of 25, and another mount has reserved 10.
Then 20 + 10 are promised, and 30 are left.

`quota_dir` is the inode number of a quota directory. In sums and lists, WHOLE_FILESYSTEM selects all of them.
"""

from typing import Final

from curve_storage.fs.metadata.state import InodeLease, PartitionState, Reservation
from curve_storage.fs.protocol.model import MAX_INT64, QuotaDirectory, QuotaUsage

WHOLE_FILESYSTEM: Final = 0


def leases_in(state: PartitionState, quota_dir: int) -> dict[int, InodeLease]:
    """Return the live write leases in a quota directory, by their IDs."""
    return {number: each for number, each in state.leases.items() if quota_dir in (WHOLE_FILESYSTEM, each.quota_dir)}


def reservations_in(state: PartitionState, quota_dir: int) -> list[Reservation]:
    return [each for each in state.reservations if quota_dir in (WHOLE_FILESYSTEM, each.quota_dir)]


def find_reservation(state: PartitionState, session: int, quota_dir: int) -> Reservation | None:
    """Return a mount's reservation in exactly this quota directory. Here, 0 means outside all quota directories."""
    for each in state.reservations:
        if each.session == session and each.quota_dir == quota_dir:
            return each
    return None


def use_reservation(state: PartitionState, session: int, quota_dir: int, size: int) -> bool:
    """Take up to `size` bytes from a mount's reservation, and return whether it had them all."""
    reserved = find_reservation(state, session, quota_dir)
    if reserved is None:
        return False
    is_covered = size <= reserved.bytes
    reserved.bytes = max(0, reserved.bytes - size)
    return is_covered


def reserved_bytes(state: PartitionState, quota_dir: int) -> int:
    return sum([each.bytes for each in reservations_in(state, quota_dir)])


def unused_shares(state: PartitionState, quota_dir: int, except_lease: int = 0) -> QuotaUsage:
    """Return the bytes and files that the leases may still add, without the lease with the ID `except_lease`."""
    unused = QuotaUsage()
    for number, lease in leases_in(state, quota_dir).items():
        if number != except_lease:
            unused.bytes += lease.bytes - lease.used_bytes
            unused.files += lease.files - lease.used_files
    return unused


def unpromised_bytes(state: PartitionState, directory: QuotaDirectory | None, except_lease: int = 0) -> int:
    """Return the bytes that are neither used nor promised, or MAX_INT64 if no limit applies.

    The limits of both the file system and `directory` apply. The share of `except_lease` counts as not promised.
    """
    free = MAX_INT64
    for quota_dir, usage in _quotas_of(state, directory).items():
        if usage.max_bytes:
            promised = unused_shares(state, quota_dir, except_lease).bytes + reserved_bytes(state, quota_dir)
            free = min(free, usage.max_bytes - usage.bytes - promised)
    return free


def unpromised_files(state: PartitionState, directory: QuotaDirectory | None, except_lease: int = 0) -> int:
    """Return the same as `unpromised_bytes`, for the number of files."""
    free = MAX_INT64
    for quota_dir, usage in _quotas_of(state, directory).items():
        if usage.max_files:
            free = min(free, usage.max_files - usage.files - unused_shares(state, quota_dir, except_lease).files)
    return free


def _quotas_of(state: PartitionState, directory: QuotaDirectory | None) -> dict[int, QuotaUsage]:
    """Return the quotas that apply within a quota directory, or outside all of them if it is None."""
    quotas = {WHOLE_FILESYSTEM: state.usage}
    if directory is not None:
        quotas[directory.ino] = directory.usage
    return quotas
