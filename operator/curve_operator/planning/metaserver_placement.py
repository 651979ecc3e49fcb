"""Place metaservers on the default pool's nodes, on the nodes that the spec lists, or on PVCs.

An existing metaserver stays where it is, unless there are too many, or it shares a node although there are enough
nodes.

A metaserver stores the inodes and directories of shared file systems. A slot is one metaserver with its directory or
PVC. It reports a zone and a server name to the MDS. The server name is normally that of its node.

With fewer nodes than zones, the zones are *simulated*. The MDS allows a server in only one zone, so the node n1 then
appears as several servers, such as n1-zone1 and n1-zone2. When more nodes arrive, a metaserver is moved to the real
zone of its node, which is its `target_zone` meanwhile. `real_zones` has the real zone of each node.

The spec gives three numbers: the `count` of metaservers, the `replicas` of each copyset, and the `zones` that those
must span. This module only computes the layout. The metaservers that it leaves out are drained and deleted later.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Container, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from curve_kube.objects.workloads import StatefulSet
from curve_operator import names
from curve_operator.model.daemon_ids import status_entries
from curve_operator.model.observed import ObservedCluster
from curve_operator.model.placement import ClusterLayout, Node, Slot
from curve_operator.model.settings import ClusterSettings, DiskRequest, MetaserverSettings, NodeRequest
from curve_operator.planning.chunkserver_placement import claim_slots
from curve_operator.planning.pool_zones import zones_of
from curve_storage.model.pool_names import DEFAULT_POOL


class _Location(NamedTuple):
    """A node on which a metaserver can run, with the zone and server that it would report to the MDS."""

    node: str
    zone: str
    server: str

    @property
    def is_in_real_zone(self) -> bool:
        """Whether the server is named after its node, such as n1 and not n1-zone1."""
        return self.server == self.node


def with_metaservers(layout: ClusterLayout, settings: ClusterSettings, observed: ObservedCluster) -> ClusterLayout:
    """Choose the nodes or PVCs of the metaservers, and return the cluster's layout with them added."""
    desired = settings.metaserver
    existing = observed.existing("metaserver")
    if desired is None:
        return replace(layout, metaservers_removed=tuple(existing))
    if desired.claim_sets:
        on_claims = {
            slot.name: slot for slot in claim_slots(settings.name, desired.claim_sets, names.claim_metaserver_name)
        }
        removed = tuple(item for item in existing if item.name not in on_claims)
        return replace(layout, metaservers=tuple(on_claims.values()), metaservers_removed=removed)
    return _place_on_nodes(layout, settings, desired, observed)


def _place_on_nodes(
    layout: ClusterLayout, settings: ClusterSettings, desired: MetaserverSettings, observed: ObservedCluster
) -> ClusterLayout:
    """Return the layout with metaservers in host directories. Existing ones come first, because they hold data."""
    known = observed.nodes_by_name
    locations = _listed_locations(desired, known) if desired.nodes else _chunkserver_locations(layout)
    real_zones = {each.node: each.zone for each in locations if each.is_in_real_zone}
    allowed_nodes = set(desired.nodes) or {each.node for each in locations}
    # These metaservers were drained and deleted. Their directories still hold old data, and are never used again.
    released = set(observed.status.metaservers_released)
    candidates = [
        slot for slot in _existing_slots(observed) if slot.node in allowed_nodes and slot.name not in released
    ]
    # Only a new metaserver needs a node that exists and matches the selector.
    selector = desired.pods.node_selector.items()
    usable = [each for each in locations if each.node in known and selector <= known[each.node].labels.items()]

    duplicates = _find_duplicates(candidates, usable, desired, real_zones)
    slots = _cap(desired.count, [slot for slot in candidates if slot.name not in duplicates], real_zones)
    used_names = released | {slot.name for slot in candidates}
    while len(slots) < desired.count and (location := _next_location(usable, slots, desired, known, real_zones)):
        slot = _make_slot(settings.name, desired, location, used_names)
        if (slot.node, slot.disk.path) in observed.path_conflicts:
            # The directory belongs to another cluster, so give up this node.
            usable = [each for each in usable if each.node != slot.node]
        else:
            slots.append(slot)
            used_names.add(slot.name)

    existing = observed.existing("metaserver")
    placed_names = {slot.name for slot in slots}
    missing_nodes = [node for node in desired.nodes if node not in known]
    return replace(
        layout,
        metaservers=tuple(sorted(slots, key=lambda slot: (slot.node, slot.disk.path))),
        metaservers_removed=tuple(item for item in existing if item.name not in placed_names),
        meta_zones=real_zones,
        crowding=frozenset(item.name for item in existing if item.name in duplicates),
        missing_nodes=tuple(dict.fromkeys((*layout.missing_nodes, *missing_nodes))),
        notes=(*layout.notes, *_warn_of_shared_nodes(slots)),
    )


def _find_duplicates(
    slots: Sequence[Slot], usable: Sequence[_Location], desired: MetaserverSettings, real_zones: Mapping[str, str]
) -> set[str]:
    """Return the names of the metaservers that share a node with an earlier one, if there are enough nodes for all."""
    nodes = {slot.node for slot in slots} | {each.node for each in usable}
    zones = {real_zones[node] for node in nodes if node in real_zones}
    if len(nodes) < desired.replicas or len(zones) < desired.zones:
        return set()
    first_on_node: dict[str, str] = {}
    for slot in slots:
        first_on_node.setdefault(slot.node, slot.name)
    return {slot.name for slot in slots} - set(first_on_node.values())


def _make_slot(cluster: str, desired: MetaserverSettings, location: _Location, used_names: Container[str]) -> Slot:
    """Return a new metaserver in the first directory of its node that was never used."""
    paths = (f"{desired.directory}/meta{index}" for index in itertools.count())
    path = next(each for each in paths if names.metaserver_name(cluster, location.node, each) not in used_names)
    name = names.metaserver_name(cluster, location.node, path)
    return Slot(name, location.node, _directory(path), location.zone, location.server)


def _warn_of_shared_nodes(slots: Sequence[Slot]) -> list[str]:
    shared = [node for node, count in sorted(Counter(slot.node for slot in slots).items()) if count > 1]
    return [f"several metaservers share node {node}: file systems may be lost with it" for node in shared]


def _directory(path: str) -> DiskRequest:
    return DiskRequest(path, device=False, pool=names.META_POOL)


def _chunkserver_locations(layout: ClusterLayout) -> list[_Location]:
    """Return the locations on the nodes of the default block pool, in their real zones where those are known."""
    real_zones = layout.own_zones[DEFAULT_POOL]
    found = (
        _Location(slot.node, real_zones[slot.node], slot.node)
        if slot.node in real_zones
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


def _zone(slot: Slot, real_zones: Mapping[str, str]) -> str:
    """Return the zone that a metaserver will be in once any simulated zone is replaced by the node's real one."""
    return (slot.target_zone or real_zones.get(slot.node, slot.zone)) if slot.has_simulated_zone else slot.zone


def _cap(count: int, slots: Sequence[Slot], real_zones: Mapping[str, str]) -> list[Slot]:
    """Choose up to `count` metaservers to keep, preferring earlier ones but covering as many zones as possible."""
    # Number the metaservers within each zone. Sorting by that takes one from every zone before a second from any.
    seen: Counter[str] = Counter()
    turns = {}
    for slot in slots:
        turns[slot.name] = seen[_zone(slot, real_zones)]
        seen[_zone(slot, real_zones)] += 1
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
    real_zones: Mapping[str, str],
) -> _Location | None:
    """Return the location for one more metaserver, in the zone and on the node that have the fewest.

    A server gets a second metaserver only if the pool has more replicas than zones.
    """
    zones = Counter(_zone(slot, real_zones) for slot in slots)
    nodes = Counter(slot.node for slot in slots)
    servers = {slot.server for slot in slots}
    # A server in a real zone stands for its whole node, so any metaserver on that node occupies it.
    free = [
        each for each in locations if each.server not in servers and not (each.is_in_real_zone and nodes[each.node])
    ]
    # Every server is taken and the zones are covered, but a copyset would still lack members, so servers are shared.
    if not free and len(slots) < desired.replicas and len(zones) >= desired.zones:
        usable_nodes = {each.node for each in locations}
        free = [_Location(slot.node, slot.zone, slot.server) for slot in slots if slot.node in usable_nodes]
    return min(free, key=lambda at: (zones[at.zone], nodes[at.node], not known[at.node].ready), default=None)
