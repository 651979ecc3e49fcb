"""Linux system calls and flags that some builds of Python do not expose.

Portable builds, such as those of conda-forge, are compiled against an old C library. They lack these functions even
if the kernel and the C library of the machine have them. Each function here uses Python's own implementation if there
is one, and otherwise makes the same system call through ctypes.
"""

import ctypes
import errno
import os
import signal
import sys
from typing import Any

HAS_RW_FLAGS: bool = hasattr(os, "RWF_NOWAIT")
"""Whether `os.preadv` and `os.pwritev` accept flags. If they do not, they raise NotImplementedError for any flag."""
RWF_DSYNC: int = 0x2
RWF_NOWAIT: int = 0x8

# These calls are recent enough to have the same numbers on all architectures except Alpha and MIPS.
_SYS_PIDFD_SEND_SIGNAL = 424
_SYS_PIDFD_OPEN = 434
_MFD_CLOEXEC = 0x1
_PR_SET_PDEATHSIG = 1
_PR_SET_DUMPABLE = 4

_libc = ctypes.CDLL(None, use_errno=True)


class _IoVector(ctypes.Structure):
    _fields_ = (("base", ctypes.c_void_p), ("length", ctypes.c_size_t))


def _call(name: str, *arguments: Any) -> int:
    """Call a function of the C library and return its result. Raise OSError if it fails or does not exist."""
    function = getattr(_libc, name, None)
    if function is None:
        raise OSError(errno.EOPNOTSUPP, f"the C library has no function {name}")
    while (result := int(function(*arguments))) < 0:
        code = ctypes.get_errno()
        if code != errno.EINTR:
            raise OSError(code, os.strerror(code))
    return result


def pread_with_flags(descriptor: int, target: Any, offset: int, flags: int) -> int:
    """Read into the writable buffer `target` with preadv2(2), and return the number of bytes, which is below 2 GiB.

    Use `os.preadv` instead if `HAS_RW_FLAGS` is true, because it is faster.

    Raises:
        BlockingIOError: `flags` has `RWF_NOWAIT`, and the data is not in the page cache.
        OSError: The read failed. The error is EOPNOTSUPP if the file system or the C library lacks the flags.
    """
    if not flags:
        return os.preadv(descriptor, [target], offset)
    length = memoryview(target).nbytes
    if not length:
        return 0
    first_byte = ctypes.c_char.from_buffer(target)
    vector = _IoVector(ctypes.addressof(first_byte), length)
    return _call("preadv64v2", descriptor, ctypes.byref(vector), 1, ctypes.c_int64(offset), flags)


def fallocate(descriptor: int, offset: int, length: int) -> None:
    """Allocate a range of a file with fallocate(2), which never changes its contents.

    If the file system lacks that call, `os.posix_fallocate` instead reads a byte of each block and writes it back if it
    is zero. That can undo a part of another thread's write.

    Raises:
        OSError: The allocation failed. The error is EOPNOTSUPP if the file system lacks the call.
    """
    _call("fallocate64", descriptor, 0, ctypes.c_int64(offset), ctypes.c_int64(length))


def pidfd_open(pid: int) -> int:
    """Return a close-on-exec descriptor that refers to a process. Raise ProcessLookupError if it does not exist."""
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    return _call("syscall", *map(ctypes.c_long, (_SYS_PIDFD_OPEN, pid, 0)))


def pidfd_send_signal(pidfd: int, number: int) -> None:
    """Send a signal to the process that `pidfd` refers to. Raise ProcessLookupError if it no longer exists."""
    if hasattr(signal, "pidfd_send_signal"):
        signal.pidfd_send_signal(pidfd, number)
    else:
        _call("syscall", *map(ctypes.c_long, (_SYS_PIDFD_SEND_SIGNAL, pidfd, number, 0, 0)))


def memfd_create(name: str) -> int:
    """Return a close-on-exec descriptor of a new, anonymous file in memory. May raise OSError."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name)
    return _call("memfd_create", os.fsencode(name), _MFD_CLOEXEC)


def die_with_parent(parent: int) -> None:
    """Have this process killed when the thread that forked it exits. `parent` is the ID of that thread's process."""
    _call("prctl", _PR_SET_PDEATHSIG, *map(ctypes.c_ulong, (signal.SIGKILL, 0, 0, 0)))
    # The parent may have exited before the call.
    if os.getppid() != parent:
        signal.raise_signal(signal.SIGKILL)


def disable_core_dumps() -> None:
    """Keep this process's memory out of core dumps, before it receives a key. On other systems than Linux, do nothing.

    A limit on the size of core files would not suffice, because the kernel ignores it if it pipes dumps to a program.
    """
    if sys.platform == "linux":
        _call("prctl", _PR_SET_DUMPABLE, *map(ctypes.c_ulong, (0, 0, 0, 0)))
