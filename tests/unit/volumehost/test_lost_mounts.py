"""Tests that a transient node error does not discard the local data of a lost mount."""

from __future__ import annotations

import asyncio
import errno
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import NoReturn

import pytest

from curve_storage.clock import SystemClock
from curve_storage.errors import Unavailable
from curve_storage.volumehost.config import VolumeHostConfig
from curve_storage.volumehost.fs import mount_state
from curve_storage.volumehost.fs.mount_state import UNRELEASED, MountState
from curve_storage.volumehost.fs.registry import MountRegistry
from curve_storage.volumehost.ipc.client import KeeperClient

LOST = MountState(1, "shared", "/no/such/place", served=True, generation=1)


@asynccontextmanager
async def started(config: VolumeHostConfig, asked: list[None]) -> AsyncIterator[MountRegistry]:
    """Start a volume host that appends to `asked` each time it requests an MDS client."""

    def mds() -> NoReturn:
        asked.append(None)
        raise Unavailable("there is no MDS")

    mounts = MountRegistry(config, KeeperClient(config.keeper), SystemClock(), mds)
    mounts.spare.close()
    try:
        await mounts.start()
        yield mounts
    finally:
        await mounts.stop()


async def test_lost_mount_data_survives_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    config, asked = VolumeHostConfig(root=tmp_path, node="node"), list[None]()
    mount_state.save(directory := config.mounts / LOST.name, LOST)
    for part in ("journals", "staged"):
        (directory / part).mkdir()
        (directory / part / "0.1").write_text(part)

    def disk_full(path: Path, data: bytes) -> None:
        raise OSError(errno.ENOSPC, "No space left on device", str(path))

    (directory / "salvage").mkdir()
    monkeypatch.setattr(mount_state, "write_atomic", disk_full)
    keeper = [sys.executable, "-m", "curve_storage.volumehost.keeper", "--socket", str(config.keeper)]
    with subprocess.Popen(keeper) as process:
        try:
            async with asyncio.timeout(30), started(config, asked) as mounts:
                while mounts.by_id:
                    await asyncio.sleep(0.01)
        finally:
            process.kill()
    left = config.salvage / LOST.name
    assert [each.read_text() for each in sorted(left.glob("*/0.1"))] == ["journals", "staged"]
    assert mount_state.load(left) == LOST and not asked


@pytest.mark.parametrize("left", [False, True])
async def test_lost_mount_is_not_released_while_its_data_is_unreadable(tmp_path: Path, left: bool) -> None:
    config, asked = VolumeHostConfig(root=tmp_path, node="node"), list[None]()
    config.mounts.mkdir()
    (config.mounts / (LOST.name + UNRELEASED)).touch()
    if left:
        mount_state.save(config.salvage / LOST.name, MountState(1, "shared", "/mnt", version=2))
    async with started(config, asked):
        await asyncio.sleep(0)
        assert bool(asked) != left
