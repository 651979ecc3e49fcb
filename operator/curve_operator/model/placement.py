"""Assign chunkservers to disks and zones, and the initial etcd members to nodes.

The MDS puts the replicas of each piece of data into different zones. A node's zone comes from the spec or its label, or
else the node is its own zone. If there are fewer nodes than a pool needs zones, the disks are divided among simulated
zones, so that a small cluster still works. This module performs no I/O.

A *slot* is one disk with the daemon that should run on it. It registers with the MDS under a zone and a *server* name.
The MDS allows a server in only one zone, so each simulated zone of a node needs a server name of its own:

- In a real zone, a disk of node n1 has, for example, the zone rack1 and the server n1.
- In simulated zones, its disks have the zones zone1, zone2 and zone3, and the servers n1-zone1, n1-zone2 and n1-zone3.

The zone is real exactly if the server is the node. A disk keeps what it has registered with, until
`planning.zone_spread` moves it from a simulated zone to its `target_zone`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Any, NamedTuple

from curve_kube.objects.core import Taint
from curve_operator import names
from curve_operator.api.cluster_spec import ChunkserverClaimSet, Pool, VolumeClaimSet
from curve_operator.model.settings import ClusterSettings, DiskRequest, NodeRequest
from curve_storage.model.pool_names import DEFAULT_POOL, is_local_pool, local_pool_name

ZONE_LABEL = "topology.kubernetes.io/zone"
OS_LABEL = "kubernetes.io/os"


@dataclass(frozen=True)
class Node:
    """The properties of a Kubernetes node that the operator needs. `ready_since` is None if unknown or not ready."""

    name: str
    labels: Mapping[str, str]
    taints: tuple[Taint, ...] = ()
    unschedulable: bool = False
    ready: bool = True
    ready_since: datetime | None = None
    kernel: str = ""

    @property
    def is_linux(self) -> bool:
        """Whether Curve's pods can run on the node's operating system."""
        return self.labels.get(OS_LABEL, "linux") == "linux"


@dataclass(frozen=True)
class Slot:
    """One disk and the chunkserver or metaserver that should run on it.

    If a pool has fewer nodes than it needs zones, the disks of one node are assigned to simulated zones.

    Attributes:
        node: The node with the disk, or "" if the disk is a PVC.
        zone: The zone of its failure domain.
        server: The server name of its failure domain. It differs from `node` if the zone is simulated.
        target_zone: The real zone to which it is moving, if any; see `planning.zone_spread`.
    """

    name: str
    node: str
    disk: DiskRequest
    zone: str
    server: str
    target_zone: str = ""

    @property
    def is_local(self) -> bool:
        """Whether the disk is in a local pool."""
        return is_local_pool(self.disk.pool)

    @property
    def has_simulated_zone(self) -> bool:
        """Whether the disk is in a made-up zone, which is needed when the cluster has fewer nodes than zones."""
        return bool(self.node) and self.server != self.node

    @property
    def reported_domain(self) -> FailureDomain:
        """The zone and server that the daemon reports to the MDS."""
        return (self.target_zone, self.node) if self.target_zone else (self.zone, self.server)


@dataclass(frozen=True)
class ExistingDaemon:
    """A chunkserver or metaserver that already exists.

    Only `planning.zone_spread` changes its zone and server. `node` is "" if the data is on a PVC, whose name is then in
    `path`.
    """

    name: str
    node: str
    path: str
    zone: str
    server: str = ""
    target_zone: str = ""
    pool: str = DEFAULT_POOL

    @property
    def is_local(self) -> bool:
        """Whether the disk is in a local pool."""
        return is_local_pool(self.pool)

    @property
    def location(self) -> str:
        """Where the daemon's data is, for messages."""
        return f"{self.path} on {self.node}" if self.node else f"PersistentVolumeClaim {self.path}"


class SpreadProgress(NamedTuple):
    """Work that remains until replicas are on separate nodes, as the reason and message of a condition."""

    reason: str
    text: str


@dataclass(frozen=True)
class ClusterLayout:
    """The desired placement of a cluster's daemons.

    Attributes:
        slots: The desired chunkservers.
        removed: Existing chunkservers that are no longer in the spec.
        etcd_nodes: The nodes of the initial etcd members.
        missing_nodes: Nodes that the spec lists but that do not exist.
        own_zones: For each block pool, the real zone of each of its nodes, if it has enough nodes. Disks in simulated
            zones are moved there.
        meta_zones: The same for metaserver nodes.
        crowding: Metaservers that are being removed because their node has another one.
        etcd_candidates: The nodes on which etcd members should run.
        problems: Changes of the spec that existing daemons cannot follow.
        spread: The work that remains in moving disks from simulated zones to real ones.
        metaservers: The desired metaservers. `planning.metaserver_placement` adds all that concerns metaservers.
    """

    slots: tuple[Slot, ...]
    removed: tuple[ExistingDaemon, ...]
    etcd_nodes: tuple[str, ...]
    missing_nodes: tuple[str, ...]
    notes: tuple[str, ...]
    metaservers: tuple[Slot, ...] = ()
    metaservers_removed: tuple[ExistingDaemon, ...] = ()
    own_zones: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    meta_zones: Mapping[str, str] = field(default_factory=dict)
    crowding: frozenset[str] = frozenset()
    spread: tuple[SpreadProgress, ...] = ()
    etcd_candidates: tuple[str, ...] = ()
    problems: tuple[str, ...] = ()

    def slots_in(self, pool: str) -> list[Slot]:
        """Return the desired chunkservers of a pool."""
        return [slot for slot in self.slots if slot.disk.pool == pool]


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
    requests = _requests(settings, nodes, {item.node for item in existing})
    # The plan waits for every node in `missing`. A node that had only local disks is left out, because no other node
    # depends on it, and it may stay lost for a long time.
    only_local = {item.node for item in existing} - {item.node for item in existing if not item.is_local}
    missing = [request.node for request in requests if request.node not in known and request.node not in only_local]
    slots: list[Slot] = []
    own_zones: dict[str, dict[str, str]] = {}
    notes: tuple[str, ...] = ()
    # Disks on nodes are placed pool by pool. A *claim set* is a number of chunkservers whose disks are PVCs.
    for name, pool in settings.storage.pools.items():
        placed, own_zones[name], remarks = _place_pool(
            settings.name, pool, requests, known, existing, remembered, taken
        )
        slots += placed
        notes += tuple(f"pool {name}: {text}" for text in remarks)
    slots += claim_slots(settings.name, settings.storage.claim_sets, names.claim_chunkserver_name)
    pool_of_slot = {slot.name: slot.disk.pool for slot in slots}
    removed = tuple(item for item in existing if item.name not in pool_of_slot)
    # etcd runs on the nodes in `spec.nodes`, or else on the storage nodes that have more than local disks.
    if settings.nodes:
        candidates = [name for name in settings.nodes if name in known]
    else:
        candidates = list(dict.fromkeys(slot.node for slot in slots if slot.node and not slot.is_local))
    absent = tuple(name for name in settings.nodes if name not in known)
    members = _etcd_nodes(settings, candidates, etcd_now, known)
    unknown = tuple(dict.fromkeys((*missing, *absent)))
    existing_candidates = tuple(name for name in candidates if name in known)
    return ClusterLayout(
        tuple(slots),
        removed,
        members,
        unknown,
        notes,
        own_zones=own_zones,
        etcd_candidates=existing_candidates,
        problems=tuple(
            f"{item.location} cannot move from pool {item.pool} to pool {pool_of_slot[item.name]}: "
            "revert the change. To move a disk, remove it from spec, and add it again when it has been released and "
            "erased"
            for item in existing
            if pool_of_slot.get(item.name, item.pool) != item.pool
        ),
    )


def _place_pool(
    cluster: str,
    pool: Pool,
    requests: Sequence[NodeRequest],
    known: Mapping[str, Node],
    existing: Sequence[ExistingDaemon],
    remembered: Sequence[ExistingDaemon],
    taken: Container[tuple[str, str]],
) -> tuple[list[Slot], dict[str, str], tuple[str, ...]]:
    """Return the chunkservers of one pool on storage nodes, the real zones of those nodes, and notes for the status.

    Only the pool's own disks count, so that a change to one pool never changes the zones of another.
    """
    requests = [request for request in requests if any(disk.pool == pool.name for disk in request.disks)]
    desired = [(request, disk) for request in requests for disk in request.disks if disk.pool == pool.name]
    before = {item.name for item in existing}
    existing = [item for item in existing if item.pool == pool.name]
    remembered = [item for item in remembered if item.pool == pool.name]
    needed = pool.zone_count
    zones, notes = zones_of(() if pool.local else requests, known, needed)
    # Collect the zones and servers that disks already have. A StatefulSet takes precedence over the status.
    domains = _failure_domains(remembered)
    for node, on_node in _failure_domains(existing).items():
        domains.setdefault(node, {}).update(on_node)
    target_zones = {item.node: item.target_zone for item in (*remembered, *existing) if item.target_zone}
    slots: list[Slot] = []
    # `position` counts the pool's disks, so that new ones take the simulated zones in turn.
    position = 0
    for request, disk in desired:
        name = names.chunkserver_name(cluster, request.node, disk.path)
        # A node that does not exist gets no new chunkserver, but an existing one stays, or it would count as removed.
        if (request.node not in known and name not in before) or (request.node, disk.path) in taken:
            continue
        if pool.local:
            # The local disks of each node form a pool of their own. It has one replica, and so needs only one zone.
            own = replace(disk, pool=local_pool_name(pool.name, request.node))
            slots.append(Slot(name, request.node, own, request.node, request.node))
            continue
        on_node = domains.setdefault(request.node, {})
        if name not in on_node:
            on_node[name] = _new_failure_domain(request.node, zones.get(request.node, ""), position % needed, on_node)
        position += 1
        slot = Slot(name, request.node, disk, *on_node[name])
        slots.append(replace(slot, target_zone=target_zones.get(slot.node, "")) if slot.has_simulated_zone else slot)
    # A zone in which a node has already registered overrides the one that would be chosen now.
    registered_zones = {
        node: zone for node, on_node in domains.items() for zone, server in on_node.values() if server == node
    }
    return slots, {**zones, **target_zones, **registered_zones}, notes


def claim_slots(
    cluster: str, claim_sets: Sequence[VolumeClaimSet], name_of: Callable[[str, str, str, int], str]
) -> list[Slot]:
    """Return the chunkservers or metaservers of volume claim sets.

    Each registers as a server of its own, so that it keeps its failure domain when it moves to another node. The zone
    is part of its name, because a PVC cannot move to another zone.
    """
    slots = []
    for claim_set in claim_sets:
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
            slots.append(Slot(name, "", disk, zones[position] or name, name))
    return slots


FailureDomain = tuple[str, str]
"""A zone and a server name. The MDS allows a server in one zone only, and puts replicas in different zones."""


def _failure_domains(existing: Sequence[ExistingDaemon]) -> dict[str, dict[str, FailureDomain]]:
    """Return the original zone and server of each chunkserver, by node and name."""
    found: dict[str, dict[str, FailureDomain]] = {}
    for item in existing:
        found.setdefault(item.node, {})[item.name] = (item.zone, item.server)
    return found


def _new_failure_domain(node: str, zone: str, position: int, present: Mapping[str, FailureDomain]) -> FailureDomain:
    """Return the zone and server name under which the chunkserver of a new disk registers with the MDS.

    Args:
        zone: The node's real zone, or "" if there are too few nodes.
        position: The index of the simulated zone to use if there is no real one.
        present: The zones and servers of the node's other chunkservers.
    """
    # If another disk of the node is in a real zone, the new one joins it.
    for other_zone, server in present.values():
        if server == node:
            return other_zone, server
    if zone and present:
        # The node's disks got simulated zones when there were fewer nodes. The new one joins the most common of those,
        # and later moves to the real zone together with them.
        return min(Counter(present.values()).items(), key=lambda item: (-item[1], item[0]))[0]
    if zone:
        return zone, node
    spread = f"zone{position + 1}"
    return spread, f"{node}-{spread}"


def _requests(settings: ClusterSettings, nodes: Sequence[Node], in_use: set[str]) -> list[NodeRequest]:
    """Return the storage nodes with their disks: those that the spec lists, and those that its selector matches."""
    storage = settings.storage
    requests = list(storage.requests)
    if storage.node_selector is not None:
        named = {request.node for request in requests}
        for node in sorted((each for each in nodes if each.is_linux), key=lambda item: item.name):
            if node.name in named or any(node.labels.get(key) != text for key, text in storage.node_selector.items()):
                continue
            # A node that is already in use stays selected while it is cordoned or unreachable.
            if node.name in in_use or (not node.unschedulable and tolerates_taints(node, storage.pods.tolerations)):
                requests.append(NodeRequest(node.name, "", storage.disks))
    return requests


def tolerates_taints(node: Node, tolerations: Sequence[Mapping[str, Any]]) -> bool:
    """Return whether the tolerations allow a pod to be scheduled despite the node's taints."""
    return all(
        taint.effect == "PreferNoSchedule" or any(_matches(taint, toleration) for toleration in tolerations)
        for taint in node.taints
    )


def _matches(taint: Taint, toleration: Mapping[str, Any]) -> bool:
    if toleration.get("effect") and toleration["effect"] != taint.effect:
        return False
    if not toleration.get("key"):
        return toleration.get("operator") == "Exists"
    if toleration["key"] != taint.key:
        return False
    return toleration.get("operator") == "Exists" or toleration.get("value", "") == taint.value


def zones_of(
    requests: Sequence[NodeRequest], known: Mapping[str, Node], needed: int
) -> tuple[dict[str, str], tuple[str, ...]]:
    """Return the zone of each node, and notes for the status.

    With fewer nodes than `needed`, no node gets a zone, and the disks are spread over the simulated zones zone1 to
    zoneN.
    """
    present = [request for request in requests if request.node in known]
    explicit = {request.node: request.zone for request in present if request.zone}
    labelled = {request.node: known[request.node].labels.get(ZONE_LABEL, "") for request in present}
    by_label = {**{node: zone for node, zone in labelled.items() if zone}, **explicit}
    # The zones from the spec and the labels are used only if every node has one and there are enough of them.
    if len(by_label) == len(present) and len(set(by_label.values())) >= needed:
        return by_label, ()
    if len(present) >= needed:
        notes: tuple[str, ...] = ()
        if by_label and not explicit:
            notes = (
                f"the node label {ZONE_LABEL} defines {len(set(by_label.values()))} zones but {needed} are needed, "
                "so each node is treated as its own zone",
            )
        return {request.node: explicit.get(request.node, request.node) for request in present}, notes
    if not present:
        return {}, ()
    return {}, (
        f"{len(present)} storage node(s) for {needed} replicas: replicas of a chunk share a node and would be lost "
        "with it",
    )


def _etcd_nodes(
    settings: ClusterSettings, candidates: Sequence[str], now: Mapping[int, str], known: Mapping[str, Node]
) -> tuple[str, ...]:
    """Return the node of each initial etcd member. `now` has those of the existing members, by index.

    A new member gets the node with the fewest members, and among those the one whose zone has the fewest.
    """
    # No node is chosen for an external etcd, or for members on PVCs, which Kubernetes schedules.
    if settings.etcd.external or settings.etcd.claim is not None or not candidates:
        return tuple(now[index] for index in sorted(now))
    zones = {name: node.labels.get(ZONE_LABEL) or name for name, node in known.items()}
    chosen = dict(now)
    for index in range(settings.etcd.count):
        if index not in chosen:
            load = Counter(chosen.values())
            in_zone = Counter(zones.get(name) for name in chosen.values())
            chosen[index] = min(candidates, key=lambda name: (load[name], in_zone[zones.get(name)]))
    return tuple(chosen[index] for index in range(settings.etcd.count))
