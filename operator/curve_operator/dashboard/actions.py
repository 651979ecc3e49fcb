"""Carry out the dashboard's actions for users whom Kubernetes authorizes, and record them as events.

A *claim* is a PVC, represented by the `Volume` record of the cluster's state. The dashboard makes each change with its
own credentials, so it first asks Kubernetes whether the user would be allowed to make it.
"""

import json
import shlex
import socket
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

from curve_kube.client import KubeClient
from curve_kube.objects.catalog import kind_of
from curve_kube.objects.custom import CurveCluster
from curve_kube.objects.meta import KubeObject, Manifest
from curve_kube.objects.storage import PersistentVolumeClaim
from curve_operator import names
from curve_operator.dashboard.access import ClusterReference, KubernetesAccess, Permission
from curve_operator.dashboard.recovery import CommandRecovery, format_command
from curve_operator.status.events import EventText
from curve_operator.status.publisher import StatusPublisher
from curve_storage.dashboard.backend import Action, ActionKind, User
from curve_storage.dashboard.local import CommandActions
from curve_storage.diagnosis.kube import BACKUP, Claim, Kubernetes
from curve_storage.diagnosis.model import ClusterState, Volume
from curve_storage.errors import FailedPrecondition, NotFound, Unavailable
from curve_storage.telemetry import logs
from curve_storage.units import format_quantity

_SNAPSHOT_GROUP = names.SNAPSHOT_API.partition("/")[0]
_log = logs.get("curve_operator.dashboard")


@dataclass(frozen=True)
class _Change:
    """The permissions that an action requires, the equivalent command, and the function that carries it out."""

    permissions: tuple[Permission, ...]
    command: str
    make: Callable[[User], Awaitable[object]]


class KubernetesActions:
    """Changes claims through the Kubernetes API, and everything else with the `curve` command."""

    kinds = frozenset(ActionKind)

    def __init__(
        self, kube: KubeClient, access: KubernetesAccess, cluster: ClusterReference, recovery: CommandRecovery
    ) -> None:
        self._kube = kube
        self._access = access
        self._cluster = cluster
        self._recovery = recovery
        self._commands = CommandActions(None)

    def format_command(self, action: Action, state: ClusterState) -> str:
        return self._plan(action, state).command

    async def check(self, user: User, action: Action, state: ClusterState) -> Sequence[str]:
        if action.kind != ActionKind.RESTORE_DELETED:
            return ()
        await self._authorize(user, self._plan(action, state))
        return await self._recovery.check(user, action)

    async def _authorize(self, user: User, change: _Change) -> None:
        for permission in change.permissions:
            await self._access.require(user, permission)

    async def run(self, user: User, action: Action, state: ClusterState) -> None:
        change = self._plan(action, state)
        await self._authorize(user, change)
        subject = await self._read_subject(_find_claim(action, state))
        await change.make(user)
        _log.info("carried out a user's action", user=user.name, command=change.command)
        publisher = StatusPublisher(self._kube, socket.gethostname(), lambda: True, time.time)
        message = f"{user.name} used the dashboard for: {change.command}"
        await publisher.emit_event(subject, EventText("Normal", "DashboardAction", message))

    def _plan(self, action: Action, state: ClusterState) -> _Change:
        if action.kind == ActionKind.RESTORE_DELETED:
            return self._plan_deleted_claim(action)
        claim = _find_claim(action, state)
        cluster = self._cluster
        if claim is not None and action.kind == ActionKind.EXPAND:
            return self._plan_expansion(claim, action.numbers["size"])
        if claim is not None and action.kind == ActionKind.SNAPSHOT:
            return self._plan_snapshot(claim, action.name, {})
        if claim is not None and action.kind == ActionKind.BACK_UP:
            backup_class = _find_backup_class(claim, state.kubernetes or Kubernetes())
            return self._plan_snapshot(claim, action.name, {"volumeSnapshotClassName": backup_class})
        if claim is not None and action.kind == ActionKind.RESTORE:
            return self._plan_restore(claim, action, state.kubernetes or Kubernetes())
        # All other actions are for administrators, who are recognized by their right to patch the CurveCluster. That
        # includes a claim's I/O limits, which would be useless if its owner could lift them.
        permission = cluster.permission("patch")
        command = f"kubectl {self._commands.format_command(action, state)}"
        return _Change((permission,), command, lambda user: self._commands.run(user, action, state))

    def _plan_expansion(self, claim: Volume, size: int) -> _Change:
        patch = {"spec": {"resources": {"requests": {"storage": format_quantity(size)}}}}
        return _Change(
            (Permission("patch", "", "persistentvolumeclaims", claim.namespace, claim.claim),),
            shlex.join(["kubectl", "-n", claim.namespace, "patch", "pvc", claim.claim, "-p", json.dumps(patch)]),
            lambda _: self._kube.patch(PersistentVolumeClaim, claim.claim, claim.namespace, patch),
        )

    def _plan_snapshot(self, claim: Volume, name: str, spec: Manifest) -> _Change:
        snapshot = {
            "apiVersion": names.SNAPSHOT_API,
            "kind": "VolumeSnapshot",
            "metadata": {"namespace": claim.namespace, "name": name},
            "spec": {**spec, "source": {"persistentVolumeClaimName": claim.claim}},
        }
        return self._plan_creation(snapshot, Permission("create", _SNAPSHOT_GROUP, "volumesnapshots", claim.namespace))

    def _plan_restore(self, claim: Volume, action: Action, objects: Kubernetes) -> _Change:
        """Plan a PVC like the claim. Its source is a VolumeSnapshot, which Kubernetes seeks only in its namespace."""
        original = _find_record(claim, objects)
        namespace = claim.namespace
        if not original.storage_class:
            raise FailedPrecondition(
                f"cannot restore {claim.name}: it has no StorageClass", todo="Create the new PVC with kubectl"
            )
        sizes = [each.size for each in objects.snapshots if (each.namespace, each.name) == (namespace, action.source)]
        spec = {
            "storageClassName": original.storage_class,
            "accessModes": original.access_modes,
            "volumeMode": original.volume_mode,
            "resources": {"requests": {"storage": format_quantity(max([original.size, *sizes]))}},
            "dataSource": {"apiGroup": _SNAPSHOT_GROUP, "kind": "VolumeSnapshot", "name": action.source},
        }
        if original.attributes_class:
            spec["volumeAttributesClassName"] = original.attributes_class
        # The labels are not copied, because schedules, replications and applications would take it for the original.
        metadata = {"namespace": namespace, "name": action.name}
        return self._plan_creation(
            {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": spec},
            Permission("create", "", "persistentvolumeclaims", namespace),
            Permission("get", _SNAPSHOT_GROUP, "volumesnapshots", namespace, action.source),
        )

    def _plan_deleted_claim(self, action: Action) -> _Change:
        """Plan the restore of a deleted claim, for which the user must be allowed to create all that it may need."""
        namespace = action.target.partition("/")[0]
        permissions = (
            self._cluster.permission("patch"),
            Permission("create", "", "namespaces"),
            Permission("create", "", "persistentvolumeclaims", namespace),
            Permission("create", "", "persistentvolumes"),
            Permission("patch", "", "persistentvolumes"),
            Permission("create", _SNAPSHOT_GROUP, "volumesnapshots", namespace),
            Permission("create", _SNAPSHOT_GROUP, "volumesnapshotcontents"),
        )

        async def start(user: User) -> None:
            self._recovery.start(user, action)

        return _Change(permissions, format_command(action), start)

    def _plan_creation(self, manifest: Manifest, *permissions: Permission) -> _Change:
        command = f"echo {shlex.quote(json.dumps(manifest))} | kubectl create -f -"
        return _Change(permissions, command, lambda _: self._kube.create(kind_of(manifest), manifest))

    async def _read_subject(self, claim: Volume | None) -> KubeObject:
        """Return the object on which an action is recorded: its claim, or else the cluster's resource."""
        cluster = self._cluster
        found: KubeObject | None
        if claim is None:
            found = await self._kube.get(CurveCluster, cluster.name, cluster.namespace)
        else:
            found = await self._kube.get(PersistentVolumeClaim, claim.claim, claim.namespace)
        if found is None:
            raise NotFound(f"{(claim or cluster).name} no longer exists")
        return found


def _find_claim(action: Action, state: ClusterState) -> Volume | None:
    return next((each for each in state.volumes if each.claim and each.name == action.target), None)


def _find_record(claim: Volume, objects: Kubernetes) -> Claim:
    if found := next((each for each in objects.claims if each.key == claim.name), None):
        return found
    raise Unavailable(f"cannot read the PVC {claim.name}", todo="Retry when the dashboard can list the PVCs")


def _find_backup_class(claim: Volume, objects: Kubernetes) -> str:
    """Return the first VolumeSnapshotClass that makes backups of a claim, and keeps them as the form promises."""
    if "snapshot_classes" in objects.unknown:
        raise Unavailable(
            f"cannot back up {claim.name}: the VolumeSnapshotClasses could not be read",
            todo="Retry when the dashboard can list them",
        )
    wanted = _find_record(claim, objects).driver, BACKUP
    retained = [each for each in objects.snapshot_classes if each.is_retained]
    if found := [each.name for each in retained if (each.driver, each.kind) == wanted]:
        return min(found)
    raise FailedPrecondition(
        f"cannot back up {claim.name}: its driver has no VolumeSnapshotClass with the parameter `type: backup` "
        "and `deletionPolicy: Retain`",
        todo="Ask an administrator to create one",
    )
