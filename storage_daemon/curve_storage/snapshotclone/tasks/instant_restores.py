"""Serve the requests that concern an instant restore while it is running.

An *instant restore* creates a usable volume first, and copies the data from the backup afterwards. The MDS knows which
volumes are still being filled. The copying is done by a *task*, which has a record in etcd, and a *run* while this
process executes it. To *redirect* a task is to interrupt it, change its record and continue from there.
"""

from msgspec.structs import replace

from curve_storage.client.backups import STAGING_DIRECTORY
from curve_storage.errors import (
    Corruption,
    NotFound,
)
from curve_storage.proto import mds_pb2
from curve_storage.snapshotclone.state.restore_holds import Restore
from curve_storage.snapshotclone.state.tasks import TargetVolume, Task
from curve_storage.snapshotclone.steps.context import TermContext
from curve_storage.snapshotclone.store import format
from curve_storage.snapshotclone.store.format import BackupHeader
from curve_storage.snapshotclone.tasks.catalog import Catalog
from curve_storage.snapshotclone.tasks.runner import TaskRunner
from curve_storage.snapshotclone.tasks.sources import find_volume_id


class InstantRestores:
    """Finds the task of a volume that is being restored, and starts one if the volume has lost it."""

    def __init__(self, context: TermContext, runner: TaskRunner, catalog: Catalog) -> None:
        self._context = context
        self._runner = runner
        self._catalog = catalog

    async def accept_loss(self, reference: str, path: str) -> Task | None:
        """Let the unfinished instant restore of a backup at `path` write zeros for what is lost, if there is one.

        `reference` names the backup, for example by its ID. The task's flag `partial` records this consent.
        """
        backup_id = reference if format.is_id(reference) else (await self._catalog.find(reference)).id
        for run in self._runner.list_runs():
            task = run.task
            has_volume = task.instant and task.source.id == backup_id and task.volume_id > 0
            if has_volume and task.volume_id == await find_volume_id(self._context, path):
                try:
                    await self._context.holds.read_index(Restore.of(task))
                except NotFound, Corruption:
                    # Without its index the whole backup is lost, and all the rest of the volume would become zeros.
                    # That takes a flag of its own, because an earlier `partial` did not agree to a loss of this size.
                    return await self._runner.redirect(task.id, partial=True, without_index=True)
                return task if task.partial else await self._runner.redirect(task.id, partial=True)
        return None

    async def fetch(self, task_id: str, offset: int, length: int) -> str:
        """Restore a range of a volume ahead of the rest of an instant restore, because a read is waiting for it.

        Returns "" if that is done, or else the cause of the delay.
        """
        # The volume may have lost its task. This starts one, which serves the reader's next request.
        if (run := self._runner.get_run(task_id)) is None:
            await self.resume()
        return await run.fetch(offset, length) if run and run.fetch else "the restore task is starting"

    async def resume(self) -> None:
        """Start a task for each volume that is being restored and has none, as after a restore of the metadata."""
        async with self._context.lock("instant restores"):
            running = {task.id for task in self._runner.list_tasks() if not task.ended}
            for volume in (await self._context.mds.restores.List(mds_pb2.Empty())).entries:
                # During the request to the MDS, a task may have finished its volume, or a new one may have started.
                was_running = volume.restore.task in running
                is_running = self._runner.get_run(volume.restore.task) is not None
                # A deposed instance can create a staged volume after its task has ended, whose expiry then deletes it.
                is_staged = volume.path == f"{STAGING_DIRECTORY}/{volume.restore.task}"
                is_leftover = is_staged and volume.restore.task in self._context.table.tasks
                if not (was_running or is_running or is_leftover):
                    await self._runner.submit(self._make_task(volume))

    def _make_task(self, volume: mds_pb2.Volume) -> Task:
        """Return a task that only fills an existing volume. It continues from the old record if there is one."""
        task = self._context.table.tasks.get(volume.restore.task) or Task(
            id=volume.restore.task,
            kind="restore",
            source=BackupHeader(id=volume.restore.backup),
            target=TargetVolume(path=volume.path),
            instant=True,
        )
        # The record may be that of a failed restore whose volume somebody has moved from its staging path.
        return replace(task, step="fill", volume_id=volume.id, error=None, instant=True)
