"""Translate cluster and attachment status into the CSI messages VolumeCondition and VolumeHealth."""

from __future__ import annotations

from typing import NamedTuple

from curve_csi.proto import csi_pb2 as csi
from curve_storage.proto import mds_pb2 as mds
from curve_storage.proto import volumehost_pb2 as host


class Condition(NamedTuple):
    """The health of a volume. `kind` is the CSI VolumeHealthErrorType that applies if it is abnormal."""

    abnormal: bool
    message: str
    kind: int = csi.DEGRADED

    def to_csi(self) -> csi.VolumeCondition:
        return csi.VolumeCondition(abnormal=self.abnormal, message=self.message)


HEALTHY = Condition(False, "The volume is healthy")


def volume_condition(status: mds.StatusReply) -> Condition:
    """Return the condition that the cluster's health implies for all volumes.

    A degraded cluster still serves I/O, but has lost redundancy.
    """
    reasons = "; ".join(reason.message for reason in status.reasons)
    if status.health == "healthy":
        return HEALTHY
    if status.health == "unavailable":
        return Condition(True, reasons or "Parts of the cluster cannot serve I/O", csi.INACCESSIBLE)
    return Condition(True, reasons or "Some replicas are missing", csi.DEGRADED)


def attachment_condition(attachment: host.Attachment | host.Mount) -> Condition:
    """Return the condition of a volume or mount from the volume host's status."""
    if attachment.health == host.HEALTH_HEALTHY:
        return HEALTHY
    if attachment.health == host.HEALTH_STALLED:
        return Condition(True, f"I/O is stalled: {attachment.message}", csi.DEGRADED)
    if attachment.health == host.HEALTH_FENCED:
        return Condition(True, attachment.message or "Another node has taken the volume", csi.INACCESSIBLE)
    if attachment.health == host.HEALTH_BROKEN:
        return Condition(True, attachment.message or "The file system is read-only or has shut down", csi.INACCESSIBLE)
    return Condition(True, attachment.message or "The volume's data process has failed", csi.INACCESSIBLE)


def volume_health(volume_id: str, condition: Condition) -> csi.VolumeHealth:
    """Convert a condition to the VolumeHealth message of CSI 1.13, in which a healthy volume has no entries."""
    health = csi.VolumeHealth(volume_id=volume_id)
    if condition.abnormal:
        kind = csi.VolumeHealthErrorType.Name(condition.kind)  # type: ignore[arg-type]
        reason = "".join(word.capitalize() for word in kind.split("_"))
        health.health_statuses.add(status=condition.kind, reason=reason, message=condition.message)
    return health
