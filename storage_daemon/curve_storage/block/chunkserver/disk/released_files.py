"""Chunk files that copysets need no more, but still have: notes for the pool's worker, which moves them.

Deleting a volume or a replica gives up thousands of files in one moment. Each move costs the file system time, so the
event loop only notes them: single files of a replica that lives on, and whole directories, which go to the trash first.
A crash forgets the notes. The next start finds the files where they are: no checkpoint lists them, or they are in the
trash.
"""

from __future__ import annotations

import os
import shutil
import threading
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

CHUNK_PREFIX: Final = "chunk_"


class LeftFiles:
    """give_back: takes one chunk file out of its directory, see `ChunkPool.give_back`. wake: there is work."""

    def __init__(self, trash: Path, give_back: Callable[[Path], None], wake: Callable[[], None]) -> None:
        self._trash = trash
        self._give_back = give_back
        self._wake = wake
        self._lock = threading.Lock()  # held for one move at a time
        self._files: dict[Path, dict[str, None]] = {}
        self._directories: dict[Path, None] = {}
        self._listed: list[str] | None = None
        """What is left in the first of the directories; None before it was looked at."""

    def __bool__(self) -> bool:
        return bool(self._files or self._directories)

    def leave(self, directory: Path, names: Iterable[str]) -> None:
        """These files may go; until then they lie in a directory that is in use."""
        with self._lock:
            self._files.setdefault(directory, {}).update(dict.fromkeys(names))
        self._wake()

    def replaced(self, directory: Path) -> None:
        """The directory, with all that is in it, is about to get another place or content."""
        with self._lock:
            self._files.pop(directory, None)

    def free_name(self, path: Path) -> None:
        """Another file is about to get this name. Raises OSError."""
        with self._lock:
            names = self._files.get(path.parent)
            if names is not None and path.name in names:
                self._move(path.parent, names, path.name)

    def discard(self, directory: Path) -> None:
        """A whole directory may go; its name is free at once. Absent is fine. Raises OSError."""
        self.replaced(directory)
        if directory.parent != self._trash:
            if not directory.exists():
                return
            group, number = directory.name.partition(".")[0], 0  # a time of removal, long ago
            while (place := self._trash / f"{group}.{number}").exists():
                number += 1
            os.rename(directory, place)
            directory = place
        self._directories.setdefault(directory)
        self._wake()

    def move_some(self, most: int = 32) -> bool:
        """The worker's part: up to `most` files; False when there is nothing to do. Raises OSError."""
        if not self:
            return False
        for _ in range(most):
            with self._lock:
                if not self._files:
                    break
                directory, names = next(iter(self._files.items()))
                self._move(directory, names, next(iter(names)))
        else:
            return True
        if self._directories:
            self._empty(next(iter(self._directories)), most)
        return True

    def _move(self, directory: Path, names: dict[str, None], name: str) -> None:
        self._give_back(directory / name)
        del names[name]  # only now: a full file system is asked again
        if not names:
            del self._files[directory]

    def _empty(self, directory: Path, most: int) -> None:
        if self._listed is None:
            self._listed = os.listdir(directory) if directory.exists() else []
        for _ in range(min(most, len(self._listed))):
            path = directory / self._listed[-1]
            if path.name.startswith(CHUNK_PREFIX):
                self._give_back(path)
            elif path.is_dir():
                shutil.rmtree(path)  # of a newer version
            else:
                path.unlink()
            self._listed.pop()
        if not self._listed:
            self._listed = None
            if directory.exists():
                directory.rmdir()
            del self._directories[directory]
