"""Telling a resource how it stands: conditions, events on what has changed, and the writing of both."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, TypeVar

from curve_operator import names
from curve_operator.api.cluster_status import ClusterStatus, Condition
from curve_operator.api.filesystem import FilesystemStatus
from curve_operator.kube.client import Kube
from curve_operator.model.actions import Finding
from curve_operator.status import kstatus
from curve_storage.errors import Aborted, CurveError, NotFound
from curve_storage.telemetry import logs

log = logs.get("curve_operator.status.publisher")

S = TypeVar("S", ClusterStatus, FilesystemStatus)

REPORTS = {"DisksRemoved", "MetaserversRemoved", "DisksRefused", "DeletionBlocked"}
"""Conditions that report trouble when True; the others do when False."""

TOLD_AT_ONCE = {
    "Accepted",
    "BackedUp",
    "CredentialsRead",
    "DataRemoved",
    "DeletionBlocked",
    "DisksRefused",
    "Reconciled",
}
"""Trouble worth an event when first seen; of the others only a change is, or every new cluster would warn."""


@dataclass(frozen=True)
class EventText:
    type: str  # Normal or Warning
    reason: str
    message: str


def unreadable(model: type[S], resource: Mapping[str, Any], error: str, now: datetime) -> S:
    """For a resource that does not fit the model: everything else of its status stays as it was."""
    before = model.model_validate(resource.get("status") or {})
    generation = int(resource["metadata"].get("generation") or 0)
    finding = Finding("Accepted", False, "BadSpec", error)
    present = [item.model_dump(by_alias=True) for item in before.conditions]
    return before.model_copy(
        update={
            "observed_generation": generation,
            "phase": "Failed",
            "message": error,
            "conditions": conditions([finding], present, generation, now, keep=True),
        }
    )


def interrupted(model: type[S], resource: Mapping[str, Any], error: Exception, now: datetime) -> S:
    """For a round that an error ended: the next good one clears the condition, everything else stays as it was."""
    before = model.model_validate(resource.get("status") or {})
    generation = int(resource["metadata"].get("generation") or 0)
    if isinstance(error, CurveError):
        reason, text = "LookFailed", str(error)
    else:
        reason = "InternalError"
        text = (
            f"the operator failed with {type(error).__name__}: {error}. It tries again; if this began with a change of "
            "spec, take that back, and report it with the operator's log"
        )
    present = [item.model_dump(by_alias=True) for item in before.conditions]
    finding = Finding("Reconciled", False, reason, text)
    return before.model_copy(
        update={"message": text, "conditions": conditions([finding], present, generation, now, keep=True)}
    )


def conditions(
    findings: Sequence[Finding],
    before: Sequence[Mapping[str, Any]],
    generation: int,
    now: datetime,
    *,
    keep: bool = False,
) -> list[Condition]:
    """One of each type, the last finding wins; the time moves only when the status does. keep: others stay."""
    old = {str(item["type"]): item for item in before}
    stamp = now.strftime("%Y-%m-%dT%H:%M:%SZ")
    result: dict[str, Condition] = {}
    if keep:
        for name, item in old.items():
            result[name] = Condition.model_validate(item)
    for finding in findings:
        status = {True: "True", False: "False", None: "Unknown"}[finding.ok]
        same = old.get(finding.type, {}).get("status") == status
        result[finding.type] = Condition.model_validate(
            {
                "type": finding.type,
                "status": status,
                "reason": finding.reason,
                "message": finding.message[:4096],
                "lastTransitionTime": old[finding.type]["lastTransitionTime"] if same else stamp,
                "observedGeneration": generation,
            }
        )
    return [result[name] for name in sorted(result)]


def with_standing(
    resource: Mapping[str, Any], status: ClusterStatus | FilesystemStatus, now: datetime
) -> ClusterStatus | FilesystemStatus:
    """The status with the two conditions that sum up all others."""
    before = resource.get("status") or {}
    generation = int(resource["metadata"].get("generation") or 0)
    summary = conditions(kstatus.standing(before, status), before.get("conditions") or [], generation, now)
    others = [item for item in status.conditions if item.type not in kstatus.TYPES]
    return status.model_copy(update={"conditions": sorted([*others, *summary], key=lambda item: item.type)})


def changed(before: Mapping[str, Any], after: Mapping[str, Any]) -> bool:
    """Worth a write? Everything counts: times of conditions move only with their status."""
    return {key: value for key, value in before.items() if key in after} != dict(after)


def transitions(before: Mapping[str, Any], after: ClusterStatus | FilesystemStatus) -> list[EventText]:
    """Events for what an administrator would want to have been told; none for mere progress of counters."""
    found = []
    if before.get("phase") != after.phase:
        kind = "Warning" if after.phase in ("Failed", "Unavailable") else "Normal"
        found.append(EventText(kind, f"Phase{after.phase}", after.message or f"the cluster is {after.phase}"))
    if isinstance(after, ClusterStatus) and before.get("health", "Unknown") != after.health:
        bad = after.health in ("Degraded", "Unavailable")
        text = "; ".join(after.reasons[:3]) if bad else after.message
        found.append(EventText("Warning" if bad else "Normal", f"Health{after.health}", text or after.message))
    old = {item["type"]: item for item in before.get("conditions") or []}
    for condition in after.conditions:
        if condition.type in ("Ready", "Progressing", *kstatus.TYPES):
            continue
        was = old.get(condition.type, {}).get("status")
        good = (condition.status == "True") != (condition.type in REPORTS)
        if was == condition.status or (was is None and (good or condition.type not in TOLD_AT_ONCE)):
            continue
        found.append(
            EventText("Normal" if good else "Warning", f"{condition.type}{condition.reason}"[:128], condition.message)
        )
    return found


@dataclass(frozen=True)
class Teller:
    """Writes to resources of one kind. wall: seconds since 1970."""

    kube: Kube
    kind: str
    identity: str
    leading: Callable[[], bool]
    wall: Callable[[], float]

    async def guarded(
        self, model: type[S], resource: dict[str, Any], round_: Callable[[datetime], Awaitable[float]]
    ) -> float:
        """What the round returns. Raises what kept it from its end, after telling the resource."""
        now = datetime.fromtimestamp(self.wall(), UTC)
        try:
            return await round_(now)
        except Exception as error:
            # what passes by itself is no news; everything else nobody would learn from a blank status
            if self.leading() and not (isinstance(error, CurveError) and error.retryable):
                try:
                    await self.tell(resource, interrupted(model, resource, error, now))
                except Exception as second:  # the first one is the one to raise
                    log.warning("status not written", resource=resource["metadata"]["name"], error=str(second))
            raise

    async def tell(self, resource: dict[str, Any], status: ClusterStatus | FilesystemStatus) -> None:
        before = resource.get("status") or {}
        status = with_standing(resource, status, datetime.fromtimestamp(self.wall(), UTC))
        after = status.model_dump(mode="json", by_alias=True)
        if not changed(before, after):
            return
        metadata = resource["metadata"]
        try:
            await self.kube.patch(
                names.API, self.kind, metadata["name"], metadata["namespace"], {"status": after}, subresource="status"
            )
        except Aborted:
            return  # changed meanwhile: the next round looks anew
        except NotFound:
            pass  # just deleted: what went wrong with that is still worth an event
        for event in transitions(before, status):
            log.info("event", resource=f"{metadata['namespace']}/{metadata['name']}", reason=event.reason)
            await self.event(resource, event)

    async def event(self, resource: dict[str, Any], event: EventText) -> None:
        """One that cannot be written is only logged."""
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
            log.warning("event not written", error=str(error))
