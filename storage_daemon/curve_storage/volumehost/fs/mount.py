"""Manage one mount of a file system on this node, and its data process.

The volume host never accesses the mount point or a file below it. Such a call could deadlock, because the host may have
to start the very process that would answer it.

The base class, `SupervisedProcess`, runs the *supervision loop*, which replaces the data process whenever it exits
while `_needs_process` is true. `_supervise` starts that loop, and `_adopt` takes over the processes of an earlier
volume host. `report` is the data process's latest status. The *keeper* holds a copy of the FUSE connection's
descriptor, so that the connection outlives a data process.

`state.served` is saved once the mount operation has succeeded, and cleared when a removal begins that cannot wait for
the data process. A restarted volume host continues a mount that has this flag, and removes any other.

A mount ends in one of three ways:

- Normally, the last unmount makes the kernel end the FUSE connection. The data process flushes its writes, *releases*
  the mount (unregisters it at the MDS), creates the file `FINISHED` and exits. The supervision loop removes the rest.
- If no process holds the connection's descriptor any more, the mount is *lost*. `_failure` is set, and the supervision
  loop removes the mount once it has been unmounted.
- After a forced unmount or a failed mount operation, `_remove` kills the data process without waiting for its writes.

In the last two cases the mount is still registered at the MDS, and `fs.registry` releases it.
"""

import asyncio
import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from curve_storage.aio.repeat import StopRepeating, repeat
from curve_storage.clock import Clock
from curve_storage.errors import CurveError, DeadlineExceeded, InUse
from curve_storage.fs.client.cache import retained
from curve_storage.fuse import mount
from curve_storage.system.atomic_file import write_atomic
from curve_storage.system.mountinfo import Mount, find_process_with, find_topmost, mounts
from curve_storage.volumehost import fuse_abort
from curve_storage.volumehost.config import VolumeHostConfig
from curve_storage.volumehost.fs import mount_state
from curve_storage.volumehost.fs.mount_state import FINISHED, UNRELEASED, MountState
from curve_storage.volumehost.ipc.client import KeeperClient
from curve_storage.volumehost.ipc.messages import (
    KeeperEntry,
)
from curve_storage.volumehost.supervisor.supervised import (
    CLOSE_TIMEOUT,
    PROBE_TIMEOUT,
    STOP_TIMEOUT,
    Health,
    SupervisedProcess,
)
from curve_storage.volumehost.supervisor.warm_spare import WarmSpare
from curve_storage.volumehost.unmount import unmount

_FLUSH_TIMEOUT = 30.0
"""Seconds that an unmount waits for the remaining writes to be flushed."""


class FileMount(SupervisedProcess):
    """A FUSE mount of a Curve file system.

    `spare` provides a data process that was started in advance. `on_gone` runs once the mount is completely removed.

    Attributes:
        released: Whether the data process finished cleanly and has released the mount at the MDS.
    """

    def __init__(
        self, config: VolumeHostConfig, keeper: KeeperClient, clock: Clock, spare: WarmSpare, state: MountState,
        on_gone: Callable[[FileMount], None],
    ) -> None:  # fmt: skip
        super().__init__(
            config, keeper, clock, spare, directory=config.mounts / state.name, mount_point=Path(state.path),
            where=state.path, keeper_key=f"mount-{state.name}",
        )  # fmt: skip
        self.state = state
        self.released = False
        self._on_gone = on_gone
        self._gone = asyncio.Event()

    def find_mounts(self) -> list[Mount]:
        """Return all mountinfo entries of this mount, including bind mounts and those hidden below other mounts."""
        return [each for each in mounts() if (each.filesystem, each.source) == (mount.SHARED_TYPE, self._source)]

    @property
    def is_defunct(self) -> bool:
        """Whether the mount was in use but now has neither a mount point nor a data process, as after a reboot."""
        return self.process is None and self.state.served and not self.find_mounts()

    @property
    def _source(self) -> str:
        """The source field in mountinfo, which identifies this mount and its bind mounts wherever they are."""
        return f"curve:{self.state.filesystem}:{self.state.name}"

    def condition(self) -> tuple[Health, str]:
        # Unlike a lost FUSE connection, this is reported by a data process that is still running.
        if lost := self.report.lost:
            return (
                Health.FENCED,
                f"the mount has lost access to the file system, so all I/O fails; unmount it. {lost}",
            )
        return super().condition()

    async def mount(self) -> None:
        """Mount the file system and start its data process, or remove both on failure.

        The caller must hold `lock`.
        """
        self._save()
        try:
            descriptor = mount.open_device()
            try:
                await asyncio.to_thread(
                    mount.mount_shared, descriptor, self._mount_point, self._source, read_only=self.state.read_only
                )
                await self._keeper.store(self._keeper_key, self._keeper_blob(), descriptor)
                self.process = self._spawn(descriptor, takeover=False)
            finally:
                os.close(descriptor)
            self._observe(await self.process.wait_ready(self._config.open_timeout))
            # The FUSE parameters have been negotiated by now, and a successor needs them from the keeper.
            await self._keeper.store(self._keeper_key, self._keeper_blob())
            self._save(served=True)
        except BaseException:
            await self._remove()
            raise
        self._supervise()

    async def resume(self) -> None:
        """Take over a mount from a previous volume host, or remove it if it is incomplete.

        The caller must hold `lock`.
        """
        if self.state.served:
            await self._adopt()
        else:
            await self._remove()

    async def unmount(self, *, force: bool) -> None:
        """Unmount the file system and wait for its remaining writes. The caller must hold `lock`.

        Raises:
            InUse: The mount is busy, or has bind mounts or a copy in another namespace, and `force` is not set.
            DeadlineExceeded: The remaining writes are still pending, and `force` is not set.
        """
        found = self.find_mounts()
        # An unmount affects the topmost mount at a path, which may belong to someone else.
        if find_topmost(self._mount_point, mounts()) in found:
            try:
                await unmount(self._mount_point, lazy=False, deadline=PROBE_TIMEOUT)
            except CurveError:
                if not force:
                    raise
        if not force and (others := self.find_mounts()):
            raise InUse(
                f"cannot unmount the file system: it is still mounted at {others[0].target}",
                where=self.where,
                todo="Unmount that path too",
            )
        # After the last unmount, the data process flushes and exits, and the supervision loop removes the rest. That
        # cannot happen if the mount has failed or is still mounted somewhere.
        if self._failure is None and not (force and self.find_mounts()):
            with suppress(TimeoutError):
                await asyncio.wait_for(self._gone.wait(), STOP_TIMEOUT if force else _FLUSH_TIMEOUT)
        if self._gone.is_set():
            return
        if not force and self._failure is None:
            # A new mount namespace starts with copies of all mounts, and an unmount does not reach the private ones.
            if (pid := await asyncio.to_thread(find_process_with, self._source)) is not None:
                raise InUse(
                    f"the file system is unmounted here, but is still mounted in the mount namespace of process {pid}",
                    where=self.where,
                    todo="The mount ends when you remove the empty mount point, or when that namespace ends",
                )
            raise DeadlineExceeded(
                "the file system is unmounted, but its data process has not finished flushing: "
                f"{self.condition()[1] or 'one of its files is still open'}",
                where=self.where,
                todo="Wait for it to finish automatically, or use --force to discard writes that were not synced",
            )
        # Either `force` is set or the mount is lost, so there are no writes to wait for.
        await self.stop_supervising()
        await self._remove()

    def _next_process(self, *, after_death: bool) -> tuple[int, list[str]]:
        """Return the number (generation) and the arguments of the next data process, and save that number."""
        self._save(generation=self.state.generation + 1, takeovers=self.state.takeovers + after_death)
        state = self.state
        cache = self._config.file_cache
        arguments = [
            f"--filesystem={state.filesystem}", f"--mount={state.id}", f"--path={state.path}",
            f"--folder={self._directory}", f"--generation={state.generation}", f"--caches={self._config.caches}",
            f"--cache-size={cache.size}", f"--cache-free={cache.free}",
        ]  # fmt: skip
        if state.read_only:
            arguments.append("--read-only")
        if not self._config.write_behind:
            arguments.append("--no-write-behind")
        if not self._config.read_leases:
            arguments.append("--no-read-leases")
        return state.generation, arguments

    def _keeper_entry(self) -> KeeperEntry:
        # `facts` holds what was negotiated with the kernel, which the next data process needs.
        return KeeperEntry(facts=self._fuse_parameters)

    def _needs_process(self) -> bool:
        return super()._needs_process() and not (self._directory / FINISHED).exists()

    async def _on_connection_lost(self) -> None:
        for process in await self._find_processes():
            process.kill()
            await process.wait_or_kill(STOP_TIMEOUT)
        self._retain_cache()
        # These directories hold the unsent changes of metadata and of file contents. No process will send them now, so
        # their space is freed at once. The rest of the mount's directory stays until it is unmounted.
        for part in ("journals", "staged"):
            await asyncio.to_thread(shutil.rmtree, self._directory / part, ignore_errors=True)
        self._failure = (
            "the mount and its unsynced writes are lost: the node was restarted, or the data process and the keeper "
            "exited at the same time"
        )

    async def _supervision_loop(self) -> None:
        """Supervise the data process until it has finished or the mount is lost, and then remove the mount."""
        await super()._supervision_loop()
        # The loop ends only after a failure, or when the data process has created `FINISHED`.
        self.released = self._failure is None
        # A lost mount stays in place until the user unmounts it. Otherwise applications would write to the directory
        # below the mount point.
        while not self.released and self.find_mounts():
            await asyncio.sleep(STOP_TIMEOUT)
        await self._tear_down_until_done()

    async def _remove(self) -> None:
        """Remove the mount. If a step fails or times out, raise its error and finish in the background."""
        try:
            await self._tear_down()
        except CurveError, OSError:
            self._supervision = asyncio.create_task(self._tear_down_until_done())
            raise

    async def _tear_down_until_done(self) -> None:
        async def tear_down() -> None:
            await self._tear_down()
            raise StopRepeating

        await repeat(
            "unmount cleanup",
            tear_down,
            subject=self.where,
            interval=STOP_TIMEOUT,
            log=self._log,
            failure="failed to clean up after an unmount; retrying",
        )

    async def _tear_down(self) -> None:
        """Remove every part of the mount, in an order in which no step waits for a process that has exited."""
        self.is_removing = True
        if self.state.served and not self.released:
            # A full disk must not prevent the unmount.
            with suppress(OSError):
                # Once this is saved, no volume host starts a successor.
                self._save(served=False)
        found = self.find_mounts()
        # Abort the connection first. That fails all pending requests, which no process will answer any more.
        if found:
            # The minor device number of a FUSE mount is the number of its connection.
            _major, connection = found[0].device
            fuse_abort.abort(connection)
        # A process that has released the mount is exiting by itself, and gets the time to close its files.
        for process in [self.process] if self.process is not None else await self._find_processes():
            if not self.released:
                process.kill()
            await process.wait_or_kill(CLOSE_TIMEOUT)
        await self._keeper.delete(self._keeper_key)
        self._retain_cache()
        if find_topmost(self._mount_point, mounts()) in found:
            await unmount(self._mount_point, lazy=True, deadline=PROBE_TIMEOUT)
        if not self.released:
            # This file outlives the directory, so that even a restarted volume host releases the mount at the MDS. A
            # full disk must not prevent the unmount.
            with suppress(OSError):
                write_atomic(self._directory.with_suffix(UNRELEASED), b"")
        await asyncio.to_thread(shutil.rmtree, self._directory, ignore_errors=True)
        self.process = None
        self._gone.set()
        self._on_gone(self)

    def _retain_cache(self) -> None:
        """Move the mount's disk cache away, so that the next mount can use it. No data process may be running."""
        # A full disk must not prevent the unmount.
        with suppress(OSError):
            retained.retain(
                self._config.caches, self._directory / retained.CACHE_DIRECTORY, self.state.id, self._clock.wall()
            )

    def _save(self, **changes: Any) -> None:
        self.state = msgspec.structs.replace(self.state, **changes)
        mount_state.save(self._directory, self.state)
