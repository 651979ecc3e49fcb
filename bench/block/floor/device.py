"""Run the Python or the C replicator behind a loop device. Requires root."""

import errno
import os
import select
import stat
import subprocess
import sys
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from bench.block.baseline import connect_pair
from bench.block.floor import replicator
from bench.block.floor.replicator import BLOCK, DEVICE_SIZE, LOG_SIZE
from curve_storage.block.attach import loop
from curve_storage.fuse import abi, handshake, mount
from curve_storage.playground.certificate import issue_certificate
from curve_storage.playground.processes import MARK
from curve_storage.units import MiB
from testkit.playground.cluster import mark_of

PYTHON_COMMAND = (sys.executable, "-m", replicator.__name__)
REPLICAS = ("leader", "follower1", "follower2")
_FILE_INO = 2
_CACHE_SECONDS = 86400


class Device(NamedTuple):
    """A block device, and the processes that serve it."""

    path: str
    pids: Sequence[int]


def compile_c(directory: Path) -> list[str]:
    """Compile the C replicator into `directory` and return its command. Exit with an explanation if that fails."""
    program = str(directory / "replicator")
    source = str(Path(__file__).with_name("replicator.c"))
    needs = "needs an x86-64 machine, cc and OpenSSL's headers (on Debian, the packages gcc and libssl-dev)"
    try:
        subprocess.run(
            ["cc", "-std=gnu23", "-O2", "-Wall", "-msse4.2", source, "-o", program, "-lssl", "-lcrypto"], check=True
        )
    except FileNotFoundError, subprocess.CalledProcessError:
        sys.exit(f"bench: cannot compile {source}, which {needs}")
    return [program]


@contextmanager
def serve(command: Sequence[str], directory: Path) -> Iterator[Device]:
    """Run a replicator's four processes. `directory` is created for their files, and must be in a `workspace`."""
    directory.mkdir()
    issue_certificate(directory)
    for role in REPLICAS:
        _write_zeros(directory / f"{role}.log", LOG_SIZE)
        _write_zeros(directory / f"{role}.data", DEVICE_SIZE)
    with ExitStack() as running:
        # Only the processes keep these descriptors. If one fails, all end, and requests fail instead of hanging.
        with ExitStack() as descriptors:
            fuse = mount.open_device()
            descriptors.callback(os.close, fuse)
            device = _attach(fuse, directory / "mount")
            running.callback(loop.detach, device, force=True)

            def connect() -> list[int]:
                return [descriptors.enter_context(end).fileno() for end in connect_pair()]

            to_leader, from_frontend = connect()
            to_first, first = connect()
            to_second, second = connect()
            roles = {
                "frontend": [fuse, to_leader],
                "leader": [from_frontend, to_first, to_second],
                "follower1": [first],
                "follower2": [second],
            }
            pids = []
            for role, numbers in roles.items():
                arguments = [*command, role, str(directory), *map(str, numbers)]
                process = subprocess.Popen(
                    arguments, pass_fds=numbers, env=os.environ | {MARK: mark_of(directory.parent)}
                )
                running.callback(process.wait)
                running.callback(process.kill)
                pids.append(process.pid)
        yield Device(str(device.path), pids)


def _write_zeros(path: Path, size: int) -> None:
    """Create a file with all its blocks allocated, so that later syncs need not update metadata."""
    with path.open("wb", buffering=0) as file:
        for _ in range(size // MiB):
            file.write(bytes(MiB))
        os.fsync(file)
        # The large folios that these writes have left in the page cache would make small writes expensive.
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def _attach(fuse: int, mount_point: Path) -> loop.LoopDevice:
    """Bind a loop device to a file of the connection `fuse`. The replicators serve only the later reads and writes."""
    mount_point.mkdir()
    mount.mount(fuse, mount_point, "floor")
    try:
        with ThreadPoolExecutor(1) as thread:
            attaching = thread.submit(loop.attach, mount_point / "volume", block_size=BLOCK)
            while not attaching.done():
                if select.select([fuse], [], [], 0.1)[0]:
                    _answer_setup_request(fuse)
            return attaching.result()
    finally:
        # The loop device keeps the file open.
        mount.unmount(mount_point, lazy=True)


def _answer_setup_request(fuse: int) -> None:
    request = os.read(fuse, 2 * MiB)
    _, opcode, request_id, ino = abi.IN_HEADER_START.unpack_from(request)
    body = request[abi.IN_HEADER.size :]
    error = 0
    reply = b""
    match opcode:
        case abi.Opcode.INIT:
            _, reply = handshake.negotiate(body)
        case abi.Opcode.LOOKUP:
            reply = abi.ENTRY_OUT_HEAD.pack(_FILE_INO, 0, _CACHE_SECONDS, _CACHE_SECONDS, 0, 0) + _attributes(_FILE_INO)
        case abi.Opcode.GETATTR:
            reply = abi.ATTR_OUT_HEAD.pack(_CACHE_SECONDS, 0, 0) + _attributes(ino)
        case abi.Opcode.OPEN:
            reply = abi.OPEN_OUT.pack(0, abi.Open.DIRECT_IO | abi.Open.NOFLUSH | abi.Open.PARALLEL_DIRECT_WRITES, 0)
        case abi.Opcode.READ:
            _, _, length = abi.IO_IN_START.unpack_from(body)
            reply = bytes(length)
        case abi.Opcode.STATFS:
            reply = abi.STATFS_OUT.pack(1, 0, 0, 1, 0, BLOCK, 255, BLOCK, 0)
        case _:
            error = -errno.ENOSYS
    os.write(fuse, abi.OUT_HEADER.pack(abi.OUT_HEADER.size + len(reply), error, request_id) + reply)


def _attributes(ino: int) -> bytes:
    mode = stat.S_IFDIR | 0o500 if ino == abi.ROOT_INODE else stat.S_IFREG | 0o600
    times = (0,) * 6
    return abi.ATTR.pack(ino, DEVICE_SIZE, DEVICE_SIZE // 512, *times, mode, 1, 0, 0, 0, BLOCK, 0)
