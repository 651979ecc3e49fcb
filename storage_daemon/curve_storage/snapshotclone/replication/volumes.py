"""The volumes and points of a replication at this site. Every operation can be repeated after an interruption.

A *point* is a group of snapshots with a label, one for each volume at the same instant. What a standby volume contains
is recorded in its *holder*, which is the MDS's record of what the volume is attached to. To *mark* a volume is to
change that content, which is one of these (see `curve_storage.model.standby_content`):

- `Empty`: only zeros.
- `AtPoint`: exactly the data of a point.
- `Receiving`: the other site's changes up to some offset, so half of a point.
- `Reverting`: anything, while it is being returned to a point.

A volume is marked as `Receiving` or `Reverting` before it is written to. The MDS changes a holder only for a request
that names the previous one, and fences that one's writes. The recorded content therefore stays true whatever a
*deposed* instance of this service, one that has lost its leadership, still does. It also survives a loss of etcd,
because a restore of the metadata recovers the volumes' records from the chunkservers.

A *member* is a volume's entry in the replication's record. Its UID identifies it at both sites, and its *key* is the
name that the user gave it. A volume is *held* while it is attached to the replication, as all those of a standby are.

    active     The member's volume is being replicated.
    left       It is no longer replicated.
    retained   It has left at a standby. It is now an ordinary volume, which the status lists until a user deletes it.

An *offer* is the upload in which the other site sends a point, through a backup store that is not trusted. The MDS does
not check which instance leads, so `confirm_leadership` before a request is what stops a deposed one.
"""

from __future__ import annotations

import asyncio
import secrets
from collections import defaultdict
from collections.abc import AsyncIterable, AsyncIterator, Collection, Iterable, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime

import msgspec
from msgspec.structs import replace

from curve_storage.aio.pacing import cooperatively
from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.block.client.snapshot_reader import ChunkChange, SnapshotReader
from curve_storage.block.client.volume import BlockVolume
from curve_storage.errors import FailedPrecondition, NoSpace, NotFound, Unavailable
from curve_storage.model import volume_properties
from curve_storage.model.holder import ReplicationHolder
from curve_storage.model.pool_names import is_local_pool
from curve_storage.model.standby import POINT_LABEL
from curve_storage.model.standby_content import AtPoint, Empty, PointId, Receiving, Reverting, StandbyContent
from curve_storage.proto import mds_pb2, snapshots_pb2
from curve_storage.proto.mds_pb2 import Volume, VolumeRef
from curve_storage.proto.snapshots_pb2 import Snapshot
from curve_storage.rpc import holder_messages
from curve_storage.snapshotclone.replication import blocks, records
from curve_storage.snapshotclone.replication.format import OfferedVolume
from curve_storage.snapshotclone.replication.records import VOLUME_LABEL, Member, Record
from curve_storage.snapshotclone.steps.context import IO_TIMEOUT_SECONDS, TermContext
from curve_storage.snapshotclone.steps.volume_steps import get_restore_time
from curve_storage.snapshotclone.tasks import supervisor
from curve_storage.units import CHUNK_SIZE

SITE_LABEL = "snapshotclone.replication-site"
"""The label of the snapshots that a replication deletes itself. Its value is the ID of the site."""
DIVERGED_LABEL = "snapshotclone.diverged"
"""The label of *diverged* snapshots, which keep the writes that a forced change of role has given up."""
_SPACE_CHECK_SECONDS = 2.0
_REVERTED_CHUNKS = 16384
"""The number of chunks whose bitmaps are in memory while a volume is reverted."""


class PointLabel(msgspec.Struct, frozen=True):
    """The label that marks snapshots as one recovery point. `volumes` has the UID and key of each local volume ID."""

    id: PointId
    taken_ms: int
    volumes: dict[int, tuple[str, str]]


@dataclass(frozen=True)
class Point:
    """A recovery point at this site: the snapshots of the replicated volumes at one instant, by volume UID."""

    label: PointLabel
    snapshots: dict[str, Snapshot]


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
        own = [each for each in group if each.volume_id in label.volumes]
        return Point(label, {label.volumes[each.volume_id][0]: each for each in own})

    def _find_incomplete(self, points: Sequence[Point]) -> Point | None:
        """Return the standby's newest point if snapshots of it are missing. `self.points` must be up to date."""
        found = {each.label.id: each for each in points}
        # A point can lack all its snapshots, as when the service stopped between receiving it and taking them. Only
        # the marks of the volumes reveal such a point, so it is represented by a placeholder without snapshots.
        contents = set(map(self.content, self.record.active.values()))
        if len(contents) == 1 and isinstance(content := contents.pop(), AtPoint):
            received = content.point
            # Its time was not recorded, so the placeholder borrows the last one that is known.
            last = self.record.last_point
            label = PointLabel(received, last.taken_ms if last else self.record.settings.created_ms, {})
            found.setdefault(received, Point(label, {}))
        # IDs sort by the points' numbers, so the greatest is the newest.
        return found[max(found)] if found and max(found) not in self.points else None

    async def synchronize(self) -> None:
        """Copy the replication's record to its volumes' labels, and drop the former members that need no tracking.

        The labels let a restore of the metadata rebuild the record. A member that has left keeps its label while it is
        held, so that it is still released after such a restore. It stays in the record while it is held, has snapshots
        to delete or to report, or is reported as retained.
        """
        members = []
        with_snapshots = {each.volume_id for each in (*self._snapshots, *self.diverged)}
        for member in self.record.members:
            if (volume := self.volumes.get(member.volume_id)) is None:
                member = replace(member, has_left=True, is_retained=False)
            elif not member.has_left or self.content(member):
                await self._set_label(volume, records.label_of(self.record, member))
            # Remove the label only if it is still ours, because the volume may have joined another replication.
            elif self.record.settings.id in volume.labels.get(VOLUME_LABEL, ""):
                await self._set_label(volume, "")
            if not member.has_left:
                members.append(member)
            elif member.is_retained or self.content(member) or member.volume_id in with_snapshots:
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

    def _holder_with(self, content: StandbyContent | None) -> mds_pb2.Holder | None:
        """Return the holder of this replication's volumes that have this content, for a request to the MDS."""
        return None if content is None else holder_messages.encode(ReplicationHolder(self.name, content))

    def find_progress(self, member: Member, offer: str) -> int | None:
        """Return the offset up to which a volume has received a recovery point, or None if it is not receiving it."""
        content = self.content(member)
        return content.offset if isinstance(content, Receiving) and content.offer == offer else None

    async def mark(self, member: Member, content: StandbyContent) -> int:
        """Record what a standby volume contains, fence its earlier writers, and return the new epoch."""
        if not self.content(member):
            raise FailedPrecondition(
                "cannot write to the standby volume: somebody has released it, so it may have data of its own",
                where=self.volumes[member.volume_id].path,
                todo=f"Delete replication {self.name} at this site, which keeps the volumes, and create it again",
            )
        return await self._take_over(self.volumes[member.volume_id], content)

    async def _take_over(self, volume: Volume, content: StandbyContent) -> int:
        """Attach a volume to this replication, provided that its holder is unchanged, and return the new epoch."""
        request = mds_pb2.AttachVolumeRequest(
            volume=VolumeRef(id=volume.id), holder=self._holder_with(content), from_holder=volume.holder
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
            if self.content(member):
                await self._release(self.volumes[member.volume_id])

    async def _release(self, volume: Volume) -> None:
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
                await self._release(self.volumes[member.volume_id])
            await self._take_over(self.volumes[member.volume_id], AtPoint(point))

    # ---- Snapshots

    def snapshot_name(self, point: PointId) -> str:
        return f"replication-{self.name}-{point.number}-{point.nonce}"

    async def open_snapshot(self, snapshot: Snapshot) -> aclosing[SnapshotReader]:
        reference = snapshots_pb2.SnapshotRef(volume=VolumeRef(id=snapshot.volume_id), sn=snapshot.sn)
        return aclosing(await SnapshotReader.open(self.context.cluster, reference, timeout=IO_TIMEOUT_SECONDS))

    async def take_point(self, point: PointId, taken_ms: int, members: Collection[Member], *, is_held: bool) -> None:
        """Take the snapshots of these volumes that make up a recovery point.

        With `is_held`, the MDS checks that the volumes are marked as containing that point.
        """
        # Delete the incomplete point, if any. That loses no writes: a standby receives a new point only if the other
        # site has had the incomplete one too, or if diverged snapshots keep its content.
        await self.delete_points(self.all_points.keys() - self.points.keys())
        label = PointLabel(point, taken_ms, {each.volume_id: (each.uid, each.key) for each in members})
        labels = {SITE_LABEL: self.record.settings.id, POINT_LABEL: msgspec.json.encode(label).decode()}
        await self._take(self.snapshot_name(point), members, labels, AtPoint(point) if is_held else None)

    async def preserve(self, point: Point) -> None:
        """Revert the volumes to a recovery point, and keep that content in snapshots that only a user deletes."""
        await self.return_to(point)
        # Leave out the volumes that could not be reverted because they are not part of the point.
        if members := [each for each in self.record.active.values() if self.content(each) == AtPoint(point.label.id)]:
            name = f"diverged-{datetime.fromtimestamp(point.label.taken_ms // 1000, UTC):%Y%m%d-%H%M%S}"
            await self._take(
                f"{name}-{point.label.id.nonce}", members, {DIVERGED_LABEL: self.name}, AtPoint(point.label.id)
            )

    async def _take(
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
            holder=self._holder_with(content),
        )
        first: Snapshot = (await self._mds.snapshots.Create(request)).snapshots[0]
        return first

    async def delete_points(self, points: Collection[PointId]) -> None:
        """Delete the snapshots of these recovery points, and the replication's snapshots that belong to no point."""
        # A group of snapshots is identified by the name with which it was taken.
        kept = {self.snapshot_name(each) for each in self.all_points if each not in points}
        for group in sorted({each.group for each in self._snapshots} - kept):
            await self._delete_group(group)
        self._snapshots = [each for each in self._snapshots if each.group in kept]

    async def delete_stray_snapshots(self) -> None:
        """Delete the snapshots that belong to no point, such as those of an interrupted revert."""
        await self.delete_points(())

    async def _delete_group(self, group: str) -> None:
        await self.context.table.confirm_leadership()
        with suppress(NotFound):
            await self._mds.snapshots.Delete(snapshots_pb2.DeleteRequest(group=group, by_replication=True))

    # ---- Reverting

    async def return_to(self, point: Point) -> None:
        """Revert the standby volumes to the content that they have in a recovery point.

        A volume is normally reverted by rewriting its changed blocks, which takes space but keeps the next transfer
        small. If its disks are too full for that, it is rolled back to the snapshot instead.

        Raises:
            NoSpace: A disk has become full meanwhile. The next call needs no space on it.
        """

        async def revert_all() -> None:
            width = self.context.config.parallel_chunks
            for first in range(0, len(members), width):
                await gather_or_cancel(self.revert(each, point) for each in members[first : first + width])
            is_done.set()

        async def watch_space() -> None:
            # A write to a full disk does not fail, but waits for longer than a failover may take.
            while not is_done.is_set():
                try:
                    async with asyncio.timeout(_SPACE_CHECK_SECONDS):
                        await is_done.wait()
                except TimeoutError:
                    if await self._find_without_room(members, point):
                        raise NoSpace("cannot revert the volumes: a disk is full; rolling them back instead") from None

        members = [each for each in self.record.active.values() if each.uid in point.snapshots and self.content(each)]
        for member in await self._find_without_room(members, point):
            await self._roll_back(member, point)
        is_done = asyncio.Event()
        await gather_or_cancel([revert_all(), watch_space()])

    async def _find_without_room(self, members: Sequence[Member], point: Point) -> list[Member]:
        """Return the members that have no room for `revert`, and can be rolled back instead."""
        # A volume can be rolled back only to a snapshot of its own. A member that has left and was created again has
        # the same UID but a new volume.
        changed = {
            each.volume_id: each
            for each in members
            if self.content(each) != AtPoint(point.label.id) and point.snapshots[each.uid].volume_id == each.volume_id
        }
        disks = await supervisor.find_short_disks(self.context, list(changed))
        return [changed[key] for key, disk in disks.items() if disk.used > supervisor.FULL or disk.is_volume_at_risk]

    async def _roll_back(self, member: Member, point: Point) -> None:
        """Return a volume to a point without taking space. Its next transfer is as large as a full copy."""
        content = Reverting(secrets.token_hex(4))
        await self.mark(member, content)
        reference = snapshots_pb2.SnapshotRef(volume=VolumeRef(id=member.volume_id), sn=point.snapshots[member.uid].sn)
        await self._mds.snapshots.Rollback(
            snapshots_pb2.RollbackRequest(
                snapshot=reference, request_id=f"revert-{content.nonce}", holder=self._holder_with(content)
            )
        )
        await self.mark(member, AtPoint(point.label.id))

    async def revert(self, member: Member, point: Point | None) -> None:
        """Give a standby volume the content that it has in a recovery point, or make it empty if `point` is None.

        This rewrites the changed blocks. A snapshot rollback would give the volume new chunks, after which every block
        would count as changed.
        """
        content = AtPoint(point.label.id) if point else Empty()
        if self.content(member) == content:
            return
        # A snapshot that an interrupted revert has left would keep every block that is overwritten below.
        await self.delete_stray_snapshots()
        async with self.open_for_writing(member, Reverting(secrets.token_hex(4))) as volume:
            snapshot = point.snapshots[member.uid] if point else None
            # Without a snapshot of this very volume to compare with, start from an empty volume.
            if snapshot is None or snapshot.volume_id != member.volume_id:
                await volume.discard(0, volume.size)
            if snapshot is not None:
                async with await self.open_snapshot(snapshot) as reader:
                    # The snapshot belongs to another volume if the member has left since, and has been created again.
                    is_own = snapshot.volume_id == member.volume_id
                    changes = self._list_changes(member, snapshot.sn) if is_own else reader.chunks()
                    async for batch in blocks.divide(reader, changes):
                        await blocks.write(volume, await blocks.read(reader, batch))
        await self.mark(member, content)

    async def _list_changes(self, member: Member, base_sn: int) -> AsyncIterable[ChunkChange]:
        """Yield a volume's changes since the snapshot `base_sn`.

        Only snapshots can be compared, so this takes a temporary one of the present content. It is deleted before any
        change is yielded, because it would otherwise keep every block that the caller overwrites. That needs the
        changes in memory, so a large volume is handled in rounds of `_REVERTED_CHUNKS`.
        """
        offset = 0
        labels = {SITE_LABEL: self.record.settings.id}
        while True:
            name = f"replication-{self.name}-revert-{secrets.token_hex(4)}"
            found = list[ChunkChange]()
            present = await self._take(name, [member], labels, self.content(member))
            async with await self.open_snapshot(present) as reader, aclosing(reader.chunks(base_sn, offset)) as changes:
                while len(found) < _REVERTED_CHUNKS and (change := await anext(changes, None)):
                    found.append(change)
            await self._delete_group(name)
            async for each in cooperatively(found):
                yield each
            if len(found) < _REVERTED_CHUNKS:
                return
            offset = (found[-1].index + 1) * CHUNK_SIZE

    # ---- Joining and leaving at a standby

    async def provide(self, offered: OfferedVolume) -> Member:
        """Create or extend the standby's copy of a volume from the other site if needed, and return its entry."""
        member = self.record.active.get(offered.uid) or await self._create(offered)
        volume = self.volumes[member.volume_id]
        if offered.encrypted and not volume.encrypted:
            raise FailedPrecondition(
                "cannot write the data of an encrypted volume to a plain one",
                where=volume.path,
                todo=f"Delete replication {self.name} at this site, and create it again",
            )
        if differences := volume_properties.from_reply(volume.properties).describe_differences(offered.properties):
            raise FailedPrecondition(
                f"cannot write the data of the other site's volume to this one: it has {' and '.join(differences)}",
                where=volume.path,
                todo=f"Delete replication {self.name} at this site, and create it again",
            )
        if volume.size < offered.size:
            request = mds_pb2.ExtendVolumeRequest(volume=VolumeRef(id=volume.id), size=offered.size)
            await self._mds.namespace.ExtendVolume(request)
        return replace(member, description=offered.description or member.description)

    async def _create(self, offered: OfferedVolume) -> Member:
        """Create an empty standby volume for one of the other site's volumes, and add it to the record."""
        await self._delete_unfinished()
        settings = self.record.settings
        pools = (await self._mds.topology.ListPools(mds_pb2.Empty())).pools
        has_pool = any(each.name == offered.pool and each.kind == mds_pb2.POOL_KIND_BLOCK for each in pools)
        # No part of the path comes from the store, so the store cannot name an existing volume.
        path = f"{(settings.directory or '/replication/' + self.name).rstrip('/')}/{self.name}-{secrets.token_hex(8)}"
        # The path is stored first, so that `_delete_unfinished` finds the volume after an interruption.
        await self.save(replace(self.record, new_path=path))
        request = mds_pb2.CreateVolumeRequest(
            path=path,
            size=offered.size,
            owner=settings.owner,
            pool=settings.pool or (offered.pool if has_pool and not is_local_pool(offered.pool) else ""),
            labels=settings.labels,
            properties=offered.properties.to_parameters(),
            encrypted=offered.encrypted,
            create_parents=True,
        )
        volume = (await self._mds.namespace.CreateVolume(request)).volume
        await self._take_over(volume, Empty())
        member = Member(uid=offered.uid, key=offered.key, volume_id=volume.id)
        await self.save(replace(self.record, new_path="").with_members(member))
        await self.synchronize()
        return member

    async def _delete_unfinished(self) -> None:
        """Delete the volume that an interrupted `_create` has left, if there is one."""
        if self.record.new_path:
            with suppress(NotFound):
                await self._delete_empty(await self.context.get_volume(VolumeRef(path=self.record.new_path)))
            await self.save(replace(self.record, new_path=""))

    async def _delete_empty(self, volume: Volume) -> None:
        await self._release(volume)
        # The volume has no data for the trash to keep. Without `keep_snapshots`, any snapshot would block the deletion.
        request = mds_pb2.DeleteVolumeRequest(volume=VolumeRef(id=volume.id), force=True, keep_snapshots=True)
        await self._mds.namespace.DeleteVolume(request)
        del self.volumes[volume.id]

    async def retire_others(self, kept: Collection[str]) -> None:
        """Turn the standby volumes whose UIDs are not `kept` into ordinary ones, and delete those without content."""
        await self._delete_unfinished()
        for member in self.record.members:
            if not member.has_left and member.uid not in kept:
                # A half-written volume is made consistent before anybody else can use it.
                if isinstance(self.content(member), (Receiving, Reverting)):
                    points = {key: point for key, point in self.all_points.items() if member.uid in point.snapshots}
                    await self.revert(member, points[max(points)] if points else None)
                member = replace(member, has_left=True, is_retained=True)
                await self.save(self.record.with_members(member))
                await self.synchronize()
            # This also finishes the members that an interrupted call has recorded as having left.
            if member.has_left and self.content(member) == Empty():
                await self._delete_empty(self.volumes[member.volume_id])
            elif member.has_left:
                await self.release([member])

    async def remove(self) -> None:
        """Leave the volumes usable and consistent, without points and without labels."""
        if self.record.settings.role == "standby":
            # After an interrupted demotion, the volumes have writes that no snapshot has, so they must not be reverted.
            if self.all_points and not self.is_demotion_interrupted():
                await self.return_to(self.all_points[max(self.all_points)])
            await self.retire_others(())
        await self.release(self.record.members)
        await self.observe()
        await self.delete_points(self.all_points)
        # Once all members have left, `synchronize` removes their labels.
        await self.save(self.record.with_members(*(replace(each, has_left=True) for each in self.record.members)))
        await self.synchronize()

    def is_demotion_interrupted(self) -> bool:
        """Return whether a demotion has marked the volumes as a new recovery point, but has not taken its snapshots."""
        contents = [self.content(each) for each in self.record.active.values()]
        points = [each.point for each in contents if isinstance(each, AtPoint)]
        # A demotion marks every volume with a point of which this site is the author. A received point has another.
        own = [each for each in points if each.author == self.record.settings.id]
        # The newest such mark must be newer than every point that was taken. One remaining snapshot suffices to count
        # as taken, because taking that point again would hide the loss of a volume.
        taken = [key for key, point in self.all_points.items() if point.snapshots]
        return bool(own) and len(own) == len(contents) and all(each < max(own) for each in taken)
