"""Which node a new member of etcd gets, and which member is the one too many. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta

from curve_operator.model.placement import ZONE_LABEL, Node, tolerated
from curve_operator.model.settings import EtcdSettings

STEADY = timedelta(minutes=1)
"""A node must have been ready for so long before a healthy member moves there."""


@dataclass(frozen=True)
class Sites:
    """wanted: the nodes that the resource gives etcd, in its order. usable: those that take a pod now."""

    nodes: Mapping[str, Node]
    wanted: tuple[str, ...]
    usable: tuple[str, ...]

    def cost(self, taken: Sequence[str]) -> tuple[int, int, int]:
        """Of members on these nodes, less is better: outside of the resource, sharing a node, sharing a zone."""
        inside = [node for node in taken if node in self.wanted]
        zones = [self.nodes[node].labels.get(ZONE_LABEL) or node for node in inside]
        return len(taken) - len(inside), _crowding(inside), _crowding(zones)

    def best(self, taken: Sequence[str], shunned: Container[str] = ()) -> str:
        """For one more member; "": there is none."""
        return min(self.usable, key=lambda node: (node in shunned, self.cost([*taken, node])), default="")

    def better(self, taken: Sequence[str], shunned: Container[str], now: datetime) -> str:
        """A node to which it is worth moving one of the members; "": there is none."""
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
    return sum(count * (count - 1) for count in Counter(places).values())
