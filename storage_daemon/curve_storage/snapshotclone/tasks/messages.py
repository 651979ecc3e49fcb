"""Convert tasks and the descriptions of backups to the messages of backups.proto."""

from typing import Any

from msgspec.structs import asdict

from curve_storage.errors import CurveError
from curve_storage.proto import backups_pb2 as pb
from curve_storage.snapshotclone.state.tasks import Task, TaskError
from curve_storage.snapshotclone.state.verifications import Verification
from curve_storage.snapshotclone.store import format
from curve_storage.snapshotclone.store.format import BackupHeader


def error_message(error: TaskError | None) -> pb.Error | None:
    return pb.Error(**asdict(error)) if error else None


def task_state(task: Task) -> pb.State.ValueType:
    if not task.ended:
        return pb.STATE_RUNNING
    return pb.STATE_FAILED if task.error else pb.STATE_DONE


def backup_state(task: Task) -> pb.State.ValueType:
    """Return the state of the backup that a task creates or deletes."""
    if task.kind == "delete":
        # A deletion that has failed leaves the backup complete.
        return pb.STATE_DONE if task.error else pb.STATE_DELETING
    return task_state(task)


def message_fields(header: BackupHeader) -> dict[str, Any]:
    """Return the fields of a `Backup` message that come from the backup's description."""
    return asdict(header) | {"properties": header.properties.to_parameters()}


def describe_stored(backup_id: str, stored: BackupHeader | CurveError) -> pb.Backup:
    """Return the message for a complete backup, given its description or the reason why that is unreadable."""
    if isinstance(stored, CurveError):
        return pb.Backup(id=backup_id, state=pb.STATE_FAILED, error=error_message(TaskError.of(stored)))
    return pb.Backup(**message_fields(stored), state=pb.STATE_DONE, percent=100)


def abridge(backup: pb.Backup, verification: Verification | None) -> pb.LatestBackup:
    """Return the summary of a backup, with the result of the last check of its data if there has been one."""
    fields = ("id", "name", "state", "volume_path", "created_ms", "percent", "error", "stored_bytes", "lost_ranges")
    latest = pb.LatestBackup(backup=pb.Backup(**{name: getattr(backup, name) for name in fields}))
    # All backups of one volume belong to the same series.
    latest.series = format.series_of(backup.id)
    if verification:
        latest.verified_ms = verification.time_ms
        latest.damaged = verification.is_damaged
    latest.damaged |= bool(backup.lost_ranges)
    return latest
