"""Find out whether a primary's volumes still equal its newest point, without asking a chunkserver.

A *point* is a snapshot of all volumes at one instant. Taking one costs requests to every copyset of the volumes at both
sites, even if nothing was written. The MDS knows a *content version* of each volume from the sessions of its writers
(see `mds.volumes.sessions`). If the versions are those that it gave before the newest point was taken, the primary only
*confirms* that point.

The versions decide when a point is taken, but never what it contains, which always comes from a comparison of
snapshots. A wrong version can thus delay a write, for at most MAX_IDLE_SECONDS, but cannot leave it out. The final
point of a demotion is always taken.
"""

from dataclasses import dataclass

from curve_storage.clock import Clock
from curve_storage.model.standby_content import PointId
from curve_storage.proto.mds_pb2 import VolumeRef
from curve_storage.snapshotclone.replication.records import Member
from curve_storage.snapshotclone.replication.timing import Stopwatch
from curve_storage.snapshotclone.replication.volumes import LocalVolumes

MAX_IDLE_SECONDS = 6 * 3600.0
"""A point is taken at least this often, which also shows that both sites still can."""
_MAX_AGE_IN_INTERVALS = 1 / 3
"""How old the content versions may be for a confirmation, as a fraction of the replication's interval.

A confirmation is dated to the time of its versions, and the next one is due an interval after that time. Older versions
would leave too little of the interval.
"""


@dataclass(frozen=True, kw_only=True)
class Reading:
    """Everything that a point would send to the other site, with a content version in place of each volume's data.

    `age_seconds` is the time since the moment at which the oldest of the versions was true.
    """

    description: str
    versions: dict[Member, str]
    age_seconds: float


class IdleWatch:
    """Remembers the content versions that preceded the newest point. After a restart, a point is taken again."""

    def __init__(self, local: LocalVolumes, clock: Clock) -> None:
        self._local = local
        self._clock = clock
        self._point: PointId | None = None
        self._before_point: Reading | None = None
        self._since_point = Stopwatch(clock)

    async def read(self) -> Reading | None:
        """Ask the MDS for the content versions. Return None if one is unknown, or if a volume is unavailable."""
        record = self._local.record
        since_began = Stopwatch.started(self._clock)
        versions = {}
        age_seconds = 0.0
        for member in record.active.values():
            reply = await self._local.context.mds.snapshots.CheckReady(VolumeRef(id=member.volume_id))
            if reply.refusal or not reply.content_version:
                return None
            versions[member] = reply.content_version
            age_seconds = max(age_seconds, reply.content_age_ms / 1000)
        return Reading(description=record.description, versions=versions, age_seconds=age_seconds + since_began.seconds)

    def note_point(self, point: PointId, before: Reading | None) -> None:
        """Remember a new point, with the reading from before its snapshots. It cannot be confirmed without one."""
        self._point = point
        self._before_point = before
        self._since_point.restart()

    def is_current(self, point: PointId, reading: Reading) -> bool:
        """Return whether a new point would equal `point`, and need not be taken."""
        before = self._before_point
        if before is None or point != self._point or self._since_point.seconds >= MAX_IDLE_SECONDS:
            return False
        if reading.age_seconds > _MAX_AGE_IN_INTERVALS * self._local.record.settings.interval_seconds:
            return False
        return (reading.description, reading.versions) == (before.description, before.versions)
