"""Which disk of which node gets which chunkserver, in which zone; and where etcd's members stand. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Any, NamedTuple

from curve_operator import names
from curve_operator.model.settings import DiskRequest, NodeRequest, Settings

ZONE_LABEL = "topology.kubernetes.io/zone"


@dataclass(frozen=True)
class Node:
    """ready_since: None when nobody said."""

    name: str
    labels: Mapping[str, str]
    taints: tuple[Mapping[str, Any], ...] = ()
    unschedulable: bool = False
    ready: bool = True
    ready_since: datetime | None = None


@dataclass(frozen=True)
class Slot:
    """One disk and its chunkserver or metaserver. zone, server: its failure domain. joins: see `growth`."""

    name: str
    node: str
    disk: DiskRequest
    zone: str
    server: str
    joins: str = ""

    @property
    def pretended(self) -> bool:
        """Its node stands in for several zones."""
        return self.server != self.node

    @property
    def told(self) -> Place:
        """What its daemon tells the MDS."""
        return (self.joins, self.node) if self.joins else (self.zone, self.server)


@dataclass(frozen=True)
class Existing:
    """A daemon that runs already, as its StatefulSet says: its zone and server change only by `growth`.

    server: "" when an older release did not write it down."""

    name: str
    node: str
    path: str
    zone: str
    server: str = ""
    joins: str = ""


class Spread(NamedTuple):
    """Something that is not yet on nodes of its own."""

    reason: str
    text: str


@dataclass(frozen=True)
class Layout:
    """own_zones, meta_zones: node → the zone that is or will be its own, when nodes are enough.
    crowding: metaservers that are removed because their node has another one.
    etcd_nodes: of the members that a cluster is made with. etcd_candidates: where members belong."""

    slots: tuple[Slot, ...]
    removed: tuple[Existing, ...]
    etcd_nodes: tuple[str, ...]
    missing_nodes: tuple[str, ...]
    notes: tuple[str, ...]
    metaservers: tuple[Slot, ...] = ()
    metaservers_removed: tuple[Existing, ...] = ()
    own_zones: Mapping[str, str] = field(default_factory=dict)
    meta_zones: Mapping[str, str] = field(default_factory=dict)
    crowding: frozenset[str] = frozenset()
    spread: tuple[Spread, ...] = ()
    etcd_candidates: tuple[str, ...] = ()


def layout(
    settings: Settings,
    nodes: Sequence[Node],
    existing: Sequence[Existing],
    etcd_now: Mapping[int, str],
    remembered: Sequence[Existing] = (),
    taken: Container[tuple[str, str]] = (),
) -> Layout:
    """etcd_now: member index → the node that holds its directory. Both it and `existing` are kept as they are.

    remembered: chunkservers there were, for the case that somebody deleted their StatefulSets.
    taken: (node, path) that get no chunkserver of this cluster."""
    known = {node.name: node for node in nodes}
    requests = _requests(settings, nodes, {item.node for item in existing})
    wanted = [(request, disk) for request in requests for disk in request.disks]
    missing = tuple(dict.fromkeys(request.node for request in requests if request.node not in known))
    before = {item.name: item for item in existing}
    needed = settings.storage.pool.zones or settings.storage.pool.replicas
    zones, notes = zones_of(requests, known, needed)
    places = _places(remembered)
    for node, on_node in _places(existing).items():
        places.setdefault(node, {}).update(on_node)
    held = {(item.node, item.path) for item in (*existing, *remembered)}
    joins = {item.node: item.joins for item in (*remembered, *existing) if item.joins}
    slots: list[Slot] = []
    position = 0
    for request, wish in wanted:
        # a directory that the resource does not name stays where an earlier default has put it
        disk = replace(wish, path=wish.earlier) if (request.node, wish.earlier) in held else wish
        name = names.chunkserver_name(settings.name, request.node, disk.path)
        if (request.node not in known and name not in before) or (request.node, disk.path) in taken:
            continue
        on_node = places.setdefault(request.node, {})
        if name not in on_node:
            on_node[name] = _new_place(request.node, zones.get(request.node, ""), position % needed, on_node)
        position += 1
        slot = Slot(name, request.node, disk, *on_node[name])
        slots.append(replace(slot, joins=joins.get(slot.node, "")) if slot.pretended else slot)
    kept = {slot.name for slot in slots}
    removed = tuple(item for item in existing if item.name not in kept)
    if settings.nodes:
        candidates = [name for name in settings.nodes if name in known]
    else:
        candidates = list(dict.fromkeys(slot.node for slot in slots))
    absent = tuple(name for name in settings.nodes if name not in known)
    members = _etcd_nodes(settings, candidates, etcd_now, known)
    whole = {node: zone for node, on_node in places.items() for zone, server in on_node.values() if server == node}
    unknown = tuple(dict.fromkeys((*missing, *absent)))
    there = tuple(name for name in candidates if name in known)
    return Layout(
        tuple(slots), removed, members, unknown, notes, own_zones={**zones, **joins, **whole}, etcd_candidates=there
    )


Place = tuple[str, str]
"""Zone and server. The MDS takes a server in one zone only, and puts the copies of a chunk into different zones."""


def _places(existing: Sequence[Existing]) -> dict[str, dict[str, Place]]:
    """node → chunkserver → its place, as it was first."""
    zones: dict[str, set[str]] = {}
    for item in existing:
        zones.setdefault(item.server or item.node, set()).add(item.zone)
    found: dict[str, dict[str, Place]] = {}
    for item in existing:
        server = item.server or item.node
        # one server in several zones: an older release renamed it when nodes came or went
        if len(zones[server]) > 1:
            server = f"{item.node}-{item.zone}"
        found.setdefault(item.node, {})[item.name] = (item.zone, server)
    return found


def _new_place(node: str, zone: str, position: int, present: Mapping[str, Place]) -> Place:
    """Of a new disk. zone: the node's own, "" when there are too few nodes. present: the node's other chunkservers."""
    whole = next((place for place in present.values() if place[1] == node), None)
    if whole is not None:
        return whole
    if zone and present:
        # its disks were given several zones when there were fewer nodes: not one more
        return min(Counter(present.values()).items(), key=lambda item: (-item[1], item[0]))[0]
    if zone:
        return zone, node
    spread = f"zone{position + 1}"
    return spread, f"{node}-{spread}"


def _requests(settings: Settings, nodes: Sequence[Node], in_use: set[str]) -> list[NodeRequest]:
    storage = settings.storage
    requests = list(storage.requests)
    if storage.all_nodes:
        named = {request.node for request in requests}
        for node in sorted(nodes, key=lambda item: item.name):
            if node.name in named or any(node.labels.get(key) != text for key, text in storage.node_selector.items()):
                continue
            # a node in use keeps its place while it is cordoned or unreachable
            if node.name in in_use or (not node.unschedulable and tolerated(node, storage.pods.tolerations)):
                requests.append(NodeRequest(node.name, "", storage.disks))
    return requests


def tolerated(node: Node, tolerations: Sequence[Mapping[str, Any]]) -> bool:
    return all(
        taint.get("effect") == "PreferNoSchedule" or any(_matches(taint, toleration) for toleration in tolerations)
        for taint in node.taints
    )


def _matches(taint: Mapping[str, Any], toleration: Mapping[str, Any]) -> bool:
    if toleration.get("effect") and toleration["effect"] != taint.get("effect"):
        return False
    if not toleration.get("key"):
        return toleration.get("operator") == "Exists"
    if toleration["key"] != taint.get("key"):
        return False
    return toleration.get("operator") == "Exists" or toleration.get("value", "") == taint.get("value", "")


def zones_of(
    requests: Sequence[NodeRequest], known: Mapping[str, Node], needed: int
) -> tuple[dict[str, str], tuple[str, ...]]:
    """Zone of each node; a node without one spreads its disks over zone1 … zoneN (tests, small installations)."""
    present = [request for request in requests if request.node in known]
    explicit = {request.node: request.zone for request in present if request.zone}
    labelled = {request.node: known[request.node].labels.get(ZONE_LABEL, "") for request in present}
    by_label = {**{node: zone for node, zone in labelled.items() if zone}, **explicit}
    if len(by_label) == len(present) and len(set(by_label.values())) >= needed:
        return by_label, ()
    if len(present) >= needed:
        notes: tuple[str, ...] = ()
        if by_label and not explicit:
            notes = (
                f"node labels {ZONE_LABEL} name {len(set(by_label.values()))} zones where {needed} are needed: "
                "each node is a zone of its own",
            )
        return {request.node: explicit.get(request.node, request.node) for request in present}, notes
    if not present:
        return {}, ()
    return {}, (
        f"{len(present)} storage node(s) for {needed} replicas: copies of one chunk share a node and are lost with it",
    )


def _etcd_nodes(
    settings: Settings, candidates: Sequence[str], now: Mapping[int, str], known: Mapping[str, Node]
) -> tuple[str, ...]:
    if settings.etcd.external or settings.etcd.claim is not None or not candidates:
        return tuple(now[index] for index in sorted(now))
    zones = {name: node.labels.get(ZONE_LABEL) or name for name, node in known.items()}
    chosen = dict(now)
    for index in range(settings.etcd.count):
        if index not in chosen:
            load, in_zone = Counter(chosen.values()), Counter(zones.get(name) for name in chosen.values())
            chosen[index] = min(candidates, key=lambda name: (load[name], in_zone[zones.get(name)]))
    return tuple(chosen[index] for index in range(settings.etcd.count))
