"""Queue chunk files that are no longer needed, for the pool's worker thread to recycle.

Deleting a volume or a replica releases thousands of files at once. Renaming them all would block the event loop, so it
only queues them: either individual files of a live replica, or whole directories, which are first moved to the trash.

The *pool* is this disk's stock of preallocated chunk files, and to *recycle* a file is to rename it back into the pool.
Layer files, which hold the writes after a snapshot, are sparse and are deleted instead. The *trash* is the directory on
this disk in which removed replicas wait for deletion. It is unrelated to the trash of volumes.

The queue is not persistent. After a crash the files are found again at startup, because they are in the trash or
because their replica's checkpoint, which lists the files in use, does not include them.
"""

import os
import shutil
import threading
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

CHUNK_PREFIX: Final = "chunk_"
LAYER_PREFIX: Final = "layer_"


class ReleasedFiles:
    """The files of deleted chunks and removed replicas that are waiting to be returned to the chunk file pool.

    `recycle` moves one chunk file into the pool (see `ChunkPool.recycle`), and `wake` signals the worker thread.
    """

    def __init__(self, trash: Path, recycle: Callable[[Path], None], wake: Callable[[], None]) -> None:
        self._trash = trash
        self._recycle = recycle
        self._wake = wake
        # The worker holds the lock for only one rename at a time, so the event loop never waits long.
        self._lock = threading.Lock()
        # The inner dictionaries, and `_directories`, serve as ordered sets.
        self._files: dict[Path, dict[str, None]] = {}
        self._directories: dict[Path, None] = {}
        self._listed: list[str] | None = None
        """The remaining entries of the first queued directory, or None if it has not been listed yet."""

    def __bool__(self) -> bool:
        return bool(self._files or self._directories)

    def release(self, directory: Path, names: Iterable[str]) -> None:
        """Queue the named files of deleted chunks for return to the pool. Their directory stays in use."""
        with self._lock:
            self._files.setdefault(directory, {}).update(dict.fromkeys(names))
        self._wake()

    def cancel(self, directory: Path) -> None:
        """Stop recycling the chunk files queued for a directory, because it is about to be moved or replaced."""
        with self._lock:
            self._files.pop(directory, None)

    def free_name(self, path: Path) -> None:
        """Return the deleted chunk's file at `path` to the pool now if it is still queued, so that its name is free.

        May raise OSError.
        """
        with self._lock:
            names = self._files.get(path.parent)
            if names is not None and path.name in names:
                self._move(path.parent, names, path.name)

    def discard(self, directory: Path) -> None:
        """Move a replica's directory to the trash, if it exists, and queue its chunk files for return to the pool.

        May raise OSError.
        """
        self.cancel(directory)
        if directory.parent != self._trash:
            if not directory.exists():
                return
            # A trash entry is named GROUP.TIME, and is kept for a retention period after that Unix time. With a small
            # counter in place of the time, it counts as expired even after a restart.
            group = directory.name.partition(".")[0]
            number = 0
            while (destination := self._trash / f"{group}.{number}").exists():
                number += 1
            os.rename(directory, destination)
            directory = destination
        self._directories.setdefault(directory)
        self._wake()

    def recycle_batch(self, limit: int = 32) -> bool:
        """Return about `limit` queued chunk files to the pool, and return False if none were queued.

        May raise OSError.
        """
        if not self:
            return False
        for _ in range(limit):
            with self._lock:
                if not self._files:
                    break
                directory, names = next(iter(self._files.items()))
                self._move(directory, names, next(iter(names)))
        else:
            # The individual files have used up the limit, so the directories wait for the next call.
            return True
        if self._directories:
            self._empty(next(iter(self._directories)), limit)
        return True

    def _move(self, directory: Path, names: dict[str, None], name: str) -> None:
        self._recycle(directory / name)
        # Dequeue the file only after the move, so that a move that failed on a full file system is retried.
        del names[name]
        if not names:
            del self._files[directory]

    def _empty(self, directory: Path, limit: int) -> None:
        """Recycle or delete up to `limit` entries of the first queued directory, and remove it once it is empty."""
        if self._listed is None:
            self._listed = os.listdir(directory) if directory.exists() else []
        for _ in range(min(limit, len(self._listed))):
            path = directory / self._listed[-1]
            if path.name.startswith(CHUNK_PREFIX):
                self._recycle(path)
            elif path.is_dir():
                # Only a newer version can have created a subdirectory.
                shutil.rmtree(path)
            else:
                path.unlink()
            self._listed.pop()
        if not self._listed:
            self._listed = None
            if directory.exists():
                directory.rmdir()
            del self._directories[directory]
