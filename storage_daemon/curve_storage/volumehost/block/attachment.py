"""Manage one attached volume: its FUSE mount or NBD socket, its loop device and its data process.

The *data process* serves the volume's I/O. The *keeper* is the process that holds a copy of its /dev/fuse descriptor,
so that a new data process can continue the connection. `SupervisedProcess` starts and replaces data processes.

An `Attachment` holds no authoritative state. The keeper has the descriptor, mountinfo lists the mount, sysfs lists the
loop device, and the state file has the rest. A restarted volume host can therefore create a new object and call
`resume`.

With the loop backend, the data process serves a FUSE mount with one file, and the loop device is *bound* to that file.
The kernel reuses device numbers, so a binding is identified by its number and a *sequence* number. With the NBD
backend, there is only the socket.

The saved *phase* goes from ATTACHING through ATTACHED to DETACHING. Only in ATTACHED is a data process replaced when it
dies. A volume host that finds another phase removes the attachment.

An attachment can become unusable in three ways. It is *fenced* if the storage rejects its I/O. It has *failed* if no
data process can be started for it any more, and the inherited `_failure` then says why. It is *broken* if only the file
system on the device has become read-only or has shut down.
"""

import asyncio
import os
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from curve_storage.block.attach import loop
from curve_storage.block.attach.volume_file import FILE_NAME
from curve_storage.clock import Clock
from curve_storage.errors import CurveError, FailedPrecondition, InUse, OutOfRange, Unavailable
from curve_storage.fuse import mount
from curve_storage.model import volume_properties
from curve_storage.model.volume_properties import VolumeProperties
from curve_storage.system.mountinfo import Mount, find_topmost, mounts
from curve_storage.telemetry import claims, logs
from curve_storage.volumehost import fuse_abort
from curve_storage.volumehost.block import ownership
from curve_storage.volumehost.block.filesystem_check import FilesystemCheck
from curve_storage.volumehost.block.filesystem_usage import Usage
from curve_storage.volumehost.block.loop_detach import LoopDetacher
from curve_storage.volumehost.block.loop_search import find_recorded_device, search_loop_device
from curve_storage.volumehost.config import VolumeHostConfig
from curve_storage.volumehost.ipc.client import KeeperClient
from curve_storage.volumehost.ipc.messages import (
    KeeperEntry,
    Report,
    Resize,
)
from curve_storage.volumehost.probe import probe
from curve_storage.volumehost.state import Backend, Phase, StateStore, VolumeState
from curve_storage.volumehost.supervisor.supervised import (
    CLOSE_TIMEOUT,
    PROBE_TIMEOUT,
    STOP_TIMEOUT,
    Health,
    SupervisedProcess,
)
from curve_storage.volumehost.supervisor.warm_spare import WarmSpare
from curve_storage.volumehost.unmount import unmount

_log = logs.get("attachment")


@dataclass(frozen=True, slots=True)
class AttachmentContext:
    """The configuration and services that all attachments of one volume host share."""

    config: VolumeHostConfig
    store: StateStore
    keeper: KeeperClient
    clock: Clock
    spare: WarmSpare
    """Keeps a data process started in advance, so that a replacement is quick."""
    machine_id: str = ""
    """The ID of this machine (see `machine_id`)."""


def keeper_key(volume_id: int) -> str:
    """Return the name under which the keeper process holds the /dev/fuse descriptor of a volume."""
    return f"volume-{volume_id}"


class Attachment(SupervisedProcess):
    """A block volume that is attached to this node, as a loop device over a FUSE file or as an NBD socket."""

    def __init__(self, context: AttachmentContext, state: VolumeState) -> None:
        number = state.volume_id
        super().__init__(
            context.config, context.keeper, context.clock, context.spare,
            directory=context.store.directory(number), mount_point=context.store.mount_point(number), where=state.path,
            keeper_key=keeper_key(number) if state.backend is Backend.LOOP else "",
        )  # fmt: skip
        self.state = state
        self.path = state.path
        """The volume's current path. After a rename `state.path` keeps the old one, which names the NBD export."""
        self.claim = claims.claim_of({})
        """The last PVC that a data process has reported. It is kept while the volume is stalled or fenced."""
        self._context = context
        self._log = self._log.bind(volume=number)
        self._loop_detacher = LoopDetacher()
        self._filesystem = FilesystemCheck()

    # -- Properties

    @property
    def volume_id(self) -> int:
        return self.state.volume_id

    @property
    def file(self) -> Path:
        """The file in the FUSE mount that backs the loop device."""
        return self._context.store.mount_point(self.volume_id) / FILE_NAME

    @property
    def nbd_socket(self) -> Path:
        return self._context.store.nbd_socket(self.volume_id)

    def is_usable(self) -> bool:
        """Return whether the attachment can still provide a working device. Otherwise it must be replaced."""
        return not (self.is_removing or self.state.fenced or self.broken_reason or self._is_unmounted())

    @property
    def broken_reason(self) -> str:
        """Why the volume must be mounted again, such as a file system that has become read-only, or "".

        It is always "" for a fenced volume.
        """
        return "" if self.state.fenced else self._failure or self._filesystem.problem

    @property
    def filesystem_usage(self) -> Usage | None:
        """How full the file system on the device is, or None if none is mounted or that is not known yet."""
        return self._filesystem.space.usage

    async def check_filesystem(self, table: Sequence[Mount]) -> None:
        """Find out whether the file system on the device has become read-only or has shut down."""
        state = self.state
        before = self._filesystem.problem
        device = loop.LoopDevice(state.loop_number, str(self.file), state.loop_sequence)
        # Skip a device that does not exist yet, is being changed, or whose number may belong to another volume now.
        if state.loop_number < 0 or self.lock.locked() or self.is_removing or loop.has_ended(device):
            return
        await self._filesystem.update(device, table)
        if self._filesystem.problem and not before:
            self._log.error(
                "the file system on a volume has failed and must be mounted again", reason=self._filesystem.problem
            )

    def _is_unmounted(self) -> bool:
        """Return whether neither a mount nor a loop device keeps the volume's FUSE connection alive."""
        state = self.state
        if state.backend is not Backend.LOOP or self._find_mount() is not None:
            return False
        bindings = {(each.number, each.sequence) for each in loop.find_candidates(self.file)}
        return (state.loop_number, state.loop_sequence) not in bindings

    def condition(self) -> tuple[Health, str]:
        if self._failure is None and self.state.fenced:
            return (
                Health.FENCED,
                "the volume was attached to another node, so all I/O on this node fails; unmount and detach it",
            )
        health, message = super().condition()
        if health is not Health.FAILED and self._filesystem.problem:
            return Health.BROKEN, f"{self._filesystem.problem}; unmount it, check it and mount it again"
        return health, message

    async def loop_device(self) -> loop.LoopDevice | None:
        """Return the loop device that is bound to this volume's file, in whichever mount namespace it was set up.

        Raises Unavailable if that cannot be found out.
        """
        if self.state.backend is not Backend.LOOP:
            return None
        device = find_recorded_device(self.state, self.file)
        if device is None:
            # A volume host may have crashed between creating the device and saving its number.
            found = self._find_mount()
            device = await search_loop_device(self.file, found, self.state) if found is not None else None
            if device is not None:
                self._save_loop_device(device)
        return device

    def _save_loop_device(self, device: loop.LoopDevice) -> None:
        """Save the identity of the loop device and of the FUSE connection below it, if the binding has changed."""
        if (device.number, device.sequence) != (self.state.loop_number, self.state.loop_sequence):
            number = fuse_abort.find_connection(self.state, self._find_mount(), None) or 0
            self._save(loop_number=device.number, loop_sequence=device.sequence, connection=number)

    def _find_mount(self) -> Mount | None:
        target = self._context.store.mount_point(self.volume_id)
        found = find_topmost(target, mounts())
        return found if found is not None and found.filesystem == mount.FILESYSTEM_TYPE else None

    # -- Attaching

    async def attach(self) -> None:
        """Create the mount, the data process and the loop device, or remove them all on failure.

        The caller must hold `lock`.
        """
        try:
            self._save(phase=Phase.ATTACHING)
            descriptor = await self._mount_new() if self.state.backend is Backend.LOOP else None
            try:
                process = self._spawn(descriptor, takeover=False)
            finally:
                if descriptor is not None:
                    os.close(descriptor)
            self.process = process
            self._observe(await process.wait_ready(self._context.config.open_timeout))
            # No kind of device may be handed out for a volume that has a property of a newer version.
            self._read_properties()
            self._supervise()
            if self.state.backend is Backend.LOOP:
                # The FUSE parameters have been negotiated by now, and a successor needs them from the keeper.
                await self._context.keeper.store(keeper_key(self.volume_id), self._keeper_blob())
                await self.bind()
            self._save(phase=Phase.ATTACHED)
        except BaseException:
            await self._tear_down()
            raise

    def _read_properties(self) -> VolumeProperties:
        """Return the volume's properties. Raise NewerVersion if this volume host does not know one of them."""
        return volume_properties.from_reply(self.state.properties)

    async def _mount_new(self) -> int:
        """Open and mount a new FUSE connection for the volume, and return its /dev/fuse descriptor.

        The keeper process gets a copy, so that the connection survives a crash of the data process.
        """
        target = self._context.store.mount_point(self.volume_id)
        target.mkdir(parents=True, exist_ok=True, mode=0o700)
        descriptor = mount.open_device()
        try:
            mount.mount(descriptor, target, f"curve:{self.volume_id}")
            await self._context.keeper.store(keeper_key(self.volume_id), self._keeper_blob(), descriptor)
        except BaseException:
            os.close(descriptor)
            raise
        return descriptor

    async def bind(self) -> loop.LoopDevice | None:
        """Return the loop device, creating it if it is missing. An NBD attachment has none."""
        if self.state.backend is not Backend.LOOP:
            return None
        if self._loop_detacher.is_pending:
            raise Unavailable(
                "cannot attach the volume: an earlier call to detach its loop device is still waiting for I/O",
                where=self.path,
                todo="Check `curve status`, and try again",
            )
        device = await self.loop_device()
        if device is None:
            properties = self._read_properties()
            device = await asyncio.to_thread(
                loop.attach, self.file, read_only=self.state.read_only, block_size=properties.sector_size
            )
            self._save_loop_device(device)
        else:
            loop.ensure_node(device)
        return device

    def _keeper_entry(self) -> KeeperEntry:
        """Return what the keeper stores with the descriptor. Its `facts` are the negotiated FUSE parameters."""
        return KeeperEntry(
            facts=self._fuse_parameters,
            volume_id=self.volume_id,
            mount=str(self._mount_point),
            generation=self.state.generation,
        )

    def _next_process(self, *, after_death: bool) -> tuple[int, list[str]]:
        """Return the number (generation) and the arguments of the next data process, and save that number."""
        self._save(generation=self.state.generation + 1, takeovers=self.state.takeovers + after_death)
        state = self.state
        arguments = [
            "--volume-id", str(state.volume_id), "--path", state.path, "--epoch", str(state.epoch),
            "--backend", state.backend, "--size", str(state.size), "--host", self._context.machine_id,
        ]  # fmt: skip
        if state.read_only:
            arguments.append("--read-only")
        if state.shared:
            arguments.append("--shared")
        if state.zone:
            arguments.append(f"--zone={state.zone}")
        if state.backend is Backend.NBD:
            arguments += ["--nbd-socket", str(self.nbd_socket)]
        return state.generation, arguments

    # -- Recovery and monitoring

    async def resume(self) -> None:
        """Take over an attachment from a previous volume host, or remove it if it is incomplete or predates a reboot.

        The caller must hold `lock`.
        """
        state = self.state
        if state.phase is not Phase.ATTACHED:
            _log.warning(
                "removing a volume whose attach or detach was interrupted", volume=state.volume_id, phase=state.phase
            )
            await self._tear_down()
            return
        if state.backend is Backend.LOOP and self._find_mount() is None and not await self._is_servable_without_mount():
            _log.warning(
                "removing a volume attachment that did not survive a reboot of the node",
                volume=state.volume_id,
                path=state.path,
            )
            await self._tear_down()
            return
        await self._adopt()

    async def _is_servable_without_mount(self) -> bool:
        """Return whether the loop device can still be served although its mount is not visible.

        This happens when the mount disappeared with the container in which it was created.
        """
        names = await self._context.keeper.names()
        return find_recorded_device(self.state, self.file) is not None and keeper_key(self.volume_id) in names

    async def _take_over(self) -> None:
        if self._is_unmounted():
            # Every new process would exit at once.
            self._failure = "the volume's file was unmounted; detach the volume, or attach it again"
            self._log.error(self._failure)
            return
        await super()._take_over()

    async def _on_connection_lost(self) -> None:
        self._failure = (
            "the volume's FUSE connection is lost because its data process and the keeper exited at the same time; "
            "unmount and detach the volume"
        )
        # No process can serve the connection again, so fail its pending I/O instead of letting it hang.
        self._abort_unless_successor_follows(keeper_has_descriptor=False)

    def _abort_unless_successor_follows(self, *, keeper_has_descriptor: bool) -> None:
        """Abort the FUSE connection, unless the phase is ATTACHED and the keeper has the descriptor for a successor."""
        fuse_abort.abort_if_abandoned(
            self.state, self._find_mount(), find_recorded_device(self.state, self.file), kept=keeper_has_descriptor
        )

    def _observe(self, report: Report) -> None:
        """Take note of a data process's status report, and save changes of the volume's size, properties and fencing.

        A later volume host needs them even if no data process is running.
        """
        super()._observe(report)
        self.path = self.where = report.path or self.path
        self.claim = report.claim or self.claim
        size = report.size or self.state.size
        fenced = report.fenced
        if fenced and not self.state.fenced:
            _log.error(
                "volume is fenced because it was attached to another node; all I/O on this node fails",
                volume=self.volume_id,
                path=self.path,
            )
        if (size, fenced) != (self.state.size, self.state.fenced):
            # Fencing is permanent, even if a later data process has not noticed it yet.
            self._save(size=size, fenced=fenced or self.state.fenced)
        # A data process that has not opened the volume reports None. An empty value stands for the defaults.
        properties = report.properties
        if properties is not None and properties != self.state.properties:
            self._save(properties=properties)

    async def sync_keeper(self, names: dict[str, Any]) -> None:
        if self.state.phase is Phase.ATTACHED:
            await super().sync_keeper(names)

    # -- Ownership

    async def acquire(self) -> None:
        """Make this node the only writer of a shared volume. See `ownership.acquire`."""
        if not self.state.shared:
            raise FailedPrecondition(
                "cannot acquire the volume: it is not shared, so no other node can write to it",
                where=self.path,
                todo="Use a ReadWriteMany PVC, or attach the volume with `--shared explicit`",
            )
        # The lock is not held while waiting for the cluster, so that the volume can still be detached by force.
        async with self.lock:
            process = self.process
            device = await self.loop_device()
        if process is None:
            raise Unavailable(f"cannot acquire the volume: {self.condition()[1]}", where=self.path, todo="Try again")
        await ownership.acquire(process, device)

    # -- Resizing

    async def resize(self, min_size: int) -> int:
        """Apply the volume's current size to the device, and return that size in bytes.

        The caller must hold `lock`.

        Raises:
            OutOfRange: The volume is smaller than `min_size`.
        """
        process = self._require_process()
        reply = await process.call(Resize(), timeout=PROBE_TIMEOUT)
        size = reply.size
        self._save(size=size)
        device = await self.loop_device()
        if device is not None:
            # The stat call makes the kernel fetch the new size of the file.
            await probe("stat", self.file, deadline=PROBE_TIMEOUT)
            await asyncio.to_thread(loop.set_capacity, device)
        if size < min_size:
            raise OutOfRange(
                f"cannot resize the device to {min_size} bytes: the volume has only {size} bytes",
                where=self.path,
                todo="Extend the volume first with `curve volume extend`",
            )
        return size

    # -- Detaching

    async def detach(self, *, force: bool) -> None:
        """Detach the volume from this node. The caller must hold `lock`.

        Raises:
            InUse: The device is mounted or open, and `force` is not set.
            CurveError: A step failed or timed out. The attachment is intact unless `is_removing` is set.
        """
        # A removal that has already begun only needs to be finished.
        if not self.is_removing:
            await self._release_gracefully(force=force)
        await self._tear_down()

    async def _release_gracefully(self, *, force: bool) -> None:
        """Take the steps that can refuse a detach while the volume is in use. `_tear_down` removes what they leave."""
        if not await self._detach_loop_device(force=force):
            # The loop device still has the file open, so the mount is busy too.
            return
        if not force:
            await self._check_no_nbd_clients()
        await self._unmount_file(force=force)

    async def _detach_loop_device(self, *, force: bool) -> bool:
        """Detach the loop device, while the data process can still write back its cache.

        If the device is busy or does not answer, raise the error, or with `force` return False.
        """
        try:
            if (device := await self.loop_device()) is not None:
                busy_timeout = 0.2 if force else 2.0
                await self._loop_detacher.detach(
                    device, busy_timeout=busy_timeout, deadline=PROBE_TIMEOUT, where=self.path
                )
        except InUse, Unavailable:
            if not force:
                raise
            return False
        return True

    async def _check_no_nbd_clients(self) -> None:
        if self.state.backend is not Backend.NBD or self.process is None:
            return
        if await self.process.has_nbd_clients(timeout=self._context.config.watchdog):
            raise InUse(
                "cannot detach the volume: clients are connected to its NBD socket",
                where=self.path,
                todo="Disconnect them first",
            )

    async def _unmount_file(self, *, force: bool) -> None:
        # The data process exits when the mount is removed, and must not be replaced then.
        await self.stop_supervising()
        if self._find_mount() is None:
            return
        try:
            await unmount(self._mount_point, lazy=False, deadline=PROBE_TIMEOUT)
        except InUse:
            if not force:
                self._supervise()
                raise
        except (CurveError, OSError) as error:
            # Unlike InUse, such an error leaves it open whether the mount is gone, so the attachment cannot be kept.
            # Continuing is safe, because the loop device is gone and no data is left to write.
            self._log.warning("failed to unmount a volume's file; removing it lazily", reason=str(error))

    async def _tear_down(self) -> None:
        """Remove every part of the attachment, in an order in which no step waits for a process that has exited.

        It can be repeated after a failure.
        """
        context = self._context
        volume_id = self.volume_id
        self.is_removing = True
        await self.stop_supervising()
        if self.state.phase is Phase.ATTACHED:
            # Once this phase is saved, no volume host starts a successor.
            self._save(phase=Phase.DETACHING)
        processes = [self.process] if self.process is not None else await self._find_processes()
        for process in processes:
            await process.request_stop(timeout=STOP_TIMEOUT)
        # Aborting the FUSE connection fails all pending requests, which also releases a process that is deadlocked on
        # its own device. No successor follows, because the phase is not ATTACHED.
        self._abort_unless_successor_follows(keeper_has_descriptor=True)
        for process in processes:
            await process.wait_or_kill(CLOSE_TIMEOUT)
        device = await self.loop_device()
        if self.state.backend is Backend.LOOP:
            await context.keeper.delete(keeper_key(volume_id))
        if device is not None:
            await asyncio.to_thread(loop.detach, device, force=True, timeout=0.5)
        if self._find_mount() is not None:
            await unmount(self._mount_point, lazy=True, deadline=PROBE_TIMEOUT)
        context.store.remove(volume_id)
        self.process = None

    def _save(self, **changes: Any) -> None:
        self.state = replace(self.state, **changes)
        self._context.store.save(self.state)
