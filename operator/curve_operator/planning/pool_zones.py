"""Choose the zone and the server name under which each new disk of a pool registers with the MDS.

The MDS puts the replicas of each piece of data into different zones. If a pool has enough nodes, all disks of a node
are in its *real* zone, and their server name is that of the node. Otherwise the disks are divided among *simulated*
zones, so that a small cluster still works. The MDS allows a server in only one zone, so each of those needs a server
name of its own. For a pool that needs three zones:

    Nodes                    (zone, server) of the disks
    n1, n2, n3 with labels   (rack1, n1), (rack2, n2), (rack3, n3)
    n1, n2, n3               (n1, n1), (n2, n2), (n3, n3)
    n1 with three disks      (zone1, n1-zone1), (zone2, n1-zone2), (zone3, n1-zone3)

An existing disk keeps what it has registered with. Only `zone_spread` moves it, to the `target_zone` of its node.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from curve_operator.model.placement import (
    ZONE_LABEL,
    ExistingDaemon,
    FailureDomain,
    Node,
    Slot,
)
from curve_operator.model.settings import DiskRequest, NodeRequest


class PoolZones:
    """Gives the disks of one pool their zones, during one reconcile.

    Args:
        chosen_zones: The real zone of each node, from `zones_of`. Empty if there are too few nodes.
        zone_count: The number of zones that the pool needs.
        daemons: The pool's existing chunkservers. If one is listed twice, the later entry counts.
    """

    def __init__(self, chosen_zones: Mapping[str, str], zone_count: int, daemons: Sequence[ExistingDaemon]) -> None:
        self._chosen_zones = chosen_zones
        self._zone_count = zone_count
        self._target_zones = {each.node: each.target_zone for each in daemons if each.target_zone}
        self._placed_disks = 0
        # The zone and server of each chunkserver, by its node and then its name.
        self._domains: dict[str, dict[str, FailureDomain]] = {}
        for each in daemons:
            self._domains.setdefault(each.node, {})[each.name] = FailureDomain(each.zone, each.server)

    def place(self, name: str, node: str, disk: DiskRequest) -> Slot:
        """Return the chunkserver `name` with its zone and server. Call this for each disk, whether new or not."""
        on_node = self._domains.setdefault(node, {})
        if name not in on_node:
            on_node[name] = self._choose_domain(node, neighbors=list(on_node.values()))
        self._placed_disks += 1
        slot = Slot(name, node, disk, zone=on_node[name].zone, server=on_node[name].server)
        return replace(slot, target_zone=self._target_zones.get(node, "")) if slot.has_simulated_zone else slot

    def find_real_zones(self) -> dict[str, str]:
        """Return the real zone of each node. One that its disks use or are moving to overrides the chosen one."""
        in_use = {
            node: domain.zone
            for node, on_node in self._domains.items()
            for domain in on_node.values()
            if domain.server == node
        }
        return {**self._chosen_zones, **self._target_zones, **in_use}

    def _choose_domain(self, node: str, neighbors: Sequence[FailureDomain]) -> FailureDomain:
        """Return the zone and server of a new disk. `neighbors` are those of the node's other disks."""
        # If another disk of the node is in a real zone, the new one joins it.
        for neighbor in neighbors:
            if neighbor.server == node:
                return neighbor
        real_zone = self._chosen_zones.get(node)
        if not real_zone:
            # There are too few nodes, so the pool's disks take the simulated zones in turn.
            simulated_zone = f"zone{self._placed_disks % self._zone_count + 1}"
            return FailureDomain(simulated_zone, server=f"{node}-{simulated_zone}")
        if neighbors:
            # The node's disks got simulated zones when there were fewer nodes. The new one joins the most common of
            # those, and later moves to the real zone together with them. Sorting decides a tie.
            return max(sorted(neighbors), key=neighbors.count)
        return FailureDomain(real_zone, server=node)


def zones_of(
    requests: Sequence[NodeRequest], known: Mapping[str, Node], needed: int
) -> tuple[dict[str, str], tuple[str, ...]]:
    """Return the real zone of each requested node that exists in `known`, and notes for the cluster's status.

    With fewer nodes than the `needed` number of zones, no node gets one.
    """
    nodes = [request.node for request in requests if request.node in known]
    from_spec = {request.node: request.zone for request in requests if request.node in known and request.zone}
    from_labels = {node: zone for node in nodes if (zone := known[node].labels.get(ZONE_LABEL))}
    given = from_labels | from_spec
    given_count = len(set(given.values()))
    if len(given) == len(nodes) and given_count >= needed:
        return given, ()
    if len(nodes) >= needed:
        # The labels are incomplete or name too few zones. A node is its own zone, unless the spec gives it one.
        notes: tuple[str, ...] = ()
        if from_labels and not from_spec:
            notes = (
                f"the node label {ZONE_LABEL} defines {given_count} zones but {needed} are needed, "
                "so each node is treated as its own zone",
            )
        return {node: from_spec.get(node, node) for node in nodes}, notes
    if not nodes:
        return {}, ()
    return {}, (
        f"{len(nodes)} storage node(s) for {needed} replicas: replicas of a chunk share a node and would be lost "
        "with it",
    )
