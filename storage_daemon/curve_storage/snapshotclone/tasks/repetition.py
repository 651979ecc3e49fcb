"""Decide whether a request to create a volume or quota directory is new, repeats an earlier one, or conflicts with it.

Each request becomes a *task*, whose record remains for a while after it has ended. `Task.volume_id` identifies the
volume or directory that the task has created, and is 0 until that exists. This module performs no I/O.

An *instant* restore makes its volume usable before it has copied the data. A *partial* one writes zeros for lost data.
"""

from collections.abc import Sequence

from curve_storage.errors import (
    AlreadyExists,
)
from curve_storage.snapshotclone.state.tasks import Task


def find_repeated(task: Task, earlier: Sequence[Task], *, id_at_path: int) -> Task | None:
    """Return the earlier task that a new task repeats, or None if the new one may start.

    Args:
        task: The new task.
        earlier: The tasks with the same target path that have not failed.
        id_at_path: The ID of the volume or directory that is at that path now, or 0.

    Raises:
        AlreadyExists: The path is taken, or another task is about to take it.
    """
    # `replaces` is the ID of the volume that the request wants to displace. It is 0 if the request needs a free path.
    is_path_as_expected = id_at_path == task.target.replaces
    # These are the tasks that are creating something at the path, or that have created what is in the way there.
    owners = [
        each
        for each in earlier
        if not _has_moved_away(each, id_at_path)
        and (not each.ended or (not is_path_as_expected and each.volume_id == id_at_path))
    ]
    for owner in owners:
        if _request_of(owner) == _request_of(task):
            return owner
    if owners or not is_path_as_expected:
        kind = "file or directory" if task.source.filesystem else "volume"
        raise AlreadyExists(
            f"a {kind} exists or is being created at this path", where=task.target.path, todo="Choose another path"
        )
    return None


def _has_moved_away(task: Task, id_at_path: int) -> bool:
    """Return whether the volume of an instant restore, which is usable while its task runs, was renamed or deleted."""
    return task.instant and task.volume_id not in (0, id_at_path)


def _request_of(task: Task) -> tuple[object, ...]:
    """Return what must be equal for a request to count as a repetition."""
    source = task.source
    target = task.target
    # A snapshot that the task has taken itself was not part of the request, so its number does not count.
    sn = 0 if task.temporary_snapshot else source.sn
    settings = target.size, target.max_files, target.pool, target.owner, task.encrypts_target
    return task.kind, source.id, source.volume_id, sn, settings, task.user, task.partial, task.instant
