"""Capture and release the part of a snapshot that lies in one partition. `fs.snapshots.capture` drives the steps.

A *capture* is the time during which a snapshot is being taken. The snapshot's metadata is stored as *pages*, each a
list of inodes, names and slices. Its file data is not copied: each page holds references to the slices (see `sharing`).

A *slice* is the record of one written range of a file, and an *inline* one contains its data. A *write lease* lets a
mount make changes that the metaservers do not have yet. The steps of a capture are:

1. `begin` stops granting write leases. From now on, the slices that the source's files remove are kept (see
   `captured_slices`).
2. `quiesce` fails until the existing leases have ended, so that the snapshot lacks no change. If the snapshot spans
   partitions, it also *freezes* each of them, which delays all changes, so that their views show the same instant.
3. The client opens a point-in-time view of the metadata, and `resume` lets the writers continue.
4. `add_page` stores what the client reads from that view.
5. `end` releases the slices that were kept since step 1. Those that the snapshot needs now have references from pages.

The ban on leases and the freeze expire by themselves, so that a client that crashes cannot block the mounts. The client
therefore checks that each view was opened in time, and otherwise starts a new snapshot.

`end` also serves to *drop* a deleted or abandoned snapshot, which removes its pages.
"""

import errno
from collections.abc import Iterator
from typing import Final

import msgspec

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import captured_slices, sharing, slices
from curve_storage.fs.metadata.partition import LeaseConflictError, Partition, fail
from curve_storage.fs.metadata.state import Capture, InodeLease
from curve_storage.fs.protocol.model import CHUNK_SIZE, ROOT_INO, Slice
from curve_storage.fs.protocol.requests.base import Reply, encode
from curve_storage.fs.protocol.requests.leases import LEASE_TTL
from curve_storage.fs.protocol.requests.snapshots import (
    AddSnapshotPage,
    BeginCapture,
    EndCapture,
    GetSnapshotPage,
    QuiesceWriters,
    ResumeWriters,
    SnapshotPageReply,
)
from curve_storage.fs.protocol.snapshots import InlineReference, StoredItem, TreeSlice

MAX_FREEZE_MS: Final = 2000
"""The longest time for which a snapshot of several partitions delays changes."""
_MAX_LEASE_BAN_MS: Final = int(2 * LEASE_TTL * 1000)
"""The longest time for which a capture keeps mounts from getting write leases, in case it never resumes them."""
_REFERENCES_PER_STEP: Final = 256
_DROPPED_TTL_MS: Final = 24 * 3600 * 1000
"""How long the capture of a dropped snapshot is refused; see `end`.

A delayed `begin` can succeed only while its sender's session is open, and the maintenance worker ends an abandoned
session much earlier than this.
"""
_DROPPED_PER_STEP: Final = 8


class Page(msgspec.Struct, array_like=True):
    """One stored part of a snapshot's metadata, and the quota directory that is charged for it."""

    quota_dir: int
    items: list[StoredItem]


decode: Final = msgspec.msgpack.Decoder(Page).decode


def begin(partition: Partition, request: BeginCapture) -> Reply:
    """Start to capture a snapshot: keep the slices that its source files remove, and grant no leases on them."""
    if partition.get(keys.key(keys.DROPPED_SNAPSHOT, request.id)) is not None:
        fail(errno.ESTALE)
    state = partition.state
    # Until this is set, the removal of a slice does not look for references from snapshots.
    state.has_shared = True
    state.captures[request.id] = Capture(request.quota_dir, no_leases_until=state.clock + _MAX_LEASE_BAN_MS)
    return Reply()


def quiesce(partition: Partition, request: QuiesceWriters) -> Reply:
    """Check that no mount holds a write lease in a snapshot's source and, on request, briefly block all changes.

    Raises LeaseConflictError while such a lease exists.
    """
    capture = _get_capture(partition, request.id)
    partition.require_no_leases(capture.quota_dir)
    if request.freeze:
        capture.frozen_until = partition.state.clock + MAX_FREEZE_MS
    return Reply()


def resume(partition: Partition, request: ResumeWriters) -> Reply:
    """Allow the write leases and file changes again that were blocked while a snapshot was being taken."""
    capture = _get_capture(partition, request.id)
    capture.no_leases_until = capture.frozen_until = 0
    return Reply()


def check_not_frozen(partition: Partition) -> None:
    """Raise LeaseConflictError while the partition is frozen, so that the mount retries its change shortly."""
    if any(partition.state.clock < each.frozen_until for each in partition.state.captures.values()):
        # The lease ID 0 reports a conflict with the quota reservations of a directory, after which mounts of all
        # versions wait and retry. They also recall those reservations, but none exist for ROOT_INO.
        raise LeaseConflictError(0, InodeLease(0, 0), ROOT_INO)


def add_page(partition: Partition, request: AddSnapshotPage) -> Reply:
    """Store one page of a snapshot's metadata, and add a reference to each slice in it, so that its data is kept."""
    _get_capture(partition, request.id)
    key = keys.key(keys.SNAPSHOT_PAGE, request.id, request.page)
    if partition.get(key) is not None:
        fail(errno.EEXIST)
    partition.put(key, page := encode(Page(request.quota_dir, request.items)))
    partition.space_change(request.quota_dir).snapshot_metadata += len(page)
    for reference, file_slice in references(request.items):
        sharing.hold(partition, request.quota_dir, reference, file_slice)
    return Reply()


def end(partition: Partition, request: EndCapture) -> Reply:
    """End the capture of a snapshot, and release one batch of the slices that were kept while it was being taken.

    With `drop`, the snapshot's stored pages are then removed too. Replies with EINPROGRESS if there may be more to do.
    """
    partition.state.captures.pop(request.id, None)
    # Each call does a bounded amount of work: a batch of kept slices or, once none are left, one page.
    if captured_slices.release(partition, request.id, _REFERENCES_PER_STEP):
        return Reply(errno.EINPROGRESS)
    if not request.drop:
        return Reply()
    # Partition 0 lists the snapshots, and counts one as abandoned when the session of the client that was taking it has
    # ended there. That session may still be open here, and its delayed `begin` would start a capture that nobody ends.
    _mark_dropped(partition, request.id)
    return Reply(errno.EINPROGRESS if _remove_one_page(partition, request.id) else 0)


def _remove_one_page(partition: Partition, snapshot_id: int) -> bool:
    """Remove a page of a snapshot with its references to slices. Return False if there was none."""
    found = partition.scan_prefix(keys.key(keys.SNAPSHOT_PAGE, snapshot_id), 1)
    for key, value in found:
        page = decode(value)
        for reference, _ in references(page.items):
            sharing.release(partition, reference)
        partition.space_change(page.quota_dir).snapshot_metadata -= len(value)
        partition.delete(key)
    return bool(found)


def _mark_dropped(partition: Partition, snapshot_id: int) -> None:
    """Record that a snapshot has been dropped, and remove some expired records of other snapshots."""
    key = keys.key(keys.DROPPED_SNAPSHOT, snapshot_id)
    now = partition.state.clock
    # IDs are random, so the records that follow this one are a sample of all.
    for other, value in partition.scan(key, keys.prefix_end(keys.DROPPED_SNAPSHOT), _DROPPED_PER_STEP):
        if now - int.from_bytes(value) > _DROPPED_TTL_MS:
            partition.delete(other)
    partition.put(key, now.to_bytes(8))


def references(items: list[StoredItem]) -> Iterator[tuple[bytes, Slice]]:
    """Yield each slice that a snapshot page refers to, without inline data, with the key of its reference counts."""
    for item in items:
        if isinstance(item, InlineReference):
            yield sharing.key_of_inline(item), Slice(item.offset, item.length)
        elif isinstance(item, TreeSlice) and item.file_slice.objects is not None:
            yield sharing.key_of(item.ino, item.file_slice.objects), item.file_slice


def get_page(partition: Partition, query: GetSnapshotPage) -> SnapshotPageReply:
    """Return the items of a page with their inline data. Fails with ESTALE if the page does not exist."""
    page = decode(partition.get(keys.key(keys.SNAPSHOT_PAGE, query.id, query.page)) or fail(errno.ESTALE))
    items = [_resolve(partition, item) if isinstance(item, InlineReference) else item for item in page.items]
    return SnapshotPageReply(items=encode(items))


def _resolve(partition: Partition, reference: InlineReference) -> TreeSlice:
    """Return the inline slice that a page refers to, with its data. Fails with EIO if that is lost.

    A page stores only the slice's place and digest. The data is in the file, or in the record that counts the slice's
    references.
    """
    ino = reference.ino
    seq = reference.seq
    file_slice = (sharing.find(partition, sharing.key_of_inline(reference)) or fail(errno.EIO)).file_slice
    # The data moves to the record only when the file removes the slice.
    if not file_slice.data:
        key = keys.key(keys.SLICE, ino, reference.offset // CHUNK_SIZE, seq)
        file_slice = slices.decode_slice(partition.get(key) or fail(errno.EIO))
    if InlineReference.to(ino, seq, file_slice).digest != reference.digest:
        fail(errno.EIO)
    return TreeSlice(reference.index, ino, file_slice)


def _get_capture(partition: Partition, snapshot_id: int) -> Capture:
    return partition.state.captures.get(snapshot_id) or fail(errno.ESTALE)
