"""Assign the names in the root directory to partitions. `fs.metadata.ops.referrals` explains the protocol.

All functions may be interrupted and repeated. They raise CurveError if a partition that they need is unavailable.

Partition 0 holds the root directory. If a quota directory lives in another partition, its entry in the root is a
*referral* to that partition. The high bits of an inode number (`ino >> INO_BITS`) are the number of its partition.

No command changes two partitions, so a name is assigned in two steps: partition 0 adds the referral, and then the other
partition accepts the name. It is released in the opposite order, so that a quota directory never lacks its referral.
Each referral has a *ticket*, a serial number. A partition refuses to accept a ticket that may have been revoked, with
ESTALE, so that a delayed command cannot bring back a name whose referral is gone.
"""

import errno

from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.protocol.model import INO_BITS, ROOT_INO, DirEntry
from curve_storage.fs.protocol.requests.directories import GetEntry
from curve_storage.fs.protocol.requests.referrals import (
    AcceptName,
    AddReferral,
    ListReferrals,
    RemoveReferral,
    RevokeName,
)


async def assign_name(metadata: MetadataClient, name: bytes, ino: int) -> bool:
    """Let the partition of `ino` add a name to the root directory. Return False if another partition uses the name.

    The caller then creates the entry with a command of its own. If that fails with EREMOTE, the assignment has been
    released in between, and the caller must repeat both steps.
    """
    partition = ino >> INO_BITS
    if partition == 0:
        return await _assign_to_partition_zero(metadata, name)
    while True:
        # AddReferral returns the name's existing entry if there is one, and else the new referral.
        entry = (await metadata.execute(ROOT_INO, AddReferral(name, partition, _now(metadata)))).entry
        if entry is None or not _is_referral(entry):
            # An ordinary entry of partition 0 has the name.
            return False
        leads_here = entry.ino >> INO_BITS == partition
        if leads_here and await _accept(metadata, ino, name, entry):
            return True
        # The referral leads elsewhere or was revoked, so try to remove it and start again.
        is_released = await release_name(metadata, name)
        if not is_released:
            # A quota directory has the name, in the partition to which the referral leads. If that is the caller's
            # partition, the name is already assigned as requested.
            return leads_here


async def _assign_to_partition_zero(metadata: MetadataClient, name: bytes) -> bool:
    """Partition 0 needs no referral to itself, but only that the name has none to another partition."""
    while True:
        entry = (await metadata.query(ROOT_INO, GetEntry(ROOT_INO, name))).entry
        if entry is None or not _is_referral(entry):
            return True
        if not await release_name(metadata, name):
            return False


def _is_referral(entry: DirEntry) -> bool:
    return entry.ino >> INO_BITS != 0


async def _accept(metadata: MetadataClient, ino: int, name: bytes, referral: DirEntry) -> bool:
    """Make the partition of `ino` accept a name, and return False if the referral may have been revoked."""
    reply = await metadata.execute(ino, AcceptName(name, referral.ticket), expected=(errno.ESTALE,))
    return not reply.errno


async def release_name(metadata: MetadataClient, name: bytes) -> bool:
    """Remove the root directory's referral for a name, which says which partition has that quota directory.

    Returns False if the referral stays because the quota directory still exists. A name without a referral is ignored.
    """
    entry = (await metadata.query(ROOT_INO, GetEntry(ROOT_INO, name))).entry
    if entry is not None and _is_referral(entry):
        if (await metadata.execute(entry.ino, RevokeName(name, entry.ticket), expected=(errno.EEXIST,))).errno:
            return False
        await metadata.execute(ROOT_INO, RemoveReferral(name, entry.ticket, _now(metadata)))
    return True


async def list_names(metadata: MetadataClient, partition_ino: int) -> set[bytes]:
    """Return the names in the root directory that are assigned to the partition of `partition_ino`."""
    found: list[tuple[bytes, DirEntry]] = []
    query = ListReferrals(partition_ino >> INO_BITS)
    while page := (await metadata.query(ROOT_INO, query)).referrals:
        found += page
        _, last_entry = page[-1]
        query.after = last_entry.position
    return {name for name, _ in found}


def _now(metadata: MetadataClient) -> int:
    return int(metadata.clock.wall() * 1e9)
