"""The actions of the original Curve's REST interface, on top of `Manager`. See docs/reference/rest.md.

What that interface calls a snapshot is a backup here. A user may act only on the volumes and backups that it owns,
except for `root`.

A *clone task* is a task of the service that has a `user`, which only this interface sets. A *lazy* clone is usable
before its data has been copied, and to *flatten* it is to copy that data. The requests map to tasks as follows:

- Clone of a backup: a "restore". If lazy, it is `instant`, and copies its data while the volume is in use.
- Clone of a volume: a "clone", which shares the source's data, if it is lazy and in the same pool. Otherwise a "copy".
- Recover: a "restore" whose target `replaces` the existing volume.

`Task.flatten` records that the user has called Flatten.

A task that has ended stays listed until it expires. `runner.redirect` interrupts a task, changes fields of its record
and lets it continue from there.
"""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from enum import IntEnum
from typing import Any

from curve_storage import errors
from curve_storage.objectstore.api import VOLUME_LABEL
from curve_storage.proto import backups_pb2 as pb
from curve_storage.proto import mds_pb2
from curve_storage.rpc import holder_messages
from curve_storage.snapshotclone.state.tasks import TargetVolume, Task
from curve_storage.snapshotclone.tasks.manager import Manager

ROOT = "root"
MAX_TASKS_PER_USER = 1024
_MAX_PAGE = 500
_RESERVED_DIRECTORIES = ("csi", "object-stores", "lost+found")
"""The top-level directories that the CSI driver, file systems and a restore of the metadata create on first use."""
Reply = dict[str, Any]


class Code(IntEnum):
    """The result codes of the interface."""

    OK = 0
    INTERNAL = -1
    STOPPED = -4
    BAD_REQUEST = -5
    INVALID_USER = -7
    NOT_FOUND = -8
    INVALID_STATUS = -9
    NAME_MISMATCH = -11
    CANNOT_CANCEL = -14
    INVALID_SNAPSHOT = -15
    IN_USE = -16
    UNFINISHED = -17
    EXISTS = -19
    TOO_MANY_TASKS = -20
    UNSUPPORTED = -21


_CODES: Mapping[type[errors.CurveError], Code] = {
    errors.InvalidArgument: Code.BAD_REQUEST,
    errors.NotFound: Code.NOT_FOUND,
    errors.AlreadyExists: Code.EXISTS,
    errors.InUse: Code.IN_USE,
    errors.FailedPrecondition: Code.INVALID_STATUS,
    errors.Corruption: Code.INVALID_SNAPSHOT,
    errors.Overloaded: Code.TOO_MANY_TASKS,
}
# The numbers by which the interface reports the `Status` of a snapshot.
_SNAPSHOT_STATUS = {pb.STATE_DONE: 0, pb.STATE_RUNNING: 1, pb.STATE_DELETING: 2, pb.STATE_FAILED: 5}
# The values of `TaskStatus`. _META_INSTALLED means that a lazy clone is usable, but has not been flattened.
_DONE = 0
_CLONING = 1
_RECOVERING = 2
_ERROR = 5
_META_INSTALLED = 7
# The numbers of the original Curve's clone steps, which `NextStep` reports, by the name of the task's current step.
_NEXT_STEP = {"snapshot": 0, "create": 0, "clone": 0, "fill": 4, "flatten": 4, "publish": 6}
_END_STEP = 8


class _Refusal(Exception):
    """Ends an action. Its arguments are a `Code` and a message."""


def result(code: Code, message: str) -> Reply:
    return {"Code": str(code.value), "Message": message}


async def perform(manager: Manager, caller: str, parameters: Mapping[str, str]) -> Reply:
    """Perform the action in a query of the authenticated user `caller`, and return the reply."""
    try:
        return result(Code.OK, "Exec success.") | await _Request(manager, caller, parameters).perform()
    except _Refusal as refusal:
        return result(*refusal.args)
    except errors.CurveError as error:
        code = next((code for kind, code in _CODES.items() if isinstance(error, kind)), Code.INTERNAL)
        return result(code, str(error))


class _Request:
    def __init__(self, manager: Manager, caller: str, parameters: Mapping[str, str]) -> None:
        self._manager = manager
        self._parameters = {key: value for key, value in parameters.items() if value}
        self._user = self._parameters.get("User", caller)
        if caller not in (ROOT, self._user):
            raise _Refusal(Code.INVALID_USER, f"user {caller} cannot act as another user")

    async def perform(self) -> Reply:
        actions: dict[str, Callable[[], Awaitable[Reply]]] = {
            "CreateSnapshot": self._create_snapshot,
            "DeleteSnapshot": self._delete_snapshot,
            "CancelSnapshot": self._cancel_snapshot,
            "GetFileSnapshotInfo": self._list_snapshots,
            "GetFileSnapshotList": self._list_snapshots,
            "Clone": self._clone,
            "Recover": self._recover,
            "Flatten": self._flatten,
            "GetCloneTasks": self._list_tasks,
            "GetCloneTaskList": self._list_tasks,
            "GetCloneRefStatus": self._get_references,
            "CleanCloneTask": self._clean_task,
        }
        self._require("Version")
        if (action := actions.get(self._require("Action"))) is None:
            raise _Refusal(Code.BAD_REQUEST, f"Action must be one of {', '.join(actions)}")
        return await action()

    # ---- Snapshots

    async def _create_snapshot(self) -> Reply:
        self._check_task_limit()
        name = self._require("Name")
        volume = await self._get_volume("File")
        request = pb.CreateBackupRequest(volume=mds_pb2.VolumeRef(id=volume.id), name=name)
        return {"UUID": (await self._manager.create_backup(request)).id}

    async def _delete_snapshot(self) -> Reply:
        with suppress(errors.NotFound):
            await self._manager.delete_backup((await self._get_backup("UUID", "File")).id)
        return {}

    async def _cancel_snapshot(self) -> Reply:
        # The interface requires this parameter here, whereas `_get_backup` compares it only if it is given.
        self._require("File")
        backup = await self._get_backup("UUID", "File")
        if backup.state != pb.STATE_RUNNING:
            raise _Refusal(Code.CANNOT_CANCEL, "the snapshot is no longer pending. Use DeleteSnapshot")
        await self._manager.delete_backup(backup.id)
        return {}

    async def _list_snapshots(self) -> Reply:
        rows = [
            {
                "UUID": backup.id,
                "User": backup.owner,
                "File": backup.volume_path,
                "SeqNum": backup.sn,
                "Name": backup.name,
                "Time": backup.created_ms * 1000,
                "FileLength": backup.size,
                "Status": _SNAPSHOT_STATUS[backup.state],
                "Progress": backup.percent,
            }
            for backup in sorted(await self._manager.catalog.list_backups(), key=lambda backup: backup.created_ms)
            if not backup.filesystem
        ]
        return self._page("Snapshots", rows, UUID="UUID", File="File", Status="Status")

    # ---- Clones

    async def _clone(self) -> Reply:
        self._check_task_limit()
        manager = self._manager
        user = self._user
        lazy = self._is_lazy()
        path = self._require("Destination")
        pool = self._parameters.get("Poolset", "")
        await self._check_directory_owner(path)
        # The source is either the UUID of a backup or the path of a volume.
        if not self._require("Source").startswith("/"):
            target = TargetVolume(path=path, owner=user, pool=pool)
            backup = await self._get_backup("Source")
            return {"UUID": (await manager.restore(backup.id, target, user=user, instant=lazy)).id}
        volume = await self._get_volume("Source")
        source = mds_pb2.VolumeRef(id=volume.id)
        target = TargetVolume(path=path, owner=user, pool=pool or volume.pool)
        # A lazy clone shares data with its source, which is possible only within one pool.
        if not lazy or target.pool != volume.pool:
            return {"UUID": (await manager.copy(source, 0, target, user=user)).id}
        return {"UUID": (await manager.clone(source, target, user=user)).id}

    async def _recover(self) -> Reply:
        self._check_task_limit()
        self._is_lazy()  # The parameter must be valid, although it has no effect on a recovery.
        volume = await self._get_volume("Destination")
        backup = await self._get_backup("Source", "Destination")
        # A recovery restores into a new volume with a new ID, moves the old one to the trash, and takes its path. The
        # old one must therefore be unused, and whatever refers to it by its ID would not follow. The labels mark the
        # volumes of a file system's object store and of a PVC.
        if {VOLUME_LABEL, "csi.driver"} & set(volume.labels):
            raise _Refusal(
                Code.UNSUPPORTED, "cannot replace the volume of a PVC or a file system. Restore into a new volume"
            )
        if holder_messages.is_held(volume) or volume.shared or volume.snapshots:
            raise _Refusal(Code.INVALID_STATUS, "detach the volume and delete its local snapshots first")
        target = TargetVolume(
            path=volume.path,
            size=max(volume.size, backup.size),
            pool=volume.pool,
            owner=volume.owner,
            labels=dict(volume.labels),
            iops=volume.throttle.iops,
            bytes_per_second=volume.throttle.bytes_per_second,
            replaces=volume.id,
        )
        return {"UUID": (await self._manager.restore(backup.id, target, user=self._user)).id}

    async def _flatten(self) -> Reply:
        task = self._get_task()
        if task.error:
            raise _Refusal(Code.INVALID_STATUS, f"the task has failed: {task.error.what}")
        if _status_of(task) == _META_INSTALLED:
            # An instant restore copies its data without being asked.
            step = {} if task.instant else {"step": "flatten"}
            await self._manager.runner.redirect(task.id, flatten=True, **step)
        return {}

    async def _list_tasks(self) -> Reply:
        rows = [
            {
                "UUID": task.id,
                # 0 for a clone, 1 for a recovery.
                "TaskType": int(bool(task.target.replaces)),
                "User": task.user,
                "File": task.target.path,
                "Src": _source_of(task),
                # 0 if the source is a volume, 1 if it is a backup.
                "FileType": int(task.kind == "restore"),
                "IsLazy": task.kind == "clone" or task.instant,
                "NextStep": _NEXT_STEP.get("flatten" if _status_of(task) == _META_INSTALLED else task.step, _END_STEP),
                "Time": task.created_ms * 1000,
                "TaskStatus": _status_of(task),
                "Progress": task.percent,
            }
            for task in self._manager.runner.list_tasks()
            if task.user
        ]
        filters = {"Source": "Src", "Destination": "File", "Status": "TaskStatus", "Type": "TaskType"}
        return self._page("TaskInfos", rows, UUID="UUID", File="File", **filters)

    async def _get_references(self) -> Reply:
        source = self._require("Source")
        rows = [
            {"User": task.user, "File": task.target.path, "Inode": task.volume_id}
            for task in self._manager.runner.list_tasks()
            if task.user and self._user in (ROOT, task.user) and _source_of(task) == source
            if await self._needs_source(task)
        ]
        return {"RefStatus": int(bool(rows)), "TotalCount": len(rows), "CloneFileInfo": rows}

    async def _clean_task(self) -> Reply:
        with suppress(errors.NotFound):
            task = self._get_task()
            if await self._needs_source(task):
                raise _Refusal(Code.UNFINISHED, "the task is not finished. Wait for it, or flatten a lazy clone")
            # Without a user, the task is invisible here and expires like any other.
            await self._manager.runner.redirect(task.id, user="")
        return {}

    async def _needs_source(self, task: Task) -> bool:
        """Return whether a task, or the lazy clone that it has created, still depends on its source."""
        if _status_of(task) == _META_INSTALLED and not task.instant:
            with suppress(errors.NotFound):
                volume = await self._manager.context.get_volume(mds_pb2.VolumeRef(id=task.volume_id))
                return volume.dependent and not volume.deleted_ms
        return not task.ended

    # ---- Parameters and permissions

    def _require(self, name: str) -> str:
        if name not in self._parameters:
            raise _Refusal(Code.BAD_REQUEST, f"the parameter {name} is required")
        return self._parameters[name]

    def _is_lazy(self) -> bool:
        if (text := self._require("Lazy").lower()) not in ("true", "false", "1", "0"):
            raise _Refusal(Code.BAD_REQUEST, "Lazy must be true or false")
        return text in ("true", "1")

    def _number(self, name: str, default: int) -> int:
        text = self._parameters.get(name, str(default))
        if not text.isdecimal() or len(text) > 18:
            raise _Refusal(Code.BAD_REQUEST, f"{name} must be a number that is not negative")
        return int(text)

    def _page(self, key: str, rows: list[Reply], **filters: str) -> Reply:
        """Return a page of the user's rows. `filters` names the field with which each parameter is compared."""
        wanted = [(field, self._parameters[name]) for name, field in filters.items() if name in self._parameters]
        rows = [row for row in rows if self._user in (ROOT, row["User"])]
        rows = [row for row in rows if all(str(row[field]) == value for field, value in wanted)]
        start = self._number("Offset", 0)
        limit = min(self._number("Limit", 10), _MAX_PAGE)
        return {"TotalCount": len(rows), key: rows[start : start + limit]}

    def _check_owner(self, owner: str) -> None:
        if self._user not in (ROOT, owner):
            raise _Refusal(Code.INVALID_USER, f"user {self._user} is not the owner")

    async def _check_directory_owner(self, path: str) -> None:
        """Require that the user owns the directory of a new volume, unless that is the root directory."""
        if self._user == ROOT:
            return
        if (top := path.lstrip("/").partition("/")[0]) in _RESERVED_DIRECTORIES:
            raise _Refusal(Code.INVALID_USER, f"/{top} is reserved for Curve's own use. Choose another Destination")
        if parent := path.rstrip("/").rpartition("/")[0]:
            self._check_owner((await self._manager.context.get_volume(mds_pb2.VolumeRef(path=parent))).owner)

    def _check_task_limit(self) -> None:
        tasks = self._manager.context.table.tasks.values()
        if sum(self._user in (task.source.owner, task.target.owner) for task in tasks) >= MAX_TASKS_PER_USER:
            raise _Refusal(Code.TOO_MANY_TASKS, "the user has too many recent tasks. Retry when they have expired")

    async def _get_volume(self, parameter: str) -> mds_pb2.Volume:
        volume = await self._manager.context.get_volume(mds_pb2.VolumeRef(path=self._require(parameter)))
        self._check_owner(volume.owner)
        if volume.directory:
            raise _Refusal(Code.BAD_REQUEST, f"{parameter} must be a volume, not a directory")
        return volume

    async def _get_backup(self, parameter: str, path_parameter: str = "") -> pb.Backup:
        """Return the user's backup that `parameter` names. It must be of the volume in `path_parameter`, if any."""
        backup = await self._manager.catalog.find(self._require(parameter))
        self._check_owner(backup.owner)
        if backup.filesystem:
            raise _Refusal(Code.UNSUPPORTED, "this is a backup of shared files. Use `curve backup` instead")
        if self._parameters.get(path_parameter, backup.volume_path) != backup.volume_path:
            raise _Refusal(Code.NAME_MISMATCH, f"the snapshot belongs to {backup.volume_path}")
        return backup

    def _get_task(self) -> Task:
        task = self._manager.runner.get(self._require("UUID"))
        if not task.user:
            raise errors.NotFound("there is no such clone task", where=task.id)
        self._check_owner(task.user)
        return task


def _source_of(task: Task) -> str:
    return task.source.id or task.source.volume_path


def _status_of(task: Task) -> int:
    """Return the `TaskStatus` that the interface reports for a task."""
    # Clients expect a lazy clone to keep this status until they call Flatten, even if the copy has finished.
    if task.instant and task.volume_id and not (task.flatten or task.error):
        return _META_INSTALLED
    if not task.ended:
        return _RECOVERING if task.target.replaces else _CLONING
    if task.error:
        return _ERROR
    # A "clone" task ends as soon as its volume is usable. Flatten starts it again.
    return _META_INSTALLED if task.kind == "clone" and not task.flatten else _DONE
