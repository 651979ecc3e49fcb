"""List the locations at which new metaservers can run.

A daemon registers with the MDS under a zone and a *server* name. With fewer nodes than zones, the zones are
*simulated*. The MDS allows a server in only one zone, so a node then appears as several servers:

    Nodes        Locations for three zones, as (node, zone, server)
    n1, n2, n3   (n1, rack1, n1)         (n2, rack2, n2)         (n3, rack3, n3)
    n1, n2       (n1, zone1, n1-zone1)   (n2, zone2, n2-zone2)   (n1, zone3, n1-zone3)
"""

import itertools
from collections.abc import Mapping
from typing import NamedTuple

from curve_operator.model.placement import ClusterLayout, Node
from curve_operator.model.settings import MetaserverSettings, NodeRequest
from curve_operator.planning.pool_zones import zones_of
from curve_storage.model.pool_names import DEFAULT_POOL


class Location(NamedTuple):
    """A node on which a metaserver can run, with the zone and server that it would report to the MDS."""

    node: str
    zone: str
    server: str

    @property
    def is_in_real_zone(self) -> bool:
        """Whether the server is named after its node, such as n1 and not n1-zone1."""
        return self.server == self.node


def list_locations(layout: ClusterLayout, desired: MetaserverSettings, nodes: Mapping[str, Node]) -> list[Location]:
    """Return the locations on the nodes that the spec lists for metaservers, or else on those of the default pool."""
    return _on_listed_nodes(desired, nodes) if desired.nodes else _beside_chunkservers(layout)


def _on_listed_nodes(desired: MetaserverSettings, nodes: Mapping[str, Node]) -> list[Location]:
    # A listed node that does not exist still counts, and the operator waits for it.
    if len(desired.nodes) < desired.zones:
        simulated = [f"zone{number + 1}" for number in range(desired.zones)]
        return [Location(node, zone, f"{node}-{zone}") for node, zone in zip(itertools.cycle(desired.nodes), simulated)]
    zone_of_node, _ = zones_of([NodeRequest(node, "", ()) for node in desired.nodes], nodes, desired.zones)
    return [Location(node, zone_of_node.get(node, node), node) for node in desired.nodes]


def _beside_chunkservers(layout: ClusterLayout) -> list[Location]:
    # The layout has the real zones of the pool's nodes once there are enough nodes. Its chunkservers may still be in
    # simulated zones then, but a new metaserver starts in the real one.
    zone_of_node = layout.own_zones[DEFAULT_POOL]
    found = []
    for chunkserver in layout.slots_in(DEFAULT_POOL):
        node = chunkserver.node
        if node in zone_of_node:
            found.append(Location(node, zone_of_node[node], server=node))
        else:
            found.append(Location(node, chunkserver.zone, chunkserver.server))
    return list(dict.fromkeys(found))
