"""Requests that take, list and delete snapshots. They need an administrator's token. See `fs.snapshots`.

A snapshot stores the inodes, names and slices of its source in *pages*. Its *capture* is the time during which it is
being taken. It has a name only while it is complete, and is *unnamed* before that and after its deletion.

A client takes a snapshot with these requests (see `fs.snapshots.capture`):

    BeginSnapshot     Partition 0 records the unnamed snapshot.
    BeginCapture      Each partition keeps the slices that are removed from the source, and grants no leases there.
    QuiesceWriters    The mounts send their local changes and give up their write leases.
                      The client then opens a *view*, an unchanging image of each partition.
    ResumeWriters     The mounts continue.
    AddSnapshotPage   The client stores what it reads with `ReadView`, one page at a time.
    EndCapture        The partitions stop keeping removed slices.
    CommitSnapshot    Partition 0 gives the snapshot its name.

In `traits`, `when_full` says whether a command runs or waits while the metaserver's disk is full. Commands with
`maintenance_traits` belong to a *session*, the record that a partition keeps for the client. No cache of a mount keeps
the reply to any of the queries.
"""

from typing import Annotated

from msgspec import Meta

from curve_storage.fs.protocol.model import Number, QuotaDirectory
from curve_storage.fs.protocol.requests.base import MAX_PAGE_ITEMS, BaseCommand, BaseQuery, Reply
from curve_storage.fs.protocol.requests.traits import (
    QueryTraits,
    WhenFull,
    administrator_traits,
    maintenance_traits,
)
from curve_storage.fs.protocol.snapshots import Snapshot, StoredItem


class SnapshotReply(Reply):
    """A snapshot, or None if it does not exist."""

    snapshot: Snapshot | None = None


class SnapshotsReply(Reply):
    """One page of snapshots, and the value of `after` for the next one. An empty page marks the end."""

    snapshots: list[Snapshot] = []
    next_after: bytes = b""


class SnapshotPageReply(Reply):
    """The encoded items of one page of a snapshot."""

    items: bytes = b""


class SnapshotSpaceReply(Reply):
    """The figures, in bytes, from which a client decides whether a quota directory may get another snapshot.

    Snapshots *hold* the data that the files have overwritten or deleted since. A directory's *tenant* is the namespace
    of its PVC. The snapshot is refused if the first cost below reaches its limit, or another exceeds its own. A limit
    of None is not checked. `fs.snapshots.admission` applies this rule, and a more lenient one for backups.

        Limit on                               Cost                    Limit
        the directory's snapshots              `held` + `inherited`    a multiple of the quota of `directory`, if any
        those of the tenant's deleted ones     `held_by_deleted`       `deleted_limit`
        the object store                       `held` + growth         `store_room`

    The second limit exists because deleting and recreating a PVC resets `held`, although its snapshots remain.

    The growth is the smaller of `held` and `unshared`: another snapshot is expected to hold as much again, but can add
    only data that no snapshot has yet. With 10 GiB held and 4 GiB unshared, the store must have room for 14 GiB.

    Attributes:
        held: What the directory's snapshots hold, including their own metadata.
        unshared: The data of its files that no snapshot or clone refers to yet.
        held_by_deleted: What the snapshots of the tenant's deleted directories in this partition hold.
        deleted_limit: The sum of the first limit over the tenant's existing directories in this partition. It is None
            if this directory has no quota. It is also None if this directory's limit alone covers `held_by_deleted`,
            because the check would pass, and computing the sum reads every quota directory.
        store_room: What the store accepts after it has grown and all recoverable space has been freed, if known.
        inherited: What a clone is charged for the snapshots of its deleted source, which makes no more requests that a
            limit could refuse. If they keep 10 GiB and the clone's files still use 7 GiB of that, its quota covers
            those, and this is 3 GiB. Only one clone of each source is charged, so that the data counts once.
    """

    directory: QuotaDirectory | None = None
    held: int = 0
    unshared: int = 0
    held_by_deleted: int = 0
    deleted_limit: int | None = None
    store_room: int | None = None
    inherited: int = 0


class ViewReply(Reply):
    """Keys and values from a point-in-time view of a partition, and the last Raft log index that it includes."""

    pairs: list[tuple[bytes, bytes]] = []
    has_more: bool = False
    applied: int = 0


class DeleteSnapshot(BaseCommand[Reply], tag=100):
    """Delete a snapshot. The ID keeps a delayed duplicate from deleting a newer one of that name."""

    name: str
    id: Number

    traits = administrator_traits(when_full=WhenFull.RUN)


class BeginSnapshot(BaseCommand[Reply], tag=101):
    """Record, in partition 0, an unnamed snapshot that the session is about to take."""

    snapshot: Snapshot

    traits = maintenance_traits(when_full=WhenFull.WAIT)


class CommitSnapshot(BaseCommand[SnapshotReply], tag=102):
    """Give a complete snapshot its name. If the name is taken, the reply has the other snapshot."""

    snapshot: Snapshot

    traits = maintenance_traits(when_full=WhenFull.RUN)


class PinSnapshot(BaseCommand[SnapshotReply], tag=103):
    """Keep a snapshot until the session unpins it or ends, even if it is deleted."""

    name: str

    traits = maintenance_traits(when_full=WhenFull.RUN)


class UnpinSnapshot(BaseCommand[Reply], tag=104):
    """Stop keeping a snapshot for this session: undo one `PinSnapshot`, or abandon an unfinished snapshot."""

    name: str
    id: Number

    traits = maintenance_traits(when_full=WhenFull.RUN)


class ForgetSnapshot(BaseCommand[Reply], tag=105):
    """Remove the record of an abandoned snapshot, after all partitions have dropped it."""

    id: Number

    traits = maintenance_traits(when_full=WhenFull.RUN)


class BeginCapture(BaseCommand[Reply], tag=106):
    """Prepare a partition for a snapshot of a quota directory or, with 0, of everything. See `state.Capture`."""

    id: Number
    quota_dir: Number

    traits = maintenance_traits(when_full=WhenFull.RUN)


class QuiesceWriters(BaseCommand[Reply], tag=107):
    """Wait until no mount holds a write lease in the files of which a snapshot is being taken.

    With `freeze`, all changes of files in the partition are then delayed until `ResumeWriters` or a short timeout. Only
    a snapshot of several partitions needs that, so that their separately opened views show the same instant.
    """

    id: Number
    freeze: bool = False

    traits = maintenance_traits(when_full=WhenFull.RUN)


class ResumeWriters(BaseCommand[Reply], tag=108):
    """Allow the write leases and file changes again that were blocked while a snapshot was being taken.

    The point-in-time view from which the snapshot is copied must not be opened after this.
    """

    id: Number

    traits = maintenance_traits(when_full=WhenFull.RUN)


class AddSnapshotPage(BaseCommand[Reply], tag=109):
    """Store one page of the metadata of a snapshot that is being taken.

    The items must come from a point-in-time view that was opened after `BeginCapture`. Fails with ESTALE if the capture
    has ended.
    """

    id: Number
    page: Number
    quota_dir: Number
    items: list[StoredItem]

    traits = maintenance_traits(when_full=WhenFull.WAIT)


class EndCapture(BaseCommand[Reply], tag=110):
    """Finish taking a snapshot in a partition or, with `drop`, also remove what the partition stores of it.

    Repeat the command while it returns EINPROGRESS.
    """

    id: Number
    drop: bool

    traits = maintenance_traits(when_full=WhenFull.RUN)


class GetSnapshot(BaseQuery[SnapshotReply], tag=115):
    """Return a snapshot by its name."""

    name: str

    traits = QueryTraits(privileged=True, local_copy=False, read_cache=False, kernel_caches=False)


class ListSnapshots(BaseQuery[SnapshotsReply], tag=116):
    """Return one page of the named snapshots, or of the unnamed ones."""

    after: bytes = b""
    unnamed: bool = False

    traits = QueryTraits(privileged=True, local_copy=False, read_cache=False, kernel_caches=False)


class GetSnapshotPage(BaseQuery[SnapshotPageReply], tag=117):
    """Return one page of a snapshot. Fails with ESTALE if it does not exist."""

    id: Number
    page: Number

    traits = QueryTraits(privileged=True, local_copy=False, read_cache=False, kernel_caches=False)


class GetSnapshotSpace(BaseQuery[SnapshotSpaceReply], tag=120):
    """Return the figures that decide whether a quota directory may get another snapshot. Fails with ENOENT."""

    quota_dir: Number

    traits = QueryTraits(privileged=True, local_copy=False, read_cache=False, kernel_caches=False)


class ReadView(BaseQuery[ViewReply], tag=119):
    """Return the first keys and values within sorted key ranges, from a point-in-time view of the partition.

    `view` is an ID that the client chooses. Metadata exports use the same views, so one is closed with their request,
    `ExportPage(view, after=None)`. Fails with ESTALE if the view does not exist and `create` is not set, and with EBUSY
    if too many views are open.
    """

    view: Number
    ranges: Annotated[list[tuple[bytes, bytes]], Meta(max_length=MAX_PAGE_ITEMS)]
    create: bool = False

    traits = QueryTraits(privileged=True, local_copy=False, read_cache=False, kernel_caches=False)
