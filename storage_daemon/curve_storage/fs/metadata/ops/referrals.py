"""Referrals: entries of the root directory that say which other partition is responsible for a name.

Partition 0 holds the root directory. Every other partition has an invisible root of its own, with the same inode
number, which contains only its quota directories. A quota directory is therefore created, deleted and restored by one
command in one partition. A client that meets a referral looks the name up again in that partition.

A referral is an ordinary entry whose inode number is that of the root, with the other partition's number in its high
bits. Its *ticket* is derived from the entry's position in listings, and is higher than that of every earlier referral.
An index lists the referrals by partition and position, so that they can be counted and listed without reading the root.

A partition may use a name only between `AcceptName` and `RevokeName`. The referral is added before the first and
removed after the second, and a revoked ticket is never accepted again. Wherever a client crashes, and however late its
commands arrive, every quota directory has a referral and no name exists twice. A referral without a quota directory
is invisible, and anyone may remove it.

A client gives a name to a quota directory in another partition, and later frees it, in this order:

1. `add`, in partition 0, creates the referral and its ticket.
2. `accept`, in the other partition, records the ticket. The quota directory can now be created there.
3. `revoke`, in the other partition, withdraws the name once no directory has it.
4. `remove`, in partition 0, deletes the referral.
"""

import errno

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import directories
from curve_storage.fs.metadata.partition import Partition, decode_quota_dir, fail
from curve_storage.fs.protocol.model import INO_BITS, ROOT_INO, DirEntry, Inode
from curve_storage.fs.protocol.requests.base import MAX_PAGE_ITEMS, Reply
from curve_storage.fs.protocol.requests.referrals import (
    AcceptName,
    AddReferral,
    ListReferrals,
    ReferralsReply,
    RemoveReferral,
    RevokeName,
)


def find(partition: Partition, name: bytes) -> int:
    """Return an inode number of the partition to which a name in the root is referred, or 0 if it is not referred."""
    entry = directories.find_entry(partition, ROOT_INO, name)
    return entry.ino if entry is not None and partition.is_referral(entry.ino) else 0


def choose_partition(partition: Partition, candidates: list[int]) -> int:
    """Return the first of these partition numbers that has the fewest quota directories, or 0 if none is given.

    This runs in partition 0, which counts its own quota directories directly, and the others by their referrals.
    """

    def count(number: int) -> int:
        if number:
            return len(partition.scan_prefix(keys.key(keys.REFERRAL, number)))
        return sum(not decode_quota_dir(value).in_trash for _, value in partition.scan_prefix(keys.QUOTA_DIR))

    return candidates[0] if len(candidates) == 1 else min(candidates, key=count, default=0)


def add(partition: Partition, request: AddReferral) -> DirEntry:
    """Add a root entry that refers a name to another partition, unless the name exists. Return the name's entry."""
    if partition.number or not request.partition:
        fail(errno.EINVAL)
    root = partition.inode(ROOT_INO)
    if (entry := directories.find_entry(partition, ROOT_INO, request.name)) is None:
        entry = directories.store_entry(partition, root, request.name, request.partition << INO_BITS | ROOT_INO)
        partition.put(_index_key(entry), request.name)
        _count_subdirectory(partition, root, 1, request.time)
    return entry


def accept(partition: Partition, request: AcceptName) -> Reply:
    """Record that partition 0 refers a name in the root to this partition, which may then give it to a directory."""
    # A ticket that is no higher than the accepted one is a duplicate, and changes nothing.
    if request.ticket > _accepted_ticket(partition, request.name):
        # Only the highest revoked ticket of all names is remembered, so this can refuse a valid ticket too. The client
        # then removes its referral and starts again with a new one.
        if request.ticket <= partition.state.last_revoked_ticket:
            fail(errno.ESTALE)
        partition.put(keys.ACCEPTED_NAME + request.name, request.ticket.to_bytes(8))
    return Reply()


def revoke(partition: Partition, request: RevokeName) -> Reply:
    """Give up this partition's right to an unused name in the root, so that partition 0 can remove its referral."""
    if directories.find_entry(partition, ROOT_INO, request.name) is not None:
        fail(errno.EEXIST)
    # A delayed duplicate may revoke a newer ticket. That only makes its owner start again.
    partition.delete(keys.ACCEPTED_NAME + request.name)
    partition.state.last_revoked_ticket = max(partition.state.last_revoked_ticket, request.ticket)
    return Reply()


def remove(partition: Partition, request: RemoveReferral) -> Reply:
    """Remove the root entry that refers a name to another partition, if its ticket (serial number) still matches."""
    entry = directories.find_entry(partition, ROOT_INO, request.name)
    if entry is not None and partition.is_referral(entry.ino) and entry.ticket == request.ticket:
        root = partition.inode(ROOT_INO)
        directories.delete_entry(partition, root, request.name, entry)
        partition.delete(_index_key(entry))
        _count_subdirectory(partition, root, -1, request.time)
    return Reply()


def list_page(partition: Partition, query: ListReferrals) -> ReferralsReply:
    """Return one page of the root directory's entries that refer to a given other partition."""
    start = keys.key(keys.REFERRAL, query.partition, query.after + 1)
    end = keys.key(keys.REFERRAL, query.partition + 1)
    ino = query.partition << INO_BITS | ROOT_INO
    found = partition.scan(start, end, MAX_PAGE_ITEMS)
    return ReferralsReply(referrals=[(name, DirEntry(ino, keys.position_of(key))) for key, name in found])


def _accepted_ticket(partition: Partition, name: bytes) -> int:
    return int.from_bytes(partition.get(keys.ACCEPTED_NAME + name) or b"")


def _index_key(entry: DirEntry) -> bytes:
    return keys.key(keys.REFERRAL, entry.ino >> INO_BITS, entry.position)


def _count_subdirectory(partition: Partition, root: Inode, delta: int, time: int) -> None:
    """Count a referral in the root as the subdirectory that it stands for, or remove it if `delta` is -1."""
    root.entries += delta
    root.links += delta
    root.mtime = time
    partition.mark_changed(root, time)
