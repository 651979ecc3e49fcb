"""Let the kernel read fully cached files directly from the disk cache (FUSE passthrough).

The kernel requires that all opens of a file use passthrough to the same backing file, or that none does; otherwise
open(2) fails with EIO. With FOPEN_DIRECT_IO, reads and writes of a passthrough handle still reach this process, but
memory mappings always use the backing file. This leads to three rules:

- Passthrough starts only when a reader is the file's only user, and lasts until the last handle is released.
- The backing file is updated for every change: for this mount's changes before they are acknowledged, and for those of
  other mounts before an open or a lock returns, or otherwise within seconds.
- This process would see neither writes through a mapping nor msync. An open that could map the file for writing
  therefore waits for the other handles to close, and fails with ETXTBSY if they do not. For this reason the default
  policy uses passthrough only for files without write permission.

The symbolic link `passed/<ino>` in the mount's state directory records the backing ID for the next data process.
"""

from __future__ import annotations

import asyncio
import errno
import os
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Literal

from curve_storage.aio import eager
from curve_storage.errors import CurveError
from curve_storage.fs.client.cache.cached_file import Stamp
from curve_storage.fs.client.cache.disk_cache import Cache
from curve_storage.fs.client.cache.passthrough_refresh import Mirror
from curve_storage.fs.client.filesystem import Filesystem
from curve_storage.fuse import abi
from curve_storage.fuse import passthrough as backing
from curve_storage.telemetry import logs
from curve_storage.units import MiB

Policy = Literal["never", "unwritable", "always"]
LEAST: Final = MiB
"""The minimum file size in bytes. Reading a smaller file is faster than registering a backing file."""
BUSY_AFTER: Final = 2.0
"""Seconds that an O_RDWR open waits for passthrough to end before it fails with ETXTBSY."""
_PASSTHROUGH: Final = int(abi.Init.PASSTHROUGH)
_LOOK_EVERY: Final = 2.0
_NEVER: Final = (errno.EPERM, errno.ELOOP, errno.ENOTTY, errno.EOPNOTSUPP)
"""The errors which show that passthrough cannot work on this connection at all."""
_NOT_PLAIN: Final = os.O_ACCMODE | os.O_DIRECT | os.O_APPEND

_log = logs.get("passthrough")


@dataclass
class _Passed:
    """A file that is currently in passthrough mode.

    Attributes:
        backing: The kernel's ID of the backing file.
        updater: Keeps the backing file current. None if the file has been deleted from the cache directory.
        waiting: The handles whose open waits for `ended`.
    """

    backing: int
    mirror: Mirror | None
    waiting: set[int] = field(default_factory=set)
    ended: asyncio.Event = field(default_factory=asyncio.Event)


class Passthrough:
    """Manages the passthrough files of one mount. Methods raise OSError or CurveError.

    `device` is the descriptor of the FUSE connection. Files that an earlier data process has put into passthrough mode
    stay in it regardless of the policy.
    """

    def __init__(self, filesystem: Filesystem, cache: Cache, folder: Path, device: int, policy: Policy) -> None:
        self._files = filesystem
        self._cache = cache
        self._folder = folder
        self._device = device
        self._policy = policy
        self._passed: dict[int, _Passed] = {}
        folder.mkdir(mode=0o700, exist_ok=True)
        for node in map(int, filter(str.isdigit, os.listdir(folder))):
            file = cache.pin(node, None)
            mirror = None if file is None else Mirror(cache, file)
            self._passed[node] = _Passed(int(os.readlink(folder / str(node))), mirror)
            self.released(node)

    def __contains__(self, node: int) -> bool:
        return node in self._passed

    async def opened(self, node: int, handle: int, flags: int, *, granted: int) -> bytes | None:
        """Return the passthrough reply for a newly recorded handle, or None for an ordinary open.

        `granted` holds the flags that FUSE_INIT has negotiated. If this method raises, it has released the handle.
        """
        try:
            while (passed := self._passed.get(node)) is not None and flags & os.O_ACCMODE == os.O_RDWR:
                await self._wait_out(node, handle, passed)
            if passed is None and granted & _PASSTHROUGH and not flags & _NOT_PLAIN:
                passed = self._begin(node)
            if passed is None:
                return None
            if flags & os.O_ACCMODE == os.O_RDONLY:
                await self.follow(node)
            how = abi.Open.PASSTHROUGH | (abi.Open.DIRECT_IO if flags & _NOT_PLAIN else 0)
            return abi.OPEN_OUT.pack(handle, how, passed.backing)
        except Exception as error:
            failure = error
        # The kernel drops no pages for a failed open, so this handle says nothing about their version.
        self._files.files[node].kernel_has.pop(handle, None)
        await self._files.release(node, handle)
        self.released(node)
        raise failure

    def _begin(self, node: int) -> _Passed | None:
        open_file = self._files.files[node]
        inode = open_file.content.inode
        if inode is None or inode.size < LEAST or open_file.stages or len(self._files.handles.of[node]) > 1:
            return None
        if self._policy == "never" or (self._policy == "unwritable" and inode.mode & 0o222):
            return None
        if (file := self._cache.pin(node, Stamp.of(inode))) is None:
            return None
        number = 0
        try:
            number = backing.register(self._device, file.descriptor)
            os.symlink(str(number), self._folder / str(node))
        except OSError as error:
            self._let_go(node, number)
            if error.errno in _NEVER:
                self._policy = "never"
                _log.warning("the kernel refused FUSE passthrough; disabling it for this mount", reason=str(error))
            return None
        passed = self._passed[node] = _Passed(number, Mirror(self._cache, file))
        return passed

    async def _wait_out(self, node: int, handle: int, passed: _Passed) -> None:
        passed.waiting.add(handle)
        try:
            self.released(node)
            # `asyncio.wait_for` must run inside a task from Python 3.12 on.
            await eager.in_a_task()
            with suppress(TimeoutError):
                await asyncio.wait_for(passed.ended.wait(), BUSY_AFTER)
            if not passed.ended.is_set():
                raise _busy()
        finally:
            passed.waiting.discard(handle)

    async def follow(self, node: int) -> None:
        """Update a passthrough file's backing file to the newest version that this mount knows."""
        if (passed := self._passed.get(node)) is not None:
            with self._files.using(node) as file:
                if passed.mirror is None:
                    raise _busy()
                await passed.mirror.follow(file.content)

    def released(self, node: int) -> None:
        """End passthrough for a file if its last active handle has been released."""
        passed = self._passed.get(node)
        if passed is not None and self._files.handles.of.get(node, {}).keys() <= passed.waiting:
            # Remove the link first, because the kernel may reuse the backing ID once it is unregistered.
            (self._folder / str(node)).unlink()
            del self._passed[node]
            if passed.mirror is not None:
                passed.mirror.ended = True
            self._let_go(node, passed.backing)
            passed.ended.set()

    def _let_go(self, node: int, number: int) -> None:
        self._cache.unpin(node)
        if number:
            # The file system may already be unmounted.
            with suppress(OSError):
                backing.unregister(self._device, number)

    async def keep(self) -> None:
        """Poll for changes by other mounts until cancelled, because passthrough readers send no requests."""
        said = ""
        while True:
            await asyncio.sleep(_LOOK_EVERY)
            for node in list(self._passed):
                try:
                    with self._files.using(node) as file:
                        await file.content.refresh()
                        await self.follow(node)
                except (OSError, CurveError) as error:
                    if node in self._passed and said != (said := str(error)):
                        _log.warning(
                            "failed to refresh a passthrough file; its readers may see stale data",
                            ino=node,
                            reason=said,
                        )


def _busy() -> OSError:
    return OSError(errno.ETXTBSY, os.strerror(errno.ETXTBSY))
