"""Read the state that a cluster's plan needs from Kubernetes, the MDS and etcd."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from curve_operator import names
from curve_operator.clients import etcd, readyz
from curve_operator.clients.backups import fetch_backup_view, fetch_service_members
from curve_operator.clients.mds import MdsConnection, fetch_mds_view
from curve_operator.controllers.cluster import path_conflicts
from curve_operator.controllers.cluster.dependents import with_dependents
from curve_operator.etcd.member_list import load_or_rebuild
from curve_operator.kube.client import KubeClient
from curve_operator.model.observed import (
    NO_MDS,
    MdsView,
    ObservedCluster,
    claim_spec,
    component_of,
    ready_replicas,
    ready_since,
)
from curve_operator.model.placement import Node
from curve_operator.model.settings import ClusterSettings
from curve_storage.errors import CurveError

KINDS = (
    ("v1", "ConfigMap"),
    ("v1", "Secret"),
    ("v1", "Service"),
    ("apps/v1", "StatefulSet"),
    ("apps/v1", "Deployment"),
    ("policy/v1", "PodDisruptionBudget"),
    ("batch/v1", "Job"),
)


async def observe(
    kube: KubeClient, mds: MdsConnection, settings: ClusterSettings, resource: Mapping[str, Any]
) -> ObservedCluster:
    """Return the cluster's observed state. An unreachable MDS or etcd is recorded in the result, not raised."""
    selector = names.selector(settings.name)
    *groups, pods, nodes = await asyncio.gather(
        *(kube.list(api, kind, settings.namespace, selector, keep=_strip_unused_fields) for api, kind in KINDS),
        kube.list("v1", "Pod", settings.namespace, selector, keep=_strip_unused_fields),
        kube.list("v1", "Node", keep=_strip_unused_fields),
    )
    objects = {(item["kind"], item["metadata"]["name"]): item for group in groups for item in group}
    deleting = bool(resource["metadata"].get("deletionTimestamp"))
    mds_pods = [pod for pod in pods if component_of(pod) == "mds"]
    service_pods = [pod for pod in pods if component_of(pod) == "snapshotclone"]
    view, mds_errors, service_errors = await asyncio.gather(
        _observe_mds(mds, settings, objects, want_names=deleting),
        readyz.fetch_readiness_errors(mds_pods, settings.mds.http_port),
        readyz.fetch_readiness_errors(service_pods, settings.snapshotclone.http_port),
    )
    claims: tuple[str, ...] = ()
    claim_sets = settings.storage.claim_sets or (settings.metaserver and settings.metaserver.claim_sets)
    if settings.etcd.claim is not None or claim_sets or any(map(claim_spec, objects.values())):
        found = await kube.list("v1", "PersistentVolumeClaim", settings.namespace, selector)
        claims = tuple(item["metadata"]["name"] for item in found if not item["metadata"].get("deletionTimestamp"))
    observed = ObservedCluster(
        resource=resource,
        objects=objects,
        pods=pods,
        nodes=[parse_node(item) for item in nodes],
        mds_view=view,
        readiness_errors=mds_errors | service_errors,
        claims=claims,
    )
    observed = replace(
        observed, etcd=await etcd.fetch_status(settings, observed, load_or_rebuild(settings, observed).names)
    )
    if settings.snapshotclone.location and view.known and any(map(ready_since, service_pods)):
        cluster = await mds.cluster(settings, objects.get(("Secret", settings.client_secret)))
        observed = replace(observed, backups=await fetch_backup_view(cluster))
    if view is not NO_MDS and observed.stranded_pods("snapshotclone"):
        with suppress(CurveError):
            cluster = await mds.cluster(settings, objects.get(("Secret", settings.client_secret)))
            observed = replace(observed, service_members=await fetch_service_members(cluster))
    return await with_dependents(kube, settings, observed)


def _strip_unused_fields(item: dict[str, Any]) -> dict[str, Any]:
    """Strip the fields that planning never reads. On large clusters they account for most of the memory used."""
    item["metadata"].pop("managedFields", None)
    if item["kind"] == "Pod" and "spec" in item:
        item["spec"] = {key: value for key, value in item["spec"].items() if key == "nodeName"}
    if item["kind"] == "Node" and "status" in item:
        item["status"].pop("images", None)
    return item


async def observe_path_conflicts(
    kube: KubeClient, settings: ClusterSettings, observed: ObservedCluster, namespaces: Sequence[str]
) -> dict[tuple[str, str], str]:
    """Return a message for each requested (node, path) that belongs to another cluster.

    Other clusters are read only while this one requests a path that it does not hold yet. Nodes are shared by all
    namespaces, so clusters in unwatched namespaces count too. Their paths are taken from their spec and status.

    Args:
        namespaces: The namespaces that the operator watches. Empty means all.
    """
    desired = path_conflicts.path_claims(settings, observed)
    if all(claim.held for claim in desired):
        return {}
    others = [
        item
        for item in await kube.list_custom(names.KIND)
        if (item["metadata"]["namespace"], item["metadata"]["name"]) != (settings.namespace, settings.name)
    ]
    if not others:
        return {}
    selector = f"{names.LABEL_MANAGED_BY}={names.FIELD_MANAGER}"
    places = namespaces or ("",)
    workloads = [item for place in places for item in await kube.list("apps/v1", "StatefulSet", place, selector)]
    return path_conflicts.find_conflicts(observed.resource, desired, others, workloads, observed.nodes)


async def _observe_mds(
    connection: MdsConnection, settings: ClusterSettings, objects: Mapping[tuple[str, str], Any], *, want_names: bool
) -> MdsView:
    if ready_replicas(objects.get(("StatefulSet", settings.mds_service))) == 0:
        return NO_MDS
    secret = objects.get(("Secret", settings.client_secret))
    if settings.tls and secret is None:
        return NO_MDS
    try:
        client = await connection.client(settings, secret)
    except CurveError as error:
        return MdsView(error=str(error))
    return await fetch_mds_view(client, want_names=want_names, volumes=settings.storage.enabled)


def parse_node(item: Mapping[str, Any]) -> Node:
    """Convert a Kubernetes Node object to the fields that the operator needs."""
    spec = item.get("spec") or {}
    conditions = {entry["type"]: entry["status"] for entry in (item.get("status") or {}).get("conditions") or []}
    return Node(
        name=item["metadata"]["name"],
        labels=item["metadata"].get("labels") or {},
        taints=tuple(spec.get("taints") or ()),
        unschedulable=bool(spec.get("unschedulable")),
        ready=conditions.get("Ready") == "True",
        ready_since=ready_since(item),
        kernel=((item.get("status") or {}).get("nodeInfo") or {}).get("kernelVersion", ""),
    )
