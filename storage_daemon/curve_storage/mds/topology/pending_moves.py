"""Detect replica moves to a chunkserver that are not recorded yet. Such a chunkserver must not be retired.

To *retire* a drained chunkserver is to remove it from the cluster. `context.tables` has the records from etcd,
`monitor` what heartbeats have reported, and `operations` the moves that this MDS is running.

A copyset's record gets a new member only when the membership change has finished. A chunkserver that is empty according
to the records may therefore already have a vote that the copyset needs, and retirement is permanent. A *full report* is
a heartbeat that lists all replicas of its sender.
"""

from curve_storage.mds.context import MdsContext
from curve_storage.mds.view.builder import RETIRED
from curve_storage.mds.view.operations import ChangeState


def reports_missing(context: MdsContext, chunkserver: int) -> bool:
    """Return whether a new MDS leader still lacks reports that could reveal a replica move to this chunkserver."""
    others = [r.id for r in context.tables.chunkservers.values() if r.admin != RETIRED and r.id != chunkserver]
    return context.monitor.in_grace(others, context.clock.monotonic())


def may_have_unreported_move(context: MdsContext, chunkserver: int) -> bool:
    """Return whether a replica may be moving to this chunkserver without the MDS having been notified.

    That is possible if a copyset in the same pool has no known leader, which would report the move, and has a member
    without a full report, which may be the only one that knows of it. The member may never return, so this blocks only
    automatic retirement, not an administrator's request.
    """
    tables = context.tables
    monitor = context.monitor
    # A place is the kind and name of a pool. Replicas move only within one.
    place = tables.chunkservers[chunkserver].place
    return any(
        key not in monitor.leaders
        for other in tables.chunkservers.values()
        if other.place == place and not (monitor.has_reported(other.id) and monitor.servers[other.id].has_full_report)
        for key in tables.copysets_of.get(other.id, ())
    )


def is_move_target(context: MdsContext, chunkserver: int) -> bool:
    """Return whether the chunkserver may be about to join a copyset.

    The leaders' reports are checked too, because a membership change continues after its operation times out or the MDS
    leader changes.
    """
    if chunkserver in context.operations.by_target or _is_needed_for_election(context, chunkserver):
        return True
    return any(
        report.change is ChangeState.RUNNING and chunkserver in report.voters + report.learners
        for report in context.monitor.leaders.values()
    )


def _is_needed_for_election(context: MdsContext, chunkserver: int) -> bool:
    """Return whether a copyset that lost its leader during a membership change may need this chunkserver's vote.

    Without a leader, only the reports of the chunkservers that hold a replica show the new voters. Each completed
    membership change increments a copyset's *epoch*, so a report with a lower epoch than the record's is outdated.
    """
    monitor = context.monitor
    records = context.tables.copysets
    return any(
        chunkserver in replica.voters and replica.epoch >= records[key].epoch
        for key in monitor.leaderless & records.keys()
        for holder in monitor.holders.get(key, ())
        if (replica := monitor.servers[holder].replicas.get(key)) is not None
    )
