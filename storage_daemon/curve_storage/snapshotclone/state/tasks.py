"""The records of tasks, which only the active instance can write to etcd.

A *task* is a long operation, such as a backup or a restore, that runs as a sequence of named steps. The same table also
stores *states*, which are the records of the background work. Every value in etcd is JSON behind a CRC-32C.

A "copy" task makes an independent volume from an existing one. A "clone" task makes one that shares its source's data
and is usable at once. The *REST user* is a caller of the original Curve's REST interface (see `api.rest_actions`).

The *active* instance of the snapshotclone service is the one that leads its election. Writes are *fenced*: etcd accepts
them only while the writer still leads. A *deposed* instance has lost its leadership, and may not know it yet.
"""

import asyncio
from contextlib import suppress
from typing import Literal

import crc32c
import msgspec

from curve_storage.coordination.etcd import EtcdClient
from curve_storage.coordination.fenced_store import FencedStore
from curve_storage.errors import CurveError, NotLeader
from curve_storage.snapshotclone.store.format import BackupHeader
from curve_storage.telemetry import logs

_PREFIX = b"snapshotclone/task/"
_STATE_PREFIX = b"snapshotclone/state/"
Kind = Literal["backup", "delete", "verify", "restore", "copy", "clone"]
CLEAN_UP = "clean up"
"""The last step of tasks that create something. It also runs after a failure."""
DELETE_SNAPSHOT = "delete snapshot"
"""The first step of a deletion. It removes the temporary snapshot of a backup that the deletion has interrupted."""
ENDED = "ended"
_CHECKSUM_BYTES = 4

log = logs.get("snapshotclone")


class TaskError(msgspec.Struct, frozen=True):
    """The fields of a CurveError."""

    code: str
    what: str
    where: str
    todo: str

    @classmethod
    def of(cls, error: CurveError) -> TaskError:
        return cls(error.code, error.what, error.where, error.todo)


class TargetVolume(msgspec.Struct, frozen=True, kw_only=True):
    """The volume or quota directory that a task creates.

    `replaces` is the ID of the volume that it displaces into the trash. If `encrypted` is None, it is like its source.
    """

    path: str = ""
    size: int = 0
    pool: str = ""
    owner: str = ""
    labels: dict[str, str] = {}
    iops: int = 0
    bytes_per_second: int = 0
    replaces: int = 0
    max_files: int | None = None
    encrypted: bool | None = None


class Task(msgspec.Struct, frozen=True, kw_only=True):
    """A long operation and how far it has come.

    Attributes:
        source: The backup that the task writes or reads. For a copy or clone, it describes only the source volume.
        step: The step to run next.
        cursor: All chunks before this index have been transferred. A verification counts pages instead, the parts
            of a backup that list its data.
        temporary_snapshot: Whether the task takes a snapshot of its own.
        snapshot: The name of the existing file system snapshot that the task backs up, or of a snapshot that the CSI
            driver has taken in advance (reserved) to serve as its temporary one.
        full: Whether the backup uploads everything, instead of sharing data with earlier ones.
        is_excess: Whether the backup was admitted although its namespace is over its limit (see `namespace_limit`).
        parents: The earlier backups whose stored data any attempt of this backup shares. Garbage collection must keep
            that data even if they are deleted.
        has_index: Whether the backup may have written its index, the object that makes it visible and complete.
        partial: Whether the restore writes zeros for lost data instead of failing.
        without_index: Whether an instant restore fills the rest of its volume with zeros, because the user has
            requested `partial` after the backup's index was lost.
        instant: Whether the restore creates a usable volume first, and copies the data afterwards.
        flatten: Whether the REST user has asked to make the new volume independent by copying the data that it shares.
        volume_id: The ID of the target volume or the inode number of the target directory, once it exists.
        restored_ms: The time of the last restore of the cluster's metadata before the task began. A task builds its
            volume under a temporary path and then renames it. A later restore of the metadata can undo that rename
            although the volume is already in use. If the time has changed, the task therefore neither overwrites nor
            deletes its volume.
        rescued_epoch: Lets the task notice a *rescue*, in which a volume continues from a minority of its replicas and
            may lose writes. Each rescue gives the volume a new `rescued_epoch`. A backup or copy keeps the value that
            the requested snapshot had when the task began, and fails if another rescue affects that snapshot. A restore
            keeps the value that its target volume had when the last check of all its blocks began.
        user: The REST user whose clone task this is. Such a record stays until that user removes it.
        problems: The first of the `problem_count` damaged objects or lost ranges that the task has found.
    """

    id: str
    kind: Kind
    source: BackupHeader
    target: TargetVolume = TargetVolume()
    created_ms: int = 0
    step: str = ""
    cursor: int = 0
    done_bytes: int = 0
    total_bytes: int = 0
    temporary_snapshot: bool = False
    snapshot: str = ""
    full: bool = False
    is_excess: bool = False
    parents: tuple[str, ...] = ()
    has_index: bool = False
    partial: bool = False
    without_index: bool = False
    instant: bool = False
    flatten: bool = False
    volume_id: int = 0
    restored_ms: int = 0
    rescued_epoch: int = 0
    user: str = ""
    problems: tuple[str, ...] = ()
    problem_count: int = 0
    error: TaskError | None = None

    @property
    def ended(self) -> bool:
        return self.step == ENDED

    @property
    def encrypts_target(self) -> bool:
        return self.source.source_encrypted if self.target.encrypted is None else self.target.encrypted

    @property
    def is_cancellable(self) -> bool:
        """Whether the task can still fail without leaving a volume that may be in use."""
        is_usable = self.kind == "clone" or (self.instant and self.volume_id)
        # The step "publish" gives the finished volume its final path, from when on applications can use it.
        return not (self.error or is_usable or self.step in ("publish", CLEAN_UP, ENDED))

    @property
    def percent(self) -> int:
        return 100 if self.ended and not self.error else min(99, 100 * self.done_bytes // max(1, self.total_bytes))


class TaskTable:
    """The tasks in etcd, mirrored in `tasks`. Writes raise NotLeader or Aborted once this instance is deposed."""

    def __init__(self, etcd: EtcdClient, fenced: FencedStore) -> None:
        self._etcd = etcd
        self._fenced = fenced
        self._writing = asyncio.Lock()
        self._closed = False
        self.tasks: dict[str, Task] = {}

    async def load(self) -> None:
        await self.confirm_leadership()
        pairs, _ = await self._etcd.get_prefix(_PREFIX)
        for pair in pairs:
            try:
                checksum, body = pair.value[:_CHECKSUM_BYTES], pair.value[_CHECKSUM_BYTES:]
                if checksum != _checksum(body):
                    raise msgspec.DecodeError("the checksum does not match")
                task = msgspec.json.decode(body, type=Task)
            except msgspec.DecodeError as error:
                log.error("cannot read a task in etcd; it will not be resumed", key=repr(pair.key), error=str(error))
            else:
                self.tasks[task.id] = task

    def close(self) -> None:
        """Refuse further writes to etcd, which would otherwise succeed if this process became active again."""
        self._closed = True

    async def put(self, task: Task) -> None:
        await self._commit({task.id: task})

    async def remove(self, task_id: str) -> None:
        await self._commit({task_id: None})

    async def confirm_leadership(self) -> None:
        """Prove that no other instance has been active up to this moment.

        It commits an empty fenced transaction. Call it before an action that cannot be fenced, such as a deletion in
        the backup target, so that a deposed instance stops there.
        """
        await self._commit({})

    async def read_state[T](self, name: str, kind: type[T]) -> T | None:
        """Read a record of the service's background work from etcd. Return None if it is missing or damaged."""
        return next(iter((await self.read_states(name, kind)).values()), None)

    async def read_states[T](self, prefix: str, kind: type[T]) -> dict[str, T | None]:
        """Read the records of background work whose names start with `prefix` from etcd, by name.

        A damaged record is returned as None.
        """
        pairs, _ = await self._etcd.get_prefix(_STATE_PREFIX + prefix.encode())
        return {pair.key.removeprefix(_STATE_PREFIX).decode(): _decode_state(pair.value, kind) for pair in pairs}

    async def write_state(self, name: str, value: msgspec.Struct | None) -> None:
        """Store the progress of the service's background work. None deletes the record."""
        await self._commit({}, {_STATE_PREFIX + name.encode(): b"" if value is None else msgspec.json.encode(value)})

    async def _commit(self, changes: dict[str, Task | None], states: dict[bytes, bytes] | None = None) -> None:
        """Write tasks and encoded states in one fenced transaction. None and b"" delete a record."""

        async def commit() -> None:
            bodies = (states or {}) | {
                _PREFIX + key.encode(): msgspec.json.encode(task) if task else b"" for key, task in changes.items()
            }
            async with self._writing:
                if self._closed:
                    raise NotLeader("this snapshotclone instance is no longer active", todo="Retry the request")
                await self._fenced.commit(
                    {key: _checksum(body) + body for key, body in bodies.items() if body},
                    [key for key, body in bodies.items() if not body],
                )
                for key, task in changes.items():
                    if task is None:
                        self.tasks.pop(key, None)
                    else:
                        self.tasks[key] = task

        # Cancelling a commit would leave its outcome unknown, which ends the leadership.
        await asyncio.shield(commit())


def _decode_state[T](stored: bytes, kind: type[T]) -> T | None:
    checksum, body = stored[:_CHECKSUM_BYTES], stored[_CHECKSUM_BYTES:]
    if checksum != _checksum(body):
        return None
    with suppress(msgspec.DecodeError):
        return msgspec.json.decode(body, type=kind)
    return None


def _checksum(body: bytes) -> bytes:
    return int(crc32c.crc32c(body)).to_bytes(_CHECKSUM_BYTES, "little")
