"""Place metaservers on the default pool's nodes, on the nodes that the spec lists, or on PVCs.

An existing metaserver stays where it is, unless there are too many, or it shares a node although there are enough
nodes.

A metaserver stores the inodes and directories of shared file systems. A slot is one metaserver with its directory or
PVC. It reports a zone and a server name to the MDS. The server name is normally that of its node.

With fewer nodes than zones, the zones are *simulated*. The MDS allows a server in only one zone, so the node n1 then
appears as several servers, such as n1-zone1 and n1-zone2. When more nodes arrive, a metaserver is moved to the real
zone of its node, which is its `target_zone` meanwhile. Variables named `own` have the real zone of each node.

The spec gives three numbers: the `count` of metaservers, the `replicas` of each copyset, and the `zones` that those
must span. This module only computes the layout. The metaservers that it leaves out are drained and deleted later.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from curve_kube.objects.workloads import StatefulSet
from curve_operator import names
from curve_operator.model.daemon_ids import status_entries
from curve_operator.model.observed import ObservedCluster
from curve_operator.model.placement import ClusterLayout, Node, Slot, claim_slots, zones_of
from curve_operator.model.settings import ClusterSettings, DiskRequest, MetaserverSettings, NodeRequest
from curve_storage.model.pool_names import DEFAULT_POOL


class _Location(NamedTuple):
    """A node on which a metaserver can run, with the zone and server that it would report to the MDS."""

    node: str
    zone: str
    server: str


def with_metaservers(layout: ClusterLayout, settings: ClusterSettings, observed: ObservedCluster) -> ClusterLayout:
    """Choose the nodes or PVCs of the metaservers, and return the cluster's layout with them added."""
    desired = settings.metaserver
    existing = observed.existing("metaserver")
    known = observed.nodes_by_name
    if desired is None:
        return replace(layout, metaservers_removed=tuple(existing))
    if desired.claim_sets:
        on_claims = {
            slot.name: slot for slot in claim_slots(settings.name, desired.claim_sets, names.claim_metaserver_name)
        }
        removed = tuple(item for item in existing if item.name not in on_claims)
        return replace(layout, metaservers=tuple(on_claims.values()), metaservers_removed=removed)
    # Step 1: find the `locations` at which metaservers may run.
    locations = _listed_locations(desired, known) if desired.nodes else _chunkserver_locations(layout)
    allowed = set(desired.nodes) or {location.node for location in locations}
    # The real zone of each node. A server is named after its node (n1) only in a real zone, and otherwise n1-zone1.
    own = {location.node: location.zone for location in locations if location.server == location.node}
    # These metaservers were drained and deleted. Their directories still hold old data, and are never used again.
    released = set(observed.status.metaservers_released)
    # Step 2: choose which existing metaservers stay. They come before new ones, because they hold data. The choice
    # narrows from `held` (on an allowed node) to `separate` (one per node, if possible) to `slots` (at most `count`).
    held = [slot for slot in _existing_slots(observed) if slot.node in allowed and slot.name not in released]
    # Only new metaservers need a node that exists and matches the selector, so `held` is not filtered.
    selector = desired.pods.node_selector.items()
    locations = [
        location for location in locations if location.node in known and selector <= known[location.node].labels.items()
    ]
    nodes = {slot.node for slot in held} | {location.node for location in locations}
    has_enough_nodes = (
        len(nodes) >= desired.replicas and len({own[node] for node in nodes & own.keys()}) >= desired.zones
    )
    # With enough nodes, only the best metaserver of each node stays. `held` is sorted best first, so in reverse order
    # the best one is assigned last.
    first = {slot.node: slot for slot in reversed(held)}
    separate = [slot for slot in held if slot is first[slot.node] or not has_enough_nodes]
    slots = _cap(desired.count, separate, own)
    # Step 3: add the missing metaservers. Each gets the best location, and a directory there that was never used.
    while len(slots) < desired.count and (location := _next_location(locations, slots, desired, known, own)):
        used = released | {slot.name for slot in (*held, *slots)}
        paths = (f"{desired.directory}/meta{index}" for index in itertools.count())
        path = next(each for each in paths if names.metaserver_name(settings.name, location.node, each) not in used)
        # The directory belongs to another cluster, so give up this node.
        if (location.node, path) in observed.path_conflicts:
            locations = [other for other in locations if other.node != location.node]
            continue
        name = names.metaserver_name(settings.name, location.node, path)
        slots.append(Slot(name, location.node, _directory(path), location.zone, location.server))
    # Step 4: report the result. `crowded` has the nodes that are still shared, which causes a warning.
    crowded = [node for node, count in sorted(Counter(slot.node for slot in slots).items()) if count > 1]
    notes = [f"several metaservers share node {node}: file systems may be lost with it" for node in crowded]
    kept = {slot.name for slot in slots}
    return replace(
        layout,
        metaservers=tuple(sorted(slots, key=lambda slot: (slot.node, slot.disk.path))),
        metaservers_removed=tuple(item for item in existing if item.name not in kept),
        meta_zones=own,
        # The metaservers that step 2 dropped because their node has a better one.
        crowding=frozenset({slot.name for slot in held if slot not in separate} & {item.name for item in existing}),
        missing_nodes=tuple(dict.fromkeys((*layout.missing_nodes, *(n for n in desired.nodes if n not in known)))),
        notes=(*layout.notes, *notes),
    )


def _directory(path: str) -> DiskRequest:
    return DiskRequest(path, device=False, pool=names.META_POOL)


def _chunkserver_locations(layout: ClusterLayout) -> list[_Location]:
    """Return the locations on the nodes of the default block pool, in their real zones where those are known."""
    own = layout.own_zones[DEFAULT_POOL]
    found = (
        _Location(slot.node, own[slot.node], slot.node)
        if slot.node in own
        else _Location(slot.node, slot.zone, slot.server)
        for slot in layout.slots_in(DEFAULT_POOL)
    )
    return list(dict.fromkeys(found))


def _existing_slots(observed: ObservedCluster) -> list[Slot]:
    """Return the existing metaservers, including those whose StatefulSet was deleted, best ones to keep first."""
    known = observed.nodes_by_name
    before = status_entries(observed)
    remembered = [item for item in observed.recorded_in_status("metaserver") if item.node in known]
    target_zones = {item.name: item.target_zone for item in remembered}

    def rank(slot: Slot) -> tuple[bool, bool, str, str, str]:
        if workload := observed.get(StatefulSet, slot.name):
            leaves = bool(workload.metadata.annotations.get(names.ANNOTATION_DRAINED))
            created = workload.metadata.creation_timestamp
        else:
            leaves = bool(before[slot.name].removed_at)
            created = ""
        unavailable = slot.node not in known or not known[slot.node].ready
        # Prefer one that is not being removed, then one on a ready node, and then the oldest.
        return leaves, unavailable, created, slot.node, slot.disk.path

    found = []
    for item in {item.name: item for item in (*remembered, *observed.existing("metaserver"))}.values():
        slot = Slot(item.name, item.node, _directory(item.path), item.zone, item.server or item.node)
        found.append(
            replace(slot, target_zone=item.target_zone or target_zones.get(item.name, ""))
            if slot.has_simulated_zone
            else slot
        )
    return sorted(found, key=rank)


def _zone(slot: Slot, own: Mapping[str, str]) -> str:
    """Return the zone that a metaserver will be in once any simulated zone is replaced by the node's real one."""
    return (slot.target_zone or own.get(slot.node, slot.zone)) if slot.has_simulated_zone else slot.zone


def _cap(count: int, slots: Sequence[Slot], own: Mapping[str, str]) -> list[Slot]:
    """Choose up to `count` metaservers to keep, preferring earlier ones but covering as many zones as possible."""
    # Number the metaservers within each zone. Sorting by that takes one from every zone before a second from any.
    seen: Counter[str] = Counter()
    turns = {}
    for slot in slots:
        turns[slot.name] = seen[_zone(slot, own)]
        seen[_zone(slot, own)] += 1
    return sorted(slots, key=lambda slot: turns[slot.name])[:count]


def _listed_locations(desired: MetaserverSettings, known: Mapping[str, Node]) -> list[_Location]:
    """Return the (node, zone, server) choices for metaservers on the nodes that `spec.metaserver.nodes` lists.

    If there are fewer nodes than zones, the zones are simulated. A listed node that does not exist still counts, and
    the operator waits for it.
    """
    if len(desired.nodes) < desired.zones:
        spread = zip(itertools.cycle(desired.nodes), (f"zone{number + 1}" for number in range(desired.zones)))
        return [_Location(node, zone, f"{node}-{zone}") for node, zone in spread]
    zones, _ = zones_of([NodeRequest(node, "", ()) for node in desired.nodes], known, desired.zones)
    return [_Location(node, zones.get(node, node), node) for node in desired.nodes]


def _next_location(
    locations: Sequence[_Location],
    slots: Sequence[Slot],
    desired: MetaserverSettings,
    known: Mapping[str, Node],
    own: Mapping[str, str],
) -> _Location | None:
    """Return the location for one more metaserver, in the zone and on the node that have the fewest.

    A server gets a second metaserver only if the pool has more replicas than zones.
    """
    zones = Counter(_zone(slot, own) for slot in slots)
    nodes = Counter(slot.node for slot in slots)
    servers = {slot.server for slot in slots}
    # A location is free if its server has no metaserver. Suppose that node n1 has one, as the server n1-zone1:
    #
    #   Server     Free   Reason
    #   n1-zone1   no     It is in `servers`.
    #   n1-zone2   yes    No node has this name, so its count in `nodes` is 0.
    #   n1         no     A server in a real zone stands for the whole node, and `nodes["n1"]` is 1.
    free = [location for location in locations if location.server not in servers and not nodes[location.server]]
    # Every server is taken and the zones are covered, but a copyset would still lack members, so servers are shared.
    if not free and len(slots) < desired.replicas and len(zones) >= desired.zones:
        free = [
            _Location(slot.node, slot.zone, slot.server) for slot in slots if slot.node in {p.node for p in locations}
        ]
    return min(free, key=lambda at: (zones[at.zone], nodes[at.node], not known[at.node].ready), default=None)
