"""Derive findings from Kubernetes objects. A rule never concludes anything from a list that could not be read.

A *claim* is a PVC. The checks of a claim are generators that yield every problem that applies, with causes before their
symptoms, and only the first is used. A `yield` therefore acts like a `return`.

`unknown` has the names of the lists that could not be read. Such a list is empty, so each rule that reports something
as missing first checks that its list is not among them.
"""

from collections import defaultdict
from collections.abc import Iterator
from typing import Final, NamedTuple

from curve_storage.diagnosis.catalog import make_finding, threshold
from curve_storage.diagnosis.kube import (
    NEGATIVE_CONDITIONS,
    Attachment,
    Claim,
    Condition,
    Kubernetes,
    Pod,
    StorageClass,
    VolumeSnapshot,
)
from curve_storage.diagnosis.model import ClusterState
from curve_storage.diagnosis.report import Finding, format_names
from curve_storage.model.pool_names import DEFAULT_POOL
from curve_storage.telemetry.claims import IN_USE_ON_NODE, NOT_PRIMARY
from curve_storage.units import format_size

_STARTUP_SECONDS: Final = 60
"""Seconds after its creation during which one of Curve's pods may be unready without being reported."""
_DATABASE_EVENT_SECONDS: Final = 900
"""Seconds for which the event about a refused database counts. It is repeated every ten minutes while that lasts."""
_NOT_REGISTERED: Final = ("does not contain driver", "not found in the list of registered CSI drivers")
"""Parts of the attach and mount errors that mean that the kubelet has not registered a node plugin."""
# For each type of condition of Curve's custom resources, the status that indicates a problem.
_BAD_CONDITIONS: Final = {
    **dict.fromkeys(("Ready", "Accepted", "Reconciled", "BackedUp", "CredentialsReplaced"), "False"),
    **dict.fromkeys(NEGATIVE_CONDITIONS, "True"),
}

# The same for the conditions that are normal for a while, with the most specific first.
_WAITING_CONDITIONS: Final = {
    **dict.fromkeys(("CredentialsRead", "WorkerActive", "GarbageCollected", "StoresConfigured"), "False"),
    **dict.fromkeys(("Reconciling", "Progressing"), "True"),
}
_OBSTACLES: Final = {
    "NodeCordoned": "a node is cordoned",
    "NodeTainted": "a node has a taint",
    "ImageUnavailable": "a node cannot pull or run the new image",
}
"""The reasons of the condition RolloutBlocked that the first line of a finding names."""
_WAITING_SECONDS: Final = threshold("resource_waiting", "minutes") * 60
_PENDING_SNAPSHOT_SECONDS: Final = threshold("snapshot_pending", "minutes") * 60

CONDITION_CODES: Final = (
    "schedule_failing", "metadata_backup_failed", "resource_not_serving", "resource_not_ready", "deletion_blocked",
    "resource_waiting", "rollout_blocked", "earlier_data",
)  # fmt: skip
"""The codes of the findings that are derived from a custom resource's status conditions."""


class _Problem(NamedTuple):
    """A problem of a claim. `place` is node/NAME or pool/NAME if the cause is there, and otherwise empty."""

    code: str
    evidence: str
    place: str = ""


_Problems = Iterator[_Problem]
"""The problems of a claim, in the order in which it meets them. Only the first is reported."""


def check_kubernetes(state: ClusterState, objects: Kubernetes) -> Iterator[Finding]:
    """Yield the first problem of each claim, and the problems of snapshots and of Curve's own resources."""
    checker = _ClaimChecker(state, objects)
    for claim in objects.claims:
        if problem := next(checker.check(claim), None):
            places = [problem.place] if problem.place else []
            name = problem.place.partition("/")[2] if problem.place else claim.key
            yield make_finding(
                problem.code, f"claim/{claim.key}", problem.evidence, [claim.key], name=name, places=places
            )
    for limit_range in objects.limit_ranges:
        yield make_finding("limit_range", f"limitrange/{limit_range.name}", str(limit_range), name=limit_range.name)
    for snapshot in objects.snapshots:
        yield from _check_snapshot(snapshot, state.time)
    yield from _check_conditions(objects.conditions, state.time)
    for pod in objects.pods:
        # Only Curve's own pods have a `component`.
        if pod.component and not pod.ready and pod.problem and state.time - pod.created > _STARTUP_SECONDS:
            evidence = f"pod {pod.name}: {pod.problem}"
            places = [pod.place] if pod.node or pod.required_node else []
            yield make_finding("pod_not_ready", f"pod/{pod.name}", evidence, name=pod.name, places=places)


def _check_snapshot(snapshot: VolumeSnapshot, now: float) -> Iterator[Finding]:
    name = f"{snapshot.namespace}/{snapshot.name}"
    claims = [f"{snapshot.namespace}/{snapshot.claim}"]
    if snapshot.ready:
        return
    if snapshot.error:
        yield make_finding("snapshot_failed", f"snapshot/{name}", snapshot.error, claims, name=name)
    # A backup that has been `taken` is uploading, which may take hours.
    elif not snapshot.taken and 0 < snapshot.created < now - _PENDING_SNAPSHOT_SECONDS:
        evidence = f"it was requested {(now - snapshot.created) / 60:.0f} minutes ago, and no error has been reported"
        yield make_finding("snapshot_pending", f"snapshot/{name}", evidence, claims, name=name)


def _check_conditions(conditions: list[Condition], now: float) -> Iterator[Finding]:
    """Yield the conditions that report a problem and, for each resource without one, what it has long waited for."""
    reported: set[str] = set()
    for each in conditions:
        # Having no backup target is a choice and not a failure. `curve doctor` gives advice about it separately.
        if _BAD_CONDITIONS.get(each.type) == each.status and each.reason != "NoBackupTarget":
            # A failed backup of the metadata does not explain any wait.
            if each.type != "BackedUp":
                reported.add(_path_of(each))
            yield _report_condition(each)
    waiting = [each for each in conditions if _WAITING_CONDITIONS.get(each.type) == each.status]
    for each in sorted(waiting, key=lambda each: list(_WAITING_CONDITIONS).index(each.type)):
        if now - each.since > _WAITING_SECONDS and _path_of(each) not in reported:
            reported.add(_path_of(each))
            yield _report_condition(each)


def _path_of(condition: Condition) -> str:
    return f"{condition.kind}/{condition.namespace}/{condition.name}"


def _report_condition(condition: Condition) -> Finding:
    code = "resource_not_ready"
    name = f"{condition.kind} {condition.name}"
    if condition.type in _WAITING_CONDITIONS:
        code = "resource_waiting"
    elif condition.type == "DeletionBlocked":
        code = "deletion_blocked"
    elif condition.kind == "CurveSnapshotSchedule":
        code = "schedule_failing"
        name = f"{condition.namespace}/{condition.name}"
    elif condition.type == "RolloutBlocked":
        code = "rollout_blocked"
        name = _OBSTACLES.get(condition.reason, "new pods could not start")
    elif condition.type == "EarlierData":
        code = "earlier_data"
    elif condition.type == "BackedUp":
        code = "metadata_backup_failed"
    elif condition.type == "Ready" and condition.kind in ("CurveCluster", "CurveFilesystem"):
        code = "resource_not_serving"
    path = _path_of(condition)
    evidence = f"{path} has the condition {condition.type}={condition.status}: {condition.message or condition.reason}"
    return make_finding(code, f"{path}/{condition.type}", evidence, name=name)


class _ClaimChecker:
    """Follows a claim from its class to its mounts, with indexes that make checking all claims cheap."""

    def __init__(self, state: ClusterState, objects: Kubernetes) -> None:
        self._state = state
        self._unknown = state.unknown.keys() | objects.unknown.keys()
        self._volumes = {volume.name: volume for volume in state.volumes}
        self._filesystems = {each.name for each in state.filesystems if each.status == "ready"}
        self._classes = {each.name: each for each in objects.classes}
        self._drivers = {each.name: each for each in objects.drivers}
        self._failed_nodes = {node.name for node in objects.nodes if not node.ready}
        self._pods = objects.pods_by_claim()
        self._attachments: dict[str, list[Attachment]] = defaultdict(list)
        for attachment in objects.attachments:
            self._attachments[attachment.persistent_volume].append(attachment)
        self._unfinished_snapshots: dict[str, list[str]] = defaultdict(list)
        for snapshot in objects.snapshots:
            if not snapshot.ready:
                self._unfinished_snapshots[f"{snapshot.namespace}/{snapshot.claim}"].append(snapshot.name)
        # Of several events with the same key, the latest is stored last.
        events = sorted(objects.events, key=lambda event: event.time)
        self._events = {(each.namespace, each.name, each.reason): each for each in events}

    def check(self, claim: Claim) -> _Problems:
        pods = self._pods.get(claim.key, [])
        if claim.deleting:
            if pods:
                yield _Problem("claim_in_use", f"it is used by {format_names([pod.name for pod in pods])}")
            if snapshots := self._unfinished_snapshots.get(claim.key):
                yield _Problem("claim_kept_for_snapshot", f"it is the source of {format_names(snapshots)}")
        elif claim.phase == "Pending":
            yield from self._check_unbound(claim, pods)
        else:
            yield from self._check_volume(claim)
            for pod in pods:
                yield from self._check_pod(claim, pod)
            yield from self._check_databases(claim, pods)

    def _find_event(self, subject: Claim | Pod, reason: str) -> str:
        """Return the message of the latest such event, unless it was about an earlier object with the same name."""
        event = self._events.get((subject.namespace, subject.name, reason))
        return event.message if event and event.time >= subject.created else ""

    def _check_unbound(self, claim: Claim, pods: list[Pod]) -> _Problems:
        """Yield the reasons why a claim has no volume yet, from the most to the least specific."""
        if storage_class := self._classes.get(claim.storage_class):
            yield from self._check_driver(storage_class.provisioner)
            # A standby site refuses to provision the claim until it is promoted, although nothing has failed.
            if NOT_PRIMARY in (message := self._find_event(claim, "ProvisioningFailed")):
                yield _Problem("waiting_for_promotion", message)
            yield from self._check_parameters(claim, storage_class)
            if storage_class.waits_for_consumer and not claim.selected_node and "pods" not in self._unknown:
                if not pods:
                    yield _Problem(
                        "waiting_for_consumer", f"class {storage_class.name} has the mode WaitForFirstConsumer"
                    )
                for pod in pods:
                    if pod.problem:
                        yield _Problem("pod_unschedulable", f"pod {pod.name}: {pod.problem}")
        elif not claim.storage_class:
            yield _Problem("class_missing", "the PVC names no class, and has not been given a default one")
        elif "classes" not in self._unknown:
            yield _Problem("class_missing", f"there is no StorageClass {claim.storage_class}")
        if message := self._find_event(claim, "ProvisioningFailed"):
            yield _Problem("provisioning_failed", message)
        yield _Problem("claim_pending", "the PVC is Pending, and no error has been reported")

    def _check_driver(self, name: str) -> _Problems:
        if driver := self._drivers.get(name):
            # None would mean that the number is unknown.
            if driver.ready_controllers == 0:
                yield _Problem("controller_down", f"driver {name} has no ready controller pod")
        elif name and "drivers" not in self._unknown:
            yield _Problem("driver_missing", f"there is no CSIDriver {name}")

    def _check_parameters(self, claim: Claim, storage_class: StorageClass) -> _Problems:
        if filesystem := storage_class.parameters.get("filesystem"):
            yield from self._check_filesystem(filesystem)
        elif "pools" not in self._unknown:
            pool = storage_class.parameters.get("pool") or DEFAULT_POOL
            if pool not in self._state.largest_volume:
                yield _Problem("pool_missing", f"class {storage_class.name} uses the pool {pool}")
            elif claim.size > self._state.largest_volume[pool]:
                evidence = f"{format_size(claim.size)} does not fit into the pool {pool}"
                # A claim that exceeds the pool's whole capacity is at fault itself. Otherwise the pool is too full.
                if any(each.name == pool and 0 < each.capacity < claim.size for each in self._state.pools):
                    yield _Problem("claim_too_large", evidence)
                yield _Problem("capacity_exhausted", evidence, f"pool/{pool}")

    def _check_filesystem(self, name: str) -> _Problems:
        if name not in self._filesystems and "filesystems" not in self._unknown:
            yield _Problem("filesystem_missing", f"the MDS lists no ready file system {name}")

    def _check_volume(self, claim: Claim) -> _Problems:
        volume = self._volumes[claim.key]
        if claim.migrating:
            yield _Problem("claim_migrating", "`kubectl curve migrate` holds the PVC's PersistentVolume")
        elif claim.phase == "Lost":
            yield _Problem("volume_missing", "the PVC has lost its PersistentVolume")
        elif volume.filesystem:
            yield from self._check_filesystem(volume.filesystem)
        # The PersistentVolume names a block volume, which has an ID only if the MDS has listed it.
        elif volume.path and not volume.id and "volumes" not in self._unknown:
            yield _Problem("volume_missing", f"the MDS lists no volume {volume.path}")

    def _check_pod(self, claim: Claim, pod: Pod) -> _Problems:
        """Yield the reasons why a pod cannot use a bound claim: its node, the attachment, and then the mount."""
        if pod.node in self._failed_nodes:
            yield _Problem("node_not_ready", f"pod {pod.name} is on node {pod.node}", f"node/{pod.node}")
        if pod.phase != "Pending":
            return
        if not pod.node:
            if pod.problem:
                yield _Problem("pod_unschedulable", f"pod {pod.name}: {pod.problem}")
            return
        attachments = self._attachments[claim.persistent_volume]
        # The driver's controller attaches volumes, so it does not matter once this one is attached to the pod's node.
        if not any(each.attached and each.node == pod.node for each in attachments):
            yield from self._check_driver(claim.driver)
        driver = self._drivers.get(claim.driver)
        if driver and driver.nodes is not None and pod.node not in driver.nodes:
            yield _Problem(
                "node_plugin_down", f"pod {pod.name} needs driver {driver.name} on node {pod.node}", f"node/{pod.node}"
            )
        # The event may be about another volume of the pod, such as a ConfigMap.
        mount_error = self._find_event(pod, "FailedMount")
        is_mount_failing = f'"{claim.persistent_volume}"' in mount_error
        # A node plugin is ready even if it waits in a directory that the kubelet does not use.
        errors = [each.error for each in attachments if each.node == pod.node]
        if is_mount_failing:
            errors.append(mount_error)
        for error in errors:
            if any(text in error for text in _NOT_REGISTERED):
                yield _Problem("node_plugin_down", error, f"node/{pod.node}")
        is_exclusive = not any(mode.endswith("Many") for mode in claim.access_modes)
        for each in attachments:
            if each.node == pod.node and each.error:
                code = "waiting_for_promotion" if NOT_PRIMARY in each.error else "attach_failed"
                yield _Problem(code, each.error)
            elif each.node != pod.node and each.attached and is_exclusive:
                evidence = f"pod {pod.name} is on node {pod.node}, but the volume is attached to node {each.node}"
                if each.node in self._failed_nodes:
                    yield _Problem("node_not_ready", evidence, f"node/{each.node}")
                yield _Problem("attached_elsewhere", evidence)
        if is_mount_failing:
            # A shared volume has no attachments, so only the message tells that another node has it.
            if IN_USE_ON_NODE in mount_error and f"{IN_USE_ON_NODE} {pod.node}," not in mount_error:
                yield _Problem("attached_elsewhere", mount_error)
            yield _Problem("mount_failed", mount_error)

    def _check_databases(self, claim: Claim, pods: list[Pod]) -> _Problems:
        """Yield a database that a node was recently refused, unless the claim's pods are no longer on several nodes."""
        event = self._events.get((claim.namespace, claim.name, "CurveDatabaseInUse"))
        is_recent = event is not None and self._state.time - event.time < _DATABASE_EVENT_SECONDS
        if event and is_recent and len({pod.node for pod in pods if pod.node}) > 1:
            yield _Problem("database_in_use", event.message)
