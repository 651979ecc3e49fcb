"""The state that the operator keeps on the VolumeSnapshotContents of scheduled snapshots.

A snapshot consists of two objects: the VolumeSnapshot in a tenant's namespace, and the cluster-wide
VolumeSnapshotContent (the *content*), which stands for the data. A snapshot is *abandoned* if no schedule manages it
any more. The state for its expiry is on the content, which outlives the namespace and which tenants cannot change.
"""

import re
from dataclasses import dataclass

from curve_kube.objects.snapshots import VolumeSnapshotContent
from curve_operator import names

ANNOTATION_KEEP = f"{names.GROUP}/keep-deleted-days"
"""How long an abandoned snapshot is kept. This copy of the schedule's `keepDeletedDays` outlasts the schedule.

    "" (no annotation)        DEFAULT_KEEP_DELETED_DAYS
    a number                  that many days
    FOREVER, or other text    no expiry
"""
ANNOTATION_ABANDONED = f"{names.GROUP}/abandoned-days"
"""DAYS/TIME: the snapshot had been abandoned for DAYS at TIME. Days are counted one by one, because clocks can jump."""
ANNOTATION_NEVER_EXPIRE = f"{names.GROUP}/never-expire"
"""Set by an administrator, with any value, to keep a backup. The operator never writes it."""
LABEL_EXPIRED = f"{names.GROUP}/expired"
"""A schedule has deleted the VolumeSnapshot, which was "ready" or had "failed", so `keepDeletedDays` does not apply.

This is not an annotation, because the snapshot controller replaces those with a cached copy during the deletion.
"""
FOREVER = "forever"
_SCHEDULED_NAME = re.compile(r"(.+)-[0-9]{8}-[0-9]{4}-[0-9a-f]{10}")
"""The name of a scheduled VolumeSnapshot: a prefix that identifies its series, the date, the time and a hash."""


@dataclass(frozen=True, slots=True)
class Content:
    """A VolumeSnapshotContent, with the `namespace`, name and `uid` of its VolumeSnapshot.

    Attributes:
        series: Equal for the snapshots that one schedule has taken of one PVC.
        volume_handle: The CSI ID of the volume. `snapshot_handle` is that of the snapshot.
        keep: The value of ANNOTATION_KEEP, or "".
        abandoned: The value of ANNOTATION_ABANDONED, or "".
        state_at_expiry: The value of LABEL_EXPIRED, or "".
    """

    name: str
    namespace: str
    snapshot: str
    uid: str
    series: str
    class_name: str
    volume_handle: str
    snapshot_handle: str
    keep: str
    abandoned: str
    state_at_expiry: str
    created: str
    ready: bool


def parse_content(item: VolumeSnapshotContent) -> Content | None:
    """Summarize a VolumeSnapshotContent, or return None if it is being deleted, is exempt, or is not a schedule's."""
    snapshot = item.spec.volume_snapshot_ref
    annotations = item.metadata.annotations
    match = _SCHEDULED_NAME.fullmatch(snapshot.name)
    # One that an administrator or Velero has created for an existing snapshot has no volume handle.
    if not match or not item.spec.source.volume_handle or not snapshot.uid:
        return None
    if item.is_deleting or ANNOTATION_NEVER_EXPIRE in annotations:
        return None
    return Content(
        name=item.name,
        namespace=snapshot.namespace,
        snapshot=snapshot.name,
        uid=snapshot.uid,
        series=f"{snapshot.namespace}/{match[1]}",
        class_name=item.spec.volume_snapshot_class_name,
        volume_handle=item.spec.source.volume_handle,
        snapshot_handle=item.status.snapshot_handle,
        keep=annotations.get(ANNOTATION_KEEP, ""),
        abandoned=annotations.get(ANNOTATION_ABANDONED, ""),
        state_at_expiry=item.metadata.labels.get(LABEL_EXPIRED, ""),
        created=item.metadata.creation_timestamp,
        ready=item.status.ready_to_use,
    )
