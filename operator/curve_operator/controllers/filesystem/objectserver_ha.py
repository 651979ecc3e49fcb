"""Plan a highly available object store: two pods, of which one attaches a block volume and the other stands by."""

from __future__ import annotations

from datetime import datetime
from typing import Any

from curve_operator import names
from curve_operator.components.base import MISSING
from curve_operator.controllers.filesystem import objectserver_on_pvc
from curve_operator.controllers.filesystem.actions import FilesystemPlan
from curve_operator.controllers.filesystem.observed import Seen
from curve_operator.controllers.filesystem.settings import PORT, Wanted
from curve_operator.controllers.filesystem.store_volume import plan_volume
from curve_operator.model.actions import Delete, Finding
from curve_operator.model.observed import is_up, ready_replicas, ready_since, trouble
from curve_operator.model.placement import Node
from curve_operator.model.settings import PodOptions, Settings
from curve_operator.planning import manifests, mds_spread
from curve_operator.planning.manifests import Manifest
from curve_operator.planning.rollout import keep, roll
from curve_storage.objectstore.protocol import address_of

PODS = 2
REQUESTS = {"requests": {"cpu": "100m", "memory": "192Mi"}}
LOST_AFTER = 30
"""Seconds before a pod is evicted from an unreachable node. A failover is safe at any time, because the MDS fences."""
_LOST = ("node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable")
_PASSING = "node.kubernetes.io/"
"""The prefix of the taints with which Kubernetes marks a node's temporary state."""


def plan_pair(wanted: Wanted, cluster: Settings, seen: Seen, now: datetime, plan: FilesystemPlan) -> Finding | None:
    """Plan the store's objects, and return the StoreReady condition, or None if both pods are ready."""
    wrong = plan_volume(wanted, cluster, seen, plan)
    if wrong is not None:
        return wrong
    name, labels = names.store_name(wanted.name), names.store_labels(cluster.name, wanted.name)
    config = configuration(wanted, cluster, seen.volume.id if seen.volume else seen.status["volumeId"])
    service = {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": name, "labels": labels},
        "spec": {"selector": labels, "ports": [{"name": "data", "port": PORT, "targetPort": PORT, "protocol": "TCP"}]},
    }
    pods, gate = objectserver_on_pvc.pod_options(wanted, seen), objectserver_on_pvc.gate(cluster, seen)
    away = PODS if _confined(seen, pods) else 1
    budget = manifests.render(
        cluster, "disruption.yaml.j2", name=name, labels=labels, selector={"matchLabels": labels}, away=away
    )
    # Otherwise two pods that cannot start would block every node drain.
    budget["spec"]["unhealthyPodEvictionPolicy"] = "AlwaysAllow"
    keep(
        plan,
        [objectserver_on_pvc.files(wanted, cluster, config), manifests.complete(cluster, service), budget],
        seen.get,
    )
    workload = _workload(wanted, cluster, pods, config)
    if roll(plan, "object server", [workload], lambda each: seen.get("Deployment", each), gate=gate) and not gate:
        _plan_spread(seen, pods, now, plan)
    ready = ready_replicas(seen.get("Deployment", name))
    staying = (pod for pod in seen.live_pods if not pod["metadata"].get("deletionTimestamp"))
    why = next((f" ({pod['metadata']['name']}: {text})" for pod in staying if (text := trouble(pod))), "")
    if ready >= PODS:
        if why:
            plan.notes.append(f"the previous object server pods keep serving because a new one is not running{why}")
        return None
    if not ready:
        return Finding("StoreReady", False, "NotReady", f"no pod of Deployment {name} is ready{why}")
    text = f"{ready}/{PODS} object servers ready: there is no standby for a failover{why}"
    plan.notes.append(text)
    return Finding("StoreReady", True, MISSING, text)


def configuration(wanted: Wanted, cluster: Settings, volume_id: int) -> str:
    """Return the object servers' configuration file. Each pod overrides `advertise` from its environment.

    The volume ID is included because a restore may put an earlier volume at the same path.
    """
    volume = {
        "path": names.store_volume(wanted.name),
        "id": volume_id,
        "mds": cluster.mds_addresses,
        "service": wanted.service,
    }
    return objectserver_on_pvc.configuration(wanted, cluster, {"volume": volume, "advertise": f"127.0.0.1:{PORT}"})


def _confined(seen: Seen, options: PodOptions) -> bool:
    """Return whether only one node can ever run the pods, even if all others were ready and uncordoned.

    A drain of that node would wait forever for a replacement pod.
    """
    mended = (
        Node(node.name, node.labels, tuple(each for each in node.taints if not each["key"].startswith(_PASSING)))
        for node in seen.nodes
        if node.name != seen.only_node
    )
    return bool(seen.only_node and seen.nodes) and not any(mds_spread.admits(node, options) for node in mended)


def _plan_spread(seen: Seen, options: PodOptions, now: datetime, plan: FilesystemPlan) -> None:
    """Delete the standby pod if both pods share a node and another node is free, as is done for the MDS."""
    holder = seen.volume.holder if seen.volume else ""
    others = [pod for pod in seen.live_pods if (pod.get("status") or {}).get("podIP") != _host(holder)]
    steady = sum(is_up(pod) and now - (ready_since(pod) or now) >= mds_spread.PACE for pod in seen.live_pods)
    if not seen.only_node or steady != PODS or len(others) != 1:
        return
    free = [node for node in seen.nodes if node.name != seen.only_node and mds_spread.admits(node, options)]
    metadata = others[0]["metadata"]
    if free and mds_spread.may_move(metadata, options, mds_spread.latest_arrival(free, seen.daemons, now), now):
        why = f"{metadata['name']} shares its node with the other object server, and {free[0].name} is free"
        plan.add(Delete("v1", "Pod", metadata["name"], why, metadata.get("resourceVersion", "")))


def _host(holder: str) -> str:
    return address_of(holder).rpartition(":")[0].strip("[]")


def _workload(wanted: Wanted, cluster: Settings, pods: PodOptions, config: str) -> Manifest:
    labels = names.store_labels(cluster.name, wanted.name)
    given = {each.get("key") for each in pods.tolerations}
    short = [
        {"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": LOST_AFTER}
        for key in _LOST
        if key not in given
    ]
    values = objectserver_on_pvc.pod_values(wanted, cluster, pods, config) | {
        "claim": "",
        "replicas": PODS,
        "resources": pods.resources or REQUESTS,
        "pods": {**vars(pods), "tolerations": [*pods.tolerations, *short]},
    }
    # During a rollout the old pods may occupy all nodes, so a new pod must above all avoid the other new pod. The
    # operator sets its own revision label, because `matchLabelKeys` requires Kubernetes 1.31.
    plain = manifests.render(cluster, "objectserver.yaml.j2", **values)
    own = {**labels, names.LABEL_REVISION: plain["metadata"]["annotations"][names.ANNOTATION_TEMPLATE]}
    apart = {"preferredDuringSchedulingIgnoredDuringExecution": [_avoid(own, 100), _avoid(labels, 20)]}
    values |= {"pod_labels": own, "affinity": {**values["affinity"], "podAntiAffinity": apart}}
    return manifests.render(cluster, "objectserver.yaml.j2", **values)


def _avoid(labels: dict[str, str], weight: int) -> dict[str, Any]:
    term = {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": labels}}
    return {"weight": weight, "podAffinityTerm": term}
