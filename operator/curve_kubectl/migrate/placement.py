"""Choose the node of each new local volume, which permanently restricts its pod to that node. This performs no I/O.

A *replica* is one pod of a StatefulSet, or all pods of a Deployment, which share their PVCs. The local volumes of one
replica must be on one node. Those of two replicas must not, or one disk would hold two copies of a database.

A migration copies each PVC from its old volume to a new one. The functions here share three collections of PVC names:

    nodes     Maps every PVC of the namespace to its present or chosen node, or to "" if it has none.
    members   Maps each PVC of one workload to its replica: the ordinal of its pod, or "" if all pods share the PVC.
    moving    Lists the members that are being migrated.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from curve_kube.objects.core import Node
from curve_kube.objects.pods import PodSpec
from curve_kube.objects.scheduling import find_untolerated
from curve_kube.objects.storage import CSIStorageCapacity, PersistentVolume
from curve_kube.objects.workloads import Workload
from curve_kubectl.migrate.applications import NamespaceObjects, find_replica
from curve_kubectl.migrate.source_kind import can_reach, lacks_node
from curve_kubectl.migrate.state import class_of
from curve_operator.inventory import parse_bytes
from curve_storage.errors import FailedPrecondition, ResourceExhausted


@dataclass(frozen=True)
class LocalClass:
    """A StorageClass of local volumes, with the cluster's nodes and the free space that the class has on them."""

    name: str
    nodes: Sequence[Node]
    capacities: Sequence[CSIStorageCapacity]

    def free_bytes(self, node: Node) -> int:
        return sum(
            parse_bytes(each.capacity)
            for each in self.capacities
            if each.storage_class_name == self.name
            and each.node_topology is not None
            and each.node_topology.matches(node.metadata.labels)
        )

    def node_of(self, volume: PersistentVolume | None) -> str:
        """Return the only node from which a volume can be used, or "" if there is no such node."""
        required = volume.spec.node_affinity.required if volume and volume.spec.node_affinity else None
        names = [each.name for each in self.nodes if required and required.matches(each.name, each.metadata.labels)]
        return names[0] if len(names) == 1 else ""


def place(claims: Sequence[str], objects: NamespaceObjects, local: LocalClass) -> dict[str, str]:
    """Return the node for the new volume of each PVC, or "" if that is left to the scheduler or the user.

    Raises:
        FailedPrecondition: Two replicas would get their volumes on one node.
        ResourceExhausted: A stopped replica has no node left.
    """
    nodes = {name: _find_present_node(name, objects, local) for name in objects.claim_names}
    for workload in objects.workloads:
        replicas = {name: find_replica(workload, name) for name in objects.claim_names}
        members = {name: replica for name, replica in replicas.items() if replica is not None}
        moving = [name for name in claims if name in members]
        for name in moving:
            if nodes[name]:
                continue
            # If the old volume is a host path that is not tied to one node, only the user knows which node has the
            # data. The copy must run there, so no node is chosen.
            volume = objects.volume_of(name)
            if volume is None or not lacks_node(volume, local.nodes):
                nodes[name] = _choose_node(name, workload, members, nodes, objects, local)
        _check_replicas_apart(moving, members, nodes, objects, local)
    return {name: nodes.get(name, "") for name in claims}


def _check_replicas_apart(
    moving: Sequence[str],
    members: Mapping[str, str],
    nodes: Mapping[str, str],
    objects: NamespaceObjects,
    local: LocalClass,
) -> None:
    """Raise FailedPrecondition if a PVC in `moving` would get its volume on the node of another replica's local one."""
    # Only these PVCs tie their pods to a node. A replica on replicated storage can still move away.
    pinned = [name for name in members if name in moving or _is_of_class(name, objects, local)]
    for name in moving:
        if not nodes[name] or _is_of_class(name, objects, local):
            continue
        for other in pinned:
            is_other_replica = members[name] and members[other] and members[name] != members[other]
            if is_other_replica and nodes[other] == nodes[name]:
                raise FailedPrecondition(
                    f"cannot give the PVCs {name} and {other} local volumes, because both would be on the node "
                    f"{nodes[name]}",
                    todo="Move their pods to different nodes, for example with podAntiAffinity. To accept one node, "
                    "migrate each PVC by itself with --node",
                )


def _is_of_class(name: str, objects: NamespaceObjects, local: LocalClass) -> bool:
    """Return whether a PVC already has a volume of the local class, or an unfinished migration to that class."""
    volume = objects.volume_of(name)
    recorded = objects.migrations.get(name)
    return local.name in (volume and class_of(volume), recorded and recorded.to_class)


def _find_present_node(name: str, objects: NamespaceObjects, local: LocalClass) -> str:
    """Return the node that an unfinished migration has chosen, that of the PVC's pod, or that of its volume."""
    if (recorded := objects.migrations.get(name)) and recorded.node:
        return recorded.node
    users = (pod for pod in objects.pods if name in pod.claim_names and not pod.has_ended)
    nodes = [pod.spec.node_name for pod in users if pod.spec.node_name]
    volume = objects.volume_of(name)
    # A host path that pods use on several nodes may have different files on each, so the user must choose the node.
    if len(set(nodes)) > 1 and volume and lacks_node(volume, local.nodes):
        return ""
    return nodes[0] if nodes else local.node_of(volume)


def _choose_node(
    name: str,
    workload: Workload,
    members: Mapping[str, str],
    nodes: Mapping[str, str],
    objects: NamespaceObjects,
    local: LocalClass,
) -> str:
    """Return the node of the replica's other volumes, or else the emptiest one that no other replica has."""
    if own := [nodes[each] for each, replica in members.items() if replica == members[name] and nodes[each]]:
        return own[0]
    taken = {nodes[each] for each in members}
    volume = objects.volume_of(name)
    size = parse_bytes(volume.spec.capacity.storage) if volume else 1
    usable = [
        node
        for node in local.nodes
        if node.name not in taken and _can_run(workload.spec.template.spec, node) and local.free_bytes(node) >= size
        if volume is None or can_reach(node, volume)
    ]
    if not usable:
        raise ResourceExhausted(
            f"cannot place the local volume of the PVC {name}: no node that its pod may use has enough space and "
            "none of the other replicas",
            todo="Add a local disk to another node, or migrate the PVC by itself with --node",
        )
    return max(usable, key=local.free_bytes).name


def _can_run(pod: PodSpec, node: Node) -> bool:
    required = pod.affinity.node_affinity.required
    return (
        node.is_ready
        and not node.spec.unschedulable
        and pod.node_selector.items() <= node.metadata.labels.items()
        and (required is None or required.matches(node.name, node.metadata.labels))
        and find_untolerated(node.spec.taints, pod.tolerations) is None
    )
