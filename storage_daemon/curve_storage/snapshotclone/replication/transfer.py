"""What the sender and the receiver of a recovery point have in common."""

from collections.abc import Callable

from curve_storage.snapshotclone.replication.bucket import Bucket
from curve_storage.snapshotclone.replication.volumes import LocalVolumes
from curve_storage.snapshotclone.steps.slots import TransferState


class Transfer:
    """One attempt to upload a recovery point for the other site, or to download and apply one.

    It calls `on_progress` after each object that it has uploaded or downloaded.

    Args:
        local: The replication's record, volumes and snapshots at this site.
        bucket: The objects through which the two sites exchange recovery points.
        state: What the service's limit on concurrent transfers knows about this one.

    Attributes:
        done_bytes: The changed data that it has handled, before compression.
        full_keys: The user's names for the volumes that it copies in full.
    """

    def __init__(
        self, local: LocalVolumes, bucket: Bucket, state: TransferState, on_progress: Callable[[], None]
    ) -> None:
        self._local = local
        self._bucket = bucket
        self._state = state
        self._on_progress = on_progress
        self.done_bytes = 0
        self.full_keys: list[str] = []
