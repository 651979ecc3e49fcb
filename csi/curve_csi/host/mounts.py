"""The mount operations of the node service, and whose mount is where."""

from __future__ import annotations

import asyncio
import ctypes
import errno
import os
import stat
import tempfile
import threading
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path

from curve_csi.host.commands import run
from curve_storage.errors import DeadlineExceeded, FailedPrecondition, Internal, InUse
from curve_storage.system.mountinfo import Mount, mounts, visible

DEADLINE = 60.0
STANDSTILL = 600.0  # a mount replays the journal, which takes long on slow storage
NO_REPLAY = {"ext4": "noload", "xfs": "norecovery"}
MNT_DETACH = 2
UMOUNT_NOFOLLOW = 8
TEAR_DOWN = 5.0
_libc = ctypes.CDLL(None, use_errno=True)


def same_source(mount: Mount, table: Sequence[Mount]) -> list[Mount]:
    """Every mount of the same part of the same device, `mount` itself included."""
    return [other for other in table if (other.device, other.root) == (mount.device, mount.root)]


def at(target: str) -> Mount | None:
    """The mount visible exactly at `target` now."""
    return visible(target, mounts())


async def mount(source: str, target: str, kind: str, options: Sequence[str]) -> None:
    command = ["mount", "-t", kind]
    if options:
        command += ["-o", ",".join(options)]
    await run([*command, source, target], deadline=STANDSTILL, standstill=True)


async def mount_read_only(source: str, target: str, kind: str, options: Sequence[str]) -> None:
    """From a device that cannot be written either. Raises FailedPrecondition when the journal was not closed (its node
    died): it cannot be replayed there, and without it files would be missing that programs have synced."""
    try:
        await mount(source, target, kind, [*options, "ro"])
    except Internal as error:
        try:
            await mount(source, target, kind, [*options, "ro", NO_REPLAY[kind]])
        except Internal:
            raise error from None
        await unmount(target)
        raise FailedPrecondition(
            "the file system was not unmounted in order, and a read-only volume cannot be repaired",
            where=source,
            todo="Mount it once for writing, in any pod. To see it without the latest changes, even synced ones, "
            f"add the mount option {NO_REPLAY[kind]}",
        ) from error


async def bind(source: str, target: str, read_only: bool) -> None:
    """One that is read-only is never writable, in any mount namespace. So it is bound in a place between first: a
    remount does not propagate to the kubelet's namespace, but a bind of what was remounted does. That place is in this
    container's own TMPDIR, and ends with it."""
    if not read_only:
        await run(["mount", "--bind", source, target], deadline=DEADLINE)
        return
    folder = Path(tempfile.mkdtemp(prefix="bind-")).resolve()
    between = folder / "source"  # nothing removes a tree here: it would be the volume's
    try:
        between.touch() if is_block(source) else between.mkdir()
        await run(["mount", "--bind", source, str(between)], deadline=DEADLINE)
        await run(["mount", "-o", "remount,bind,ro", str(between)], deadline=DEADLINE)
        await run(["mount", "--bind", str(between), target], deadline=DEADLINE)
    finally:
        await detach(str(between))
        with suppress(OSError):
            between.rmdir() if between.is_dir() else between.unlink()
            folder.rmdir()


def _umount(target: str, flags: int) -> None:
    if _libc.umount2(os.fsencode(target), flags) != 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number), target)


async def unmount(target: str) -> None:
    """Unmounts everything at `target`; nothing mounted is success. A corrupted mount is detached lazily.
    Raises InUse naming processes that hold it."""
    while at(target) is not None:
        try:
            await asyncio.to_thread(_umount, target, 0)
        except OSError as error:
            if error.errno == errno.EINVAL:
                return
            if error.errno in (errno.ENOTCONN, errno.ESTALE, errno.EIO):
                await asyncio.to_thread(_umount, target, MNT_DETACH)
            elif error.errno == errno.EBUSY:
                raise InUse(
                    f"the mount is busy{holders(target)}", where=target, todo="Stop what uses it; it is tried again"
                ) from error
            else:
                raise FailedPrecondition(
                    f"cannot unmount: {error.strerror}", where=target, todo="See the node's kernel log"
                ) from error


async def detach(target: str) -> None:
    """Takes everything at `target` out of the mount table, also when it is busy or does not answer; what is open there
    stays usable. Raises FailedPrecondition, DeadlineExceeded."""

    def call(done: Future[int]) -> None:
        failed = _libc.umount2(os.fsencode(target), MNT_DETACH | UMOUNT_NOFOLLOW)
        done.set_result(ctypes.get_errno() if failed else 0)

    while (found := at(target)) is not None:
        # The last unmount of a file system waits for its server. In a thread of a pool that would stop later calls.
        done: Future[int] = Future()
        done.set_running_or_notify_cancel()
        threading.Thread(target=call, args=(done,), daemon=True).start()
        if not (await asyncio.wait([asyncio.wrap_future(done)], timeout=TEAR_DOWN))[0]:
            if at(target) == found:
                raise DeadlineExceeded("the unmount does not return", where=target, todo="It is tried again")
        elif done.result() and at(target) == found:
            raise FailedPrecondition(
                f"cannot unmount: {os.strerror(done.result())}", where=target, todo="See the node's kernel log"
            )


def remove_folder(target: str) -> None:
    """The empty folder that something was mounted on. With it the kernel drops the copies of the mount in all other
    mount namespaces, such as that of a pod with the host's root, which would keep the device busy."""
    try:
        os.rmdir(target)
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ENOTEMPTY, errno.ENOTDIR):
            raise FailedPrecondition(
                f"cannot remove the folder: {error.strerror}", where=target, todo="It is tried again"
            ) from error


def holders(target: str) -> str:
    """ ", held by pid 12 (fio)" for processes with a file or working directory below `target`."""
    prefix = os.path.normpath(target)
    found = []
    for process in Path("/proc").iterdir():
        if not process.name.isdigit():
            continue
        try:
            links = [process / "cwd", *(process / "fd").iterdir()]
            if any(_below(os.readlink(link), prefix) for link in links):
                found.append(f"pid {process.name} ({(process / 'comm').read_text().strip()})")
        except OSError:
            continue
    return f", held by {', '.join(found[:5])}" if found else ""


def _below(path: str, prefix: str) -> bool:
    return path == prefix or path.startswith(prefix + "/")


def is_block(path: str) -> bool:
    try:
        return stat.S_ISBLK(os.stat(path).st_mode)
    except OSError:
        return False


def device_number(path: str) -> int:
    """Of a block device file, as `Mount.number` has it."""
    return os.stat(path).st_rdev
