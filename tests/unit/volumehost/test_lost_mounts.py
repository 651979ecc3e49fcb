"""Test how the volume host cleans up after the mounts of an earlier boot."""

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


@pytest.mark.parametrize("is_disk_full", [False, True])
async def test_mount_of_earlier_boot_is_deleted_and_released(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_disk_full: bool
) -> None:
    config = VolumeHostConfig(root=tmp_path, node="node")
    asked = list[None]()
    mount_state.save(directory := config.mounts / LOST.name, LOST)
    for part in ("journals", "staged"):
        (directory / part).mkdir()
        (directory / part / "0.1").write_text(part)

    def disk_full(path: Path, data: bytes) -> None:
        raise OSError(errno.ENOSPC, "No space left on device", str(path))

    if is_disk_full:
        monkeypatch.setattr(mount_state, "write_atomic", disk_full)
    keeper = [sys.executable, "-m", "curve_storage.volumehost.keeper", "--socket", str(config.keeper)]
    with subprocess.Popen(keeper) as process:
        try:
            async with asyncio.timeout(30), started(config, asked) as mounts:
                while mounts.by_id or not asked:
                    await asyncio.sleep(0.01)
        finally:
            process.kill()
    assert not list(tmp_path.rglob("0.1"))
    assert [each.name for each in config.mounts.iterdir()] == [LOST.name + UNRELEASED]


async def test_next_volume_host_releases_a_removed_mount(tmp_path: Path) -> None:
    config = VolumeHostConfig(root=tmp_path, node="node")
    asked = list[None]()
    config.mounts.mkdir()
    (config.mounts / (LOST.name + UNRELEASED)).touch()
    async with started(config, asked):
        await asyncio.sleep(0)
        assert asked
