"""One mount of a file system on this node, and the data process that must always be there.

The host never touches a file of it, nor its mount point: it may be the one to start the process that has to answer.
"""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from curve_storage.clock import Clock
from curve_storage.errors import CurveError, DeadlineExceeded, InUse, NotFound
from curve_storage.fs.client.cache import retained
from curve_storage.fuse import mount
from curve_storage.system.mountinfo import Mount, mounts, visible
from curve_storage.volumehost import fuse_abort
from curve_storage.volumehost.config import VolumeHostConfig
from curve_storage.volumehost.fs import mount_state
from curve_storage.volumehost.fs.crash_recovery import Salvages
from curve_storage.volumehost.fs.mount_state import FINISHED, UNRELEASED, MountState
from curve_storage.volumehost.ipc.client import KeeperClient
from curve_storage.volumehost.probe import probe
from curve_storage.volumehost.state import write_whole
from curve_storage.volumehost.supervisor.supervised import CLOSE, PROBE, STOP, Condition, Served
from curve_storage.volumehost.supervisor.warm_spare import Spare

_FINISH = 30.0
"""Seconds that an unmount waits for the last writes."""


class FileMount(Served):
    """on_gone: called when nothing is left of it; `released` says whether the MDS knows that."""

    def __init__(
        self, config: VolumeHostConfig, keeper: KeeperClient, clock: Clock, spare: Spare, state: MountState,
        salvages: Salvages, on_gone: Callable[[FileMount], None],
    ) -> None:  # fmt: skip
        super().__init__(
            config, keeper, clock, spare, folder=config.mounts / state.name, mount_point=Path(state.path),
            where=state.path, kept=f"mount-{state.name}",
        )  # fmt: skip
        self.state = state
        self.released = False
        self._salvages = salvages
        self._on_gone = on_gone
        self._gone = asyncio.Event()

    def mounted(self) -> list[Mount]:
        """Wherever it is mounted, also by binds and below other mounts."""
        return [each for each in mounts() if (each.filesystem, each.source) == (mount.SHARED_TYPE, self._source)]

    @property
    def ending(self) -> bool:
        """Nothing is mounted and nobody serves it, as after a reboot."""
        return self.process is None and self.state.served and not self.mounted()

    @property
    def _source(self) -> str:
        return f"curve:{self.state.filesystem}:{self.state.name}"

    def condition(self) -> tuple[Condition, str]:
        if lost := self.report.get("lost"):
            return Condition.FENCED, f"all I/O fails here; unmount it. {lost}"
        return super().condition()

    async def mount(self) -> None:
        """Everything from nothing; on failure nothing is left. Hold the lock."""
        self._save()
        try:
            descriptor = mount.open_device()
            try:
                await asyncio.to_thread(
                    mount.mount_shared, descriptor, self._mount_point, self._source, read_only=self.state.read_only
                )
                await self._keeper.store(self._kept, self._blob(), descriptor)
                self.process = self._spawn(descriptor, takeover=False)
            finally:
                os.close(descriptor)
            self._observe(await self.process.wait_ready(self._config.open_timeout))
            await self._keeper.store(self._kept, self._blob())
            self._save(served=True)
        except BaseException:
            await self._tear_down()
            raise
        self._supervise()

    async def resume(self) -> None:
        """Go on with what a host before this one has left. Hold the lock."""
        if self.state.served:
            await self._adopt()
        else:
            await self._tear_down()

    async def unmount(self, *, force: bool) -> None:
        """Hold the lock. Raises InUse, DeadlineExceeded while the last writes wait; force: neither."""
        found = self.mounted()
        if visible(self._mount_point, mounts()) in found:
            try:
                await probe("unmount", self._mount_point, deadline=PROBE)
            except NotFound:
                pass
            except CurveError:
                if not force:
                    raise
        if not force and (others := self.mounted()):
            raise InUse(f"it is still mounted at {others[0].target}", where=self.where, todo="Unmount that, too")
        if self._failure is None and not (force and self.mounted()):
            with suppress(TimeoutError):
                await asyncio.wait_for(self._gone.wait(), STOP if force else _FINISH)
        if self._gone.is_set():
            return
        if not force and self._failure is None:
            raise DeadlineExceeded(
                f"it is unmounted, but not finished: {self.condition()[1] or 'a file of it is still open'}",
                where=self.where,
                todo="That ends by itself; --force gives up what was not closed or synced",
            )
        await self.release()
        await self._tear_down()

    def _next_process(self, *, after_death: bool) -> tuple[int, list[str]]:
        self._save(generation=self.state.generation + 1, takeovers=self.state.takeovers + after_death)
        state, cache = self.state, self._config.file_cache
        arguments = [
            f"--filesystem={state.filesystem}", f"--mount={state.id}", f"--path={state.path}",
            f"--folder={self._folder}", f"--generation={state.generation}", f"--caches={self._config.caches}",
            f"--cache-size={cache.size}", f"--cache-free={cache.free}", f"--passthrough={cache.passthrough}",
            f"--entry-timeout={cache.entry_timeout}", f"--attribute-timeout={cache.attribute_timeout}",
            f"--kept={self._config.kept / state.name}", f"--late-limit={self._config.late_writes.limit}",
        ]  # fmt: skip
        return state.generation, arguments + ["--read-only"] * state.read_only + [
            "--in-step"
        ] * self._config.files_in_step

    def _blob(self) -> dict[str, Any]:
        return {"facts": self._facts}

    def _wanted(self) -> bool:
        return super()._wanted() and not (self._folder / FINISHED).exists()

    async def _connection_lost(self) -> None:
        for process in await self._find_processes():
            process.kill()
            await process.end(STOP)
        with suppress(OSError):  # again at its end
            self._leave_behind(staged=True, last=False)
        self._failure = "the mount is lost: the node was restarted, or data process and keeper ended together"

    async def _keep_served(self) -> None:
        await super()._keep_served()
        self.released = self._failure is None
        while not self.released and self.mounted():  # one that is lost stays until it is unmounted: else writes
            await asyncio.sleep(STOP)  # would go to the directory below it
        while True:
            try:
                return await self._tear_down()
            except (CurveError, OSError) as error:
                self._log.warning("a mount that has ended cannot be forgotten yet", reason=str(error))
                await asyncio.sleep(STOP)

    async def _tear_down(self) -> None:
        """Remove all there is, in an order in which nothing waits for a process that is gone."""
        if self.state.served and not self.released:
            with suppress(OSError):  # a full disk must not keep the mount
                self._save(served=False)  # no host starts a successor from here on
        found = self.mounted()
        if found:
            fuse_abort.abort(found[0].device[1])
        for process in [self.process] if self.process is not None else await self._find_processes():
            if not self.released:
                process.kill()
            await process.end(CLOSE)
        await self._keeper.delete(self._kept)
        try:
            self._leave_behind(staged=self._failure is not None, last=True)
        except OSError as error:  # a full disk must not keep the mount
            self._log.error("what a mount has not sent cannot be saved, and is lost", reason=str(error))
        if visible(self._mount_point, mounts()) in found:
            with suppress(NotFound):
                await probe("unmount-lazy", self._mount_point, deadline=PROBE)
        if not self.released:
            with suppress(OSError):  # a full disk must not keep the mount
                write_whole(self._folder.with_suffix(UNRELEASED), b"")
        await asyncio.to_thread(shutil.rmtree, self._folder, ignore_errors=True)
        self.process = None
        self._gone.set()
        self._on_gone(self)

    def _leave_behind(self, *, staged: bool, last: bool) -> None:
        """What outlives it, when no data process does. staged: also what was neither closed nor synced. last: its
        folder is not needed any more. Raises OSError."""
        retained.put(self._config.caches, self._folder / retained.CACHE, self.state.id, self._clock.wall())
        parts = ("journals", "staged") if staged else ("journals",)
        try:
            if not self.released:
                self._salvages.take(self._folder, self.state, parts)
        except OSError:
            if not last:
                raise
            self._salvages.take_with_folder(self._folder, self.state, parts)

    def _save(self, **changes: Any) -> None:
        self.state = msgspec.structs.replace(self.state, **changes)
        mount_state.save(self._folder, self.state)
