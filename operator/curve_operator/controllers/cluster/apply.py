"""Apply the actions of a cluster's plan.

A failed action does not stop the others. Its error is reported in the status.

Some actions generate keys and certificates. An *authority* is a certificate authority (CA), and its *bundle* has all
the CA certificates that daemons must trust. The *keyring* holds the keys that sign tokens. A *replacement* exchanges
the keys of either in several phases after a leak; see `_advance_replacement`. A *rotation* is the routine renewal of
keys that have become old. A cluster has a main CA, and its etcd has a separate one.
"""

from __future__ import annotations

import secrets
from datetime import datetime
from typing import Any

from curve_kube.client import KubeClient
from curve_kube.objects.core import Secret
from curve_kube.objects.custom import CurveCluster
from curve_kube.objects.storage import PersistentVolumeClaim
from curve_kube.objects.workloads import StatefulSet
from curve_operator import names
from curve_operator.clients import etcd
from curve_operator.clients.mds import POOL_TIMEOUT, TIMEOUT, MdsConnection
from curve_operator.controllers.changes import apply_manifest, set_finalizers
from curve_operator.controllers.cluster.secrets import authority_data, parse_authority, parse_keyring
from curve_operator.kube.secrets import data, encode
from curve_operator.model.actions import (
    Action,
    AdvanceReplacement,
    Apply,
    ChangeEtcd,
    ConfirmDeletion,
    CreatePool,
    Delete,
    DeletePool,
    IssueCertificate,
    Plan,
    Scale,
    SetAdminState,
    SetFinalizers,
    StoreAuthority,
    StoreKeyring,
)
from curve_operator.model.observed import ObservedCluster
from curve_operator.model.replacement import Phase
from curve_operator.model.settings import ClusterSettings
from curve_operator.pki import authority as tls
from curve_operator.pki import keyring
from curve_operator.planning import manifests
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
        case IssueCertificate(secret=secret):
            return f"write Secret {secret}"
        case StoreAuthority():
            return "write the certificate authority"
        case StoreKeyring():
            return "write the token keyring"
        case AdvanceReplacement(secret=secret, state=state):
            return f"bring Secret {secret} to the phase {state.phase.value}"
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
        case StoreAuthority(authority=authority):
            # `action.secret` names a CA other than the main one, and is both its name and that of its Secret. If it is
            # empty, the CA is the main one. That is named after the cluster and stored in `ca_secret`.
            # `authority` is None if the CA does not exist yet or its key is lost. A new one is then generated. Its
            # bundle keeps the lost CAs (`retired`), so that the daemons' certificates stay valid.
            values = authority_data(authority or tls.new_authority(action.secret or settings.name, now, action.retired))
            name = action.secret or settings.ca_secret
            # A replacement that is under way must also get rid of those lost CAs. With a new CA, drop the record of its
            # progress, so that it begins again.
            progress = _replacement_annotation(observed.get(Secret, name) if authority else None)
            await _write_secret(kube, settings, name, "ca", values, progress)
        case IssueCertificate():
            # The Secret always gets the current bundle. `keep` decides what else it holds:
            #
            #   None                 a new certificate and key
            #   (certificate, key)   the existing ones
            #   two empty values     nothing else
            if action.keep is None:
                # If the old certificate is dated in the future, some clock is wrong. The new one then lasts as long as
                # the old one would have, so that it is valid whichever time is right.
                old = data(observed.get(Secret, action.secret), "tls.crt")
                pair = tls.issue(action.authority, action.common_name, list(action.sans), now, replaces=old)
            else:
                pair = tls.KeyPair(*action.keep)
            values = {"ca.crt": action.authority.bundle(), "tls.crt": pair.cert, "tls.key": pair.key}
            values = {key: value for key, value in values.items() if value}
            await _write_secret(kube, settings, action.secret, action.component, values)
        case StoreKeyring(document=document, history=history):
            # `document` has the present keys, and is empty in a new cluster. `history` says when each was created and
            # replaced. The plan has only found that a step of the rotation is due. The step is taken here, because it
            # may need a random key.
            if not document:
                ring = keyring.generate(now, secrets.token_bytes)
            else:
                ring = keyring.parse(document, history, now)
                ring, _ = keyring.rotate(ring, now, secrets.token_bytes)
            await _write_keyring(
                kube, settings, ring, _replacement_annotation(observed.get(Secret, settings.keyring_secret))
            )
        case AdvanceReplacement():
            await _advance_replacement(kube, settings, observed, action, now)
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


async def _advance_replacement(
    kube: KubeClient, settings: ClusterSettings, observed: ObservedCluster, action: AdvanceReplacement, now: datetime
) -> None:
    """Change the keys in a Secret as a phase of their replacement requires, and record the phase in the same write.

    A replacement gets rid of leaked keys without an outage. DISTRIBUTING adds a new key that is trusted but does not
    sign, SWITCHING lets it sign, and REVOKING drops all others. The remaining phases change no key. The Secret is that
    of the token keyring or of a certificate authority (CA).
    """
    secret = observed.get(Secret, action.secret)
    phase = action.state.phase
    progress = {names.ANNOTATION_REPLACEMENT: action.state.to_annotation()}
    if action.secret == settings.keyring_secret:
        ring = parse_keyring(secret, now)
        assert ring is not None
        if phase is Phase.DISTRIBUTING:
            ring = keyring.add_key(ring, now, secrets.token_bytes)
        elif phase is Phase.SWITCHING:
            ring = keyring.activate_newest(ring, now)
        elif phase is Phase.REVOKING:
            ring = keyring.keep_only_active(ring)
        await _write_keyring(kube, settings, ring, progress)
        return
    authority = parse_authority(secret)
    assert authority is not None
    if phase is Phase.DISTRIBUTING:
        authority = tls.add_successor(authority, action.secret, now)
    elif phase is Phase.SWITCHING:
        authority = tls.activate_upcoming(authority)
    elif phase is Phase.REVOKING:
        authority = tls.Authority(authority.current)
    await _write_secret(kube, settings, action.secret, "ca", authority_data(authority), progress)


def _replacement_annotation(secret: Secret | None) -> dict[str, str]:
    """Return the Secret's record of a replacement, which a write would otherwise remove."""
    annotations = secret.metadata.annotations if secret else {}
    return {key: value for key, value in annotations.items() if key == names.ANNOTATION_REPLACEMENT}


async def _write_keyring(
    kube: KubeClient, settings: ClusterSettings, ring: keyring.Keyring, annotations: dict[str, str]
) -> None:
    values = {"keyring.json": ring.document()}
    annotations = {**annotations, names.ANNOTATION_KEYRING: ring.history()}
    await _write_secret(kube, settings, settings.keyring_secret, "keyring", values, annotations)


async def _write_secret(
    kube: KubeClient,
    settings: ClusterSettings,
    name: str,
    component: str,
    values: dict[str, bytes],
    annotations: dict[str, str] | None = None,
) -> None:
    manifest: dict[str, Any] = {
        "apiVersion": "v1",
        "kind": "Secret",
        "type": "Opaque",
        "metadata": {
            "name": name,
            "labels": names.labels(settings.name, component),
            "annotations": annotations or {},
        },
        "data": encode(values),
    }
    await kube.apply(Secret, manifests.complete(settings, manifest), names.FIELD_MANAGER)
