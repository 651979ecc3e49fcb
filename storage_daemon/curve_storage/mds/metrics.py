"""The Prometheus metrics of the MDS."""

from __future__ import annotations

from curve_storage.mds import health
from curve_storage.mds.leader_term import LeaderTerm
from curve_storage.mds.scheduler_loop import NAMES
from curve_storage.mds.view.builder import RETIRED
from curve_storage.telemetry import metrics

_SNAPSHOT_EVENTS = frozenset(
    {
        "snapshot_created",
        "snapshot_failed",
        "snapshot_deleted",
        "volume_cloned",
        "volume_flattened",
        "volume_rolled_back",
    }
)


class MdsMetrics:
    """The metrics of one MDS process.

    Only the leader updates the cluster-wide gauges. Followers report 0 for `curve_mds_leader`.
    """

    def __init__(self) -> None:
        self._leader = metrics.gauge("curve_mds_leader", "1 if this MDS is the leader, otherwise 0")
        self._volumes = metrics.gauge("curve_mds_volumes", "Number of volumes, excluding the recycle bin")
        self._provisioned = metrics.gauge("curve_mds_volume_size_bytes", "Sum of the sizes of all volumes")
        self._allocated = metrics.gauge(
            "curve_mds_pool_allocated_bytes", "Bytes of the pool that are allocated to volumes", ("pool",)
        )
        self._capacity = metrics.gauge(
            "curve_mds_pool_capacity_bytes", "Usable capacity of the pool in bytes, after replication", ("pool",)
        )
        self._chunkservers = metrics.gauge(
            "curve_mds_chunkservers", "Number of chunkservers that are not retired, by state", ("state",)
        )
        self._copysets = metrics.gauge("curve_mds_copysets", "Copysets by state", ("state",))
        self._running = metrics.gauge("curve_mds_operators_running", "Replica moves and leader transfers in progress")
        self._sessions = metrics.gauge("curve_mds_sessions", "Sessions of open volumes")
        self._shared = metrics.gauge("curve_mds_shared_volumes", "Block volumes that are attached for sharing")
        self._owner_changes = metrics.counter(
            "curve_mds_ownership_changes", "Times that a node became the owner of a shared block volume"
        )
        self._recycled = metrics.gauge("curve_mds_recycle_bin_volumes", "Volumes in the recycle bin")
        self._waiting = metrics.gauge(
            "curve_mds_removals_waiting", "Deleted volumes whose removal is blocked by unavailable chunkservers"
        )
        self._level = metrics.gauge("curve_mds_feature_level", "Feature level of the cluster")
        self._schedulers = metrics.gauge(
            "curve_mds_scheduler_enabled", "1 if the scheduler is enabled, otherwise 0", ("scheduler",)
        )
        self._operations = metrics.counter(
            "curve_mds_operators", "Replica moves and leader transfers, by outcome", ("outcome",)
        )
        self._terms = metrics.counter("curve_mds_terms", "Times this MDS became leader")
        self._snapshots = metrics.gauge("curve_mds_snapshots", "Snapshots of volumes, ready or hidden", ("state",))
        self._snapshot_bytes = metrics.gauge(
            "curve_mds_snapshot_bytes", "Bytes per replica that were written on top of snapshots", ("poolset",)
        )
        self._clones = metrics.gauge(
            "curve_mds_dependent_volumes", "Volumes that share data with a snapshot, lazy or flattening", ("state",)
        )
        self._snapshot_events = metrics.counter(
            "curve_mds_snapshot_operations", "Operations on snapshots and clones, by event", ("event",)
        )
        self._cleanups_waiting = metrics.gauge(
            "curve_mds_snapshot_cleanups_waiting", "Volumes whose background work on snapshots or clones is blocked"
        )

    def became_leader(self) -> None:
        self._leader.set(1)
        self._terms.inc()

    def stopped_leading(self) -> None:
        self._leader.set(0)

    def event(self, name: str) -> None:
        """Count the events of scheduler operations, snapshots, clones and shared volumes, and ignore all others."""
        if name == "volume_acquired":
            self._owner_changes.inc()
        if name in _SNAPSHOT_EVENTS:
            self._snapshot_events.labels(name).inc()
        if name.startswith("operator_"):
            self._operations.labels(name.removeprefix("operator_")).inc()

    def collect(self, term: LeaderTerm) -> None:
        """Update the cluster-wide gauges from the state of the current term."""
        context = term.context
        now = context.clock.monotonic()
        self._volumes.set(sum(1 for e in context.tables.entries.values() if not e.directory and not e.deleted_ms))
        self._shared.set(sum(1 for e in context.tables.entries.values() if e.shared))
        self._provisioned.set(sum(context.tables.live_bytes.values()))
        # Drop the series of pools that have been deleted.
        self._capacity.clear()
        self._allocated.clear()
        for pool in context.tables.pools.values():
            self._capacity.labels(pool.name).set(context.pool_capacity(pool))
            self._allocated.labels(pool.name).set(context.tables.allocated_in(pool.id))
        states = {"online": 0, "unstable": 0, "offline": 0}
        for record in context.tables.chunkservers.values():
            if record.admin != RETIRED:
                states[context.monitor.online(record.id, now).name.lower()] += 1
        for state, count in states.items():
            self._chunkservers.labels(state).set(count)
        counts = health.count_copysets(context)
        self._copysets.labels("all").set(counts.total)
        self._copysets.labels("available").set(counts.available)
        self._copysets.labels("healthy").set(counts.healthy)
        self._running.set(len(context.operations.running))
        self._sessions.set(term.sessions.count())
        self._recycled.set(len(context.tables.recycled()))
        self._level.set(context.tables.level)
        for name in NAMES:
            self._schedulers.labels(name).set(context.scheduler_enabled(name))
        self._waiting.set(len(term.garbage_collector.blocked))
        self._collect_snapshots(term)

    def _collect_snapshots(self, term: LeaderTerm) -> None:
        context, tables = term.context, term.context.tables
        ready = sum(map(tables.count_snapshots, tables.snapshots))
        self._snapshots.labels("ready").set(ready)
        self._snapshots.labels("hidden").set(sum(map(len, tables.snapshots.values())) - ready)
        dependent = [entry for volume in tables.layered if (entry := tables.entries[volume]).sources]
        self._clones.labels("lazy").set(sum(not entry.flattening for entry in dependent))
        self._clones.labels("flattening").set(sum(entry.flattening for entry in dependent))
        self._snapshot_bytes.clear()
        for poolset in {pool.poolset for pool in context.block_pools()}:
            self._snapshot_bytes.labels(poolset).set(context.snapshot_bytes(poolset))
        self._cleanups_waiting.set(len(term.snapshot_cleaner.blocked))
