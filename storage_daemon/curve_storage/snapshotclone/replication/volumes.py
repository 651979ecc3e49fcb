"""Read and change the volumes and snapshots of a replication at this site. Every operation can be repeated.

A *point* is a group of snapshots, one for each volume at the same instant. Newer points have greater IDs. A *member* is
a volume's entry in the replication's record. It is *active* until it `has_left`, and its UID identifies it at both
sites.

The MDS records what each volume is attached to as the volume's *holder*. A standby's volumes are *held* by the
replication, so no node can use them. Their holder also says what they contain, and to *mark* a volume is to change it:

    Empty       Only zeros.
    AtPoint     Exactly the data of a point.
    Receiving   The other site's changes up to some offset.
    Reverting   Anything, while it is being returned to a point.

A volume is marked before it is written to. The MDS changes a holder only for a request that names the previous one, and
fences that one's writes. The mark thus stays true even if an instance of this service that has lost its leadership is
still running. `confirm_leadership` before a request stops such an instance, because the MDS does not check who leads.
"""

from __future__ import annotations

import asyncio
import secrets
from collections import defaultdict
from collections.abc import AsyncIterator, Collection, Iterable, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import dataclass

import msgspec
from msgspec.structs import replace

from curve_storage.block.client.snapshot_reader import SnapshotReader
from curve_storage.block.client.volume import BlockVolume
from curve_storage.errors import FailedPrecondition, NotFound, Unavailable
from curve_storage.model.holder import ReplicationHolder
from curve_storage.model.standby import POINT_LABEL
from curve_storage.model.standby_content import AtPoint, PointId, Receiving, StandbyContent
from curve_storage.proto import mds_pb2, snapshots_pb2
from curve_storage.proto.mds_pb2 import Volume, VolumeRef
from curve_storage.proto.snapshots_pb2 import Snapshot
from curve_storage.rpc import holder_messages
from curve_storage.snapshotclone.replication import records
from curve_storage.snapshotclone.replication.labels import label_of
from curve_storage.snapshotclone.replication.records import VOLUME_LABEL, Member, Record
from curve_storage.snapshotclone.steps.context import IO_TIMEOUT_SECONDS, TermContext
from curve_storage.snapshotclone.steps.volume_steps import get_restore_time

SITE_LABEL = "snapshotclone.replication-site"
"""The label of the snapshots that a replication deletes itself. Its value is the ID of the site."""
DIVERGED_LABEL = "snapshotclone.diverged"
"""The label of *diverged* snapshots, which keep the writes that a forced change of role has given up."""


class PointLabel(msgspec.Struct, frozen=True):
    """The label that marks snapshots as one recovery point.

    `volumes` has the UID of each volume and its *key*, which is the name that the user gave it, by local volume ID.
    """

    id: PointId
    taken_ms: int
    volumes: dict[int, tuple[str, str]]


@dataclass(frozen=True)
class Point:
    """A recovery point at this site: the snapshots of the replicated volumes at one instant, by volume UID."""

    label: PointLabel
    snapshots: dict[str, Snapshot]

    def get_key(self, snapshot: Snapshot) -> str:
        """Return the key that the volume of one of the snapshots had when the point was taken."""
        _uid, key = self.label.volumes[snapshot.volume_id]
        return key


def make_receiving(offer: str, offset: int) -> Receiving:
    """Return a unique marker which says that a standby volume has received the changes of `offer` up to `offset`."""
    return Receiving(offer, offset, secrets.token_hex(4))


def is_in_use(volume: Volume) -> bool:
    """Return whether a node or a client other than the replication has the volume."""
    holder = holder_messages.decode(volume.holder)
    if isinstance(holder, ReplicationHolder):
        return False
    return bool(holder or volume.shared or volume.open_sessions)


class LocalVolumes:
    """The record, the volumes and the snapshots of one replication, as `observe` has last found them.

    Attributes:
        volumes: The members' volumes that are not deleted, by ID.
        points: The complete points.
        incomplete: At a standby, the newest point if snapshots of it are missing, for example with a lost volume.
        diverged: The diverged snapshots of the members' volumes.

    Args:
        restored_ms: The time of the last restore of the metadata, as it was when `record` was loaded.
    """

    def __init__(self, context: TermContext, record: Record, restored_ms: int) -> None:
        self.context = context
        self.record = record
        self.name = record.settings.name
        self.volumes: dict[int, Volume] = {}
        self.points: dict[PointId, Point] = {}
        self.incomplete: Point | None = None
        self.diverged: list[Snapshot] = []
        self._snapshots: list[Snapshot] = []
        self._mds = context.mds
        self._restored_ms = restored_ms

    @property
    def all_points(self) -> dict[PointId, Point]:
        return self.points | ({self.incomplete.label.id: self.incomplete} if self.incomplete else {})

    # ---- The record

    async def save(self, record: Record) -> None:
        """Store the record. A cancellation waits for the outcome, so that `record` never differs from etcd."""

        async def commit() -> None:
            await self.context.table.write_state(records.PREFIX + self.name, record)
            self.record = record

        if record != self.record:
            saving = asyncio.create_task(commit())
            try:
                await asyncio.shield(saving)
            except asyncio.CancelledError:
                await asyncio.gather(saving, return_exceptions=True)
                raise

    async def observe(self) -> None:
        """Read the volumes and their snapshots from the MDS."""
        volumes = dict[int, Volume]()
        groups = defaultdict[str, list[Snapshot]](list)
        diverged: list[Snapshot] = []
        for member in self.record.members:
            reference = VolumeRef(id=member.volume_id)
            with suppress(NotFound):
                if not (volume := await self.context.get_volume(reference)).deleted_ms:
                    volumes[volume.id] = volume
                for each in (await self._mds.snapshots.List(snapshots_pb2.ListRequest(volume=reference))).snapshots:
                    if each.labels.get(SITE_LABEL) == self.record.settings.id:
                        groups[each.group].append(each)
                    elif DIVERGED_LABEL in each.labels:
                        diverged.append(each)
        points = [await self._read_point(group) for group in groups.values() if POINT_LABEL in group[0].labels]
        # After a restore of the metadata, the record may not match the volumes that were just read. The manager
        # rebuilds it and creates a new object of this class.
        if await get_restore_time(self.context) != self._restored_ms:
            raise Unavailable("the cluster's metadata was restored, and the replication is being loaded again")
        self.volumes = volumes
        self.diverged = diverged
        self.points = {each.label.id: each for each in points if len(each.snapshots) == len(each.label.volumes)}
        self.incomplete = self._find_incomplete(points) if self.record.settings.role == "standby" else None
        self._snapshots = [each for group in groups.values() for each in group]

    async def _read_point(self, group: Sequence[Snapshot]) -> Point:
        """Return the point that a group of snapshots belongs to, with those of its snapshots that still exist."""
        label = msgspec.json.decode(group[0].labels[POINT_LABEL], type=PointLabel)
        if len(group) < len(label.volumes):
            # The missing snapshots may belong to volumes that have left, which a record that was recovered from labels
            # no longer lists. Ask for the whole group before calling the point incomplete.
            group = (await self._mds.snapshots.List(snapshots_pb2.ListRequest(group=group[0].group))).snapshots
        uids = {volume_id: uid for volume_id, (uid, _key) in label.volumes.items()}
        return Point(label, {uids[each.volume_id]: each for each in group if each.volume_id in uids})

    def _find_incomplete(self, points: Sequence[Point]) -> Point | None:
        """Return the standby's newest point if snapshots of it are missing. `self.points` must be up to date."""
        found = {each.label.id: each for each in points}
        # If the service has stopped between receiving a point and taking its snapshots, only the marks reveal it.
        if (marked := self._find_marked_point()) and marked not in found:
            # Its time was not recorded, so it gets the last one that is known.
            last = self.record.last_point
            taken_ms = last.taken_ms if last else self.record.settings.created_ms
            found[marked] = Point(PointLabel(marked, taken_ms, volumes={}), snapshots={})
        newest = max(found, default=None)
        return found[newest] if newest and newest not in self.points else None

    def _find_marked_point(self) -> PointId | None:
        """Return the point with which all active volumes are marked, if there is one."""
        contents = {self.content(each) for each in self.record.active.values()}
        content = contents.pop() if len(contents) == 1 else None
        return content.point if isinstance(content, AtPoint) else None

    async def synchronize(self) -> None:
        """Copy the replication's record to its volumes' labels, and drop the former members that need no tracking.

        The labels let a restore of the metadata rebuild the record. A member that has left keeps its label while it is
        held, so that it is still released after such a restore. It stays in the record while it is held, has snapshots
        to delete or to report, or `is_retained`, which means that the status lists it until a user deletes it.
        """
        members = []
        with_snapshots = {each.volume_id for each in (*self._snapshots, *self.diverged)}
        for member in self.record.members:
            if (volume := self.volumes.get(member.volume_id)) is None:
                member = replace(member, has_left=True, is_retained=False)
            elif not member.has_left or self.is_held(member):
                await self._set_label(volume, label_of(self.record, member))
            # Remove the label only if it is still ours, because the volume may have joined another replication.
            elif self.record.settings.id in volume.labels.get(VOLUME_LABEL, ""):
                await self._set_label(volume, "")
            if not member.has_left:
                members.append(member)
            elif member.is_retained or self.is_held(member) or member.volume_id in with_snapshots:
                members.append(replace(member, description=""))
        await self.save(replace(self.record, members=tuple(members)))

    async def _set_label(self, volume: Volume, value: str) -> None:
        if volume.labels.get(VOLUME_LABEL, "") != value:
            await self.context.table.confirm_leadership()
            request = mds_pb2.UpdateVolumeRequest(volume=VolumeRef(id=volume.id), labels={VOLUME_LABEL: value})
            await self._mds.namespace.UpdateVolume(request)
            volume.labels[VOLUME_LABEL] = value

    # ---- Holding and writing

    def content(self, member: Member) -> StandbyContent | None:
        """Return what a standby volume contains, or None if the volume is not attached to this replication."""
        holder = holder_messages.decode(self.volumes.get(member.volume_id, Volume()).holder)
        return holder.content if isinstance(holder, ReplicationHolder) and holder.name == self.name else None

    def is_held(self, member: Member) -> bool:
        return self.content(member) is not None

    def encode_holder(self, content: StandbyContent | None) -> mds_pb2.Holder | None:
        """Return the holder of this replication's volumes that have this content, for a request to the MDS."""
        return None if content is None else holder_messages.encode(ReplicationHolder(self.name, content))

    def find_progress(self, member: Member, offer: str) -> int | None:
        """Return the offset up to which a volume has received a recovery point, or None if it is not receiving it."""
        content = self.content(member)
        return content.offset if isinstance(content, Receiving) and content.offer == offer else None

    async def mark(self, member: Member, content: StandbyContent) -> int:
        """Record what a standby volume contains, fence its earlier writers, and return the new epoch."""
        if not self.is_held(member):
            raise FailedPrecondition(
                "cannot write to the standby volume: somebody has released it, so it may have data of its own",
                where=self.volumes[member.volume_id].path,
                todo=f"Delete replication {self.name} at this site, which keeps the volumes, and create it again",
            )
        return await self.take_over(self.volumes[member.volume_id], content)

    async def take_over(self, volume: Volume, content: StandbyContent) -> int:
        """Attach a volume to this replication, provided that its holder is unchanged, and return the new epoch."""
        request = mds_pb2.AttachVolumeRequest(
            volume=VolumeRef(id=volume.id), holder=self.encode_holder(content), from_holder=volume.holder
        )
        await self.context.table.confirm_leadership()
        reply = await self._mds.namespace.AttachVolume(request)
        self.volumes[volume.id] = reply.volume
        return int(reply.epoch)

    @asynccontextmanager
    async def open_for_writing(self, member: Member, content: StandbyContent) -> AsyncIterator[BlockVolume]:
        """Fence a standby volume's earlier writers, record `content` as what it contains, and open it for writing."""
        epoch = await self.mark(member, content)
        # Write only if this instance still leads after marking. Any successor then begins later, sees the new holder,
        # and so knows that the volume has been written to.
        await self.context.table.confirm_leadership()
        volume = await BlockVolume.open(
            self.context.cluster, volume_id=member.volume_id, epoch=epoch, timeout=IO_TIMEOUT_SECONDS
        )
        try:
            yield volume
        finally:
            await volume.close(grace=0)

    async def release(self, members: Iterable[Member]) -> None:
        for member in members:
            if self.is_held(member):
                await self.release_volume(self.volumes[member.volume_id])

    async def release_volume(self, volume: Volume) -> None:
        await self.context.table.confirm_leadership()
        # A shared volume is attached to several nodes, each of which is released separately.
        holders = [holder_messages.for_node(each.node) for each in volume.shared] or [volume.holder]
        for holder in holders:
            request = mds_pb2.ReleaseVolumeRequest(volume=VolumeRef(id=volume.id), holder=holder)
            self.volumes[volume.id] = (await self._mds.namespace.ReleaseVolume(request)).volume

    async def take_from_nodes(self, point: PointId) -> None:
        """Attach the volumes to the replication for a demotion, and mark them as containing the recovery point `point`.

        This fences the nodes to which `observe` has found them attached. The point's snapshots do not exist yet. The
        caller takes them next, when nothing can write any more, so that the point contains every write.
        """
        for member in self.record.active.values():
            if self.volumes[member.volume_id].shared:
                await self.release_volume(self.volumes[member.volume_id])
            await self.take_over(self.volumes[member.volume_id], AtPoint(point))

    # ---- Snapshots

    def snapshot_name(self, point: PointId) -> str:
        return f"replication-{self.name}-{point.number}-{point.nonce}"

    async def open_snapshot(self, snapshot: Snapshot) -> aclosing[SnapshotReader]:
        reference = snapshots_pb2.SnapshotRef(volume=VolumeRef(id=snapshot.volume_id), sn=snapshot.sn)
        return aclosing(await SnapshotReader.open(self.context.cluster, reference, timeout=IO_TIMEOUT_SECONDS))

    async def reserve_point(self, number: int) -> PointId:
        """Return the ID for a new point, after storing its number.

        A request for snapshots that has timed out may still complete. The next point gets a higher number even after a
        crash, so the delayed one never counts as newer.
        """
        await self.save(replace(self.record, last_number=number))
        return PointId(number, self.record.settings.id, secrets.token_hex(4))

    async def take_point(
        self, point: PointId, taken_ms: int, members: Collection[Member], *, check_marks: bool
    ) -> None:
        """Take the snapshots of these volumes that make up a recovery point.

        With `check_marks`, the MDS checks that the volumes are marked as containing that point.
        """
        # Delete the incomplete point, if any. The caller has made sure that its writes also exist elsewhere.
        await self.delete_points(self.all_points.keys() - self.points.keys())
        label = PointLabel(point, taken_ms, {each.volume_id: (each.uid, each.key) for each in members})
        labels = {SITE_LABEL: self.record.settings.id, POINT_LABEL: msgspec.json.encode(label).decode()}
        await self.take_snapshots(self.snapshot_name(point), members, labels, AtPoint(point) if check_marks else None)

    async def take_snapshots(
        self, name: str, members: Iterable[Member], labels: dict[str, str], content: StandbyContent | None
    ) -> Snapshot:
        """Snapshot these volumes as one group, and return the first snapshot. They must hold `content`, if given."""
        request = snapshots_pb2.CreateRequest(
            volumes=[VolumeRef(id=each.volume_id) for each in members],
            name=name,
            group=True,
            # The nodes are not asked to flush their caches, so the snapshots are like the state after a power failure.
            skip_flush=True,
            # This exempts the snapshots from the limit on the space that snapshots may hold.
            for_backup=True,
            labels=labels,
            holder=self.encode_holder(content),
        )
        first: Snapshot = (await self._mds.snapshots.Create(request)).snapshots[0]
        return first

    async def delete_points(self, points: Collection[PointId]) -> None:
        """Delete the snapshots of these recovery points, and the replication's snapshots that belong to no point."""
        # A group of snapshots is identified by the name with which it was taken.
        remaining = {self.snapshot_name(each) for each in self.all_points if each not in points}
        for group in sorted({each.group for each in self._snapshots} - remaining):
            await self.delete_group(group)
        self._snapshots = [each for each in self._snapshots if each.group in remaining]

    async def delete_stray_snapshots(self) -> None:
        """Delete the snapshots that belong to no point, such as those of an interrupted revert."""
        await self.delete_points(())

    async def delete_group(self, group: str) -> None:
        await self.context.table.confirm_leadership()
        with suppress(NotFound):
            await self._mds.snapshots.Delete(snapshots_pb2.DeleteRequest(group=group, by_replication=True))

    # ---- Conclusions

    def find_busy_points(self) -> frozenset[PointId]:
        """Return the points whose snapshots backups or full copies are reading."""
        tasks = self.context.table.tasks.values()
        being_read = {(task.source.volume_id, task.source.sn) for task in tasks if not task.ended}
        return frozenset(
            key
            for key, point in self.points.items()
            if any((each.volume_id, each.sn) in being_read for each in point.snapshots.values())
        )

    def is_at_newest_point(self) -> bool:
        """Return whether all volumes are held and equal the newest complete point."""
        return bool(self.points) and self._find_marked_point() == max(self.points)

    def has_lost_volume(self) -> bool:
        """Return whether the incomplete point was complete once. If it has no snapshots, they were never taken."""
        return bool(self.incomplete and self.incomplete.snapshots)

    def is_demotion_interrupted(self) -> bool:
        """Return whether a demotion has marked all volumes with a new point, but has not taken its snapshots."""
        marked_with = []
        for member in self.record.active.values():
            content = self.content(member)
            # Only a demotion marks a volume with a point of this site. A received point has the other site as author.
            if not isinstance(content, AtPoint) or content.point.author != self.record.settings.id:
                return False
            marked_with.append(content.point)
        # One remaining snapshot shows that a point was taken. Taking it again would hide the loss of a volume.
        taken = [key for key, point in self.all_points.items() if point.snapshots]
        return bool(marked_with) and all(each < max(marked_with) for each in taken)
