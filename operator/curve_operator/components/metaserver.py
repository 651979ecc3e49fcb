"""The metaserver component: the daemons of `spec.metaserver`, each in a host directory or on a PVC, and their pool.

A metaserver stores the inodes and directories of shared file systems. The module implements `base.Component`, and
shares most of its work with the chunkservers through `replica_server`.

A *claim set* is a group of metaservers that each have a PVC. The *storage nodes* are those of the chunkservers. A
*slot* in the `layout` is one disk with the daemon that should run on it. The *worker* is the maintenance worker.
"""

from collections.abc import Iterable, Mapping

from curve_kube.objects.meta import Manifest
from curve_operator.api.cluster_spec import Worker
from curve_operator.api.cluster_status import DaemonCount
from curve_operator.components.base import CertificateRequest, PlanContext, Progress, server_sans
from curve_operator.components.pool_creation import PoolSpec, plan_pool
from curve_operator.components.replica_server import ReplicaServers
from curve_operator.model.actions import CreatePool, Plan
from curve_operator.model.placement import ClusterLayout
from curve_operator.model.settings import ClusterSettings, MetaserverSettings, StorageSettings, options_of
from curve_operator.model.spec_reader import DEFAULT_DATA_DIR, SYSTEM_DIRECTORIES, SpecReader
from curve_operator.names import META_POOL, OBJECT_SERVER
from curve_operator.planning.disk_set import DiskSet
from curve_operator.planning.scale_in import plan_scale_in
from curve_storage.model.pool_names import DEFAULT_POOL

NAME = "metaserver"
WIPE_OPTION = "--directory"
"""The option with which the job that erases a node's disks is given a metaserver's directory."""
REQUESTS = {"requests": {"cpu": "50m", "memory": "96Mi"}}
FALLBACK_DATA_DIR = f"{DEFAULT_DATA_DIR}-meta"
"""The default parent directory of metaserver data if `spec.dataDir` overlaps a chunkserver's directory.

A default must always work, because a chart upgrade alone can add metaservers to a cluster.
"""


def parse_spec(reader: SpecReader, storage: StorageSettings) -> MetaserverSettings | None:
    """Parse and validate `spec.metaserver`. Return None if the cluster has no metaservers."""
    spec = reader.spec
    given = spec.metaserver
    if given is None:
        return None
    # An empty tuple stands for the storage nodes. A cluster that has none falls back on `spec.nodes`.
    nodes = tuple(dict.fromkeys(given.nodes or (() if storage.has_nodes else spec.nodes) or ()))
    claim_sets = tuple(given.volume_claim_sets or ())
    if claim_sets:
        nodes = ()
    elif not nodes and not storage.has_nodes:
        reader.problems.append(
            "no nodes for metaservers: list them in spec.nodes or metaserver.nodes, or set metaserver.volumeClaimSets"
        )
    default = storage.pools[DEFAULT_POOL]
    replicas = given.pool.replicas or default.replica_count
    # The default pool's number of zones is inherited only together with its number of replicas.
    zones = given.pool.zones or (replicas if given.pool.replicas else default.zones or replicas)
    count = sum(each.count for each in claim_sets) or given.count or max(replicas, len(nodes))
    if claim_sets and (given.count or given.nodes or given.directory):
        reader.problems.append(
            "metaserver.volumeClaimSets cannot be combined with host directories: remove metaserver.count, "
            "metaserver.nodes and metaserver.directory"
        )
    # A daemon on a PVC that has a zone is confined to that zone, but is not kept off the nodes of the others. Only a
    # separate zone for each replica then keeps the replicas apart.
    if zones < replicas and any(each.zones for each in claim_sets):
        reader.problems.append(
            f"metaserver.pool.zones {zones} would let two replicas in one zone share a node: set it to {replicas}, or "
            "remove the zones of metaserver.volumeClaimSets"
        )
    if zones > replicas:
        reader.problems.append(f"metaserver.pool.zones {zones} exceeds replicas {replicas}: give at most replicas")
    if count < replicas:
        field = "metaserver.volumeClaimSets: the total count" if claim_sets else "metaserver.count"
        reader.problems.append(
            f"{field} {count} is less than the pool's {replicas} replicas: set it to at least {replicas}"
        )
    if given.port == given.http_port:
        reader.problems.append(f"metaserver.port and metaserver.httpPort are both {given.port}: give two ports")
    disks = {disk.path for request in storage.requests for disk in request.disks} | {d.path for d in storage.disks}
    directory = (given.directory or reader.own_directory).rstrip("/")
    if not given.directory and (overlapping := _overlapping_disks(directory, disks)):
        directory = f"{FALLBACK_DATA_DIR}/{reader.subdirectory}"
        reader.notes.append(
            f"new metaservers store their data in {directory}, outside the disk {overlapping[0]}: set "
            "metaserver.directory to choose another location"
        )
    if directory in SYSTEM_DIRECTORIES or directory.startswith("/dev/"):
        reader.problems.append(
            f"metaserver.directory: {given.directory} is a system directory: use a dedicated directory"
        )
    for path in _overlapping_disks(directory, disks):
        reader.problems.append(
            f"metaservers in {directory} would overlap the disk {path}: set another metaserver.directory"
        )
    # `fallback` supplies the placement if `spec.metaserver` has none. Without nodes of their own, metaservers
    # follow `spec.storage`, whose placement (tolerations and affinity) admits the chunkservers to the storage nodes.
    fallback = spec.storage if spec.storage and spec.storage.placement and not nodes else reader.common
    worker = given.worker or Worker()
    return MetaserverSettings(
        count=count,
        nodes=nodes,
        directory=directory,
        port=given.port,
        http_port=given.http_port,
        replicas=replicas,
        zones=zones,
        copysets=given.pool.copysets or 0,
        pods=options_of(given, fallback, reader.config(NAME, given.config)),
        worker=options_of(
            worker, given if given.placement else fallback, reader.config(f"{NAME}.worker", worker.config)
        ),
        worker_account=worker.service_account_name or "default",
        claim_sets=claim_sets,
    )


def _overlapping_disks(directory: str, disks: Iterable[str]) -> list[str]:
    """Return the disks that contain `directory` or are inside one of its metaserver subdirectories.

    Those are named meta0, meta1 and so on. For /data, the disks /data and /data/meta0/x overlap, but /data/disk0 does
    not.
    """
    return [
        path
        for path in sorted(disks)
        if f"{directory}/".startswith(f"{path}/") or path.removeprefix(f"{directory}/meta").split("/")[0].isdigit()
    ]


def _replicas(settings: ClusterSettings, desired: MetaserverSettings) -> ReplicaServers:
    return ReplicaServers(settings, NAME, "MetaserverReady", desired.port, desired.http_port, desired.pods, REQUESTS)


def certificates(settings: ClusterSettings) -> list[CertificateRequest]:
    """Return the certificates that metaservers and object servers need.

    Object servers belong to file systems, but their certificate is issued here, because only the cluster's reconcile
    may use the cluster's CA.
    """
    if settings.metaserver is None:
        return []
    return [_replicas(settings, settings.metaserver).certificate(), CertificateRequest(OBJECT_SERVER, server_sans([]))]


def objects(context: PlanContext) -> list[Manifest]:
    desired = context.settings.metaserver
    if desired is None:
        return []
    return _replicas(context.settings, desired).objects(context, context.layout.metaservers)


def pool_of(desired: MetaserverSettings) -> CreatePool:
    # With 0 copysets, their number grows with the metaservers. No minimum is set for the scatter width, which is the
    # number of other servers with which each one shares copysets.
    return CreatePool(META_POOL, desired.replicas, desired.zones, desired.copysets, scatter_width=0, meta=True)


def advance(context: PlanContext, plan: Plan, earlier: Mapping[str, Progress]) -> Progress:
    desired = context.settings.metaserver
    layout = context.layout
    create = pool_of(desired) if desired else None
    # Removed metaservers are drained even if the spec has none any more. `leaving` are those that must keep running
    # until then. `layout.crowding` are those that the operator itself replaces because they share a node.
    disks = DiskSet(
        "MetaserversRemoved",
        layout.metaservers,
        layout.metaservers_removed,
        [create] if create else [],
        layout.missing_nodes,
        layout.crowding,
    )
    leaving = plan_scale_in(context.observed, disks, context.now, plan)
    if desired is None or create is None:
        # Without metaservers, the component counts as serving and up to date, so that it holds up nothing.
        return Progress(serves=True, done=True)
    if len(layout.metaservers) < desired.count:
        plan.wait_for(
            f"nodes for metaservers: only {len(layout.metaservers)} of {desired.count} can be placed; add nodes, or "
            "list them in spec.metaserver.nodes"
        )
    daemons = _replicas(context.settings, desired)
    # `earlier` has the progress of the components that are started and upgraded before this one.
    blocker = "" if all(each.done for each in earlier.values()) else "the other daemons must be updated first"
    progress = daemons.plan_rollout(context, plan, layout.metaservers, leaving, blocker)
    pool = PoolSpec(
        create,
        "MetaPoolReady",
        "add nodes, list them in spec.metaserver.nodes, or reduce the replicas or zones in spec.metaserver.pool",
    )
    plan.conditions.append(
        plan_pool(
            context, plan, layout.metaservers, pool, component=daemons.component, mds_serves=earlier["mds"].serves
        )
    )
    return progress


def count(context: PlanContext) -> DaemonCount:
    slots = [slot.name for slot in context.layout.metaservers]
    return DaemonCount(ready=context.count_ready(slots), desired=len(slots))


def host_paths(settings: ClusterSettings, layout: ClusterLayout) -> list[tuple[str, str]]:
    return [(slot.node, slot.disk.path) for slot in layout.metaservers if slot.node]
