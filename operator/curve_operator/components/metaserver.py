"""The metaserver component: the daemons of `spec.metaserver`, each in a host directory, and their pool."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from curve_operator.api.cluster_status import DaemonCount
from curve_operator.components.base import Certificate, Progress, Situation, names_of
from curve_operator.components.replica_server import PoolWish, Replicas
from curve_operator.model.actions import CreatePool, Finding, Plan, RaiseFeatureLevel
from curve_operator.model.placement import Layout
from curve_operator.model.settings import MetaserverSettings, Settings, StorageSettings, options_of
from curve_operator.model.spec_reader import DEFAULT_DATA_DIR, SYSTEM_DIRECTORIES, Reader
from curve_operator.names import META_POOL, OBJECT_SERVER
from curve_operator.planning.manifests import Manifest
from curve_operator.planning.scale_in import Disks, plan_scale_in
from curve_storage.feature_level import Feature

NAME = "metaserver"
WIPE = "--directory"
REQUESTS = {"requests": {"cpu": "100m", "memory": "512Mi"}}
LEVEL = Feature.FILE_SYSTEMS.level
BESIDE_DISKS = f"{DEFAULT_DATA_DIR}-meta"
"""The default parent directory if dataDir is a chunkserver's disk.

A default must always work, because a chart upgrade alone can add metaservers to a cluster.
"""


def read(reader: Reader, storage: StorageSettings) -> MetaserverSettings | None:
    """Parse and validate `spec.metaserver`. Return None if the cluster has no metaservers."""
    spec = reader.spec
    given = spec.metaserver
    if given is None:
        return None
    nodes = tuple(dict.fromkeys(given.nodes or (() if storage.wanted else spec.nodes) or ()))
    if not nodes and not storage.wanted:
        reader.problems.append("no nodes for metaservers: list them in spec.nodes")
    replicas = given.pool.replicas or storage.pool.replicas
    zones = given.pool.zones or (replicas if given.pool.replicas else storage.pool.zones or replicas)
    count = given.count or max(replicas, len(nodes))
    if zones > replicas:
        reader.problems.append(f"metaserver.pool.zones {zones} exceeds replicas {replicas}: give at most replicas")
    if count < replicas:
        reader.problems.append(
            f"metaserver.count {count} is less than the pool's {replicas} replicas: set it to at least {replicas}"
        )
    if given.port == given.http_port:
        reader.problems.append(f"metaserver.port and metaserver.httpPort are both {given.port}: give two ports")
    disks = {disk.path for request in storage.requests for disk in request.disks} | {d.path for d in storage.disks}
    directory = (given.directory or reader.own_directory).rstrip("/")
    if not given.directory and (around := _overlapped(directory, disks)):
        directory = f"{BESIDE_DISKS}/{reader.folder}"
        reader.notes.append(
            f"new metaservers store their data in {directory}, outside the disk {around[0]}: set "
            "metaserver.directory to choose another location"
        )
    if directory in SYSTEM_DIRECTORIES or directory.startswith("/dev/"):
        reader.problems.append(
            f"metaserver.directory: {given.directory} is a system directory: use a dedicated directory"
        )
    for path in _overlapped(directory, disks):
        reader.problems.append(
            f"metaservers in {directory} would overlap the disk {path}: set another metaserver.directory"
        )
    if given.external_port:
        reader.notes.append("metaserver.externalPort is not used: all clients connect to metaserver.port")
    if given.instances:
        reader.notes.append("metaserver.instances is not used: set the total number in metaserver.count")
    if given.copy_sets:
        reader.notes.append(
            "metaserver.copySets is not used: each file system is stored in one copyset. Set the total number of "
            "copysets in metaserver.pool.copysets"
        )
    # Metaservers on storage nodes need the placement that admits the chunkservers to those nodes.
    fallback = spec.storage if spec.storage.placement and not nodes else reader.common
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
    )


def _overlapped(directory: str, disks: Iterable[str]) -> list[str]:
    """Return the disks that contain `directory` or are inside one of its metaserver subdirectories."""
    return [
        path
        for path in sorted(disks)
        if f"{directory}/".startswith(f"{path}/") or path.removeprefix(f"{directory}/meta").split("/")[0].isdigit()
    ]


def _replicas(settings: Settings, wanted: MetaserverSettings) -> Replicas:
    return Replicas(settings, NAME, "MetaserverReady", wanted.port, wanted.http_port, META_POOL, wanted.pods, REQUESTS)


def certificates(settings: Settings) -> list[Certificate]:
    """Return the certificates of metaservers and object servers. Only the cluster's reconcile may use its CA."""
    if settings.metaserver is None:
        return []
    return [_replicas(settings, settings.metaserver).certificate(), Certificate(OBJECT_SERVER, names_of([]))]


def objects(here: Situation) -> list[Manifest]:
    wanted = here.settings.metaserver
    if wanted is None:
        return []
    return _replicas(here.settings, wanted).objects(here, here.where.metaservers)


def _may_start(here: Situation) -> bool:
    """Return whether metaservers exist or the feature level allows them.

    Below that level they could only wait, and the previous release would not recognize them after a downgrade.
    """
    observed = here.observed
    return bool(observed.existing(NAME) or observed.remembered(NAME)) or observed.mds.level >= LEVEL


def pool_of(wanted: MetaserverSettings) -> CreatePool:
    return CreatePool(META_POOL, wanted.replicas, wanted.zones, wanted.copysets, 0, meta=True)


def advance(here: Situation, plan: Plan, earlier: Mapping[str, Progress]) -> Progress:
    wanted, where = here.settings.metaserver, here.where
    create = pool_of(wanted) if wanted else None
    disks = Disks(
        "MetaserversRemoved", where.metaservers, where.metaservers_removed, create, where.missing_nodes, where.crowding
    )
    leaving = plan_scale_in(here.observed, disks, here.now, plan)
    if wanted is None or create is None:
        return Progress(True, True)
    if not _may_start(here):
        _plan_level(here, plan)
        return Progress(False, True)
    if len(where.metaservers) < wanted.count:
        plan.wait(
            f"nodes for metaservers: only {len(where.metaservers)} of {wanted.count} can be placed; add nodes, or "
            "list them in spec.metaserver.nodes"
        )
    daemons = _replicas(here.settings, wanted)
    first = "" if all(each.done for each in earlier.values()) else "the other daemons must be updated first"
    progress = daemons.roll(here, plan, where.metaservers, leaving, first)
    pool = PoolWish(
        create,
        "MetaPoolReady",
        "add nodes, list them in spec.metaserver.nodes, or reduce the replicas or zones in spec.metaserver.pool",
    )
    daemons.plan_pool(here, plan, where.metaservers, pool, mds_serves=earlier["mds"].serves)
    return progress


def _plan_level(here: Situation, plan: Plan) -> None:
    """Raise the feature level of a new cluster, or report that file systems need a higher level.

    A cluster that has a pool may have been upgraded from the previous release. Only its administrator may rule out a
    downgrade.
    """
    mds = here.observed.mds
    if not mds.known:
        plan.findings.append(Finding("MetaserverReady", None, "NoMds", mds.error))
        return
    if not mds.pools and mds.next_level >= LEVEL and not here.observed.status.get("poolCreated"):
        plan.require(RaiseFeatureLevel("the cluster is new, and file systems need a higher feature level"))
        plan.findings.append(
            Finding("MetaserverReady", False, "Starting", "raising the feature level before starting the metaservers")
        )
        return
    text = f"file systems need feature level {LEVEL}: {mds.level_note or 'the MDS must be upgraded first'}"
    plan.findings.append(Finding("MetaserverReady", None, "FeatureLevel", text))


def count(here: Situation) -> DaemonCount:
    slots = [slot.name for slot in here.where.metaservers] if _may_start(here) else []
    return DaemonCount(ready=here.ready(slots), desired=len(slots))


def host_paths(settings: Settings, where: Layout) -> list[tuple[str, str]]:
    return [(slot.node, slot.disk.path) for slot in where.metaservers]
