"""Apply the plan of a file system. Errors are reported in the status."""

from __future__ import annotations

from curve_operator import names
from curve_operator.clients.mds import MdsConnection
from curve_operator.controllers.filesystem import store_volume_client
from curve_operator.controllers.filesystem.actions import (
    Call,
    Create,
    FilesystemPlan,
    GrowVolume,
    MakeVolume,
    MarkVolume,
    Remove,
    RemoveVolume,
    SetLimits,
    SetOptions,
)
from curve_operator.controllers.filesystem.observe import connect, within
from curve_operator.controllers.filesystem.observed import Seen
from curve_operator.kube.client import Kube
from curve_operator.model.actions import Apply, Delete, MarkClaim, SetFinalizers
from curve_storage.client.cluster import Cluster
from curve_storage.errors import CurveError
from curve_storage.fs.admin import lifecycle
from curve_storage.fs.protocol.requests import SetQuota
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.telemetry import logs

log = logs.get("curve_operator.controllers.filesystem")

TIMEOUT = 60.0
"""The timeout of one call, in seconds. The next reconcile resumes long calls, such as emptying a large bucket."""
_TITLES = {
    Create: "create",
    SetOptions: "change the object store options of",
    SetLimits: "set the quota of",
    Remove: "delete",
    MakeVolume: "create the volume of",
    GrowVolume: "extend the volume of",
    MarkVolume: "label the volume of",
    RemoveVolume: "delete the volume of",
}


async def act(kube: Kube, mds: MdsConnection, seen: Seen, plan: FilesystemPlan) -> tuple[list[str], bool]:
    """Apply the Kubernetes actions and then the calls to the cluster, unless the resource has been deleted.

    Returns:
        One message for each failure, and whether anything changed.
    """
    if not plan.actions and not plan.calls:
        return [], False
    metadata = seen.resource["metadata"]
    name, namespace = metadata["name"], metadata["namespace"]
    current = await kube.get(names.API, names.FILESYSTEM_KIND, name, namespace)
    if current is None or current["metadata"]["uid"] != metadata["uid"]:
        return [], True
    errors, different = [], False
    for action in plan.actions:
        log.info("applying an action", filesystem=f"{namespace}/{name}", reason=action.reason)
        try:
            match action:
                case Apply(manifest=manifest):
                    before = seen.get(manifest["kind"], manifest["metadata"]["name"]) or {"metadata": {}}
                    after = await kube.apply(dict(manifest), names.FIELD_MANAGER)
                    different |= before["metadata"].get("resourceVersion") != after["metadata"].get("resourceVersion")
                case Delete():
                    await kube.delete(action.api, action.kind, action.name, namespace, version=action.version)
                    different = True
                case MarkClaim():
                    mark = {"metadata": {"annotations": {names.ANNOTATION_FILESYSTEM_ID: action.filesystem}}}
                    await kube.patch("v1", "PersistentVolumeClaim", action.name, namespace, mark)
                    different = True
                case SetFinalizers(finalizers=finalizers):
                    await kube.set_finalizers(names.FILESYSTEM_KIND, metadata, finalizers)
                    different = True
                case _:
                    raise AssertionError(f"unsupported action in a file system plan: {action.reason}")
        except CurveError as error:
            errors.append(f"{action.reason}: {error}")
            if isinstance(action, SetFinalizers):
                # The resource may be gone, and objects created for it now would never be deleted.
                return errors, different
            if isinstance(action, MarkClaim) and seen.deleting:
                # Without the annotation, deleting the MDS record would later look as if it had been lost.
                return errors, different
    for call in plan.calls:
        assert seen.cluster is not None
        title = f"{_TITLES[type(call)]} file system {call.name}"
        log.info("applying an action", filesystem=f"{namespace}/{name}", action=title, reason=call.reason)
        try:
            await within(TIMEOUT, "cluster and store", _call(await connect(kube, mds, seen.cluster), seen, call))
        except CurveError as error:
            way_out = isinstance(call, Remove) and not call.leave_objects
            todo = (
                (
                    f". To delete the file system but leave its objects: curve fs delete {call.name} --yes "
                    "--leave-objects"
                )
                if way_out
                else ""
            )
            errors.append(f"{title}: {error}{todo}")
            if isinstance(call, GrowVolume):
                continue
            return errors, different
        different = True
    return errors, different


async def _call(cluster: Cluster, seen: Seen, call: Call) -> None:
    service = cluster.mds.filesystems
    match call:
        case Create():
            await lifecycle.create(cluster, call.name, store=call.store, options=call.options)
        case SetLimits():
            await lifecycle.usage(cluster, call.name, SetQuota(call.most_bytes, call.most_files))
        case SetOptions():
            # Update this file system last. Until then its old options identify the followers, in case of a retry.
            for name in call.followers:
                if dict((await service.Administer(pb.NameRequest(name=name))).store_options) == seen.answers.options:
                    await lifecycle.set_store_options(cluster, name, call.options)
            await lifecycle.set_store_options(cluster, call.name, call.options)
        case Remove():
            if call.force:
                for mount in (await service.Get(pb.NameRequest(name=call.name))).mounts:
                    await service.ReleaseMount(pb.ReleaseRequest(mount_id=mount.id))
            await lifecycle.delete(cluster, call.name, leave_objects=call.leave_objects)
        case _:
            await store_volume_client.change(cluster.mds, call)
