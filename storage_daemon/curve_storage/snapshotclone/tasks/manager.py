"""Validate requests and turn them into tasks. A repeated request returns the task of the first one.

A *task* is the record in etcd of a long operation, which `TaskRunner` carries out in named steps. The record remains
for a while after the task has ended. A *run* is the execution of an unfinished task in this process. To *redirect* a
task is to interrupt it, change its record and continue from there.

A backup's task has the backup's ID, and so has the task that later deletes it. All other tasks have random IDs. `sn` is
the number of a snapshot, and is 0 while the task has not taken its own yet.

A *series* is the set of backups of one volume. A backup's *index* is the object that describes it, and its header has
the backup's name, so a backup without a name is one whose index is unreadable. An *instant* restore creates a usable
volume first, and copies the data afterwards. A *partial* restore writes zeros for data that is lost.

A backup holds either a block volume or a quota directory of a shared file system, in which case `source.filesystem` is
set. `Task.volume_id` identifies the volume or directory that a task creates, and is 0 until that exists. `user` is set
only for requests through the REST interface.
"""

from __future__ import annotations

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
    Corruption,
    CurveError,
    FailedPrecondition,
    InUse,
    InvalidArgument,
    NotFound,
    OutOfRange,
    Unavailable,
)
from curve_storage.model import volume_properties
from curve_storage.proto import backups_pb2 as pb
from curve_storage.proto import mds_pb2, snapshots_pb2
from curve_storage.snapshotclone.maintenance.metadata_schedule import MetadataSchedule
from curve_storage.snapshotclone.state.tasks import DELETE_SNAPSHOT, TargetVolume, Task, TaskError
from curve_storage.snapshotclone.steps import directory_steps
from curve_storage.snapshotclone.steps.backup_steps import check_encrypted
from curve_storage.snapshotclone.steps.context import TermContext, no_store_error
from curve_storage.snapshotclone.steps.volume_steps import get_restore_time
from curve_storage.snapshotclone.store import format
from curve_storage.snapshotclone.store.format import BackupHeader
from curve_storage.snapshotclone.tasks.catalog import Catalog, error_message
from curve_storage.snapshotclone.tasks.runner import TaskRunner
from curve_storage.units import format_size
from curve_storage.untrusted import shell_word

_MAX_NAME_BYTES = 255
_MAX_RECORD_BYTES = format.MAX_HEADER_BYTES // 2
"""The limit on a task's record, which ensures that the backup's description fits into the header of its index."""
_START_TIMEOUT_SECONDS = 20.0


class Manager:
    """The operations of the active instance, which the gRPC and REST interfaces share. See backups.proto."""

    def __init__(self, context: TermContext, metadata: MetadataSchedule | None = None) -> None:
        self.context = context
        self._metadata = metadata
        self.runner = TaskRunner(context)
        self.catalog = Catalog(context, self.runner)

    def describe(self) -> pb.BackupStatus:
        """Return the location of the store and the state of the metadata backups."""
        if (store := self.context.config.store) is None or self._metadata is None:
            return pb.BackupStatus()
        newest = self._metadata.newest
        error = self._metadata.error
        return pb.BackupStatus(
            store=store.location,
            metadata_ms=newest.created_ms if newest else 0,
            metadata_error=error_message(TaskError.of(error) if error else None),
        )

    async def back_up_metadata(self) -> pb.BackupStatus:
        if self._metadata is None:
            raise no_store_error()
        await self._metadata.back_up()
        return self.describe()

    async def list_keys(self) -> pb.ListKeysReply:
        """Count the backups of all clusters in the store by the key that they need."""
        sealer = self.context.repository.sealer
        listed = await self.catalog.list_backups()
        backups = Counter(each.key for each in listed if each.state == pb.STATE_DONE)
        manifests = [each async for _, each in self._metadata.store.read_manifests()] if self._metadata else []
        readable = [each for each in manifests if not isinstance(each, CurveError)]
        # A metadata backup needs the key that seals it, and the master keys that wrap the keys of its volumes.
        metadata = Counter(key for each in readable for key in {each.key, *each.master_keys})
        unreadable = sum(not each.name for each in listed) + len(manifests) - len(readable)
        uses = [
            pb.KeyUse(key=key, active=key == sealer.active_key, backups=backups[key], metadata_backups=metadata[key])
            for key in sorted({*backups, *metadata, *(sealer.keyring.keys if sealer.keyring else ())})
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
        if request.directory:
            source, created_ms = await directory_steps.describe_source(
                self.context, request.directory, request.snapshot
            )
        else:
            source, created_ms = await self._describe_source(request.volume, request.sn)
        check_encrypted(source, self.context.repository)
        subject = request.directory or source.volume_id
        # The random part of the ID ends with a hash of the name, so that a backup can be found without reading it.
        tag = name_tag(name)
        backup_id = format.make_id(secrets.token_bytes(8 - len(tag)) + tag, source.cluster_id, subject, created_ms)
        series = format.series_of(backup_id)
        async with self.context.lock(f"{series}@{name}"):
            siblings = await self.catalog.list_backups(series=series)
            live = (each for each in siblings if each.state in (pb.STATE_RUNNING, pb.STATE_DONE))
            existing = next((each for each in live if each.name == name), None)
            if existing is None:
                source = replace(source, id=backup_id, name=name, labels=dict(request.labels))
                await self._submit(
                    Task(
                        id=backup_id,
                        kind="backup",
                        source=source,
                        temporary_snapshot=not source.sn,
                        snapshot=reserved_name(name) if request.reserved and not source.sn else request.snapshot,
                        full=request.full,
                    )
                )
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
        # An instant restore that has lost its task still needs the backup, and must be found by the check below.
        await self.resume_restores()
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
                return await self.runner.submit(Task(id=backup.id, kind="delete", source=_header_of(backup)))
            if (task := self.runner.get(backup.id)).kind == "delete" and not task.error:
                return task
            # The record of the backup's own task, or of a failed deletion, becomes that of this deletion. It restarts
            # at the first step of every deletion, which removes the temporary snapshot of an interrupted backup.
            return await self.runner.redirect(
                backup.id, kind="delete", step=DELETE_SNAPSHOT, error=None, done_bytes=0, total_bytes=0
            )

    async def verify(self, reference: str) -> Task:
        backup = await self.catalog.find(reference)
        # A backup without a name has an unreadable index, which the task reports like any other damage.
        source = _finished_header(backup) if backup.name else _header_of(backup)
        async with self.context.lock(f"verification of {source.id}"):
            for task in self.runner.list_tasks():
                if (task.kind, task.source.id) == ("verify", source.id) and not task.ended:
                    return task
            return await self._submit(Task(id=str(uuid.uuid4()), kind="verify", source=source))

    async def restore(
        self, reference: str, target: TargetVolume, *, user: str = "", allow_loss: bool = False, instant: bool = False
    ) -> Task:
        """Start a restore. With `allow_loss`, data that is lost reads as zeros, and the task lists it.

        With `instant`, the volume is usable when this returns. A later request with `allow_loss` applies to its task.
        """
        if allow_loss and (unfinished := await self._accept_loss(reference, target.path)):
            return unfinished
        source = _finished_header(await self.catalog.find(reference))
        if instant and source.filesystem:
            raise InvalidArgument(
                "only a block volume can be restored instantly", where=reference, todo="Omit --instant"
            )
        task = Task(id="", kind="restore", source=source, target=target, user=user, partial=allow_loss, instant=instant)
        return await (self._create_directory(task) if source.filesystem else self._create_volume(task))

    async def _accept_loss(self, reference: str, path: str) -> Task | None:
        """Let the unfinished instant restore of a backup at `path` write zeros for what is lost, if there is one."""
        backup_id = reference if format.is_id(reference) else (await self.catalog.find(reference)).id
        for run in self.runner.list_runs():
            task = run.task
            has_volume = task.instant and task.source.id == backup_id and task.volume_id > 0
            if has_volume and task.volume_id == await self._find_volume_id(path):
                try:
                    await self.context.repository.read_index(backup_id)
                except (NotFound, Corruption):
                    # Without its index the whole backup is lost, and all the rest of the volume would become zeros.
                    # That takes a flag of its own, because an earlier `partial` did not agree to a loss of this size.
                    return await self.runner.redirect(task.id, partial=True, without_index=True)
                return task if task.partial else await self.runner.redirect(task.id, partial=True)
        return None

    async def fetch(self, task_id: str, offset: int, length: int) -> str:
        """Restore a range of a volume ahead of the rest of an instant restore, because a read is waiting for it.

        Returns "" if that is done, or else the cause of the delay.
        """
        # The volume may have lost its task. This starts one, which serves the reader's next request.
        if (run := self.runner.get_run(task_id)) is None:
            await self.resume_restores()
        return await run.fetch(offset, length) if run and run.fetch else "the restore task is starting"

    async def resume_restores(self) -> None:
        """Start a task for each volume that is being restored and has none, as after a restore of the metadata."""
        async with self.context.lock("instant restores"):
            running = {task.id for task in self.runner.list_tasks() if not task.ended}
            for volume in (await self.context.mds.restores.List(mds_pb2.Empty())).entries:
                # Tasks start and end during the request. `running` covers one that has ended since, whose volume may
                # still be listed. `get_run` covers one that has started since.
                if (task_id := volume.restore.task) not in running and self.runner.get_run(task_id) is None:
                    source = BackupHeader(id=volume.restore.backup)
                    target = TargetVolume(path=volume.path)
                    task = Task(id=task_id, kind="restore", source=source, target=target, instant=True)
                    # Prefer the task's old record if there is one. The volume exists, so only its data remains to be
                    # copied.
                    task = self.context.table.tasks.get(task_id, task)
                    await self.runner.submit(replace(task, step="fill", volume_id=volume.id, error=None))

    async def copy(self, volume: mds_pb2.VolumeRef, sn: int, target: TargetVolume, *, user: str = "") -> Task:
        source, _ = await self._describe_source(volume, sn)
        return await self._create_volume(
            Task(id="", kind="copy", source=source, target=target, temporary_snapshot=not sn, user=user)
        )

    async def clone(self, volume: mds_pb2.VolumeRef, target: TargetVolume, *, user: str) -> Task:
        """Clone a volume, and return once the clone is usable or the task has turned into a full copy.

        The task becomes a copy if the MDS refuses to let the clone share its source's data, for example because the
        source's disks lack the space. Otherwise it ends as soon as the clone exists.
        """
        source, _ = await self._describe_source(volume, 0)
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

    async def _describe_source(self, reference: mds_pb2.VolumeRef, sn: int) -> tuple[BackupHeader, int]:
        """Describe a volume or one of its snapshots, and also return the volume's creation time."""
        context = self.context
        snapshot = None
        if sn:
            snapshot = await context.mds.snapshots.Get(snapshots_pb2.SnapshotRef(volume=reference, sn=sn))
        try:
            volume = await context.get_volume(mds_pb2.VolumeRef(id=snapshot.volume_id) if snapshot else reference)
        except NotFound:
            if snapshot is None:
                raise
            # A snapshot can outlive its volume.
            volume = mds_pb2.Volume(id=snapshot.volume_id, created_ms=snapshot.created_ms)
        if volume.directory:
            raise InvalidArgument("this is a directory", where=volume.path, todo="Give the path of a volume")
        header = BackupHeader(
            id="",
            cluster_id=await context.get_cluster_id(),
            volume_id=volume.id,
            volume_path=snapshot.volume_path if snapshot else volume.path,
            owner=(snapshot or volume).owner,
            pool=(snapshot or volume).pool,
            size=(snapshot or volume).size,
            sn=sn,
            created_ms=snapshot.created_ms if snapshot else 0,
            volume_labels=dict(volume.labels),
            source_encrypted=(snapshot or volume).encrypted,
            properties=volume_properties.from_reply((snapshot or volume).properties),
        )
        return header, volume.created_ms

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
        # `restored_ms` is the time at which the MDS's metadata was last recovered from a backup. The task records it to
        # notice a later recovery. That could move its finished volume, already in use, back to STAGING_DIRECTORY, where
        # the task must then neither overwrite nor delete it.
        async with self.context.lock(target.path):
            started = await self._find_earlier(task, self._find_volume_id) or await self._submit(
                replace(task, restored_ms=await get_restore_time(self.context))
            )
        return await self._wait_until(started.id, lambda task: bool(task.volume_id))

    async def _create_directory(self, task: Task) -> Task:
        """Start a task that restores a quota directory, unless it does not fit."""
        async with self.context.lock(task.target.path):
            if earlier := await self._find_earlier(task, partial(directory_steps.find_ino, self.context)):
                return earlier
            await directory_steps.check_target(self.context, task)
            return await self._submit(replace(task, id=str(uuid.uuid4())))

    async def _find_volume_id(self, path: str) -> int:
        try:
            return (await self.context.get_volume(mds_pb2.VolumeRef(path=path))).id
        except NotFound:
            return 0

    async def _find_earlier(self, task: Task, find_id: Callable[[str], Awaitable[int]]) -> Task | None:
        """Return the task that `task` repeats, or None if its target is free. Raise AlreadyExists otherwise.

        `find_id` returns the `Task.volume_id` of whatever has a path, or 0.
        """
        path = task.target.path
        earlier = [each for each in self.runner.list_tasks() if each.target.path == path and not each.error]
        present = await find_id(path)
        # `occupied` means that the task cannot have the path. The first reason is that the path does not hold what the
        # request expects. It expects nothing (0), or else the volume that it `replaces`, which must still be there.
        occupied = present != task.target.replaces
        # The second reason is an unfinished task for the same path, even if its volume has not appeared there yet.
        for other in earlier:
            if other.instant and other.volume_id not in (0, present):
                # Its volume was renamed or deleted, which frees the path.
                continue
            # The other task is still creating something at the path, or has created what is there now.
            if not other.ended or (occupied and other.volume_id == present):
                if _request_of(other) == _request_of(task):
                    return other
                occupied = True
        if occupied:
            kind = "file or directory" if task.source.filesystem else "volume"
            raise AlreadyExists(
                f"a {kind} exists or is being created at this path", where=path, todo="Choose another path"
            )
        return None

    async def _submit(self, task: Task) -> Task:
        """Start a task, unless its record is too large or its backup is being deleted."""
        if len(msgspec.json.encode(task)) > _MAX_RECORD_BYTES:
            raise InvalidArgument(f"the labels exceed {format_size(_MAX_RECORD_BYTES)}", todo="Use shorter labels")
        async with self.context.lock(f"use of {task.source.id}"):
            if (other := self.context.table.tasks.get(task.source.id)) and other.kind == "delete" and not other.error:
                raise _being_deleted(task.source.id)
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


def _request_of(task: Task) -> tuple[object, ...]:
    """Return what must be equal for a request to count as a repetition."""
    source = task.source
    target = task.target
    # The number of a temporary snapshot was not part of the request, and a repetition has none yet.
    sn = 0 if task.temporary_snapshot else source.sn
    settings = target.size, target.max_files, target.pool, target.owner, task.encrypts_target
    return task.kind, source.id, source.volume_id, sn, settings, task.user, task.partial, task.instant


def _finished_header(backup: pb.Backup) -> BackupHeader:
    """Return the description of a complete backup. Raise CurveError if it is in any other state."""
    if backup.state == pb.STATE_FAILED:
        raise to_exception(backup.error)
    if backup.state == pb.STATE_DELETING:
        raise _being_deleted(backup.id)
    if backup.state == pb.STATE_RUNNING:
        raise FailedPrecondition("the backup is not finished", where=backup.id, todo="See `curve backup tasks`")
    return _header_of(backup)


def _header_of(backup: pb.Backup) -> BackupHeader:
    fields = {name: getattr(backup, name) for name in BackupHeader.__struct_fields__}
    fields["properties"] = volume_properties.from_reply(backup.properties)
    return msgspec.convert(fields, BackupHeader)


def _being_deleted(reference: str) -> NotFound:
    return NotFound("the backup is being deleted", where=reference, todo="Choose another one: curve backup list")
