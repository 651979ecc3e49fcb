"""The gRPC interface of the snapshotclone service.

Of the service's instances, one is *active* and serves `Backups` and `Replications`. It hands uploads and downloads to
the others through `Transfers`. With TLS, a call needs an administrator's certificate, unless it also allows a viewer's.
"""

import json
from collections.abc import Callable
from typing import Any

from curve_storage.errors import PermissionDenied
from curve_storage.proto import backups_pb2 as pb
from curve_storage.proto import backups_pb2_grpc, mds_pb2, replications_pb2, replications_pb2_grpc
from curve_storage.rpc import caller_identity
from curve_storage.snapshotclone.api import rest_actions
from curve_storage.snapshotclone.replication.manager import ReplicationManager
from curve_storage.snapshotclone.state.tasks import TargetVolume, Task
from curve_storage.snapshotclone.steps.transfer_worker import TransferWorker
from curve_storage.snapshotclone.store.format import BackupHeader
from curve_storage.snapshotclone.tasks.manager import Manager
from curve_storage.snapshotclone.tasks.messages import error_message, task_state
from curve_storage.telemetry import claims
from curve_storage.units import CHUNK_SIZE, MiB

PAGE_BYTES = MiB
"""The size at which a reply of `List` is cut off, so that the caller asks for the next page."""


def _check_caller(context: Any, subject: str, *also_allowed: caller_identity.Caller) -> None:
    """Raise PermissionDenied unless the client's certificate is an administrator's or one of `also_allowed`."""
    names = context.auth_context().get("x509_subject_alternative_name", ())
    caller = caller_identity.identify([name.decode(errors="replace") for name in names], require_role=True)
    if caller not in (caller_identity.ADMINISTRATOR, *also_allowed):
        raise PermissionDenied(
            f"the certificate of a {caller.role.value} does not allow access to {subject}",
            todo=f"Use a certificate with the URI {caller_identity.ADMINISTRATOR.uri}",
        )


class BackupsService(backups_pb2_grpc.BackupsServicer):
    """Implements `Backups` of backups.proto. `get_manager` raises NotLeader unless this instance is active."""

    def __init__(self, get_manager: Callable[[], Manager], *, tls: bool) -> None:
        self._get_manager = get_manager
        self._tls = tls

    def _authorize(self, context: Any, *also_allowed: caller_identity.Caller) -> Manager:
        if self._tls:
            _check_caller(context, "backups", *also_allowed)
        return self._get_manager()

    async def GetStatus(self, request: mds_pb2.Empty, context: Any) -> pb.BackupStatus:
        return await self._authorize(context, caller_identity.VIEWER).describe()

    async def BackUpMetadata(self, request: mds_pb2.Empty, context: Any) -> pb.BackupStatus:
        return await self._authorize(context).back_up_metadata()

    async def ListKeys(self, request: mds_pb2.Empty, context: Any) -> pb.ListKeysReply:
        return await self._authorize(context).list_keys()

    async def Create(self, request: pb.CreateBackupRequest, context: Any) -> pb.Backup:
        return await self._authorize(context).create_backup(request)

    async def Get(self, request: pb.BackupRef, context: Any) -> pb.Backup:
        return await self._authorize(context).catalog.find(request.backup)

    async def List(self, request: pb.ListBackupsRequest, context: Any) -> pb.ListBackupsReply:
        catalog = self._authorize(context, caller_identity.VIEWER).catalog
        path = request.volume_path
        labels = dict(request.labels)

        def wanted(header: BackupHeader) -> bool:
            has_labels = not labels or labels.items() <= _searchable_labels(header).items()
            # An unreadable backup has no name, and may have any labels.
            return path in ("", header.volume_path) and (has_labels or not header.name)

        # A general listing also includes the backups that other clusters have reported as vanished. That costs another
        # listing of the store, which a lookup by name or path skips: it is frequent, and is for this cluster's volumes.
        is_survey = not (path or request.name)
        backups, more = await catalog.list_page(
            wanted, after=request.start_after, name=request.name, with_reported=is_survey
        )
        reply = pb.ListBackupsReply(more=more)
        size = 0
        for backup in backups:
            if size >= PAGE_BYTES:
                reply.more = True
                break
            reply.backups.append(backup)
            size += backup.ByteSize()
        return reply

    async def ListLatest(self, request: mds_pb2.Empty, context: Any) -> pb.ListLatestReply:
        return pb.ListLatestReply(backups=await self._authorize(context, caller_identity.VIEWER).catalog.list_latest())

    async def Delete(self, request: pb.BackupRef, context: Any) -> pb.Task:
        manager = self._authorize(context)
        return _describe(manager, await manager.delete_backup(request.backup))

    async def Verify(self, request: pb.BackupRef, context: Any) -> pb.Task:
        manager = self._authorize(context)
        return _describe(manager, await manager.verify(request.backup))

    async def Restore(self, request: pb.RestoreRequest, context: Any) -> pb.Task:
        manager = self._authorize(context)
        task = await manager.restore(
            request.backup, _target(request.target), allow_loss=request.partial, instant=request.instant
        )
        return _describe(manager, task)

    async def Fetch(self, request: pb.FetchRequest, context: Any) -> pb.FetchReply:
        """Ask for a range of a volume that is in use while it is being restored (an *instant* restore).

        The MDS relays this from a node. The caller repeats it until `waiting_for` is empty and the blocks are there.
        """
        offset = request.chunk * CHUNK_SIZE + request.offset
        restores = self._authorize(context).instant_restores
        return pb.FetchReply(waiting_for=await restores.fetch(request.task, offset, request.length))

    async def Copy(self, request: pb.CopyRequest, context: Any) -> pb.Task:
        manager = self._authorize(context)
        return _describe(manager, await manager.copy(request.volume, request.sn, _target(request.target)))

    async def GetTask(self, request: pb.TaskRef, context: Any) -> pb.Task:
        manager = self._authorize(context)
        return _describe(manager, manager.runner.get(request.id))

    async def CancelTask(self, request: pb.TaskRef, context: Any) -> pb.Task:
        manager = self._authorize(context)
        return _describe(manager, await manager.cancel(request.id))

    async def ListTasks(self, request: mds_pb2.Empty, context: Any) -> pb.ListTasksReply:
        manager = self._authorize(context)
        return pb.ListTasksReply(tasks=[_describe(manager, task) for task in manager.runner.list_tasks()])

    async def Rest(self, request: pb.RestRequest, context: Any) -> pb.RestReply:
        """Perform an action of the REST interface, and return its JSON reply."""
        reply = await rest_actions.perform(self._authorize(context), request.user, request.parameters)
        return pb.RestReply(json=json.dumps(reply))


class TransfersService(backups_pb2_grpc.TransfersServicer):
    """Implements `Transfers` of backups.proto, whether or not this instance is active."""

    def __init__(self, worker: TransferWorker, *, tls: bool) -> None:
        self._worker = worker
        self._tls = tls

    async def Transfer(self, request: pb.TransferRequest, context: Any) -> pb.TransferReply:
        if self._tls:
            _check_caller(context, "backups")
        return await self._worker.perform(request)


class ReplicationsService(replications_pb2_grpc.ReplicationsServicer):
    """Implements replications.proto. `get_manager` raises NotLeader unless this instance is active."""

    def __init__(self, get_manager: Callable[[], ReplicationManager], *, tls: bool) -> None:
        self._get_manager = get_manager
        self._tls = tls

    def _authorize(self, context: Any, *also_allowed: caller_identity.Caller) -> ReplicationManager:
        if self._tls:
            _check_caller(context, "replications", *also_allowed)
        return self._get_manager()

    async def Apply(self, request: replications_pb2.ApplyRequest, context: Any) -> replications_pb2.Replication:
        return await self._authorize(context).apply(request)

    async def Get(self, request: replications_pb2.ReplicationRef, context: Any) -> replications_pb2.Replication:
        return await self._authorize(context, caller_identity.VIEWER).get(request.name)

    async def List(self, request: mds_pb2.Empty, context: Any) -> replications_pb2.ListReplicationsReply:
        manager = self._authorize(context, caller_identity.VIEWER)
        return replications_pb2.ListReplicationsReply(replications=await manager.list_all())

    async def Delete(self, request: replications_pb2.ReplicationRef, context: Any) -> mds_pb2.Empty:
        await self._authorize(context).delete(request.name)
        return mds_pb2.Empty()


def _searchable_labels(header: BackupHeader) -> dict[str, str]:
    """Return the labels of a backup and its volume. A manual backup gets the namespace of the volume's PVC."""
    labels = header.volume_labels | header.labels
    namespace, _, _ = claims.claim_of(labels)
    return {claims.NAMESPACE_LABEL: namespace} | labels if namespace else labels


def _target(target: pb.Target) -> TargetVolume:
    return TargetVolume(
        path=target.path,
        size=target.size,
        pool=target.pool,
        owner=target.owner,
        labels=dict(target.labels),
        iops=target.throttle.iops,
        bytes_per_second=target.throttle.bytes_per_second,
        max_files=target.max_files if target.HasField("max_files") else None,
        encrypted=target.encrypted if target.HasField("encrypted") else None,
    )


def _describe(manager: Manager, task: Task) -> pb.Task:
    return pb.Task(
        id=task.id,
        kind=task.kind,
        state=task_state(task),
        source="@".join(filter(None, (task.source.volume_path, task.source.name))) or task.source.id,
        target=task.target.path,
        done_bytes=task.done_bytes,
        total_bytes=task.total_bytes,
        created_ms=task.created_ms,
        error=error_message(manager.runner.get_error(task)),
        volume_id=task.volume_id,
        problems=task.problems,
        problem_count=task.problem_count,
    )
