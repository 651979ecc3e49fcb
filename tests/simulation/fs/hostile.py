"""A client that keeps using its token after its mount was released, and uses tokens for what they do not cover."""

import asyncio
import errno
import itertools
import random
import stat
from collections.abc import Awaitable, Callable
from typing import Any

from curve_storage.client.cluster import Cluster
from curve_storage.client.stall_monitor import StallMonitor
from curve_storage.errors import CurveError, Fenced, PermissionDenied
from curve_storage.fs.admin import eviction, quotas
from curve_storage.fs.client.meta.access_grant import AccessGrant
from curve_storage.fs.client.meta.client import RemoteMetadataClient
from curve_storage.fs.protocol.model import ROOT_INO
from curve_storage.fs.protocol.requests.base import SCOPE, BaseQuery
from curve_storage.fs.protocol.requests.codec import Command
from curve_storage.fs.protocol.requests.compaction import Compact, ForgetChangedChunks
from curve_storage.fs.protocol.requests.directories import CreateInode
from curve_storage.fs.protocol.requests.gc import CollectGarbage
from curve_storage.fs.protocol.requests.partitions import ExportPage
from curve_storage.fs.protocol.requests.quotas import GetUsage, SetQuota
from curve_storage.fs.protocol.requests.restores import AddRestoredItems
from curve_storage.fs.protocol.requests.sessions import RenewMaintenance
from curve_storage.fs.protocol.requests.snapshots import BeginCapture, EndCapture, GetSnapshotPage, ReadView
from curve_storage.fs.protocol.requests.space import HoldGarbage, RecordOrphanScan, ReportStore
from curve_storage.fs.protocol.requests.trash import ExpireTrash, PurgeTrash, RestoreTrash
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.wire.token import Keyring
from tests.simulation.cluster.world import KEYRING
from tests.simulation.fs.quotas import MAX_BYTES, MAX_FILES, TREE
from tests.simulation.fs.world import FILESYSTEM, FilesWorld

_TIMEOUT = 3.0
_MAINTENANCE_REQUESTS = (
    RenewMaintenance(), ReportStore(1, 0, 1), CollectGarbage(early=True), Compact(ROOT_INO, 0, 0, 0, [1], []),
    ForgetChangedChunks([]), RecordOrphanScan(), ExpireTrash(), RestoreTrash(1, ROOT_INO, b"hostile", 0),
    ExportPage(1, b""), BeginCapture(1, 0), EndCapture(1, drop=True), AddRestoredItems(1, [], borrow=True),
    ReadView(1, [], create=True), GetSnapshotPage(1, 0),
)  # fmt: skip


class HostileClient:
    """Creates the quota directory as the administrator, and then sends unauthorized requests until the faults end.

    Args:
        retry: Repeats a call until it succeeds.
    """

    def __init__(self, world: FilesWorld, retry: Callable[[Callable[[], Awaitable[Any]]], Awaitable[Any]]) -> None:
        self._world = world
        self._retry = retry
        self._rng = random.Random(world.rng.getrandbits(64))
        self._mounts = itertools.count(1000)

    async def run(self, cluster: Cluster) -> None:
        world = self._world
        mount = next(self._mounts)
        await self._retry(lambda: quotas.create(cluster, FILESYSTEM, TREE, max_bytes=MAX_BYTES, max_files=MAX_FILES))
        request = pb.MountRequest(name=FILESYSTEM, mount=pb.Mount(id=mount, node="hostile", path="/mnt"))
        access = await self._retry(lambda: cluster.mds.filesystems.OpenMount(request, timeout=10))
        for forbidden in _MAINTENANCE_REQUESTS:
            if await self._is_served(cluster, access, mount, forbidden):
                world.fail(f"{forbidden} of a mount was served")
        await self._retry(lambda: eviction.release(cluster, FILESYSTEM, mount))
        foreign = pb.Access()
        foreign.CopyFrom(access)
        foreign.token = Keyring.load(KEYRING, cluster.clock).sign(
            f"{SCOPE}:{access.filesystem.id + 1}", epoch=mount + 500, rights="rw", expires=cluster.clock.wall() + 3600
        )
        attacks = [
            ("a released mount", access, mount),
            ("a mount that names another session", access, mount + 500),
            ("a mount that poses as an administrator", access, 0),
            ("a mount of another file system", foreign, mount + 500),
        ]
        for (who, credentials, session), change in itertools.cycle(itertools.product(attacks, (False, True))):
            if world.calm:
                return
            attack = self._choose_command(session) if change else GetUsage()
            if await self._is_served(cluster, credentials, session, attack):
                world.fail(f"a {'command' if change else 'query'} of {who} was served")
            await asyncio.sleep(self._rng.uniform(0.1, 1.5))

    def _choose_command(self, session: int) -> Command:
        if not session:
            return self._rng.choice((SetQuota(0, 0, TREE.encode()), HoldGarbage(3600), PurgeTrash([1])))
        return self._rng.choice((CreateInode(ROOT_INO, b"hostile", stat.S_IFREG, 0, 0, 0, 1), RenewMaintenance()))

    async def _is_served(self, cluster: Cluster, access: pb.Access, session: int, request: Any) -> bool:
        async def keep_token() -> pb.Access:
            return access

        grant = AccessGrant(access, keep_token, self._rng.choice((1, 0xFFFF_FFFF)))
        monitor = StallMonitor(cluster.clock, grant.where)
        partitions = RemoteMetadataClient(cluster, grant, monitor, session=session, timeout=_TIMEOUT)
        try:
            send = partitions.query if isinstance(request, BaseQuery) else partitions.execute
            await send(ROOT_INO, request, expected=errno.errorcode)
        except CurveError as error:
            self._world.counts["hostile requests refused"] += isinstance(error, (Fenced, PermissionDenied))
            return False
        finally:
            await partitions.close()
        return True
