"""One attached volume: its mount or NBD socket, its loop device, and the data process that must always be there.

The truth is outside of this object: the keeper has the descriptor, mountinfo the mount, sysfs the loop device, `state`
the rest. So an object can be made anew at any time and `resume`.
"""

from __future__ import annotations

import asyncio
import os
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from curve_storage.block.attach import loop
from curve_storage.block.attach.volume_file import FILE_NAME
from curve_storage.clock import Clock
from curve_storage.errors import CurveError, InUse, NotFound, OutOfRange
from curve_storage.fuse import mount
from curve_storage.system.mountinfo import Mount, mounts, visible
from curve_storage.telemetry import logs
from curve_storage.volumehost import fuse_abort
from curve_storage.volumehost.block.loop_detach import Unbinder
from curve_storage.volumehost.block.loop_search import remembered, search
from curve_storage.volumehost.config import VolumeHostConfig
from curve_storage.volumehost.ipc.client import KeeperClient
from curve_storage.volumehost.probe import probe
from curve_storage.volumehost.state import Backend, Phase, StateStore, VolumeState
from curve_storage.volumehost.supervisor.supervised import CLOSE, PROBE, STOP, Condition, Served
from curve_storage.volumehost.supervisor.warm_spare import Spare

_log = logs.get("attachment")


@dataclass(frozen=True, slots=True)
class Node:
    """What every attachment of this host shares."""

    config: VolumeHostConfig
    store: StateStore
    keeper: KeeperClient
    clock: Clock
    spare: Spare
    host: str = ""
    """Identity of this machine."""


def kept_name(volume_id: int) -> str:
    return f"volume-{volume_id}"


class Attachment(Served):
    def __init__(self, node: Node, state: VolumeState) -> None:
        number = state.volume_id
        super().__init__(
            node.config, node.keeper, node.clock, node.spare,
            folder=node.store.folder(number), mount_point=node.store.mount_point(number), where=state.path,
            kept=kept_name(number) if state.backend is Backend.LOOP else "",
        )  # fmt: skip
        self.state = state
        self._node = node
        self._log = self._log.bind(volume=number)
        self._unbinder = Unbinder()

    # -- what it is

    @property
    def volume_id(self) -> int:
        return self.state.volume_id

    @property
    def file(self) -> Path:
        return self._node.store.mount_point(self.volume_id) / FILE_NAME

    @property
    def nbd_socket(self) -> Path:
        return self._node.store.nbd_socket(self.volume_id)

    def condition(self) -> tuple[Condition, str]:
        if self._failure is None and self.state.fenced:
            return Condition.FENCED, "another node has the volume: all I/O fails here; unmount and detach it"
        return super().condition()

    async def loop_device(self) -> loop.LoopDevice | None:
        """The one bound to this volume's file and no other, wherever it was made."""
        if self.state.backend is not Backend.LOOP:
            return None
        device = remembered(self.state, self.file)
        if device is None:
            found = self._mount()
            device = await search(self.file, found) if found is not None else None
            if device is not None:
                self._remember(device)
        return device

    def _remember(self, device: loop.LoopDevice) -> None:
        if (device.number, device.sequence) != (self.state.loop_number, self.state.loop_sequence):
            number = fuse_abort.connection_of(self.state, self._mount(), None) or 0
            self._save(loop_number=device.number, loop_sequence=device.sequence, connection=number)

    def _mount(self) -> Mount | None:
        target = self._node.store.mount_point(self.volume_id)
        found = visible(target, mounts())
        return found if found is not None and found.filesystem == mount.FILESYSTEM_TYPE else None

    # -- attaching

    async def attach(self) -> None:
        """Everything from nothing; on failure nothing is left. Hold the lock."""
        self._save(phase=Phase.ATTACHING)
        try:
            descriptor = await self._mount_new() if self.state.backend is Backend.LOOP else None
            try:
                process = self._spawn(descriptor, takeover=False)
            finally:
                if descriptor is not None:
                    os.close(descriptor)
            self.process = process
            self._observe(await process.wait_ready(self._node.config.open_timeout))
            self._supervise()
            if self.state.backend is Backend.LOOP:
                await self._node.keeper.store(kept_name(self.volume_id), self._blob())
                await self.bind()
            self._save(phase=Phase.ATTACHED)
        except BaseException:
            await self._tear_down()
            raise

    async def _mount_new(self) -> int:
        """A fresh connection, mounted and kept: its descriptor."""
        target = self._node.store.mount_point(self.volume_id)
        target.mkdir(parents=True, exist_ok=True, mode=0o700)
        descriptor = mount.open_device()
        try:
            mount.mount(descriptor, target, f"curve:{self.volume_id}")
            await self._node.keeper.store(kept_name(self.volume_id), self._blob(), descriptor)
        except BaseException:
            os.close(descriptor)
            raise
        return descriptor

    async def bind(self) -> loop.LoopDevice | None:
        """The loop device, made when it is missing."""
        if self.state.backend is not Backend.LOOP:
            return None
        device = await self.loop_device()
        if device is None:
            block = self._node.config.loop_block_size
            device = await asyncio.to_thread(
                loop.attach, self.file, read_only=self.state.read_only, block_size=0 if block == 512 else block
            )
            self._remember(device)
        else:
            loop.ensure_node(device)
        return device

    def _blob(self) -> dict[str, Any]:
        state = self.state
        return {
            "volume_id": state.volume_id,
            "mount": str(self._node.store.mount_point(state.volume_id)),
            "generation": state.generation,
            "facts": self._facts,
        }

    def _next_process(self, *, after_death: bool) -> tuple[int, list[str]]:
        self._save(generation=self.state.generation + 1, takeovers=self.state.takeovers + after_death)
        state, config = self.state, self._node.config
        arguments = [
            "--volume-id", str(state.volume_id), "--path", state.path, "--epoch", str(state.epoch),
            "--backend", state.backend, "--size", str(state.size), "--host", self._node.host,
        ]  # fmt: skip
        if state.read_only:
            arguments.append("--read-only")
        if config.device_files is not None:
            arguments += ["--device-file", str(config.device_files / str(state.volume_id))]
            arguments += ["--device-delay", str(config.device_delay)]
        if state.backend is Backend.NBD:
            arguments += ["--nbd-socket", str(self.nbd_socket)]
        return state.generation, arguments

    # -- staying attached

    async def resume(self) -> None:
        """Go on with what a host before this one has left. Hold the lock."""
        state = self.state
        if state.phase is not Phase.ATTACHED:
            _log.warning("an unfinished attachment is taken down", volume=state.volume_id, phase=state.phase)
            await self._tear_down()
            return
        if state.backend is Backend.LOOP and self._mount() is None and not await self._hidden():
            _log.warning("the node was restarted: its attachment is forgotten", volume=state.volume_id, path=state.path)
            await self._tear_down()
            return
        await self._adopt()

    async def _hidden(self) -> bool:
        """Whether the mount went with the container it was made in, and the device over it can still be served."""
        names = await self._node.keeper.names()
        return remembered(self.state, self.file) is not None and kept_name(self.volume_id) in names

    async def _connection_lost(self) -> None:
        self._failure = (
            "the mount is lost: its data process and the keeper ended together; unmount and detach the volume"
        )
        fuse_abort.end(self.state, self._mount(), remembered(self.state, self.file), kept=False)

    def _observe(self, report: dict[str, Any]) -> None:
        """Keep on disk what a later host must know even when no process can tell it."""
        super()._observe(report)
        size, fenced = int(report.get("size") or self.state.size), bool(report.get("fenced"))
        if fenced and not self.state.fenced:
            _log.error("fenced: another node has the volume", volume=self.volume_id, path=self.state.path)
        if (size, fenced) != (self.state.size, self.state.fenced):
            self._save(size=size, fenced=fenced or self.state.fenced)

    async def ensure_kept(self, names: dict[str, Any]) -> None:
        if self.state.phase is Phase.ATTACHED:
            await super().ensure_kept(names)

    # -- changes

    async def resize(self, wanted: int) -> int:
        """Take over a size that has grown: the new one in bytes. Hold the lock. OutOfRange: it is less than wanted."""
        process = self._living()
        reply = await process.ask("resize", timeout=PROBE)
        size = int(reply["size"])
        self._save(size=size)
        device = await self.loop_device()
        if device is not None:
            await probe("stat", self.file, deadline=PROBE)  # the kernel learns the size of the file
            await asyncio.to_thread(loop.set_capacity, device)
        if size < wanted:
            raise OutOfRange(
                f"the volume has {size} bytes, {wanted} are wanted",
                where=self.state.path,
                todo="Extend it at the MDS first",
            )
        return size

    # -- detaching

    async def detach(self, *, force: bool) -> None:
        """Hold the lock. Raises InUse while the device is mounted or open, unless force."""
        device = await self.loop_device()
        if device is not None:
            try:
                patience = 0.2 if force else 2.0
                await self._unbinder.detach(device, patience=patience, deadline=PROBE, where=self.state.path)
            except InUse:
                if not force:
                    raise
                await self._tear_down()
                return
        process = self.process if self.state.backend is Backend.NBD and not force else None
        if process is not None and await process.connected(timeout=self._node.config.watchdog):
            raise InUse("clients are connected to its NBD socket", where=self.state.path, todo="Disconnect them first")
        await self.release()  # the data process ends with the mount
        if self._mount() is not None:
            try:
                await probe("unmount", self._node.store.mount_point(self.volume_id), deadline=PROBE)
            except NotFound:
                pass
            except CurveError:
                if not force:
                    self._supervise()
                    raise
        await self._tear_down()

    async def _tear_down(self) -> None:
        """Remove all there is, in an order in which nothing waits for a process that is gone."""
        node, volume_id = self._node, self.volume_id
        await self.release()
        if self.state.phase is Phase.ATTACHED:
            self._save(phase=Phase.DETACHING)  # no host starts a successor from here on
        processes = [self.process] if self.process is not None else await self._find_processes()
        for process in processes:
            await process.leave(timeout=STOP)
        # Every call that waits for an answer ends, and so can a process that waits for its own device.
        fuse_abort.end(self.state, self._mount(), remembered(self.state, self.file), kept=True)
        for process in processes:
            await process.end(CLOSE)
        device = await self.loop_device()
        if self.state.backend is Backend.LOOP:
            await node.keeper.delete(kept_name(volume_id))
        if device is not None:
            await asyncio.to_thread(loop.detach, device, force=True, patience=0.5)
        if self._mount() is not None:
            try:
                await probe("unmount-lazy", node.store.mount_point(volume_id), deadline=PROBE)
            except NotFound:
                pass
        node.store.remove(volume_id)
        self.process = None

    def _save(self, **changes: Any) -> None:
        self.state = replace(self.state, **changes)
        self._node.store.save(self.state)
