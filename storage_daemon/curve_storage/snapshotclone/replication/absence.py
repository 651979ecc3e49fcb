"""Find the volumes that a primary leaves out of its points, so that they do not hold up the others.

A *point* is a snapshot of all volumes at one instant, and the *base* is the newest one that both sites have. A volume
is left out in two cases:

- It is in the base, and has been unavailable for GRACE_SECONDS. New points then *carry* its snapshot from the base, so
  the standby keeps that content, and later needs only the changes since. Those points are not consistent across all
  volumes, so both sites also keep the last one that was. Nothing is carried while the standby needs a full copy, for
  which the snapshot would have to be read. The standby then retains its copy of the volume.
- It is not in the base, and is unavailable or is being restored from a backup. Its full copy would delay every point.
"""

from collections.abc import Collection
from contextlib import suppress

from curve_storage.clock import Clock
from curve_storage.errors import NotFound
from curve_storage.model.standby_content import PointId
from curve_storage.proto.mds_pb2 import VolumeRef
from curve_storage.proto.snapshots_pb2 import Snapshot
from curve_storage.snapshotclone.replication.records import Member
from curve_storage.snapshotclone.replication.timing import Stopwatch
from curve_storage.snapshotclone.replication.volumes import LocalVolumes, Point

GRACE_SECONDS = 120.0
"""For how long the points wait for an unavailable volume that the standby has."""
_RESTORED_PERCENT = 99
"""A restore stays at this progress if its backup is damaged, which must not keep the volume unprotected."""


class Absences:
    """The unavailable volumes of one replication.

    Attributes:
        refusals: Why the MDS cannot take a snapshot of each of those volumes, by UID, as `check` has last found.
    """

    def __init__(self, local: LocalVolumes, clock: Clock) -> None:
        self.refusals: dict[str, str] = {}
        self._local = local
        self._clock = clock
        self._since_refused: dict[str, Stopwatch] = {}
        self._unavailable_former: set[int] = set()
        """The IDs of the unavailable volumes that have left the replication. An unsent point may still have them."""

    async def check(self) -> None:
        """Ask the MDS which volumes can have a snapshot now. A standby leaves none out."""
        local = self._local
        refusals = {}
        former = set[int]()
        for member in local.record.members if local.record.settings.role == "primary" else ():
            with suppress(NotFound):
                refusal = (await local.context.mds.snapshots.CheckReady(VolumeRef(id=member.volume_id))).refusal
                if refusal and member.has_left:
                    former.add(member.volume_id)
                elif refusal:
                    refusals[member.uid] = refusal
        self.refusals = refusals
        self._unavailable_former = former
        self._since_refused = {uid: self._since_refused.get(uid) or Stopwatch.started(self._clock) for uid in refusals}

    def find_left_out(self, base: Point | None) -> dict[str, str]:
        """Return why each volume is left out of the next point, by UID. At least one volume always takes part."""
        local = self._local
        members = local.record.active if local.record.settings.role == "primary" else {}
        unavailable = {
            uid: self._describe_refusal(member, base)
            for uid, member in members.items()
            if uid in self.refusals and not self._is_awaited(member, base)
        }
        restoring = {
            uid: "it joins the points when its restore from a backup has finished"
            for uid, member in members.items()
            if not _is_in(base, member) and self._is_restoring(member)
        }
        # If leaving out both kinds would leave no volume, those that are being restored take part after all.
        for left_out in (restoring | unavailable, unavailable):
            if len(left_out) < len(members):
                return left_out
        return {}

    def find_carried(self, left_out: Collection[str], base: Point | None) -> dict[str, Snapshot]:
        """Return the snapshots that the base has of the volumes that are left out, by UID."""
        members = self._local.record.active
        return {uid: base.snapshots[uid] for uid in left_out if base and _is_in(base, members[uid])}

    def find_unsendable(self, base: Point | None, *, is_full_copy: bool) -> frozenset[PointId]:
        """Return the points after the base that cannot be uploaded, because they need an unavailable volume."""
        former = self._unavailable_former - {each.volume_id for each in self._local.record.active.values()}
        left_out = self.find_left_out(base).keys() & self.refusals.keys()
        in_base = {uid: each.sn for uid, each in self.find_carried(left_out, None if is_full_copy else base).items()}

        def needs_unavailable_volume(point: Point) -> bool:
            # A snapshot that is carried from the base need not be read, because the standby has it already.
            return any(
                each.volume_id in former or (uid in left_out and each.sn != in_base.get(uid))
                for uid, each in point.snapshots.items()
            )

        unsent = {key: point for key, point in self._local.points.items() if base is None or key > base.label.id}
        return frozenset(key for key, point in unsent.items() if needs_unavailable_volume(point))

    def _is_awaited(self, member: Member, base: Point | None) -> bool:
        """Return whether the points still wait for an unavailable volume, instead of leaving it out."""
        if base is None or not _is_in(base, member) or member.volume_id in base.label.carried:
            return False
        return self._since_refused[member.uid].seconds < GRACE_SECONDS

    def _is_restoring(self, member: Member) -> bool:
        volume = self._local.volumes.get(member.volume_id)
        return volume is not None and volume.HasField("restore") and volume.restore.percent < _RESTORED_PERCENT

    def _describe_refusal(self, member: Member, base: Point | None) -> str:
        cause = f"it is left out of the points, because {self.refusals[member.uid]}"
        if base is None or not _is_in(base, member):
            return cause
        last = base.snapshots[member.uid].name
        return f"{cause}. It is consistent with the other volumes only in the snapshots {last}"


def _is_in(point: Point | None, member: Member) -> bool:
    snapshot = point.snapshots.get(member.uid) if point else None
    # A volume that has been created again keeps its UID.
    return snapshot is not None and snapshot.volume_id == member.volume_id
