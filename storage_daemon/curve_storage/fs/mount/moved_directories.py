"""Tell the kernel the new location of a directory that another mount has moved.

The kernel resolves `..` from its own tree of directories, without asking the mount. It moves a directory in that tree
only when the directory is looked up under its new path. Where that does not happen by itself, the mount *relocates* the
directory: it looks up the new path from a child process, and delays its reply to the application until that is done.

Suppose that another mount has moved /a/d to /b/d. There are two such situations:

Nobody looks up /b/d. For example, d is the working directory of an application, which opens `..`. The kernel checks the
permissions of d for that, and so requests its attributes. The mount relocates d before it replies.

The lookup of /b/d fails, because an application makes it as part of `rename("/b/d", "/c/e")`:

1. That system call holds the kernel's rename lock, which the kernel also needs in order to move d in its tree. The
   mount sees the lookup, remembers d for the calling thread, and invalidates the attributes of b.
2. The kernel repeats the failed system call once. Before it takes the lock again, it must look up b or request its
   attributes.
3. The mount relocates d before it replies to that request. The lock is free, so this succeeds.

`thread` is the ID of the application thread that has made a request.
"""

import asyncio
import os
import subprocess
from typing import Final

from curve_storage.fs.admin.paths import path_of
from curve_storage.fs.client.filesystem import Filesystem
from curve_storage.fs.protocol.model import ROOT_INO, Inode
from curve_storage.fs.protocol.requests.invalidations import HOLD_SECONDS
from curve_storage.telemetry import logs

_POLL_SECONDS: Final = 0.002
_MAX_THREADS: Final = 1024
_MAX_PROCESSES: Final = 16
"""The most lookups that run at a time. A tenant can move any number of directories."""

_log = logs.get("files")


class MovedDirectories:
    """Detects directories that another mount has moved, and updates their location in the kernel.

    `parents` maps the inode number of each directory to that of its parent in the kernel's cache. Detection is off if
    `mount_point` is None.
    """

    def __init__(self, filesystem: Filesystem, mount_point: str | None) -> None:
        self.parents: dict[int, int] = {}
        self._files = filesystem
        self._mount_point = os.fsencode(mount_point or "")
        self._lookups: dict[int, asyncio.Task[None]] = {}
        self._processes = asyncio.Semaphore(_MAX_PROCESSES)
        self._moved_by_thread: dict[int, Inode] = {}
        """For each thread, the moved directory that it has last looked up."""

    async def before_entry(self, thread: int, directory: Inode) -> None:
        """Prepare the reply to a lookup that has found a directory. Call it before `parents` is updated."""
        await self._relocate_remembered_child(thread, parent=directory)
        self._remember_if_moved(thread, directory)

    async def before_attributes(self, thread: int, directory: Inode) -> None:
        """Prepare the reply to a request for a directory's attributes."""
        if self.may_have_moved(directory):
            await self._relocate(directory)
        await self._relocate_remembered_child(thread, parent=directory)

    def _remember_if_moved(self, thread: int, directory: Inode) -> None:
        """Step 1: if a thread has looked up a moved directory, make the kernel ask about the new parent again."""
        parent_in_kernel = self.parents.get(directory.ino, directory.parent)
        if not self._mount_point or parent_in_kernel == directory.parent:
            return
        if len(self._moved_by_thread) >= _MAX_THREADS:
            del self._moved_by_thread[next(iter(self._moved_by_thread))]
        self._moved_by_thread[thread] = directory
        self._files.kernel.invalidate_attributes(directory.parent)

    async def _relocate_remembered_child(self, thread: int, *, parent: Inode) -> None:
        """Step 3: if a thread asks about the new parent of the directory from step 1, relocate that directory."""
        child = self._moved_by_thread.get(thread)
        if child is not None and child.parent == parent.ino:
            del self._moved_by_thread[thread]
            await self._relocate(child)

    def may_have_moved(self, directory: Inode) -> bool:
        """Return whether the kernel may still have a directory cached under a parent from which it has been moved.

        A data process that has taken over the mount does not know what the kernel has cached, and assumes that it may.
        """
        # A removed directory has no path, and neither the root nor a quota directory can be moved.
        is_movable = directory.links > 0 and directory.ino not in (ROOT_INO, directory.quota_dir)
        return bool(self._mount_point) and is_movable and self.parents.get(directory.ino) != directory.parent

    async def _relocate(self, directory: Inode) -> None:
        """Make the kernel move a directory to its present path.

        The wait is limited, because the call that needs the directory's attributes may hold a lock on that path. The
        limit, HOLD_SECONDS, is slightly more than the second for which a kernel caches a name. The lookup continues
        after it.
        """
        if directory.ino not in self._lookups:
            self._lookups[directory.ino] = self._files.start(self._look_up(directory))
        await asyncio.wait([self._lookups[directory.ino]], timeout=HOLD_SECONDS)

    async def _look_up(self, directory: Inode) -> None:
        try:
            async with self._processes:
                await self._run_lookup(directory)
        finally:
            del self._lookups[directory.ino]

    async def _run_lookup(self, directory: Inode) -> None:
        try:
            path = await path_of(self._files.metadata, directory)
            if path is None:
                return
            # The lookup goes through this very mount, so it runs in a child process. A thread of this process could not
            # be killed while it waits for this process. Unlike stat, readlink does not request the directory's
            # attributes, which would wait for this lookup.
            command = [b"readlink", b"--quiet", b"--", self._mount_point + path]
            lookup = subprocess.Popen(command, stdout=subprocess.DEVNULL)
            # Poll a plain `Popen`, because starting a subprocess through the event loop would fork this whole process.
            while lookup.poll() is None:
                await asyncio.sleep(_POLL_SECONDS)
            self.parents[directory.ino] = directory.parent
        except OSError as error:
            _log.warning("failed to look up a moved directory; `..` leads to its old parent", reason=str(error))
