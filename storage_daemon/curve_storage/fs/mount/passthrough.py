"""Which open files the kernel reads from the cache by itself.

The kernel's rules: while one open of a file is passed through, all are, to the same backing file, and none is while one
uses the page cache; else open(2) fails with EIO. With DIRECT_IO reads and writes of such an open come here all the
same, but a mapping is always one of the backing file. Hence:

- It begins only with a reader who is alone, and lasts until the last handle has gone.
- The backing file follows each change: of this mount before that is answered, of others before an open or a lock is
  answered, and otherwise within seconds.
- What a program wrote through a mapping would never be seen here, nor would its msync. So an open that could map the
  file for writing waits for the others to close it, and gets ETXTBSY if they do not. That is why by default only files
  are passed through that nobody is meant to write.

`passed/<node>` in the mount's folder is a symbolic link that has the backing id, for a successor.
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
"""Bytes of a file. Smaller ones are read sooner than a backing file is set up."""
BUSY_AFTER: Final = 2.0
"""Seconds that an open for reading and writing waits."""
_PASSTHROUGH: Final = int(abi.Init.PASSTHROUGH)
_LOOK_EVERY: Final = 2.0
_NEVER: Final = (errno.EPERM, errno.ELOOP, errno.ENOTTY, errno.EOPNOTSUPP)
_NOT_PLAIN: Final = os.O_ACCMODE | os.O_DIRECT | os.O_APPEND

_log = logs.get("passthrough")


@dataclass
class _Passed:
    """mirror: None when somebody has removed its file. waiting: handles whose open is not answered before `ended`."""

    backing: int
    mirror: Mirror | None
    waiting: set[int] = field(default_factory=set)
    ended: asyncio.Event = field(default_factory=asyncio.Event)


class Passthrough:
    """device: the descriptor of the connection. What a predecessor has begun goes on under every policy. Methods raise
    as those of `Filesystem`."""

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
        """The answer to the open whose handle has just been noted; None: it is not passed through. granted: by INIT.
        When it raises the handle has gone."""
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
        self._files.files[node].kernel_has.pop(handle, None)  # a refused open drops no pages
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
                _log.warning("the kernel passes no reads through to the cache", reason=str(error))
            return None
        passed = self._passed[node] = _Passed(number, Mirror(self._cache, file))
        return passed

    async def _wait_out(self, node: int, handle: int, passed: _Passed) -> None:
        passed.waiting.add(handle)
        try:
            self.released(node)
            await eager.in_a_task()  # `wait_for` needs one from Python 3.12 on
            with suppress(TimeoutError):
                await asyncio.wait_for(passed.ended.wait(), BUSY_AFTER)
            if not passed.ended.is_set():
                raise _busy()
        finally:
            passed.waiting.discard(handle)

    async def follow(self, node: int) -> None:
        """The kernel reads from here on what this mount knows of the file."""
        if (passed := self._passed.get(node)) is not None:
            with self._files.using(node) as file:
                if passed.mirror is None:
                    raise _busy()
                await passed.mirror.follow(file.content)

    def released(self, node: int) -> None:
        """After a handle has gone."""
        passed = self._passed.get(node)
        if passed is not None and self._files.handles.of.get(node, {}).keys() <= passed.waiting:
            (self._folder / str(node)).unlink()  # first: an id that is given back may be given out again
            del self._passed[node]
            if passed.mirror is not None:
                passed.mirror.ended = True
            self._let_go(node, passed.backing)
            passed.ended.set()

    def _let_go(self, node: int, number: int) -> None:
        self._cache.unpin(node)
        if number:
            with suppress(OSError):  # unmounted
                backing.unregister(self._device, number)

    async def keep(self) -> None:
        """Until cancelled: looks for changes of other mounts, since these readers ask nothing."""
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
                        _log.warning("readers of a file do not get its changes", node=node, reason=said)


def _busy() -> OSError:
    return OSError(errno.ETXTBSY, os.strerror(errno.ETXTBSY))
