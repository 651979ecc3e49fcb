"""Delete the disk caches that ended mounts have left for reuse, by age, total size and free space.

See `fs.client.cache.retained`. A new mount may take such a cache at any moment by renaming it. Files are therefore
deleted only by their path in the directory of retained caches, never through an open directory.
"""

import asyncio
import os
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from curve_storage.aio.repeat import repeat
from curve_storage.clock import Clock
from curve_storage.fs.client.cache import retained
from curve_storage.fs.client.cache.cached_file import CHECKSUM_SUFFIX
from curve_storage.telemetry import logs
from curve_storage.volumehost.config import FileCacheConfig

_POLL_INTERVAL: Final = 2.0
"""Seconds between checks of the limits."""
_EXTRA_FREE_FRACTION: Final = 0.01
"""Additional fraction of the disk to keep free, so that retained caches shrink before those in use."""

_log = logs.get("volumehost")


class _CachedFile(NamedTuple):
    """A cached file together with the file of its checksums. The order of the fields sorts the oldest first."""

    modified_ns: int
    disk_bytes: int
    name: str


@dataclass
class _Excess:
    """The bytes and inodes that must still be freed to meet the limits. They are negative if there is room."""

    bytes: int
    inodes: float

    @property
    def remains(self) -> bool:
        return self.bytes > 0 or self.inodes > 0


class RetainedCacheCollector:
    """Enforces the age, size and free-space limits on the disk caches that ended mounts have left in a directory."""

    def __init__(self, directory: Path, config: FileCacheConfig) -> None:
        self._directory = directory
        self._config = config
        self._sizes: dict[Path, int] = {}
        """The size of each cache in bytes. It can be remembered, because nothing else modifies a retained cache."""

    async def run(self, clock: Clock) -> None:
        """Trim the caches periodically until the task is cancelled."""

        async def trim_if_any() -> None:
            if retained.list_caches(self._directory):
                await asyncio.to_thread(self.trim, clock.wall())

        await repeat(
            "cache trimming",
            trim_if_any,
            interval=_POLL_INTERVAL,
            aligned=True,
            log=_log,
            failure="failed to trim the caches of unmounted file systems; retrying",
        )

    def trim(self, wall: float) -> None:
        """Delete files until the limits are met, starting with the oldest files of the oldest cache. Raises OSError."""
        found = retained.list_caches(self._directory)
        self._sizes = {cache: self._sizes.get(cache) or _measure(cache) for _, cache in found}
        excess = self._find_excess()
        for retained_at, cache in found:
            # A time far in the future means that the clock was wrong. Such a cache must not stay forever.
            is_expired = abs(wall - retained_at) > self._config.keep
            if is_expired or excess.remains:
                # The size is about to change, so the next pass must measure it again.
                del self._sizes[cache]
                _shrink(cache, excess, completely=is_expired)

    def _find_excess(self) -> _Excess:
        disk = os.statvfs(self._directory)
        free_share = self._config.free + _EXTRA_FREE_FRACTION
        missing_on_disk = int((disk.f_blocks * free_share - disk.f_bavail) * disk.f_frsize)
        above_size_limit = sum(self._sizes.values()) - self._config.size
        return _Excess(bytes=max(missing_on_disk, above_size_limit), inodes=disk.f_files * free_share - disk.f_favail)


def _shrink(cache: Path, excess: _Excess, *, completely: bool) -> None:
    """Delete a cache's oldest files until no excess remains, or all of them. A cache without files is removed."""
    for file in sorted(_list_cached_files(cache)):
        if not (completely or excess.remains):
            return
        (cache / (file.name + CHECKSUM_SUFFIX)).unlink(missing_ok=True)
        (cache / file.name).unlink(missing_ok=True)
        excess.bytes -= file.disk_bytes
        # The data and the checksums are separate files.
        excess.inodes -= 2
    # No cached file is left, so remove the remaining files, such as the marker that names the file system. That fails
    # if a new mount has taken the cache in the meantime.
    with suppress(OSError):
        for name in os.listdir(cache):
            (cache / name).unlink()
        cache.rmdir()


def _measure(cache: Path) -> int:
    """Return the bytes that a cache takes on the disk."""
    return sum(file.disk_bytes for file in _list_cached_files(cache))


def _list_cached_files(cache: Path) -> list[_CachedFile]:
    found: dict[str, _CachedFile] = {}
    with suppress(FileNotFoundError, NotADirectoryError):
        for entry in os.listdir(cache):
            name = entry.removesuffix(CHECKSUM_SUFFIX)
            if not name.isdecimal():
                continue
            status = os.stat(cache / entry)
            # The data and the checksums are two entries, which may come in either order.
            other = found.get(name, _CachedFile(modified_ns=0, disk_bytes=0, name=name))
            found[name] = _CachedFile(
                modified_ns=max(other.modified_ns, status.st_mtime_ns),
                disk_bytes=other.disk_bytes + 512 * status.st_blocks,
                name=name,
            )
    return list(found.values())
