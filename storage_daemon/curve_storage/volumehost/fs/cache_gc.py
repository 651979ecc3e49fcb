"""Delete the disk caches that ended mounts have left for reuse, by age, total size and free space.

See `fs.client.cache.retained`. A new mount may take such a cache at any moment by renaming it. Files are therefore
deleted only by their path in the directory of retained caches, never through an open directory.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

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
        self._sizes = {
            cache: self._sizes.get(cache) or sum(size for _, size, _ in _list_cached_files(cache)) for _, cache in found
        }
        disk = os.statvfs(self._directory)
        share = self._config.free + _EXTRA_FREE_FRACTION
        short = int((disk.f_blocks * share - disk.f_bavail) * disk.f_frsize)
        size = max(short, sum(self._sizes.values()) - self._config.size)
        files = disk.f_files * share - disk.f_favail
        for time, cache in found:
            expired = abs(wall - time) > self._config.keep
            if not (expired or size > 0 or files > 0):
                continue
            del self._sizes[cache]
            for _, used, name in sorted(_list_cached_files(cache)):
                if not (expired or size > 0 or files > 0):
                    break
                (cache / (name + CHECKSUM_SUFFIX)).unlink(missing_ok=True)
                (cache / name).unlink(missing_ok=True)
                size = size - used
                files = files - 2
            else:
                with suppress(OSError):
                    for name in os.listdir(cache):
                        (cache / name).unlink()
                    cache.rmdir()


def _list_cached_files(cache: Path) -> list[tuple[int, int, str]]:
    """Return the modification time, the disk usage including checksums, and the name of each cached file."""
    found: dict[str, tuple[int, int, str]] = {}
    with suppress(FileNotFoundError, NotADirectoryError):
        for entry in os.listdir(cache):
            if (name := entry.removesuffix(CHECKSUM_SUFFIX)).isdecimal():
                status, (time, size, _) = os.stat(cache / entry), found.get(name, (0, 0, name))
                found[name] = max(time, status.st_mtime_ns), size + 512 * status.st_blocks, name
    return list(found.values())
