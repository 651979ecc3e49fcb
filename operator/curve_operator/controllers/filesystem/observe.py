"""Read the state that a file system's plan needs from Kubernetes, the MDS, the metaservers and the object store.

Unless it uses S3, a CurveFilesystem provides its own object stores, each with a block volume and object servers. They
are numbered, and the first is 0. An administrator can let other file systems use them too. Such a file system *shares*
the stores if it was created in one, and is a *guest* if it was given one as a further store. Both must be found,
because deleting a store would destroy their data.

A *location* is the URL of a store. `desired.store_number` maps the exact locations that the operator generates to the
numbers of this resource's stores. `desired.store_reached_by` also accepts the other DNS names of their Services, which
an administrator may have written for a guest. Both return None for any other store. In a `FilesystemRecord`, which is
what the MDS knows of a file system, `store` is the location in which it was created, and `locations` has those of all
its stores by its own store IDs, which are unrelated to these numbers.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Iterable
from contextlib import suppress
from dataclasses import replace

from curve_kube import selectors
from curve_kube.client import KubeClient
from curve_kube.objects.catalog import kind_of
from curve_kube.objects.core import ConfigMap, Secret, Service
from curve_kube.objects.custom import CurveCluster, CurveFilesystem
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.meta import KubeObject, Manifest
from curve_kube.objects.pods import Pod
from curve_kube.objects.storage import PersistentVolume
from curve_kube.objects.workloads import Deployment, PodDisruptionBudget, StatefulSet
from curve_operator import names, own_pods
from curve_operator.clients.mds import MdsConnection, describe_error
from curve_operator.controllers.cluster.dependents import is_in_cluster
from curve_operator.controllers.cluster.observe import list_nodes, list_owned
from curve_operator.controllers.cluster.parse_spec import parse_cluster
from curve_operator.controllers.filesystem.added_servers import view_of
from curve_operator.controllers.filesystem.observed import (
    FilesystemRecord,
    ObservedFilesystem,
    ReportedState,
    StoreObjects,
)
from curve_operator.controllers.filesystem.settings import FilesystemSettings
from curve_operator.controllers.filesystem.store_volume_client import with_added_volumes, with_findings, with_volume
from curve_operator.model.owned_objects import OwnedObjects
from curve_operator.model.settings import ClusterSettings
from curve_storage.client.cluster import Cluster
from curve_storage.errors import CurveError, DeadlineExceeded, InvalidArgument
from curve_storage.fs.admin import lifecycle, snapshot_list, space
from curve_storage.fs.protocol.store_table import StoreTable
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.proto import mds_pb2

KINDS = (ConfigMap, Service, Deployment, PodDisruptionBudget)
TIMEOUT = 15.0
"""The timeout of a query to the metaservers or the object store, in seconds."""
_STATES = {pb.FILESYSTEM_STATUS_CREATING: "creating", pb.FILESYSTEM_STATUS_READY: "ready"}


async def with_timeout[T](seconds: float, target: str, work: Awaitable[T]) -> T:
    """Await `work` with a timeout.

    Raises:
        DeadlineExceeded: The timeout expired. The message names `target`.
    """
    try:
        async with asyncio.timeout(seconds):
            return await work
    except TimeoutError:
        raise DeadlineExceeded(
            f"a call to reconcile the file system got no reply within {seconds:g} s", where=target
        ) from None


async def connect(kube: KubeClient, mds: MdsConnection, cluster: ClusterSettings) -> Cluster:
    return await mds.cluster(cluster, await kube.get(Secret, cluster.client_secret, cluster.namespace))


async def observe(
    kube: KubeClient, mds: MdsConnection, desired: FilesystemSettings, resource: CurveFilesystem, image: str
) -> ObservedFilesystem:
    """Return the file system's observed state. An unreachable cluster is recorded in the result, not raised."""
    namespace = desired.namespace
    cluster_name = desired.spec.cluster_name
    added = await _list_store_objects(kube, desired)
    first = added.pop(0, StoreObjects())
    found = await kube.get(CurveCluster, cluster_name, namespace)
    cluster = None
    if found is not None:
        with suppress(InvalidArgument):
            cluster = parse_cluster(found, default_image=image)
    observed = ObservedFilesystem(
        resource, found, cluster, ReportedState(), first.objects, first.pods, added_objects=added
    )
    why = _cluster_unusable_reason(desired, observed)
    if why:
        observed = replace(observed, reported=ReportedState(error=why))
    else:
        assert cluster is not None
        observed = replace(
            observed, reported=await _query_cluster(await connect(kube, mds, cluster), desired, observed)
        )
    reference = desired.spec.s3.secret_ref if desired.spec.s3 else None
    secret = await kube.get(Secret, reference.name, namespace) if reference else None
    try:
        observed = replace(observed, options=desired.options(secret))
    except CurveError as error:
        observed = replace(observed, options=None, options_error=str(error))
    if (tiering := desired.spec.tiering) is not None:
        reference = tiering.s3.secret_ref
        secret = await kube.get(Secret, reference.name, namespace) if reference else None
        try:
            observed = replace(observed, cold_options=desired.options(secret, tiering.s3))
        except CurveError as error:
            observed = replace(observed, cold_options_error=str(error))
    # The nodes are needed only to move apart two object servers that share one. `only_node` is set if all scheduled
    # pods of a store are on the same node.
    if observed.only_node or any(view_of(observed, number).only_node for number in added):
        nodes = await list_nodes(kube)
        daemons = await kube.list_all(StatefulSet, namespace, labels=names.selector(cluster_name), only_metadata=True)
        observed = replace(observed, nodes=nodes, daemons=daemons)
    if not observed.deleting:
        return observed
    cluster_id = observed.status.cluster_id
    # The list is strict, because a volume that cannot be decoded may be one that must block the deletion.
    volumes = [
        volume.name
        async for volume in kube.list(PersistentVolume, strict=True)
        if is_in_filesystem(volume, cluster_id, desired.name)
    ]
    return replace(observed, persistent_volumes=tuple(sorted(volumes)))


async def _list_store_objects(kube: KubeClient, desired: FilesystemSettings) -> dict[int, StoreObjects]:
    """Return the Kubernetes objects and the pods of the file system's stores, by the number of the store."""
    labels = names.store_labels(desired.spec.cluster_name, desired.name)
    # Each store has its own instance label, so list those of all file systems and pick this one's afterwards.
    selector = selectors.match_labels({key: value for key, value in labels.items() if key != names.LABEL_INSTANCE})
    manifests, pods = await asyncio.gather(
        list_owned(kube, KINDS, desired.namespace, selector),
        own_pods.list_own(kube, desired.namespace, selector),
    )
    return group_by_store(desired.name, manifests, pods)


def group_by_store(filesystem: str, manifests: Iterable[Manifest], pods: Iterable[Pod]) -> dict[int, StoreObjects]:
    """Group objects and pods by the number of their store. Those of other file systems are left out."""

    def store_of(item: KubeObject) -> int | None:
        name, number = names.parse_added_store(item.metadata.labels.get(names.LABEL_INSTANCE, ""))
        return number if name == filesystem else None

    manifests_by_store = defaultdict(list)
    for manifest in manifests:
        manifests_by_store[store_of(from_manifest(kind_of(manifest), manifest))].append(manifest)
    pods_by_store = defaultdict(list)
    for pod in pods:
        pods_by_store[store_of(pod)].append(pod)
    return {
        number: StoreObjects(OwnedObjects(manifests_by_store[number]), pods_by_store[number])
        for number in {*manifests_by_store, *pods_by_store}
        if number is not None
    }


def shares_store(desired: FilesystemSettings, other: FilesystemRecord) -> bool:
    """Return whether another file system was created in this CurveFilesystem's object stores, and still uses one."""
    return (
        desired.spec.s3 is None
        and desired.store_number(other.store) is not None
        and any(desired.store_number(other.locations[each]) is not None for each in other.stores.active)
    )


def find_guests(desired: FilesystemSettings, others: Iterable[FilesystemRecord]) -> dict[int, list[str]]:
    """Return the names of the other file systems that use this CurveFilesystem's object stores, by store number.

    A file system that was created in the first store is not listed for it, because `ReportedState.sharing` has it.
    """
    guests: dict[int, list[str]] = {}
    for record in others if desired.spec.s3 is None else ():
        for store_id, location in record.locations.items():
            number = desired.store_reached_by(location)
            if number is None:
                continue
            is_first_store_of_both = number == 0 and store_id == 0
            if not (is_first_store_of_both and shares_store(desired, record)):
                guests.setdefault(number, []).append(record.name)
    return guests


def is_in_filesystem(volume: PersistentVolume, cluster_id: str, filesystem: str) -> bool:
    """Return whether the PersistentVolume is stored in the file system.

    A statically provisioned volume names no cluster, and is counted as this cluster's.
    """
    # The handle is [CLUSTER]/FILESYSTEM[/DIRECTORY].
    cluster, *path = volume.handle.split("/")
    if path[:1] != [filesystem]:
        return False
    return is_in_cluster(volume, cluster_id) or (not cluster and "curve" in volume.driver)


def _cluster_unusable_reason(desired: FilesystemSettings, observed: ObservedFilesystem) -> str:
    """Return why the cluster cannot be queried about the file system, or "" if it can."""
    name = desired.spec.cluster_name
    if observed.cluster_resource is None:
        return (
            f"there is no cluster {name} in this namespace: create it, or recreate this resource with another "
            "clusterName"
        )
    if observed.cluster is None:
        return f"cluster {name} has an invalid spec: see its status"
    if observed.cluster.metaserver is None:
        return f"cluster {name} has no metaservers: add `metaserver: {{}}` to its spec"
    if not observed.cluster_status.meta_pool_created:
        conditions = {item.type: item for item in observed.cluster_status.conditions}
        condition = conditions.get("MetaPoolReady") or conditions.get("MetaserverReady")
        return f"cluster {name} has no metaserver pool yet" + (f" ({condition.message})" if condition else "")
    return ""


async def _query_cluster(cluster: Cluster, desired: FilesystemSettings, observed: ObservedFilesystem) -> ReportedState:
    """Query the MDS, the metaservers and the object store about the file system."""
    service = cluster.mds.filesystems
    try:
        cluster_id = (await cluster.mds.admin.GetStatus(mds_pb2.Empty())).cluster_id
        listed = (await service.List(pb.ListRequest())).filesystems
    except CurveError as error:
        return ReportedState(error=f"the MDS is unreachable: {describe_error(error)}")
    if cluster_id != observed.cluster_status.cluster_id:
        return ReportedState(
            error=f"the MDS has metadata of another cluster: see the status of {desired.spec.cluster_name}"
        )
    records = {item.name: _record(item) for item in listed}
    record = records.pop(desired.name, None)
    sharing = [each for each in records.values() if shares_store(desired, each)]
    reported = ReportedState(
        cluster_id=cluster_id, record=record, sharing=tuple(sharing), guests=find_guests(desired, records.values())
    )
    try:
        # These add what a restore of the metadata has found but nobody has adopted yet, and the stores' block volumes.
        reported = await with_findings(cluster.mds, reported)
        if desired.spec.s3 is None:
            reported = await with_volume(cluster.mds, reported, desired.name, observed.status.volume_id)
            reported = await with_added_volumes(cluster.mds, reported, desired.name)
    except CurveError as error:
        return ReportedState(error=f"the MDS is unreachable: {describe_error(error)}")
    # The remaining queries need a file system that has been completely created and is this resource's. One of the same
    # name in another store is not.
    if record is None or record.store != desired.store or record.state != "ready":
        return reported
    try:
        access = await service.Administer(pb.NameRequest(name=record.name))
        added_options = {location: dict(each.options) for location, each in access.added_store_options.items()}
        reported = replace(reported, options=dict(access.store_options), added_options=added_options)
    except CurveError as error:
        return ReportedState(error=f"the MDS is unreachable: {describe_error(error)}")
    try:
        reported = replace(
            reported, usage=await with_timeout(TIMEOUT, "metaservers", lifecycle.usage(cluster, record.name))
        )
        reported = replace(
            reported, backlog=await with_timeout(TIMEOUT, "metaservers", lifecycle.backlog(cluster, record.name))
        )
        reported = replace(
            reported, space=await with_timeout(TIMEOUT, "metaservers", space.report(cluster, record.name))
        )
        reported = replace(
            reported, snapshots=await with_timeout(TIMEOUT, "metaservers", _snapshot_names(cluster, record.name))
        )
    except CurveError as error:
        reported = replace(reported, usage_error=str(error))
    # The cold store, which receives only long unchanged files, is checked separately. Its outage leaves the file system
    # ready.
    regular = record.stores.regular
    cold = [each for each in record.stores.active if each not in regular]
    return replace(
        reported,
        store_error=await _check_stores(cluster, record, regular),
        cold_store_error=await _check_stores(cluster, record, cold) if cold else "",
    )


async def _check_stores(cluster: Cluster, record: FilesystemRecord, store_ids: list[int]) -> str:
    """Return why one of these stores cannot be used, or an empty string."""
    where = ", ".join(record.locations[each] for each in store_ids)
    try:
        await with_timeout(TIMEOUT, where, lifecycle.check(cluster, record.name, store_ids))
    except CurveError as error:
        return str(error)
    return ""


async def _snapshot_names(cluster: Cluster, filesystem: str) -> tuple[str, ...]:
    async with lifecycle.admin_access(cluster, filesystem) as (_, metadata):
        return tuple(each.name for each in await snapshot_list.list_all(metadata))


def _record(item: pb.Filesystem) -> FilesystemRecord:
    mounts = tuple(f"{mount.node}:{mount.path}" for mount in item.mounts)
    return FilesystemRecord(
        item.name,
        item.id,
        item.store,
        _STATES.get(item.status, "deleting"),
        mounts,
        stores=StoreTable.decode(item.store_table),
        partitions=len(item.partitions),
        encrypted=item.encrypted,
    )
