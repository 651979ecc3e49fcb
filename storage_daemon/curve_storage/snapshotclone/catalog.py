"""List and look up backups, combining the indexes in the store with the tasks that are changing them."""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import asdict

from curve_storage.aio.pacing import cooperatively
from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.errors import Corruption, InvalidArgument, NewerVersion, NotFound
from curve_storage.proto import backups_pb2 as pb
from curve_storage.snapshotclone import format
from curve_storage.snapshotclone.context import TermContext
from curve_storage.snapshotclone.repository import within
from curve_storage.snapshotclone.runner import TaskRunner
from curve_storage.snapshotclone.tasks import Task, TaskError

_TIMEOUT_SECONDS = 20.0
"""How long a lookup waits for the store. It is shorter than the clients' deadline, so that they learn the cause."""
_PARALLEL_READS = 32


def error_message(error: TaskError | None) -> pb.Error | None:
    return pb.Error(**asdict(error)) if error else None


def task_state(task: Task) -> pb.State.ValueType:
    if not task.ended:
        return pb.STATE_RUNNING
    return pb.STATE_FAILED if task.error else pb.STATE_DONE


class Catalog:
    """The backups as clients see them. Methods raise Unavailable if they need the store and cannot read it."""

    def __init__(self, context: TermContext, runner: TaskRunner) -> None:
        self._context = context
        self._runner = runner

    async def list_backups(self, matches: Callable[[str], bool] = lambda backup_id: True) -> list[pb.Backup]:
        """Return the backups whose ID `matches`, in order of ID."""
        # A task that finishes during the listing must not be missed both there and among the tasks.
        before, where = self._list_changing(), self._context.repository.where
        stored = await within(_TIMEOUT_SECONDS, self._read_stored(matches), where)
        for task_id in filter(matches, (before | self._list_changing()) & self._context.table.tasks.keys()):
            task = self._runner.get(task_id)
            stored[task_id] = self.describe(task)
            if task.kind == "delete" and task.ended:
                del stored[task_id]
        return [stored[key] for key in sorted(stored)]

    async def find(self, reference: str) -> pb.Backup:
        """Return the backup with an ID or a name of the form /volume@name or filesystem/directory@name."""
        path, _, name = reference.rpartition("@")
        if format.is_id(reference):
            # An unfinished backup can be inspected and cancelled even while the store is unreachable.
            if reference in self._list_changing() and not (task := self._runner.get(reference)).ended:
                return self.describe(task)
            found = await self.list_backups(lambda backup_id: backup_id == reference)
        elif "/" in path:
            found = [each for each in await self.list_backups() if (each.volume_path, each.name) == (path, name)]
            found = [each for each in found if each.state in (pb.STATE_RUNNING, pb.STATE_DONE)] or found[:1]
        else:
            raise InvalidArgument(
                f"{reference[:80]!r} does not name a backup",
                todo="Give its ID, /VOLUME@NAME or FILESYSTEM/DIRECTORY@NAME",
            )
        if not found:
            raise NotFound("there is no such backup", where=reference[:300], todo="List them: curve backup list")
        if len(found) > 1:
            raise InvalidArgument(
                "several volumes have had this path and a backup with this name",
                where=reference,
                todo=f"Give the ID instead: {', '.join(each.id for each in found[:5])}",
            )
        return found[0]

    def describe(self, task: Task) -> pb.Backup:
        """Return the backup that a task creates or deletes."""
        return pb.Backup(
            **asdict(task.source),
            state=pb.STATE_DELETING if task.kind == "delete" else task_state(task),
            percent=task.percent,
            error=error_message(self._runner.get_error(task)),
        )

    def _list_changing(self) -> set[str]:
        """Return the IDs of the backups whose state is decided by their task and not by the store."""
        return {
            task.id
            for task in self._context.table.tasks.values()
            if task.kind == "delete" or (task.kind == "backup" and task_state(task) != pb.STATE_DONE)
        }

    async def _read_stored(self, matches: Callable[[str], bool]) -> dict[str, pb.Backup]:
        repository = self._context.repository
        deleting = await repository.list_deleting()
        ids = await repository.list_ids() - self._list_changing()
        unread = iter([key async for key in cooperatively(ids) if matches(key)])
        found: dict[str, pb.Backup] = {}

        async def read() -> None:
            # Reading a cached header does not let other tasks run.
            async for key in cooperatively(unread):
                try:
                    state = pb.STATE_DELETING if key in deleting else pb.STATE_DONE
                    found[key] = pb.Backup(**asdict(await repository.read_header(key)), state=state, percent=100)
                except NotFound:
                    continue
                except (Corruption, NewerVersion) as error:
                    found[key] = pb.Backup(id=key, state=pb.STATE_FAILED, error=error_message(TaskError.of(error)))

        await gather_or_cancel(read() for _ in range(_PARALLEL_READS))
        return found
