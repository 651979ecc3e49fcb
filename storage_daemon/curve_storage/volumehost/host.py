"""The operations of the active volume host: attach, detach, resize, mount, unmount and upgrade.

Operations on the same volume or mount run one at a time.

Each volume or mount has a *data process* that serves its I/O. The *keeper* holds a copy of every /dev/fuse descriptor,
and a *spare* is a data process that was started in advance. The package's docstring explains how they work together.

A data process is *inherited* if an earlier volume host started it. It would end with that host's container, so
`replace_inherited` replaces it. An *orphan* is a mount, loop device or descriptor that belongs to no attached volume.

A volume's *epoch* is a number that the MDS increases when it attaches the volume to another node. The storage rejects
the writes of older epochs.
"""

import asyncio
import os
from collections.abc import Coroutine
from typing import Any

from curve_storage.aio.repeat import note_progress, repeat
from curve_storage.aio.tasks import TaskSet, ignore_exception
from curve_storage.client.config import load_client_config
from curve_storage.clock import Clock
from curve_storage.errors import Corruption, CurveError, FailedPrecondition, NewerVersion, NotFound, Unavailable
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.telemetry import logs
from curve_storage.untrusted import shell_word
from curve_storage.volumehost import machine_id
from curve_storage.volumehost.block import orphans
from curve_storage.volumehost.block.attachment import Attachment, AttachmentContext
from curve_storage.volumehost.block.broken_volumes import BrokenVolumeMonitor
from curve_storage.volumehost.block.cache_flush import CacheFlusher
from curve_storage.volumehost.config import VolumeHostConfig
from curve_storage.volumehost.fs.forgotten_mounts import release_forgotten_mounts
from curve_storage.volumehost.fs.mount import FileMount
from curve_storage.volumehost.fs.registry import MountRegistry
from curve_storage.volumehost.ipc.client import KeeperClient
from curve_storage.volumehost.state import Backend, Phase, StateStore, VolumeState
from curve_storage.volumehost.supervisor.process_handle import DataProcess
from curve_storage.volumehost.supervisor.supervised import SupervisedProcess, UpgradeResult
from curve_storage.volumehost.supervisor.warm_spare import WarmSpare

VOLUME_PROGRAM = "curve_storage.volumehost.volume_process"
"""The module that is started as the data process of a block volume."""

_log = logs.get("host")
_KEEPER_CHECK_INTERVAL = 2.0
"""Seconds between checks that the keeper holds every descriptor."""
_MDS_TIMEOUT = 10.0
_UPGRADE_RETRY_INTERVAL = 10.0
"""Seconds between attempts to replace the data processes of a previous volume host."""
_REMOVAL_RETRY_INTERVAL = 5.0
"""Seconds between attempts to finish a detach that has failed halfway."""


class VolumeHost:
    """The attached volumes and file system mounts of this node.

    Attributes:
        attachments: The attached volumes, by volume ID.
        keeper_problem: Why the keeper is unusable, or None.
    """

    def __init__(self, config: VolumeHostConfig, clock: Clock) -> None:
        self.config = config
        self.attachments: dict[int, Attachment] = {}
        self._newer_version_errors: dict[int, NewerVersion] = {}
        """The errors for volumes whose state was written by a newer version. This version must not touch them."""
        self.keeper_problem: str | None = "the keeper has not been contacted yet"
        keeper = KeeperClient(config.keeper)
        spare = WarmSpare(config.root, VOLUME_PROGRAM)
        self._context = AttachmentContext(
            config, StateStore(config.volumes), keeper, clock, spare, machine_id.load_or_create(config.root)
        )
        self.mounts = MountRegistry(config, keeper, clock, self._mds_client)
        self._context.spare.is_other_process_starting = self._is_any_process_starting
        self.mounts.spare.is_other_process_starting = self._is_any_process_starting
        self._mds: MdsClient | None = None
        self._flusher = CacheFlusher(self._context.machine_id, self.attachments, self._mds_client)
        self._broken_volumes = BrokenVolumeMonitor(config.node, self.attachments, self._mds_client)
        self._keeper_check: asyncio.Task[None] | None = None
        self._mount_cleanup = TaskSet()
        self._running = TaskSet(ignore_exception)
        self._removals: dict[Attachment, asyncio.Task[None]] = {}

    # -- Life cycle

    async def start(self) -> None:
        """Wait for the keeper, resume all volumes and mounts of the previous volume host, and clean up orphans."""
        self.config.volumes.mkdir(parents=True, exist_ok=True, mode=0o700)
        await self._wait_for_keeper()
        store = self._context.store
        resumed: list[Attachment] = []
        unreadable: set[int] = set()
        for volume_id in store.volume_ids():
            try:
                state = store.load(volume_id)
            except (Corruption, NewerVersion) as error:
                unreadable.add(volume_id)
                if isinstance(error, NewerVersion):
                    self._newer_version_errors[volume_id] = error
                _log.error("failed to read the state file of a volume; the volume is not resumed", reason=str(error))
                continue
            if state is not None:
                resumed.append(Attachment(self._context, state))
        results = await asyncio.gather(*(self._resume(attachment) for attachment in resumed), return_exceptions=True)
        for attachment, result in zip(resumed, results, strict=True):
            if isinstance(result, BaseException):
                _log.error(
                    "failed to resume a volume after a restart of the volume host",
                    volume=attachment.volume_id,
                    reason=repr(result),
                )
        # A volume whose state is unreadable may still be in use, so its mount and device must not count as orphans.
        await orphans.remove_orphans(self._context, set(self.attachments) | unreadable)
        await self.mounts.start()
        self._mount_cleanup.spawn(release_forgotten_mounts(self.config, self._mds_client))
        if self.attachments:
            self._context.spare.start()
        self._flusher.ensure_polling()
        self._broken_volumes.ensure_running()
        self._keeper_check = asyncio.get_running_loop().create_task(self._watch_keeper())

    def _supervised(self) -> list[SupervisedProcess]:
        return [*self.attachments.values(), *self.mounts.by_id.values()]

    def _is_any_process_starting(self) -> bool:
        return any(each.is_starting for each in self._supervised())

    @property
    def busy(self) -> bool:
        """Whether an operation on a volume or mount, such as an attach or a detach, is in progress."""
        return bool(self._running)

    def process_ids(self) -> list[int]:
        """Return the PIDs of this volume host, its running data processes and the idle ones started in advance."""
        running = [each.process.pid for each in self._supervised() if each.process and each.process.alive]
        return [os.getpid(), *running, *filter(None, (self._context.spare.pid, self.mounts.spare.pid))]

    def prepare_to_exit(self) -> None:
        """Stop replacing data processes that exit on SIGTERM, because the whole node may be shutting down.

        Call this when the volume host itself has been asked to stop.
        """
        for supervised in self._supervised():
            supervised.is_host_stopping = True

    def children(self) -> list[DataProcess]:
        """Return the current data processes that this volume host started."""
        return [each.process for each in self._supervised() if each.process is not None and each.process.is_child]

    def inherited(self) -> list[SupervisedProcess]:
        """Return the volumes and mounts whose running data process was started by another volume host."""
        return [
            each for each in self._supervised() if each.process and each.process.alive and not each.process.is_child
        ]

    async def replace_inherited(self) -> None:
        """Replace the data processes that an earlier volume host started, one at a time and without interrupting I/O.

        If such a live upgrade fails, the old process continues to serve and the upgrade is retried later.
        """

        async def replace_each() -> None:
            for supervised in self.inherited():
                # It may have been detached or replaced during the upgrades before it.
                if supervised in self.inherited():
                    await self._run_to_completion(self._upgrade([supervised]))
                    note_progress()

        await repeat(
            "live upgrades",
            replace_each,
            interval=_UPGRADE_RETRY_INTERVAL,
            until=lambda: not self.inherited(),
            log=_log,
        )

    async def _resume(self, attachment: Attachment) -> None:
        self.attachments[attachment.volume_id] = attachment
        async with attachment.lock:
            try:
                await attachment.resume()
            finally:
                self._forget_if_removed(attachment)

    def _forget_if_removed(self, attachment: Attachment) -> None:
        """Unregister an attachment if nothing of it is left. If its removal is incomplete, keep trying to finish it."""
        if not attachment.is_removing:
            return
        # Deleting the volume's directory is the last step of a removal.
        if not self._context.store.directory(attachment.volume_id).exists():
            del self.attachments[attachment.volume_id]
        elif attachment not in self._removals:
            self._removals[attachment] = asyncio.create_task(self._finish_removal(attachment))

    async def _finish_removal(self, attachment: Attachment) -> None:
        await repeat(
            "volume removal",
            lambda: self._run_to_completion(self._detach(attachment, force=False)),
            subject=attachment.path,
            interval=_REMOVAL_RETRY_INTERVAL,
            pause_first=True,
            until=lambda: self.attachments.get(attachment.volume_id) is not attachment,
            log=_log,
            failure="failed to finish detaching a volume; retrying",
        )
        del self._removals[attachment]

    async def stop(self) -> None:
        """Stop supervising. The data processes continue to serve I/O, and the next volume host adopts them."""
        if self._keeper_check is not None:
            self._keeper_check.cancel()
        self._context.spare.close()
        if self._running:
            await asyncio.wait(list(self._running), timeout=5.0)
        for removal in self._removals.values():
            removal.cancel()
        self._mount_cleanup.cancel()
        self._flusher.stop()
        self._broken_volumes.stop()
        for attachment in self.attachments.values():
            await attachment.stop_supervising()
        await self.mounts.stop()
        if self._mds is not None:
            await self._mds.close()

    async def _wait_for_keeper(self) -> None:
        while True:
            try:
                await self._context.keeper.ping()
                self.keeper_problem = None
                return
            except CurveError as error:
                if self.keeper_problem != str(error):
                    _log.warning(
                        "waiting for the keeper (the process that holds the FUSE descriptors) to respond",
                        reason=str(error),
                    )
                    self.keeper_problem = str(error)
                await asyncio.sleep(0.2)

    async def _watch_keeper(self) -> None:
        await repeat(
            "keeper check",
            self._check_keeper,
            interval=_KEEPER_CHECK_INTERVAL,
            aligned=True,
            log=_log,
            failure="failed to check the keeper; mounts may not survive the crash of a data process",
        )

    async def _check_keeper(self) -> None:
        """Check that the keeper process holds every FUSE descriptor, and restore missing ones.

        Spare processes that this node has no use for are ended at the same time.
        """
        try:
            names = await self._context.keeper.names()
            self.keeper_problem = None
            for supervised in self._supervised():
                # An operation that holds the lock may be changing the keeper's entry. The next check covers it.
                if not supervised.lock.locked():
                    await supervised.sync_keeper(names)
        except (CurveError, OSError) as error:
            self.keeper_problem = str(error)
            raise
        finally:
            now = self._context.clock.monotonic()
            self._context.spare.note_demand(bool(self.attachments), now)
            self.mounts.spare.note_demand(bool(self.mounts.by_id), now)

    # -- Operations

    async def attach(
        self,
        volume_id: int,
        path: str,
        epoch: int,
        backend: Backend,
        *,
        read_only: bool,
        shared: bool = False,
        zone: str = "",
    ) -> Attachment:
        """Attach a volume. Repeating the call returns the existing attachment.

        An `epoch` of 0 stands for the volume's current epoch, and is never compared with another. `shared` means that
        other nodes may have the volume attached too. `backend` says whether it becomes a loop device or an NBD socket.

        Raises:
            FailedPrecondition: The volume is attached with a newer epoch, another backend or another access mode.
            CurveError: The data process could not open the volume.
        """
        self._refuse_newer(volume_id)
        return await self._run_to_completion(self._attach(volume_id, path, epoch, backend, read_only, shared, zone))

    async def _attach(
        self, volume_id: int, path: str, epoch: int, backend: Backend, read_only: bool, shared: bool, zone: str
    ) -> Attachment:
        """Create the attachment or return the existing one. An outdated or unusable one is detached first."""
        while True:
            attachment = self.attachments.get(volume_id)
            if attachment is None:
                state = VolumeState(
                    volume_id, path, epoch, backend, read_only, Phase.ATTACHING, shared=shared, zone=zone
                )
                return await self._create_attachment(state)
            async with attachment.lock:
                if self.attachments.get(volume_id) is not attachment:
                    # The volume was detached, or failed to attach, while this call waited for the lock.
                    continue
                state = attachment.state
                if epoch and epoch < state.epoch:
                    raise FailedPrecondition(
                        f"cannot attach the volume: epoch {epoch} is older than its current epoch, {state.epoch}",
                        where=path or str(volume_id),
                    )
                # With a newer epoch, the volume has moved to another node and come back, so the storage rejects the
                # writes of the existing attachment. The next iteration creates a new one.
                is_outdated = state.epoch != 0 and epoch > state.epoch
                if not attachment.is_usable() or is_outdated:
                    await self._detach_locked(attachment, force=False)
                    continue
                if state.backend is not backend or state.read_only != read_only:
                    raise FailedPrecondition(
                        f"the volume is already attached as {state.backend}{' read-only' if state.read_only else ''}",
                        where=path or str(volume_id),
                        todo=f"Detach it first: curve volume detach {shell_word(volume_id)}",
                    )
                # Create the loop device again if it has been removed since the first call.
                await attachment.bind()
                return attachment

    async def _create_attachment(self, state: VolumeState) -> Attachment:
        attachment = self.attachments[state.volume_id] = Attachment(self._context, state)
        async with attachment.lock:
            try:
                await attachment.attach()
            except BaseException:
                self._forget_if_removed(attachment)
                raise
        self._flusher.ensure_polling()
        self._broken_volumes.ensure_running()
        _log.info(
            "attached a volume to this node",
            volume=state.volume_id,
            path=state.path,
            epoch=state.epoch,
            backend=state.backend,
        )
        return attachment

    async def detach(self, volume_id: int, *, force: bool) -> None:
        """Detach a volume if it is attached. Raises InUse if the device is mounted or open, unless `force` is set."""
        self._refuse_newer(volume_id)
        if (attachment := self.attachments.get(volume_id)) is not None:
            await self._run_to_completion(self._detach(attachment, force=force))

    async def _detach(self, attachment: Attachment, *, force: bool) -> None:
        async with attachment.lock:
            if self.attachments.get(attachment.volume_id) is attachment:
                await self._detach_locked(attachment, force=force)

    async def _detach_locked(self, attachment: Attachment, *, force: bool) -> None:
        try:
            await attachment.detach(force=force)
        finally:
            self._forget_if_removed(attachment)
        _log.info("detached a volume from this node", volume=attachment.volume_id, path=attachment.path, force=force)

    async def acquire(self, volume_id: int) -> None:
        """Make this node the only writer of a shared volume. Cancelling the call withdraws the request."""
        await self.get(volume_id).acquire()

    async def resize(self, volume_id: int, size: int) -> Attachment:
        """Apply a volume's new size to its device. Raises OutOfRange if the volume is smaller than `size` bytes."""
        return await self._run_to_completion(self._resize(self.get(volume_id), size))

    async def _resize(self, attachment: Attachment, size: int) -> Attachment:
        async with attachment.lock:
            await attachment.resize(size)
        return attachment

    async def upgrade(self, volume_id: int) -> list[tuple[int, UpgradeResult | CurveError]]:
        """Upgrade the data process of one volume, or of all if `volume_id` is 0, and return each volume's outcome."""
        # The spare has loaded the old code, and would bring it back after a crash.
        self._context.spare.renew()
        chosen = [self.get(volume_id)] if volume_id else list(self.attachments.values())
        return [(each.volume_id, outcome) for each, outcome in await self._run_to_completion(self._upgrade(chosen))]

    async def _upgrade[SupervisedT: SupervisedProcess](
        self, chosen: list[SupervisedT]
    ) -> list[tuple[SupervisedT, UpgradeResult | CurveError]]:
        outcomes: list[tuple[SupervisedT, UpgradeResult | CurveError]] = []
        for supervised in chosen:
            async with supervised.lock:
                try:
                    outcomes.append((supervised, await supervised.upgrade()))
                except (CurveError, OSError) as error:
                    _log.error("live upgrade of a data process failed", path=supervised.where, reason=str(error))
                    failure = (
                        error if isinstance(error, CurveError) else Unavailable(str(error), where=supervised.where)
                    )
                    outcomes.append((supervised, failure))
        return outcomes

    async def mount(self, filesystem: str, path: str, *, read_only: bool) -> FileMount:
        """Mount a file system at `path` (see `MountRegistry.mount`)."""
        return await self._run_to_completion(self.mounts.mount(filesystem, path, read_only=read_only))

    async def unmount(self, path: str, *, force: bool) -> None:
        await self._run_to_completion(self.mounts.unmount(path, force=force))

    async def upgrade_mounts(self) -> list[tuple[FileMount, UpgradeResult | CurveError]]:
        """Upgrade the data processes of all mounts, one at a time, and return each mount's outcome."""
        if self.mounts.by_id:
            self.mounts.spare.renew()
        return await self._run_to_completion(self._upgrade(list(self.mounts.by_id.values())))

    def _refuse_newer(self, volume_id: int) -> None:
        """Raise NewerVersion if a newer version has written the volume's state."""
        error = self._newer_version_errors.get(volume_id)
        if error is not None:
            raise NewerVersion(error.what, where=error.where, todo=error.todo)

    def get(self, volume_id: int) -> Attachment:
        attachment = self.attachments.get(volume_id)
        if attachment is None:
            raise NotFound(
                "the volume is not attached to this node", where=f"volume {volume_id}", todo="Attach it first"
            )
        return attachment

    async def _run_to_completion[T](self, operation: Coroutine[Any, Any, T]) -> T:
        """Run an operation to completion, even if the caller is cancelled.

        This avoids half-finished attachments. A retry of the call waits for the first attempt on the volume's lock.
        """
        return await asyncio.shield(self._running.spawn(operation))

    def _mds_client(self) -> MdsClient:
        if self._mds is None:
            client = load_client_config(self.config.client)
            self._mds = MdsClient(list(client.mds), tls=client.tls, deadline=_MDS_TIMEOUT)
        return self._mds
