"""Recover the unsent writes of mounts that lost their FUSE connection, by running `salvage_process` for each.

The directory `salvage/<id>` holds the mount's state, journals and staged writes. It is created by a single rename and
is independent of the mount's own directory, so the mount can be unmounted at any time.

The mount is released at the MDS only after that directory is gone. Until then the MDS still issues tokens for the
mount's ID, and the file system cannot be deleted.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from curve_storage.aio.backoff import Backoff
from curve_storage.clock import SystemClock
from curve_storage.errors import CurveError
from curve_storage.telemetry import logs
from curve_storage.volumehost.config import VolumeHostConfig
from curve_storage.volumehost.fs import kept_writes, mount_state
from curve_storage.volumehost.fs.mount_state import MountState

_PROGRAM: Final = "curve_storage.volumehost.salvage_process"
_COLLECT_DIRECTORY: Final = "salvage"
"""The subdirectory of a mount in which the files are collected before they are moved to `salvage/<id>`."""
_MAX_RETRY_DELAY: Final = 60.0
"""Maximum seconds between two recovery attempts."""
_TRIM_INTERVAL: Final = 60.0

_log = logs.get("crash_recovery")


class CrashRecovery:
    """Runs and retries the processes that send the unsent writes of this node's lost mounts to the cluster.

    Attributes:
        pending: The state of each mount whose recovery is in progress, by mount ID.
        unreadable: The IDs of mounts whose recovery state could not be read.
    """

    def __init__(self, config: VolumeHostConfig) -> None:
        self.pending: dict[int, MountState] = {}
        self.unreadable: set[int] = set()
        self._config = config
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._trimming: list[asyncio.Task[None]] = []

    def start(self) -> list[str]:
        """Resume the recoveries of lost mounts that the previous volume host did not finish.

        Returns a message for each one whose state is unreadable.
        """
        problems = []
        self._trimming = [asyncio.get_running_loop().create_task(self._trim_kept_writes())]
        # Create the directory early, because the disk may be full when it is needed.
        with suppress(OSError):
            self._config.salvage.mkdir(mode=0o700, exist_ok=True)
        for directory in sorted(self._config.salvage.glob("[0-9a-f]" * 16)):
            try:
                if (state := mount_state.load(directory)) is None:
                    shutil.rmtree(directory)
                else:
                    self._start_recovery(state)
            except (CurveError, OSError) as error:
                self.unreadable.add(int(directory.name, 16))
                problems.append(f"cannot recover the unsent writes of mount {directory.name}: {error}")
                _log.error(
                    "failed to read the recovery state of a lost mount; its unsent writes are not recovered",
                    folder=str(directory),
                    reason=str(error),
                )
        return problems

    def submit(self, directory: Path, state: MountState, parts: Sequence[str]) -> None:
        """Move a lost mount's unsent writes out of its state directory, and start sending them to the cluster.

        `parts` names the subdirectories that hold them. Nothing happens if those are empty. No data process of the
        mount may be running. The call can be repeated after any interruption. Raises OSError.
        """
        gathered = directory / _COLLECT_DIRECTORY
        left = [part for part in parts if (directory / part).is_dir() and os.listdir(directory / part)]
        if state.id in self.pending or not (left or gathered.exists()):
            return
        self._config.salvage.mkdir(mode=0o700, exist_ok=True)
        mount_state.save(gathered, state)
        for part in left:
            (directory / part).rename(gathered / part)
        gathered.rename(self._config.salvage / state.name)
        self._start_recovery(state)

    def submit_whole_directory(self, directory: Path, state: MountState, parts: Sequence[str]) -> None:
        """Start recovering a lost mount's unsent writes by moving its whole state directory, after `submit` has failed.

        This needs no free disk space, because the directory already has a state file. Use it only if the directory is
        about to be removed.
        """
        for each in directory.iterdir():
            if each.is_dir() and each.name not in (*parts, _COLLECT_DIRECTORY):
                shutil.rmtree(each, ignore_errors=True)
        for part in parts:
            with suppress(FileNotFoundError):
                (directory / _COLLECT_DIRECTORY / part).rename(directory / part)
        directory.rename(self._config.salvage / state.name)
        self._start_recovery(state)

    async def wait_finished(self, mount: int) -> None:
        """Wait until the recovery of this mount, if any, has finished."""
        if (task := self._tasks.get(mount)) is not None:
            await asyncio.shield(task)

    async def stop(self) -> None:
        """Kill the recovery processes. The next volume host resumes their work."""
        tasks = [*self._tasks.values(), *self._trimming]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _trim_kept_writes(self) -> None:
        limits = self._config.late_writes
        while True:
            await asyncio.sleep(_TRIM_INTERVAL)
            with suppress(OSError):
                await asyncio.to_thread(
                    kept_writes.trim, self._config.kept, SystemClock().wall(), max_age=limits.keep, max_size=limits.size
                )

    def _start_recovery(self, state: MountState) -> None:
        self.pending[state.id] = state
        self._tasks[state.id] = asyncio.get_running_loop().create_task(self._recover(state))

    async def _recover(self, state: MountState) -> None:
        """Run the recovery process with exponential backoff until it succeeds, then delete the recovered files."""
        directory, backoff = self._config.salvage / state.name, Backoff(0.1, _MAX_RETRY_DELAY)
        log = _log.bind(filesystem=state.filesystem, path=state.path, mount=state.name)
        log.info("recovering the unsent writes of a lost mount")
        while True:
            try:
                state = replace(state, generation=state.generation + 1)
                mount_state.save(directory, state)
                if not (status := await self._run(directory, state)):
                    break
                reason = f"the recovery process exited with status {status}"
            except OSError as error:
                reason = str(error)
            log.warning("recovery of a lost mount's unsent writes failed; retrying", reason=reason)
            await asyncio.sleep(backoff.next())
        await asyncio.to_thread(shutil.rmtree, directory, ignore_errors=True)
        log.info("finished the recovery of a lost mount")
        del self.pending[state.id], self._tasks[state.id]

    async def _run(self, directory: Path, state: MountState) -> int:
        """Run one recovery process and return its exit status.

        It writes to the volume host's log, because its own directory is deleted afterwards.
        """
        config = self._config
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", _PROGRAM, f"--folder={directory}", f"--filesystem={state.filesystem}",
            f"--mount={state.id}", f"--path={state.path}", f"--generation={state.generation}",
            f"--kept={config.kept / state.name}", f"--late-limit={config.late_writes.limit}",
            f"--node={config.node}", f"--log-level={config.log_level}",
            *([] if config.client is None else [f"--config={config.client}"]),
            stdin=subprocess.PIPE, cwd="/",
        )  # fmt: skip
        try:
            return await process.wait()
        finally:
            with suppress(ProcessLookupError):
                process.kill()
