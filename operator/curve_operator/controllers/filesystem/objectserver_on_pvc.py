"""Plan an object store on a PersistentVolumeClaim (PVC): one object server pod and its Service.

The PVC has no owner reference, so it is never garbage-collected. This module also has the helpers that
`objectserver_ha` shares.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from curve_operator import names
from curve_operator.api.cluster_spec import Daemon
from curve_operator.controllers.filesystem import adoption
from curve_operator.controllers.filesystem.actions import FilesystemPlan
from curve_operator.controllers.filesystem.observed import ObservedFilesystem, claim_cluster_id
from curve_operator.controllers.filesystem.settings import HTTP_PORT, PORT, FilesystemSettings
from curve_operator.model import daemon_config
from curve_operator.model.actions import Apply, ConditionUpdate
from curve_operator.model.observed import pod_failure, ready_replicas
from curve_operator.model.settings import ClusterSettings, PodOptions, options_of
from curve_operator.planning import manifests
from curve_operator.planning.manifests import Manifest
from curve_operator.planning.rollout import plan_objects, plan_rollout
from curve_storage.errors import InvalidArgument
from curve_storage.units import parse_size

FILE = "objectserver.yaml"
REQUESTS = {"requests": {"cpu": "100m", "memory": "128Mi"}}


def plan_store_on_pvc(
    desired: FilesystemSettings, cluster: ClusterSettings, observed: ObservedFilesystem, plan: FilesystemPlan
) -> ConditionUpdate | None:
    """Plan the PVC and Kubernetes objects of an object store that runs as a single pod.

    Return the StoreReady condition, or None if the pod is ready.
    """
    name, claim_name = names.store_name(desired.name), names.store_claim(desired.name)
    claim = observed.get("PersistentVolumeClaim", claim_name)
    has_data = observed.has_data(desired.store)
    if claim is None and has_data:
        text = (
            f"PersistentVolumeClaim {claim_name} with the file system's data is gone. If its PersistentVolume still "
            f"exists, recreate the claim with that volumeName and the labels of StatefulSet {name}; otherwise delete "
            "this resource"
        )
        return ConditionUpdate("StoreReady", False, "ClaimLost", text)
    if claim is None and not desired.spec.object_server.storage_class_name:
        text = (
            f"StatefulSet {name} needs the missing PersistentVolumeClaim {claim_name}: restore the claim, or "
            "delete the StatefulSet"
        )
        return ConditionUpdate("StoreReady", False, "ClaimLost", text)
    # A new, empty PVC would block the one that may be about to be restored.
    if claim is None and observed.reported.error:
        return ConditionUpdate(
            "StoreReady",
            False,
            "Starting",
            f"PersistentVolumeClaim {claim_name} will be created when the cluster is reachable",
        )
    if claim is None and (text := adoption.adoption_advice(desired, observed)):
        text += f". If the file system had a claim, restore it first: PersistentVolumeClaim {claim_name}"
        return ConditionUpdate("StoreReady", False, "Restored", text)
    if claim is not None and claim["metadata"].get("deletionTimestamp"):
        if not has_data and not observed.reported.error:
            return ConditionUpdate(
                "StoreReady",
                False,
                "Starting",
                f"the earlier PersistentVolumeClaim {claim_name} is still being deleted",
            )
        text = (
            f"PersistentVolumeClaim {claim_name} was deleted: all data will be lost when pod {name}-0 terminates. "
            f"Set persistentVolumeReclaimPolicy of PersistentVolume {claim['spec'].get('volumeName')} to Retain now"
        )
        return ConditionUpdate("StoreReady", False, "ClaimDeleted", text)
    owner = claim_cluster_id(claim) or observed.cluster_id
    # Object names are built from IDs that every cluster assigns from the same start, so they would collide.
    if owner != observed.cluster_id:
        text = (
            f"PersistentVolumeClaim {claim_name} has data of cluster {owner}: recreate that cluster from its disks, "
            "give this file system another name, or delete the claim with its data"
        )
        return ConditionUpdate("StoreReady", False, "ClaimConflict", observed.reported.error or text)
    _plan_claim(desired, cluster, claim, owner, plan)
    labels = names.store_labels(cluster.name, desired.name)
    config = configuration(desired, cluster, {"data": daemon_config.DATA_PATH})
    ports = [{"name": "data", "port": PORT}, {"name": "http", "port": HTTP_PORT}]
    service = manifests.render(cluster, "service.yaml.j2", name=name, labels=labels, selector=labels, ports=ports)
    plan_objects(plan, [config_map(desired, cluster, config), service], observed.get)
    values = pod_values(desired, cluster, pod_options(desired, observed), config)
    plan_rollout(
        plan,
        "object server",
        [manifests.render(cluster, "objectserver.yaml.j2", **values, claim=claim_name)],
        lambda each: observed.get("StatefulSet", each),
        gate=restart_blocker(cluster, observed),
        pods=lambda _: observed.pods,
    )
    if ready_replicas(observed.get("StatefulSet", name)):
        return None
    why = next((text for pod in observed.pods if (text := pod_failure(pod))), "")
    if claim is None or (claim.get("status") or {}).get("phase") != "Bound":
        why = (
            f"PersistentVolumeClaim {claim_name} is not bound. It needs StorageClass "
            f"{_storage_class(desired, claim)}, its CSI driver, and {desired.spec.object_server.size} of free space: "
            f"kubectl describe pvc {claim_name} -n {desired.namespace}"
        ) + (f" ({why})" if why else "")
    return ConditionUpdate("StoreReady", False, "NotReady", f"pod {name}-0 is not ready" + (f": {why}" if why else ""))


def _storage_class(desired: FilesystemSettings, claim: Mapping[str, Any] | None) -> str | None:
    return desired.spec.object_server.storage_class_name or (claim["spec"].get("storageClassName") if claim else None)


def _plan_claim(
    desired: FilesystemSettings,
    cluster: ClusterSettings,
    claim: Mapping[str, Any] | None,
    owner: str,
    plan: FilesystemPlan,
) -> None:
    """Plan the creation or expansion of the store's PVC."""
    server, name = desired.spec.object_server, names.store_claim(desired.name)
    spec = {
        "accessModes": ["ReadWriteOnce"],
        "storageClassName": _storage_class(desired, claim),
        "resources": {"requests": {"storage": server.size}},
    }
    labels = names.store_labels(cluster.name, desired.name)
    metadata = {"name": name, "labels": labels, "annotations": {names.ANNOTATION_CLUSTER_ID: owner}}
    manifest = manifests.complete(
        cluster, {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": spec}
    )
    if claim is None:
        plan.add(Apply(manifest, f"PersistentVolumeClaim {name} does not exist yet"))
        return
    present = claim["spec"]["resources"]["requests"]["storage"]
    try:
        growth = parse_size(server.size) - parse_size(present)
    # Kubernetes has more quantity formats than `parse_size`, such as thousandths of a byte.
    except InvalidArgument:
        return
    if growth and (claim.get("status") or {}).get("phase") != "Bound":
        plan.notes.append(
            f"objectServer.size {server.size} cannot be applied until the claim, which requests {present}, is bound. "
            "If that request is too large, delete and recreate this resource"
        )
    elif growth < 0:
        plan.notes.append(f"objectServer.size {server.size} is ignored: the claim has {present} and cannot shrink")
    elif growth:
        plan.add(Apply(manifest, f"expanding PersistentVolumeClaim {name} to {server.size}"))


def configuration(desired: FilesystemSettings, cluster: ClusterSettings, backend: Mapping[str, Any]) -> str:
    """Return the object server's configuration file. `backend` has the keys that say where objects are stored."""
    config: dict[str, Any] = {
        "name": names.store_name(desired.name),
        **backend,
        "listen": f"0.0.0.0:{PORT}",
        "http": f"0.0.0.0:{HTTP_PORT}",
        "keyring": daemon_config.KEYRING,
        "log_level": cluster.log_level,
    }
    if cluster.tls:
        config["tls"] = daemon_config.TLS
    return daemon_config.dump(daemon_config.merge(config, desired.config))


def config_map(desired: FilesystemSettings, cluster: ClusterSettings, config: str) -> Manifest:
    """Return the ConfigMap with the object server's configuration file."""
    metadata = {"name": names.store_name(desired.name), "labels": names.store_labels(cluster.name, desired.name)}
    manifest = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {FILE: config}}
    return manifests.complete(cluster, manifest)


def restart_blocker(cluster: ClusterSettings, observed: ObservedFilesystem) -> str:
    """Return why object servers must not be restarted now, or "" if they may be."""
    busy = cluster.paused or observed.cluster_status.get("phase") == "Updating"
    behind = observed.cluster_status.get("observedGeneration") != cluster.generation
    return "the cluster's daemons must be updated first" if busy or behind else ""


def pod_options(desired: FilesystemSettings, observed: ObservedFilesystem) -> PodOptions:
    common = Daemon.model_validate({"placement": (observed.cluster_resource or {}).get("spec", {}).get("placement")})
    return options_of(desired.spec.object_server, common, desired.config)


def pod_values(desired: FilesystemSettings, cluster: ClusterSettings, pods: PodOptions, config: str) -> dict[str, Any]:
    """Return the variables of the object server template, except `claim`."""
    name, labels = names.store_name(desired.name), names.store_labels(cluster.name, desired.name)
    return {
        "name": name,
        "labels": labels,
        "pod_labels": labels,
        "pod_annotations": {f"{names.GROUP}/config-hash": names.short_hash(config, 16)},
        "image": cluster.image,
        "pods": pods,
        "affinity": {"nodeAffinity": pods.node_affinity} if pods.node_affinity else {},
        "resources": pods.resources or REQUESTS,
        "port": PORT,
        "http_port": HTTP_PORT,
        "sources": manifests.projected_sources(cluster, name, FILE, names.OBJECT_SERVER),
    }
