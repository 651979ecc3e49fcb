"""Read the volumes of a replication at this site, and take and delete their snapshots. Every operation can be repeated.

A *point* is a group of snapshots, one for each volume at the same instant. Newer points have greater IDs. A *member* is
a volume's entry in the replication's record, and its UID identifies it at both sites. It is *active* until it leaves.

A standby's volumes are *held*, which means that the MDS has the replication as their *holder* instead of a node. The
holder has a *mark* that says what the volume contains, such as `AtPoint`. The module `holding` changes the marks.

A standby receives a point in three steps: it writes the data, marks each volume as `AtPoint`, and takes the snapshots.
Its newest point can thus be *incomplete* in two ways. After a crash before the last step, it has no snapshots, and only
the marks reveal it. After the loss of a volume, it has only some of its snapshots.

A *stray* snapshot was taken by the replication but belongs to no point. A *diverged* snapshot preserves data that the
replication gives up, and only a user deletes it.

`confirm_leadership` stops an instance of this service that has lost its leadership, which the MDS does not check.
"""

import asyncio
import secrets
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass

import msgspec
from msgspec.structs import replace

from curve_storage.block.client.snapshot_reader import SnapshotReader
from curve_storage.errors import NotFound, Unavailable
from curve_storage.model.holder import ReplicationHolder
from curve_storage.model.lost_ranges import LOST_LABEL, LostRanges, LostText
from curve_storage.model.standby import POINT_LABEL
from curve_storage.model.standby_content import AtPoint, PointId, StandbyContent
from curve_storage.proto import mds_pb2, snapshots_pb2
from curve_storage.proto.mds_pb2 import Volume, VolumeRef
from curve_storage.proto.snapshots_pb2 import Snapshot
from curve_storage.rpc import holder_messages
from curve_storage.snapshotclone.replication import records
from curve_storage.snapshotclone.replication.records import Member, Record
from curve_storage.snapshotclone.steps.context import IO_TIMEOUT_SECONDS, TermContext
from curve_storage.snapshotclone.steps.volume_steps import get_restore_time

SITE_LABEL = "snapshotclone.replication-site"
"""The label of the snapshots that a replication deletes itself. Its value is the ID of the site."""
DIVERGED_LABEL = "snapshotclone.diverged"
"""The label of *diverged* snapshots, which keep what a forced change of role or a damaged standby volume gives up."""


class PointLabel(msgspec.Struct, frozen=True):
    """The label that marks snapshots as one recovery point.

    `volumes` has the UID of each volume and its *key*, which is the name that the user gave it, by local volume ID.
    A volume that was unavailable gets no new snapshot, and its snapshot from an earlier point stands in (see
    `absence`). `carried` has the number (`sn`) of that older snapshot, by volume ID.
    `lost` has the blocks that the other site could not read and that are zeros here, by UID.
    """

    id: PointId
    taken_ms: int
    volumes: dict[int, tuple[str, str]]
    lost: dict[str, LostText] = {}
    carried: dict[int, int] = {}


@dataclass(frozen=True)
class Point:
    """A recovery point at this site: the snapshots of the replicated volumes at one instant, by volume UID."""

    label: PointLabel
    snapshots: dict[str, Snapshot]

    def get_key(self, snapshot: Snapshot) -> str:
        """Return the key that the volume of one of the snapshots had when the point was taken."""
        _uid, key = self.label.volumes[snapshot.volume_id]
        return key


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
        rescued: The IDs of the members' volumes, including deleted ones, that may have lost writes because a copyset
            was rescued from a minority of its replicas. They are listed until an administrator accepts that loss.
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
        self.rescued: set[int] = set()
        self.points: dict[PointId, Point] = {}
        self.incomplete: Point | None = None
        self.diverged: list[Snapshot] = []
        self._snapshots: list[Snapshot] = []
        """All snapshots with this site's SITE_LABEL, including *stray* ones, which belong to no point."""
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

    # ---- Observing

    async def observe(self) -> None:
        """Read the volumes and their snapshots from the MDS."""
        volumes = dict[int, Volume]()
        rescued = set[int]()
        groups = defaultdict[str, list[Snapshot]](list)
        diverged: list[Snapshot] = []
        for member in self.record.members:
            reference = VolumeRef(id=member.volume_id)
            with suppress(NotFound):
                if not (volume := await self.context.get_volume(reference)).deleted_ms:
                    volumes[volume.id] = volume
                if volume.rescued_ms:
                    rescued.add(volume.id)
                for each in (await self._mds.snapshots.List(snapshots_pb2.ListRequest(volume=reference))).snapshots:
                    if each.labels.get(SITE_LABEL) == self.record.settings.id:
                        groups[each.group].append(each)
                    elif DIVERGED_LABEL in each.labels:
                        diverged.append(each)
        snapshots = [each for group in groups.values() for each in group]
        points = [await self._read_point(each, snapshots) for each in groups.values() if POINT_LABEL in each[0].labels]
        # After a restore of the metadata, the record may not match the volumes that were just read. The manager
        # rebuilds it and creates a new object of this class.
        if await get_restore_time(self.context) != self._restored_ms:
            raise Unavailable("the cluster's metadata was restored, and the replication is being loaded again")
        self.volumes = volumes
        self.rescued = rescued
        self.diverged = diverged
        self.points = {each.label.id: each for each in points if len(each.snapshots) == len(each.label.volumes)}
        self.incomplete = self._find_incomplete(points) if self.record.settings.role == "standby" else None
        self._snapshots = snapshots

    async def _read_point(self, group: Sequence[Snapshot], all_snapshots: Sequence[Snapshot]) -> Point:
        """Return the point that a group of snapshots belongs to, with those of its snapshots that still exist."""
        label = msgspec.json.decode(group[0].labels[POINT_LABEL], type=PointLabel)
        if len(group) + len(label.carried) < len(label.volumes):
            # The missing snapshots may belong to volumes that have left, which a record that was recovered from labels
            # no longer lists. Ask for the whole group before calling the point incomplete.
            group = (await self._mds.snapshots.List(snapshots_pb2.ListRequest(group=group[0].group))).snapshots
        carried = [each for each in all_snapshots if label.carried.get(each.volume_id) == each.sn]
        uids = {volume_id: uid for volume_id, (uid, _key) in label.volumes.items()}
        return Point(label, {uids[each.volume_id]: each for each in (*group, *carried) if each.volume_id in uids})

    def _find_incomplete(self, points: Sequence[Point]) -> Point | None:
        """Return the standby's newest point if snapshots of it are missing. `self.points` must be up to date."""
        found = {each.label.id: each for each in points}
        # The volumes are marked with a point whose snapshots were never taken.
        if (marked := self.find_marked_point()) and marked not in found:
            # Its time was not recorded, so it gets the last one that is known.
            last = self.record.last_point
            taken_ms = last.taken_ms if last else self.record.settings.created_ms
            found[marked] = Point(PointLabel(marked, taken_ms, volumes={}), snapshots={})
        newest = max(found, default=None)
        return found[newest] if newest and newest not in self.points else None

    def find_marked_point(self) -> PointId | None:
        """Return the point with which all active volumes are marked, if there is one."""
        contents = map(self.content, self.record.active.values())
        points = {each.point if isinstance(each, AtPoint) else None for each in contents}
        return points.pop() if len(points) == 1 else None

    async def label_lost(self, member: Member, lost: LostRanges) -> None:
        """Mark a volume as having zeros in place of lost blocks, if there are any."""
        if lost:
            reference = VolumeRef(id=member.volume_id)
            earlier = (await self.context.get_volume(reference)).labels.get(LOST_LABEL, "")
            labels = {LOST_LABEL: str(LostRanges.parse(earlier) | lost)}
            await self._mds.namespace.UpdateVolume(mds_pb2.UpdateVolumeRequest(volume=reference, labels=labels))

    # ---- Holders

    def content(self, member: Member) -> StandbyContent | None:
        """Return what a standby volume contains, or None if the volume is not attached to this replication."""
        holder = holder_messages.decode(self.volumes.get(member.volume_id, Volume()).holder)
        return holder.content if isinstance(holder, ReplicationHolder) and holder.name == self.name else None

    def is_held(self, member: Member) -> bool:
        return self.content(member) is not None

    def encode_holder(self, content: StandbyContent | None) -> mds_pb2.Holder | None:
        """Return the holder of this replication's volumes that have this content, for a request to the MDS."""
        return None if content is None else holder_messages.encode(ReplicationHolder(self.name, content))

    # ---- Snapshots

    def find_volumes_with_snapshots(self) -> set[int]:
        """Return the IDs of the volumes that have snapshots of this replication, including diverged ones."""
        return {each.volume_id for each in (*self._snapshots, *self.diverged)}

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
        self,
        point: PointId,
        taken_ms: int,
        members: Collection[Member],
        *,
        check_marks: bool,
        carried: Collection[Snapshot] = (),
    ) -> None:
        """Take the snapshots of these volumes that make up a recovery point.

        With `check_marks`, the MDS checks that the volumes are marked as containing that point. The members of
        which `carried` has an older snapshot get no new one.
        """
        # Delete the incomplete point, if any. The caller has made sure that its writes also exist elsewhere.
        incomplete = self.all_points.keys() - self.points.keys()
        await self.delete_points(incomplete)
        # `author` is the site that first took the point. Only a point from the other site can have lost blocks here.
        is_received = point.author != self.record.settings.id
        lost = {each.uid: text for each in members if is_received and (text := self.record.received_lost.get(each.uid))}
        older = {each.volume_id: each.sn for each in carried}
        label = PointLabel(point, taken_ms, {each.volume_id: (each.uid, each.key) for each in members}, lost, older)
        members = [each for each in members if each.volume_id not in older]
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
            labels=labels,
            holder=self.encode_holder(content),
        )
        first: Snapshot = (await self._mds.snapshots.Create(request)).snapshots[0]
        return first

    async def delete_points(self, points: Collection[PointId]) -> None:
        """Delete the snapshots of these recovery points, and the stray ones."""
        # A group of snapshots is identified by the name with which it was taken.
        remaining = {self.snapshot_name(each) for each in self.all_points if each not in points}
        for group in sorted({each.group for each in self._snapshots} - remaining):
            await self.delete_group(group)
        self._snapshots = [each for each in self._snapshots if each.group in remaining]

    async def delete_stray_snapshots(self) -> None:
        """Delete the snapshots that belong to no point, such as those of an interrupted revert."""
        await self.delete_points(())

    async def remove_from_points(self, member: Member) -> None:
        """Delete one volume's snapshots from all points.

        The snapshot of the newest point is kept as a diverged one, unless the volume is marked as containing that
        point.
        """
        own = sorted((each for each in self._snapshots if each.volume_id == member.volume_id), key=lambda each: each.sn)
        newest = next((each for each in reversed(own) if POINT_LABEL in each.labels), None)
        content = self.content(member)
        marked_group = self.snapshot_name(content.point) if isinstance(content, AtPoint) else None
        # The oldest go first, so that another attempt finds the same newest one.
        for each in own:
            await self.context.table.confirm_leadership()
            reference = snapshots_pb2.SnapshotRef(volume=VolumeRef(id=each.volume_id), sn=each.sn)
            with suppress(NotFound):
                if each is newest and each.group != marked_group:
                    # Rename the snapshot, because the same point may be received again and would then need the name.
                    name = f"diverged-{each.name.removeprefix('replication-')}"
                    await self._mds.snapshots.Ungroup(
                        snapshots_pb2.UngroupRequest(snapshot=reference, name=name, labels={DIVERGED_LABEL: self.name})
                    )
                else:
                    await self._mds.snapshots.Delete(
                        snapshots_pb2.DeleteRequest(snapshot=reference, by_replication=True)
                    )

    async def delete_group(self, group: str) -> None:
        await self.context.table.confirm_leadership()
        with suppress(NotFound):
            await self._mds.snapshots.Delete(snapshots_pb2.DeleteRequest(group=group, by_replication=True))
