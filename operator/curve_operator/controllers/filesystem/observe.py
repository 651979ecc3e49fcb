"""Read the state that a file system's plan needs from Kubernetes, the MDS, the metaservers and the object store."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any, TypeVar

from curve_operator import names
from curve_operator.clients.mds import MdsConnection, describe_error
from curve_operator.controllers.cluster.dependents import of_cluster
from curve_operator.controllers.cluster.observe import node_of
from curve_operator.controllers.cluster.parse_spec import interpret
from curve_operator.controllers.cluster.reconcile import cluster_named
from curve_operator.controllers.filesystem.observed import Answers, Record, Seen, made_for
from curve_operator.controllers.filesystem.settings import Wanted
from curve_operator.controllers.filesystem.store_volume_client import with_findings, with_volume
from curve_operator.kube.client import Kube
from curve_operator.model.settings import Settings
from curve_storage.client.cluster import Cluster
from curve_storage.errors import CurveError, DeadlineExceeded, InvalidArgument
from curve_storage.fs.admin import lifecycle
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.proto import mds_pb2

T = TypeVar("T")

KINDS = (
    ("v1", "ConfigMap"),
    ("v1", "Service"),
    ("v1", "PersistentVolumeClaim"),
    ("apps/v1", "StatefulSet"),
    ("apps/v1", "Deployment"),
    ("policy/v1", "PodDisruptionBudget"),
)
TIMEOUT = 15.0
"""The timeout of a query to the metaservers or the object store, in seconds."""
_STATES = {pb.FILESYSTEM_STATUS_CREATING: "creating", pb.FILESYSTEM_STATUS_READY: "ready"}


async def within(seconds: float, who: str, work: Awaitable[T]) -> T:
    """Await `work` with a timeout.

    Raises:
        DeadlineExceeded: The timeout expired. The message names `target`.
    """
    try:
        async with asyncio.timeout(seconds):
            return await work
    except TimeoutError:
        raise DeadlineExceeded(f"no reply within {seconds:g} s", where=who) from None


async def connect(kube: Kube, mds: MdsConnection, cluster: Settings) -> Cluster:
    return await mds.cluster(cluster, await kube.get("v1", "Secret", cluster.client_secret, cluster.namespace))


async def observe(kube: Kube, mds: MdsConnection, wanted: Wanted, resource: Mapping[str, Any], image: str) -> Seen:
    """Return the file system's observed state. An unreachable cluster is recorded in the result, not raised."""
    namespace, cluster_name = wanted.namespace, wanted.spec.cluster_name
    selector = ",".join(f"{key}={value}" for key, value in names.store_labels(cluster_name, wanted.name).items())
    *groups, pods = await asyncio.gather(
        *(kube.list(api, kind, namespace, selector) for api, kind in (*KINDS, ("v1", "Pod")))
    )
    objects = {(item["kind"], item["metadata"]["name"]): item for group in groups for item in group}
    key = "PersistentVolumeClaim", names.store_claim(wanted.name)
    # A PVC that was kept from a cluster with another name has other labels. Fetch it by name, because applying our
    # manifest would take it over.
    if key not in objects and (claim := await kube.get("v1", *key, namespace)) and made_for(claim):
        objects[key] = claim
    found = await cluster_named(kube, namespace, cluster_name)
    cluster = None
    if found is not None:
        with suppress(InvalidArgument):
            cluster = interpret(found, default_image=image)
    seen = Seen(resource, found, cluster, Answers(), objects, pods)
    why = _not_asked(wanted, seen)
    if why:
        seen = replace(seen, answers=Answers(error=why))
    else:
        assert cluster is not None
        seen = replace(seen, answers=await _ask(kube, await connect(kube, mds, cluster), wanted, seen))
    reference = wanted.spec.s3.secret_ref if wanted.spec.s3 else None
    secret = await kube.get("v1", "Secret", reference.name, namespace) if reference else None
    try:
        seen = replace(seen, options=wanted.options(secret))
    except CurveError as error:
        seen = replace(seen, options=None, options_error=str(error))
    if seen.on_volume and seen.only_node:
        nodes = await kube.list("v1", "Node", keep=lambda item: {"node": node_of(item)})
        daemons = await kube.list("apps/v1", "StatefulSet", namespace, names.selector(cluster_name), keep=_metadata)
        seen = replace(seen, nodes=[item["node"] for item in nodes], daemons=daemons)
    if seen.answers.found_filesystems:
        handles = (
            item["spec"]["csi"]["volumeHandle"].split("/")
            for item in await kube.list("v1", "PersistentVolume")
            if lies_in(item, seen.answers.cluster_id, wanted.name)
        )
        dedicated = {parts[1] for parts in handles if len(parts) > 1 and parts[1].startswith("csi.")}
        seen = replace(seen, dedicated=tuple(sorted(dedicated)))
    if not seen.deleting:
        return seen
    cluster_id = str(seen.status.get("clusterId") or "")
    volumes = [item for item in await kube.list("v1", "PersistentVolume") if lies_in(item, cluster_id, wanted.name)]
    return replace(seen, persistent_volumes=tuple(sorted(item["metadata"]["name"] for item in volumes)))


def _metadata(item: Mapping[str, Any]) -> dict[str, Any]:
    return {"metadata": {key: item["metadata"].get(key) for key in ("annotations", "creationTimestamp")}}


def lies_in(volume: Mapping[str, Any], cluster_id: str, filesystem: str) -> bool:
    """Return whether the PersistentVolume is stored in the file system or in its object store.

    A statically provisioned volume names no cluster, and is counted as this cluster's.
    """
    csi = (volume.get("spec") or {}).get("csi") or {}
    cluster, *path = str(csi.get("volumeHandle", "")).split("/")
    named = filesystem in (*path[:1], (csi.get("volumeAttributes") or {}).get("filesystem"))
    return named and (of_cluster(volume, cluster_id) or (not cluster and "curve" in csi.get("driver", "")))


def _not_asked(wanted: Wanted, seen: Seen) -> str:
    """Return why the cluster cannot be queried about the file system, or "" if it can."""
    name = wanted.spec.cluster_name
    if seen.cluster_resource is None:
        return (
            f"there is no cluster {name} in this namespace: create it, or recreate this resource with another "
            "clusterName"
        )
    if seen.cluster is None:
        return f"cluster {name} has an invalid spec: see its status"
    if seen.cluster.metaserver is None:
        return f"cluster {name} has no metaservers: add `metaserver: {{}}` to its spec"
    if not seen.cluster_status.get("metaPoolCreated"):
        conditions = {item["type"]: item for item in seen.cluster_status.get("conditions") or []}
        told = conditions.get("MetaPoolReady") or conditions.get("MetaserverReady") or {}
        return f"cluster {name} has no metaserver pool yet" + (f" ({told['message']})" if told else "")
    return ""


async def _ask(kube: Kube, cluster: Cluster, wanted: Wanted, seen: Seen) -> Answers:
    """Query the MDS, the metaservers and the object store about the file system."""
    service = cluster.mds.filesystems
    try:
        cluster_id = (await cluster.mds.admin.GetStatus(mds_pb2.Empty())).cluster_id
        listed = (await service.List(pb.ListRequest())).filesystems
    except CurveError as error:
        return Answers(error=f"the MDS is unreachable: {describe_error(error)}")
    if cluster_id != seen.cluster_status.get("clusterId"):
        return Answers(error=f"the MDS has metadata of another cluster: see the status of {wanted.spec.cluster_name}")
    records = {item.name: _record(item) for item in listed}
    record = records.pop(wanted.name, None)
    sharing = [each for each in records.values() if each.store == wanted.store]
    # Several CurveFilesystems may share one bucket. Each manages its own record.
    if sharing and wanted.spec.s3 is not None:
        resources = await kube.list_known(names.FILESYSTEM_KIND, wanted.namespace)
        sharing = [each for each in sharing if each.name not in {item["metadata"]["name"] for item in resources}]
    answers = Answers(cluster_id=cluster_id, record=record, sharing=tuple(sharing))
    try:
        answers = await with_findings(cluster.mds, answers)
        if wanted.spec.s3 is None and wanted.spec.object_server.storage_class_name is None:
            answers = await with_volume(cluster.mds, answers, wanted.name, int(seen.status.get("volumeId") or 0))
    except CurveError as error:
        return Answers(error=f"the MDS is unreachable: {describe_error(error)}")
    if record is None or record.store != wanted.store or record.state != "ready":
        return answers
    try:
        answers = replace(
            answers, options=dict((await service.Administer(pb.NameRequest(name=record.name))).store_options)
        )
    except CurveError as error:
        return Answers(error=f"the MDS is unreachable: {describe_error(error)}")
    try:
        answers = replace(answers, usage=await within(TIMEOUT, "metaservers", lifecycle.usage(cluster, record.name)))
        answers = replace(
            answers, backlog=await within(TIMEOUT, "metaservers", lifecycle.backlog(cluster, record.name))
        )
    except CurveError as error:
        answers = replace(answers, usage_error=str(error))
    try:
        await within(TIMEOUT, record.store, lifecycle.check(cluster, record.name))
    except CurveError as error:
        answers = replace(answers, store_error=str(error))
    return answers


def _record(item: pb.Filesystem) -> Record:
    mounts = tuple(f"{mount.node}:{mount.path}" for mount in item.mounts)
    return Record(item.name, item.id, item.store, _STATES.get(item.status, "deleting"), mounts)
