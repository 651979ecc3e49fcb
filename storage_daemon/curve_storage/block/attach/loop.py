"""Create, find and remove loop devices that use direct I/O, through the ioctls described in loop(4).

A device is identified by its backing file and never by its number alone, because any program on the machine can reuse a
number. In a container, /dev may lack the nodes of devices that were created after the container started; `ensure_node`
creates them.
"""

import errno
import fcntl
import os
import stat
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from struct import Struct

from curve_storage.errors import Aborted, CurveError, FailedPrecondition, InUse, NotFound

# The LOOP_* ioctls of <linux/loop.h>, and BLKFLSBUF of <linux/fs.h>.
_SET_STATUS = 0x4C04
_GET_STATUS = 0x4C05
_CLR_FD = 0x4C01
_SET_CAPACITY = 0x4C07
_CONFIGURE = 0x4C0A
_GET_FREE = 0x4C82
_BLKFLSBUF = 0x1261
# The LO_FLAGS_* bits of struct loop_info64.
_READ_ONLY = 1
_AUTOCLEAR = 4
_DIRECT_IO = 16

# struct loop_info64: device inode rdevice offset sizelimit, number - - flags, names, key, init
_INFO = Struct("<5Q4I64s64s32s2Q")
_INFO_FLAGS = 8
"""The position of the flags among the fields of `_INFO`."""
_CONFIG = Struct(f"<II{_INFO.size}s64x")  # struct loop_config: fd, block size, info, reserved
_MAX_ATTACH_ATTEMPTS = 64
"""How many free devices `attach` tries when other programs keep taking them first."""


@dataclass(frozen=True, slots=True)
class LoopDevice:
    """One binding of a loop device to a file.

    Attributes:
        number: The N in /dev/loopN.
        backing: The path that the kernel reports. It may refer to a deleted file or to another mount namespace.
        sequence: The kernel's `diskseq`, which identifies this binding until the next reboot. It is 0 before Linux
            5.15.
    """

    number: int
    backing: str
    sequence: int = 0
    sys: Path = Path("/sys")

    @property
    def path(self) -> Path:
        return Path(f"/dev/loop{self.number}")


@dataclass(frozen=True, slots=True)
class BackingFile:
    """A file's identity in any mount namespace: its file system's (major, minor) numbers and its inode number."""

    device: tuple[int, int]
    inode: int


def bound_devices(sys: Path = Path("/sys")) -> Iterator[LoopDevice]:
    """Yield every loop device that currently has a backing file."""
    for block in sorted((sys / "block").glob("loop*")):
        number = int(block.name.removeprefix("loop"))
        sequence = _sequence(number, sys)
        try:
            backing = (block / "loop" / "backing_file").read_text().rstrip("\n")
        except OSError:
            # The device is not bound.
            continue
        yield LoopDevice(number, backing, sequence, sys)


def _sequence(number: int, sys: Path) -> int:
    """Return the kernel's `diskseq` of a loop device, which changes with each binding, or 0 if it is unknown."""
    try:
        return int((sys / "block" / f"loop{number}" / "diskseq").read_text())
    except OSError:
        return 0


def find_binding(number: int, sequence: int, sys: Path = Path("/sys")) -> LoopDevice | None:
    """Return /dev/loop`number` if it is still bound as it was when its kernel `diskseq` was `sequence`, else None."""
    for device in bound_devices(sys):
        if device.number == number and sequence != 0 and device.sequence == sequence:
            return device
    return None


def find_candidates(path: Path, sys: Path = Path("/sys")) -> list[LoopDevice]:
    """Return the devices that may be backed by `path`. Use `backing_file` to confirm each one.

    Paths are ambiguous: in another mount namespace the same path can be a different file. For a device that was created
    in a namespace that no longer exists, the kernel shows only the path within the file system.
    """
    return [device for device in bound_devices(sys) if device.backing in (str(path), f"/{path.name}")]


def backing_file(device: LoopDevice) -> BackingFile | None:
    """Return the identity of the device's backing file, or None if the device is no longer bound.

    This can block on the FUSE server if the kernel has not cached the file's attributes.
    """
    buffer = bytearray(_INFO.size)
    try:
        with _OpenDevice(device, os.O_RDONLY) as opened:
            fcntl.ioctl(opened.descriptor, _GET_STATUS, buffer)
    except OSError, CurveError:
        return None
    backing_device, backing_ino, *_ = _INFO.unpack(buffer)
    return BackingFile((os.major(backing_device), os.minor(backing_device)), backing_ino)


def ensure_node(device: LoopDevice) -> None:
    """Create or correct the device node in /dev, using the device numbers from sysfs."""
    try:
        major, minor = map(int, (device.sys / "block" / f"loop{device.number}" / "dev").read_text().split(":"))
    except OSError as error:
        raise NotFound("no such loop device", where=str(device.path)) from error
    device_number = os.makedev(major, minor)
    try:
        info = device.path.stat()
        if stat.S_ISBLK(info.st_mode) and info.st_rdev == device_number:
            return
        device.path.unlink()
    except FileNotFoundError:
        pass
    try:
        os.mknod(device.path, stat.S_IFBLK | 0o600, device_number)
    except FileExistsError:
        pass


def attach(path: Path, *, read_only: bool = False, block_size: int = 0) -> LoopDevice:
    """Bind a free loop device to `path` with direct I/O.

    `block_size` is the logical block size in bytes; 0 selects the kernel's default of 512.

    Raises:
        FailedPrecondition: The machine does not support loop devices.
        Aborted: Other programs took every free device first.
    """
    backing = os.open(path, os.O_CLOEXEC | (os.O_RDONLY if read_only else os.O_RDWR))
    try:
        for _ in range(_MAX_ATTACH_ATTEMPTS):
            device = _configure(LoopDevice(_free_number(), str(path)), backing, read_only, block_size)
            if device is not None:
                return device
    finally:
        os.close(backing)
    raise Aborted(
        "cannot create a loop device: other programs took every free device first", where=str(path), todo="Try again"
    )


def _free_number() -> int:
    control = Path("/dev/loop-control")
    try:
        fd = os.open(control, os.O_RDWR | os.O_CLOEXEC)
    except OSError as error:
        raise FailedPrecondition(
            f"no loop devices: {error.strerror}", where=str(control), todo="Load the loop module: modprobe loop"
        ) from error
    try:
        return fcntl.ioctl(fd, _GET_FREE)
    finally:
        os.close(fd)


def _configure(device: LoopDevice, backing: int, read_only: bool, block_size: int) -> LoopDevice | None:
    """Bind the device to the open file `backing`. Return None if another program took the device first."""
    flags = _DIRECT_IO | (_READ_ONLY if read_only else 0)
    # The field for the name has 64 bytes, including the terminating zero.
    name = os.fsencode(device.backing)[-63:]
    info = _INFO.pack(0, 0, 0, 0, 0, 0, 0, 0, flags, name, b"", b"", 0, 0)
    config = _CONFIG.pack(backing, block_size, info)
    with _OpenDevice(device, os.O_RDONLY if read_only else os.O_RDWR) as opened:
        try:
            fcntl.ioctl(opened.descriptor, _CONFIGURE, config)
        except OSError as error:
            if error.errno == errno.EBUSY:
                return None
            raise CurveError(f"cannot configure the loop device: {error.strerror}", where=str(device.path)) from error
        return replace(device, sequence=_sequence(device.number, device.sys))


def set_capacity(device: LoopDevice) -> None:
    """Resize the device to the current size of its backing file."""
    with _OpenDevice(device, os.O_RDONLY) as opened:
        fcntl.ioctl(opened.descriptor, _SET_CAPACITY)


def flush(device: LoopDevice) -> None:
    """Write back the cached data of the device and of a file system on it, in whichever namespace that is mounted."""
    with _OpenDevice(device, os.O_RDONLY) as opened:
        fcntl.ioctl(opened.descriptor, _BLKFLSBUF)


def open_exclusively(device: LoopDevice) -> int:
    """Return a descriptor that keeps the device from being mounted. Raise InUse if it already is."""
    try:
        return _OpenDevice(device, os.O_RDONLY | os.O_EXCL).descriptor
    except OSError as error:
        if error.errno != errno.EBUSY:
            raise
        raise InUse(
            "the device is mounted or opened exclusively", where=str(device.path), todo="Unmount it, then try again"
        ) from error


def is_bound(device: LoopDevice) -> bool:
    """Return whether the loop device is still bound to the same file, and has not been unbound and reused since."""
    return any(
        bound.number == device.number and bound.sequence == device.sequence and bound.backing == device.backing
        for bound in bound_devices(device.sys)
    )


def detach(device: LoopDevice, *, force: bool = False, timeout: float = 2.0) -> None:
    """Unbind the device, waiting up to `timeout` seconds for it to be closed. Succeed if it is already unbound.

    The wait is needed because scanners such as udev open devices briefly. With `force`, a device that stays open is
    marked to unbind automatically when its last user closes it.

    Raises:
        InUse: The device is still mounted or open, and `force` is false.
    """
    waited = 0.0
    pause = 0.02
    while True:
        if _try_detach(device):
            return
        if waited >= timeout:
            break
        time.sleep(pause)
        waited += pause
    if force:
        _clear(device, os.O_RDONLY)
        return
    # The attempts above may have marked the device to be unbound on its last close. A detach that reports a failure
    # must not take effect later.
    _cancel_autoclear(device)
    if is_bound(device):
        if holders := _holders(device):
            raise InUse(
                f"the device is held open by {', '.join(holders)}",
                where=str(device.path),
                todo="On the node, deactivate it with `vgchange -an`, `cryptsetup close` or `mdadm --stop`. To keep "
                "the node's LVM away from volumes, exclude /dev/loop* in its global_filter",
            )
        raise InUse("the device is mounted or held open", where=str(device.path), todo="Unmount it, then detach")


def has_ended(device: LoopDevice) -> bool:
    """Return whether the binding is known to have ended, so that the device's number may belong to another file."""
    return device.sequence != 0 and _sequence(device.number, device.sys) != device.sequence


def _clear(device: LoopDevice, flags: int) -> None:
    """Ask the kernel to unbind the device on its last close, unless the binding has already ended."""
    with _OpenDevice(device, flags) as opened:
        # The open call can block for a long time. While the device is open, its binding cannot change.
        if not has_ended(device):
            fcntl.ioctl(opened.descriptor, _CLR_FD)


def _holders(device: LoopDevice) -> list[str]:
    """Return the names of the devices that are stacked on the device or its partitions, such as logical volumes."""
    block = device.sys / "block" / device.path.name
    names = set()
    for holder in (*block.glob("holders/*"), *block.glob("loop*/holders/*")):
        try:
            names.add(f"/dev/mapper/{(holder / 'dm' / 'name').read_text().strip()}")
        except OSError:
            names.add(f"/dev/{holder.name}")
    return sorted(names)


def _try_detach(device: LoopDevice) -> bool:
    """Ask the kernel once to unbind the device, and return whether the binding has ended."""
    if has_ended(device):
        return True
    try:
        # O_EXCL fails while a file system on the device is mounted.
        _clear(device, os.O_RDWR | os.O_EXCL)
    except NotFound:
        return True
    except OSError as error:
        if error.errno == errno.ENXIO:
            return True
        if error.errno not in (errno.EBUSY, errno.EROFS, errno.EACCES):
            raise
        # If the device merely cannot be opened for writing, a read-only descriptor is enough to unbind it.
        if error.errno != errno.EBUSY:
            _clear(device, os.O_RDONLY)
    return not is_bound(device)


def _cancel_autoclear(device: LoopDevice) -> None:
    """Cancel a pending request to unbind the device on its last close."""
    buffer = bytearray(_INFO.size)
    try:
        with _OpenDevice(device, os.O_RDONLY) as opened:
            fcntl.ioctl(opened.descriptor, _GET_STATUS, buffer)
            fields = list(_INFO.unpack(buffer))
            fields[_INFO_FLAGS] &= ~_AUTOCLEAR
            fcntl.ioctl(opened.descriptor, _SET_STATUS, _INFO.pack(*fields))
    except OSError, NotFound:
        # The device has been unbound in the meantime.
        pass


class _OpenDevice:
    """A context manager that opens a loop device and provides its `descriptor`."""

    def __init__(self, device: LoopDevice, flags: int) -> None:
        ensure_node(device)
        self.descriptor = os.open(device.path, flags | os.O_CLOEXEC | os.O_NONBLOCK)

    def __enter__(self) -> _OpenDevice:
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self.descriptor)
