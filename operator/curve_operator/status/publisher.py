"""Write a resource's status and conditions, and emit Kubernetes events for changes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, TypeVar

from curve_operator import names
from curve_operator.api.cluster_status import ClusterStatus, Condition
from curve_operator.api.filesystem import FilesystemStatus
from curve_operator.kube.client import KubeClient
from curve_operator.model.actions import ConditionUpdate
from curve_operator.status import kstatus
from curve_operator.status.events import EventText, transitions
from curve_storage.errors import Aborted, CurveError, NotFound
from curve_storage.telemetry import logs

log = logs.get("curve_operator.status.publisher")

S = TypeVar("S", ClusterStatus, FilesystemStatus)

NEGATIVE_CONDITIONS = {"DisksRemoved", "MetaserversRemoved", "DisksRefused", "DeletionBlocked"}
"""The conditions that indicate a problem when True. All others indicate one when False."""


def rejected_status(model: type[S], resource: Mapping[str, Any], error: str, now: datetime) -> S:
    """Return the previous status, marked as Failed because the spec was rejected."""
    before = model.model_validate(resource.get("status") or {})
    generation = int(resource["metadata"].get("generation") or 0)
    update = ConditionUpdate("Accepted", False, "BadSpec", error)
    present = [item.model_dump(by_alias=True) for item in before.conditions]
    return before.model_copy(
        update={
            "observed_generation": generation,
            "phase": "Failed",
            "message": error,
            "conditions": merge_conditions([update], present, generation, now, keep=True),
        }
    )


def error_status(model: type[S], resource: Mapping[str, Any], error: Exception, now: datetime) -> S:
    """Return the previous status with the error that aborted a reconcile. The next successful one clears it."""
    before = model.model_validate(resource.get("status") or {})
    generation = int(resource["metadata"].get("generation") or 0)
    if isinstance(error, CurveError):
        reason = "LookFailed"
        text = str(error)
    else:
        reason = "InternalError"
        text = (
            f"the operator failed with {type(error).__name__}: {error}. It will retry. If this began with a change "
            "to spec, revert the change, and report the problem with the operator's log"
        )
    present = [item.model_dump(by_alias=True) for item in before.conditions]
    update = ConditionUpdate("Reconciled", False, reason, text)
    return before.model_copy(
        update={"message": text, "conditions": merge_conditions([update], present, generation, now, keep=True)}
    )


def merge_conditions(
    updates: Sequence[ConditionUpdate],
    before: Sequence[Mapping[str, Any]],
    generation: int,
    now: datetime,
    *,
    keep: bool = False,
) -> list[Condition]:
    """Return the new conditions, sorted by type.

    The last update of each type wins, and `lastTransitionTime` changes only with the status. If `keep` is set, previous
    conditions without an update are retained.
    """
    old = {str(item["type"]): item for item in before}
    stamp = now.strftime("%Y-%m-%dT%H:%M:%SZ")
    result: dict[str, Condition] = {}
    if keep:
        for name, item in old.items():
            result[name] = Condition.model_validate(item)
    for update in updates:
        status = {True: "True", False: "False", None: "Unknown"}[update.ok]
        same = old.get(update.type, {}).get("status") == status
        result[update.type] = Condition.model_validate(
            {
                "type": update.type,
                "status": status,
                "reason": update.reason,
                "message": update.message[:4096],
                "lastTransitionTime": old[update.type]["lastTransitionTime"] if same else stamp,
                "observedGeneration": generation,
            }
        )
    return [result[name] for name in sorted(result)]


def with_kstatus(
    resource: Mapping[str, Any], status: ClusterStatus | FilesystemStatus, now: datetime
) -> ClusterStatus | FilesystemStatus:
    """Return the status with the `Reconciling` and `Stalled` conditions added."""
    before = resource.get("status") or {}
    generation = int(resource["metadata"].get("generation") or 0)
    summary = merge_conditions(
        kstatus.kstatus_conditions(before, status), before.get("conditions") or [], generation, now
    )
    others = [item for item in status.conditions if item.type not in kstatus.TYPES]
    return status.model_copy(update={"conditions": sorted([*others, *summary], key=lambda item: item.type)})


def has_changed(before: Mapping[str, Any], after: Mapping[str, Any]) -> bool:
    """Return whether the status needs to be written. Condition timestamps are stable, so every difference counts."""
    return {key: value for key, value in before.items() if key in after} != dict(after)


@dataclass(frozen=True)
class StatusPublisher:
    """A writer of statuses and events for resources of one kind. `wall` returns the Unix time in seconds."""

    kube: KubeClient
    kind: str
    identity: str
    is_leader: Callable[[], bool]
    wall: Callable[[], float]

    async def run_reporting_errors(
        self, model: type[S], resource: dict[str, Any], reconcile: Callable[[datetime], Awaitable[float]]
    ) -> float:
        """Run a reconcile and return its result. If it fails, record the error in the status and re-raise it."""
        now = datetime.fromtimestamp(self.wall(), UTC)
        try:
            return await reconcile(now)
        except Exception as error:
            # Transient errors are not worth reporting. Any other error would be invisible without a status.
            if self.is_leader() and not (isinstance(error, CurveError) and error.retryable):
                try:
                    await self.publish(resource, error_status(model, resource, error, now))
                # Only log this error, so that the original one is raised.
                except Exception as second:
                    log.warning(
                        "failed to record a reconcile error in the status",
                        resource=resource["metadata"]["name"],
                        error=str(second),
                    )
            raise

    async def publish(self, resource: dict[str, Any], status: ClusterStatus | FilesystemStatus) -> None:
        """Write the status if it has changed, and emit events for the changes."""
        before = resource.get("status") or {}
        status = with_kstatus(resource, status, datetime.fromtimestamp(self.wall(), UTC))
        after = status.model_dump(mode="json", by_alias=True)
        if not has_changed(before, after):
            return
        metadata = resource["metadata"]
        try:
            await self.kube.patch(
                names.API, self.kind, metadata["name"], metadata["namespace"], {"status": after}, subresource="status"
            )
        except Aborted:
            # The resource has changed in the meantime. The next reconcile will write the status.
            return
        except NotFound:
            # The resource has just been deleted. Problems with its deletion still deserve an event.
            pass
        for event in transitions(before, status):
            log.info(
                "emitting a Kubernetes event",
                resource=f"{metadata['namespace']}/{metadata['name']}",
                reason=event.reason,
            )
            await self.emit_event(resource, event)

    async def emit_event(self, resource: dict[str, Any], event: EventText) -> None:
        """Create an event for the resource. A failure is only logged."""
        metadata = resource["metadata"]
        stamp = datetime.fromtimestamp(self.wall(), UTC)
        body = {
            "apiVersion": "v1",
            "kind": "Event",
            "metadata": {
                "name": f"{metadata['name']}.{int(stamp.timestamp() * 1e6):x}.{names.short_hash(event.reason)}",
                "namespace": metadata["namespace"],
            },
            "involvedObject": {
                "apiVersion": resource.get("apiVersion", names.API),
                "kind": self.kind,
                "name": metadata["name"],
                "namespace": metadata["namespace"],
                "uid": metadata["uid"],
            },
            "type": event.type,
            "reason": event.reason,
            "message": event.message[:1024],
            "source": {"component": names.FIELD_MANAGER},
            "reportingComponent": names.FIELD_MANAGER,
            "reportingInstance": self.identity,
            "firstTimestamp": stamp.strftime("%Y-%m-%dT%H:%M:%SZ"),
            "lastTimestamp": stamp.strftime("%Y-%m-%dT%H:%M:%SZ"),
            "count": 1,
        }
        try:
            await self.kube.create(body)
        except CurveError as error:
            log.warning("failed to create a Kubernetes event", error=str(error))
