"""Build the cluster view for the schedulers from the records and the chunkserver reports.

`tables` holds the records from etcd, and `monitor` what the heartbeats have reported. `view.model` defines the fields
of the views. A *suspect* is a copyset that may be unhealthy, and only suspects are examined for repairs.

A chunkserver is ONLINE, then UNSTABLE once it misses heartbeats, and OFFLINE when it has been silent for so long that
its replicas must be rebuilt. An UNSTABLE one is neither `online` nor `offline` in its view. A replica is *halted* if it
needs a newer version to continue. A copyset is *unestablished* while its initial replicas are being created.
It is *lagging* if it has learners, which are new members that do not vote yet, or voters that are behind. A `place` is
the kind and the name of a pool, and replicas move only between daemons that have the same one.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping

from curve_storage.mds.state.tables import CopysetKey, Tables
from curve_storage.mds.view.local_disks import may_be_mount_point
from curve_storage.mds.view.model import ChunkServerView, ClusterView, CopysetView, Step, placement_rules
from curve_storage.mds.view.operations import ChangeState, Operations
from curve_storage.mds.view.reports import ClusterMonitor, DiskState, OnlineState, ServerReport
from curve_storage.units import CHUNK_SIZE

# The administrative states of a chunkserver, as in `AdminState` in mds.proto. PENDING means "being drained".
READWRITE = 0
PENDING = 1
RETIRED = 2
_NOBODY = frozenset[int]()
"""Shared by all views, because thousands of empty sets would trigger full garbage collections."""


def build_chunkserver_view(tables: Tables, monitor: ClusterMonitor, chunkserver: int, now: float) -> ChunkServerView:
    """Describe one chunkserver for the schedulers."""
    record = tables.chunkservers[chunkserver]
    online = monitor.online(chunkserver, now)
    state = monitor.servers.get(chunkserver)
    beat = state.beat if state is not None else ServerReport()
    disk = beat.disk
    processes = tables.processes_of(chunkserver)
    return ChunkServerView(
        id=chunkserver,
        zone=record.zone,
        server=record.machine,
        place=record.place,
        # A new MDS leader presumes silent chunkservers to be online for a while, but gives them no work.
        online=online is OnlineState.ONLINE and state is not None,
        offline=online is OnlineState.OFFLINE or record.admin == RETIRED,
        # The replicas of a failed disk must move elsewhere, as if an administrator had drained it.
        draining=record.admin != READWRITE or disk is DiskState.ERROR,
        # An empty disk of a local pool may be the bare mount point of an unmounted disk. Data that is moved there would
        # disappear when that disk is mounted again.
        writable=disk in (DiskState.NORMAL, DiskState.FORMATTING)
        and not may_be_mount_point(tables, monitor, chunkserver, now),
        warmed_up=monitor.is_warmed_up(chunkserver, now),
        free=beat.capacity - beat.used if beat.capacity else None,
        capacity=beat.capacity or record.capacity or None,
        # The average bytes of one replica on this disk.
        per_copyset=beat.used // len(state.replicas) if state is not None and state.replicas else 0,
        chunks=tables.chunks_on.get(chunkserver, 0),
        failed=disk is DiskState.ERROR,
        processes=tuple(each.id for each in processes) if len(processes) > 1 else (),
    )


class LazyCopysetViews(Mapping[CopysetKey, CopysetView]):
    """A mapping of all copysets as the schedulers see them. Each value is built on first access."""

    def __init__(self, tables: Tables, monitor: ClusterMonitor, now: float) -> None:
        self._tables = tables
        self._monitor = monitor
        self._now = now
        self._cache: dict[CopysetKey, CopysetView] = {}

    def __getitem__(self, key: CopysetKey) -> CopysetView:
        copyset_view = self._cache.get(key)
        if copyset_view is None:
            copyset_view = self._cache[key] = self._build(key)
        return copyset_view

    def __iter__(self) -> Iterator[CopysetKey]:
        return iter(self._tables.copysets)

    def __len__(self) -> int:
        return len(self._tables.copysets)

    def _build(self, key: CopysetKey) -> CopysetView:
        record = self._tables.copysets[key]
        monitor = self._monitor
        pool = self._tables.pools[record.pool]
        report = monitor.leaders.get(key)
        learners = report.learners if report is not None else ()
        # These have a replica without being members: either they are joining (learners), or the replica is left over.
        outsiders = [holder for holder in monitor.holders.get(key, ()) if holder not in record.members]
        # The members that should not become leader: clients cannot reach them, they lag behind, or they are halted.
        unreached = report.unreached + report.behind if report is not None else ()
        return CopysetView(
            key=key,
            members=record.members,
            leader=monitor.leader(key, self._now),
            replicas=pool.replicas,
            zones=pool.zones,
            place=pool.place,
            changing=report is not None and report.change is ChangeState.RUNNING,
            lost=monitor.lost(record, self._now) or _NOBODY,
            stale_holders=frozenset(outsiders).difference(learners) if outsiders else _NOBODY,
            learners=frozenset(learners).difference(record.members) if learners else _NOBODY,
            unreached=monitor.halted(record).union(unreached) or _NOBODY,
            chunks=self._tables.chunks_in.get(key, 0),
        )


def find_suspect_copysets(tables: Tables, monitor: ClusterMonitor, now: float) -> set[CopysetKey]:
    """Return the copysets that may be unhealthy, so that the rest need not be examined.

    A copyset is omitted if it has a leader and the right number of members, and all members are online, are not being
    drained and have reported an intact replica. In a large cluster the result is small.
    """
    result = (
        tables.wrong_replica_count
        | tables.zone_violations
        | tables.unestablished
        | monitor.leaderless
        | monitor.lagging
    )
    for chunkserver_id, record in tables.chunkservers.items():
        state = monitor.servers.get(chunkserver_id)
        if (
            state is None
            or not state.has_full_report
            or record.admin != READWRITE
            or state.beat.disk is DiskState.ERROR
            or monitor.online(chunkserver_id, now) is not OnlineState.ONLINE
        ):
            result.update(tables.copysets_of.get(chunkserver_id, ()))
            result.update(state.leads if state is not None else ())
        elif state.missing or state.corrupt or state.halted:
            result.update(state.missing, state.corrupt, state.halted)
    # A member without a chunkserver record is missed by the loop above, and certainly is not healthy.
    for chunkserver_id in tables.copysets_of.keys() - tables.chunkservers.keys():
        result |= tables.copysets_of[chunkserver_id]
    # Heartbeats can also name copysets that have no record.
    return result & tables.copysets.keys()


def sort_by_urgency(
    tables: Tables, monitor: ClusterMonitor, operations: Operations, keys: Iterable[CopysetKey], now: float
) -> list[CopysetKey]:
    """Sort copysets in the order in which the schedulers handle them, without the cost of building their views.

    Those with a replica to rebuild come first, and among them those with the fewest replicas left. Ties go to those
    with fewer failed attempts, and then to those on failed disks.
    """
    states = {number: monitor.online(number, now) for number in tables.chunkservers}
    online = {number for number, state in states.items() if state is OnlineState.ONLINE}
    present = {number for number, state in states.items() if state is not OnlineState.OFFLINE}
    failed = {number for number, state in monitor.servers.items() if state.beat.disk is DiskState.ERROR}
    lost = Counter(key for state in monitor.servers.values() for key in (*state.missing, *state.corrupt))
    attempts = {key: each.total() for key, each in operations.failed_attempts.items()}

    def rank(key: CopysetKey) -> tuple[bool, int, int, bool]:
        members = tables.copysets[key].members
        replicas = tables.pools[key[0]].replicas
        # `whole` means that nothing must be rebuilt yet. `absent` also counts members that are only briefly down.
        whole = key not in lost and len(present.intersection(members)) >= replicas
        absent = replicas - len(online.intersection(members)) + lost.get(key, 0)
        return whole, -absent, attempts.get(key, 0), failed.isdisjoint(members)

    return sorted(keys, key=rank)


def build_view(
    tables: Tables,
    monitor: ClusterMonitor,
    steps: Mapping[CopysetKey, Step],
    *,
    now: float,
    per_node: int,
    suspects: Iterable[CopysetKey] | None = None,
) -> ClusterView:
    """Build the snapshot of chunkservers and copysets on which the schedulers base their decisions.

    `steps` are the replica moves and leader transfers in progress. `per_node` is the maximum number of replicas that
    are copied to one chunkserver at a time. `suspects` limits the copysets that are examined for repairs.
    """
    return ClusterView(
        {
            i: build_chunkserver_view(tables, monitor, i, now)
            for i, r in tables.chunkservers.items()
            if r.admin != RETIRED
        },
        LazyCopysetViews(tables, monitor, now),
        dict(steps),
        per_node=per_node,
        by_member=tables.copysets_of,
        by_leader=CopysetsByLeader(tables, monitor),
        suspects=find_suspect_copysets(tables, monitor, now)
        if suspects is None
        else [key for key in suspects if key in tables.copysets],
        sizes=CopysetSizes(tables, monitor),
        rules=placement_rules(tables.pools.values()),
    )


class CopysetSizes:
    """A callable that returns the total size of the given copysets in bytes, counting one replica of each.

    The used space of the disks would be a poor basis for balancing, because it includes replicas that are being copied
    or are in the trash. The allocated chunks stand in for a size that no leader has reported yet.
    """

    def __init__(self, tables: Tables, monitor: ClusterMonitor) -> None:
        self._chunks = tables.chunks_in
        self._reported = monitor.sizes

    def __call__(self, keys: Iterable[CopysetKey]) -> int:
        chunks = self._chunks
        reported = self._reported
        return sum(size if (size := reported.get(key)) is not None else chunks.get(key, 0) * CHUNK_SIZE for key in keys)


class CopysetsByLeader(Mapping[int, set[CopysetKey]]):
    """A mapping from each chunkserver to the copysets that it leads, limited to copysets in the metadata."""

    def __init__(self, tables: Tables, monitor: ClusterMonitor) -> None:
        self._tables = tables
        self._monitor = monitor

    def __getitem__(self, chunkserver_id: int) -> set[CopysetKey]:
        return self._monitor.servers[chunkserver_id].leads & self._tables.copysets.keys()

    def __iter__(self) -> Iterator[int]:
        return iter(self._monitor.servers)

    def __len__(self) -> int:
        return len(self._monitor.servers)
