"""The reports that chunkservers have sent since this MDS became leader.

They are kept only in memory; a new leader requests full reports. In this module `now` is always in monotonic seconds.

A heartbeat normally lists only the replicas that have changed. A *full report* lists all, so only it can show that one
is missing. A silent chunkserver is *unstable* after `unhealthy_after`, and *offline* after `offline_after`, when its
replicas are rebuilt elsewhere. The *grace period* is the time that a new MDS leader gives the chunkservers to report. A
replica is *halted* if it has received data from a newer version, and waits for its daemon to be upgraded.

A copyset is *established* once the creation of its replicas is over (see `topology.new_copysets`). Before that, it
gets no data. A *term* in a report is that of Raft. "This term" is the time since this MDS became leader.
"""

from dataclasses import dataclass, field
from enum import Enum

from curve_storage.mds.state.records import CopysetRecord
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.view.operations import ChangeState, LeaderReport
from curve_storage.model.feature_level import OLDEST

_QUIET_FRACTION = 0.65
"""The fraction of `unhealthy_after` for which an idle chunkserver may skip heartbeats. The rest allows for delay."""


class OnlineState(Enum):
    """The liveness of a chunkserver, judged by its last heartbeat. The values match `OnlineState` in mds.proto."""

    ONLINE = 0
    UNSTABLE = 1
    OFFLINE = 2


class DiskState(Enum):
    """The state of a chunkserver's disk. The values match `DiskState` in mds.proto."""

    NORMAL = 0
    ERROR = 1
    FULL = 2
    FORMATTING = 3


@dataclass(frozen=True, slots=True)
class ReplicaReport:
    """One chunkserver's report about its replica of one copyset.

    Attributes:
        epoch: The version of the membership, which increases with every completed change.
        change: From the leader: the state of its latest membership change.
        unreached: From the leader: the members that should not lead, because a client cannot reach them.
        behind: From the leader: the voters that lack committed entries and are not catching up.
        change_progress: From the leader: a number that increases while the membership change makes progress.
        outgoing: During joint consensus, the old voters.
        applied, last_term, last_index: The last applied entry and the end of its log, as of this report.
    """

    leader: bool
    term: int
    epoch: int
    voters: tuple[int, ...]
    learners: tuple[int, ...] = ()
    change: ChangeState = ChangeState.NONE
    change_error: str = ""
    corrupt: bool = False
    unreached: tuple[int, ...] = ()
    halted: tuple[str, int] | None = None
    """If the replica has halted until its daemon is upgraded: the reason, and the time in milliseconds since 1970."""
    behind: tuple[int, ...] = ()
    size: int | None = None
    """The bytes of the replica. Only the leader of a block copyset reports them."""
    change_progress: int = 0
    outgoing: tuple[int, ...] = ()
    applied: int = 0
    last_term: int = 0
    last_index: int = 0

    @property
    def is_unused(self) -> bool:
        """Whether the replica is still as it was created with its copyset: intact, and without any log entry."""
        return not self.last_index and not self.corrupt and self.epoch == 1


@dataclass(slots=True)
class ServerReport:
    """The part of a heartbeat that describes the chunkserver itself. Sizes are in bytes.

    Attributes:
        failed_ms: When the disk last failed, even before a restart, in milliseconds since 1970. 0 means never.
        failure: The error message of that failure.
        now_ms: The wall time of the chunkserver's machine, or 0 if it was not reported.
        level: The highest feature level that the chunkserver supports.
        kept_ms: A counter on the disk that only grows, and so reveals a rollback; see `topology.disk_rollback`.
        damaged_volumes: The volumes with bad blocks of which this disk has the only replica.
        lost: The members that it ignores, because it knows that they were declared lost.
        read_bps: The bytes per second that clients have read since the previous heartbeat. The other rates are alike.
    """

    disk: DiskState = DiskState.NORMAL
    disk_message: str = ""
    capacity: int = 0
    used: int = 0
    format_percent: int = 100
    version: str = ""
    failed_ms: int = 0
    failure: str = ""
    level: int = OLDEST
    now_ms: int = 0
    kept_ms: int = 0
    read_iops: int = 0
    write_iops: int = 0
    read_bps: int = 0
    write_bps: int = 0
    damaged_volumes: tuple[int, ...] = ()
    lost: frozenset[int] = frozenset()


@dataclass(slots=True)
class ServerState:
    """What the MDS knows about one chunkserver from its heartbeats."""

    # The time of the last heartbeat.
    last_seen: float
    last_seen_wall: float
    # The start of the current uninterrupted period online.
    online_since: float
    beat: ServerReport
    has_full_report: bool = False
    replicas: dict[CopysetKey, ReplicaReport] = field(default_factory=dict)
    # Assigned copysets that are absent from the full reports, with the time since which they are absent.
    missing: dict[CopysetKey, float] = field(default_factory=dict)
    leads: set[CopysetKey] = field(default_factory=set)
    corrupt: set[CopysetKey] = field(default_factory=set)
    halted: set[CopysetKey] = field(default_factory=set)
    # Increases whenever a replica appears or disappears.
    version: int = 0
    # The change counters of the assigned and the reported replicas when both last matched. While they are the same, the
    # comparison can be skipped.
    reconciled_versions: tuple[int, ...] = ()
    # The change counters at the time when the chunkserver last received the addresses of its peers.
    address_versions: tuple[object, ...] = ()


@dataclass(slots=True)
class LivenessTimeouts:
    """The timeouts for judging chunkservers, in seconds. See `HeartbeatConfig` and `SchedulersConfig`.

    `cooling` is how long a chunkserver must have been online before it is given leaders.
    """

    unhealthy_after: float = 5.0
    offline_after: float = 600.0
    grace: float = 10.0
    cooling: float = 10.0


class ClusterMonitor:
    """Tracks the liveness of chunkservers and the leader and replicas of each copyset.

    Attributes:
        quiet: Seconds for which a chunkserver with nothing new to report may skip heartbeats.
    """

    def __init__(self, limits: LivenessTimeouts, started: float) -> None:
        self._limits = limits
        self.quiet = _QUIET_FRACTION * limits.unhealthy_after
        self.started = started
        self.servers: dict[int, ServerState] = {}
        # The chunkservers that were in use before a restore of the metadata in this term. The backup may lack some.
        self.used_before_restore: set[int] = set()
        self.leaders: dict[CopysetKey, LeaderReport] = {}
        # The chunkservers that report a replica of each copyset, whether or not they are members.
        self.holders: dict[CopysetKey, tuple[int, ...]] = {}
        # The bytes of one replica of each copyset, as last reported by a leader.
        self.sizes: dict[CopysetKey, int] = {}
        # Copysets that have a reported replica but no known leader.
        self.leaderless: set[CopysetKey] = set()
        # Copysets that have learners or lagging voters.
        self.lagging: set[CopysetKey] = set()
        # When the last leader of each leaderless copyset reported that it had stepped down.
        self._leaderless_since: dict[CopysetKey, float] = {}

    # ---- Chunkservers

    def on_heartbeat(self, chunkserver: int, beat: ServerReport, now: float, wall: float) -> ServerState:
        """Record a heartbeat and return the chunkserver's updated state."""
        state = self.servers.get(chunkserver)
        if state is None:
            state = self.servers[chunkserver] = ServerState(now, wall, now, beat)
        elif now - state.last_seen >= self._limits.unhealthy_after:
            state.online_since = now
        state.last_seen = now
        state.last_seen_wall = wall
        state.beat = beat
        return state

    def online(self, chunkserver: int, now: float) -> OnlineState:
        """Return whether a chunkserver is online, unstable or offline.

        A chunkserver that has not reported in this term counts as online during the grace period, and its silence is
        measured from the start of the term.
        """
        state = self.servers.get(chunkserver)
        silence = now - (state.last_seen if state is not None else self.started)
        timeout = self._limits.unhealthy_after
        if state is None:
            timeout = max(timeout, self._limits.grace)
        if silence < timeout:
            return OnlineState.ONLINE
        return OnlineState.UNSTABLE if silence < self._limits.offline_after else OnlineState.OFFLINE

    def extend_deadlines(self, seconds: float, now: float) -> None:
        """Do not count the last `seconds` as missed heartbeats, because this MDS was not accepting any."""
        self.started = min(now, self.started + seconds)
        self.excuse_silence(seconds, now)

    def excuse_silence(self, seconds: float, now: float) -> None:
        """Do not count the last `seconds` as missed heartbeats of the chunkservers that have reported.

        This is for an MDS that was overloaded. Unlike `extend_deadlines`, it does not prolong the grace period.
        """
        for state in self.servers.values():
            state.last_seen = min(now, state.last_seen + seconds)

    def has_reported(self, chunkserver: int) -> bool:
        return chunkserver in self.servers

    def is_warmed_up(self, chunkserver: int, now: float) -> bool:
        """Return whether the chunkserver has sent a full report and has been online long enough to be given leaders."""
        state = self.servers.get(chunkserver)
        return state is not None and state.has_full_report and now - state.online_since >= self._limits.cooling

    def in_grace(self, chunkservers: list[int], now: float) -> bool:
        """Return whether this MDS has just become leader and still lacks a full report from some `chunkservers`."""
        if now - self.started >= self._limits.grace:
            return False
        return any(c not in self.servers or not self.servers[c].has_full_report for c in chunkservers)

    # ---- Copysets

    def report(self, chunkserver: int, key: CopysetKey, replica: ReplicaReport) -> None:
        """Record one replica's report and update the copyset's leader. The higher Raft term wins."""
        state = self.servers[chunkserver]
        if key not in state.replicas:
            state.version += 1
            state.missing.pop(key, None)
            holders = self.holders.get(key, ())
            if chunkserver not in holders:
                self.holders[key] = (*holders, chunkserver)
        state.replicas[key] = replica
        if replica.corrupt:
            state.corrupt.add(key)
        elif state.corrupt:
            state.corrupt.discard(key)
        if replica.halted is not None:
            state.halted.add(key)
        elif state.halted:
            state.halted.discard(key)
        known = self.leaders.get(key)
        # A follower's report says nothing about a known leader, unless it comes from that leader, which has stepped
        # down.
        if replica.leader:
            if known is None or replica.term >= known.term:
                self._record_leader(chunkserver, key, replica)
        elif known is None:
            self.leaderless.add(key)
        elif known.leader == chunkserver:
            self._no_leader(key, state)

    def _record_leader(self, chunkserver: int, key: CopysetKey, replica: ReplicaReport) -> None:
        """Record the report of a copyset's current leader, which may have replaced another."""
        former = self.leaders.get(key)
        if former is None or former.leader != chunkserver:
            if former is not None and former.leader in self.servers:
                self.servers[former.leader].leads.discard(key)
            self.servers[chunkserver].leads.add(key)
            self._leaderless_since.pop(key, None)
            self.leaderless.discard(key)
        self.leaders[key] = LeaderReport(
            leader=chunkserver,
            term=replica.term,
            epoch=replica.epoch,
            voters=replica.voters,
            learners=replica.learners,
            change=replica.change,
            change_error=replica.change_error,
            unreached=replica.unreached,
            behind=replica.behind,
            change_progress=replica.change_progress,
        )
        if replica.size is not None:
            self.sizes[key] = replica.size
        if replica.learners or replica.behind:
            self.lagging.add(key)
        else:
            self.lagging.discard(key)

    def full_report(self, chunkserver: int, named: set[CopysetKey], expected: set[CopysetKey], now: float) -> None:
        """Process a heartbeat that lists all of a chunkserver's replicas (`named`).

        Replicas that it no longer lists are dropped, and those in `expected` that it lacks are noted as missing.
        """
        state = self.servers[chunkserver]
        state.has_full_report = True
        state.missing = {key: state.missing.get(key, now) for key in expected - named}
        for key in [k for k in state.replicas if k not in named]:
            del state.replicas[key]
            state.version += 1
            state.corrupt.discard(key)
            state.halted.discard(key)
            self.holders[key] = tuple(holder for holder in self.holders[key] if holder != chunkserver)
            state.leads.discard(key)
            known = self.leaders.get(key)
            if known is not None and known.leader == chunkserver:
                self._no_leader(key, state)

    def _no_leader(self, key: CopysetKey, former: ServerState) -> None:
        del self.leaders[key]
        self.lagging.discard(key)
        self.leaderless.add(key)
        former.leads.discard(key)
        self._leaderless_since[key] = former.last_seen

    def is_unused(self, key: CopysetKey) -> bool:
        """Return whether no reported replica of a copyset has ever had a log entry."""
        return all(self.servers[holder].replicas[key].is_unused for holder in self.holders.get(key, ()))

    def leader(self, key: CopysetKey, now: float) -> int:
        """Return the copyset's leader, or 0 if it has none that is online."""
        known = self.leaders.get(key)
        if known is None or self.online(known.leader, now) is not OnlineState.ONLINE:
            return 0
        return known.leader

    def lost(self, record: CopysetRecord, now: float) -> frozenset[int]:
        """Return the members whose replica is corrupt or missing.

        A replica counts as missing only if the copyset is established and full reports have lacked it for the grace
        period, because a starting chunkserver may report before it has loaded all replicas.
        """
        result = set()
        key = (record.pool, record.id)
        for member in record.members:
            state = self.servers.get(member)
            if state is None:
                continue
            replica = state.replicas.get(key)
            if replica is not None:
                if replica.corrupt:
                    result.add(member)
            elif record.established and key in state.missing and now - state.missing[key] >= self._limits.grace:
                result.add(member)
        return frozenset(result)

    def halted(self, record: CopysetRecord) -> frozenset[int]:
        """Return the members whose replica waits for an upgrade. They keep their data and vote, but cannot lead."""
        key = (record.pool, record.id)
        return frozenset(m for m in record.members if (state := self.servers.get(m)) and key in state.halted)

    def behind(self, record: CopysetRecord) -> frozenset[int]:
        """Return the members that are not storing new log entries, according to the copyset's leader."""
        report = self.leaders.get((record.pool, record.id))
        return frozenset(report.behind if report is not None else ())

    def is_available(self, record: CopysetRecord, now: float, *, allow_handover: bool = False) -> bool:
        """Return whether the copyset is established, and has an online leader and an online quorum.

        With `allow_handover`, a copyset that has only just lost its leader still counts as available, because the old
        leader reports a leader transfer before the new one does.
        """
        if not record.established:
            return False
        key = (record.pool, record.id)
        leader = self.leader(key, now)
        if leader and key in self.servers[leader].halted:
            return False
        if not leader:
            leaderless_seconds = now - self._leaderless_since.get(key, float("-inf"))
            if not (allow_handover and leaderless_seconds < self._limits.unhealthy_after):
                return False
        alive = sum(1 for m in record.members if self.online(m, now) is OnlineState.ONLINE)
        return alive > len(record.members) // 2

    def is_healthy(self, record: CopysetRecord, now: float, replicas: int) -> bool:
        """Return whether the copyset is available and all of its replicas are online, intact and up to date."""
        return (
            self.is_available(record, now, allow_handover=True)
            and len(record.members) >= replicas
            and all(self.has_reported(m) and self.online(m, now) is OnlineState.ONLINE for m in record.members)
            # A missing replica counts here at once, so that nobody stops another member during the grace period.
            and all((record.pool, record.id) in self.servers[m].replicas for m in record.members)
            and not self.lost(record, now)
            and not self.halted(record)
            and not self.behind(record)
        )
