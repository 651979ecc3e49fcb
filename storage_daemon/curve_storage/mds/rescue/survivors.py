"""Decide what becomes of the copysets that have members on lost disks. This module performs no I/O.

An administrator declares disks *lost* in a *rescue*. `rescue.procedure` acts on these decisions, and
`api.rescue_preview` shows them in advance. A copyset has one of these outcomes:

    QUORUM        Its survivors can elect a leader by themselves.
    WAITING       They cannot, but a silent member may still return.
    SURVIVOR      It continues from its most current survivor, which may lack acknowledged writes.
    NO_SURVIVOR   It is given up.

The replicas' own memberships count, and not the copyset's record, which lags behind a membership change. A *survivor*
is an intact replica on a disk that is neither lost nor retired. A member is *gone* if it can never vote again: its disk
is lost or retired, or its replica is corrupt or missing. It is *silent* if the MDS does not know its replica's state.

A restore of the metadata can also find a copyset whose creation was *interrupted*: no reported replica has been used.
Unless enough replicas exist to elect a leader, it has no survivor. `topology.new_copysets` gives the reason.
"""

from collections.abc import Collection, Set
from dataclasses import dataclass
from enum import Enum

from curve_storage.mds.state.records import CopysetRecord
from curve_storage.mds.state.tables import CopysetKey, Tables
from curve_storage.mds.topology.new_copysets import may_create_voters
from curve_storage.mds.view.builder import RETIRED
from curve_storage.mds.view.reports import ClusterMonitor, DiskState, OnlineState, ReplicaReport


class Outcome(Enum):
    """What becomes of a copyset. The values match `RescueOutcome` in mds.proto."""

    QUORUM = 0
    SURVIVOR = 1
    WAITING = 2
    NO_SURVIVOR = 3


@dataclass(frozen=True, slots=True)
class Assessment:
    """The outcome for one copyset.

    Attributes:
        survivor: The member with the most current replica, for the outcome SURVIVOR.
        awaited: The silent members, for the outcome WAITING.
    """

    outcome: Outcome
    survivor: int = 0
    awaited: tuple[int, ...] = ()


class Assessor:
    """Assesses copysets at one moment, on the assumption that the chunkservers in `lost` never return."""

    def __init__(self, tables: Tables, monitor: ClusterMonitor, lost: Set[int], now: float) -> None:
        self._tables = tables
        self._monitor = monitor
        self._lost = lost
        self._now = now

    def is_affected(self, key: CopysetKey) -> bool:
        """Return whether a copyset was interrupted, or has a lost voter according to its record or a replica."""
        record = self._tables.copysets[key]
        if self._is_interrupted(record):
            return True
        voters = set(record.members)
        for report in self._reports(key).values():
            # A replica with an older epoch has left the copyset, or has yet to learn of a completed change.
            if report.epoch >= record.epoch:
                voters.update(report.voters, report.outgoing)
        if not self._lost.isdisjoint(voters):
            return True
        # Since the backup, the copyset may have moved to disks that are now lost. No report would name them.
        return self._tables.restore is not None and bool(self._lost) and self._has_moved(record, voters)

    def assess(self, key: CopysetKey) -> Assessment:
        """Return whether a copyset can still elect a leader, and otherwise from which replica it can continue."""
        record = self._tables.copysets[key]
        # A leader that has removed itself has the whole log, although it is no member. A new replica may be empty.
        reports = self._reports(key).items()
        survivors = {member: report for member, report in reports if report.last_index or _is_member(member, report)}
        if any(_can_be_elected(report, survivors) for report in survivors.values()):
            return Assessment(Outcome.QUORUM)
        best = max(survivors, key=lambda member: (_position(survivors[member]), -member), default=0)
        members = {*record.members, *(survivors[best].voters + survivors[best].outgoing if best else ())}
        # The record and the best replica may both be from before a move, so any disk of the pool might be a member.
        members.update(self._list_unheard_disks(record.pool))
        # A silent member may complete a quorum, or have more of the log.
        if awaited := tuple(sorted(member for member in members if self._is_silent(member, record))):
            return Assessment(Outcome.WAITING, awaited=awaited)
        if not best or self._is_interrupted(record):
            return Assessment(Outcome.NO_SURVIVOR)
        return Assessment(Outcome.SURVIVOR, best)

    def is_settled(self, key: CopysetKey) -> bool:
        """Return whether the reported logs of a copyset's survivors are final, because nobody can append to them."""
        # `beat.lost` has the members that a chunkserver ignores. It must know of all lost ones, and have no leader.
        return all(
            self._lost <= self._monitor.servers[member].beat.lost and not report.leader
            for member, report in self._reports(key).items()
        )

    def is_gone(self, member: int, record: CopysetRecord) -> bool:
        """Return whether a member of a copyset can never vote in it again."""
        if self._has_left(member):
            return True
        if not self._is_reporting(member):
            return False
        key = record.pool, record.id
        if (report := self._monitor.servers[member].replicas.get(key)) is not None:
            return report.corrupt
        # The member has no replica. It can still get a voting one only if the copyset is new and has no data yet.
        return not may_create_voters(self._tables, record)

    def count_missing_entries(self, key: CopysetKey, survivor: int) -> int | None:
        """Return how many entries a survivor lacks at least, or None if the reports do not tell."""
        leader = self._monitor.leaders.get(key)
        if leader is None or leader.leader not in self._lost:
            return None
        servers = self._monitor.servers
        # The lost leader's last report is still included here. An entry that any replica has applied was committed.
        applied = max(servers[holder].replicas[key].applied for holder in self._monitor.holders[key])
        if (missing := applied - servers[survivor].replicas[key].last_index) > 0:
            return missing
        # The leader may have committed more entries after its last report. The result is 0 only if the survivor was
        # online and keeping up at the time of that report.
        was_down = servers[survivor].online_since > servers[leader.leader].last_seen
        return None if was_down or survivor in leader.behind else 0

    def _is_interrupted(self, record: CopysetRecord) -> bool:
        is_restoring = self._tables.restore is not None
        return is_restoring and not record.established and self._monitor.is_unused((record.pool, record.id))

    def _has_moved(self, record: CopysetRecord, voters: Set[int]) -> bool:
        """Return whether a copyset has left one of these voters, and all the replicas that remain are intact."""
        key = record.pool, record.id
        holders = {each for each in self._monitor.holders.get(key, ()) if not self._has_left(each)}
        return holders == self._reports(key).keys() and any(self.is_gone(each, record) for each in voters)

    def _list_unheard_disks(self, pool: int) -> list[int]:
        """Return the chunkservers that may belong to a pool, and whose replicas the MDS does not know."""
        chunkservers = self._tables.chunkservers
        place = self._tables.pools[pool].place
        known = (each.id for each in chunkservers.values() if each.place == place)
        # The pool of a disk that restored metadata lacks is unknown until it registers.
        unknown = self._monitor.used_before_restore - chunkservers.keys()
        return [each for each in (*known, *unknown) if not self._is_reporting(each)]

    def _is_silent(self, member: int, record: CopysetRecord) -> bool:
        return not self.is_gone(member, record) and member not in self._reports((record.pool, record.id))

    def _has_left(self, member: int) -> bool:
        """Return whether a chunkserver is lost or retired."""
        known = self._tables.chunkservers.get(member)
        return member in self._lost or (known is not None and known.admin == RETIRED)

    def _is_reporting(self, member: int) -> bool:
        state = self._monitor.servers.get(member)
        if state is None or not state.has_full_report or state.beat.disk is DiskState.ERROR:
            return False
        return self._monitor.online(member, self._now) is OnlineState.ONLINE

    def _reports(self, key: CopysetKey) -> dict[int, ReplicaReport]:
        """Return the reports of a copyset's intact replicas on the disks that work and have not left."""
        holders = (each for each in self._monitor.holders.get(key, ()) if not self._has_left(each))
        reports = {each: self._monitor.servers[each].replicas[key] for each in holders if self._is_reporting(each)}
        return {member: report for member, report in reports.items() if not report.corrupt}


def _is_member(member: int, report: ReplicaReport) -> bool:
    """Return whether a replica is in its own membership, without which it does not vote."""
    return member in report.voters or member in report.outgoing or member in report.learners


def _position(report: ReplicaReport) -> tuple[int, int]:
    """Return the end of a replica's log, by which Raft compares candidates."""
    return report.last_term, report.last_index


def _can_be_elected(candidate: ReplicaReport, survivors: dict[int, ReplicaReport]) -> bool:
    """Return whether the survivors that would vote for a replica are a quorum of its membership."""
    members = (member for member, report in survivors.items() if _is_member(member, report))
    votes = {member for member in members if _position(survivors[member]) <= _position(candidate)}
    return _is_majority(votes, candidate.voters) and (not candidate.outgoing or _is_majority(votes, candidate.outgoing))


def _is_majority(votes: set[int], voters: Collection[int]) -> bool:
    return len(votes.intersection(voters)) > len(voters) // 2
