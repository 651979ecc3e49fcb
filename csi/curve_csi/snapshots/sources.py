"""The steps that both drivers take to create a volume from a snapshot, a backup or another volume."""

from collections.abc import Iterator
from contextlib import contextmanager

from curve_csi.proto import csi_pb2 as csi
from curve_csi.server.status_codes import SourceNotFound
from curve_csi.snapshots.jobs import Report
from curve_csi.spec.validation import require
from curve_storage.client.backups import BackupClient, to_exception
from curve_storage.errors import FailedPrecondition, NotFound, OutOfRange, PoolFull
from curve_storage.proto import backups_pb2 as pb
from curve_storage.units import format_size


def id_of(content: csi.VolumeContentSource) -> str:
    """Return the CSI ID of the source snapshot or volume. Raises InvalidArgument if it is empty."""
    return require(content.snapshot.snapshot_id or content.volume.volume_id, "volume_content_source")


@contextmanager
def reading_source() -> Iterator[None]:
    """Turn NotFound into SourceNotFound, which tells the provisioner that no volume was created."""
    try:
        yield
    except NotFound as error:
        raise SourceNotFound(
            f"cannot find the source of the new volume: {error.what}", where=error.where, todo=error.todo
        ) from error


def check_fits(source_id: str, size: int, limit: int) -> None:
    """Raise OutOfRange if a source of `size` bytes exceeds the limit of the new volume, where 0 means none."""
    if 0 < limit < size:
        raise OutOfRange(
            f"the source has {format_size(size)}, which exceeds the limit of the new volume",
            where=source_id,
            todo="Request at least the size of the source",
        )


async def follow_copy(client: BackupClient, task_id: str, report: Report) -> None:
    """Wait for a restore or copy by the snapshotclone service. A failure raises FailedPrecondition or PoolFull."""

    def report_task(task: pb.Task) -> None:
        waiting = f", and the copy is waiting: {to_exception(task.error)}" if task.error.what else ""
        report(f"{format_size(task.done_bytes)} of {format_size(task.total_bytes)} have been copied{waiting}")

    task = await client.wait(task_id, report_task, check=False)
    if task.state == pb.STATE_FAILED:
        error = to_exception(task.error)
        if isinstance(error, PoolFull):
            raise error
        # A failed task leaves no volume, which this status code tells the provisioner.
        raise FailedPrecondition(f"cannot copy {task.source}: {error.what}", where=error.where, todo=error.todo)
