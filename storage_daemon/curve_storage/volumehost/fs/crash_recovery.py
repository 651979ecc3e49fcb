"""What mounts have left unsent when their connection was lost, and the processes that save it (`salvage_process`).

`salvage/<id>` has the mount's state, and the folders of its journals and staged writes. It appears by one rename and
owes nothing to the mount's own folder, so the mount may be unmounted at any time. The MDS hears of its end only after
this has gone: until then the mount's id gets tokens, and its file system cannot be deleted.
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

from curve_storage.clock import SystemClock
from curve_storage.errors import CurveError
from curve_storage.telemetry import logs
from curve_storage.volumehost.config import VolumeHostConfig
from curve_storage.volumehost.fs import kept_writes, mount_state
from curve_storage.volumehost.fs.mount_state import MountState

_PROGRAM: Final = "curve_storage.volumehost.salvage_process"
_GATHERED: Final = "salvage"
"""In the mount's folder, until it is complete."""
_LONGEST_PAUSE: Final = 60.0
_TRIM_INTERVAL: Final = 60.0

_log = logs.get("salvage")


class Salvages:
    """pending, unreadable: by the mount's id."""

    def __init__(self, config: VolumeHostConfig) -> None:
        self.pending: dict[int, MountState] = {}
        self.unreadable: set[int] = set()
        self._config = config
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._trimming: list[asyncio.Task[None]] = []

    def start(self) -> list[str]:
        """Goes on with those of a host before this one; a sentence for each that cannot be read."""
        problems = []
        self._trimming = [asyncio.get_running_loop().create_task(self._trim_kept_writes())]
        with suppress(OSError):  # while there is room
            self._config.salvage.mkdir(mode=0o700, exist_ok=True)
        for folder in sorted(self._config.salvage.glob("[0-9a-f]" * 16)):
            try:
                if (state := mount_state.load(folder)) is None:
                    shutil.rmtree(folder)
                else:
                    self._begin(state)
            except (CurveError, OSError) as error:
                self.unreadable.add(int(folder.name, 16))
                problems.append(f"what the mount {folder.name} has left: {error}")
                _log.error("what a lost mount has left cannot be saved", folder=str(folder), reason=str(error))
        return problems

    def take(self, folder: Path, state: MountState, parts: Sequence[str]) -> None:
        """These parts of a mount's folder, if there is anything in them. No data process of it lives. May be repeated
        after any interruption. Raises OSError."""
        gathered = folder / _GATHERED
        left = [part for part in parts if (folder / part).is_dir() and os.listdir(folder / part)]
        if state.id in self.pending or not (left or gathered.exists()):
            return
        self._config.salvage.mkdir(mode=0o700, exist_ok=True)
        mount_state.save(gathered, state)
        for part in left:
            (folder / part).rename(gathered / part)
        gathered.rename(self._config.salvage / state.name)
        self._begin(state)

    def take_with_folder(self, folder: Path, state: MountState, parts: Sequence[str]) -> None:
        """When `take` has failed and the mount's folder is to go: that has a state already, so this needs no room."""
        for each in folder.iterdir():
            if each.is_dir() and each.name not in (*parts, _GATHERED):
                shutil.rmtree(each, ignore_errors=True)
        for part in parts:
            with suppress(FileNotFoundError):
                (folder / _GATHERED / part).rename(folder / part)
        folder.rename(self._config.salvage / state.name)
        self._begin(state)

    async def ended(self, mount: int) -> None:
        """Until nothing of that mount is left to save."""
        if (task := self._tasks.get(mount)) is not None:
            await asyncio.shield(task)

    async def stop(self) -> None:
        """Their processes end; the next host goes on."""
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

    def _begin(self, state: MountState) -> None:
        self.pending[state.id] = state
        self._tasks[state.id] = asyncio.get_running_loop().create_task(self._save(state))

    async def _save(self, state: MountState) -> None:
        folder, pause = self._config.salvage / state.name, 0.1
        log = _log.bind(filesystem=state.filesystem, path=state.path, mount=state.name)
        log.info("saving what a lost mount has left")
        while True:
            try:
                state = replace(state, generation=state.generation + 1)
                mount_state.save(folder, state)
                if not (status := await self._run(folder, state)):
                    break
                reason = f"its process has ended with status {status}"
            except OSError as error:
                reason = str(error)
            log.warning("what a lost mount has left is not saved yet", reason=reason)
            await asyncio.sleep(pause)
            pause = min(2 * pause, _LONGEST_PAUSE)
        await asyncio.to_thread(shutil.rmtree, folder, ignore_errors=True)
        log.info("nothing of a lost mount is left to save")
        del self.pending[state.id], self._tasks[state.id]

    async def _run(self, folder: Path, state: MountState) -> int:
        """Its log is the host's: the folder goes."""
        config = self._config
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", _PROGRAM, f"--folder={folder}", f"--filesystem={state.filesystem}",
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
