"""List and look up backups, combining the indexes in the store with the tasks that are changing them.

A backup's *description* is the header of its index. A *series* is the set of backups of one volume. While a task
creates or deletes a backup, the task's record says what state the backup is in, whatever the store lists.

A backup's task has the ID of the backup. A backup is *changing* while its task decides its state: while it is running,
has failed, or is being deleted or has just been. The *tag* of a name is a short hash that is part of the backup's ID,
and so is known even if the description is unreadable.

A *verification* is the stored result of checking a backup's data. `repository.known` caches the results of reading
indexes. A backup is *unreadable* in the last two of these cases:

    readable   The description is cached in `headers`.
    refused    The index is intact, but needs a missing key or a newer version. The error is cached in `refusals`.
    damaged    The index is corrupt. Nothing is cached.
"""

from __future__ import annotations

import heapq
import sys
from collections.abc import Callable, Hashable, Iterator, Mapping
from contextlib import suppress
from itertools import islice
from typing import Any, NamedTuple

from msgspec.structs import asdict

from curve_storage.aio.pacing import cooperatively
from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.client.backups import name_tag
from curve_storage.errors import CurveError, InvalidArgument, NotFound
from curve_storage.proto import backups_pb2 as pb
from curve_storage.snapshotclone.state.tasks import Task, TaskError
from curve_storage.snapshotclone.state.verifications import Verification
from curve_storage.snapshotclone.steps.context import TermContext
from curve_storage.snapshotclone.store import format
from curve_storage.snapshotclone.store.format import BackupHeader
from curve_storage.snapshotclone.store.repository import UNREADABLE, within
from curve_storage.snapshotclone.tasks.runner import TaskRunner

_TIMEOUT_SECONDS = 20.0
"""How long a lookup waits for the store. It is shorter than the clients' deadline, so that they learn the cause."""
_PARALLEL_READS = 32
BACKUPS_PER_PAGE = 2000

Stored = dict[str, BackupHeader | CurveError]
"""The description of some backups, or why it cannot be read, by their IDs."""
Filter = Callable[[BackupHeader], bool]
"""Selects backups. An unreadable one has nothing but its ID."""


def error_message(error: TaskError | None) -> pb.Error | None:
    return pb.Error(**asdict(error)) if error else None


def task_state(task: Task) -> pb.State.ValueType:
    if not task.ended:
        return pb.STATE_RUNNING
    return pb.STATE_FAILED if task.error else pb.STATE_DONE


def _backup_state(task: Task) -> pb.State.ValueType:
    """Return the state of the backup that a task creates or deletes."""
    if task.kind == "delete":
        # A deletion that has failed leaves the backup complete.
        return pb.STATE_DONE if task.error else pb.STATE_DELETING
    return task_state(task)


class _Candidate(NamedTuple):
    """A backup that may be among the latest. `source` is its task, its description, or why it is unreadable."""

    taken_ms: int
    id: str
    source: Task | BackupHeader | CurveError


class _NewestOfEachKind:
    """Selects the backups for `Catalog.list_latest`. `verified` has the latest verification of each, by its ID."""

    def __init__(self, verified: Mapping[str, Verification]) -> None:
        self._verified = verified
        self.selected: dict[Hashable, _Candidate] = {}

    def consider(self, backup_id: str, source: Task | BackupHeader | CurveError) -> None:
        if isinstance(source, Task):
            state = _backup_state(source)
            taken_ms = source.source.created_ms
        elif isinstance(source, BackupHeader):
            state = pb.STATE_DONE
            taken_ms = source.created_ms
        else:
            state = pb.STATE_UNSPECIFIED
            taken_ms = 0
        if state == pb.STATE_DELETING:
            return
        kind = self._kind_of(backup_id, state)
        rival = self.selected.get(kind)
        if rival is None or (taken_ms, backup_id) > (rival.taken_ms, rival.id):
            self.selected[kind] = _Candidate(taken_ms, backup_id, source)

    def _kind_of(self, backup_id: str, state: pb.State.ValueType) -> Hashable:
        """Return a value that is equal for the backups of which only the newest is listed."""
        verification = self._verified.get(backup_id)
        if verification is not None and verification.is_damaged:
            # Backups share data, so one lost object can damage many. None of them may hide another.
            return backup_id
        return format.series_of(backup_id), state, verification is not None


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
        self, wanted: Filter, *, after: str = "", series: str = "", name: str = "", limit: int = 0
    ) -> tuple[list[pb.Backup], bool]:
        """Return one page of backups in order of ID, and whether more may follow.

        The page starts after the ID `after`, and has about `limit` backups, or BACKUPS_PER_PAGE by default.
        An unreadable backup matches a `name` whose tag is in its ID.
        """
        tag = name_tag(name)

        def matches(header: BackupHeader) -> bool:
            may_have_name = bool(tag and not header.name and format.with_tag([header.id], tag))
            return (may_have_name or name in ("", header.name)) and wanted(header)

        # Changing backups are described from their tasks, and all others from the store. Tasks start and end during
        # the listing, so the changing ones are determined three times. This first time catches a backup that finishes
        # meanwhile: the store's list may lack it, and it is no longer changing afterwards.
        before = self._list_changing()
        repository = self._context.repository
        limit = limit or BACKUPS_PER_PAGE

        async def read() -> Stored:
            # The second time only avoids reading the indexes of changing backups.
            ids = await repository.list_ids(series, name) - self._list_changing()
            return await self._read_stored([key for key in ids if key > after], matches, limit)

        stored = await within(_TIMEOUT_SECONDS, read(), repository.where)
        # A full page ends at its last stored backup. Tasks with later IDs belong to the next page.
        last = max(stored) if len(stored) >= limit else None
        found = {key: _describe_stored(key, each) async for key, each in cooperatively(stored.items())}
        # The third time adds the tasks that have started meanwhile. A task overrides what the store has said.
        for task_id in (before | self._list_changing()) & self._context.table.tasks.keys():
            task = self._runner.get(task_id)
            is_on_page = after < task_id and (last is None or task_id <= last)
            if matches(task.source) and is_on_page and series in ("", format.series_of(task_id)):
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
        before = self._list_changing()
        repository = self._context.repository
        known = repository.known

        verified = await self._context.verifications.read()
        fresh = await within(_TIMEOUT_SECONDS, self._read_unread(), repository.where)
        # As in `list_page`, a task that has finished during the listing still describes its backup.
        changing = (before | self._list_changing()) & self._context.table.tasks.keys()
        tasks = {key: self._runner.get(key) for key in changing}

        # This part does not pause, because a backup that left the cache meanwhile would seem not to exist.
        newest = _NewestOfEachKind(verified)
        for key, task in tasks.items():
            newest.consider(key, task)
        # Besides the tasks, only a few backups can be the newest of their kind. These are the ones just read, which
        # include all with a damaged index, the verified ones, and those that the loop adds.
        keys = [*fresh, *verified]
        for series in known.by_series:
            # Add the series' newest unverified backup, and any one of its refused backups, whose times are unknown.
            unverified = (each.id for each in known.newest_first(series) if each.id not in verified)
            for ids in (unverified, known.refused_in(series)):
                keys += islice((key for key in ids if key not in tasks), 1)
        for key in keys:
            stored = known.headers.get(key) or known.refusals.get(key) or fresh.get(key)
            if stored and key not in tasks:
                newest.consider(key, stored)

        latest = []
        async for each in cooperatively(newest.selected.values()):
            source = each.source
            backup = self.describe(source) if isinstance(source, Task) else _describe_stored(each.id, source)
            latest.append(_abridge(backup, verified.get(each.id)))
        return latest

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
                found = [_describe_stored(key, each) for key, each in stored.items()]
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
            **_message_fields(task.source),
            state=_backup_state(task),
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


def _abridge(backup: pb.Backup, verification: Verification | None) -> pb.LatestBackup:
    kept = ("id", "name", "state", "volume_path", "created_ms", "percent", "error", "stored_bytes")
    latest = pb.LatestBackup(backup=pb.Backup(**{name: getattr(backup, name) for name in kept}))
    latest.series = format.series_of(backup.id)
    if verification:
        latest.verified_ms = verification.time_ms
        latest.damaged = verification.is_damaged
    return latest


def _message_fields(header: BackupHeader) -> dict[str, Any]:
    """Return the fields of a `Backup` message that come from the backup's description."""
    return asdict(header) | {"properties": header.properties.to_parameters()}


def _describe_stored(backup_id: str, stored: BackupHeader | CurveError) -> pb.Backup:
    if isinstance(stored, CurveError):
        return pb.Backup(id=backup_id, state=pb.STATE_FAILED, error=error_message(TaskError.of(stored)))
    return pb.Backup(**_message_fields(stored), state=pb.STATE_DONE, percent=100)
