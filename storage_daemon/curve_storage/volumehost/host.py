"""The volumes attached to this node, by id, and what is done to them one at a time per volume."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Coroutine
from typing import Any, TypeVar

from curve_storage.client.config import load_client_config
from curve_storage.clock import Clock
from curve_storage.errors import (
    Aborted,
    Corruption,
    CurveError,
    FailedPrecondition,
    InvalidArgument,
    NewerVersion,
    NotFound,
    Unavailable,
)
from curve_storage.proto import mds_pb2
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.telemetry import logs
from curve_storage.volumehost import machine_id
from curve_storage.volumehost.block import orphans
from curve_storage.volumehost.block.attachment import Attachment, Node
from curve_storage.volumehost.config import VolumeHostConfig
from curve_storage.volumehost.fs.mount import FileMount
from curve_storage.volumehost.fs.registry import FileMounts
from curve_storage.volumehost.ipc.client import KeeperClient
from curve_storage.volumehost.state import Backend, Phase, StateStore, VolumeState
from curve_storage.volumehost.supervisor.process_handle import DataProcess
from curve_storage.volumehost.supervisor.supervised import Served, Upgraded
from curve_storage.volumehost.supervisor.warm_spare import Spare

_log = logs.get("host")
_KEEPER_EVERY = 2.0
_MDS_TIMEOUT = 10.0
_UPGRADE_AGAIN = 10.0
T = TypeVar("T")
ServedT = TypeVar("ServedT", bound=Served)


class VolumeHost:
    def __init__(self, config: VolumeHostConfig, clock: Clock) -> None:
        self.config = config
        self.attachments: dict[int, Attachment] = {}
        self.problems: list[str] = []
        self._newer: dict[int, NewerVersion] = {}
        """Volumes that a newer version has attached: what that means is not known here."""
        self.keeper_problem: str | None = "the keeper was not asked yet"
        keeper = KeeperClient(config.keeper)
        self._node = Node(
            config, StateStore(config.volumes), keeper, clock, Spare(config.root), machine_id.identity(config.root)
        )
        self.mounts = FileMounts(config, keeper, clock, self._client)
        self._node.spare.others_load = self.mounts.spare.others_load = self._loading
        self._mds: MdsClient | None = None
        self._keeper_check: asyncio.Task[None] | None = None
        self._running: set[asyncio.Task[Any]] = set()

    # -- life

    async def start(self) -> None:
        """Reconcile with what is there: every volume gets its data process back. Waits for the keeper."""
        self.config.volumes.mkdir(parents=True, exist_ok=True, mode=0o700)
        await self._wait_for_keeper()
        store = self._node.store
        resumed: list[Attachment] = []
        unreadable: set[int] = set()
        for volume_id in store.volume_ids():
            try:
                state = store.load(volume_id)
            except (Corruption, NewerVersion) as error:
                unreadable.add(volume_id)
                if isinstance(error, NewerVersion):
                    self._newer[volume_id] = error
                self.problems.append(str(error))
                _log.error("the state of a volume cannot be read", reason=str(error))
                continue
            if state is not None:
                resumed.append(Attachment(self._node, state))
        results = await asyncio.gather(*(self._resume(attachment) for attachment in resumed), return_exceptions=True)
        for attachment, result in zip(resumed, results, strict=True):
            if isinstance(result, BaseException):
                self.problems.append(f"volume {attachment.volume_id}: {result}")
                _log.error("a volume cannot be resumed", volume=attachment.volume_id, reason=repr(result))
        self.problems += await orphans.clean(self._node, set(self.attachments) | unreadable)
        self.problems += await self.mounts.start()
        self._node.spare.start()
        self._keeper_check = asyncio.get_running_loop().create_task(self._watch_keeper())

    def _served(self) -> list[Served]:
        return [*self.attachments.values(), *self.mounts.all.values()]

    def _loading(self) -> bool:
        return any(each.loading for each in self._served())

    @property
    def busy(self) -> bool:
        """An operation is under way."""
        return bool(self._running)

    def children(self) -> list[DataProcess]:
        """The data processes that this process has started."""
        return [each.process for each in self._served() if each.process is not None and each.process.own]

    def inherited(self) -> list[Served]:
        """What a living process of another host serves."""
        return [each for each in self._served() if each.process and each.process.alive and not each.process.own]

    async def replace_inherited(self) -> None:
        """By live upgrades, one after another, until none is left. One that fails leaves the old process serving."""
        while True:
            for served in self.inherited():
                if served in self.inherited():
                    await self._run(self._upgrade([served]))
            if not self.inherited():
                return
            await asyncio.sleep(_UPGRADE_AGAIN)

    async def _resume(self, attachment: Attachment) -> None:
        self.attachments[attachment.volume_id] = attachment
        async with attachment.lock:
            await attachment.resume()
            if self._node.store.load(attachment.volume_id) is None:
                del self.attachments[attachment.volume_id]

    async def stop(self) -> None:
        """Data processes go on serving; the next host finds them."""
        if self._keeper_check is not None:
            self._keeper_check.cancel()
        self._node.spare.close()
        if self._running:
            await asyncio.wait(self._running, timeout=5.0)
        for attachment in self.attachments.values():
            await attachment.release()
        await self.mounts.stop()
        if self._mds is not None:
            await self._mds.close()

    async def _wait_for_keeper(self) -> None:
        while True:
            try:
                await self._node.keeper.ping()
                self.keeper_problem = None
                return
            except CurveError as error:
                if self.keeper_problem != str(error):
                    _log.warning("waiting for the keeper", reason=str(error))
                    self.keeper_problem = str(error)
                await asyncio.sleep(0.2)

    async def _watch_keeper(self) -> None:
        while True:
            try:
                names = await self._node.keeper.names()
                self.keeper_problem = None
                for served in self._served():
                    if not served.lock.locked():
                        await served.ensure_kept(names)
            except (CurveError, OSError) as error:
                self.keeper_problem = str(error)
                _log.warning("the keeper is not in order", reason=str(error))
            await asyncio.sleep(_KEEPER_EVERY)

    # -- operations

    async def attach(self, volume_id: int, path: str, epoch: int, backend: Backend, *, read_only: bool) -> Attachment:
        """Idempotent. Raises FailedPrecondition when it is attached in another way, or the opening's own error."""
        if not volume_id:
            volume_id = await self._resolve(path)
        self._refuse_newer(volume_id)
        return await self._run(self._attach(volume_id, path, epoch, backend, read_only))

    async def _attach(self, volume_id: int, path: str, epoch: int, backend: Backend, read_only: bool) -> Attachment:
        while True:
            attachment = self.attachments.get(volume_id)
            if attachment is None:
                state = VolumeState(volume_id, path, epoch, backend, read_only, Phase.ATTACHING)
                attachment = self.attachments[volume_id] = Attachment(self._node, state)
                async with attachment.lock:
                    try:
                        await attachment.attach()
                    except BaseException:
                        del self.attachments[volume_id]
                        raise
                _log.info("attached", volume=volume_id, path=path, epoch=epoch, backend=backend)
                return attachment
            async with attachment.lock:
                if self.attachments.get(volume_id) is not attachment:
                    continue  # detached, or failed to attach, while this call waited
                state = attachment.state
                if epoch and epoch < state.epoch:
                    raise FailedPrecondition(
                        f"epoch {epoch} is older than {state.epoch}, at which it is attached",
                        where=path or str(volume_id),
                    )
                if state.fenced or epoch > state.epoch > 0:
                    # It went to another node and came back: what is attached here can write no more.
                    await self._detach_locked(attachment, force=False)
                    continue
                if state.backend is not backend or state.read_only != read_only:
                    raise FailedPrecondition(
                        f"already attached as {state.backend}{' read-only' if state.read_only else ''}",
                        where=path or str(volume_id),
                        todo="Detach it first",
                    )
                await attachment.bind()
                return attachment

    async def detach(self, volume_id: int, *, force: bool) -> None:
        """Idempotent. Raises InUse while the device is mounted or open, unless force."""
        self._refuse_newer(volume_id)
        await self._run(self._detach(volume_id, force))

    async def _detach(self, volume_id: int, force: bool) -> None:
        attachment = self.attachments.get(volume_id)
        if attachment is None:
            return
        async with attachment.lock:
            if self.attachments.get(volume_id) is attachment:
                await self._detach_locked(attachment, force=force)

    async def _detach_locked(self, attachment: Attachment, *, force: bool) -> None:
        await attachment.detach(force=force)
        del self.attachments[attachment.volume_id]
        _log.info("detached", volume=attachment.volume_id, path=attachment.state.path, force=force)

    async def resize(self, volume_id: int, size: int) -> Attachment:
        return await self._run(self._resize(self.get(volume_id), size))

    async def _resize(self, attachment: Attachment, size: int) -> Attachment:
        async with attachment.lock:
            await attachment.resize(size)
        return attachment

    async def upgrade(self, volume_id: int) -> list[tuple[int, Upgraded | CurveError]]:
        """One after another: the outcome per volume. volume_id 0: all."""
        self._node.spare.renew()
        chosen = [self.get(volume_id)] if volume_id else list(self.attachments.values())
        return [(each.volume_id, outcome) for each, outcome in await self._run(self._upgrade(chosen))]

    async def _upgrade(self, chosen: list[ServedT]) -> list[tuple[ServedT, Upgraded | CurveError]]:
        outcomes: list[tuple[ServedT, Upgraded | CurveError]] = []
        for served in chosen:
            async with served.lock:
                try:
                    outcomes.append((served, await served.upgrade()))
                except (CurveError, OSError) as error:
                    _log.error("upgrade failed", path=served.where, reason=str(error))
                    told = error if isinstance(error, CurveError) else Unavailable(str(error), where=served.where)
                    outcomes.append((served, told))
        return outcomes

    async def mount(self, filesystem: str, path: str, *, read_only: bool) -> FileMount:
        """See `FileMounts`."""
        return await self._run(self.mounts.mount(filesystem, path, read_only=read_only))

    async def unmount(self, path: str, *, force: bool) -> None:
        await self._run(self.mounts.unmount(path, force=force))

    async def upgrade_mounts(self) -> list[tuple[FileMount, Upgraded | CurveError]]:
        if self.mounts.all:
            self.mounts.spare.renew()
        return await self._run(self._upgrade(list(self.mounts.all.values())))

    def _refuse_newer(self, volume_id: int) -> None:
        error = self._newer.get(volume_id)
        if error is not None:
            raise NewerVersion(error.what, where=error.where, todo=error.todo)

    def get(self, volume_id: int) -> Attachment:
        attachment = self.attachments.get(volume_id)
        if attachment is None:
            raise NotFound("not attached to this node", where=f"volume {volume_id}", todo="Attach it first")
        return attachment

    async def _run(self, operation: Coroutine[Any, Any, T]) -> T:
        """To its end, even when the caller gives up: a half-done attachment helps nobody, and a repeated call waits
        for it."""
        task = asyncio.get_running_loop().create_task(operation)
        self._running.add(task)
        task.add_done_callback(self._ended)
        return await _shielded(task)

    def _ended(self, task: asyncio.Task[Any]) -> None:
        self._running.discard(task)
        if not task.cancelled():
            task.exception()  # seen: the caller may have left

    def _client(self) -> MdsClient:
        if self._mds is None:
            client = load_client_config(self.config.client)
            self._mds = MdsClient(list(client.mds), tls=client.tls, deadline=_MDS_TIMEOUT)
        return self._mds

    async def _resolve(self, path: str) -> int:
        if not path:
            raise InvalidArgument("neither a volume id nor a path", todo="Give one of them")
        if self.config.device_files is not None:
            raise InvalidArgument("with device_files, volumes have ids only", where=path)
        request = mds_pb2.GetVolumeRequest(volume=mds_pb2.VolumeRef(path=path))
        reply = await self._client().namespace.GetVolume(request, timeout=_MDS_TIMEOUT)
        if reply.volume.directory:
            raise InvalidArgument("this is a directory", where=path, todo="Name a volume")
        return int(reply.volume.id)


async def _shielded(task: Awaitable[T]) -> T:
    return await asyncio.shield(task)


def kernel_resends(release: str = os.uname().release) -> bool:
    """Whether this kernel repeats unanswered FUSE requests: Linux 6.9 and newer."""
    try:
        major, minor = (int(part) for part in release.split(".")[:2])
    except ValueError:
        raise Aborted(f"cannot read the kernel release {release!r}") from None
    return (major, minor) >= (6, 9)
