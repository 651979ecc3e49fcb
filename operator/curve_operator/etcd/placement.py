"""Choose the node for a new etcd member, and rate placements of members."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta

from curve_operator.model.placement import ZONE_LABEL, Node, tolerated
from curve_operator.model.settings import EtcdSettings

STEADY = timedelta(minutes=1)
"""How long a node must have been ready before a healthy member is moved to it."""


@dataclass(frozen=True)
class Sites:
    """The nodes on which etcd members can be placed.

    Attributes:
        nodes: All Kubernetes nodes, by name.
        desired: The nodes that the spec selects for etcd, in order.
        usable: Those of them that can accept a pod now.
    """

    nodes: Mapping[str, Node]
    wanted: tuple[str, ...]
    usable: tuple[str, ...]

    def cost(self, taken: Sequence[str]) -> tuple[int, int, int]:
        """Rate a placement of members on the nodes `taken`. Lower is better.

        The components, in order of importance, count members outside the desired nodes, members that share a node, and
        members that share a zone.
        """
        inside = [node for node in taken if node in self.wanted]
        zones = [self.nodes[node].labels.get(ZONE_LABEL) or node for node in inside]
        return len(taken) - len(inside), _crowding(inside), _crowding(zones)

    def best(self, taken: Sequence[str], shunned: Container[str] = ()) -> str:
        """Return the best node for one more member, or "" if no node is usable."""
        return min(self.usable, key=lambda node: (node in shunned, self.cost([*taken, node])), default="")

    def better(self, taken: Sequence[str], shunned: Container[str], now: datetime) -> str:
        """Return a node to which moving one member would improve the placement, or "" if there is none."""
        node = self.best(taken, shunned)
        if not node or node in shunned or now - (self.nodes[node].ready_since or now - STEADY) < STEADY:
            return ""
        after = min(self.cost([*taken[:index], *taken[index + 1 :], node]) for index in range(len(taken)))
        return node if after < self.cost(taken) else ""


def sites(etcd: EtcdSettings, nodes: Sequence[Node], candidates: Sequence[str]) -> Sites:
    known = {node.name: node for node in nodes}
    wanted = [known[name] for name in candidates if etcd.pods.node_selector.items() <= known[name].labels.items()]
    usable = [
        node for node in wanted if node.ready and not node.unschedulable and tolerated(node, etcd.pods.tolerations)
    ]
    return Sites(known, tuple(node.name for node in wanted), tuple(node.name for node in usable))


def _crowding(places: Sequence[str]) -> int:
    """Return the number of ordered pairs of members that share a node or zone."""
    return sum(count * (count - 1) for count in Counter(places).values())
