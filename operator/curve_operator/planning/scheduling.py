"""Predict whether the scheduler would place the new pods of a StatefulSet, before its running pods are stopped.

A running pod stays on a node that is cordoned, tainted or relabeled, but its successor would remain Pending.

The operator may not read the pods of other namespaces, so only the cluster's own pods count as using a node's
resources. With their default priority, the daemons preempt the pods of applications.
"""

from collections import defaultdict
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass, replace
from decimal import Decimal

import msgspec

from curve_kube.objects.meta import Manifest
from curve_kube.objects.pods import Pod, PodSpec
from curve_kube.objects.scheduling import CORDON, VolumeAffinity, find_untolerated, format_taint
from curve_kube.objects.workloads import WorkloadSpec
from curve_kube.quantities import parse_quantity
from curve_operator import names
from curve_operator.model.obstacles import Obstacle, ObstacleReason
from curve_operator.model.placement import OS_LABEL, Node

Amounts = dict[str, Decimal]
"""Quantities by the name of the resource, such as "cpu"."""
_HOSTNAME_LABEL = "kubernetes.io/hostname"


def total_requests(spec: PodSpec) -> Amounts:
    """Return what a pod requests. A container's limit stands in for a request that it omits."""
    return _total(
        [each.resources.limits | each.resources.requests for each in spec.containers],
        [each.resources.limits | each.resources.requests for each in spec.init_containers],
    )


def total_limits(spec: PodSpec) -> Amounts:
    return _total(
        [each.resources.limits for each in spec.containers], [each.resources.limits for each in spec.init_containers]
    )


def _total(containers: Sequence[Mapping[str, str | float]], init: Sequence[Mapping[str, str | float]]) -> Amounts:
    """Add up the containers. The init containers run before them and one at a time, so only the largest counts."""
    total: Amounts = {}
    for resource, quantity in (item for each in containers for item in each.items()):
        total[resource] = total.get(resource, Decimal()) + parse_quantity(str(quantity))
    for resource, quantity in (item for each in init for item in each.items()):
        total[resource] = max(total.get(resource, Decimal()), parse_quantity(str(quantity)))
    return total


def spec_of(workload: Manifest) -> WorkloadSpec:
    return msgspec.convert(workload["spec"], WorkloadSpec)


@dataclass(frozen=True)
class _NewPod:
    """A pod that would replace `old`."""

    old: Pod
    spec: PodSpec
    volume: VolumeAffinity | None
    """The nodes that can use its PVC. None if it has a PVC whose volume is unknown."""


class Scheduler:
    """A model of the scheduler's filters, for the nodes and pods that one reconcile has observed.

    Args:
        volumes: The node affinity of the daemons' volumes, by the name of the PVC.
        refusals: The StatefulSets whose new pods the API server would refuse, or whose image has not passed its check.
        compromised: The names of the nodes that an intruder controls.
    """

    def __init__(
        self,
        nodes: Sequence[Node] = (),
        pods: Sequence[Pod] = (),
        volumes: Mapping[str, VolumeAffinity] | None = None,
        refusals: Mapping[str, Obstacle] | None = None,
        compromised: Container[str] = (),
    ) -> None:
        self.refusals = refusals or {}
        self._nodes = {node.name: node for node in nodes}
        self._volumes = volumes or {}
        self._compromised = compromised
        self._pods_by_node: dict[str, list[Pod]] = defaultdict(list)
        self._pods_by_workload: dict[str, list[Pod]] = defaultdict(list)
        for pod in pods:
            if pod.spec.node_name and not pod.has_ended and not pod.is_deleting:
                self._pods_by_node[pod.spec.node_name].append(pod)
                # The name of a StatefulSet's pod is that of the StatefulSet with an ordinal.
                self._pods_by_workload[pod.name.rpartition("-")[0]].append(pod)

    def placed_pods(self, workload: Manifest) -> Sequence[Pod]:
        """Return the pods that have a node, and that would be stopped if the workload were updated.

        A Deployment has none, because those of the operator stop a pod only when its successor is ready.
        """
        return self._pods_by_workload.get(workload["metadata"]["name"], ()) if workload["kind"] == "StatefulSet" else ()

    def find_obstacle(self, workloads: Sequence[Manifest]) -> Obstacle | None:
        """Return why a pod would find no node if these workloads were updated together, or None."""
        new_pods = [new for workload in workloads for new in self._list_new_pods(workload)]
        # The new pods are placed one by one, each on the first node that fits. The old pods in `leaving` no longer
        # count on their nodes. `arrived` has the new pods that have been placed so far, by node.
        leaving = {each.old.name for each in new_pods}
        arrived: dict[str, list[PodSpec]] = defaultdict(list)
        for new in new_pods:
            obstacles = []
            for name in self._list_candidates(new):
                staying = [pod for pod in self._pods_by_node.get(name, ()) if pod.name not in leaving]
                obstacle = self._check_node(name, new, staying, arrived[name])
                if obstacle is None:
                    arrived[name].append(new.spec)
                    break
                obstacles.append(obstacle)
            else:
                # No node fits. Report the obstacle of the first candidate.
                first = obstacles[0]
                return replace(first, cause=f"{first.cause}, and no other node qualifies") if obstacles[1:] else first
        return None

    def _list_new_pods(self, workload: Manifest) -> list[_NewPod]:
        if not (pods := self.placed_pods(workload)):
            return []
        spec = spec_of(workload)
        claim = names.data_claim(workload["metadata"]["name"])
        # A pod without a PVC gets an empty affinity, which allows every node.
        volume = self._volumes.get(claim) if spec.volume_claim_templates else VolumeAffinity()
        return [_NewPod(pod, spec.template.spec, volume) for pod in pods[: spec.replicas]]

    def _list_candidates(self, new: _NewPod) -> list[str]:
        """Return the nodes that can reach a pod's data, with its present one first."""
        present = new.old.spec.node_name
        affinity = new.spec.affinity.node_affinity.required
        if affinity and affinity.only_node:
            return [affinity.only_node]
        if new.volume is None:
            return [present]
        required = new.volume.required
        others = (node for node in self._nodes.values() if node.name != present)
        return [present, *(node.name for node in others if not required or required.matches(node.name, node.labels))]

    def _check_node(
        self, name: str, new: _NewPod, staying: Sequence[Pod], arrived: Sequence[PodSpec]
    ) -> Obstacle | None:
        node = self._nodes.get(name)
        if name in self._compromised:
            return Obstacle(ObstacleReason.NODE_COMPROMISED, f"node {name} is compromised", "Replace the node")
        if node is None or not node.ready:
            return Obstacle(ObstacleReason.NODE_NOT_READY, f"node {name} is not ready", "Repair or replace the node")
        return (
            _check_taints(node, new.spec)
            or _check_affinity(node, new, staying)
            or _check_resources(node, new, [*(pod.spec for pod in staying), *arrived])
        )


def _check_taints(node: Node, spec: PodSpec) -> Obstacle | None:
    taint = find_untolerated([CORDON, *node.taints] if node.unschedulable else node.taints, spec.tolerations)
    if taint is None:
        return None
    if taint.key == CORDON.key:
        return Obstacle(ObstacleReason.NODE_CORDONED, f"node {node.name} is cordoned", "Uncordon the node")
    return Obstacle(
        ObstacleReason.NODE_TAINTED,
        f"node {node.name} has the taint {format_taint(taint)}",
        "Remove the taint, or add a toleration to the daemons' placement",
    )


def _check_affinity(node: Node, new: _NewPod, staying: Sequence[Pod]) -> Obstacle | None:
    labels = {OS_LABEL: "linux", **node.labels}
    required = new.spec.affinity.node_affinity.required
    # The operator's templates keep pods apart only by node.
    terms = [each for each in new.spec.affinity.pod_anti_affinity.required if each.topology_key == _HOSTNAME_LABEL]
    avoided = [each.label_selector for each in terms if each.label_selector is not None]
    if (
        new.spec.node_selector.items() <= labels.items()
        and (required is None or required.matches(node.name, labels))
        and not any(selector.matches(pod.metadata.labels) for selector in avoided for pod in staying)
    ):
        return None
    return Obstacle(
        ObstacleReason.NODE_NOT_SELECTED,
        f"node {node.name} does not match their node selector or affinity",
        "Correct the daemons' placement or the node's labels",
    )


def _check_resources(node: Node, new: _NewPod, others: Sequence[PodSpec]) -> Obstacle | None:
    # A node that has not reported its resources yet cannot be judged.
    if not node.allocatable:
        return None
    used = [total_requests(each) for each in others]
    for resource, amount in total_requests(new.spec).items():
        free = parse_quantity(node.allocatable.get(resource, 0)) - sum(each.get(resource, 0) for each in used)
        if amount and amount > free:
            return Obstacle(
                ObstacleReason.INSUFFICIENT_RESOURCES,
                f"node {node.name} has too little {resource} for their requests",
                "Lower the daemons' resource requests",
            )
    return None
