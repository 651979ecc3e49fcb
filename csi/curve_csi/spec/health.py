"""Translate cluster and attachment status into the CSI messages VolumeCondition and VolumeHealth."""

from typing import NamedTuple

from curve_csi.proto import csi_pb2 as csi
from curve_storage.model.health_codes import NOT_EVALUATED
from curve_storage.model.pool_names import is_local_pool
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
_BLOCKING_CODES = ("local_volumes_unavailable", "data_lost", "files_lost")
"""The reasons that make the affected volumes inaccessible, although the cluster is available."""


class ClusterHealth:
    """Derives the conditions of volumes from the cluster's status.

    The problems of a local pool concern only its own volumes, and those of replicated pools concern no local volume.
    """

    def __init__(self, status: mds.StatusReply) -> None:
        local_pools = {each.id: each.name for each in status.pools if is_local_pool(each.name)}
        # Each problem (*reason*) is kept with the local pool that it concerns, or "", and the volumes that it lists.
        self._reasons = [(each, local_pools.get(each.pool_id, ""), set(each.volume_ids)) for each in status.reasons]

    def condition_of(self, volume: mds.Volume) -> Condition:
        """Return the health of a block volume. A cluster problem that lists specific volumes affects only those."""
        own_pool = volume.pool if is_local_pool(volume.pool) else ""
        relevant = []
        for reason, local_pool, volumes in self._reasons:
            is_affected = volume.id in volumes if volumes or reason.filesystems else local_pool == own_pool
            # With these codes, the MDS cannot tell the state of any volume, so they concern local volumes too.
            if is_affected or reason.code in NOT_EVALUATED:
                relevant.append(reason)
        return _summarize(relevant)

    def condition_of_filesystem(self, name: str) -> Condition:
        """Return the health of the shared volumes in a file system."""
        relevant = []
        for reason, local_pool, volumes in self._reasons:
            is_affected = name in reason.filesystems if volumes or reason.filesystems else not local_pool
            if is_affected:
                relevant.append(reason)
        return _summarize(relevant)


def _summarize(reasons: list[mds.Reason]) -> Condition:
    if not reasons:
        return HEALTHY
    blocks_io = any(each.critical or each.code in _BLOCKING_CODES for each in reasons)
    return Condition(True, "; ".join(each.message for each in reasons), csi.INACCESSIBLE if blocks_io else csi.DEGRADED)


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
