"""Whether a copyset may be on its way to a chunkserver, which no record says yet: then it must not be retired."""

from __future__ import annotations

from curve_storage.mds.context import Core
from curve_storage.mds.view.builder import RETIRED
from curve_storage.mds.view.operations import Change


def reports_missing(core: Core, chunkserver: int) -> bool:
    """Those of the others, which tell what is being moved."""
    others = [r.id for r in core.tables.chunkservers.values() if r.admin != RETIRED and r.id != chunkserver]
    return core.monitor.in_grace(others, core.clock.monotonic())


def untold(core: Core, chunkserver: int) -> bool:
    """A copyset that could move there has no leader, and a member that has not reported to this MDS: that one alone
    may know of a move. It may be gone for good, so this does not bind a person."""
    tables, monitor = core.tables, core.monitor
    place = tables.chunkservers[chunkserver].place
    return any(
        key not in monitor.leaders
        for other in tables.chunkservers.values()
        if other.place == place and not (monitor.heard(other.id) and monitor.servers[other.id].full)
        for key in tables.copysets_of.get(other.id, ())
    )


def receives(core: Core, chunkserver: int) -> bool:
    """It may be about to become a member. A change outlasts its operator when that times out or the MDS changes."""
    if chunkserver in core.operators.by_target or _awaited(core, chunkserver):
        return True
    return any(
        report.change is Change.RUNNING and chunkserver in report.voters + report.learners
        for report in core.monitor.leaders.values()
    )


def _awaited(core: Core, chunkserver: int) -> bool:
    """A copyset has lost its leader in the middle of a change, and may need this one's vote."""
    monitor, records = core.monitor, core.tables.copysets
    return any(
        chunkserver in replica.voters and replica.epoch >= records[key].epoch
        for key in monitor.unled & records.keys()
        for holder in monitor.holders.get(key, ())
        if (replica := monitor.servers[holder].replicas.get(key)) is not None
    )
