"""The Prometheus metrics of the MDS. Only the leader describes the cluster, so sums over all members are correct.

The values are read from the MDS's records at each scrape. A *survey* lists the copysets that have a problem. Taking it
can be slow, so a scrape does that in steps (`prepare_samples`), whereas `samples` cannot wait and takes it at once.

A clone *shares* the data of the snapshots in its `sources`, until *flattening* has copied that data into it. A *hidden*
snapshot exists only for such clones. A volume is *charged* the space that counts against its pool (`view.ledger`), and
its *facts* are the copy of its records that copysets keep for a restore of the metadata. An *unstable* server has
missed heartbeats, but not for long enough to count as offline.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from itertools import product

from curve_storage.mds import health
from curve_storage.mds.context import MdsContext
from curve_storage.mds.copyset_survey import CopysetSurvey
from curve_storage.mds.leader_term import LeaderTerm
from curve_storage.mds.master_keys import encrypted_filesystems, encrypted_volumes
from curve_storage.mds.scheduler_loop import NAMES
from curve_storage.mds.state.records import BLOCK, META
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.view.builder import build_view
from curve_storage.mds.view.disks import find_condition
from curve_storage.mds.view.model import ClusterView
from curve_storage.mds.view.reports import OnlineState
from curve_storage.model import snapshot_space
from curve_storage.telemetry import claims, metrics, scraped
from curve_storage.telemetry.scraped import Sample, ScrapeCollector
from curve_storage.units import in_whole_chunks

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
_KINDS = {BLOCK: "chunkserver", META: "metaserver"}
_DISK = ("disk", "node", "zone", "kind")
_VOLUME = claims.VOLUME_METRIC_LABELS

_LEADER = scraped.gauge("curve_mds_leader", "1 if this MDS is the leader, otherwise 0")
_ETCD_UP = scraped.gauge("curve_mds_etcd_up", "1 if etcd answers this MDS, otherwise 0")
_HEALTH = scraped.gauge("curve_cluster_health", "1 for the cluster's current health, 0 for the others", ("state",))
_REASON = scraped.gauge(
    "curve_cluster_health_reason", "1 for each reason why the cluster is not healthy", ("reason", "severity")
)
_COPYSETS = scraped.gauge("curve_mds_copysets", "Copysets that are healthy, degraded or unavailable", ("state",))
_LEVEL = scraped.gauge("curve_mds_feature_level", "Feature level of the cluster")
_CLOCK = scraped.gauge("curve_clock_offset_seconds", "How far a node's clock is ahead of the cluster's", ("node",))
_SCHEDULER = scraped.gauge("curve_scheduler_enabled", "1 if the scheduler is enabled, otherwise 0", ("scheduler",))
_MOVES_RUNNING = scraped.gauge("curve_scheduler_moves_running", "Replica moves and leader transfers in progress")
_REBUILD = scraped.gauge(
    "curve_rebuild_remaining_bytes", "Estimated size of the replicas that are missing, offline or on a draining disk"
)

_POOL_CAPACITY = scraped.gauge("curve_pool_capacity_bytes", "Usable capacity after replication", ("pool",))
_POOL_USED = scraped.gauge("curve_pool_used_bytes", "Used space on the pool's disks after replication", ("pool",))
_POOL_ALLOCATED = scraped.gauge("curve_pool_allocated_bytes", "Space allocated to volumes, written or not", ("pool",))

_SERVERS = scraped.gauge(
    "curve_mds_chunkservers", "Chunkservers and metaservers that are online, unstable or offline", ("kind", "state")
)
_DISK_INFO = scraped.gauge(
    "curve_disk_info", "1 for each disk that is not retired", (*_DISK, "address", "path", "version")
)
_DISK_UP = scraped.gauge("curve_disk_up", "1 if the disk is online and has not failed, otherwise 0", _DISK)
_DISK_DRAINING = scraped.gauge("curve_disk_draining", "1 if the disk's replicas must move elsewhere", _DISK)
_DISK_COPYSETS = scraped.gauge("curve_disk_copysets", "Copysets that have a replica on the disk", _DISK)
_DISK_SCATTER = scraped.gauge("curve_disk_scatter_width", "Other disks with which the disk shares a copyset", _DISK)
_DISK_CAPACITY = scraped.gauge("curve_disk_capacity_bytes", "Capacity of the disk", _DISK)
_DISK_USED = scraped.gauge("curve_disk_used_bytes", "Used space that the disk last reported", _DISK)

_VOLUMES = scraped.gauge("curve_mds_volumes", "Number of volumes, excluding the trash")
_PROVISIONED = scraped.gauge("curve_mds_volume_size_bytes", "Sum of the sizes of all volumes")
_SESSIONS = scraped.gauge("curve_mds_sessions", "Sessions of open volumes")
_SHARED = scraped.gauge("curve_mds_shared_volumes", "Block volumes that are attached for sharing")
_TRASHED = scraped.gauge("curve_mds_trash_volumes", "Volumes in the trash")
_REMOVALS = scraped.gauge(
    "curve_mds_removals_waiting", "Deleted volumes whose removal is blocked by unavailable chunkservers"
)
_VOLUME_SIZE = scraped.gauge("curve_volume_size_bytes", "Size of the volume", _VOLUME)
_VOLUME_ALLOCATED = scraped.gauge(
    "curve_volume_allocated_bytes", "Bytes per replica that are stored for the volume's current contents", _VOLUME
)
_VOLUME_RESTORED = scraped.gauge(
    "curve_volume_restored_ratio", "The part of its backup that an unfinished instant restore has copied", _VOLUME
)
_VOLUME_HELD = scraped.gauge("curve_volume_held_bytes", "Bytes per replica that only its snapshots hold", _VOLUME)
_VOLUME_HELD_LIMIT = scraped.gauge(
    "curve_volume_held_limit_bytes", "The held bytes from which no further snapshot is taken", _VOLUME
)
_VOLUME_REPLICAS = scraped.gauge(
    "curve_volume_healthy_replicas", "Fewest healthy replicas among the volume's copysets, if it has any", _VOLUME
)
_VOLUME_LOCAL_FAULT = scraped.gauge(
    "curve_volume_local_fault", "1 for each volume whose only replica is unavailable, full or damaged", _VOLUME
)
_VOLUME_SNAPSHOTS = scraped.gauge("curve_volume_snapshots", "Snapshots of the volume", _VOLUME)
_VOLUME_IOPS = scraped.gauge("curve_volume_iops_limit", "Limit on requests per second, if it is set", _VOLUME)
_VOLUME_BANDWIDTH = scraped.gauge(
    "curve_volume_bandwidth_limit_bytes", "Limit on bytes per second, if it is set", _VOLUME
)
_KEY_VOLUMES = scraped.gauge(
    "curve_mds_encrypted_volumes", "Encrypted volumes that need each master key, including deleted ones", ("key",)
)
_KEY_FILESYSTEMS = scraped.gauge(
    "curve_mds_encrypted_filesystems", "Encrypted file systems that need each master key", ("key",)
)
_VOLUME_ENCRYPTED = scraped.gauge("curve_volume_encrypted", "1 for each volume that is encrypted", _VOLUME)

_SNAPSHOTS = scraped.gauge("curve_mds_snapshots", "Snapshots of volumes, ready or hidden", ("state",))
_SNAPSHOT_BYTES = scraped.gauge("curve_mds_snapshot_bytes", "Bytes per replica that only snapshots hold", ("pool",))
_CHARGED = scraped.gauge(
    "curve_mds_charged_bytes", "Bytes per replica that are charged to volumes, including deleted ones", ("pool",)
)
_RECLAIMABLE = scraped.gauge("curve_mds_trash_bytes", "Bytes per replica that purging the trash frees", ("pool",))
_CLONES = scraped.gauge(
    "curve_mds_dependent_volumes", "Volumes that depend on a snapshot, sharing or flattening", ("state",)
)
_UNRECORDED = scraped.gauge(
    "curve_mds_unrecorded_volumes", "Volumes whose latest changes the copysets may not have recorded for a restore yet"
)
_CLEANUPS = scraped.gauge(
    "curve_mds_snapshot_cleanups_waiting", "Volumes whose background work on snapshots or clones is blocked"
)


class MdsMetrics(ScrapeCollector):
    """The metrics of one MDS process. `leading_term` returns None unless it is the leader."""

    def __init__(self, leading_term: Callable[[], LeaderTerm | None], is_etcd_up: Callable[[], bool]) -> None:
        self._leading_term = leading_term
        self._is_etcd_up = is_etcd_up
        self._terms = metrics.counter("curve_mds_terms", "Times this MDS became leader")
        self._owner_changes = metrics.counter(
            "curve_mds_ownership_changes", "Times that a node became the owner of a shared block volume"
        )
        self._early_purges = metrics.counter(
            "curve_mds_early_purges", "Deleted volumes that were purged early because their space was needed"
        )
        self._operations = metrics.counter(
            "curve_scheduler_moves", "Replica moves and leader transfers, by outcome", ("outcome",)
        )
        self._snapshot_events = metrics.counter(
            "curve_mds_snapshot_operations", "Operations on snapshots and clones, by event", ("event",)
        )

    def became_leader(self) -> None:
        self._terms.inc()

    def event(self, name: str) -> None:
        """Count the events of scheduler operations, snapshots, clones, shared volumes and early purges."""
        if name == "volume_acquired":
            self._owner_changes.inc()
        if name == "volume_purged_for_space":
            self._early_purges.inc()
        if name in _SNAPSHOT_EVENTS:
            self._snapshot_events.labels(name).inc()
        # These events are the outcomes of the schedulers' operations, and unrelated to the Kubernetes operator.
        if name.startswith("operator_"):
            self._operations.labels(name.removeprefix("operator_")).inc()

    def samples(self) -> Iterator[Sample]:
        return self._sample(self._leading_term())

    async def prepare_samples(self) -> Iterator[Sample]:
        term = self._leading_term()
        return self._sample(term, None if term is None else await term.surveyor.take())

    def _sample(self, term: LeaderTerm | None, survey: CopysetSurvey | None = None) -> Iterator[Sample]:
        """Yield the samples. The records may change between two of them."""
        yield _LEADER.sample(term is not None)
        yield _ETCD_UP.sample(self._is_etcd_up())
        if term is None:
            return
        context = term.context
        survey = survey or term.surveyor.take_at_once()
        # Other tasks may run at each `yield`. The samples of the cluster are therefore collected first, from one state
        # of the records. Only those of the volumes are computed as they are consumed.
        samples = list(_sample_health(term, survey))
        # The records may be inconsistent with each other during a restore.
        if term.restore.status:
            yield from samples
            return
        now = context.clock.monotonic()
        # Only the disks of the view are used, so it needs no running moves and no copysets to examine.
        view = build_view(context.tables, context.monitor, {}, now=now, per_node=1, suspects=())
        samples += [*_sample_totals(term), *_sample_snapshots(term), *_sample_disks(context, view, now)]
        healthy_replicas = {}
        # Before the disks have reported to a new leader, all pools would look empty and all replicas lost. Afterwards,
        # a copyset that the survey does not list has all its members healthy.
        if not context.monitor.in_grace(list(view.nodes), now):
            samples += [*_sample_pools(term, survey), _REBUILD.sample(survey.rebuild_bytes)]
            healthy_replicas = {key: len(record.members) for key, record in context.tables.copysets.items()}
            healthy_replicas.update(survey.healthy_replicas)
        yield from samples
        yield from _sample_volumes(term, healthy_replicas)


def _sample_health(term: LeaderTerm, survey: CopysetSurvey) -> Iterator[Sample]:
    context = term.context
    reasons = term.health.evaluate(survey)
    for state in (health.HEALTHY, health.DEGRADED, health.UNAVAILABLE):
        yield _HEALTH.sample(state == health.overall_health(reasons), state)
    for code, critical in sorted({(reason.code, reason.critical) for reason in reasons}):
        yield _REASON.sample(1, code, "critical" if critical else "warning")
    faults = (reason for reason in reasons if reason.code in ("local_volumes_unavailable", "volumes_damaged"))
    for volume in sorted({volume for reason in faults for volume in reason.volume_ids}):
        entry = context.tables.entries[volume]
        yield _VOLUME_LOCAL_FAULT.sample(1, volume, context.tables.path(entry), *claims.claim_of(entry.labels))


def _sample_totals(term: LeaderTerm) -> Iterator[Sample]:
    context = term.context
    tables = term.context.tables
    yield _PROVISIONED.sample(sum(tables.live_bytes.values()))
    yield _SESSIONS.sample(term.sessions.count())
    yield _TRASHED.sample(len(tables.trashed()))
    yield _REMOVALS.sample(len(term.garbage_collector.blocked))
    yield _LEVEL.sample(tables.level)
    yield _MOVES_RUNNING.sample(len(context.operations.running))
    for name in NAMES:
        yield _SCHEDULER.sample(context.scheduler_enabled(name), name)
    for node, offset in context.clock.offsets().items():
        yield _CLOCK.sample(offset, node)


def _sample_pools(term: LeaderTerm, survey: CopysetSurvey) -> Iterator[Sample]:
    context = term.context
    for pool in context.tables.pools.values():
        yield _POOL_CAPACITY.sample(term.space.pool_capacity(pool), pool.name)
        if (used := term.space.pool_used(pool)) is not None:
            yield _POOL_USED.sample(used, pool.name)
        yield _POOL_ALLOCATED.sample(context.tables.allocated_in(pool.id), pool.name)
    counts = term.health.count_copysets(survey)
    yield _COPYSETS.sample(counts.healthy, health.HEALTHY)
    yield _COPYSETS.sample(counts.available - counts.healthy, health.DEGRADED)
    yield _COPYSETS.sample(counts.total - counts.available, health.UNAVAILABLE)


def _sample_disks(context: MdsContext, view: ClusterView, now: float) -> Iterator[Sample]:
    counts: Counter[tuple[int, OnlineState]] = Counter()
    for processes in context.tables.disks():
        record = processes[0]
        if record.id not in view.nodes:
            continue
        online = find_condition(context.monitor, processes, now).online
        counts[record.kind, online] += 1
        nodes = [view.nodes[each.id] for each in processes]
        labels = record.disk_id, record.machine, record.zone, _KINDS[record.kind]
        capacity, used = context.disk_usage(processes)
        yield _DISK_INFO.sample(1, *labels, record.address, record.disk_path, record.version)
        yield _DISK_UP.sample(online is OnlineState.ONLINE and not any(each.failed for each in nodes), *labels)
        yield _DISK_DRAINING.sample(any(each.draining for each in nodes), *labels)
        yield _DISK_COPYSETS.sample(sum(view.load[each.id] for each in processes), *labels)
        yield _DISK_SCATTER.sample(context.tables.disk_scatter_width(record.disk_id), *labels)
        yield _DISK_CAPACITY.sample(capacity, *labels)
        if all(context.is_usage_known(each.id) for each in processes):
            yield _DISK_USED.sample(used, *labels)
    for kind, state in product(_KINDS, OnlineState):
        yield _SERVERS.sample(counts[kind, state], _KINDS[kind], state.name.lower())


def _sample_volumes(term: LeaderTerm, healthy_replicas: dict[CopysetKey, int]) -> Iterator[Sample]:
    context = term.context
    tables = context.tables
    volumes = [entry for entry in tables.entries.values() if not entry.directory and not entry.deleted_ms]
    yield _VOLUMES.sample(len(volumes))
    yield _UNRECORDED.sample(len(tables.changed_facts))
    yield _SHARED.sample(sum(1 for entry in volumes if entry.shared))
    yield from _sample_keys(context)
    for listed in volumes:
        if (entry := tables.entries.get(listed.id)) is None:
            continue
        labels = entry.id, tables.path(entry), *claims.claim_of(entry.labels)
        yield _VOLUME_SIZE.sample(entry.size, *labels)
        if entry.data_key is not None:
            yield _VOLUME_ENCRYPTED.sample(1, *labels)
        if (usage := term.space.ledger.usage(entry.id)) is not None:
            yield _VOLUME_ALLOCATED.sample(usage.allocated, *labels)
            # Only a clone or a volume that has had a snapshot has a snapshot number.
            if entry.sn:
                yield _VOLUME_HELD.sample(usage.held, *labels)
                limit = snapshot_space.limit_of(in_whole_chunks(entry.size), entry.labels)
                yield _VOLUME_HELD_LIMIT.sample(limit, *labels)
        if entry.pending_restore is not None:
            yield _VOLUME_RESTORED.sample(term.instant_restores.get_progress(entry.id).percent / 100, *labels)
        yield _VOLUME_SNAPSHOTS.sample(tables.count_snapshots(entry.id), *labels)
        if healthy_replicas and (copysets := tables.segments_of(entry.id).copysets()):
            yield _VOLUME_REPLICAS.sample(min(healthy_replicas.get(key, 0) for key in copysets), *labels)
        if entry.iops:
            yield _VOLUME_IOPS.sample(entry.iops, *labels)
        if entry.bytes_per_second:
            yield _VOLUME_BANDWIDTH.sample(entry.bytes_per_second, *labels)


def _sample_keys(context: MdsContext) -> Iterator[Sample]:
    """Yield how many volumes and file systems need each master key."""
    keys = context.master_keys
    volumes = Counter(name for _, key in encrypted_volumes(context.tables) for name in keys.needed_by(key))
    filesystems = Counter(name for _, key in encrypted_filesystems(context.tables) for name in keys.needed_by(key))
    for name in sorted({*volumes, *filesystems, *keys.wrapper.names}):
        yield _KEY_VOLUMES.sample(volumes[name], name)
        yield _KEY_FILESYSTEMS.sample(filesystems[name], name)


def _sample_snapshots(term: LeaderTerm) -> Iterator[Sample]:
    tables = term.context.tables
    ready = sum(map(tables.count_snapshots, tables.snapshots))
    yield _SNAPSHOTS.sample(ready, "ready")
    yield _SNAPSHOTS.sample(sum(map(len, tables.snapshots.values())) - ready, "hidden")
    # `layered` has the volumes that are clones or have had a snapshot.
    dependent = [entry for volume in tables.layered if (entry := tables.entries[volume]).sources]
    yield _CLONES.sample(sum(not entry.flattening for entry in dependent), "sharing")
    yield _CLONES.sample(sum(entry.flattening for entry in dependent), "flattening")
    for pool in term.pools.block_pools():
        yield _SNAPSHOT_BYTES.sample(term.space.ledger.totals(pool.name).held, pool.name)
        yield _CHARGED.sample(term.space.ledger.totals(pool.name).charged, pool.name)
        yield _RECLAIMABLE.sample(term.space.ledger.totals(pool.name).reclaimable, pool.name)
    yield _CLEANUPS.sample(len(term.snapshot_cleaner.blocked))
