"""The store of a file system without S3: one pod, its Service, and a claim that nothing owns. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from curve_operator import daemon_config, manifests, names
from curve_operator.actions import Apply, Finding
from curve_operator.filesystem.calls import FilesystemPlan
from curve_operator.filesystem.seen import Seen, made_for
from curve_operator.filesystem.settings import HTTP_PORT, PORT, Wanted
from curve_operator.manifests import Manifest
from curve_operator.models.spec import Daemon
from curve_operator.observed import ready_replicas, trouble
from curve_operator.rollout import keep, roll
from curve_operator.settings import Settings, options_of
from curve_storage.errors import InvalidArgument
from curve_storage.units import parse_size

FILE = "objectserver.yaml"
REQUESTS = {"requests": {"cpu": "100m", "memory": "256Mi"}}


def plan_store(wanted: Wanted, cluster: Settings, seen: Seen, plan: FilesystemPlan) -> Finding | None:
    """What is wrong with it; None: its pod is ready."""
    name, claim_name = names.store_name(wanted.name), names.store_claim(wanted.name)
    claim = seen.get("PersistentVolumeClaim", claim_name)
    record = seen.own(wanted.store)
    has_data = bool(seen.status.get("id")) or (record is not None and record.state == "ready")
    if claim is None and has_data:
        text = (
            f"PersistentVolumeClaim {claim_name} with the file system's data is gone. If its volume is left, make the "
            f"claim again with that volumeName and the labels of StatefulSet {name}; else delete this resource"
        )
        return Finding("StoreReady", False, "ClaimLost", text)
    if claim is None and seen.answers.error:  # an empty one would stand in the way of the one that is being restored
        return Finding("StoreReady", False, "Starting", f"PersistentVolumeClaim {claim_name} waits for the cluster")
    if claim is not None and claim["metadata"].get("deletionTimestamp"):
        if not has_data and not seen.answers.error:
            return Finding("StoreReady", False, "Starting", f"the earlier PersistentVolumeClaim {claim_name} is going")
        text = (
            f"PersistentVolumeClaim {claim_name} was deleted: all data are lost when pod {name}-0 ends. Set "
            f"persistentVolumeReclaimPolicy of PersistentVolume {claim['spec'].get('volumeName')} to Retain now"
        )
        return Finding("StoreReady", False, "ClaimDeleted", text)
    owner = made_for(claim) or seen.cluster_id
    if owner != seen.cluster_id:  # objects are named by numbers that each cluster counts from the start
        text = (
            f"PersistentVolumeClaim {claim_name} has data of cluster {owner}: make that cluster again from its disks, "
            "give this file system another name, or delete the claim with its data"
        )
        return Finding("StoreReady", False, "ClaimOfAnother", seen.answers.error or text)
    _plan_claim(wanted, cluster, claim, owner, plan)
    labels = names.store_labels(cluster.name, wanted.name)
    config = configuration(wanted, cluster)
    files = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "labels": labels}}
    ports = [{"name": "data", "port": PORT}, {"name": "http", "port": HTTP_PORT}]
    service = manifests.render(cluster, "service.yaml.j2", name=name, labels=labels, selector=labels, ports=ports)
    keep(plan, [manifests.complete(cluster, {**files, "data": {FILE: config}}), service], seen.get)
    busy = cluster.paused or seen.cluster_status.get("phase") == "Updating"
    behind = seen.cluster_status.get("observedGeneration") != cluster.generation
    roll(
        plan,
        "object server",
        [_workload(wanted, cluster, seen, config)],
        lambda each: seen.get("StatefulSet", each),
        gate="the cluster's daemons come first" if busy or behind else "",
        pods=lambda _: seen.pods,
    )
    if ready_replicas(seen.get("StatefulSet", name)):
        return None
    why = next((text for pod in seen.pods if (text := trouble(pod))), "")
    if claim is None or (claim.get("status") or {}).get("phase") != "Bound":
        why = (
            f"PersistentVolumeClaim {claim_name} is not bound. It needs StorageClass "
            f"{wanted.spec.object_server.storage_class_name}, its driver, and room for "
            f"{wanted.spec.object_server.size}: kubectl describe pvc {claim_name} -n {wanted.namespace}"
        ) + (f" ({why})" if why else "")
    return Finding("StoreReady", False, "NotReady", f"pod {name}-0 is not ready" + (f": {why}" if why else ""))


def _plan_claim(
    wanted: Wanted, cluster: Settings, claim: Mapping[str, Any] | None, owner: str, plan: FilesystemPlan
) -> None:
    server, name = wanted.spec.object_server, names.store_claim(wanted.name)
    spec = {
        "accessModes": ["ReadWriteOnce"],
        "storageClassName": server.storage_class_name,
        "resources": {"requests": {"storage": server.size}},
    }
    labels = names.store_labels(cluster.name, wanted.name)
    metadata = {"name": name, "labels": labels, "annotations": {names.ANNOTATION_CLUSTER_ID: owner}}
    manifest = manifests.complete(
        cluster, {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": spec}
    )
    if claim is None:
        plan.add(Apply(manifest, f"PersistentVolumeClaim {name} does not exist yet"))
        return
    present = claim["spec"]["resources"]["requests"]["storage"]
    try:
        more = parse_size(server.size) - parse_size(present)
    except InvalidArgument:  # Kubernetes has more spellings, such as thousandths of a byte
        return
    if more and (claim.get("status") or {}).get("phase") != "Bound":
        plan.notes.append(
            f"objectServer.size {server.size}: the claim keeps its {present} until it is bound. If that is too much, "
            "delete this resource and make it again"
        )
    elif more < 0:
        plan.notes.append(
            f"objectServer.size {server.size} is not acted on: the claim has {present}, and cannot shrink"
        )
    elif more:
        plan.add(Apply(manifest, f"PersistentVolumeClaim {name} grows to {server.size}"))


def configuration(wanted: Wanted, cluster: Settings) -> str:
    config: dict[str, Any] = {
        "name": names.store_name(wanted.name),
        "data": daemon_config.DATA,
        "listen": f"0.0.0.0:{PORT}",
        "http": f"0.0.0.0:{HTTP_PORT}",
        "keyring": daemon_config.KEYRING,
        "log_level": cluster.log_level,
    }
    if cluster.tls:
        config["tls"] = daemon_config.TLS
    return daemon_config.dump(daemon_config.merge(config, wanted.config))


def _workload(wanted: Wanted, cluster: Settings, seen: Seen, config: str) -> Manifest:
    name = names.store_name(wanted.name)
    common = Daemon.model_validate({"placement": (seen.cluster_resource or {}).get("spec", {}).get("placement")})
    pods = options_of(wanted.spec.object_server, common, wanted.config)
    return manifests.render(
        cluster,
        "objectserver.yaml.j2",
        name=name,
        labels=names.store_labels(cluster.name, wanted.name),
        pod_annotations={f"{names.GROUP}/config-hash": names.short_hash(config, 16)},
        image=cluster.image,
        pods=pods,
        affinity={"nodeAffinity": pods.node_affinity} if pods.node_affinity else {},
        resources=pods.resources or REQUESTS,
        port=PORT,
        http_port=HTTP_PORT,
        claim=names.store_claim(wanted.name),
        sources=manifests.sources(cluster, name, FILE, names.OBJECT_SERVER),
    )
