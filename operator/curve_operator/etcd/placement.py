"""Choose the node for a new etcd member, and rate placements of members.

`taken` has the node of each present member. `avoided` has the nodes on which a member has recently failed to join. Such
a node is the last resort for a member that is needed, and never the target of an optional move.
"""

from collections import Counter
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta

from curve_operator.model.placement import ZONE_LABEL, Node, admits_pod
from curve_operator.model.settings import EtcdSettings

MIN_NODE_READY_TIME = timedelta(minutes=1)
"""How long a node must have been ready before a healthy member is moved to it."""


@dataclass(frozen=True)
class MemberPlacement:
    """The nodes on which etcd members can be placed.

    Attributes:
        nodes: All Kubernetes nodes, by name.
        desired: The nodes that the spec selects for etcd, in order.
        usable: Those of them that can accept a pod now.
    """

    nodes: Mapping[str, Node]
    desired: tuple[str, ...]
    usable: tuple[str, ...]

    def cost(self, taken: Sequence[str]) -> tuple[int, int, int]:
        """Rate a placement of etcd members on the nodes `taken`. Lower is better.

        The elements of the result, in order of importance, count members outside the desired nodes, members that share
        a node, and members that share a zone.
        """
        inside = [node for node in taken if node in self.desired]
        zones = [self.nodes[node].labels.get(ZONE_LABEL) or node for node in inside]
        return len(taken) - len(inside), _colocated_pairs(inside), _colocated_pairs(zones)

    def best_node(self, taken: Sequence[str], avoided: Container[str] = ()) -> str:
        """Return the best node for one more member, or "" if no node is usable."""
        return min(self.usable, key=lambda node: (node in avoided, self.cost([*taken, node])), default="")

    def better_node(self, taken: Sequence[str], avoided: Container[str], now: datetime) -> str:
        """Return a node to which moving one member would improve the placement, or "" if there is none."""
        node = self.best_node(taken, avoided)
        if not node or node in avoided:
            return ""
        ready_since = self.nodes[node].ready_since
        if ready_since is not None and now - ready_since < MIN_NODE_READY_TIME:
            return ""
        # Try moving each member in turn.
        after = min(self.cost([*taken[:index], *taken[index + 1 :], node]) for index in range(len(taken)))
        return node if after < self.cost(taken) else ""


def member_placement(etcd: EtcdSettings, nodes: Sequence[Node], candidates: Sequence[str]) -> MemberPlacement:
    """Narrow `candidates`, the nodes on which the cluster's layout wants etcd, by etcd's own scheduling settings."""
    known = {node.name: node for node in nodes}
    desired = [known[name] for name in candidates if etcd.pods.node_selector.items() <= known[name].labels.items()]
    usable = [
        node for node in desired if node.ready and not node.unschedulable and admits_pod(node, etcd.pods.tolerations)
    ]
    return MemberPlacement(known, tuple(node.name for node in desired), tuple(node.name for node in usable))


def _colocated_pairs(places: Sequence[str]) -> int:
    """Return the number of ordered pairs of members that share a node or zone."""
    return sum(count * (count - 1) for count in Counter(places).values())
