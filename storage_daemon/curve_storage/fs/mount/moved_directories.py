"""Tell the kernel the new location of a directory that another mount has moved.

The kernel resolves `..` from its own tree of directories, without asking the mount. It moves a directory in that tree
only when the directory is looked up under its new path. The mount therefore makes that lookup itself (`_follow`), and
delays a reply to the kernel until it is done. A *thread* below is the ID of the application thread that made a request.

Case 1: no application looks up the new path, for example because the moved directory is its working directory. To
resolve `..`, the kernel still checks the permissions of the moved directory, and so requests its attributes.
`before_attributes` delays that reply.

Case 2: an application does look up the new path, but as part of its own rename between two directories:

1. The rename holds the kernel's rename lock. The kernel needs the same lock to move the directory in its tree, so the
   lookup fails. `before_entry` has seen that lookup, and remembers the directory in `_found`.
2. The kernel repeats the application's system call once. Before it takes the lock, it looks up the new parent of the
   moved directory, or requests that parent's attributes.
3. `_follow_child` delays that reply. The lock is free, so the mount's own lookup succeeds.
"""

from __future__ import annotations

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
        self._found: dict[int, Inode] = {}
        """For each thread, the moved directory that its last lookup has found."""

    async def before_entry(self, thread: int, directory: Inode) -> None:
        """Before a lookup is answered, detect whether the directory has moved, and help the kernel to relocate it.

        If it has moved, the attributes of its new parent are invalidated, so that a repeated call must ask the mount
        about that parent. This gives the mount the chance to look up the new path first. Call this before `parents` is
        updated.
        """
        # Case 2, step 3: `directory` may be the new parent of one that an earlier lookup has found.
        await self._follow_child(thread, directory)
        # Case 2, step 1: `directory` itself may have moved.
        if self._mount_point and self.parents.get(directory.ino, directory.parent) != directory.parent:
            if len(self._found) >= _MAX_THREADS:
                del self._found[next(iter(self._found))]
            self._found[thread] = directory
            self._files.kernel.invalidate_attributes(directory.parent)

    async def before_attributes(self, thread: int, directory: Inode) -> None:
        """Before a directory's attributes are sent, look up its current path if another mount may have moved it.

        That makes the kernel update its location. The same is done for a moved subdirectory that the thread has just
        found.
        """
        if self.may_have_moved(directory):
            await self._follow(directory)
        await self._follow_child(thread, directory)

    async def _follow_child(self, thread: int, directory: Inode) -> None:
        """If the thread has just found a moved child of `directory`, make the kernel move that child."""
        if thread in self._found and self._found[thread].parent == directory.ino:
            await self._follow(self._found.pop(thread))

    def may_have_moved(self, directory: Inode) -> bool:
        """Return whether the kernel may still have a directory cached under a parent from which it has been moved.

        A data process that has taken over the mount does not know what the kernel has cached, and assumes that it may.
        """
        # A removed directory has no path, and neither the root nor a quota directory can be moved.
        is_movable = directory.links > 0 and directory.ino not in (ROOT_INO, directory.quota_dir)
        return bool(self._mount_point) and is_movable and self.parents.get(directory.ino) != directory.parent

    async def _follow(self, directory: Inode) -> None:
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
