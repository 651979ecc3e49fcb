"""The client of the snapshotclone service, which makes and restores backups, and copies block volumes.

A backup normally takes its own snapshot. To back up several volumes as of one instant, the CSI driver instead takes
their snapshots together beforehand. Each is *reserved* for its backup, which finds it under `reserved_name`.
"""

import asyncio
import hashlib
import re
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, cast

from grpc import aio

from curve_storage.errors import CurveError, DeadlineExceeded, Internal, NotLeader, Unavailable, all_errors
from curve_storage.proto import backups_pb2 as pb
from curve_storage.proto import backups_pb2_grpc, mds_pb2, replications_pb2_grpc
from curve_storage.rpc import audit
from curve_storage.rpc.channel import read_credentials, tcp_channel
from curve_storage.rpc.errors import from_rpc_error
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.startup.config import TlsFiles

STAGING_DIRECTORY = "/clone"
"""The MDS directory of the volumes that are being copied or restored. Each is named after the ID of its task."""
_UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_POLL_SECONDS = 0.25
_MIN_RETRY_SECONDS = 4 * _POLL_SECONDS
"""A failed call is repeated only if at least this much time remains for the pause and the next attempt."""
_OUTAGE_SECONDS = 120.0
"""How long `wait` tolerates that no instance of the service responds."""


def reserved_name(backup_name: str) -> str:
    """Return the name under which a snapshot is reserved for the backup with this name."""
    return f"snapshotclone-for-{backup_name}"


def name_tag(backup_name: str) -> bytes:
    """Return a four-byte hash of a backup's name, which becomes part of the backup's ID.

    The name itself is stored in the backup's index. With the tag, a search by name can rule out most backups by their
    IDs, without reading that index. Only a name that contains a UUID has a tag, as those from Kubernetes do, because
    other names could be guessed from the hash.
    """
    return hashlib.sha256(backup_name.encode()).digest()[:4] if _UUID.search(backup_name) else b""


def to_exception(error: pb.Error) -> CurveError:
    """Return the exception that the `error` field of a task or backup describes."""
    return all_errors().get(error.code, Internal)(error.what, where=error.where, todo=error.todo)


class BackupClient:
    """Calls the active snapshotclone instance, whose address it gets from the MDS. It needs no closing.

    Attributes:
        rpc: The stub of the `Backups` service. Its calls follow a failover for `deadline` seconds and raise only
            CurveErrors. They raise Unavailable at once if no instance is registered in etcd.
        replications: The stub of the `Replications` service, whose calls behave in the same way.
    """

    def __init__(self, mds: MdsClient, tls: TlsFiles | None, *, deadline: float = 30.0) -> None:
        channel = cast(aio.Channel, _LocatingChannel(mds, tls, deadline))
        self.rpc = backups_pb2_grpc.BackupsStub(channel)
        self.replications = replications_pb2_grpc.ReplicationsStub(channel)

    async def list_backups(
        self, *, volume_path: str = "", name: str = "", labels: Mapping[str, str] | None = None
    ) -> list[pb.Backup]:
        """Return all matching backups, oldest first."""
        request = pb.ListBackupsRequest(volume_path=volume_path, name=name, labels=labels)
        backups: list[pb.Backup] = []
        while True:
            page = await self.rpc.List(request)
            backups += page.backups
            if not page.more:
                return sorted(backups, key=lambda backup: (backup.created_ms, backup.sn))
            request.start_after = backups[-1].id

    async def wait(
        self, task_id: str, on_progress: Callable[[pb.Task], None] = lambda task: None, *, check: bool = True
    ) -> pb.Task:
        """Wait until a task ends, also across a restart of the service. With `check`, raise a failed task's error."""
        loop = asyncio.get_running_loop()
        answered = loop.time()
        while True:
            try:
                task: pb.Task = await self.rpc.GetTask(pb.TaskRef(id=task_id))
            except Unavailable, DeadlineExceeded:
                if loop.time() - answered > _OUTAGE_SECONDS:
                    raise
            else:
                answered = loop.time()
                on_progress(task)
                if check and task.state == pb.STATE_FAILED:
                    raise to_exception(task.error)
                if task.state != pb.STATE_RUNNING:
                    return task
            await asyncio.sleep(_POLL_SECONDS)


class _LocatingChannel:
    """Acts as a gRPC channel for the generated stub. Calls are rare, so each uses a connection of its own."""

    def __init__(self, mds: MdsClient, tls: TlsFiles | None, deadline: float) -> None:
        self._mds = mds
        self._tls = tls
        self._deadline = deadline

    def unary_unary(self, method: str, **codec: Any) -> Callable[..., Any]:
        return partial(self._call, method, codec)

    async def _call(self, method: str, codec: dict[str, Any], request: Any, *, timeout: float | None = None) -> Any:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + (timeout or self._deadline)
        while True:
            address = await self._locate(deadline - loop.time())
            where = f"snapshotclone {address}"
            try:
                async with tcp_channel(address, read_credentials(self._tls) if self._tls else None) as channel:
                    call = channel.unary_unary(method, **codec)
                    return await call(request, timeout=deadline - loop.time(), metadata=audit.client_metadata())
            except aio.AioRpcError as failure:
                error = from_rpc_error(failure, where=where)
            # An Unavailable error with another `where` is the service's own answer, and not a failure to reach it.
            is_failover = isinstance(error, NotLeader) or (isinstance(error, Unavailable) and error.where == where)
            if not is_failover or deadline - loop.time() < _MIN_RETRY_SECONDS:
                raise error
            await asyncio.sleep(_POLL_SECONDS)

    async def _locate(self, timeout: float) -> str:
        reply = await self._mds.backup_locator.Locate(mds_pb2.Empty(), timeout=timeout)
        if not reply.addresses:
            raise Unavailable(
                "the snapshotclone service, which makes backups and full copies, is not running or cannot reach etcd",
                todo="Try again. On Kubernetes, see the condition SnapShotCloneReady of the CurveCluster. Elsewhere, "
                "start curve-snapshotclone or read its log",
            )
        return str(reply.addresses[0])
