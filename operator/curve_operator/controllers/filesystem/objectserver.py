"""Plan the object servers of one store: two pods, of which one attaches a block volume and the other stands by.

An object server stores a file system's data as objects on a block volume, for clusters that use no S3 bucket.

The pods prefer different nodes, but may share one. `observed.only_node` names the node on which all scheduled pods run,
and is empty if there is no such single node. Kubernetes does not separate running pods, so `_plan_spread` does.
"""

from datetime import datetime
from typing import Any

from curve_kube.objects.meta import Manifest
from curve_kube.objects.pods import Pod
from curve_kube.objects.workloads import Deployment
from curve_operator import names
from curve_operator.api.cluster_spec import Daemon
from curve_operator.components.base import SOME_MISSING
from curve_operator.controllers.filesystem.actions import FilesystemPlan
from curve_operator.controllers.filesystem.observed import ObservedFilesystem
from curve_operator.controllers.filesystem.settings import HTTP_PORT, PORT, FilesystemSettings
from curve_operator.controllers.filesystem.store_volume import plan_volume
from curve_operator.model import daemon_config
from curve_operator.model.actions import ConditionUpdate, Delete
from curve_operator.model.observed import creation_failure, is_up, pod_failure, ready_replicas, ready_since
from curve_operator.model.placement import Node
from curve_operator.model.settings import ClusterSettings, PodOptions, options_of
from curve_operator.planning import manifests, mds_spread
from curve_operator.planning.rollout import plan_objects, plan_rollout
from curve_storage.model.feature_level import LEVEL
from curve_storage.model.holder import ObjectServerHolder
from curve_storage.system.network import host_of
from curve_storage.units import parse_size

FILE = "objectserver.yaml"
PODS = 2
REQUESTS = {"requests": {"cpu": "40m", "memory": "64Mi"}}
_NODE_STATE_TAINT_PREFIX = "node.kubernetes.io/"
"""The prefix of the taints with which Kubernetes marks a node's temporary state."""


def plan_object_servers(
    desired: FilesystemSettings,
    cluster: ClusterSettings,
    observed: ObservedFilesystem,
    now: datetime,
    plan: FilesystemPlan,
) -> ConditionUpdate | None:
    """Plan the block volume and Kubernetes objects of an object store with an active and a standby pod.

    Return the StoreReady condition, or None if both pods are ready.
    """
    problem = plan_volume(desired, cluster, observed, plan)
    if problem is not None:
        return problem
    name = names.store_name(desired.name)
    labels = names.store_labels(cluster.name, desired.name)
    config = configuration(desired, cluster, observed.volume.id if observed.volume else observed.status.volume_id)
    config_map = {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": name, "labels": labels},
        "data": {FILE: config},
    }
    service = {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": name, "labels": labels},
        "spec": {"selector": labels, "ports": [{"name": "data", "port": PORT, "targetPort": PORT, "protocol": "TCP"}]},
    }
    pods = _pod_options(desired, observed)
    gate = _restart_blocker(cluster, observed)
    # A drain normally leaves one pod running. If no other node could take a pod, that would block it forever.
    max_unavailable = PODS if _is_confined_to_one_node(observed, pods) else 1
    budget = manifests.render(
        cluster, "disruption.yaml.j2", name=name, labels=labels, selector={"matchLabels": labels}, away=max_unavailable
    )
    # Otherwise two pods that cannot start would block every node drain.
    budget["spec"]["unhealthyPodEvictionPolicy"] = "AlwaysAllow"
    if observed.cluster_status.feature_level > LEVEL:
        # LEVEL is the highest feature level that this operator knows.
        # After a rollback, object servers stay as they are, like the cluster's other daemons.
        plan.notes.append("the object servers are left unchanged, because the operator is too old for the cluster")
    else:
        plan_objects(
            plan,
            [manifests.complete(cluster, config_map), manifests.complete(cluster, service), budget],
            observed.objects,
        )
        workload = _workload(desired, cluster, pods, config)
        is_current = plan_rollout(plan, "object server", [workload], observed.objects, gate=gate)
        # Moving a pod is a restart too, so it waits until no rollout is under way or blocked.
        if is_current and not gate:
            _plan_spread(observed, pods, now, plan)
    live = observed.get(Deployment, name)
    ready = ready_replicas(live)
    staying = (pod for pod in observed.live_pods if not pod.is_deleting)
    failures = (f" ({pod.name}: {text})" for pod in staying if (text := pod_failure(pod)))
    why = f" ({refusal})" if (refusal := creation_failure(live)) else next(failures, "")
    if ready >= PODS:
        if why:
            plan.notes.append(f"the previous object server pods keep serving because a new one is not running{why}")
        return None
    if not ready:
        return ConditionUpdate("StoreReady", False, "NotReady", f"no pod of Deployment {name} is ready{why}")
    text = f"{ready}/{PODS} object servers ready: there is no standby for a failover{why}"
    plan.notes.append(text)
    return ConditionUpdate("StoreReady", True, SOME_MISSING, text)


def configuration(desired: FilesystemSettings, cluster: ClusterSettings, volume_id: int) -> str:
    """Return the object servers' configuration file. Each pod overrides `advertise` from its environment.

    The volume ID is included because a restore may put an earlier volume at the same path.
    """
    volume = {
        "path": names.store_volume(desired.name),
        "id": volume_id,
        "mds": cluster.mds_addresses,
        "service": desired.service,
        "max_size": desired.max_volume_size,
    }
    if (unit := desired.spec.object_server.allocation_unit) is not None:
        volume["allocation_unit"] = parse_size(unit)
    config: dict[str, Any] = {
        "name": names.store_name(desired.name),
        "volume": volume,
        "advertise": f"127.0.0.1:{PORT}",
        "listen": f"0.0.0.0:{PORT}",
        "http": f"0.0.0.0:{HTTP_PORT}",
        "keyring": daemon_config.KEYRING,
        "log_level": cluster.log_level,
        "tls": daemon_config.TLS,
    }
    return daemon_config.dump(daemon_config.merge(config, desired.config))


def _restart_blocker(cluster: ClusterSettings, observed: ObservedFilesystem) -> str:
    """Return why object servers must not be restarted now, or "" if they may be."""
    busy = cluster.paused or observed.cluster_status.phase == "Updating"
    # After a change of the cluster's spec, its phase does not show the update until the cluster has been reconciled.
    is_status_outdated = observed.cluster_status.observed_generation != cluster.generation
    return "the cluster's daemons must be updated first" if busy or is_status_outdated else ""


def _pod_options(desired: FilesystemSettings, observed: ObservedFilesystem) -> PodOptions:
    cluster_spec = observed.cluster_resource.spec if observed.cluster_resource else {}
    common = Daemon.model_validate({"placement": cluster_spec.get("placement")})
    return options_of(desired.spec.object_server, common, desired.config)


def _is_confined_to_one_node(observed: ObservedFilesystem, options: PodOptions) -> bool:
    """Return whether only one node can ever run the pods, even if all others were ready and uncordoned.

    A drain of that node would wait forever for a replacement pod.
    """
    if not observed.only_node or not observed.nodes:
        return False
    others = (_as_recovered(node) for node in observed.nodes if node.name != observed.only_node)
    return not any(mds_spread.can_schedule(node, options) for node in others)


def _as_recovered(node: Node) -> Node:
    """Return a node as it would be if it were ready and uncordoned."""
    lasting_taints = tuple(each for each in node.taints if not each.key.startswith(_NODE_STATE_TAINT_PREFIX))
    return Node(node.name, node.labels, lasting_taints, unschedulable=False, ready=True)


def _plan_spread(observed: ObservedFilesystem, options: PodOptions, now: datetime, plan: FilesystemPlan) -> None:
    """Delete the standby object server pod if it shares a node with the active one while another node is free."""
    # The active pod is the one that has attached the volume.
    holder = observed.volume.holder if observed.volume else None
    active = host_of(holder.address) if isinstance(holder, ObjectServerHolder) else ""
    others = [pod for pod in observed.live_pods if pod.status.pod_ip != active]
    steady = sum(
        is_up(pod) and now - (ready_since(pod) or now) >= mds_spread.MOVE_INTERVAL for pod in observed.live_pods
    )
    # Act only if both pods are on one node, have been ready for a while, and the standby can be told from the other.
    if not observed.only_node or steady != PODS or len(others) != 1:
        return
    free = [
        node for node in observed.nodes if node.name != observed.only_node and mds_spread.can_schedule(node, options)
    ]
    standby = others[0]
    # The replacement may be scheduled on the same node again. Delete the pod only if a node has become available since
    # it was created, or if enough time has passed for another attempt.
    if free and mds_spread.may_move(standby, options, mds_spread.latest_arrival(free, observed.daemons, now), now):
        why = f"{standby.name} shares its node with the other object server, and {free[0].name} is free"
        plan.add(Delete(Pod, standby.name, why, standby.metadata.resource_version))


def _workload(desired: FilesystemSettings, cluster: ClusterSettings, pods: PodOptions, config: str) -> Manifest:
    name = names.store_name(desired.name)
    labels = names.store_labels(cluster.name, desired.name)
    values: dict[str, Any] = {
        "name": name,
        "labels": labels,
        "pod_labels": labels,
        "pod_annotations": {f"{names.GROUP}/config-hash": names.short_hash(config, 16)},
        "image": cluster.image,
        "replicas": PODS,
        # This is safe, because the MDS fences the old pod's writes when another pod attaches the volume.
        "pods": manifests.with_quick_eviction(pods),
        "affinity": {"nodeAffinity": pods.node_affinity} if pods.node_affinity else {},
        "resources": pods.resources or REQUESTS,
        "port": PORT,
        "http_port": HTTP_PORT,
        "sources": manifests.projected_sources(cluster, name, FILE, names.OBJECT_SERVER),
    }
    # During a rollout the old pods may occupy all nodes, so a new pod must above all avoid the other new pod. The
    # operator labels the pods with their revision itself, because `matchLabelKeys` requires Kubernetes 1.31. The first
    # rendering only provides the template's hash, which serves as that revision.
    plain = manifests.render(cluster, "objectserver.yaml.j2", **values)
    own = {**labels, names.LABEL_REVISION: plain["metadata"]["annotations"][names.ANNOTATION_TEMPLATE]}
    anti_affinity = {
        "preferredDuringSchedulingIgnoredDuringExecution": [
            _anti_affinity_term(own, 100),
            _anti_affinity_term(labels, 20),
        ]
    }
    values |= {"pod_labels": own, "affinity": {**values["affinity"], "podAntiAffinity": anti_affinity}}
    return manifests.render(cluster, "objectserver.yaml.j2", **values)


def _anti_affinity_term(labels: dict[str, str], weight: int) -> dict[str, Any]:
    term = {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": labels}}
    return {"weight": weight, "podAffinityTerm": term}
