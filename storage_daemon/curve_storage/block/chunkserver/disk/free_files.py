"""Keep the chunk files that no chunk uses, and prepare them so that a crash never gives old data to a new chunk.

A chunk file has a header, a table of checksums and a data area. It is *blank* if the first two are zeros. `file_pool`
decides how many files exist. It takes them on the event loop, and allocates and cleans them in a *worker* thread.

Files move by rename between four directories, each of which has a queue of its names in memory:

    new     allocated but never written
    dirty   returned by a copyset, and not cleaned yet
    clean   used before, with the header and the checksum table durably zeroed
    ready   *staged* from `clean` or `new`, as the next files to be taken

`take` renames a file into a copyset, which writes to it without waiting for the rename to be durable. After a crash,
the file may be back in its old directory with some of those writes (*stray pages*). Files are therefore taken only from
`ready`, their move to `ready` is made durable first, and at startup everything in `ready` and `dirty` is cleaned again.
The data area needs no zeroing, because a chunk's checksum table shows which blocks were written.

Several chunkserver processes can share a disk. They pass blank files to each other through a common directory, `spare`.

The event loop and other threads take names from the queues without a lock, so they catch IndexError instead of
testing whether a queue is empty. All methods may raise OSError.
"""

import errno
import itertools
import os
import sys
import uuid
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path

from curve_storage.block.chunkserver.disk.chunk_file import DATA_START, FILE_SIZE
from curve_storage.replica_server.disk.errors import NO_SPACE
from curve_storage.system.atomic_file import fsync_directory

STAGE_BATCH = 8
"""How many free chunk files are moved to `ready` at once when the worker has not kept up."""
SPARE = "spare"
"""The directory for files that are being handed over, in the pool of a disk's first process."""


class FreeFiles:
    """The unused chunk files under `root`. With `sparse`, new files get their size but no disk space."""

    def __init__(self, root: Path, *, sparse: bool) -> None:
        self._sparse = sparse
        self._directories = {name: root / name for name in ("new", "clean", "ready", "dirty")}
        for directory in self._directories.values():
            directory.mkdir(parents=True, exist_ok=True)
        self._new: deque[str] = deque()
        self._clean: deque[str] = deque()
        self._ready: deque[str] = deque()
        self._dirty: deque[str] = deque()
        # The free files that threads are moving to `ready`. They are in no queue, but count as free.
        self._staging: set[str] = set()
        self._numbers = itertools.count(1)

    def scan(self) -> None:
        """Fill the queues at startup."""
        highest = 0
        for name, queue in (("new", self._new), ("clean", self._clean), ("ready", self._dirty), ("dirty", self._dirty)):
            directory = self._directories[name]
            for entry in sorted(os.listdir(directory)):
                highest = max(highest, int(entry) if entry.isdigit() else 0)
                if name == "ready":
                    # The file may have stray pages. The pass over `dirty`, which comes last, then queues it.
                    self._to_dirty(directory / entry, entry)
                else:
                    queue.append(entry)
        self._numbers = itertools.count(highest + 1)
        # A file with the wrong size was being allocated when the previous process stopped.
        for entry in list(self._new):
            path = self._directories["new"] / entry
            if path.stat().st_size != FILE_SIZE:
                path.unlink()
                self._new.remove(entry)

    @property
    def free_count(self) -> int:
        """The number of files that need no cleaning."""
        return len(self._ready) + len(self._clean) + len(self._new) + len(self._staging)

    @property
    def ready_count(self) -> int:
        return len(self._ready)

    @property
    def unstaged_count(self) -> int:
        return len(self._clean) + len(self._new)

    @property
    def dirty_count(self) -> int:
        return len(self._dirty)

    # ---- Taking files

    def take(self, destination: Path) -> bool:
        """Move a blank file to `destination`, or return False if there is none.

        A file that a thread is staging at this moment does not count, because the event loop must not wait.
        """
        if not self._ready:
            self.stage(STAGE_BATCH)
        if not self._ready:
            return False
        os.rename(self._directories["ready"] / self._ready[0], destination)
        # Dequeue the file only after the rename, which can fail on a full file system.
        self._ready.popleft()
        return True

    def stage(self, count: int) -> bool:
        """Make up to `count` more free chunk files ready to be taken, and return whether there were any."""
        for source, queue in ("clean", self._clean), ("new", self._new):
            names: list[str] = []
            with suppress(IndexError):
                while len(names) < count:
                    names.append(queue.popleft())
                    self._staging.add(names[-1])
            if names:
                try:
                    self._move_to_ready(source, queue, list(names))
                finally:
                    self._staging.difference_update(names)
                return True
        return False

    def stage_one(self, minimum: int) -> bool:
        """Make one more free chunk file ready to be taken if fewer than `minimum` are, and return whether it did."""
        return len(self._ready) < minimum and self.stage(1)

    def _move_to_ready(self, source: str, queue: deque[str], names: list[str]) -> None:
        """Durably move free chunk files from the directory `source` to `ready`, from which new chunks are taken.

        On OSError, those that were not moved are put back in `queue`.
        """
        moved: list[str] = []
        try:
            while names:
                os.rename(self._directories[source] / names[-1], self._directories["ready"] / names[-1])
                moved.append(names.pop())
        finally:
            queue.extend(names)
            if moved:
                fsync_directory(self._directories["ready"])
                self._ready.extend(moved)

    def delete_one(self) -> bool:
        """Delete a file, preferring those that are furthest from being taken. Return whether there was one."""
        for name, queue in (("new", self._new), ("dirty", self._dirty), ("clean", self._clean), ("ready", self._ready)):
            with suppress(IndexError):
                os.unlink(self._directories[name] / queue.pop())
                return True
        return False

    # ---- Passing files between the processes of a disk

    def hand_over(self, spare: Path) -> bool:
        """Move a blank file to the directory `spare`. Return False if there is none, or no space for its name."""
        for name, queue in (("new", self._new), ("clean", self._clean), ("ready", self._ready)):
            try:
                entry = queue.pop()
            except IndexError:
                continue
            try:
                os.rename(self._directories[name] / entry, spare / uuid.uuid4().hex)
            except OSError as error:
                queue.append(entry)
                if error.errno not in NO_SPACE:
                    raise
                return False
            return True
        return False

    def take_over(self, spare: Path, limit: int = sys.maxsize) -> int:
        """Move up to `limit` files here from the directory `spare`, as space allows, and return their number."""
        count = 0
        for path in _list_spare(spare, limit):
            name = self._new_name()
            try:
                os.rename(path, self._directories["clean"] / name)
            except FileNotFoundError:
                # Another process was faster.
                continue
            except OSError as error:
                if error.errno not in NO_SPACE:
                    raise
                break
            self._clean.append(name)
            count += 1
        return count

    # ---- Allocating files

    def allocate(self, *, sync: bool) -> Path:
        """Create a file in `new`. The caller passes it to `add_new`, or moves it elsewhere."""
        path = self._directories["new"] / self._new_name()
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        try:
            if self._sparse:
                os.ftruncate(descriptor, FILE_SIZE)
            else:
                os.posix_fallocate(descriptor, 0, FILE_SIZE)
            if sync:
                os.fsync(descriptor)
        except OSError:
            path.unlink()
            raise
        finally:
            os.close(descriptor)
        return path

    def sync_new(self) -> None:
        """Make the names of the allocated files durable, before `add_new`."""
        fsync_directory(self._directories["new"])

    def add_new(self, paths: list[Path]) -> None:
        self._new.extend([path.name for path in paths])

    def _new_name(self) -> str:
        return f"{next(self._numbers):08d}"

    # ---- Reusing files

    def add_dirty(self, path: Path) -> bool:
        """Accept a used file for cleaning. If the file system is full, delete it instead and return False."""
        name = self._new_name()
        if not self._to_dirty(path, name):
            return False
        self._dirty.append(name)
        return True

    def _to_dirty(self, path: Path, name: str) -> bool:
        try:
            os.rename(path, self._directories["dirty"] / name)
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
            # There is no space even for a directory entry, so free space is worth more than a preallocated file.
            os.unlink(path)
            return False
        return True

    def clean_batch(self, keep_or_delete: Callable[[Path], bool], limit: int = 32) -> bool:
        """Zero the headers and checksum tables of up to `limit` dirty files. Return False if there were none.

        `keep_or_delete` returns False for a file that it has deleted instead.
        """
        batch: list[str] = []
        with suppress(IndexError):
            while len(batch) < limit:
                batch.append(self._dirty.popleft())
        if not batch:
            return False
        cleaned: list[str] = []
        dirty = self._directories["dirty"]
        clean = self._directories["clean"]
        try:
            # Make the move out of the copyset durable first. Otherwise a crash could leave a blanked chunk in the
            # copyset.
            fsync_directory(dirty)
            with ExitStack() as opened:
                blanked = []
                for name in list(batch):
                    if keep_or_delete(dirty / name):
                        descriptor = os.open(dirty / name, os.O_WRONLY | os.O_CLOEXEC)
                        opened.callback(os.close, descriptor)
                        blank_head(descriptor, dirty / name)
                        blanked.append(descriptor)
                    else:
                        batch.remove(name)
                # Sync after all writes, so that one commit of the file system's journal covers them all.
                for descriptor in blanked:
                    os.fdatasync(descriptor)
            while batch:
                os.rename(dirty / batch[-1], clean / batch[-1])
                cleaned.append(batch.pop())
            fsync_directory(clean)
        finally:
            self._dirty.extend(batch)
            self._clean.extend(cleaned)
        return True


def delete_spare(spare: Path, limit: int = sys.maxsize) -> int:
    """Delete up to `limit` files in the directory `spare`, and return their number."""
    count = 0
    for path in _list_spare(spare, limit):
        with suppress(FileNotFoundError):
            os.unlink(path)
            count += 1
    return count


def _list_spare(spare: Path, limit: int) -> list[str]:
    if limit <= 0 or not spare.exists():
        return []
    with os.scandir(spare) as entries:
        return [entry.path for entry in itertools.islice(entries, limit)]


def keep_if_complete(path: Path) -> bool:
    """Return whether a used chunk file has its full size, and delete it otherwise."""
    if path.stat().st_size == FILE_SIZE:
        return True
    path.unlink()
    return False


def blank_head(descriptor: int, path: Path) -> None:
    """Zero a chunk file's header and checksum table. May raise OSError."""
    if os.pwrite(descriptor, bytes(DATA_START), 0) != DATA_START:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(path))
