"""Combine the reports of the processes that serve a disk, so that administrators see a single disk."""

from collections.abc import Sequence
from typing import NamedTuple

from curve_storage.mds.state.records import ChunkServerRecord
from curve_storage.mds.state.tables import Tables
from curve_storage.mds.view.reports import ClusterMonitor, DiskState, OnlineState

_WORST_FIRST = (DiskState.ERROR, DiskState.FULL, DiskState.FORMATTING, DiskState.NORMAL)


class DiskCondition(NamedTuple):
    """The condition of a disk, which is in each respect that of its worst process.

    Attributes:
        last_seen_wall: The wall time of the last heartbeat, or 0 if there has been none.
    """

    online: OnlineState
    state: DiskState
    format_percent: int
    last_seen_wall: float


def find_condition(monitor: ClusterMonitor, processes: Sequence[ChunkServerRecord], now: float) -> DiskCondition:
    reports = [monitor.servers.get(each.id) for each in processes]
    return DiskCondition(
        online=max((monitor.online(each.id, now) for each in processes), key=lambda online: online.value),
        state=min((each.beat.disk if each else DiskState.NORMAL for each in reports), key=_WORST_FIRST.index),
        format_percent=min(each.beat.format_percent if each else 0 for each in reports),
        last_seen_wall=min(each.last_seen_wall if each else 0.0 for each in reports),
    )


def has_failed(monitor: ClusterMonitor, chunkserver: int) -> bool:
    state = monitor.servers.get(chunkserver)
    return state is not None and state.beat.disk is DiskState.ERROR


def is_gone(tables: Tables, monitor: ClusterMonitor, chunkserver: int, now: float) -> bool:
    """Return whether the disk of a chunkserver has failed, or all its processes are silent."""
    is_silent = all(monitor.online(each.id, now) is not OnlineState.ONLINE for each in tables.processes_of(chunkserver))
    return is_silent or has_failed(monitor, chunkserver)


def find_replacement(tables: Tables, record: ChunkServerRecord) -> ChunkServerRecord | None:
    """Return the newest disk that has registered in the place of this one, as it does after it was erased."""
    first = tables.processes_of(record.id)[0]
    later = (each for each in tables.chunkservers.values() if each.is_first_process and each.id > first.id)
    same_place = (each for each in later if first.name and _location(each) == _location(first))
    return max(same_place, key=lambda each: each.id, default=None)


def _location(record: ChunkServerRecord) -> tuple[int, str, str, str]:
    return record.kind, record.server, record.name, record.disk_path
