"""Find and detach the loop devices that a stopped node left behind.

A loop device outlives the process that attached it. Other programs on the host use loop devices too, so a device is
detached only if it provably belongs to the test cluster: its backing file is one of the cluster's data files, or it was
attached under a node-only path on a file system that is no longer mounted anywhere, or its backing file system no
longer responds and only the stopped nodes had the device mounted.
"""

import errno
import fcntl
import os
import struct
import time
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from curve_storage.system.mountinfo import Mount, mounts

LOOP_CLR_FD = 0x4C01
LOOP_GET_STATUS64 = 0x4C05
LOOP_MAJOR = 7
# The layout of struct loop_info64 in linux/loop.h: device, inode, rdevice, offset, size limit, number, encryption type,
# key size, flags, file name and further fields.
_STATUS = struct.Struct("<QQQQQIIII64s64s32s2Q")
NODE_DIRECTORIES = ("/var/lib/curve/", "/var/lib/kubelet/", "/var/lib/k0s/kubelet/")
IMAGE_STORE = "containerd"
TIMEOUT = 5.0


@dataclass(frozen=True)
class Loop:
    """An attached loop device.

    Attributes:
        device: The device number of the file system that contains the backing file, or 0 if that file system no
            longer responds.
        inode: The inode number of the backing file.
        backing_device: The device number if the backing file is a block device, otherwise 0.
        path: The path of the backing file at the time it was attached.
    """

    number: int
    device: int
    inode: int
    backing_device: int
    path: str


def attached() -> list[Loop]:
    """Return all attached loop devices of the host."""
    found = []
    for directory in Path("/sys/block").glob("loop*"):
        backing = directory / "loop/backing_file"
        try:
            path = backing.read_text().rstrip("\n")
            descriptor = os.open(f"/dev/{directory.name}", os.O_RDONLY | os.O_CLOEXEC)
        except OSError:
            # The device is not attached.
            continue
        status = bytearray(_STATUS.size)
        try:
            fcntl.ioctl(descriptor, LOOP_GET_STATUS64, status)
        except OSError as error:
            # ENXIO means that the device was detached concurrently. Other errors come from the backing file system,
            # such as a FUSE mount whose server has exited.
            if error.errno != errno.ENXIO:
                found.append(Loop(int(directory.name.removeprefix("loop")), 0, 0, 0, path))
            continue
        finally:
            os.close(descriptor)
        fields = _STATUS.unpack(status)
        name = fields[9].split(b"\0")[0].decode(errors="replace")
        found.append(Loop(int(directory.name.removeprefix("loop")), fields[0], fields[1], fields[2], name or path))
    return found


def mounted_devices(tables: Iterable[list[Mount]]) -> set[int]:
    """Return the device numbers (`st_dev`) of all file systems in the given mount tables."""
    return {mount.device_number for table in tables for mount in table}


def living_mounts() -> list[list[Mount]]:
    """Return the mount table of every process.

    One table for each namespace is not enough, because a process sees only the mounts below its own root directory.
    """
    tables = []
    for directory in Path("/proc").iterdir():
        if directory.name.isdecimal():
            # The process may have exited.
            with suppress(OSError):
                tables.append(mounts(directory.name))
    return tables


def select_orphaned(loops: Iterable[Loop], files: set[tuple[int, int]], living: set[int], lost: set[int]) -> list[Loop]:
    """Select the loop devices of stopped nodes, including devices that are stacked on top of them.

    Args:
        loops: The candidates.
        files: The (device, inode) pairs of the stopped nodes' data files.
        living: The devices of the file systems that are still mounted in some namespace.
        lost: The devices of the file systems that the stopped nodes had mounted.
    """
    listed = list(loops)
    found = [
        loop
        for loop in listed
        if (loop.device, loop.inode) in files
        or loop.device in lost - living
        or (not loop.device and os.makedev(LOOP_MAJOR, loop.number) in lost - living)
        or (loop.path.startswith(NODE_DIRECTORIES) and loop.device not in living)
    ]
    numbers = {os.makedev(LOOP_MAJOR, loop.number) for loop in found}
    stacked = [loop for loop in listed if loop.backing_device in numbers and loop not in found]
    return [*stacked, *found]


def files_below(directory: Path, inodes: set[int]) -> set[tuple[int, int]]:
    """Return (device, inode) for each regular file in a directory tree whose inode number is in `inodes`."""
    found = set()
    for base, directories, _ in os.walk(directory):
        if IMAGE_STORE in directories:
            # Skip the image store, which is large and never backs a loop device.
            directories.remove(IMAGE_STORE)
        with os.scandir(base) as entries:
            for entry in entries:
                if entry.inode() in inodes and entry.is_file(follow_symlinks=False):
                    status = entry.stat(follow_symlinks=False)
                    found.add((status.st_dev, status.st_ino))
    return found


def detach(loops: Iterable[Loop]) -> list[Loop]:
    """Detach loop devices, and return those that remain attached because a host process has them open."""
    remaining = list(loops)
    for loop in remaining:
        try:
            descriptor = os.open(f"/dev/loop{loop.number}", os.O_RDONLY | os.O_CLOEXEC)
        except OSError:
            continue
        try:
            fcntl.ioctl(descriptor, LOOP_CLR_FD)
        except OSError:
            # The kernel may have detached it already. The check below finds any device that remains.
            pass
        finally:
            os.close(descriptor)
    end = time.monotonic() + TIMEOUT
    while time.monotonic() < end:
        files = {(loop.number, loop.device, loop.inode) for loop in attached()}
        remaining = [
            loop for loop in remaining if files & {(loop.number, loop.device, loop.inode), (loop.number, 0, 0)}
        ]
        if not remaining:
            break
        time.sleep(0.05)
    return remaining
