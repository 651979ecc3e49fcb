"""Build the cluster view for the schedulers from the records and the chunkserver reports."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from curve_storage.feature_level import known
from curve_storage.mds.state.tables import CopysetKey, Tables
from curve_storage.mds.view.model import Group, Node, Step, View
from curve_storage.mds.view.operations import Change
from curve_storage.mds.view.reports import Beat, Disk, Monitor, Online

READWRITE, PENDING, RETIRED = 0, 1, 2
"""The administrative states of a chunkserver, as in `AdminState` in mds.proto. PENDING means "being drained"."""


def node(tables: Tables, monitor: Monitor, chunkserver: int, now: float) -> Node:
    """Describe one chunkserver for the schedulers."""
    record = tables.chunkservers[chunkserver]
    online = monitor.online(chunkserver, now)
    state = monitor.servers.get(chunkserver)
    beat = state.beat if state is not None else Beat()
    disk = beat.disk
    return Node(
        id=chunkserver,
        zone=record.zone,
        server=record.machine,
        place=record.place,
        online=online is Online.ONLINE and state is not None,
        offline=online is Online.OFFLINE or record.admin == RETIRED,
        draining=record.admin != READWRITE or disk is Disk.ERROR,
        writable=disk in (Disk.NORMAL, Disk.FORMATTING),
        settled=monitor.settled(chunkserver, now),
        level=known(record.level),
        free=beat.capacity - beat.used if beat.capacity else None,
        capacity=beat.capacity or None,
        per_copyset=beat.used // len(state.replicas) if state is not None and state.replicas else 0,
        chunks=tables.chunks_on.get(chunkserver, 0),
        failed=disk is Disk.ERROR,
    )


class Groups(Mapping[CopysetKey, Group]):
    """A mapping of all copysets as the schedulers see them. Each value is built on first access."""

    def __init__(self, tables: Tables, monitor: Monitor, now: float) -> None:
        self._tables, self._monitor, self._now = tables, monitor, now
        self._made: dict[CopysetKey, Group] = {}

    def __getitem__(self, key: CopysetKey) -> Group:
        made = self._made.get(key)
        if made is None:
            made = self._made[key] = self._make(key)
        return made

    def __iter__(self) -> Iterator[CopysetKey]:
        return iter(self._tables.copysets)

    def __len__(self) -> int:
        return len(self._tables.copysets)

    def _make(self, key: CopysetKey) -> Group:
        record, monitor = self._tables.copysets[key], self._monitor
        pool = self._tables.pools[record.pool]
        report = monitor.leaders.get(key)
        learners = frozenset(report.learners if report is not None else ())
        return Group(
            key=key,
            members=record.members,
            leader=monitor.leader(key, self._now),
            replicas=pool.replicas,
            zones=pool.zones,
            place=pool.place,
            changing=report is not None and report.change is Change.RUNNING,
            lost=monitor.lost(record, self._now),
            ghosts=frozenset(monitor.holders.get(key, ())) - learners - frozenset(record.members),
            learners=learners - frozenset(record.members),
            unreached=monitor.halted(record)
            | frozenset(report.unreached + report.behind if report is not None else ()),
            chunks=self._tables.chunks_in.get(key, 0),
        )


def attention(tables: Tables, monitor: Monitor, now: float) -> set[CopysetKey]:
    """Return the copysets that may be unhealthy, so that the rest need not be examined.

    A copyset is omitted if it has a leader and the right number of members, and all members are online, are not being
    drained and have reported an intact replica. In a large cluster the result is small.
    """
    found = tables.unsized | tables.crowded | tables.fresh | monitor.unled | monitor.lagging
    for number, record in tables.chunkservers.items():
        state = monitor.servers.get(number)
        if (
            state is None
            or not state.full
            or record.admin != READWRITE
            or state.beat.disk is Disk.ERROR
            or monitor.online(number, now) is not Online.ONLINE
        ):
            found.update(tables.copysets_of.get(number, ()))
            found.update(state.leads if state is not None else ())
        elif state.missing or state.corrupt or state.halted:
            found.update(state.missing, state.corrupt, state.halted)
    for number in tables.copysets_of.keys() - tables.chunkservers.keys():
        found |= tables.copysets_of[number]
    return found & tables.copysets.keys()


def view(tables: Tables, monitor: Monitor, steps: Mapping[CopysetKey, Step], *, now: float, per_node: int) -> View:
    """Build the cluster view. `steps` are in progress, and `per_node` limits concurrent copies to a chunkserver."""
    return View(
        {i: node(tables, monitor, i, now) for i, r in tables.chunkservers.items() if r.admin != RETIRED},
        Groups(tables, monitor, now),
        dict(steps),
        per_node=per_node,
        on=tables.copysets_of,
        led=Led(tables, monitor),
        attention=attention(tables, monitor, now),
    )


class Led(Mapping[int, set[CopysetKey]]):
    """A mapping from each chunkserver to the copysets that it leads, limited to copysets in the metadata."""

    def __init__(self, tables: Tables, monitor: Monitor) -> None:
        self._tables, self._monitor = tables, monitor

    def __getitem__(self, number: int) -> set[CopysetKey]:
        return self._monitor.servers[number].leads & self._tables.copysets.keys()

    def __iter__(self) -> Iterator[int]:
        return iter(self._monitor.servers)

    def __len__(self) -> int:
        return len(self._monitor.servers)
