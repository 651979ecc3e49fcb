"""Detect host paths that a cluster requests but that belong to another cluster.

A *host path* is the directory or device on a node in which a daemon keeps its data. Several CurveClusters can name the
same one, or one inside another. The plan reports such a conflict, and places no chunkserver or metaserver there.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from curve_kube.objects.custom import CurveCluster, CustomResource
from curve_kube.objects.workloads import StatefulSet
from curve_operator import names
from curve_operator.components import COMPONENTS, etcd
from curve_operator.components.daemon_placement import place_daemons
from curve_operator.controllers.cluster.parse_spec import parse_cluster
from curve_operator.model.observed import ObservedCluster, host_path
from curve_operator.model.owned_objects import OwnedObjects
from curve_operator.model.placement import Node
from curve_operator.model.settings import ClusterSettings
from curve_storage.errors import InvalidArgument

MAX_NODES_SHOWN = 3
"""The maximum number of nodes that a message lists."""


@dataclass(frozen=True)
class PathClaim:
    """A cluster's use of a path on a node.

    Attributes:
        held: True if a daemon uses the path, or used it and will again. False if the spec only requests it.
    """

    node: str
    path: str
    held: bool


def path_claims(settings: ClusterSettings | None, observed: ObservedCluster) -> list[PathClaim]:
    """Return the host paths that one cluster holds or requests.

    If `settings` is None, the spec is invalid and only the held paths are known.
    """
    held = {found for item in observed.objects.of_kind(StatefulSet) if (found := host_path(item))}
    # The cluster's status lists its disks too. Their data is still on the node if someone has deleted the StatefulSet.
    held |= {
        (item.node, item.path)
        for component in ("chunkserver", "metaserver")
        for item in observed.recorded_in_status(component)
        if item.node
    }
    requested: list[tuple[str, str]] = []
    if settings is not None:
        layout = place_daemons(settings, observed)
        # Each component is one kind of daemon. Their order affects only the messages about conflicts.
        requested = [each for component in reversed(COMPONENTS) for each in component.host_paths(settings, layout)]
        # The directories of the initial etcd members count as held too, even if their StatefulSets are gone. That
        # applies only once the cluster has had daemons, because a new one has no data to protect.
        if observed.ever_ran:
            held.update(etcd.host_paths(settings, layout))
    return [PathClaim(*each, held=each in held) for each in dict.fromkeys((*sorted(held), *requested))]


def find_conflicts(
    resource: CustomResource,
    desired: Sequence[PathClaim],
    others: Sequence[CurveCluster],
    workloads: Mapping[tuple[str, str], OwnedObjects],
    nodes: Sequence[Node],
) -> dict[tuple[str, str], str]:
    """Return a message for each (node, path) that `resource` would take from another cluster.

    A path belongs to the cluster whose daemon uses it or, if there is none, to the oldest cluster that requests it.

    Args:
        resource: The cluster to check.
        desired: The host paths that this cluster uses or requests.
        others: All other cluster resources.
        workloads: The StatefulSets of each cluster, by its namespace and name.
        nodes: The Kubernetes nodes.
    """
    # The nodes of each conflict, by the requested path, the other cluster's path and that cluster's name.
    found: dict[tuple[str, str, str], list[str]] = {}
    # Only the paths that this cluster does not hold yet can be refused. They are grouped by node.
    new: dict[str, list[PathClaim]] = {}
    for claim in desired:
        if not claim.held:
            new.setdefault(claim.node, []).append(claim)
    for other in others:
        is_older = _creation_order(other) < _creation_order(resource)
        their_workloads = workloads.get((other.namespace, other.name), OwnedObjects())
        for theirs in _claims_of(other, their_workloads, nodes):
            if not theirs.held and not is_older:
                continue
            for claim in new.get(theirs.node, ()):
                if _overlap(claim.path, theirs.path):
                    found.setdefault((claim.path, theirs.path, _name(other)), []).append(claim.node)
    return {
        (node, path): _conflict_message(path, their_path, cluster, affected)
        for (path, their_path, cluster), affected in found.items()
        for node in affected
    }


def _conflict_message(path: str, theirs: str, cluster: str, nodes: Sequence[str]) -> str:
    relation = "belongs to" if path == theirs else f"overlaps {theirs} of"
    return (
        f"{path} on {names.abbreviate(nodes, MAX_NODES_SHOWN)} {relation} {cluster}: "
        "use another path in spec, or delete that cluster first"
    )


def _claims_of(resource: CurveCluster, workloads: OwnedObjects, nodes: Sequence[Node]) -> list[PathClaim]:
    try:
        settings = parse_cluster(resource, default_image="")
    except InvalidArgument:
        settings = None
    return path_claims(settings, ObservedCluster(resource, workloads, nodes=nodes))


def _creation_order(resource: CustomResource) -> tuple[str, str]:
    return resource.metadata.creation_timestamp, resource.uid


def _name(resource: CurveCluster) -> str:
    return f"{names.KIND} {resource.namespace}/{resource.name}"


def _overlap(one: str, other: str) -> bool:
    return one == other or one.startswith(f"{other}/") or other.startswith(f"{one}/")
