"""Test a FUSE session on a real mount, serving an in-memory file from one event loop."""

import asyncio
import ctypes
import errno
import os
import signal
import stat
import subprocess
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from curve_storage.block.attach.volume_file import VolumeFile
from curve_storage.clock import SystemClock
from curve_storage.fuse import abi, mount
from curve_storage.fuse.handshake import SessionParameters
from curve_storage.fuse.ops import Attributes, Buffer, CacheTimeouts, FilesystemSpace, OpenResult, Operations
from curve_storage.fuse.request import Request
from curve_storage.fuse.session import FuseSession
from curve_storage.system import mountinfo
from testkit.disks.file_device import FileDevice

pytestmark = [pytest.mark.root, pytest.mark.timeout(120)]
MiB = 1 << 20
INODE = 2


@pytest.fixture(scope="module", autouse=True)
def own_mounts() -> None:
    """Enter a private mount namespace, so that no other namespace keeps the mounts alive after unmounting."""
    if os.geteuid() != 0 or not Path("/dev/fuse").exists():
        pytest.fail("root and /dev/fuse are needed")
    libc = ctypes.CDLL(None, use_errno=True)
    new_namespace = 0x20000
    recursive = 0x4000
    private = 0x40000
    if libc.unshare(new_namespace) or libc.mount(b"none", b"/", None, recursive | private, None):
        pytest.fail(f"no mount namespace: {os.strerror(ctypes.get_errno())}")


class InMemoryFilesystem(Operations):
    """A file system with the single file `f`. Reads and writes block while `gate` is clear."""

    caching = CacheTimeouts(entry=60, attributes=60)

    def __init__(self, size: int) -> None:
        self.data = bytearray(size)
        self.gate = asyncio.Event()
        self.gate.set()
        self.started = 0
        self.interrupted = 0
        self.writes: list[int] = []
        self.asked: list[Request] = []

    def _attributes(self) -> Attributes:
        return Attributes(inode=INODE, mode=stat.S_IFREG | 0o600, size=len(self.data))

    async def lookup(self, request: Request, parent: int, name: bytes) -> Attributes:
        if name != b"f":
            raise FileNotFoundError(errno.ENOENT, "")
        return self._attributes()

    async def getattr(self, request: Request, inode: int) -> Attributes:
        return Attributes(inode=1, mode=stat.S_IFDIR | 0o700) if inode == abi.ROOT_INODE else self._attributes()

    async def open(self, request: Request, inode: int, flags: int) -> OpenResult:
        return OpenResult(flags=abi.Open.DIRECT_IO | abi.Open.NOFLUSH | abi.Open.PARALLEL_DIRECT_WRITES)

    async def read(self, request: Request, inode: int, handle: int, offset: int, size: int) -> Buffer:
        self.started += 1
        try:
            await self.gate.wait()
        except asyncio.CancelledError:
            self.interrupted += 1
            raise
        return memoryview(self.data)[offset : offset + size]

    async def write(self, request: Request, inode: int, handle: int, offset: int, data: memoryview) -> int:
        self.started += 1
        self.asked.append(request)
        await self.gate.wait()
        self.writes.append(offset)
        self.data[offset : offset + len(data)] = data
        return len(data)

    async def statfs(self, request: Request, inode: int) -> FilesystemSpace:
        return FilesystemSpace(blocks=1, free=0)

    async def fsync(self, request: Request, inode: int, handle: int, data_only: bool) -> None:
        raise OSError(errno.EDQUOT, "")


class Mounted:
    def __init__(self, directory: Path, ops: Operations, slabs: int) -> None:
        self.folder = directory
        self.file = directory / "f"
        self.ended = asyncio.Event()
        self.descriptor = mount.open_device()
        mount.mount(self.descriptor, directory, "test")
        self.session = self.make(ops, slabs)
        self.session.start()

    def make(self, ops: Operations, slabs: int = 4, **options: Any) -> FuseSession:
        return FuseSession(self.descriptor, ops, clock=SystemClock(), on_end=self.ended.set, slabs=slabs, **options)


@asynccontextmanager
async def mounted(directory: Path, ops: Operations, slabs: int = 4) -> AsyncIterator[Mounted]:
    directory.mkdir()
    found = Mounted(directory, ops, slabs)
    try:
        yield found
    finally:
        await asyncio.to_thread(mount.unmount, directory, lazy=True)
        await asyncio.wait_for(found.ended.wait(), 30)
        os.close(found.descriptor)


async def until(check: Callable[[], bool]) -> None:
    async with asyncio.timeout(60):
        while not check():
            await asyncio.sleep(0.01)


def pattern(offset: int, size: int) -> bytes:
    return (offset // 4096).to_bytes(8, "little") * (size // 8)


async def test_reads_writes_and_errors_reach_caller_and_are_counted(tmp_path: Path) -> None:
    ops = InMemoryFilesystem(8 * MiB)
    async with mounted(tmp_path / "m", ops) as found:

        def work() -> None:
            fd = os.open(found.file, os.O_RDWR)
            data = os.urandom(4 * MiB)
            assert os.pwrite(fd, data, MiB) == len(data)
            assert os.pread(fd, 4 * MiB, MiB) == data
            assert os.pwrite(fd, b"odd", 5) == 3 and os.pread(fd, 5, 4) == b"\0odd\0"
            with pytest.raises(OSError) as raised:
                os.fsync(fd)
            assert raised.value.errno == errno.EDQUOT
            os.close(fd)
            assert not (found.folder / "absent").exists()

        await asyncio.to_thread(work)
        statistics = found.session.statistics
        assert statistics.writes.bytes == 4 * MiB + 3 and statistics.reads.bytes == 4 * MiB + 5
        assert statistics.errors == 1
        assert found.session.inflight == 0 and found.session.oldest_request_age() == 0.0


async def test_writes_beyond_buffer_count_wait_in_kernel_and_complete(tmp_path: Path) -> None:
    ops = InMemoryFilesystem(64 * MiB)
    async with mounted(tmp_path / "m", ops, slabs=2) as found:
        ops.gate.clear()

        def write(index: int) -> None:
            fd = os.open(found.file, os.O_WRONLY)
            offset = index * MiB
            assert os.pwrite(fd, pattern(offset, MiB), offset) == MiB
            os.close(fd)

        writers = [asyncio.create_task(asyncio.to_thread(write, index)) for index in range(16)]
        await until(lambda: found.session.inflight >= 4)
        assert found.session.inflight <= 6, "more requests than there are buffers were taken"
        ops.gate.set()
        await asyncio.wait_for(asyncio.gather(*writers), 60)
        for index in range(16):
            assert ops.data[index * MiB : (index + 1) * MiB] == pattern(index * MiB, MiB)


@pytest.mark.parametrize("patience", [0.0, 0.5])
async def test_killing_reader_cancels_its_pending_read(tmp_path: Path, patience: float) -> None:
    ops = InMemoryFilesystem(MiB)
    ops.interrupt_delay = patience
    async with mounted(tmp_path / "m", ops) as found:
        ops.gate.clear()
        reader = await asyncio.create_subprocess_exec(
            sys.executable, "-c", f"import os; os.pread(os.open({str(found.file)!r}, os.O_RDONLY), 4096, 0)"
        )
        await until(lambda: ops.started == 1)
        reader.send_signal(signal.SIGKILL)
        assert await asyncio.wait_for(reader.wait(), 60) == -signal.SIGKILL
        await until(lambda: ops.interrupted == 1 and found.session.inflight == 0)
        ops.gate.set()
        assert await asyncio.to_thread(found.file.read_bytes) == bytes(MiB)


async def test_session_takeover_answers_each_request_exactly_once(tmp_path: Path) -> None:
    """The first session is abandoned with requests in flight, and the kernel resends them to the second."""
    ops = InMemoryFilesystem(16 * MiB)
    async with mounted(tmp_path / "m", ops) as found:
        ops.gate.clear()

        def write(index: int) -> int:
            fd = os.open(found.file, os.O_WRONLY)
            try:
                return os.pwrite(fd, pattern(index * 65536, 65536), index * 65536)
            finally:
                os.close(fd)

        writers = [asyncio.create_task(asyncio.to_thread(write, index)) for index in range(8)]
        await until(lambda: ops.started >= 4)
        first = found.session
        first.stop_reading()
        assert await first.drain(0.05) > 0
        first.abandon()
        await until(lambda: first.inflight == 0)
        assert ops.writes == [], "an abandoned request was carried out"
        before = ops.asked
        ops.asked = []
        ops.gate.set()
        second = found.make(ops, parameters=first.parameters)
        second.start(takeover=True)
        assert await asyncio.wait_for(asyncio.gather(*writers), 60) == [65536] * 8
        assert sorted(ops.writes) == [index * 65536 for index in range(8)]
        assert second.statistics.resent >= 4
        again = {request.fuse_request_id for request in ops.asked if request.resent}
        assert again == {request.fuse_request_id for request in before}, "a request keeps its name"
        assert not any(request.resent for request in before)
        assert {(request.uid, request.gid) for request in ops.asked} == {(os.getuid(), os.getgid())}
        assert all(Path(f"/proc/{request.pid}").exists() for request in ops.asked)
        assert second.statistics.errors == 0


async def test_takeover_without_kernel_resend_fails_in_flight_requests_with_eio(tmp_path: Path) -> None:
    """Later requests succeed, and no request is resent."""
    ops = InMemoryFilesystem(16 * MiB)
    async with mounted(tmp_path / "m", ops) as found:
        ops.gate.clear()

        def write(offset: int) -> int:
            fd = os.open(found.file, os.O_WRONLY)
            try:
                return os.pwrite(fd, b"x" * 4096, offset)
            except OSError as error:
                return -(error.errno or 0)
            finally:
                os.close(fd)

        lost = [asyncio.create_task(asyncio.to_thread(write, index * 4096)) for index in range(3)]
        await until(lambda: ops.started == 3)
        first = found.session
        first.stop_reading()
        first.abandon()
        await until(lambda: first.inflight == 0)
        ops.gate.set()
        assert first.parameters is not None
        parameters = SessionParameters(
            first.parameters.minor, first.parameters.flags & ~int(abi.Init.HAS_RESEND), first.parameters.max_write
        )
        second = found.make(ops, parameters=parameters)
        second.start(takeover=True)
        await asyncio.to_thread(os.statvfs, found.folder)
        assert await asyncio.wait_for(asyncio.gather(*lost), 60) == [-errno.EIO] * 3
        assert second.statistics.resent == 0 and ops.writes == []
        assert await asyncio.to_thread(write, 8192) == 4096


async def test_successor_runs_the_requests_that_the_kernel_cannot_resend(tmp_path: Path) -> None:
    """The successor has too few buffers to start them all at once, and no new request wakes it."""
    ops = InMemoryFilesystem(16 * MiB)
    async with mounted(tmp_path / "m", ops) as found:
        await asyncio.to_thread(os.statvfs, found.folder)
        found.session.stop_reading()
        assert found.session.parameters is not None
        masked = replace(found.session.parameters, flags=found.session.parameters.flags & ~int(abi.Init.HAS_RESEND))
        first = found.make(ops, parameters=masked)
        first.start()
        ops.gate.clear()
        size = MiB - 4096
        count = 5

        def write(offset: int) -> int:
            fd = os.open(found.file, os.O_WRONLY)
            try:
                return os.pwrite(fd, pattern(offset, size), offset)
            finally:
                os.close(fd)

        offsets = [index * MiB for index in range(count)]
        writers = [asyncio.create_task(asyncio.to_thread(write, offset)) for offset in offsets]
        await until(lambda: ops.started == count)
        first.stop_reading()
        requests = first.give_up_unanswered()
        first.abandon()
        await until(lambda: first.inflight == 0)
        before = ops.asked
        ops.asked = []
        ops.gate.set()
        second = found.make(ops, parameters=masked, slabs=1)
        second.start(takeover=True, inherited=requests)
        assert await asyncio.wait_for(asyncio.gather(*writers), 60) == [size] * count
        assert sorted(ops.writes) == offsets and second.statistics.errors == 0
        assert [each.fuse_request_id for each in ops.asked if each.resent] == [each.fuse_request_id for each in before]

        # Requests that were already answered must not run a second time.
        await second.drain(60)
        second.stop_reading()
        found.make(ops, parameters=masked).start(takeover=True, inherited=requests)
        content = await asyncio.to_thread(found.file.read_bytes)
        assert sorted(ops.writes) == offsets
        assert all(content[offset : offset + size] == pattern(offset, size) for offset in offsets)


async def test_drain_waits_for_in_flight_requests(tmp_path: Path) -> None:
    ops = InMemoryFilesystem(MiB)
    async with mounted(tmp_path / "m", ops) as found:
        ops.gate.clear()
        reading = asyncio.create_task(asyncio.to_thread(found.file.read_bytes))
        await until(lambda: ops.started == 1)
        found.session.stop_reading()
        asyncio.get_running_loop().call_later(0.1, ops.gate.set)
        assert await found.session.drain(60) == 0
        found.make(ops, parameters=found.session.parameters).start(takeover=True)
        assert await asyncio.wait_for(reading, 60) == bytes(MiB)


async def test_cached_size_is_refreshed_after_attribute_invalidation(tmp_path: Path) -> None:
    ops = InMemoryFilesystem(MiB)
    async with mounted(tmp_path / "m", ops) as found:
        size = lambda: found.file.stat().st_size  # noqa: E731
        assert await asyncio.to_thread(size) == MiB
        ops.data += bytes(MiB)
        assert await asyncio.to_thread(size) == MiB, "the attribute was not cached"
        found.session.invalidate_attributes(INODE)
        assert await asyncio.to_thread(size) == 2 * MiB


async def test_unmount_ends_the_session(tmp_path: Path) -> None:
    async with mounted(tmp_path / "m", InMemoryFilesystem(MiB)) as found:
        held = await asyncio.to_thread(os.open, found.file, os.O_RDONLY)
        done = await asyncio.to_thread(subprocess.run, ["umount", str(found.folder)], capture_output=True)
        assert done.returncode != 0 and not found.ended.is_set(), "a file is open"
        await asyncio.to_thread(os.close, held)
    assert found.ended.is_set()
    assert str(found.folder) not in [str(entry.target) for entry in mountinfo.mounts()]


async def test_process_with_unresponsive_volume_open_can_spawn_children(tmp_path: Path) -> None:
    """The child may be the replacement for the volume's dead data process."""
    (tmp_path / "data").write_bytes(bytes(MiB))
    code = "import os, subprocess, sys; os.open(sys.argv[1], os.O_RDWR); print(); subprocess.run(input() or 'true')"
    async with mounted(tmp_path / "m", VolumeFile(FileDevice(tmp_path / "data"))) as found:
        command = [sys.executable, "-c", code, str(found.folder / "volume")]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
            assert parent.stdin is not None and parent.stdout is not None
            await asyncio.to_thread(parent.stdout.readline)
            parent.stdin.write(b"\n")
            parent.stdin.close()
            try:
                # Block the event loop on purpose, so that the mount cannot answer requests.
                assert parent.wait(20) == 0
            finally:
                parent.kill()
