"""Read the state that a cluster's plan needs from Kubernetes, the MDS and etcd.

This is the first half of each reconcile of a CurveCluster, and changes nothing. What only a rare situation needs, such
as a deletion or a replacement of the credentials, is read only in that situation. A *strict* list fails if an object
cannot be decoded, so that the plan never acts on default values.
"""

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace

from curve_kube import selectors
from curve_kube.client import KubeClient
from curve_kube.objects import core
from curve_kube.objects.core import ConfigMap, Secret, Service
from curve_kube.objects.custom import CurveCluster
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.meta import KubeObject, Manifest
from curve_kube.objects.pods import Pod
from curve_kube.objects.storage import PersistentVolumeClaim
from curve_kube.objects.workloads import Deployment, Job, PodDisruptionBudget, StatefulSet
from curve_kube.selectors import Selector, match_fields
from curve_operator import names, own_pods
from curve_operator.clients import etcd, readyz
from curve_operator.clients.backups import fetch_backup_view, fetch_service_members
from curve_operator.clients.credentials import fetch_reports
from curve_operator.clients.mds import MdsConnection, fetch_mds_view
from curve_operator.controllers.cluster import confirmation, earlier_data, path_conflicts, replacement, tls_mode
from curve_operator.controllers.cluster.dependents import with_dependents
from curve_operator.etcd.member_list import load_or_rebuild
from curve_operator.model.observed import (
    NO_MDS,
    MdsView,
    ObservedCluster,
    component_of,
    ready_replicas,
    ready_since,
)
from curve_operator.model.owned_objects import OwnedObjects
from curve_operator.model.placement import Node
from curve_operator.model.replacement import CredentialsView
from curve_operator.model.settings import ClusterSettings
from curve_storage.errors import CurveError

KINDS = (ConfigMap, Secret, Service, StatefulSet, Deployment, PodDisruptionBudget, Job)


async def observe(
    kube: KubeClient, mds: MdsConnection, settings: ClusterSettings, resource: CurveCluster
) -> ObservedCluster:
    """Return the cluster's observed state. An unreachable MDS or etcd is recorded in the result, not raised."""
    selector = names.selector(settings.name)
    manifests, pods, nodes = await asyncio.gather(
        list_owned(kube, KINDS, settings.namespace, selector),
        own_pods.list_own(kube, settings.namespace, selector),
        list_nodes(kube),
    )
    objects = OwnedObjects(manifests)
    # New credentials are in Secrets with a new name suffix, which the status shows only later.
    settings = settings.with_newest_suffix(objects.of_kind(Secret))
    # The spec lists the nodes that are compromised. They count as not ready, whatever their kubelets report.
    compromised = settings.credentials.compromised_nodes
    nodes = [replace(node, ready=False, ready_since=None) if node.name in compromised else node for node in nodes]
    mds_pods = [pod for pod in pods if component_of(pod) == "mds"]
    service_pods = [pod for pod in pods if component_of(pod) == "snapshotclone"]
    view, mds_errors, service_errors = await asyncio.gather(
        _observe_mds(mds, settings, objects),
        readyz.fetch_readiness_errors(mds_pods, settings.mds.http_port),
        readyz.fetch_readiness_errors(service_pods, settings.snapshotclone.http_port),
    )
    # Daemons may keep their data on PVCs. The plan needs those to tell whether a former etcd member still has data, and
    # to delete them with the cluster. They are listed only if the spec asks for some, or if a StatefulSet from an
    # earlier spec still has one.
    claims: tuple[str, ...] = ()
    claim_sets = settings.storage.claim_sets or (settings.metaserver and settings.metaserver.claim_sets)
    has_claims = any(item.spec.volume_claim_templates for item in objects.of_kind(StatefulSet))
    if settings.etcd.claim is not None or claim_sets or has_claims:
        found = await kube.list_all(PersistentVolumeClaim, settings.namespace, labels=selector, strict=True)
        claims = tuple(item.name for item in found if not item.is_deleting)
    observed = ObservedCluster(
        resource=resource,
        objects=objects,
        pods=pods,
        nodes=nodes,
        mds_view=view,
        readiness_errors=mds_errors | service_errors,
        claims=claims,
    )
    observed = replace(observed, surveys=earlier_data.read_surveys(settings, observed))
    members = load_or_rebuild(settings, observed)
    etcd_view = await etcd.fetch_status(settings, observed, members.names, is_forced=members.is_forced)
    observed = replace(observed, etcd=etcd_view)
    # The backups can be listed only if there is a backup target, and the MDS and the snapshotclone service are up.
    if settings.snapshotclone.location and view.known and any(map(ready_since, service_pods)):
        cluster = await mds.cluster(settings, objects.get(Secret, settings.client_secret))
        observed = replace(observed, backups=await fetch_backup_view(cluster))
    # A stranded pod cannot terminate because its node has failed. It may be removed by force only when it has left the
    # service's election, so find out who is still in that. Any ready MDS is worth asking, even if reading its status
    # has failed. NO_MDS means that there is none to ask.
    if view is not NO_MDS and observed.stranded_pods("snapshotclone"):
        with suppress(CurveError):
            cluster = await mds.cluster(settings, objects.get(Secret, settings.client_secret))
            observed = replace(observed, service_members=await fetch_service_members(cluster))
    observed = replace(observed, credentials=await _observe_credentials(kube, settings, observed))
    # Finally, add the CurveFilesystems and PersistentVolumes that depend on this cluster.
    return await with_dependents(kube, settings, observed)


async def _observe_credentials(
    kube: KubeClient, settings: ClusterSettings, observed: ObservedCluster
) -> CredentialsView:
    """Find the pods that matter for a change of the credentials or the TLS mode, including the drivers."""
    # Such a change advances only when the pods report that they have loaded the new files. At other times, only the
    # pods on compromised nodes matter.
    predicates = []
    object_servers = OwnedObjects()
    if replacement.is_pending(settings, observed):
        predicates.append(confirmation.must_confirm)
        labels = {names.LABEL_NAME: names.STORE_APPLICATION, names.LABEL_CLUSTER: settings.name}
        found = await list_owned(kube, [Deployment], settings.namespace, selectors.match_labels(labels))
        object_servers = OwnedObjects(found)
    if tls_mode.is_pending(settings, observed):
        predicates.append(tls_mode.must_confirm)
    if predicates:
        pods = await kube.list_all(Pod, settings.namespace, strict=True)
        asked = [pod for pod in pods if any(must_confirm(settings, observed, pod) for must_confirm in predicates)]
        return CredentialsView(pods, await fetch_reports(asked), object_servers)
    pods = []
    for node in settings.credentials.compromised_nodes:
        pods += await kube.list_all(Pod, settings.namespace, fields=match_fields({"spec.nodeName": node}), strict=True)
    return CredentialsView(pods)


async def list_owned(
    kube: KubeClient, kinds: Iterable[type[KubeObject]], namespace: str, selector: Selector
) -> list[Manifest]:
    """Return the manifests of the objects of several kinds that a label selector matches."""
    found = []

    async def list_kind(kind: type[KubeObject]) -> None:
        async for manifest in kube.list_manifests(kind, namespace, labels=selector):
            # On a large cluster, these records would take most of the operator's memory. Those of the few Secrets tell
            # `deadline` when each was last changed.
            if kind is not Secret:
                manifest["metadata"].pop("managedFields", None)
            found.append(manifest)

    await asyncio.gather(*map(list_kind, kinds))
    return found


async def list_nodes(kube: KubeClient) -> list[Node]:
    return [parse_node(item) async for item in kube.list(core.Node, strict=True)]


async def observe_path_conflicts(
    kube: KubeClient, settings: ClusterSettings, observed: ObservedCluster, namespaces: Sequence[str]
) -> dict[tuple[str, str], str]:
    """Return a message for each requested (node, path) that belongs to another cluster.

    A path is the directory or device on a node in which a daemon keeps its data, and a cluster *holds* it once a daemon
    has used it. Other clusters are read only while this one requests a path that it does not hold yet. Nodes are shared
    by all namespaces, so clusters in unwatched namespaces count too. Their paths are taken from their spec and status.

    Args:
        namespaces: The namespaces that the operator watches. Empty means all.
    """
    desired = path_conflicts.path_claims(settings, observed)
    if all(claim.held for claim in desired):
        return {}
    clusters = await kube.list_all(CurveCluster, strict=True, missing_ok=True)
    others = [item for item in clusters if (item.namespace, item.name) != (settings.namespace, settings.name)]
    if not others:
        return {}
    workloads = await _list_workloads_by_cluster(kube, namespaces)
    return path_conflicts.find_conflicts(observed.resource, desired, others, workloads, observed.nodes)


async def _list_workloads_by_cluster(
    kube: KubeClient, namespaces: Sequence[str]
) -> dict[tuple[str, str], OwnedObjects]:
    """Return the StatefulSets in the watched namespaces, by the namespace and name of their cluster."""
    selector = selectors.match_labels({names.LABEL_MANAGED_BY: names.FIELD_MANAGER})
    by_cluster: dict[tuple[str, str], list[Manifest]] = {}
    for namespace in namespaces or ("",):
        for manifest in await list_owned(kube, [StatefulSet], namespace, selector):
            item = from_manifest(StatefulSet, manifest)
            cluster = item.metadata.labels.get(names.LABEL_INSTANCE, "")
            by_cluster.setdefault((item.namespace, cluster), []).append(manifest)
    return {key: OwnedObjects(manifests) for key, manifests in by_cluster.items()}


async def _observe_mds(connection: MdsConnection, settings: ClusterSettings, objects: OwnedObjects) -> MdsView:
    if ready_replicas(objects.get(StatefulSet, settings.mds_service)) == 0:
        return NO_MDS
    secret = objects.get(Secret, settings.client_secret)
    if secret is None:
        return NO_MDS
    try:
        client = await connection.client(settings, secret)
    except CurveError as error:
        return MdsView(error=str(error))
    return await fetch_mds_view(client, volumes=settings.storage.enabled)


def parse_node(item: core.Node) -> Node:
    """Convert a Kubernetes Node object to the fields that the operator needs."""
    return Node(
        name=item.name,
        labels=item.metadata.labels,
        taints=item.spec.taints,
        unschedulable=item.spec.unschedulable,
        ready=item.is_ready,
        ready_since=ready_since(item),
        kernel=item.status.node_info.kernel_version,
        allocatable=item.status.allocatable,
    )
