"""Choose where the metaservers run: on PVCs, or in directories on nodes.

The spec gives the `count` of metaservers, the `replicas` of each copyset, and the number of `zones` that those must
span. A *slot* is one metaserver with its directory or PVC. On nodes, the slots are chosen in three steps:

1. Take the existing metaservers, because they hold data. Drop those that share a node needlessly.
2. If more than `count` remain, keep those that cover the most zones.
3. If fewer remain, add new ones in the emptiest zones.

With fewer nodes than zones, the zones are *simulated*: the node n1 registers with the MDS as several *servers*, such as
n1-zone1 and n1-zone2. For example, three metaservers start on n1 in this way, and then n2 and n3 join. Step 1 keeps one
of the three, and step 3 adds one on each new node. Other modules drain the two that were dropped, and move the kept one
to the real zone of n1.
"""

import itertools
from collections import Counter
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass, replace

from curve_operator import names
from curve_operator.model.observed import ObservedCluster
from curve_operator.model.placement import ClusterLayout, Node, Slot
from curve_operator.model.settings import ClusterSettings, MetaserverSettings
from curve_operator.planning.chunkserver_placement import claim_slots
from curve_operator.planning.existing_metaservers import directory_disk, list_existing
from curve_operator.planning.metaserver_locations import Location, list_locations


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
    nodes = observed.nodes_by_name
    locations = list_locations(layout, desired, nodes)
    rules = _Rules(desired, nodes, zone_of_node={each.node: each.zone for each in locations if each.is_in_real_zone})
    # Only a new metaserver needs a node that exists and matches the selector.
    selector = desired.pods.node_selector.items()
    usable = [each for each in locations if each.node in nodes and selector <= nodes[each.node].labels.items()]

    # Steps 1 and 2. A released metaserver was drained and deleted. Its directory has old data, and is never used again.
    released = set(observed.status.metaservers_released)
    allowed_nodes = set(desired.nodes) or {each.node for each in locations}
    candidates = [slot for slot in list_existing(observed) if slot.node in allowed_nodes and slot.name not in released]
    needless_sharers = rules.find_needless_sharers(candidates, usable)
    slots = rules.limit_to_count([slot for slot in candidates if slot.name not in needless_sharers])

    # Step 3.
    used_names = released | {slot.name for slot in candidates}
    while len(slots) < desired.count and (location := rules.choose_location(usable, slots)):
        slot = _make_slot(settings.name, desired, location, used_names)
        if (slot.node, slot.disk.path) in observed.path_conflicts:
            # The directory belongs to another cluster, so give up this node.
            usable = [each for each in usable if each.node != slot.node]
        else:
            slots.append(slot)
            used_names.add(slot.name)

    existing = observed.existing("metaserver")
    placed_names = {slot.name for slot in slots}
    missing_nodes = [node for node in desired.nodes if node not in nodes]
    return replace(
        layout,
        metaservers=tuple(sorted(slots, key=lambda slot: (slot.node, slot.disk.path))),
        metaservers_removed=tuple(item for item in existing if item.name not in placed_names),
        meta_zones=rules.zone_of_node,
        # No user has removed these, so they are drained without the grace period that allows for a user's mistake.
        crowding=frozenset(item.name for item in existing if item.name in needless_sharers),
        missing_nodes=tuple(dict.fromkeys((*layout.missing_nodes, *missing_nodes))),
        notes=(*layout.notes, *_warn_of_shared_nodes(slots)),
    )


@dataclass(frozen=True)
class _Rules:
    """The rules of the three steps. `zone_of_node` has the real zones, and lacks the nodes that have none yet."""

    desired: MetaserverSettings
    nodes: Mapping[str, Node]
    zone_of_node: Mapping[str, str]

    def find_needless_sharers(self, slots: Sequence[Slot], usable: Sequence[Location]) -> set[str]:
        """Return the names of all but the first metaserver on each node, unless copysets depend on sharing nodes."""
        nodes = {slot.node for slot in slots} | {each.node for each in usable}
        zones = {self.zone_of_node[node] for node in nodes if node in self.zone_of_node}
        if len(nodes) < self.desired.replicas or len(zones) < self.desired.zones:
            return set()
        first_on_node: dict[str, str] = {}
        for slot in slots:
            first_on_node.setdefault(slot.node, slot.name)
        return {slot.name for slot in slots} - set(first_on_node.values())

    def limit_to_count(self, slots: Sequence[Slot]) -> list[Slot]:
        """Return up to `count` slots: the first of every zone, then the second of every zone, and so on."""
        seen: Counter[str] = Counter()
        position_in_zone = {}
        for slot in slots:
            zone = self._final_zone(slot)
            position_in_zone[slot.name] = seen[zone]
            seen[zone] += 1
        return sorted(slots, key=lambda slot: position_in_zone[slot.name])[: self.desired.count]

    def choose_location(self, usable: Sequence[Location], slots: Sequence[Slot]) -> Location | None:
        """Return the location for one more metaserver: in the emptiest zone, on the emptiest and a ready node."""
        in_zone = Counter(self._final_zone(slot) for slot in slots)
        on_node = Counter(slot.node for slot in slots)
        choices = [each for each in usable if not _is_occupied(each, slots)]
        if not choices and self._must_share_a_server(slots):
            usable_nodes = {each.node for each in usable}
            choices = [Location(slot.node, slot.zone, slot.server) for slot in slots if slot.node in usable_nodes]
        return min(
            choices, key=lambda at: (in_zone[at.zone], on_node[at.node], not self.nodes[at.node].ready), default=None
        )

    def _must_share_a_server(self, slots: Sequence[Slot]) -> bool:
        """Return whether a second metaserver on a server is all that a copyset still lacks.

        For example, 3 replicas in 2 zones on 2 nodes need a third metaserver. Sharing cannot supply a missing zone.
        """
        covered_zones = {self._final_zone(slot) for slot in slots}
        return len(slots) < self.desired.replicas and len(covered_zones) >= self.desired.zones

    def _final_zone(self, slot: Slot) -> str:
        """Return the zone in which a metaserver will end up, which is the one that counts for the placement."""
        if not slot.has_simulated_zone:
            return slot.zone
        # Its move to a real zone has begun.
        if slot.target_zone:
            return slot.target_zone
        # It will be moved if its node has a real zone, and otherwise stays.
        return self.zone_of_node.get(slot.node, slot.zone)


def _is_occupied(location: Location, slots: Sequence[Slot]) -> bool:
    # A server in a real zone stands for its whole node, so any metaserver on that node occupies it.
    if location.is_in_real_zone and any(slot.node == location.node for slot in slots):
        return True
    return any(slot.server == location.server for slot in slots)


def _make_slot(cluster: str, desired: MetaserverSettings, location: Location, used_names: Container[str]) -> Slot:
    """Return a new metaserver in the first directory of its node that was never used."""
    paths = (f"{desired.directory}/meta{index}" for index in itertools.count())
    path = next(each for each in paths if names.metaserver_name(cluster, location.node, each) not in used_names)
    name = names.metaserver_name(cluster, location.node, path)
    return Slot(name, location.node, directory_disk(path), location.zone, location.server)


def _warn_of_shared_nodes(slots: Sequence[Slot]) -> list[str]:
    shared = [node for node, count in sorted(Counter(slot.node for slot in slots).items()) if count > 1]
    return [f"several metaservers share node {node}: file systems may be lost with it" for node in shared]
