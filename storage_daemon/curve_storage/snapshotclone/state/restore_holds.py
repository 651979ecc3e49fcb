"""Keep the data of a running restore in the store, even if another cluster deletes its backup.

The *store* is the backup target. A backup's *index* lists the objects with its data, and a *series* is the set of
backups of one volume. Each cluster runs a *collector*, which deletes the objects that nothing lists any more.

Several clusters can share a store, and none knows the tasks of the others. A restore therefore stores a *hold*, which
is its own copy of the backup's index. It reads from that copy, and every collector keeps the objects that it lists.

The hold is *renewed* each day with an empty object named `<hold>-<day>`, and deleted when the restore has ended. If its
cluster is lost, the renewals stop, and the collectors of the other clusters eventually delete it (see `collector`).
"""

from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import NamedTuple

from curve_storage.clock import Clock
from curve_storage.errors import CurveError, NotFound
from curve_storage.snapshotclone.state.tasks import Task, TaskTable
from curve_storage.snapshotclone.store import format
from curve_storage.snapshotclone.store.format import Index
from curve_storage.snapshotclone.store.repository import UNREADABLE, Repository, hold_name
from curve_storage.telemetry import logs

_RENEWAL_SECONDS = 86400

log = logs.get("snapshotclone")


class Restore(NamedTuple):
    """The IDs of a restore's task, and of the backup that it reads."""

    task: str
    backup: str

    @classmethod
    def of(cls, task: Task) -> Restore:
        return cls(task.id, task.source.id)

    @property
    def hold(self) -> str:
        """The name of its hold among the objects of the backup's series."""
        return hold_name(self.backup, self.task)


class RestoreHolds:
    """The holds of this cluster's restores.

    Args:
        list_pending: Returns the restores of the volumes that the MDS knows to be incomplete. These need their holds
            even if their tasks have failed or were lost.
    """

    def __init__(
        self,
        repository: Repository,
        table: TaskTable,
        clock: Clock,
        list_pending: Callable[[], Awaitable[Iterable[Restore]]],
    ) -> None:
        self._repository = repository
        self._table = table
        self._clock = clock
        self._list_pending = list_pending
        self._unwritten: dict[Restore, bytes] = {}
        """The holds that the store has refused. A restore must also work from a full or read-only store."""
        self._renewed_on: dict[Restore, int] = {}
        """The day of each hold's last renewal, counted from 1970."""
        self._released: set[Restore] = set()
        """The ended restores whose holds have been deleted, so that `maintain` does not delete them again."""

    def list_running(self) -> set[Restore]:
        return {Restore.of(task) for task in self._table.tasks.values() if task.kind == "restore" and not task.ended}

    async def read_index(self, restore: Restore) -> Index:
        """Return the index that a restore reads, and store its hold if that is missing or damaged.

        Raises NotFound or one of UNREADABLE if neither the hold nor the backup's own index can be used.
        """
        repository = self._repository
        with suppress(NotFound, *UNREADABLE):
            return await repository.read_hold(restore.backup, restore.hold)
        try:
            data = self._unwritten.get(restore) or await repository.download_index(restore.backup)
        except (NotFound, *UNREADABLE):
            # The backup's own index is unusable too. Ask for the hold again, in case the store wrongly denied it.
            with suppress(NotFound, *UNREADABLE):
                return await repository.read_hold(restore.backup, restore.hold, is_expected=True)
            raise
        self._unwritten[restore] = data
        try:
            await repository.write_object(format.series_of(restore.backup), restore.hold, data)
        except CurveError as error:
            log.warning("cannot protect a restore from the deletion of its backup; will retry", error=str(error))
        else:
            self._unwritten.pop(restore, None)
        return await repository.decode_index(restore.backup, data)

    async def maintain(self) -> None:
        """Renew the holds of the running restores if that is due, and delete those of the ended ones."""
        day = int(self._clock.wall() // _RENEWAL_SECONDS)
        running = self.list_running()
        for restore in sorted(running):
            if self._renewed_on.get(restore) != day or restore in self._unwritten:
                await self._attempt(self._renew(restore, day))
        recorded = {Restore.of(task) for task in self._table.tasks.values() if task.kind == "restore"}
        self._released &= recorded - running
        # A task's record may expire before its hold could be deleted, so include the holds known only from memory.
        if ended := recorded.union(self._renewed_on, self._unwritten) - running - self._released:
            await self.release(ended)

    async def release(self, ended: set[Restore]) -> None:
        """Delete the holds of restores whose tasks have ended, unless their volumes still need them."""
        for restore in sorted(ended.difference(await self._list_pending()) - self.list_running()):
            await self._attempt(self._release(restore))

    async def _attempt(self, action: Awaitable[None]) -> None:
        """Keep the failure of one hold from affecting the others. Raise Unavailable if the whole store is down."""
        try:
            await action
        except CurveError as error:
            await self._repository.check_listing()
            log.warning("cannot renew or delete the hold of a restore; will retry", error=str(error))

    async def _renew(self, restore: Restore, day: int) -> None:
        # This repairs a lost hold. If that is impossible, the restore reports it.
        with suppress(NotFound, *UNREADABLE):
            await self.read_index(restore)
        await self._repository.write_object(format.series_of(restore.backup), f"{restore.hold}-{day}", b"")
        self._renewed_on[restore] = day

    async def _release(self, restore: Restore) -> None:
        """Delete a hold. The collector then finds its renewals unused."""
        self._unwritten.pop(restore, None)
        await self._table.confirm_leadership()
        await self._repository.delete_objects(format.series_of(restore.backup), [restore.hold])
        self._renewed_on.pop(restore, None)
        self._released.add(restore)
