"""Apply the plan of a file system. Errors are reported in the status."""

from curve_kube.client import KubeClient
from curve_kube.objects.custom import CurveFilesystem
from curve_operator.clients.mds import MdsConnection
from curve_operator.controllers.changes import apply_manifest, set_finalizers
from curve_operator.controllers.filesystem import store_volume_client
from curve_operator.controllers.filesystem.actions import (
    AddPartitions,
    AddStore,
    Call,
    CreateFilesystem,
    CreateVolume,
    DeleteFilesystem,
    DeleteVolume,
    DrainStore,
    ExtendVolume,
    FilesystemPlan,
    LabelVolume,
    SetLimits,
    SetOptions,
)
from curve_operator.controllers.filesystem.observe import connect, with_timeout
from curve_operator.controllers.filesystem.observed import ObservedFilesystem
from curve_operator.model.actions import Apply, Delete, SetFinalizers
from curve_storage.client.cluster import Cluster
from curve_storage.errors import CurveError
from curve_storage.fs.admin import lifecycle, partitions, stores
from curve_storage.fs.protocol.requests.quotas import SetQuota
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.telemetry import logs
from curve_storage.untrusted import shell_word

log = logs.get("curve_operator.controllers.filesystem")

TIMEOUT = 60.0
"""Seconds allowed for one call to the Curve cluster or the object store.

The next reconcile resumes work that takes longer, such as emptying a large bucket.
"""
_CALL_DESCRIPTIONS = {
    CreateFilesystem: "create",
    SetOptions: "change the object store options of",
    AddStore: "add a store to",
    DrainStore: "drain a store of",
    SetLimits: "set the quota of",
    AddPartitions: "add metadata partitions to",
    DeleteFilesystem: "delete",
    CreateVolume: "create the volume of",
    ExtendVolume: "extend the volume of",
    LabelVolume: "label the volume of",
    DeleteVolume: "delete the volume of",
}


async def apply_plan(
    kube: KubeClient, mds: MdsConnection, observed: ObservedFilesystem, plan: FilesystemPlan
) -> tuple[list[str], bool]:
    """Apply the Kubernetes actions and then the calls to the cluster, unless the resource has been deleted.

    Returns:
        One message for each failure, and whether anything changed.
    """
    if not plan.actions and not plan.calls:
        return [], False
    name = observed.resource.name
    namespace = observed.resource.namespace
    current = await kube.get(CurveFilesystem, name, namespace)
    # The plan is for a resource that has been deleted or replaced since. Reporting a change has it reconciled again
    # soon.
    if current is None or current.uid != observed.resource.uid:
        return [], True
    errors = []
    changed = False
    for action in plan.actions:
        log.info(
            "applying a planned Kubernetes change to reconcile the file system",
            filesystem=f"{namespace}/{name}",
            reason=action.reason,
        )
        try:
            match action:
                case Apply(manifest=manifest):
                    changed |= await apply_manifest(kube, observed.objects, manifest)
                case Delete():
                    await kube.delete(action.object_type, action.name, namespace, version=action.version)
                    changed = True
                case SetFinalizers(finalizers=finalizers):
                    await set_finalizers(kube, observed.resource, finalizers)
                    changed = True
                case _:
                    raise AssertionError(f"unsupported action in a file system plan: {action.reason}")
        except CurveError as error:
            errors.append(f"{action.reason}: {error}")
            if isinstance(action, SetFinalizers):
                # The resource may be gone, and objects created for it now would never be deleted.
                return errors, changed
    for call in plan.calls:
        assert observed.cluster is not None
        title = f"{_CALL_DESCRIPTIONS[type(call)]} file system {call.name}"
        log.info(
            "calling the storage cluster to reconcile the file system",
            filesystem=f"{namespace}/{name}",
            action=title,
            reason=call.reason,
        )
        try:
            await with_timeout(TIMEOUT, "cluster and store", _call(await connect(kube, mds, observed.cluster), call))
        except CurveError as error:
            can_skip_store = isinstance(call, DeleteFilesystem) and not call.leave_objects
            hint = (
                (
                    f". To delete the file system but leave its objects: curve fs delete {shell_word(call.name)} --yes "
                    "--leave-objects"
                )
                if can_skip_store
                else ""
            )
            errors.append(f"{title}: {error}{hint}")
            # No later call depends on these. After any other failure the rest is skipped, because it may rely on this
            # call. For example, the volume of an object server is labelled as DELETED before its file system is
            # deleted. Without that label, the next reconcile would take the missing file system for lost data.
            if isinstance(call, (ExtendVolume, AddStore, DrainStore)):
                continue
            return errors, changed
        changed = True
    return errors, changed


async def _call(cluster: Cluster, call: Call) -> None:
    service = cluster.mds.filesystems
    match call:
        case CreateFilesystem():
            await lifecycle.create(
                cluster, call.name, store=call.store, options=call.options, partitions=call.partitions,
                encrypted=call.encrypted,
            )  # fmt: skip
        case AddStore():
            await stores.add(cluster, call.name, call.location, call.options, call.cold_after)
        case DrainStore():
            async with stores.administer(cluster, call.name) as admin:
                await admin.start_drain(call.store_id)
        case AddPartitions():
            await partitions.grow(cluster, call.name, call.count)
        case SetLimits():
            # This sets the limits, and returns the usage, which is not needed here.
            await lifecycle.usage(cluster, call.name, SetQuota(call.max_bytes, call.max_files))
        case SetOptions():
            await lifecycle.set_store_options(cluster, call.name, call.options)
        case DeleteFilesystem():
            if call.force:
                for mount in (await service.Get(pb.NameRequest(name=call.name))).mounts:
                    await service.ReleaseMount(pb.ReleaseRequest(mount_id=mount.id))
            await lifecycle.delete(
                cluster,
                call.name,
                leave_objects=call.leave_objects,
                leave_stores=call.leave_stores,
                with_snapshots=call.force,
            )
        case _:
            await store_volume_client.apply_volume_call(cluster.mds, call)
