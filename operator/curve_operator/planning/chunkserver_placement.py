"""Place a chunkserver on each disk that the spec asks for, and choose the nodes of the initial etcd members.

This is the first step in computing a cluster's layout, which every reconcile repeats. It performs no I/O. A *slot* is
one disk with the chunkserver that should run on it. There are three kinds of disks:

- A device or directory of a storage node, in a replicated pool. `PoolZones` chooses its zone: the *real* zone of the
  node, or a simulated one if the pool has too few nodes.
- The same in a *local* pool. The local disks of each node form a pool of their own, which has one replica.
- A PVC of a *claim set*, which is an entry of the spec that asks for a number of chunkservers on PVCs.

An existing chunkserver that gets no slot counts as *removed*, and is drained later.
"""

from collections import Counter
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from curve_operator import names
from curve_operator.api.cluster_spec import ChunkserverClaimSet, Pool, VolumeClaimSet
from curve_operator.model.placement import (
    ZONE_LABEL,
    ClusterLayout,
    ExistingDaemon,
    Node,
    Slot,
    admits_pod,
)
from curve_operator.model.settings import ClusterSettings, DiskRequest, NodeRequest
from curve_operator.planning.pool_zones import PoolZones, zones_of
from curve_storage.model.pool_names import DEFAULT_POOL, local_pool_name


class _WantedDisk(NamedTuple):
    """A disk of a node that gets a chunkserver, and the name of that chunkserver."""

    name: str
    node: str
    disk: DiskRequest


class _PlacedPool(NamedTuple):
    """The chunkservers of one pool, the real zone of each of its nodes, and notes for the cluster's status."""

    slots: list[Slot]
    real_zones: dict[str, str]
    notes: tuple[str, ...]


def compute_layout(
    settings: ClusterSettings,
    nodes: Sequence[Node],
    existing: Sequence[ExistingDaemon],
    etcd_now: Mapping[int, str],
    remembered: Sequence[ExistingDaemon] = (),
    taken: Container[tuple[str, str]] = (),
) -> ClusterLayout:
    """Place the chunkservers and the initial etcd members. Existing daemons keep their node and zone.

    Args:
        existing: The chunkservers that have a StatefulSet.
        etcd_now: The node that holds each initial member's directory, by member index.
        remembered: The chunkservers in the status, in case their StatefulSets were deleted.
        taken: The (node, path) pairs that belong to another cluster and get no chunkserver.
    """
    known = {node.name: node for node in nodes}
    requests = _list_storage_nodes(settings, nodes, in_use={item.node for item in existing})
    wanted = _list_wanted_disks(settings.name, requests, known, existing, taken)
    # A StatefulSet takes precedence over the status, so it comes later.
    daemons = [*remembered, *existing]
    pools = {name: _place_pool(pool, wanted, requests, known, daemons) for name, pool in settings.storage.pools.items()}
    slots = [slot for pool in pools.values() for slot in pool.slots]
    slots += claim_slots(settings.name, settings.storage.claim_sets, names.claim_chunkserver_name)
    slot_names = {slot.name for slot in slots}

    # etcd runs on the nodes in `spec.nodes`, or else on the storage nodes that have more than local disks.
    if settings.nodes:
        etcd_candidates = [name for name in settings.nodes if name in known]
    else:
        etcd_candidates = list(dict.fromkeys(slot.node for slot in slots if slot.node and not slot.is_local))

    return ClusterLayout(
        slots=tuple(slots),
        removed=tuple(item for item in existing if item.name not in slot_names),
        etcd_nodes=_choose_etcd_nodes(settings, etcd_candidates, etcd_now, known),
        missing_nodes=_find_missing_nodes(settings, requests, known, existing),
        notes=tuple(f"pool {name}: {text}" for name, pool in pools.items() for text in pool.notes),
        own_zones={name: pool.real_zones for name, pool in pools.items()},
        etcd_candidates=tuple(name for name in etcd_candidates if name in known),
        problems=_refuse_pool_changes(slots, existing),
    )


def _list_storage_nodes(settings: ClusterSettings, nodes: Sequence[Node], in_use: set[str]) -> list[NodeRequest]:
    """Return the storage nodes with their disks: those that the spec lists, and those that its selector matches."""
    storage = settings.storage
    requests = list(storage.requests)
    if storage.node_selector is not None:
        named = {request.node for request in requests}
        for node in sorted((each for each in nodes if each.is_linux), key=lambda item: item.name):
            if node.name in named or any(node.labels.get(key) != text for key, text in storage.node_selector.items()):
                continue
            # A node that is already in use stays selected while it is cordoned or unreachable.
            if node.name in in_use or (not node.unschedulable and admits_pod(node, storage.pods.tolerations)):
                requests.append(NodeRequest(node.name, "", storage.disks))
    return requests


def _list_wanted_disks(
    cluster: str,
    requests: Sequence[NodeRequest],
    known: Mapping[str, Node],
    existing: Sequence[ExistingDaemon],
    taken: Container[tuple[str, str]],
) -> list[_WantedDisk]:
    """Return those disks of the storage nodes that get a chunkserver."""
    existing_names = {item.name for item in existing}
    wanted = []
    for request in requests:
        for disk in request.disks:
            name = names.chunkserver_name(cluster, request.node, disk.path)
            # A node that does not exist gets no new chunkserver. An existing one stays, or it would count as removed.
            if (request.node in known or name in existing_names) and (request.node, disk.path) not in taken:
                wanted.append(_WantedDisk(name, request.node, disk))
    return wanted


def _place_pool(
    pool: Pool,
    wanted: Sequence[_WantedDisk],
    requests: Sequence[NodeRequest],
    known: Mapping[str, Node],
    daemons: Sequence[ExistingDaemon],
) -> _PlacedPool:
    """Place one pool's disks. Only those count, so that a change to one pool never changes the zones of another."""
    pool_disks = [each for each in wanted if each.disk.pool == pool.name]
    if pool.local:
        return _PlacedPool([_place_local_disk(each) for each in pool_disks], real_zones={}, notes=())
    pool_nodes = [request for request in requests if any(disk.pool == pool.name for disk in request.disks)]
    chosen_zones, notes = zones_of(pool_nodes, known, pool.zone_count)
    zones = PoolZones(chosen_zones, pool.zone_count, [item for item in daemons if item.pool == pool.name])
    slots = [zones.place(each.name, each.node, each.disk) for each in pool_disks]
    return _PlacedPool(slots, zones.find_real_zones(), notes)


def _place_local_disk(wanted: _WantedDisk) -> Slot:
    """Put a disk into the pool of its node. That has one replica, so the node can be its only zone."""
    disk = replace(wanted.disk, pool=local_pool_name(wanted.disk.pool, wanted.node))
    return Slot(wanted.name, wanted.node, disk, zone=wanted.node, server=wanted.node)


def claim_slots(
    cluster: str, claim_sets: Sequence[VolumeClaimSet], name_of: Callable[[str, str, str, int], str]
) -> list[Slot]:
    """Return the daemons of volume claim sets, which take the zones of their set in turn.

    Each registers as a server of its own, so that it keeps its failure domain when it moves to another node. The zone
    is part of its name, because a PVC cannot move to another zone.
    """
    slots = []
    for claim_set in claim_sets:
        # The defaults are for metaservers. `percent` is the part of the disk to preallocate as chunk files.
        percent = 0
        pool = names.META_POOL
        if isinstance(claim_set, ChunkserverClaimSet):
            percent = claim_set.percentage
            pool = claim_set.pool or DEFAULT_POOL
        zones = list(dict.fromkeys(claim_set.zones or [""]))
        claim = {
            "accessModes": ["ReadWriteOnce"],
            "storageClassName": claim_set.storage_class_name,
            "resources": {"requests": {"storage": claim_set.size}},
        }
        for number in range(claim_set.count):
            index, position = divmod(number, len(zones))
            name = name_of(cluster, claim_set.name, zones[position], index)
            disk = DiskRequest(names.data_claim(name), device=False, percent=percent, claim=claim, pool=pool)
            # Without zones in the spec, each daemon is its own zone.
            slots.append(Slot(name, node="", disk=disk, zone=zones[position] or name, server=name))
    return slots


def _find_missing_nodes(
    settings: ClusterSettings,
    requests: Sequence[NodeRequest],
    known: Mapping[str, Node],
    existing: Sequence[ExistingDaemon],
) -> tuple[str, ...]:
    """Return the nodes that the spec lists but that do not exist, for which the operator waits."""
    # A node that had only local disks is left out. No other node depends on it, and it may stay lost for a long time.
    only_local = {item.node for item in existing} - {item.node for item in existing if not item.is_local}
    storage_nodes = [request.node for request in requests if request.node not in only_local]
    return tuple(name for name in dict.fromkeys((*storage_nodes, *settings.nodes)) if name not in known)


def _refuse_pool_changes(slots: Sequence[Slot], existing: Sequence[ExistingDaemon]) -> tuple[str, ...]:
    """Return an error for each existing chunkserver that the spec now puts into another pool."""
    wanted_pools = {slot.name: slot.disk.pool for slot in slots}
    return tuple(
        f"{item.location} cannot move from pool {item.pool} to pool {wanted_pools[item.name]}: "
        "revert the change. To move a disk, remove it from spec, and add it again when it has been released and "
        "erased"
        for item in existing
        if item.name in wanted_pools and wanted_pools[item.name] != item.pool
    )


def _choose_etcd_nodes(
    settings: ClusterSettings, candidates: Sequence[str], present: Mapping[int, str], known: Mapping[str, Node]
) -> tuple[str, ...]:
    """Return the node of each initial etcd member. `present` has those of the existing members, by index.

    A new member gets the node with the fewest members, and among those the one whose zone has the fewest.
    """
    # No node is chosen for an external etcd, or for members on PVCs, which Kubernetes schedules.
    if settings.etcd.external or settings.etcd.claim is not None or not candidates:
        return tuple(present[index] for index in sorted(present))
    zones = {name: node.labels.get(ZONE_LABEL) or name for name, node in known.items()}
    chosen = dict(present)
    for index in range(settings.etcd.count):
        if index not in chosen:
            load = Counter(chosen.values())
            in_zone = Counter(zones.get(name) for name in chosen.values())
            chosen[index] = min(candidates, key=lambda name: (load[name], in_zone[zones.get(name)]))
    return tuple(chosen[index] for index in range(settings.etcd.count))
