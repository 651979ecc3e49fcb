"""Quota that a mount sets aside for writes that it has acknowledged but not yet committed.

A mount has at most one reservation in each quota directory. Other commands cannot use the reserved bytes, so the later
commit is not refused for space. A command that would fit without the reservations waits and recalls them: their mounts
commit what they have staged and release the rest. ENOSPC therefore always means that the quota really is exhausted.

A reservation expires LEASE_TTL seconds after its last renewal, and a recalled one cannot be renewed.

A write is *staged* while it is only on the node's disk. The mount *commits* it by uploading the data and adding it to
the file's metadata.
"""

from typing import Final

from curve_storage.fs.metadata import promises
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.metadata.state import Reservation
from curve_storage.fs.protocol.model import MAX_INT64
from curve_storage.fs.protocol.requests.base import Reply
from curve_storage.fs.protocol.requests.reservations import RecallReservations, ReserveQuota, ReserveReply
from curve_storage.units import MiB

MAX_SPARE_BYTES: Final = 64 * MiB
"""The most bytes that a reservation is granted beyond what the mount has asked for."""
MAX_RESERVATIONS: Final = 1024
"""The maximum number of quota reservations in one partition. Mounts that get none write synchronously."""


def reserve(partition: Partition, session: int, request: ReserveQuota) -> ReserveReply:
    """Set quota aside for a mount's uncommitted writes in a quota directory, and reply with the reserved bytes.

    This replaces the mount's previous reservation there.

    `request.staged` is what the mount's staged writes need, and `request.wanted` is what it asks for in addition. A
    request in which both are 0 releases the reservation.
    """
    reservations = partition.state.reservations
    old = promises.find_reservation(partition.state, session, request.quota_dir)
    # A recalled reservation only shrinks. It covers the staged writes until the mount has committed them.
    if old is not None and old.recalled and request.staged:
        old.bytes = min(old.bytes, request.staged)
        return ReserveReply(reserved_bytes=old.bytes, recalled=True)
    if old is not None:
        reservations.remove(old)
        if old.recalled:
            return ReserveReply(recalled=True)
    free = _reservable_bytes(partition, request.quota_dir)
    needed = request.staged + request.wanted
    # No quota applies, so nothing has to be recorded.
    if free == MAX_INT64:
        return ReserveReply(reserved_bytes=MAX_INT64)
    if request.wanted and needed <= free and len(reservations) < MAX_RESERVATIONS:
        # Grant some spare bytes, so that the mount does not have to ask for every write.
        granted = needed + min(MAX_SPARE_BYTES, (free - needed) // 4)
    else:
        # Cover only the writes that are already staged, as far as the free quota or the old reservation allows.
        granted = min(request.staged, max(free, 0 if old is None else old.bytes))
    if granted:
        reservations.append(Reservation(session, request.quota_dir, granted, partition.state.clock))
    return ReserveReply(reserved_bytes=granted)


def _reservable_bytes(partition: Partition, ino: int) -> int:
    """Return the bytes that can still be reserved in the quota directory `ino`, or MAX_INT64 if no limit applies."""
    quota_dir = partition.get_quota_dir(ino)
    # Nothing can be reserved in a quota directory that is deleted, is in the trash or may not grow.
    if ino and (quota_dir is None or quota_dir.in_trash or partition.has_too_much_deleted(quota_dir)):
        return 0
    return promises.unpromised_bytes(partition.state, quota_dir)


def recall(partition: Partition, request: RecallReservations) -> Reply:
    """Ask the holders of a quota directory's reservations to release them. They find out at their next renewal."""
    for reservation in promises.reservations_in(partition.state, request.quota_dir):
        reservation.recalled = True
    return Reply()


def release_all(partition: Partition, session: int) -> None:
    """Remove the reservations of a session that has ended."""
    partition.state.reservations = [each for each in partition.state.reservations if each.session != session]
