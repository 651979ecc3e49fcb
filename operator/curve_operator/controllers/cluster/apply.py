"""Apply the actions of a cluster's plan.

A failed action does not stop the others. Its error is reported in the status.
"""

from datetime import datetime

from curve_kube.client import KubeClient
from curve_kube.objects.core import Secret
from curve_kube.objects.custom import CurveCluster
from curve_kube.objects.storage import PersistentVolumeClaim
from curve_kube.objects.workloads import StatefulSet
from curve_operator import names
from curve_operator.clients import etcd
from curve_operator.clients.mds import POOL_TIMEOUT, TIMEOUT, MdsConnection
from curve_operator.controllers.changes import apply_manifest, set_finalizers
from curve_operator.controllers.cluster.write_secrets import SecretWriter
from curve_operator.model.actions import (
    Action,
    AdvanceReplacement,
    Apply,
    ChangeEtcd,
    ConfirmDeletion,
    CopySecrets,
    CreatePool,
    Delete,
    DeletePool,
    IssueCertificate,
    Plan,
    RecordWait,
    RenameSecrets,
    Scale,
    SetAdminState,
    SetFinalizers,
    SetVolumes,
    StoreAuthority,
    StoreKeyring,
    StoreTrustBundle,
)
from curve_operator.model.observed import ObservedCluster
from curve_operator.model.settings import ClusterSettings
from curve_storage.errors import CurveError
from curve_storage.proto import mds_pb2 as pb
from curve_storage.telemetry import logs

log = logs.get("curve_operator.controllers.cluster")

_ADMIN_STATES = {
    "active": pb.ADMIN_STATE_READWRITE,
    "draining": pb.ADMIN_STATE_PENDING,
    "retired": pb.ADMIN_STATE_RETIRED,
}


async def apply_plan(
    kube: KubeClient,
    mds: MdsConnection,
    settings: ClusterSettings,
    observed: ObservedCluster,
    plan: Plan,
    now: datetime,
) -> tuple[list[str], bool]:
    """Apply the plan's actions, unless the resource has been deleted since it was read.

    Returns:
        One message for each failed action, and whether anything changed.
    """
    if plan.actions:
        current = await kube.get(CurveCluster, settings.name, settings.namespace)
        # The plan would recreate objects that Kubernetes is deleting with their owner. Another UID means that the
        # resource has been deleted and created again.
        if current is None or current.uid != settings.uid:
            log.info(
                "skipping the planned actions because the resource was deleted",
                cluster=f"{settings.namespace}/{settings.name}",
            )
            return [], True
    errors = []
    changed = False
    undeleted_claims: set[str] = set()
    for action in plan.actions:
        # Keep the objects of a daemon whose PVC could not be deleted. Only its StatefulSet tells the next reconcile
        # that the PVC must still be deleted.
        if isinstance(action, Delete) and names.data_claim(action.name) in undeleted_claims:
            continue
        log.info(
            "applying a planned change to reconcile the cluster",
            cluster=f"{settings.namespace}/{settings.name}",
            action=_describe(action),
            reason=action.reason,
        )
        try:
            changed |= await _apply_action(kube, mds, settings, observed, action, now)
        except CurveError as error:
            log.warning(
                "failed to apply an action; the next reconcile retries it", action=_describe(action), error=str(error)
            )
            errors.append(f"{_describe(action)}: {error}")
            if isinstance(action, Delete) and action.object_type is PersistentVolumeClaim:
                undeleted_claims.add(action.name)
            if isinstance(action, SetFinalizers):
                # The resource may be gone, and objects created for it now would never be deleted.
                break
    return errors, changed


def _describe(action: Action) -> str:
    """Return a short description of the action for logs and error messages."""
    match action:
        case Apply(manifest=manifest):
            return f"apply {manifest['kind']} {manifest['metadata']['name']}"
        case Delete(kind=kind, name=name):
            return f"delete {kind} {name}"
        case ConfirmDeletion():
            return "confirm the deletion"
        case Scale(name=name, replicas=replicas):
            return f"scale StatefulSet {name} to {replicas}"
        case SetVolumes(name=name):
            return f"set the volumes of {name}"
        case IssueCertificate(secret=secret) | StoreTrustBundle(secret=secret):
            return f"write Secret {secret}"
        case StoreAuthority():
            return "write the certificate authority"
        case StoreKeyring():
            return "write the token keyring"
        case AdvanceReplacement(secret=secret, state=state):
            return f"bring Secret {secret} to the phase {state.phase.value}"
        case RecordWait(secret=secret):
            return f"record the waiting time in Secret {secret}"
        case RenameSecrets() | CopySecrets():
            return "copy the Secrets to new names"
        case CreatePool(name=name):
            return f"create pool {name}"
        case DeletePool(name=name):
            return f"delete pool {name}"
        case SetAdminState(id=daemon_id, state=state, workload=workload):
            return (
                f"set daemon ID {daemon_id} of {workload} to {state}" if state else f"annotate StatefulSet {workload}"
            )
        case ChangeEtcd(step=step, member=member):
            return f"{step} etcd member {member}"
        case SetFinalizers():
            return "set finalizers"


async def _apply_action(
    kube: KubeClient,
    mds: MdsConnection,
    settings: ClusterSettings,
    observed: ObservedCluster,
    action: Action,
    now: datetime,
) -> bool:
    """Apply one action and return whether it changed anything."""
    match action:
        case Apply(manifest=manifest):
            return await apply_manifest(kube, observed.objects, manifest)
        case Delete():
            await kube.delete(
                action.object_type, action.name, settings.namespace, version=action.version, force=action.force
            )
        case ConfirmDeletion():
            # The annotation records that nothing blocks the deletion, because the MDS that could tell will soon stop.
            # Include the UID, so that a recreated resource of the same name is not confirmed by mistake.
            mark = {"metadata": {"uid": settings.uid, "annotations": {names.ANNOTATION_CONFIRM: settings.name}}}
            await kube.patch(CurveCluster, settings.name, settings.namespace, mark)
        case Scale(name=name, replicas=replicas):
            scale = {"spec": {"replicas": replicas}}
            await kube.patch(StatefulSet, name, settings.namespace, scale)
        case SetVolumes():
            change = {"spec": {"template": {"spec": {"volumes": action.volumes}}}}
            await kube.patch(action.object_type, action.name, settings.namespace, change)
        case CreatePool():
            secret = observed.get(Secret, settings.client_secret)
            client = await mds.client(settings, secret)
            await client.topology.CreatePool(
                pb.CreatePoolRequest(
                    name=action.name,
                    replicas=action.replicas,
                    zones=action.zones,
                    copysets=action.copysets,
                    scatter_width=action.scatter_width,
                    kind=pb.POOL_KIND_META if action.meta else pb.POOL_KIND_BLOCK,
                ),
                timeout=POOL_TIMEOUT,
            )
        case DeletePool(name=name):
            client = await mds.client(settings, observed.get(Secret, settings.client_secret))
            await client.topology.DeletePool(pb.DeletePoolRequest(name=name), timeout=POOL_TIMEOUT)
        case SetAdminState():
            await _set_admin_state(kube, mds, settings, observed, action)
        case ChangeEtcd():
            return await etcd.apply_change(settings, observed, action)
        case SetFinalizers(finalizers=finalizers):
            await set_finalizers(kube, observed.resource, finalizers)
        case _:
            # All remaining actions write Secrets.
            await SecretWriter(kube, settings, observed, now).apply(action)
    return True


async def _set_admin_state(
    kube: KubeClient, mds: MdsConnection, settings: ClusterSettings, observed: ObservedCluster, action: SetAdminState
) -> None:
    """Drain, retire or reactivate a chunkserver or metaserver in the MDS, and record that on its StatefulSet.

    An annotation on the StatefulSet lists the drains that the operator has started. It is written before a drain starts
    and removed only after the drain has been cancelled. Whichever step fails, such a drain can still be told apart from
    one that an administrator started.

    `action.drained` is the new list, or None to leave it unchanged. An empty `action.state` changes only the list.
    """

    async def annotate() -> None:
        if action.drained is not None:
            annotations = {names.ANNOTATION_DRAINED: ",".join(map(str, action.drained)) or None}
            patch = {"metadata": {"annotations": annotations}}
            await kube.patch(StatefulSet, action.workload, settings.namespace, patch)

    if action.state == "draining":
        await annotate()
    if action.state:
        client = await mds.client(settings, observed.get(Secret, settings.client_secret))
        request = pb.SetChunkServerStateRequest(chunkserver_id=action.id, admin=_ADMIN_STATES[action.state])
        await client.topology.SetChunkServerState(request, timeout=TIMEOUT)
    if action.state != "draining":
        await annotate()
