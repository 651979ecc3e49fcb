"""A pool of preallocated chunk files, so that a write never has to extend a file or wait for block allocation.

Files move by rename between these directories under `pool/`:

    new     allocated but never written
    dirty   returned by a copyset, and not cleaned yet
    clean   used before, with the header and the checksum table durably zeroed
    ready   staged as the next files to be taken

A file is written to before its rename out of the pool is durable, so after a crash it may reappear here with stray
pages. Files are therefore taken only from `ready`, their move to `ready` is made durable first, and at startup
everything in `ready` and `dirty` is cleaned again. The data area needs no zeroing, because a chunk's checksum table
shows which blocks were written.

Layer files, which hold what is written after a snapshot, are sparse, so they are created and deleted instead. They
count against `chunk_files.size` too: the pool gives up one free file for every 16 MiB in layers, and recreates it
afterwards. The *target* is the number of files that should exist: those that the size allows, minus those given up.

Three kinds of space are set aside:

- The *reserve* is a number of free files. Leaders admit no new chunks into it, so it remains for writes that are
  already committed and cannot be refused.
- The *margin* is free space of the file system for checkpoints, with which replicas save their state. Preallocation and
  layers leave all of it, but a committed write that finds the pool empty may use a part.
- The *headroom* is free space on a file system that is shared with other programs, so that the kubelet does not evict
  pods. Only a pool whose size is a percentage leaves it (see `pool_size`).

On a shared file system, such a pool also sets space aside for the write-ahead log (WAL), so that other pools and caches
do not count on it. The placeholder file `log-space` occupies that space, and shrinks as the WAL grows. Preallocated
files are the capacity that the MDS has promised to volumes, so they stay if others fill the disk.

A worker thread preallocates ("formats") and cleans files, and recycles those that copysets have released. Everything
else runs on the event loop, which never waits for the worker. The worker reports disk errors by calling `on_failed` in
its own thread. Both threads take names from the queues without a lock, so they catch IndexError instead of testing
whether a queue is empty.

Released files that the worker has not recycled yet are in the queue `released`. Those of removed replicas wait in the
directory `trash`, which is unrelated to the trash of volumes.
"""

from __future__ import annotations

import errno
import itertools
import os
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from curve_storage.block.chunkserver.config import ChunkFilesConfig
from curve_storage.block.chunkserver.disk import pool_size
from curve_storage.block.chunkserver.disk.chunk_file import DATA_START, FILE_SIZE
from curve_storage.block.chunkserver.disk.released_files import LAYER_PREFIX, ReleasedFiles
from curve_storage.errors import ConfigError, CurveError, Internal, NoSpace
from curve_storage.replica_server.disk.errors import NO_SPACE, disk_failed
from curve_storage.system import headroom
from curve_storage.system.atomic_file import fsync_directory
from curve_storage.telemetry import logs
from curve_storage.units import MiB, format_size

_FORMAT_BATCH = 8
_MAX_SHRINK_BATCH = 32
_INLINE_STAGE_BATCH = 8
"""How many free chunk files the event loop moves to `ready` itself when the worker has left it empty."""
# Seconds between attempts to preallocate files while the file system is full.
_FORMAT_RETRY_SECONDS = 10.0
_LOG_SPACE = "log-space"

_log = logs.get("disk")


@dataclass(frozen=True, slots=True)
class PoolStatus:
    """A snapshot of the pool's counters, in chunk files.

    Attributes:
        total: All existing files, in the pool and in copysets.
        free: The files that can be taken.
        target: The total that preallocation aims for.
        reserve: The free files that are kept for writes that are already committed.
        format_percent: The progress of preallocation.
        message: Why preallocation stopped short of the target, or an empty string.
    """

    total: int
    free: int
    target: int
    reserve: int
    format_percent: int
    message: str

    @property
    def formatting(self) -> bool:
        """Whether chunk files are still being preallocated."""
        return self.total < self.target and not self.message

    @property
    def usable(self) -> int:
        """The number of files that clients can fill, which excludes the reserve."""
        return max(0, (self.target if self.formatting else min(self.total, self.target)) - self.reserve)

    @property
    def full(self) -> bool:
        """Whether so few chunk files are free that clients may not create chunks. Committed writes can use the rest."""
        return self.free <= self.reserve


class ChunkPool:
    """The preallocated chunk files of one disk. `log_size` is the space in bytes to leave for the WAL."""

    def __init__(
        self, root: Path, config: ChunkFilesConfig, on_failed: Callable[[CurveError], None], *, log_size: int = 0
    ):
        self._config = config
        self._on_failed = on_failed
        self._directories = {name: root / name for name in ("new", "clean", "ready", "dirty")}
        for directory in self._directories.values():
            directory.mkdir(parents=True, exist_ok=True)
        self._root = root
        self._log_size = log_size
        # The number of files that `chunk_files.size` allows. `scan` calculates it for a percentage.
        self._size = 0 if isinstance(config.size, str) else self._files_for(config.size)
        # A size that was newly calculated for a percentage. It is stored only when preallocation has finished, because
        # it may still shrink until then (see `_stop_at_headroom`). Afterwards it is fixed, because the MDS relies on
        # it.
        self._provisional: pool_size.PoolSize | None = None
        self._is_shared = False
        # The size of the file `log-space`.
        self._log_space = 0
        self.layer_share = 0
        """The number of files by which the pool is smaller because layers use their space."""
        # The bytes that layers may grow by before the file system's free space is checked again.
        self._layer_credit = 0
        # The names of the files in each of the pool's directories.
        self._new: deque[str] = deque()
        self._clean: deque[str] = deque()
        self._ready: deque[str] = deque()
        self._dirty: deque[str] = deque()
        # The number of free files, 0 or 1, that the worker is moving to `ready`. They are in no queue, but count as
        # free.
        self._staging = 0
        # The files in copysets and in the trash.
        self._used = 0
        # All existing files, whether in the pool or in use.
        self._total = 0
        self._numbers = itertools.count(1)
        # Why preallocation has stopped short of the target, and the monotonic time at which it is tried again.
        self._message = ""
        self._retry_at = 0.0
        self._wake = threading.Event()
        self.released = ReleasedFiles(root.parent / "trash", self.recycle, self._wake.set)
        """The files that copysets no longer need and that the worker will recycle."""
        self._stopping = False
        self._worker: threading.Thread | None = None

    def _files_for(self, size: int) -> int:
        if size // FILE_SIZE < pool_size.MIN_FILES:
            raise ConfigError(
                f"chunk_files.size: {format_size(size)} is too little for two chunks of 16 MiB",
                where=str(self._root),
                todo="Set chunk_files.size to at least 64Mi",
            )
        return size // FILE_SIZE

    @property
    def size(self) -> int:
        """The number of chunk files that the pool may have, including those given up for writes after snapshots."""
        return self._size

    @property
    def _target(self) -> int:
        """The number of chunk files that should exist now."""
        return self._size - self.layer_share

    @property
    def _reserve(self) -> int:
        """The number of free files that only writes which are already committed may take."""
        return self._config.reserve if self._config.reserve is not None else min(16, self._size // 16)

    # ---- Lifecycle and status

    def scan(self, used: int) -> None:
        """Find the pool's files at startup. `used` is the number in copysets and the trash.

        Raises OSError, or ConfigError if a percentage leaves no space for chunks.
        """
        self._used = used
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
        self._total = used + len(self._new) + len(self._clean) + len(self._ready) + len(self._dirty)
        if (self._root / _LOG_SPACE).exists():
            self._log_space = (self._root / _LOG_SPACE).stat().st_size
        if isinstance(self._config.size, str):
            self._resolve_percentage(self._config.size)

    def _resolve_percentage(self, setting: str) -> None:
        """Set the pool's size from the stored result for `setting`, or calculate it if that is missing or outdated."""
        size = pool_size.load(self._root)
        if size is None or pool_size.is_outdated(self._root, size, setting):
            # This is the space that the WAL has taken, including what `log-space` holds for it.
            log_bytes = self._log_size - self._log_growth() + self._log_space
            size = pool_size.calculate(self._root, setting, size, self._total, log_bytes, self._log_size)
            self._provisional = size
        self._size = size.files
        self._is_shared = size.is_shared

    def start(self) -> None:
        """Start the worker thread. Call `scan` first."""
        self._worker = threading.Thread(target=self._work, name="pool", daemon=True)
        self._worker.start()

    def stop(self) -> None:
        """Stop the worker thread after its current step."""
        self._stopping = True
        self._wake.set()
        if self._worker is not None:
            self._worker.join(timeout=10)
            self._worker = None

    @property
    def free(self) -> int:
        return len(self._ready) + len(self._clean) + len(self._new) + self._staging

    @property
    def used(self) -> int:
        """The number of chunk files in copysets or in the trash, plus recycled files that are not cleaned yet."""
        return self._used + len(self._dirty)

    def status(self) -> PoolStatus:
        percent = min(100, 100 * self._total // self._target)
        return PoolStatus(self._total, self.free, self._target, self._reserve, percent, self._message)

    @property
    def first_batch_ready(self) -> bool:
        """Whether enough chunk files are preallocated to start serving, or no more can be allocated."""
        return self._total >= min(self._config.first_batch, self._target) or bool(self._message)

    @property
    def available(self) -> int:
        """How many more chunks clients may create. It is negative while committed writes are using reserved files."""
        return self.free - self._reserve

    @property
    def formatting(self) -> bool:
        """Whether preallocation is still in progress."""
        return self._total < self._target and not self._message

    def accepts_new_chunk(self, count: int = 1) -> bool:
        return self.available >= count

    # ---- Taking and recycling files

    def take(self, destination: Path) -> None:
        """Move a blank, preallocated chunk file to `destination`, or raise NoSpace if the pool is empty.

        If `destination` names a layer, which holds writes after a snapshot, a sparse file is created instead. The next
        checkpoint syncs the destination's directory.
        """
        if destination.name.startswith(LAYER_PREFIX):
            self._create_layer(destination, FILE_SIZE)
            return
        # The file of a deleted chunk with the same ID may still have this name, while it waits to be recycled.
        if self.released:
            self.released.free_name(destination)
        if not self._ready:
            self._stage_now()
        os.rename(self._directories["ready"] / self._ready[0], destination)
        # Dequeue the file only after the rename, which can fail on a full file system.
        self._ready.popleft()
        self._used += 1
        if len(self._ready) < self._config.ready:
            self._wake.set()

    def take_or_allocate(self, destination: Path, share: int = 2) -> None:
        """Move a blank chunk file to `destination`, allocating one beyond `chunk_files.size` if the pool is empty.

        Use this for committed data. The space comes from the margin that preallocation leaves for checkpoints. `share`
        is a divisor: with 2, half of the margin must stay free, and with 4 only a quarter. The latter is for a file
        that will replace another, and so needs the space only briefly.

        Raises:
            NoSpace: Less than 1 / `share` of the margin, or too little of a shared file system, would remain.
        """
        if destination.name.startswith(LAYER_PREFIX):
            # Committed data needs room only for the layer's header and table, whereas `take` demands a whole chunk.
            self._create_layer(destination, DATA_START)
            return
        try:
            self.take(destination)
            return
        except NoSpace:
            path = self._directories["new"] / self._new_name()
            try:
                # The WAL must still be able to grow by the part that `log-space` does not hold for it.
                log_growth = max(0, self._log_growth() - self._log_space)
                self._check_margin(share, log_growth)
                self._check_headroom(log_growth)
                # The next checkpoint syncs the file.
                self._allocate(path, sync=False)
                try:
                    os.rename(path, destination)
                except OSError:
                    path.unlink()
                    raise
            except OSError as error:
                if error.errno not in NO_SPACE:
                    raise
                raise self._no_space_error() from error
        self._used += 1
        self._total += 1

    def _stage_now(self) -> None:
        """Move free chunk files to the `ready` directory now, because the worker thread has fallen behind.

        Raises:
            NoSpace: No file is available. Files that the worker is moving do not count, because this call must not
                wait.
        """
        source, queue = ("clean", self._clean) if self._clean else ("new", self._new)
        names: list[str] = []
        with suppress(IndexError):
            while len(names) < _INLINE_STAGE_BATCH:
                names.append(queue.popleft())
        if names:
            self._move_to_ready(source, queue, names)
        if not self._ready:
            self._wake.set()
            raise self._no_space_error()

    def _new_name(self) -> str:
        return f"{next(self._numbers):08d}"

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

    def _no_space_error(self) -> NoSpace:
        return NoSpace(
            f"no free chunk: {self._message}" if self._message else "no free chunk is left in the pool",
            where=str(self._root),
            todo="Delete volumes, enlarge chunk_files.size, or add chunkservers",
        )

    def recycle(self, path: Path) -> None:
        """Return a chunk file to the pool for cleaning, or delete it if it is a layer or the pool is too large.

        Raises:
            OSError: The file cannot be moved or deleted.
        """
        if LAYER_PREFIX in path.name:
            os.unlink(path)
            return
        if self._total > self._target:
            os.unlink(path)
            self._used -= 1
            self._total -= 1
            return
        name = self._new_name()
        kept = self._to_dirty(path, name)
        self._used -= 1
        if not kept:
            self._total -= 1
            return
        self._dirty.append(name)
        self._wake.set()

    def _to_dirty(self, path: Path, name: str) -> bool:
        """Move a used chunk file to the `dirty` directory, where it waits to be cleaned for reuse.

        If the file system is full, delete it instead and return False. May raise OSError.
        """
        try:
            os.rename(path, self._directories["dirty"] / name)
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
            # There is no space even for a directory entry, so free space is worth more than a preallocated file.
            os.unlink(path)
            return False
        return True

    def delete_free_file(self) -> bool:
        """Delete one unused chunk file to free disk space, and return whether there was one.

        It is reallocated later. May raise OSError.
        """
        for name, queue in (("new", self._new), ("dirty", self._dirty), ("clean", self._clean), ("ready", self._ready)):
            with suppress(IndexError):
                os.unlink(self._directories[name] / queue.pop())
                self._total -= 1
                return True
        return False

    # ---- Space for layers

    def set_layer_bytes(self, size: int) -> None:
        """Resize the pool of chunk files to leave `size` bytes to layers, the sparse files for writes after snapshots.

        Call this regularly. May raise DiskFailed.
        """
        before = self.layer_share
        # The target never falls below one file.
        self.layer_share = min(size // FILE_SIZE, self._size - 1)
        self._layer_credit = 0
        # Layers have freed space, so preallocation can resume at once.
        if self.layer_share < before:
            self._retry_at = 0.0
            self._wake.set()
        try:
            # Delete free files above the target, but only as many as layers account for, and few at a time because this
            # blocks the event loop. Any other surplus disappears when files are recycled.
            for _ in range(min(self._total - self._target, self.layer_share, _MAX_SHRINK_BATCH)):
                self.delete_free_file()
        except OSError as error:
            raise disk_failed(error, self._root) from error

    def reserve_for_layer(self, length: int) -> bool:
        """Return whether a layer may grow by `length` bytes without using the space that checkpoints need.

        A free chunk file is deleted if that is necessary. May raise DiskFailed.
        """
        # Checking the file system for every write would be slow. A successful check or a deleted file proves that there
        # is room for one more chunk file, so layers may then grow by that much.
        if self._layer_credit < length:
            try:
                if not (self._has_margin() or self.delete_free_file()):
                    return False
            except OSError as error:
                raise disk_failed(error, self._root) from error
            self._layer_credit = FILE_SIZE
        self._layer_credit -= length
        return True

    def _has_margin(self) -> bool:
        try:
            self._check_margin()
            self._check_headroom()
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
            return False
        return True

    def _create_layer(self, path: Path, room: int) -> None:
        """Create an empty layer file, or raise NoSpace unless it can grow to `room` bytes."""
        self.released.free_name(path)
        if not self.reserve_for_layer(room):
            raise self._no_space_error()
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        try:
            # Allocate the header and the table now, because a checkpoint must be able to write them on a full disk.
            _blank(descriptor, path)
        except OSError:
            path.unlink()
            raise
        finally:
            os.close(descriptor)

    # ---- Worker thread

    def _work(self) -> None:
        try:
            while not self._stopping:
                self._wake.clear()
                if not self._try_step():
                    self._wake.wait(timeout=1.0)
        except OSError as error:
            self._on_failed(disk_failed(error, Path(error.filename or self._root)))
        except CurveError as error:
            self._on_failed(error)
        except Exception as error:
            # Without this thread, writes to new chunks would wait for ever. A restart rebuilds the pool's state.
            self._on_failed(Internal(f"the preparation of chunk files failed: {error!r}", todo="Report this bug"))

    def _try_step(self) -> bool:
        try:
            return self.step()
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
            # The step is retried shortly.
            return False

    def step(self) -> bool:
        """Clean, recycle or preallocate some chunk files, whichever is most urgent. Return False if there is no work.

        May raise OSError.
        """
        self._adjust_log_space()
        return (
            # Reusing files comes before allocating new ones. But cleaning can take minutes, so first keep half of the
            # ready files in stock for new writes. The first batch is allocated early because the server's readiness
            # waits for it, and the rest of the preallocation is the least urgent.
            (self.is_recycling and self._stage_one(self._config.ready // 2))
            or self._clean_batch()
            or self.released.recycle_batch()
            or self._format_batch(first=True)
            or self._stage_one(self._config.ready)
            or self._format_batch()
        )

    @property
    def is_recycling(self) -> bool:
        """Whether the files of deleted chunks are waiting to be cleaned for reuse.

        This can last minutes after a volume is deleted, so `step` gives priority to supplying files for new writes.
        """
        return bool(self._dirty or self.released)

    def _clean_batch(self, limit: int = 32) -> bool:
        """Zero the headers and checksum tables of up to `limit` dirty files. Return False if there were none."""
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
                    if self._keep_or_delete(dirty / name):
                        descriptor = os.open(dirty / name, os.O_WRONLY | os.O_CLOEXEC)
                        opened.callback(os.close, descriptor)
                        _blank(descriptor, dirty / name)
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

    def _keep_or_delete(self, path: Path) -> bool:
        """Return whether a used chunk file can be reused. If it is truncated or exceeds the pool's size, delete it.

        Raises:
            OSError: The file cannot be examined or deleted.
        """
        if path.stat().st_size == FILE_SIZE and self._total <= self._target:
            return True
        path.unlink()
        self._total -= 1
        return False

    def _format_batch(self, *, first: bool = False) -> bool:
        """Preallocate a few chunk files, and return whether there was progress.

        With `first`, stop at the `chunk_files.first_batch` files that the chunkserver needs to become ready.
        """
        total = self._total
        goal = min(self._config.first_batch, self._target) if first else self._target
        missing = min(_FORMAT_BATCH, goal - total)
        # Without `first`, reaching the goal means that preallocation is complete.
        if missing <= 0:
            if not first:
                self._message = ""
                self._store_size()
            return False
        if time.monotonic() < self._retry_at:
            return False
        created: list[str] = []
        try:
            for _ in range(missing):
                if self._stop_at_headroom(total + len(created)):
                    break
                self._check_margin()
                name = self._new_name()
                self._allocate(self._directories["new"] / name)
                created.append(name)
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
            self._message = (
                f"the file system is full after {total + len(created)} of {self._target} chunks of chunk_files.size; "
                "free space or set a smaller chunk_files.size"
            )
            self._retry_at = time.monotonic() + _FORMAT_RETRY_SECONDS
        if count := len(created):
            fsync_directory(self._directories["new"])
            # Keep this a single statement without calls, because the event loop's thread updates the counter too.
            self._total += count
            self._new.extend(created)
        # The second case is that `_stop_at_headroom` has lowered the target. Another step then stores the size.
        return bool(created) or self._total >= self._target

    def _stop_at_headroom(self, files: int) -> bool:
        """Settle for `files` chunk files if other programs have taken the space since the size was calculated.

        Returns whether it did. May raise OSError.
        """
        if not (self._provisional and self._is_shared) or files < pool_size.MIN_FILES:
            return False
        # Preallocation stops at 20% of free space plus 1 GiB. That is earlier than the limit in `_check_headroom`.
        if pool_size.spare_bytes(self._root) >= FILE_SIZE:
            return False
        self._size = files + self.layer_share
        _log.warning(
            "there are fewer chunk files than planned, so that enough of the shared file system stays free",
            size=format_size(self._size * FILE_SIZE),
            planned=format_size(self._provisional.files * FILE_SIZE),
            hint="For more chunk files, free space and change the percentage in chunk_files.size",
        )
        return True

    def _store_size(self) -> None:
        """Save a newly calculated size, which is final now that preallocation has finished."""
        if self._provisional is not None:
            pool_size.store(self._root, replace(self._provisional, files=self._size))
            self._provisional = None

    def _adjust_log_space(self) -> None:
        """Allocate the WAL's future space for a new pool on a shared file system, and release it as the WAL grows."""
        allocate = self._provisional is not None and self._is_shared and not self._config.sparse
        if not (allocate or self._log_space):
            return
        needed = self._log_growth()
        if needed < self._log_space:
            os.truncate(self._root / _LOG_SPACE, needed)
            self._log_space = needed
        elif allocate and 0 < needed - self._log_space <= pool_size.spare_bytes(self._root):
            with open(self._root / _LOG_SPACE, "ab") as file:
                os.posix_fallocate(file.fileno(), 0, needed)
            self._log_space = needed

    def _log_growth(self) -> int:
        """Return the bytes by which the WAL may still grow. Its segments are created on demand."""
        size = 0
        log = self._root.parent / "log"
        if log.exists():
            for file in log.iterdir():
                with suppress(FileNotFoundError):
                    size += file.stat().st_size
        return max(0, self._log_size - size)

    def _check_margin(self, share: int = 1, extra: int = 0) -> None:
        """Raise OSError (ENOSPC) if another chunk file would use up the space that checkpoints need.

        The margin is 2% of the file system, up to 1 GiB. At least 1 / `share` of it must stay free, plus `extra` bytes.
        """
        fs = os.statvfs(self._root)
        margin = min(1024 * MiB, fs.f_blocks * fs.f_frsize // 50) // share
        if fs.f_bavail * fs.f_frsize < FILE_SIZE + margin + extra:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(self._root))

    def _check_headroom(self, extra: int = 0) -> None:
        """Raise OSError (ENOSPC) if a shared file system has no room for another chunk file and `extra` bytes."""
        # This is the lower of two limits, 17% of free space. Preallocation stops earlier (see `_stop_at_headroom`).
        if self._is_shared and headroom.spare_bytes(self._root, headroom.MIN_FREE) < FILE_SIZE + extra:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(self._root))

    def _allocate(self, path: Path, *, sync: bool = True) -> None:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        try:
            if self._config.sparse:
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

    def _stage_one(self, minimum: int) -> bool:
        """Make one more free chunk file ready to be taken if fewer than `minimum` are, and return whether it did."""
        if len(self._ready) >= minimum:
            return False
        self._staging = 1
        try:
            source, name = "clean", self._clean.popleft()
        except IndexError:
            try:
                source, name = "new", self._new.popleft()
            except IndexError:
                self._staging = 0
                return False
        try:
            self._move_to_ready(source, self._new if source == "new" else self._clean, [name])
        finally:
            self._staging = 0
        return True


def _blank(descriptor: int, path: Path) -> None:
    """Zero a chunk file's header and checksum table. May raise OSError."""
    if os.pwrite(descriptor, bytes(DATA_START), 0) != DATA_START:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(path))
