"""Files that the kernel writes by itself: which may begin, when they go to the store unasked, and how they end.

Their files lie beside the links of `passthrough`, and count only while there is one.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from curve_storage.client.files.cache import Cache
from curve_storage.client.files.chores import STAGED_FOR
from curve_storage.client.files.draft import BASELINE, DATA, Draft
from curve_storage.client.files.filesystem import Filesystem

TICK: Final = 1.0
"""Seconds between two calls of `tend`."""
_NOT_PLAIN: Final = os.O_DIRECT | os.O_APPEND | os.O_DSYNC
_IN_MEMORY: Final = 2
"""Files of which changed pieces are on their way to the store."""
_REST: Final = 4
"""Unasked, a file is searched for changes again after so many times as long as that took."""


def passes(flags: int) -> bool:
    """Whether the kernel may read or write for such an open of a draft."""
    return not flags & _NOT_PLAIN


class Drafts:
    """free: the share of the disk that has to be free for one to begin; None: none begins."""

    def __init__(self, filesystem: Filesystem, cache: Cache, folder: Path, free: float | None) -> None:
        self.free = free
        self._files = filesystem
        self._cache = cache
        self._folder = folder
        self._memory = asyncio.Semaphore(_IN_MEMORY)
        self._since: dict[int, float] = {}
        """By node: monotonic seconds at which it was first seen to be written."""
        self._inherited: list[Draft] = []
        names = set(os.listdir(folder))
        for name in names:
            node, dot, suffix = name.partition(".")
            if dot and (node not in names or dot + suffix not in (DATA, BASELINE)):
                (folder / name).unlink()
            elif dot + suffix == DATA:
                with filesystem.using(int(node)) as file:
                    self._inherited.append(file.back(folder / node, self._memory, new=False))

    @property
    def settled(self) -> bool:
        """No command is left that a process before this one may have had done."""
        while self._inherited and not self._inherited[-1].pushing:
            self._inherited.pop()
        return not self._inherited

    def of(self, node: int) -> Draft | None:
        file = self._files.files.get(node)
        return None if file is None else file.draft

    def begin(self, node: int, flags: int) -> Draft | None:
        """For the open whose handle has just been noted. Without read access it cannot map the file. Raises OSError;
        `end` has to follow then."""
        file = self._files.files[node]
        if self.free is None or flags & os.O_ACCMODE != os.O_WRONLY or not passes(flags) or file.stages:
            return None
        if file.content.inode is None or file.content.inode.size or len(self._files.handles.of[node]) > 1:
            return None
        disk = os.statvfs(self._folder)
        if disk.f_bavail <= disk.f_blocks * self.free:
            return None
        return file.back(self._folder / str(node), self._memory, new=True)

    def may_end(self, node: int) -> bool:
        draft = self.of(node)
        return draft is None or not (draft.pending or self._files.files[node].flushing.locked())

    def end(self, node: int) -> None:
        """When its link has gone."""
        path = self._folder / str(node)
        self._since.pop(node, None)
        with self._files.using(node) as file, suppress(OSError):  # what stays is removed by a successor
            draft, file.draft, inode = file.draft, None, file.content.inode
            if draft is not None and inode is not None:
                ended = path.with_suffix(DATA).rename(path.with_suffix(f".{draft.file.stat().st_ino}"))
                self._cache.adopt(inode, ended, draft.as_cached(inode))
        for suffix in (DATA, BASELINE):
            path.with_suffix(suffix).unlink(missing_ok=True)

    def tend(self, node: int) -> None:
        """Its flush begins if it is time."""
        draft, now = self.of(node), self._files.clock.monotonic()
        if draft is None or (file := self._files.files[node]).flushing.locked():
            return
        if not draft.pending:
            self._since.pop(node, None)
            return
        old = now - self._since.setdefault(node, now) >= max(STAGED_FOR - 2 * TICK, _REST * draft.looking)
        if (old and not file.refused) or draft.pushing:
            del self._since[node]
            self._files.flush_beside(file)
