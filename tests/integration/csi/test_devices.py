"""Test how the CSI node service formats block devices under read errors, write errors and power loss."""

import asyncio
import errno
import os
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from curve_csi.block import blank_check, filesystem
from curve_csi.host import mounts
from curve_storage.block.attach import loop
from curve_storage.block.attach.device import Buffer
from curve_storage.block.attach.volume_file import FILE_NAME, VolumeFile
from curve_storage.clock import SystemClock
from curve_storage.errors import CurveError, Unavailable
from curve_storage.fuse import mount
from curve_storage.fuse.session import FuseSession
from curve_storage.units import MiB
from testkit.disks.file_device import FileDevice

pytestmark = [pytest.mark.root, pytest.mark.timeout(300)]
SIZE = 320 * MiB
STATES = int(os.environ.get("MKFS_STATES", "10"))


class FaultyDevice(FileDevice):
    """A file-backed device that injects I/O errors and records writes.

    Attributes:
        refused: Number of further reads of the first 4 KiB that fail.
        room: Number of further writes that succeed. After that, writes fail until
            the next read, and the next read of the first 4 KiB fails too.
        writes: The (offset, data) pairs in order of arrival.
    """

    refused = 0
    room: int | None = None
    writes: list[tuple[int, bytes]]

    async def read(self, offset: int, length: int) -> Buffer:
        if self.room == 0:
            self.room = None
            self.refused = 1
        if self.refused and offset < 4096:
            self.refused -= 1
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return await super().read(offset, length)

    async def write(self, offset: int, data: memoryview) -> None:
        if self.room == 0:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        if self.room:
            self.room -= 1
        self.writes.append((offset, bytes(data)))
        await super().write(offset, data)

    async def discard(self, offset: int, length: int) -> None:
        self.writes.append((offset, bytes(length)))
        await super().discard(offset, length)


@asynccontextmanager
async def attached(directory: Path) -> AsyncIterator[tuple[FaultyDevice, str]]:
    """Attach a faulty device like a volume, as a loop device over FUSE. Yield it with the loop device's path."""
    backing = directory / "backing"
    point = directory / "fuse"
    point.mkdir(exist_ok=True)
    with backing.open("ab") as file:
        file.truncate(SIZE)
    device = FaultyDevice(backing)
    device.writes = []
    descriptor = mount.open_device()
    mount.mount(descriptor, point, "curve-csi-test")
    FuseSession(descriptor, VolumeFile(device), clock=SystemClock(), on_end=lambda: None).start()
    try:
        bound = await asyncio.to_thread(loop.attach, point / FILE_NAME)
        try:
            yield device, str(bound.path)
        finally:
            await asyncio.to_thread(loop.detach, bound, timeout=10)
    finally:
        await mounts.unmount(str(point))


@pytest.mark.parametrize(("kind", "refused"), [("ext4", 2), ("ext4", 100), ("xfs", 2)])
async def test_unreadable_volume_is_not_formatted(tmp_path: Path, kind: str, refused: int) -> None:
    directory = str(tmp_path / "files")
    Path(directory).mkdir()
    async with attached(tmp_path) as (device, path):
        await filesystem.prepare(path, kind, "", read_only=False)
        await mounts.mount(path, directory, kind, [])
        await asyncio.to_thread((Path(directory) / "data").write_text, "precious")
        await mounts.unmount(directory)
        device.writes.clear()
        device.refused = refused
        with pytest.raises(Unavailable, match="Input/output error"):
            await filesystem.prepare(path, kind, "", read_only=False)
        assert not device.writes, "something was written to a volume that could not be read"
        device.refused = 0
        await filesystem.prepare(path, kind, "", read_only=False)
        await mounts.mount(path, directory, kind, [])
        try:
            assert await asyncio.to_thread((Path(directory) / "data").read_text) == "precious"
        finally:
            await mounts.unmount(directory)


@pytest.mark.parametrize("kind", ["ext4", "xfs"])
async def test_staging_reformats_volume_after_io_error_during_mkfs(tmp_path: Path, kind: str) -> None:
    async with attached(tmp_path) as (device, path):
        # The error must come in the middle of mkfs, and mkfs.ext4 needs fewer writes.
        device.room = 7 if kind == "ext4" else 10
        with pytest.raises(CurveError, match="Input/output error"):
            await filesystem.prepare(path, kind, "", read_only=False)
        device.room = None
        device.refused = 0
        assert not await blank_check.is_blank(path, everywhere=True), "mkfs had written nothing yet"
        await filesystem.prepare(path, kind, "", read_only=False)
        check = ["e2fsck", "-f", "-n"] if kind == "ext4" else ["xfs_repair", "-n"]
        checked = await asyncio.to_thread(subprocess.run, [*check, path], capture_output=True, text=True)
        assert checked.returncode == 0, f"damaged file system: {checked.stdout[-500:]}"


@pytest.mark.parametrize("kind", ["ext4", "xfs"])
async def test_staging_yields_consistent_file_system_after_power_loss_during_mkfs(tmp_path: Path, kind: str) -> None:
    """Replays prefixes of the writes that mkfs made, and stages each resulting image again."""
    async with attached(tmp_path) as (device, path):
        await filesystem.prepare(path, kind, "", read_only=False)
        writes = list(device.writes)
    assert len(writes) > 10
    chosen = {len(writes) * step // STATES for step in range(STATES)} | {
        1,
        len(writes) - 2,
        len(writes) - 1,
        len(writes),
    }
    disk = tmp_path / "disk"
    state = tmp_path / "state"
    with disk.open("wb") as file:
        file.truncate(SIZE)
    unfinished = 0
    for number in range(len(writes) + 1):
        if number in chosen:
            subprocess.run(["cp", "--sparse=always", disk, state], check=True)
            if not await blank_check.is_blank(str(state), everywhere=True):
                unfinished += not await filesystem.probe(str(state), kind)
            await filesystem.prepare(str(state), kind, "", read_only=False)
            check = ["e2fsck", "-f", "-n"] if kind == "ext4" else ["xfs_repair", "-n", "-f"]
            checked = subprocess.run([*check, state], capture_output=True, text=True)
            assert checked.returncode == 0, f"damaged file system after {number} writes: {checked.stdout[-500:]}"
            place = await blank_check.read(str(state), blank_check.marker_offsets(SIZE)[-1], blank_check.MARK_SIZE)
            assert place == bytes(len(place)), f"the mark is still there after {number} writes"
        if number < len(writes):
            with disk.open("r+b") as file:
                file.seek(writes[number][0])
                file.write(writes[number][1])
    print(f"{kind}: {len(writes)} writes, {len(chosen)} states tried, {unfinished} of them unfinished")
    assert unfinished
