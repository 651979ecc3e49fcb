"""Carry out the dashboard's actions for users whom Kubernetes authorizes, and record them as events."""

from __future__ import annotations

import json
import shlex
import socket
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from curve_kube.client import Manifest
from curve_operator import names
from curve_operator.dashboard.access import ClusterReference, KubernetesAccess, Permission
from curve_operator.kube.client import KubeClient
from curve_operator.status.events import EventText
from curve_operator.status.publisher import StatusPublisher
from curve_storage.dashboard.backend import Action, ActionKind, User
from curve_storage.dashboard.local import CommandActions
from curve_storage.diagnosis.model import ClusterState, Volume
from curve_storage.errors import NotFound
from curve_storage.telemetry import logs
from curve_storage.units import format_quantity

_CLAIM = ("v1", "PersistentVolumeClaim")
_log = logs.get("curve_operator.dashboard")


@dataclass(frozen=True)
class _Change:
    """The permission that an action requires, the equivalent command, and the function that carries it out."""

    permission: Permission
    command: str
    make: Callable[[User], Awaitable[object]]


class KubernetesActions:
    """Changes claims through the Kubernetes API, and everything else with the `curve` command."""

    kinds = frozenset(ActionKind)

    def __init__(self, kube: KubeClient, access: KubernetesAccess, cluster: ClusterReference) -> None:
        self._kube = kube
        self._access = access
        self._cluster = cluster
        self._commands = CommandActions(None)

    def format_command(self, action: Action, state: ClusterState) -> str:
        return self._plan(action, state).command

    async def run(self, user: User, action: Action, state: ClusterState) -> None:
        change = self._plan(action, state)
        await self._access.require(user, change.permission)
        subject = await self._read_subject(_find_claim(action, state))
        await change.make(user)
        _log.info("carried out a user's action", user=user.name, command=change.command)
        publisher = StatusPublisher(self._kube, subject["kind"], socket.gethostname(), lambda: True, time.time)
        message = f"{user.name} used the dashboard for: {change.command}"
        await publisher.emit_event(subject, EventText("Normal", "DashboardAction", message))

    def _plan(self, action: Action, state: ClusterState) -> _Change:
        claim, cluster = _find_claim(action, state), self._cluster
        if claim is not None and action.kind == ActionKind.EXPAND:
            return self._plan_expansion(claim, action.numbers["size"])
        if claim is not None and action.kind == ActionKind.SNAPSHOT:
            return self._plan_snapshot(claim, action.name)
        # This also covers I/O limits, which would be useless if the owner of a claim could lift them.
        permission = cluster.permission("patch")
        command = f"kubectl {self._commands.format_command(action, state)}"
        return _Change(permission, command, lambda user: self._commands.run(user, action, state))

    def _plan_expansion(self, claim: Volume, size: int) -> _Change:
        patch = {"spec": {"resources": {"requests": {"storage": format_quantity(size)}}}}
        return _Change(
            Permission("patch", "", "persistentvolumeclaims", claim.namespace, claim.claim),
            shlex.join(["kubectl", "-n", claim.namespace, "patch", "pvc", claim.claim, "-p", json.dumps(patch)]),
            lambda _: self._kube.patch(*_CLAIM, claim.claim, claim.namespace, patch),
        )

    def _plan_snapshot(self, claim: Volume, name: str) -> _Change:
        snapshot = {
            "apiVersion": names.SNAPSHOT_API,
            "kind": "VolumeSnapshot",
            "metadata": {"namespace": claim.namespace, "name": name},
            "spec": {"source": {"persistentVolumeClaimName": claim.claim}},
        }
        return _Change(
            Permission("create", "snapshot.storage.k8s.io", "volumesnapshots", claim.namespace),
            f"echo {shlex.quote(json.dumps(snapshot))} | kubectl create -f -",
            lambda _: self._kube.create(snapshot),
        )

    async def _read_subject(self, claim: Volume | None) -> Manifest:
        """Return the object on which an action is recorded: its claim, or else the cluster's resource."""
        cluster = self._cluster
        if claim is None:
            found = await self._kube.get(names.API, names.KIND, cluster.name, cluster.namespace)
        else:
            found = await self._kube.get(*_CLAIM, claim.claim, claim.namespace)
        if found is None:
            raise NotFound(f"{(claim or cluster).name} no longer exists")
        return found


def _find_claim(action: Action, state: ClusterState) -> Volume | None:
    return next((each for each in state.volumes if each.claim and each.name == action.target), None)
