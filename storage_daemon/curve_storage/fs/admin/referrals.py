"""Assign the names in the root directory to partitions. `fs.metadata.ops.referrals` explains the protocol.

All functions may be interrupted and repeated. They raise CurveError if a partition that they need is unavailable.

Partition 0 holds the root directory. If a quota directory lives in another partition, its entry in the root is a
*referral* to that partition. The high bits of an inode number (`ino >> INO_BITS`) are the number of its partition.

No command changes two partitions, so a name is assigned in two steps: partition 0 adds the referral, and then the other
partition accepts the name. It is released in the opposite order, so that a quota directory never lacks its referral.
Each referral has a *ticket*, a serial number. A partition refuses to accept a ticket that may have been revoked, with
ESTALE, so that a delayed command cannot bring back a name whose referral is gone.
"""

from __future__ import annotations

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
    wanted = ino >> INO_BITS
    while True:
        # Get the name's entry in the root. AddReferral returns the existing entry if there is one, and else the new
        # referral. Partition 0 needs no referral to itself, so it only looks the name up.
        if wanted:
            entry = (await metadata.execute(ROOT_INO, AddReferral(name, wanted, _now(metadata)))).entry
        else:
            entry = (await metadata.query(ROOT_INO, GetEntry(ROOT_INO, name))).entry
        assigned = 0 if entry is None else entry.ino >> INO_BITS
        if entry is None or assigned == 0:
            # There is no referral, which is all that partition 0 needs. Another partition gets here only if the name is
            # taken by an ordinary entry of partition 0.
            return wanted == 0
        accept = AcceptName(name, entry.ticket)
        if assigned == wanted and not (await metadata.execute(ino, accept, expected=(errno.ESTALE,))).errno:
            return True
        # The referral leads elsewhere or was revoked. Remove it and start again, unless a directory uses the name.
        if not await release_name(metadata, name):
            # A quota directory has the name. That is success only if it is in the wanted partition.
            return assigned == wanted


async def release_name(metadata: MetadataClient, name: bytes) -> bool:
    """Remove the root directory's referral for a name, which says which partition has that quota directory.

    Returns False if the referral stays because the quota directory still exists. A name without a referral is ignored.
    """
    entry = (await metadata.query(ROOT_INO, GetEntry(ROOT_INO, name))).entry
    if entry is not None and entry.ino >> INO_BITS:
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
