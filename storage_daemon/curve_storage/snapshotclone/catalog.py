"""List and look up backups, combining the indexes in the store with the tasks that are changing them."""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import asdict

from curve_storage.aio.pacing import cooperatively
from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.errors import InvalidArgument, NotFound
from curve_storage.proto import backups_pb2 as pb
from curve_storage.snapshotclone import format
from curve_storage.snapshotclone.context import TermContext
from curve_storage.snapshotclone.repository import UNREADABLE, within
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

    async def list_backups(
        self, matches: Callable[[str], bool] = lambda backup_id: True, *, series: str = "", name: str = ""
    ) -> list[pb.Backup]:
        """Return the backups whose ID `matches`, in order of ID. `series` and `name` narrow the search further."""
        # A task that finishes during the listing must not be missed both there and among the tasks.
        before, repository = self._list_changing(), self._context.repository

        async def read() -> dict[str, pb.Backup]:
            ids = await repository.list_ids(series) - self._list_changing()
            return await self._read_stored([key async for key in cooperatively(ids) if matches(key)], name)

        stored = await within(_TIMEOUT_SECONDS, read(), repository.where)
        for task_id in filter(matches, (before | self._list_changing()) & self._context.table.tasks.keys()):
            task = self._runner.get(task_id)
            if series in ("", format.series_of(task_id)) and name in ("", task.source.name):
                stored[task_id] = self.describe(task)
                if stored[task_id].state == pb.STATE_DELETING and task.ended:
                    del stored[task_id]
        return [stored[key] for key in sorted(stored)]

    async def find(self, reference: str) -> pb.Backup:
        """Return the backup with an ID or a name of the form /volume@name or filesystem/directory@name."""
        path, _, name = reference.rpartition("@")
        if format.is_id(reference):
            # An unfinished backup can be inspected and cancelled even while the store is unreachable.
            if reference in self._list_changing() and not (task := self._runner.get(reference)).ended:
                return self.describe(task)
            found = await self.list_backups(
                lambda backup_id: backup_id == reference, series=format.series_of(reference)
            )
            if not found and reference not in self._list_changing():
                # The listing may be wrong or out of date.
                reading = self._read_stored([reference], "")
                found = list((await within(_TIMEOUT_SECONDS, reading, self._context.repository.where)).values())
        elif "/" in path:
            found = [
                each for each in await self.list_backups(name=name) if (each.volume_path, each.name) == (path, name)
            ]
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
        deletion_state = pb.STATE_DONE if task.error else pb.STATE_DELETING
        return pb.Backup(
            **asdict(task.source),
            state=deletion_state if task.kind == "delete" else task_state(task),
            percent=task.percent,
            error=error_message(self._runner.get_error(task)),
        )

    def _list_changing(self) -> set[str]:
        """Return the IDs of the backups whose state is decided by their task and not by the store."""
        return {
            task.id
            for task in self._context.table.tasks.values()
            if (task.kind == "delete" and not task.error)
            or (task.kind == "backup" and task_state(task) != pb.STATE_DONE)
        }

    async def _read_stored(self, ids: list[str], name: str) -> dict[str, pb.Backup]:
        repository, unread = self._context.repository, iter(ids)
        found: dict[str, pb.Backup] = {}

        async def read() -> None:
            # Reading a cached header does not let other tasks run.
            async for key in cooperatively(unread):
                try:
                    if name in ("", (header := await repository.read_header(key)).name):
                        found[key] = pb.Backup(**asdict(header), state=pb.STATE_DONE, percent=100)
                except NotFound:
                    continue
                except UNREADABLE as error:
                    if not name:
                        failure = error_message(TaskError.of(error))
                        found[key] = pb.Backup(id=key, state=pb.STATE_FAILED, error=failure)

        await gather_or_cancel(read() for _ in range(min(len(ids), _PARALLEL_READS)))
        return found
