"""Bounds the caches on the node's shelf (`client.files.shelf`): by their age, their size together, and the free space.

A mount may take one at any moment. So files are only ever removed by their path on the shelf.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from curve_storage.clock import Clock
from curve_storage.fs.client.cache import retained
from curve_storage.fs.client.cache.cached_file import SUMS
from curve_storage.volumehost.config import FileCacheConfig

_LOOK_EVERY: Final = 2.0
_SOONER: Final = 0.01
"""Share of the disk by which these give way before the caches that are in use."""


class LeftCaches:
    def __init__(self, folder: Path, config: FileCacheConfig) -> None:
        self._folder = folder
        self._config = config
        self._sizes: dict[Path, int] = {}
        """Nothing else changes a cache while it is here."""

    async def keep(self, clock: Clock) -> None:
        """Until cancelled."""
        while True:
            if retained.caches(self._folder):
                with suppress(OSError):
                    await asyncio.to_thread(self.trim, clock.wall())
            await asyncio.sleep(_LOOK_EVERY)

    def trim(self, wall: float) -> None:
        """Of the cache that came first, what was written first goes first. Raises OSError."""
        found = retained.caches(self._folder)
        self._sizes = {
            cache: self._sizes.get(cache) or sum(size for _, size, _ in _contents(cache)) for _, cache in found
        }
        disk, share = os.statvfs(self._folder), self._config.free + _SOONER
        short = int((disk.f_blocks * share - disk.f_bavail) * disk.f_frsize)
        size, files = max(short, sum(self._sizes.values()) - self._config.size), disk.f_files * share - disk.f_favail
        for time, cache in found:
            expired = abs(wall - time) > self._config.keep
            if not (expired or size > 0 or files > 0):
                continue
            del self._sizes[cache]
            for _, used, name in sorted(_contents(cache)):
                if not (expired or size > 0 or files > 0):
                    break
                (cache / (name + SUMS)).unlink(missing_ok=True)
                (cache / name).unlink(missing_ok=True)
                size, files = size - used, files - 2
            else:
                with suppress(OSError):
                    for name in os.listdir(cache):
                        (cache / name).unlink()
                    cache.rmdir()


def _contents(cache: Path) -> list[tuple[int, int, str]]:
    """Of each cached file: when it was written, the bytes that it takes with its sums, its name."""
    found: dict[str, tuple[int, int, str]] = {}
    with suppress(FileNotFoundError, NotADirectoryError):
        for entry in os.listdir(cache):
            if (name := entry.removesuffix(SUMS)).isdecimal():
                facts, (time, size, _) = os.stat(cache / entry), found.get(name, (0, 0, name))
                found[name] = max(time, facts.st_mtime_ns), size + 512 * facts.st_blocks, name
    return list(found.values())
