"""List and look up backups, combining what the backup target (the *store*) has with the tasks that are running.

A backup's *description* (`BackupHeader`) is read from the store, and cached in `repository.known`. A backup is
*unreadable* if its description is corrupt, or is *refused* because it needs a missing key or a newer version. A
*series* is the set of backups of one volume.

A *task* is the record of a long operation. The task that creates or deletes a backup has the backup's ID. A backup is
*changing* while that task is running, has failed to create it, or has just deleted it. The task then determines the
backup's state, whatever the store lists.

A backup that has vanished from the store is listed as failed. This cluster knows its own such backups from its records
in etcd, and those of another cluster from the *reports* that the other one writes to the store (see `missing_backups`).
"""

import heapq
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress

from curve_storage.aio.pacing import cooperatively
from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.client.backups import name_tag
from curve_storage.errors import CurveError, InvalidArgument, NotFound
from curve_storage.proto import backups_pb2 as pb
from curve_storage.snapshotclone.maintenance.missing_backups import missing_error
from curve_storage.snapshotclone.state.tasks import Task, TaskError
from curve_storage.snapshotclone.state.verifications import Verification
from curve_storage.snapshotclone.steps.context import TermContext
from curve_storage.snapshotclone.store import format
from curve_storage.snapshotclone.store.format import BackupHeader
from curve_storage.snapshotclone.store.repository import UNREADABLE, within
from curve_storage.snapshotclone.tasks.latest import select_latest
from curve_storage.snapshotclone.tasks.messages import (
    abridge,
    backup_state,
    describe_stored,
    error_message,
    message_fields,
    task_state,
)
from curve_storage.snapshotclone.tasks.runner import TaskRunner

_TIMEOUT_SECONDS = 20.0
"""How long a lookup waits for the store. It is shorter than the clients' deadline, so that they learn the cause."""
_PARALLEL_READS = 32
BACKUPS_PER_PAGE = 2000

Stored = dict[str, BackupHeader | CurveError]
"""The description of some backups, or why it cannot be read, by their IDs."""
Filter = Callable[[BackupHeader], bool]
"""Selects backups. An unreadable one has nothing but its ID."""


class Catalog:
    """The backups as clients see them. Methods raise Unavailable if they need the store and cannot read it."""

    def __init__(self, context: TermContext, runner: TaskRunner) -> None:
        self._context = context
        self._runner = runner

    async def list_backups(self, *, series: str = "", name: str = "") -> list[pb.Backup]:
        """Return the backups in order of ID. `series` and `name` narrow the search."""
        backups, _ = await self.list_page(lambda header: True, series=series, name=name, limit=sys.maxsize)
        return backups

    async def list_page(
        self,
        wanted: Filter,
        *,
        after: str = "",
        series: str = "",
        name: str = "",
        limit: int = 0,
        with_reported: bool = False,
    ) -> tuple[list[pb.Backup], bool]:
        """Return one page of backups in order of ID, and whether more may follow.

        The page starts after the ID `after`, and has about `limit` backups, or BACKUPS_PER_PAGE by default.
        A backup's ID contains a short hash of its name, the *tag*, by which even an unreadable backup matches `name`.
        `with_reported` adds the backups that other clusters have reported as vanished, which costs another listing.
        """
        tag = name_tag(name)

        def matches(header: BackupHeader) -> bool:
            may_have_name = bool(tag and not header.name and format.with_tag([header.id], tag))
            return (may_have_name or name in ("", header.name)) and wanted(header)

        changing_before = self._list_changing()
        repository = self._context.repository
        limit = limit or BACKUPS_PER_PAGE

        async def read() -> Stored:
            # Changing backups are described from their tasks, so their descriptions need not be read.
            ids = await repository.list_ids(series, name) - self._list_changing()
            return await self._read_stored([key for key in ids if key > after], matches, limit)

        stored = await within(_TIMEOUT_SECONDS, read(), repository.where)
        # A full page ends at its last stored backup. Tasks with later IDs belong to the next page.
        last = max(stored) if len(stored) >= limit else None
        found = {key: describe_stored(key, each) async for key, each in cooperatively(stored.items())}

        def is_on_page(key: str) -> bool:
            return after < key and (last is None or key <= last) and series in ("", format.series_of(key))

        if with_reported:
            reported = await within(_TIMEOUT_SECONDS, repository.list_vanished(), repository.where)
            found |= await self._describe_reported(sorted(filter(is_on_page, reported)), matches)
        for header, _ in await self._list_missing():
            if is_on_page(header.id) and matches(header):
                found[header.id] = self._describe_missing(header)
        for task_id, task in self._get_overriding_tasks(changing_before).items():
            if is_on_page(task_id) and matches(task.source):
                found[task_id] = self.describe(task)
                # The store may still have listed a backup whose deletion has finished since.
                if found[task_id].state == pb.STATE_DELETING and task.ended:
                    del found[task_id]
        return [found[key] for key in sorted(found)], last is not None

    async def list_complete(self, wanted: Filter) -> list[BackupHeader]:
        """Return the complete backups in any order. This costs much less than `list_backups`, and may wait longer."""
        ids = await self._context.repository.list_ids() - self._list_changing()
        stored = await self._read_stored(list(ids), wanted)
        return [each for each in stored.values() if isinstance(each, BackupHeader)]

    async def list_latest(self) -> list[pb.LatestBackup]:
        """Return, for each volume or quota directory, all its damaged backups and its newest one of each other kind.

        Those kinds are running, failed, unreadable, unverified, and verified as intact. Once the descriptions are
        cached, the cost depends on the number of series, tasks and damaged backups, and not of healthy backups.
        """
        changing_before = self._list_changing()
        repository = self._context.repository
        verified = await self._context.verifications.read()
        just_read = await within(_TIMEOUT_SECONDS, self._read_unread(), repository.where)
        tasks = self._get_overriding_tasks(changing_before)
        selected = select_latest(tasks=tasks, verified=verified, just_read=just_read, cache=repository.known)
        latest = []
        async for each in cooperatively(selected):
            source = each.source
            backup = self.describe(source) if isinstance(source, Task) else describe_stored(each.id, source)
            latest.append(abridge(backup, verified.get(each.id)))
        for header, noticed_ms in await self._list_missing():
            latest.append(abridge(self._describe_missing(header), Verification(noticed_ms, is_damaged=True)))
        return latest

    async def list_damaged(self) -> set[str]:
        """Return the IDs of the backups that are known to be missing or damaged, without asking the store."""
        verified = await self._context.verifications.read()
        known = self._context.repository.known
        damaged = {key for key, each in verified.items() if each.is_damaged and key in known}
        return damaged.union(header.id for header, _ in await self._list_missing())

    async def find(self, reference: str) -> pb.Backup:
        """Return the backup with an ID or a name of the form /volume@name or filesystem/directory@name."""
        path, _, name = reference.rpartition("@")
        if format.is_id(reference):
            # An unfinished backup can be inspected and cancelled even while the store is unreachable.
            if reference in self._list_changing() and not (task := self._runner.get(reference)).ended:
                return self.describe(task)
            found, _ = await self.list_page(lambda header: header.id == reference, series=format.series_of(reference))
            if not found and reference not in self._list_changing():
                # The listing may be wrong or out of date.
                reading = self._read_stored([reference], lambda header: True)
                stored = await within(_TIMEOUT_SECONDS, reading, self._context.repository.where)
                found = [describe_stored(key, each) for key, each in stored.items()]
                found = found or list((await self._describe_reported([reference], lambda header: True)).values())
        elif "/" in path:
            found = [
                each for each in await self.list_backups(name=name) if (each.volume_path, each.name) == (path, name)
            ]
            # A failed or deleted backup frees its name, so it is returned only if no other one has that name.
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
            **message_fields(task.source),
            state=backup_state(task),
            percent=task.percent,
            error=error_message(self._runner.get_error(task)),
        )

    async def _list_missing(self) -> list[tuple[BackupHeader, int]]:
        """Return the backups that have vanished and are not back or being deleted, and when that was noticed."""
        if not (missing := await self._context.records.list_missing()):
            return []
        changing = self._list_changing()
        known = self._context.repository.known
        return [(each, time_ms) for each, time_ms in missing if each.id not in known and each.id not in changing]

    async def _describe_reported(self, ids: list[str], wanted: Filter) -> dict[str, pb.Backup]:
        """Return those of these backups that were reported as vanished, and are neither back nor deleted."""
        repository = self._context.repository
        changing = self._list_changing()
        remaining = (key for key in ids if key not in repository.known and key not in changing)
        found: dict[str, pb.Backup] = {}

        async def read() -> None:
            for key in remaining:
                try:
                    header = await repository.read_vanished(key)
                    backup = self._describe_missing(header)
                except NotFound:
                    continue
                except UNREADABLE as error:
                    header, backup = BackupHeader(id=key), describe_stored(key, error)
                if wanted(header) and not await repository.has_deletion_notice(key):
                    found[key] = backup

        reading = gather_or_cancel(read() for _ in range(min(len(ids), _PARALLEL_READS)))
        await within(_TIMEOUT_SECONDS, reading, repository.where)
        return found

    def _describe_missing(self, header: BackupHeader) -> pb.Backup:
        error = TaskError.of(missing_error(self._context.repository.where, header.id))
        return pb.Backup(**message_fields(header), state=pb.STATE_FAILED, error=error_message(error))

    def _list_changing(self) -> set[str]:
        """Return the IDs of the backups whose state is decided by their task and not by the store."""
        return {
            task.id
            for task in self._context.table.tasks.values()
            if (task.kind == "delete" and not task.error)
            or (task.kind == "backup" and task_state(task) != pb.STATE_DONE)
        }

    def _get_overriding_tasks(self, changing_before: set[str]) -> dict[str, Task]:
        """Return the tasks whose state overrides a listing of the store that has just ended, by ID.

        These are the tasks of the backups that are changing now, or were when the listing began. A backup that has
        finished in between is no longer changing, but the listing may have missed it.
        """
        ids = (changing_before | self._list_changing()) & self._context.table.tasks.keys()
        return {task_id: self._runner.get(task_id) for task_id in ids}

    async def _read_unread(self) -> Stored:
        """Read and return all descriptions that are not cached, including those that leave the cache meanwhile."""
        repository = self._context.repository
        await repository.update_known()
        found: Stored = {}
        attempted: set[str] = set()
        while ids := [key for key in repository.known.list_unread() if key not in attempted]:
            attempted.update(ids)
            found |= await self._read_stored(ids, lambda header: True)
        return found

    async def _read_stored(self, ids: list[str], wanted: Filter, limit: int = sys.maxsize) -> Stored:
        """Return the descriptions of up to about `limit` wanted backups, reading them in the order of their IDs."""
        repository = self._context.repository
        known = self._context.repository.known
        heapq.heapify(ids)
        found: Stored = {}

        def take() -> Iterator[str]:
            while ids and len(found) < limit:
                yield heapq.heappop(ids)

        async def look_up(key: str) -> BackupHeader | CurveError:
            # After a restart, all requests need the same descriptions, each of which should be downloaded once.
            async with self._context.lock(f"description of {key}"):
                try:
                    return await repository.read_header(key)
                except UNREADABLE as error:
                    return error

        async def read() -> None:
            # Reading a cached header does not let other tasks run.
            async for key in cooperatively(take()):
                with suppress(NotFound):
                    result = known.headers.get(key) or known.refusals.get(key) or await look_up(key)
                    if wanted(result if isinstance(result, BackupHeader) else BackupHeader(id=key)):
                        found[key] = result

        await gather_or_cancel(read() for _ in range(min(len(ids), _PARALLEL_READS)))
        return found
