"""Write a resource's status and conditions, and emit Kubernetes events for changes."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

from curve_kube.client import KubeClient
from curve_kube.objects.core import Event
from curve_kube.objects.custom import CustomResource
from curve_kube.objects.meta import KubeObject
from curve_operator import names
from curve_operator.api.cluster_status import ClusterStatus, Condition, ConditionStatus
from curve_operator.api.filesystem import FilesystemStatus
from curve_operator.api.stored_status import read_status
from curve_operator.model.actions import ConditionUpdate
from curve_operator.status import kstatus
from curve_operator.status.events import EventText, transitions
from curve_storage.errors import Aborted, CurveError, NotFound
from curve_storage.telemetry import logs

log = logs.get("curve_operator.status.publisher")


_CONDITION_STATUS: dict[bool | None, ConditionStatus] = {True: "True", False: "False", None: "Unknown"}


def rejected_status[S: (ClusterStatus, FilesystemStatus)](
    model: type[S], resource: CustomResource, error: str, now: datetime
) -> S:
    """Return the previous status, marked as Failed because the spec was rejected."""
    before = read_status(model, resource.status)
    generation = resource.metadata.generation
    update = ConditionUpdate("Accepted", False, "BadSpec", error)
    return before.model_copy(
        update={
            "observed_generation": generation,
            "phase": "Failed",
            "message": error,
            "conditions": merge_conditions([update], before.conditions, generation, now, keep=True),
        }
    )


def error_status[S: (ClusterStatus, FilesystemStatus)](
    model: type[S], resource: CustomResource, error: Exception, now: datetime
) -> S:
    """Return the previous status with the error that aborted a reconcile. The next successful one clears it."""
    before = read_status(model, resource.status)
    generation = resource.metadata.generation
    if isinstance(error, CurveError):
        # The operator could not observe the state, for example because the API server refused a request.
        reason = "LookFailed"
        text = str(error)
    else:
        reason = "InternalError"
        text = (
            f"the operator failed with {type(error).__name__}: {error}. It will retry. If this began with a change "
            "to spec, revert the change, and report the problem with the operator's log"
        )
    update = ConditionUpdate("Reconciled", False, reason, text)
    return before.model_copy(
        update={
            "message": text,
            "conditions": merge_conditions([update], before.conditions, generation, now, keep=True),
        }
    )


def merge_conditions(
    updates: Sequence[ConditionUpdate],
    before: Sequence[Condition],
    generation: int,
    now: datetime,
    *,
    keep: bool = False,
) -> list[Condition]:
    """Return the new conditions, sorted by type.

    The last update of each type wins, and `lastTransitionTime` changes only with the status. If `keep` is set, previous
    conditions without an update are retained.
    """
    old = {item.type: item for item in before}
    stamp = now.strftime("%Y-%m-%dT%H:%M:%SZ")
    result = dict(old) if keep else {}
    for update in updates:
        status = _CONDITION_STATUS[update.ok]
        previous = old.get(update.type)
        result[update.type] = Condition(
            type=update.type,
            status=status,
            reason=update.reason,
            message=update.message[:4096],
            last_transition_time=previous.last_transition_time if previous and previous.status == status else stamp,
            observed_generation=generation,
        )
    return [result[name] for name in sorted(result)]


def with_kstatus(
    resource: CustomResource, status: ClusterStatus | FilesystemStatus, now: datetime
) -> ClusterStatus | FilesystemStatus:
    """Return the status with the `Reconciling` and `Stalled` conditions added."""
    before = _stored_status(resource, status)
    generation = resource.metadata.generation
    summary = merge_conditions(kstatus.kstatus_conditions(before, status), before.conditions, generation, now)
    others = [item for item in status.conditions if item.type not in kstatus.TYPES]
    return status.model_copy(update={"conditions": sorted([*others, *summary], key=lambda item: item.type)})


def _stored_status(resource: CustomResource, new: ClusterStatus | FilesystemStatus) -> ClusterStatus | FilesystemStatus:
    """Return the status that `new` replaces."""
    return read_status(type(new), resource.status)


def has_changed(before: Mapping[str, Any], after: Mapping[str, Any]) -> bool:
    """Return whether the status needs to be written. Condition timestamps are stable, so every difference counts.

    Stored fields that this version of the operator does not write are ignored.
    """
    return {key: value for key, value in before.items() if key in after} != dict(after)


@dataclass(frozen=True)
class StatusPublisher:
    """A writer of statuses and events. `wall` returns the Unix time in seconds."""

    kube: KubeClient
    identity: str
    is_leader: Callable[[], bool]
    wall: Callable[[], float]

    async def run_reporting_errors[S: (ClusterStatus, FilesystemStatus)](
        self, model: type[S], resource: CustomResource, reconcile: Callable[[datetime], Awaitable[float]]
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
                        resource=resource.name,
                        error=str(second),
                    )
            raise

    async def publish(self, resource: CustomResource, status: ClusterStatus | FilesystemStatus) -> None:
        """Write the status if it has changed, and emit events for the changes."""
        status = with_kstatus(resource, status, datetime.fromtimestamp(self.wall(), UTC))
        after = status.model_dump(mode="json", by_alias=True)
        if not has_changed(resource.status, after):
            return
        try:
            await self.kube.patch(
                type(resource), resource.name, resource.namespace, {"status": after}, subresource="status"
            )
        except Aborted:
            # The resource has changed in the meantime. The next reconcile will write the status.
            return
        except NotFound:
            # The resource has just been deleted. Problems with its deletion still deserve an event.
            pass
        before = _stored_status(resource, status) if resource.status else None
        for event in transitions(before, status):
            log.info(
                "emitting a Kubernetes event",
                resource=f"{resource.namespace}/{resource.name}",
                reason=event.reason,
            )
            await self.emit_event(resource, event)

    async def emit_event(self, subject: KubeObject, event: EventText) -> None:
        """Create an event about an object. A failure is only logged."""
        stamp = datetime.fromtimestamp(self.wall(), UTC)
        body = {
            "apiVersion": "v1",
            "kind": "Event",
            "metadata": {
                "name": f"{subject.name}.{int(stamp.timestamp() * 1e6):x}.{names.short_hash(event.reason)}",
                "namespace": subject.namespace,
            },
            "involvedObject": {
                "apiVersion": subject.resource.api_version,
                "kind": subject.resource.kind,
                "name": subject.name,
                "namespace": subject.namespace,
                "uid": subject.uid,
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
            await self.kube.create(Event, body)
        except CurveError as error:
            log.warning("failed to create a Kubernetes event", error=str(error))
