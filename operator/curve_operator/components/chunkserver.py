"""The chunkserver component: one daemon for each device, directory or PVC in `spec.storage`, and their pools.

A chunkserver is the daemon that stores the data of block volumes on one disk. A pool is a group of such disks, and a
slot is one disk with the daemon that should run on it. The module implements `base.Component`.

`context.layout` has the desired `slots`, and the existing ones that are `removed` from the spec. A *local* pool holds
the local volumes of one node. A *claim set* is a group of chunkservers whose disks are PVCs.
"""

import itertools
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from curve_kube.objects.meta import Manifest
from curve_operator.api.cluster_spec import Device, Directory, Pool, Storage
from curve_operator.api.cluster_status import DaemonCount
from curve_operator.components.base import CertificateRequest, PlanContext, Progress
from curve_operator.components.pool_creation import PoolSpec, plan_pool
from curve_operator.components.replica_server import ReplicaServers
from curve_operator.model.actions import ConditionUpdate, CreatePool, Plan
from curve_operator.model.placement import ClusterLayout, Slot
from curve_operator.model.settings import ClusterSettings, DiskRequest, NodeRequest, StorageSettings, options_of
from curve_operator.model.spec_reader import SYSTEM_DIRECTORIES, SpecReader
from curve_operator.planning.disk_set import DiskSet
from curve_operator.planning.scale_in import plan_scale_in
from curve_storage.model.disk_processes import data_ports
from curve_storage.model.pool_names import DEFAULT_POOL
from curve_storage.units import MiB, parse_size

NAME = "chunkserver"
WIPE_OPTION = "--directory"
"""The option with which the wipe Job erases a directory of this component when the cluster is deleted."""
REQUESTS = {"requests": {"cpu": "100m", "memory": "208Mi"}}
"""The default resource requests of each process."""
_MAX_PORT = 65535


def daemons_of(settings: ClusterSettings) -> ReplicaServers:
    """Return the settings that all chunkservers share, such as ports and pod options, for building their manifests."""
    storage = settings.storage
    return ReplicaServers(
        settings,
        NAME,
        "ChunkserverReady",
        storage.port,
        storage.http_port,
        storage.pods,
        REQUESTS,
        storage.wipe_devices,
        storage.processes_per_disk,
    )


def certificates(settings: ClusterSettings) -> list[CertificateRequest]:
    return [daemons_of(settings).certificate()] if settings.storage.enabled else []


def objects(context: PlanContext) -> list[Manifest]:
    if not context.settings.storage.enabled:
        return []
    return daemons_of(context.settings).objects(context, context.layout.slots)


def pools_of(storage: StorageSettings) -> list[CreatePool]:
    """Return the desired block pools that are not local, with the default pool first."""
    return [
        CreatePool(pool.name, pool.replica_count, pool.zone_count, pool.copysets or 0, pool.scatter_width or 0)
        for pool in storage.pools.values()
        if not pool.local
    ]


def local_pools_of(slots: Sequence[Slot]) -> list[CreatePool]:
    """Return the local pools that these disks form."""
    found = sorted({slot.disk.pool for slot in slots if slot.is_local})
    reason = "a disk of its node is registered"
    return [CreatePool(name, replicas=1, zones=1, copysets=0, scatter_width=0, reason=reason) for name in found]


def advance(context: PlanContext, plan: Plan, earlier: Mapping[str, Progress]) -> Progress:
    storage = context.settings.storage
    layout = context.layout
    if not storage.enabled:
        return Progress(serves=True, done=True)
    # The chunkservers of local pools are rolled out later, by `local_pools`.
    slots = [slot for slot in layout.slots if not slot.is_local]
    if not slots:
        plan.wait_for("a storage node: no node matches spec.storage, or all matching nodes are tainted or cordoned")
    daemons = daemons_of(context.settings)
    blocker = "" if all(each.done for each in earlier.values()) else "etcd and the MDS must be updated first"
    pools = [*pools_of(storage), *local_pools_of(layout.slots)]
    # Removed disks are drained first. `leaving` are those whose daemons must keep running until that has finished.
    disks = DiskSet("DisksRemoved", layout.slots, layout.removed, pools, layout.missing_nodes)
    leaving = [item for item in plan_scale_in(context.observed, disks, context.now, plan) if not item.is_local]
    progress = daemons.plan_rollout(context, plan, slots, leaving, blocker)
    plan.conditions.append(_plan_pools(context, plan, daemons, mds_serves=earlier["mds"].serves))
    return progress


def _plan_pools(context: PlanContext, plan: Plan, daemons: ReplicaServers, *, mds_serves: bool) -> ConditionUpdate:
    """Plan the creation of the pools. Return one condition, which describes those that are in the worst state."""
    pools = pools_of(context.settings.storage)
    # `status.poolCreated` is set once the default pool exists, and tells the operator that there may be volumes to
    # protect, for example from a deletion of the cluster. No other pool may therefore be created before that one.
    if context.observed.mds.pool(DEFAULT_POOL) is None:
        pools = pools[:1]
    hint = "add disks or nodes in spec.storage, or reduce the replicas or zones in spec.storage.pools"
    found = [
        plan_pool(
            context,
            plan,
            context.layout.slots_in(pool.name),
            PoolSpec(pool, "PoolReady", hint),
            component=daemons.component,
            mds_serves=mds_serves,
        )
        for pool in pools
    ]
    # The worst are the pools that are missing or unknown, or else the degraded ones, or else all.
    worst = [each for each in found if not each.ok] or [each for each in found if each.reason != "Healthy"] or found
    return replace(worst[0], message="; ".join(each.message for each in worst))


def count(context: PlanContext) -> DaemonCount:
    return DaemonCount(
        ready=context.count_ready([slot.name for slot in context.layout.slots]), desired=len(context.layout.slots)
    )


def host_paths(settings: ClusterSettings, layout: ClusterLayout) -> list[tuple[str, str]]:
    return [(slot.node, slot.disk.path) for slot in layout.slots if slot.node]


def parse_spec(reader: SpecReader) -> StorageSettings:
    """Parse and validate `spec.storage`."""
    storage = reader.spec.storage
    if storage is None:
        empty = Storage()
        pods = options_of(empty, reader.common, {})
        return StorageSettings(
            node_selector=None,
            requests=(),
            disks=(),
            port=empty.port,
            http_port=empty.http_port,
            wipe_devices=False,
            pools=_pools(reader, empty),
            pods=pods,
            enabled=False,
        )
    if storage.port == storage.http_port:
        reader.problems.append(f"storage.port and storage.httpPort are both {storage.port}: give two ports")
    elif data_ports(storage.port, storage.http_port, storage.processes_per_disk)[-1] > _MAX_PORT:
        reader.problems.append(f"storage.port {storage.port} leaves no port for each process: give a lower one")
    pools = _pools(reader, storage)
    disks = _disks(reader, "storage", storage.devices, storage.directories)
    requests = _requests(reader, storage, disks)
    claim_sets = tuple(storage.volume_claim_sets or ())
    if claim_sets:
        _check_claim_sets(reader, storage)
    elif storage.node_selector is None and not requests:
        reader.problems.append(
            "no storage nodes: list them in storage.nodes, or set storage.nodeSelector, where {} selects all nodes"
        )
    if not claim_sets and not disks and not any(request.disks for request in requests):
        reader.problems.append(
            "no disks: list block devices in storage.devices or directories in storage.directories "
            "(on each node), or per node in storage.nodes"
        )
    used = {disk.pool for group in (disks, *(request.disks for request in requests)) for disk in group}
    used |= {each.pool or DEFAULT_POOL for each in claim_sets}
    for name in sorted(used - pools.keys()):
        reader.problems.append(
            f"a disk names the pool {name}, which is not in storage.pools: add it, or correct the name"
        )
        # Only disks of known pools are placed. Without this placeholder, the status would list these as removed.
        pools[name] = Pool(name=name)
    if used and DEFAULT_POOL not in used:
        reader.problems.append(f"the pool {DEFAULT_POOL} has no disks: list at least one disk without `pool`")
    return StorageSettings(
        node_selector=storage.node_selector,
        requests=requests,
        disks=disks,
        port=storage.port,
        http_port=storage.http_port,
        wipe_devices=storage.wipe_devices,
        pools=pools,
        pods=options_of(storage, reader.common, _config(reader, storage)),
        claim_sets=claim_sets,
        processes_per_disk=storage.processes_per_disk,
    )


def _pools(reader: SpecReader, storage: Storage) -> dict[str, Pool]:
    for pool in storage.pools:
        if pool.zone_count > pool.replica_count:
            reader.problems.append(
                f"storage.pools[{pool.name}].zones {pool.zones} exceeds replicas {pool.replica_count}: give at "
                "most replicas"
            )
        if pool.replica_count == 2:
            reader.problems.append(
                f"storage.pools[{pool.name}] has 2 replicas, so its volumes would stop when either fails: give 3, or "
                "1 for data that may be lost"
            )
    return {DEFAULT_POOL: Pool(name=DEFAULT_POOL)} | {pool.name: pool for pool in storage.pools}


def _config(reader: SpecReader, storage: Storage) -> dict[str, Any]:
    """Return the chunkservers' configuration keys that the spec sets. Those in `storage.config` take precedence."""
    config = reader.config("storage", storage.config)
    if "processes" in config:
        reader.problems.append("storage.config.processes would not open the pod's ports: use storage.processesPerDisk")
    if rate := storage.rebuild_bytes_per_second:
        if parse_size(rate) < MiB:
            reader.problems.append(f"storage.rebuildBytesPerSecond {rate} is too low: give at least 1Mi")
        config.setdefault("rebuild_bytes_per_second", parse_size(rate))
    return config


def _check_claim_sets(reader: SpecReader, storage: Storage) -> None:
    spec = reader.spec
    # A chunkserver on a PVC could move to a storage node, which would then hold two replicas of a chunk.
    if storage.node_selector is not None or storage.nodes:
        reader.problems.append(
            "storage.volumeClaimSets cannot be combined with storage nodes: remove storage.nodeSelector and "
            "storage.nodes"
        )
    if not (spec.nodes or spec.etcd.volume_claim or spec.etcd.endpoints):
        reader.problems.append(
            "storage.volumeClaimSets leaves no storage nodes for the data of etcd: set etcd.volumeClaim, or list "
            "nodes in spec.nodes"
        )
    in_zones = {each.pool or DEFAULT_POOL for each in storage.volume_claim_sets or () if each.zones}
    for pool in storage.pools:
        if pool.local and any(each.pool == pool.name for each in storage.volume_claim_sets or ()):
            reader.problems.append(
                f"storage.volumeClaimSets cannot use the local pool {pool.name}, because their chunkservers move "
                "between nodes: choose another pool, or let the application use their StorageClass directly"
            )
        # Chunkservers on PVCs are forced onto separate nodes only if the spec gives them no zones.
        if pool.name in in_zones and pool.zone_count < pool.replica_count:
            reader.problems.append(
                f"storage.pools[{pool.name}].zones {pool.zones} would let two replicas in one zone share a node: "
                "remove it, or remove the zones of storage.volumeClaimSets"
            )


def _requests(reader: SpecReader, storage: Storage, disks: tuple[DiskRequest, ...]) -> tuple[NodeRequest, ...]:
    """Return the disks of each node in `storage.nodes`. A node that lists none gets the default `disks`."""
    requests: dict[str, NodeRequest] = {}
    for node in storage.nodes or ():
        if node.name in requests:
            reader.problems.append(f"storage.nodes lists {node.name} twice: give each node one entry")
        own = _disks(reader, f"storage.nodes[{node.name}]", node.devices, node.directories)
        requests[node.name] = NodeRequest(node.name, node.zone or "", own or disks)
    return tuple(requests.values())


def _disks(
    reader: SpecReader, section: str, devices: list[Device] | None, directories: list[Directory] | None
) -> tuple[DiskRequest, ...]:
    """Validate the devices and directories of one section of the spec, and return them as disk requests."""
    found: dict[str, DiskRequest] = {}
    for device in devices or ():
        path = device.name if device.name.startswith("/") else f"/dev/{device.name}"
        if not path.startswith("/dev/"):
            reader.problems.append(f"{section}.devices: {path} is not under /dev: use directories for a directory")
            continue
        if path in found:
            reader.problems.append(f"{section}.devices: {path} is listed twice: list it once")
        found[path] = DiskRequest(path, device=True, percent=device.percentage, pool=device.pool or DEFAULT_POOL)
    for directory in directories or ():
        path = (directory.path or f"{reader.own_directory}/disk0").rstrip("/")
        if path in SYSTEM_DIRECTORIES:
            reader.problems.append(
                f"{section}.directories: {directory.path} is a system directory: use a dedicated directory"
            )
            continue
        if path in found:
            reader.problems.append(f"{section}.directories: {path} is listed twice: list it once")
        found[path] = DiskRequest(
            path,
            device=False,
            percent=directory.percentage or 0,
            size=directory.size or "",
            pool=directory.pool or DEFAULT_POOL,
        )
    paths = sorted(item.path for item in found.values() if not item.device)
    for shorter, longer in itertools.combinations(paths, 2):
        if longer.startswith(shorter + "/"):
            reader.problems.append(f"{section}.directories: {longer} is inside {shorter}: use separate directories")
    return tuple(found.values())
