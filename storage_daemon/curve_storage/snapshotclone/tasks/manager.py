"""Validate requests and turn them into tasks. A repeated request returns the task of the first one.

A *task* is the record in etcd of a long operation, which `TaskRunner` carries out in named steps. The record remains
for a while after the task has ended. To *redirect* a task is to interrupt it, change its record and continue from
there. The task that creates or deletes a backup has the backup's ID. All other tasks have random IDs.

A task's `source` describes the backup, volume or quota directory that it reads. `source.filesystem` is set for a quota
directory. `source.sn` is the number of its snapshot, or 0 while the task has yet to take one. `user` is set only for
requests through the REST interface. `rescued_epoch` lets a task notice that its volume has meanwhile continued from a
minority of its replicas, and may have lost writes.
"""

import asyncio
import secrets
import uuid
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial

import msgspec
from msgspec.structs import replace

from curve_storage.client.backups import STAGING_DIRECTORY, name_tag, reserved_name, to_exception
from curve_storage.errors import (
    AlreadyExists,
    Cancelled,
    CurveError,
    FailedPrecondition,
    InUse,
    InvalidArgument,
    OutOfRange,
    Unavailable,
)
from curve_storage.proto import backups_pb2 as pb
from curve_storage.proto import mds_pb2
from curve_storage.snapshotclone.maintenance.metadata_schedule import MetadataSchedule
from curve_storage.snapshotclone.state.tasks import DELETE_SNAPSHOT, TargetVolume, Task, TaskError
from curve_storage.snapshotclone.steps import directory_steps
from curve_storage.snapshotclone.steps.context import TermContext, no_store_error
from curve_storage.snapshotclone.steps.volume_steps import get_restore_time
from curve_storage.snapshotclone.store import format
from curve_storage.snapshotclone.tasks import repetition, sources
from curve_storage.snapshotclone.tasks.catalog import Catalog
from curve_storage.snapshotclone.tasks.instant_restores import InstantRestores
from curve_storage.snapshotclone.tasks.messages import error_message
from curve_storage.snapshotclone.tasks.namespace_limit import NamespaceLimit
from curve_storage.snapshotclone.tasks.runner import TaskRunner
from curve_storage.telemetry.claims import NAMESPACE_LABEL
from curve_storage.units import format_size
from curve_storage.untrusted import shell_word

_MAX_NAME_BYTES = 255
_MAX_RECORD_BYTES = format.MAX_HEADER_BYTES // 2
"""The limit on a task's record, which ensures that the backup's description fits into the header of its index."""
_START_TIMEOUT_SECONDS = 20.0


def _new_backup_id(name: str, cluster_id: str, subject: int | str, subject_created_ms: int) -> str:
    """Return an ID for a backup of `subject`, which is a volume's ID or a quota directory.

    Its first eight bytes are random, but end with the `name_tag`, if the name has one. That is a hash, with which a
    backup can be found by name without reading it. The rest of the ID identifies the subject.
    """
    tag = name_tag(name)
    return format.make_id(secrets.token_bytes(8 - len(tag)) + tag, cluster_id, subject, subject_created_ms)


class Manager:
    """The operations of the active instance, which the gRPC and REST interfaces share. See backups.proto."""

    def __init__(self, context: TermContext, metadata: MetadataSchedule | None = None) -> None:
        self.context = context
        self._metadata = metadata
        self.runner = TaskRunner(context)
        self.catalog = Catalog(context, self.runner)
        self.instant_restores = InstantRestores(context, self.runner, self.catalog)
        self.namespace_limit = NamespaceLimit(context, self.delete_backup)

    async def describe(self) -> pb.BackupStatus:
        """Return the location of the store, the state of the metadata backups, and the number of damaged backups."""
        if (store := self.context.config.store) is None or self._metadata is None:
            return pb.BackupStatus()
        newest = self._metadata.newest
        error = self._metadata.error
        return pb.BackupStatus(
            store=store.location,
            metadata_ms=newest.created_ms if newest else 0,
            metadata_error=error_message(TaskError.of(error) if error else None),
            damaged_backups=len(await self.catalog.list_damaged()),
        )

    async def back_up_metadata(self) -> pb.BackupStatus:
        if self._metadata is None:
            raise no_store_error()
        await self._metadata.back_up()
        return await self.describe()

    async def list_keys(self) -> pb.ListKeysReply:
        """Count the backups of all clusters in the store, and the replications, by the keys that they need."""
        sealer = self.context.repository.sealer
        listed = await self.catalog.list_backups()
        keys = {each.id: each.key for each in listed if each.state == pb.STATE_DONE}
        # A backup that has vanished may be recovered, and a restore continues if its backup is deleted.
        restoring = [task.source for task in self.runner.list_tasks() if task.kind == "restore" and not task.ended]
        missing = [header for header, _ in await self.context.records.list_missing()]
        # The dictionaries map each backup's ID to its master key, so that no backup is counted twice.
        backups = Counter(({each.id: each.key for each in restoring + missing if each.key} | keys).values())
        manifests = [each async for _, each in self._metadata.store.read_manifests()] if self._metadata else []
        readable = [each for each in manifests if not isinstance(each, CurveError)]
        # A metadata backup needs the key that seals it, and the master keys that wrap the keys of its volumes.
        metadata = Counter(key for each in readable for key in {each.key, *each.master_keys})
        # A backup has no name if its description cannot be read.
        unreadable = sum(not each.name for each in listed) + len(manifests) - len(readable)
        replications = await self.context.site_keys.count_uses(sealer.keyring)
        uses = [
            pb.KeyUse(
                key=key,
                active=key == sealer.active_key,
                backups=backups[key],
                metadata_backups=metadata[key],
                replications=replications[key],
            )
            for key in sorted({*backups, *metadata, *sealer.keyring.keys})
        ]
        return pb.ListKeysReply(keys=uses, unreadable=unreadable)

    async def create_backup(self, request: pb.CreateBackupRequest) -> pb.Backup:
        """Start a backup, and return as soon as its snapshot exists.

        Unless the request names a snapshot, the task takes a temporary one and deletes it at the end. With
        `request.reserved`, the CSI driver has tried to take that snapshot in advance, under `reserved_name`, so that
        the backups of several volumes show the same instant. The task then uses that one if it exists.
        """
        name = request.name
        if not 0 < len(name.encode()) <= _MAX_NAME_BYTES or not name.isprintable() or {"/", "@"} & set(name):
            raise InvalidArgument(
                f"{name[:80]!r} is not a valid backup name", todo="Use 1 to 255 printable characters except / and @"
            )
        if (request.directory or request.snapshot) and (request.HasField("volume") or request.sn):
            raise InvalidArgument("cannot back up both a volume and a quota directory", todo="Give only one of them")
        rescued_epoch = 0
        if request.directory:
            source, created_ms = await directory_steps.describe_source(
                self.context, request.directory, request.snapshot
            )
        else:
            source, created_ms, rescued_epoch = await sources.describe_volume(self.context, request.volume, request.sn)
        backup_id = _new_backup_id(name, source.cluster_id, request.directory or source.volume_id, created_ms)
        # A series is the set of backups of one volume or directory. Names are unique within it.
        series = format.series_of(backup_id)
        async with self.context.lock(f"{series}@{name}"):
            siblings = await self.catalog.list_backups(series=series)
            live = (each for each in siblings if each.state in (pb.STATE_RUNNING, pb.STATE_DONE))
            existing = next((each for each in live if each.name == name), None)
            if existing is None:
                source = replace(source, id=backup_id, name=name, labels=dict(request.labels))
                is_temporary = not source.sn
                # `request.snapshot` names an existing snapshot of a quota directory, and is empty for a volume.
                snapshot = reserved_name(name) if is_temporary and request.reserved else request.snapshot
                task = Task(
                    id=backup_id,
                    kind="backup",
                    source=source,
                    temporary_snapshot=is_temporary,
                    snapshot=snapshot,
                    full=request.full,
                    rescued_epoch=rescued_epoch,
                )
                # With this lock, each request of a namespace sees the tasks of the earlier ones.
                async with self.context.lock(f"namespace {source.labels.get(NAMESPACE_LABEL)}"):
                    # A namespace that is over its limit on backup space still gets one *excess* backup of each PVC a
                    # day. `admit` returns True for such a backup, and raises for any further one.
                    is_excess = not request.ignore_limit and await self.namespace_limit.admit(source)
                    await self._submit(replace(task, is_excess=is_excess))
            # A request that names no snapshot matches any backup of this name.
            elif source.sn not in (0, existing.sn):
                raise AlreadyExists(
                    "a backup of another snapshot has this name",
                    where=f"{source.volume_path}@{name}",
                    todo="Choose another name, or delete that backup",
                )
            elif existing.sn:
                return existing
            else:
                # This repeats a request whose task has no snapshot yet, so wait for that task.
                backup_id = existing.id
        return self.catalog.describe(await self._wait_until(backup_id, lambda task: bool(task.source.sn)))

    async def delete_backup(self, reference: str) -> Task:
        """Start or return the task that deletes a backup. Raise InUse while another task is reading the backup."""
        backup = await self.catalog.find(reference)
        # An instant restore, whose volume is already in use, needs the backup even if its task was lost. This creates
        # such tasks again, so that the check below finds them.
        await self.instant_restores.resume()
        # `_submit` takes the same lock, so no task can start to read the backup between the check and the deletion.
        async with self.context.lock(f"use of {backup.id}"):
            for task in self.runner.list_tasks():
                if task.source.id == backup.id and task.id != backup.id and not task.ended:
                    raise InUse(
                        f"cannot delete the backup: a {task.kind} task is reading it",
                        where=reference,
                        todo="Wait for the task"
                        + (" to finish" if task.instant else f", or run: curve backup cancel {shell_word(task.id)}"),
                    )
            if backup.id not in self.context.table.tasks:
                return await self.runner.submit(
                    Task(id=backup.id, kind="delete", source=sources.describe_backup(backup))
                )
            if (task := self.runner.get(backup.id)).kind == "delete" and not task.error:
                return task
            # The record of the backup's own task, or of a failed deletion, becomes that of this deletion. It restarts
            # at the first step of every deletion, which removes the temporary snapshot of an interrupted backup.
            return await self.runner.redirect(
                backup.id, kind="delete", step=DELETE_SNAPSHOT, error=None, done_bytes=0, total_bytes=0
            )

    async def verify(self, reference: str) -> Task:
        backup = await self.catalog.find(reference)
        # A backup without a name has an unreadable description, which the task reports like any other damage.
        source = sources.describe_finished_backup(backup) if backup.name else sources.describe_backup(backup)
        async with self.context.lock(f"verification of {source.id}"):
            for task in self.runner.list_tasks():
                if (task.kind, task.source.id) == ("verify", source.id) and not task.ended:
                    return task
            return await self._submit(Task(id=str(uuid.uuid4()), kind="verify", source=source))

    async def restore(
        self, reference: str, target: TargetVolume, *, user: str = "", allow_loss: bool = False, instant: bool = False
    ) -> Task:
        """Start a restore. With `allow_loss`, data that is lost reads as zeros, and the task lists it.

        With `instant`, the volume is usable when this returns, and its data is copied afterwards. A later request with
        `allow_loss` then applies to the running task.
        """
        if allow_loss and (unfinished := await self.instant_restores.accept_loss(reference, target.path)):
            return unfinished
        source = sources.describe_finished_backup(await self.catalog.find(reference))
        if instant and source.filesystem:
            raise InvalidArgument(
                "only a block volume can be restored instantly", where=reference, todo="Omit --instant"
            )
        task = Task(id="", kind="restore", source=source, target=target, user=user, partial=allow_loss, instant=instant)
        return await (self._create_directory(task) if source.filesystem else self._create_volume(task))

    async def copy(self, volume: mds_pb2.VolumeRef, sn: int, target: TargetVolume, *, user: str = "") -> Task:
        source = await sources.describe_volume(self.context, volume, sn)
        task = Task(id="", kind="copy", source=source.header, target=target, temporary_snapshot=not sn, user=user)
        return await self._create_volume(replace(task, rescued_epoch=source.rescued_epoch))

    async def clone(self, volume: mds_pb2.VolumeRef, target: TargetVolume, *, user: str) -> Task:
        """Clone a volume, and return once the clone is usable or the task has turned into a full copy.

        The task becomes a copy if the MDS refuses to let the clone share its source's data, for example because the
        source's disks lack the space. Otherwise it ends as soon as the clone exists.
        """
        source = (await sources.describe_volume(self.context, volume, 0)).header
        task = await self._create_volume(Task(id="", kind="clone", source=source, target=target, user=user))
        # Between two polls, the task may end and be reopened by a request to flatten the clone (to make it independent
        # of its source). `flatten` therefore counts as having ended.
        return await self._wait_until(task.id, lambda task: task.kind == "copy" or task.flatten or task.ended)

    async def cancel(self, task_id: str) -> Task:
        error = Cancelled("the task was cancelled", where=task_id)
        # `stop` does nothing if the task has just moved on to another step, so check again whether that one allows it.
        while (task := self.runner.get(task_id)).is_cancellable:
            await self.runner.stop(task, error)
        if not task.error:
            raise FailedPrecondition(
                f"this {task.kind} task can no longer be cancelled", where=task_id, todo="See `curve backup tasks`"
            )
        return task

    async def _create_volume(self, task: Task) -> Task:
        """Start a task that creates a volume, and return once the MDS has accepted the volume's size and pool."""
        task = replace(task, id=str(uuid.uuid4()), target=replace(task.target, path=task.target.path.rstrip("/")))
        target = task.target
        # The MDS ignores repeated leading slashes, with which a path would evade this check and the lock below.
        refused = ("//", f"{STAGING_DIRECTORY}/", "/Trash/")
        if not target.path.startswith("/") or f"{target.path}/".startswith(refused):
            raise InvalidArgument(f"cannot create a volume at {target.path[:80]!r}", todo="Use a path such as /team/db")
        if target.max_files is not None:
            raise InvalidArgument(
                "a block volume cannot have a limit on files", where=target.path, todo="Omit the limit"
            )
        if 0 < target.size < task.source.size:
            raise OutOfRange(
                f"a size of {format_size(target.size)} is smaller than the source",
                where=target.path,
                todo=f"Ask for at least {format_size(task.source.size)}",
            )
        async with self.context.lock(target.path):
            started = await self._find_earlier(task, partial(sources.find_volume_id, self.context))
            if started is None:
                # The task records when the MDS's metadata was last recovered from a backup, to notice if that happens
                # again while it runs.
                started = await self._submit(replace(task, restored_ms=await get_restore_time(self.context)))
        # `volume_id` is 0 until the task has created its volume.
        return await self._wait_until(started.id, lambda task: bool(task.volume_id))

    async def _create_directory(self, task: Task) -> Task:
        """Start a task that restores a quota directory, unless it does not fit."""
        async with self.context.lock(task.target.path):
            if earlier := await self._find_earlier(task, partial(directory_steps.find_ino, self.context)):
                return earlier
            await directory_steps.check_target(self.context, task)
            return await self._submit(replace(task, id=str(uuid.uuid4())))

    async def _find_earlier(self, task: Task, find_id: Callable[[str], Awaitable[int]]) -> Task | None:
        """Return the task that `task` repeats, or None if its target is free. Raise AlreadyExists otherwise.

        `find_id` returns the ID of the volume or directory at a path, or 0.
        """
        path = task.target.path
        earlier = [each for each in self.runner.list_tasks() if each.target.path == path and not each.error]
        return repetition.find_repeated(task, earlier, id_at_path=await find_id(path))

    async def _submit(self, task: Task) -> Task:
        """Start a task, unless its record is too large or its backup is being deleted."""
        if len(msgspec.json.encode(task)) > _MAX_RECORD_BYTES:
            raise InvalidArgument(f"the labels exceed {format_size(_MAX_RECORD_BYTES)}", todo="Use shorter labels")
        async with self.context.lock(f"use of {task.source.id}"):
            if (other := self.context.table.tasks.get(task.source.id)) and other.kind == "delete" and not other.error:
                raise sources.being_deleted_error(task.source.id)
            return await self.runner.submit(task)

    async def _wait_until(self, task_id: str, has_started: Callable[[Task], bool]) -> Task:
        """Return a task once `has_started` holds. Raise its error if it fails, or Unavailable after a timeout."""
        deadline = self.context.clock.monotonic() + _START_TIMEOUT_SECONDS
        while not has_started(task := self.runner.get(task_id)):
            if failure := error_message(task.error):
                raise to_exception(failure)
            if self.context.clock.monotonic() >= deadline:
                waiting = self.runner.get_error(task)
                raise Unavailable(
                    f"the {task.kind} has not started yet" + (f": {waiting.what}" if waiting else ""),
                    where=f"task {task_id}",
                    todo=f"Repeat the request to keep waiting, or run: curve backup cancel {shell_word(task_id)}",
                )
            await asyncio.sleep(0.02)
        return task
