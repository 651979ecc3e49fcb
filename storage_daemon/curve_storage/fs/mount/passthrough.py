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
from curve_storage.fs.client.cache.cached_file import ContentStamp
from curve_storage.fs.client.cache.disk_cache import DiskCache
from curve_storage.fs.client.cache.passthrough_refresh import BackingFileUpdater
from curve_storage.fs.client.filesystem import Filesystem
from curve_storage.fs.client.meta.partition_tasks import run_for_each_partition
from curve_storage.fs.protocol.model import partition_ino_of
from curve_storage.fuse import abi
from curve_storage.fuse import passthrough as backing
from curve_storage.telemetry import logs
from curve_storage.units import MiB

PassthroughPolicy = Literal["never", "unwritable", "always"]
MIN_FILE_SIZE: Final = MiB
"""The minimum file size in bytes. Reading a smaller file is faster than registering a backing file."""
BUSY_TIMEOUT: Final = 2.0
"""Seconds that an O_RDWR open waits for a file's passthrough readers to close it before it fails with ETXTBSY."""
_PASSTHROUGH: Final = int(abi.Init.PASSTHROUGH)
_POLL_INTERVAL: Final = 2.0
_UNSUPPORTED_ERRNOS: Final = (errno.EPERM, errno.ELOOP, errno.ENOTTY, errno.EOPNOTSUPP)
"""The errors which show that passthrough cannot work on this connection at all."""
_NON_READ_FLAGS: Final = os.O_ACCMODE | os.O_DIRECT | os.O_APPEND

_log = logs.get("passthrough")


@dataclass
class _PassthroughFile:
    """A file that is currently in passthrough mode.

    Attributes:
        backing: The kernel's ID of the backing file.
        updater: Keeps the backing file current. None if the file has been deleted from the cache directory.
        waiting: The handles whose open waits for `ended`.
    """

    backing: int
    updater: BackingFileUpdater | None
    waiting: set[int] = field(default_factory=set)
    ended: asyncio.Event = field(default_factory=asyncio.Event)


class PassthroughManager:
    """Manages the passthrough files of one mount. Methods raise OSError or CurveError.

    `device` is the descriptor of the FUSE connection. Files that an earlier data process has put into passthrough mode
    stay in it regardless of the policy.
    """

    def __init__(
        self, filesystem: Filesystem, cache: DiskCache, directory: Path, device: int, policy: PassthroughPolicy
    ) -> None:
        self._files = filesystem
        self._cache = cache
        self._directory = directory
        self._device = device
        self._policy = policy
        self._passed: dict[int, _PassthroughFile] = {}
        directory.mkdir(mode=0o700, exist_ok=True)
        for ino in map(int, filter(str.isdigit, os.listdir(directory))):
            file = cache.pin(ino, None)
            updater = None if file is None else BackingFileUpdater(cache, file)
            self._passed[ino] = _PassthroughFile(int(os.readlink(directory / str(ino))), updater)
            self.on_release(ino)

    def __contains__(self, ino: int) -> bool:
        return ino in self._passed

    async def on_open(self, ino: int, handle: int, flags: int, *, granted: int) -> bytes | None:
        """Return the FUSE open reply that makes the kernel read this file directly from the disk cache, or None.

        `handle` must already be recorded as open. `granted` holds the flags that FUSE_INIT has negotiated. If this
        method raises, it has released the handle.
        """
        try:
            while (passed := self._passed.get(ino)) is not None and flags & os.O_ACCMODE == os.O_RDWR:
                await self._wait_until_ended(ino, handle, passed)
            if passed is None and granted & _PASSTHROUGH and not flags & _NON_READ_FLAGS:
                passed = self._try_start(ino)
            if passed is None:
                return None
            if flags & os.O_ACCMODE == os.O_RDONLY:
                await self.refresh(ino)
            open_flags = abi.Open.PASSTHROUGH | (abi.Open.DIRECT_IO if flags & _NON_READ_FLAGS else 0)
            return abi.OPEN_OUT.pack(handle, open_flags, passed.backing)
        except Exception as error:
            failure = error
        # The kernel drops no cached pages when an open fails, so do not record that they have the version that this
        # open saw.
        self._files.files[ino].page_versions.pop(handle, None)
        await self._files.release(ino, handle)
        self.on_release(ino)
        raise failure

    def _try_start(self, ino: int) -> _PassthroughFile | None:
        open_file = self._files.files[ino]
        inode = open_file.content.inode
        if (
            inode is None
            or inode.size < MIN_FILE_SIZE
            or open_file.staging_files
            or len(self._files.handles.by_inode[ino]) > 1
        ):
            return None
        if self._policy == "never" or (self._policy == "unwritable" and inode.mode & 0o222):
            return None
        if (file := self._cache.pin(ino, ContentStamp.of(inode))) is None:
            return None
        backing_id = 0
        try:
            backing_id = backing.register(self._device, file.descriptor)
            os.symlink(str(backing_id), self._directory / str(ino))
        except OSError as error:
            self._unregister(ino, backing_id)
            if error.errno in _UNSUPPORTED_ERRNOS:
                self._policy = "never"
                _log.warning("the kernel refused FUSE passthrough; disabling it for this mount", reason=str(error))
            return None
        passed = self._passed[ino] = _PassthroughFile(backing_id, BackingFileUpdater(self._cache, file))
        return passed

    async def _wait_until_ended(self, ino: int, handle: int, passed: _PassthroughFile) -> None:
        passed.waiting.add(handle)
        try:
            self.on_release(ino)
            # `asyncio.wait_for` must run inside a task from Python 3.12 on.
            await eager.ensure_task()
            with suppress(TimeoutError):
                await asyncio.wait_for(passed.ended.wait(), BUSY_TIMEOUT)
            if not passed.ended.is_set():
                raise _busy()
        finally:
            passed.waiting.discard(handle)

    async def refresh(self, ino: int) -> None:
        """Update the cached copy that the kernel reads directly, if the file has one, to the newest known version."""
        if (passed := self._passed.get(ino)) is not None:
            with self._files.using(ino) as file:
                if passed.updater is None:
                    raise _busy()
                await passed.updater.update(file.content)

    def on_release(self, ino: int) -> None:
        """End passthrough for a file if its last active handle has been released."""
        passed = self._passed.get(ino)
        if passed is not None and self._files.handles.by_inode.get(ino, {}).keys() <= passed.waiting:
            # Remove the link first, because the kernel may reuse the backing ID once it is unregistered.
            (self._directory / str(ino)).unlink()
            del self._passed[ino]
            if passed.updater is not None:
                passed.updater.ended = True
            self._unregister(ino, passed.backing)
            passed.ended.set()

    def _unregister(self, ino: int, backing_id: int) -> None:
        self._cache.unpin(ino)
        if backing_id:
            # The file system may already be unmounted.
            with suppress(OSError):
                backing.unregister(self._device, backing_id)

    async def run(self) -> None:
        """Poll for changes by other mounts until cancelled, because passthrough readers send no requests."""
        await run_for_each_partition(lambda: self._files.metadata.used_partition_inos, self._poll)

    async def _poll(self, partition_ino: int) -> None:
        last_error = ""
        while True:
            await asyncio.sleep(_POLL_INTERVAL)
            for ino in [each for each in self._passed if partition_ino_of(each) == partition_ino]:
                try:
                    with self._files.using(ino) as file:
                        await file.content.refresh()
                        await self.refresh(ino)
                except (OSError, CurveError) as error:
                    if ino in self._passed and last_error != (last_error := str(error)):
                        _log.warning(
                            "failed to refresh a passthrough file; its readers may see stale data",
                            ino=ino,
                            reason=last_error,
                        )


def _busy() -> OSError:
    return OSError(errno.ETXTBSY, os.strerror(errno.ETXTBSY))
