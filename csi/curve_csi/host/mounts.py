"""Mount, bind and unmount operations of the node services, and queries of the mount table."""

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
from curve_storage.system.mountinfo import Mount, find_topmost, mounts

COMMAND_TIMEOUT = 60.0
# Seconds without progress after which a mount is aborted. Replaying a journal can take long on slow storage.
IDLE_TIMEOUT = 600.0
NO_REPLAY = {"ext4": "noload", "xfs": "norecovery"}
"""The mount option that skips the journal replay, for each file system type."""
MNT_DETACH = 2
UMOUNT_NOFOLLOW = 8
LAZY_UNMOUNT_TIMEOUT = 5.0
"""Seconds to wait for a lazy unmount."""
_libc = ctypes.CDLL(None, use_errno=True)


def same_source(mount: Mount, table: Sequence[Mount]) -> list[Mount]:
    """Return all mounts of the same subtree of the same device, including `mount` itself."""
    return [other for other in table if (other.device, other.root) == (mount.device, mount.root)]


def mount_at(target: str) -> Mount | None:
    """Return the topmost mount whose mount point is exactly `target`, or None."""
    return find_topmost(target, mounts())


async def mount(source: str, target: str, kind: str, options: Sequence[str]) -> None:
    command = ["mount", "-t", kind]
    if options:
        command += ["-o", ",".join(options)]
    await run(command, source, target, deadline=IDLE_TIMEOUT, idle_only=True)


async def mount_read_only(source: str, target: str, kind: str, options: Sequence[str]) -> None:
    """Mount the file system of a read-only device.

    Raises:
        FailedPrecondition: The journal needs a replay, for example because the last node crashed. That is impossible
            on a read-only device, and without it files that applications have synced would be missing.
    """
    try:
        await mount(source, target, kind, [*options, "ro"])
    except Internal as error:
        # A trial mount without the replay shows whether the journal is the cause.
        try:
            await mount(source, target, kind, [*options, "ro", NO_REPLAY[kind]])
        except Internal:
            raise error from None
        await unmount(target)
        raise FailedPrecondition(
            "the file system was not unmounted cleanly, and its journal cannot be replayed on a read-only volume",
            where=source,
            todo="Mount it read-write once, in any pod. To read it without the latest changes, even synced ones, "
            f"add the mount option {NO_REPLAY[kind]}",
        ) from error


async def bind(source: str, target: str, read_only: bool) -> None:
    """Bind-mount `source` at `target`. A read-only bind is never writable in any mount namespace, even briefly.

    To ensure that, it is bound at a temporary path first. A remount does not propagate to the kubelet's namespace, but
    a bind of the remounted path does. The path is in this container's private TMPDIR, and disappears with the
    container.
    """
    if not read_only:
        await run(["mount", "--bind"], source, target, deadline=COMMAND_TIMEOUT)
        return
    directory = Path(tempfile.mkdtemp(prefix="bind-")).resolve()
    # Never remove this path recursively, because that could delete the volume's files.
    intermediate = directory / "source"
    try:
        if is_block(source):
            intermediate.touch()
        else:
            intermediate.mkdir()
        await run(["mount", "--bind"], source, intermediate, deadline=COMMAND_TIMEOUT)
        await run(["mount", "-o", "remount,bind,ro"], intermediate, deadline=COMMAND_TIMEOUT)
        await run(["mount", "--bind"], intermediate, target, deadline=COMMAND_TIMEOUT)
    finally:
        await detach(str(intermediate))
        with suppress(OSError):
            if intermediate.is_dir():
                intermediate.rmdir()
            else:
                intermediate.unlink()
            directory.rmdir()


def _umount(target: str, flags: int) -> None:
    if _libc.umount2(os.fsencode(target), flags) != 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number), target)


async def unmount(target: str) -> None:
    """Unmount everything at `target`, if anything is mounted there. A corrupted mount is detached lazily.

    Raises:
        InUse: The mount is busy. The message names the processes that use it.
    """
    while mount_at(target) is not None:
        try:
            await asyncio.to_thread(_umount, target, 0)
        except OSError as error:
            # The path is no longer a mount point.
            if error.errno == errno.EINVAL:
                return
            if error.errno in (errno.ENOTCONN, errno.ESTALE, errno.EIO):
                await asyncio.to_thread(_umount, target, MNT_DETACH)
            elif error.errno == errno.EBUSY:
                raise InUse(
                    f"the mount is busy{describe_users(target)}",
                    where=target,
                    todo="Stop the processes that use it; the unmount is retried automatically",
                ) from error
            else:
                raise FailedPrecondition(
                    f"cannot unmount: {error.strerror}", where=target, todo="See the node's kernel log"
                ) from error


async def detach(target: str) -> None:
    """Lazily unmount everything at `target`, even if it is busy or hangs. Open files remain usable.

    Raises FailedPrecondition or DeadlineExceeded.
    """
    while (found := mount_at(target)) is not None:
        call = _start_lazy_unmount(target)
        returned, _ = await asyncio.wait([asyncio.wrap_future(call)], timeout=LAZY_UNMOUNT_TIMEOUT)
        has_succeeded = bool(returned) and call.result() == 0
        # A call that blocks or fails does not matter if the mount has gone.
        if has_succeeded or mount_at(target) != found:
            continue
        if not returned:
            raise DeadlineExceeded(
                "the unmount call is blocked in the kernel", where=target, todo="The operation is retried automatically"
            )
        raise FailedPrecondition(
            f"cannot unmount: {os.strerror(call.result())}", where=target, todo="See the node's kernel log"
        )


def _start_lazy_unmount(target: str) -> Future[int]:
    """Call umount2 in a new thread. The future gets the error number, or 0.

    The last unmount of a FUSE file system waits for its server, and a blocked pool thread would hold up later calls.
    """
    outcome: Future[int] = Future()
    # A running future cannot be cancelled, so the thread can always set its result.
    outcome.set_running_or_notify_cancel()

    def call() -> None:
        failed = _libc.umount2(os.fsencode(target), MNT_DETACH | UMOUNT_NOFOLLOW)
        outcome.set_result(ctypes.get_errno() if failed else 0)

    threading.Thread(target=call, daemon=True).start()
    return outcome


def remove_mount_point(target: str) -> None:
    """Remove an empty mount point.

    This also makes the kernel drop the copies of the mount in all other mount namespaces. Such a copy, for example in a
    pod that mounts the host's root, would keep the device busy.
    """
    try:
        os.rmdir(target)
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ENOTEMPTY, errno.ENOTDIR):
            raise FailedPrecondition(
                f"cannot remove the mount point: {error.strerror}",
                where=target,
                todo="The operation is retried automatically",
            ) from error


def describe_users(target: str) -> str:
    """Return a suffix such as ", held by pid 12 (fio)" for the processes that use files below `target`, or ''."""
    prefix = os.path.normpath(target)
    found = []
    for process in Path("/proc").iterdir():
        if not process.name.isdigit():
            continue
        try:
            links = [process / "cwd", *(process / "fd").iterdir()]
            if any(_is_below(os.readlink(link), prefix) for link in links):
                found.append(f"pid {process.name} ({(process / 'comm').read_text().strip()})")
        except OSError:
            continue
    return f", held by {', '.join(found[:5])}" if found else ""


def _is_below(path: str, prefix: str) -> bool:
    return path == prefix or path.startswith(prefix + "/")


def is_block(path: str) -> bool:
    try:
        return stat.S_ISBLK(os.stat(path).st_mode)
    except OSError:
        return False


def device_number(path: str) -> int:
    """Return the device number of a block device file, for comparison with `Mount.device_number`."""
    return os.stat(path).st_rdev


def binds_of_device(device: str) -> list[Mount]:
    """Return the bind mounts of a device node, by which a raw block volume is published to pods."""
    # The root of such a mount is the node's path within its file system, such as /loop3. On devtmpfs that identifies
    # it. Anywhere else, it could be an ordinary file of that name, so its type is checked.
    name = f"/{os.path.basename(device)}"
    return [
        each
        for each in mounts()
        if each.root.endswith(name)
        and str(each.target) != device
        and ((each.filesystem == "devtmpfs" and each.root == name) or is_block(str(each.target)))
    ]


def pod_of(target: str) -> str:
    """Return the UID of the pod for which the kubelet has a raw block device bound at `target`, or ''.

    The kubelet has it published at volumeDevices/publish/PV/UID, and binds that to volumeDevices/PV/dev/UID.
    """
    parts = Path(target).parts
    return parts[-1] if parts[-4:-3] == ("volumeDevices",) else ""
