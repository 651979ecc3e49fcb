"""A pool of preallocated chunk files, so that a write never has to extend a file or wait for block allocation.

This module decides how many files exist. `FreeFiles` stores and cleans the unused ones, and `FreeSpace` says whether
the file system has room for another. The counts relate as in this example:

    size          1000   the files that `chunk_files.size` allows
    layer_share     40   those given up for *layers*, the sparse files with writes after a snapshot: one per 16 MiB
    target         960   size - layer_share; preallocation creates files until the *total* has reached this
    free           100   the files that can be taken
    reserve         16   the free files that remain for writes which are already committed and cannot be refused
    available       84   free - reserve; the chunks that clients may still create

Preallocated files are the capacity that the MDS has promised to volumes, so they stay if others fill the disk.

A worker thread preallocates ("formats") files, and recycles and cleans those that copysets have released. Everything
else runs on the event loop, which never waits for the worker. The worker reports disk errors by calling `on_failed` in
its own thread. The files of removed replicas wait for the worker in the directory `trash`.

An unused file passes through the states *dirty* (recycled, and not free yet), *clean* and *ready*. A new file needs no
cleaning. Only ready files can be taken. Making a file ready is called *staging*, and needs a directory sync.

If several processes serve one disk, each has a pool, whose size is its `Share` of the disk's files. A share grows when
its process stores more than an equal part. A process with too many files then *hands over* free ones by moving them to
the common directory `spare`, and a process with too few *takes over* files from there before it allocates new ones.
The `report_` methods of `Share` publish a process's counts in shared memory, and `share.disk` has those of all.

This pool and this trash belong to one disk. They are unrelated to the cluster's pools and to its trash of volumes.
"""

import os
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

from curve_storage.block.chunkserver.config import ChunkFilesConfig
from curve_storage.block.chunkserver.disk import pool_size
from curve_storage.block.chunkserver.disk.chunk_file import DATA_START, FILE_SIZE
from curve_storage.block.chunkserver.disk.free_files import SPARE, STAGE_BATCH, FreeFiles, blank_head, delete_spare
from curve_storage.block.chunkserver.disk.free_space import FreeSpace
from curve_storage.block.chunkserver.disk.released_files import LAYER_PREFIX, ReleasedFiles
from curve_storage.block.chunkserver.disk.share import Share
from curve_storage.errors import ConfigError, CurveError, Internal, NoSpace
from curve_storage.replica_server.disk.errors import NO_SPACE, disk_failed
from curve_storage.telemetry import logs
from curve_storage.units import format_size

_FORMAT_BATCH = 8
_MAX_SHRINK_BATCH = 32
# Seconds between attempts to preallocate files while the file system is full.
_FORMAT_RETRY_SECONDS = 10.0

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
    """The preallocated chunk files of one disk. `log_size` is the space in bytes to leave for the WAL.

    If several processes serve the disk, each has its own pool. Its size is then `share`, this process's changing part
    of the disk's chunk files, instead of the size in `config`.
    """

    def __init__(
        self,
        root: Path,
        config: ChunkFilesConfig,
        on_failed: Callable[[CurveError], None],
        *,
        log_size: int = 0,
        share: Share | None = None,
    ):
        self._share = share
        self._config = config
        self._on_failed = on_failed
        self._files = FreeFiles(root, sparse=config.sparse)
        self._root = root
        self._space = FreeSpace(root, log_size)
        # The number of files that `chunk_files.size` allows. `scan` calculates it for a percentage.
        self._size = 0 if isinstance(config.size, str) else self._files_for(config.size)
        # A size that was newly calculated for a percentage. It is stored only when preallocation has finished, because
        # it may still shrink until then (see `_shrink_if_crowded`). Afterwards it is fixed, because the MDS relies on
        # it.
        self._provisional: pool_size.PoolSize | None = None
        self.layer_share = 0
        """The number of files by which the pool is smaller because layers use their space."""
        # The bytes that layers may grow by before the file system's free space is checked again.
        self._layer_credit = 0
        # The files in copysets and in the trash.
        self._used = 0
        # All existing files, whether in the pool or in use.
        self._total = 0
        # The files that have left for other processes of the disk, less those that have come from them.
        self._handed_over = 0
        # Why preallocation has stopped short of the target, and the monotonic time at which it is tried again.
        self._message = ""
        self._retry_at = 0.0
        self._wake = threading.Event()
        self.released = ReleasedFiles(root.parent / "trash", self.recycle, self._wake.set)
        """The files that copysets no longer need and that the worker will recycle. It is false if there are none."""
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
    def nominal_size(self) -> int:
        """The files that the pool may have, including those given up for layers, but not those of other processes."""
        return self._size if self._share is None else min(self._size, self._share.equal_part)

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
        self._files.scan()
        if self._share is None:
            # An earlier start with several processes may have been interrupted.
            self._files.take_over(self._root / SPARE)
        self._total = used + self._files.free_count + self._files.dirty_count
        self._space.scan()
        if self._share is not None:
            self._provisional = self._share.disk.planned
            self._size = self._share.files
            self._space.is_shared = self._provisional.is_shared
        elif isinstance(self._config.size, str):
            self._resolve_percentage(self._config.size)

    def _resolve_percentage(self, setting: str) -> None:
        """Set the pool's size from the stored result for `setting`, or calculate it if that is missing or outdated."""
        size = pool_size.load(self._root)
        if size is None or pool_size.is_outdated(self._root, size, setting):
            space = self._space
            size = pool_size.calculate(
                self._root,
                setting,
                before=size,
                files=self._total,
                log_bytes=space.log_bytes(),
                log_size=space.log_size,
            )
            self._provisional = size
        self._size = size.files
        self._space.is_shared = size.is_shared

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
        return self._files.free_count

    @property
    def used(self) -> int:
        """The number of chunk files in copysets or in the trash, plus recycled files that are not cleaned yet."""
        return self._used + self._files.dirty_count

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

    @property
    def is_disk_exhausted(self) -> bool:
        """Whether this pool, or that of another process of the disk, has no chunk files left for clients."""
        return self._is_exhausted or (self._share is not None and any(self._share.disk.exhausted))

    @property
    def _is_exhausted(self) -> bool:
        return not (self.accepts_new_chunk() or self.formatting)

    def accepts_new_chunk(self, count: int = 1) -> bool:
        return self.available >= count

    # ---- Taking and recycling files

    def needs_staging(self, count: int) -> bool:
        """Return whether too few free chunk files are ready, so that taking `count` would block on a directory sync.

        The last free files are left to `take`, which cannot use those that a thread is staging.
        """
        return self._files.ready_count < count and self._files.unstaged_count > 2 * STAGE_BATCH

    def stage(self) -> None:
        """Make a few more files ready to be taken. This waits for the disk, so call it in a thread."""
        try:
            self._files.stage(STAGE_BATCH)
        except OSError as error:
            # `take` meets a lack of space again, and reports it.
            if error.errno not in NO_SPACE:
                self._on_failed(disk_failed(error, Path(error.filename or self._root)))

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
        if not self._files.take(destination):
            self._wake.set()
            raise self._no_space_error()
        self._used += 1
        if self._files.ready_count < self._config.ready:
            self._wake.set()

    def take_or_allocate(self, destination: Path, *, is_replacement: bool = False) -> None:
        """Move a blank chunk file to `destination`, allocating one beyond `chunk_files.size` if the pool is empty.

        Use this only for committed data, because it takes some of the space that is kept free for checkpoints.

        Args:
            is_replacement: The file will replace another one, so it may briefly take more of that space.

        Raises:
            NoSpace: Too little space would remain.
        """
        if destination.name.startswith(LAYER_PREFIX):
            # Committed data needs room only for the layer's header and table, whereas `take` demands a whole chunk.
            self._create_layer(destination, DATA_START)
            return
        try:
            self.take(destination)
        except NoSpace:
            self._allocate_beyond_size(destination, is_replacement=is_replacement)

    def _allocate_beyond_size(self, destination: Path, *, is_replacement: bool) -> None:
        try:
            self._space.check_room_for_committed_data(is_replacement=is_replacement)
            # The next checkpoint syncs the file.
            path = self._files.allocate(sync=False)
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
        # The name of a layer that a received file has replaced has "replaced_" in front of the prefix.
        if LAYER_PREFIX in path.name:
            os.unlink(path)
            return
        if self._deletes_recycled_files:
            os.unlink(path)
            self._used -= 1
            self._total -= 1
            return
        # On a file system that is too full even for a rename, this deletes the file instead.
        is_kept = self._files.add_dirty(path)
        self._used -= 1
        if is_kept:
            self._wake.set()
        else:
            self._total -= 1

    @property
    def _deletes_recycled_files(self) -> bool:
        """Whether the pool is too large, and there is no other process that could need its files."""
        return self._total > self._target and self._share is None

    def delete_free_file(self) -> bool:
        """Delete one unused chunk file to free disk space, and return whether there was one.

        It is reallocated later. May raise OSError.
        """
        if not self._files.delete_one():
            return False
        self._total -= 1
        return True

    # ---- Space for layers

    def set_layer_bytes(self, size: int) -> None:
        """Resize the pool of chunk files to leave `size` bytes to layers, the sparse files for writes after snapshots.

        Call this regularly, because it also updates the process's share of the disk. May raise DiskFailed.
        """
        before = self._target
        if self._share is not None:
            self._share.report_used(self.used + size // FILE_SIZE)
            self._size = self._share.files
        # The target never falls below one file.
        self.layer_share = min(size // FILE_SIZE, self._size - 1)
        self._layer_credit = 0
        if self._share is not None:
            self._share.report_exhausted(self._is_exhausted)
        # Layers or other processes have freed space, so preallocation can resume at once.
        if self._target > before:
            self._retry_at = 0.0
            self._wake.set()
        try:
            # Only a few files go at a time, because this blocks the event loop.
            surplus = min(self._total - self._target, _MAX_SHRINK_BATCH)
            if self._share is not None:
                self._hand_over(self._share, surplus)
            else:
                # Delete only as many as layers need. Any other surplus disappears when files are recycled.
                for _ in range(min(surplus, self.layer_share)):
                    self.delete_free_file()
        except OSError as error:
            raise disk_failed(error, self._root) from error

    def _hand_over(self, share: Share, count: int) -> None:
        """Offer up to `count` free files to the other processes, and delete those that the disk has too many of."""
        for _ in range(count):
            if not self._files.hand_over(share.spare):
                break
            self._total -= 1
            self._handed_over += 1
        self._report_existing(share)
        deleted = delete_spare(share.spare, min(share.disk.excess, _MAX_SHRINK_BATCH))
        self._handed_over -= deleted
        self._report_existing(share)

    def _report_existing(self, share: Share, just_created: int = 0) -> None:
        # `_handed_over` keeps a file in this count after it has moved to `spare`, so the sum over all processes
        # includes the files that wait there.
        share.report_existing(self._total + just_created + self._handed_over + self.layer_share)

    def reserve_for_layer(self, length: int) -> bool:
        """Return whether a layer may grow by `length` bytes without using the space that checkpoints need.

        A free chunk file is deleted if that is necessary. May raise DiskFailed.
        """
        # Checking the file system for every write would be slow. A successful check or a deleted file proves that there
        # is room for one more chunk file, so layers may then grow by that much.
        if self._layer_credit < length:
            try:
                if not (self._space.has_room() or self.delete_free_file()):
                    return False
            except OSError as error:
                raise disk_failed(error, self._root) from error
            self._layer_credit = FILE_SIZE
        self._layer_credit -= length
        return True

    def _create_layer(self, path: Path, room: int) -> None:
        """Create an empty layer file, or raise NoSpace unless it can grow to `room` bytes."""
        self.released.free_name(path)
        if not self.reserve_for_layer(room):
            raise self._no_space_error()
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        try:
            # Allocate the header and the table now, because a checkpoint must be able to write them on a full disk.
            # The write alone would make ext4 set much more space aside (see `ChunkFile._allocate`).
            os.posix_fallocate(descriptor, 0, DATA_START)
            blank_head(descriptor, path)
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
        # A pool that is still being preallocated on a shared file system also claims the space for the WAL, with a
        # placeholder file that shrinks as the WAL grows.
        self._space.adjust_placeholder(may_grow=self._is_sizing_shared_disk and not self._config.sparse)
        files = self._files
        return (
            # `stage_one(n)` makes one more free file *ready* to be taken, if fewer than n are.
            # Reusing files comes before allocating new ones. But cleaning can take minutes, so first keep half of the
            # ready files in stock for new writes. The first batch is allocated early because the server's readiness
            # waits for it, and the rest of the preallocation is the least urgent.
            (self.is_recycling and files.stage_one(self._config.ready // 2))
            or files.clean_batch(self._keep_or_delete)
            or self.released.recycle_batch()
            or self._format_batch(first=True)
            or files.stage_one(self._config.ready)
            or self._format_batch()
        )

    @property
    def _is_sizing_shared_disk(self) -> bool:
        """Whether other programs use the file system too, and the pool's size is not final yet."""
        return self._provisional is not None and self._space.is_shared

    @property
    def is_recycling(self) -> bool:
        """Whether the files of deleted chunks are waiting to be cleaned for reuse.

        This can last minutes after a volume is deleted, so `step` gives priority to supplying files for new writes.
        """
        return bool(self._files.dirty_count or self.released)

    def _keep_or_delete(self, path: Path) -> bool:
        """Return whether a used chunk file can be reused. If it is truncated or exceeds the pool's size, delete it.

        Raises:
            OSError: The file cannot be examined or deleted.
        """
        if path.stat().st_size == FILE_SIZE and not self._deletes_recycled_files:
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
        if self._share is not None and (received := self._files.take_over(self._share.spare, missing)):
            self._handed_over -= received
            self._total += received
            return True
        if time.monotonic() < self._retry_at:
            return False
        created: list[Path] = []
        try:
            for _ in range(missing):
                if self._shrink_if_crowded(total + len(created)):
                    break
                self._space.check_margin()
                created.append(self._files.allocate(sync=True))
                if self._share is not None:
                    self._report_existing(self._share, len(created))
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
            self._message = (
                f"the file system is full after {total + len(created)} of {self._target} chunks of chunk_files.size; "
                "free space or set a smaller chunk_files.size"
            )
            self._retry_at = time.monotonic() + _FORMAT_RETRY_SECONDS
        if count := len(created):
            self._files.sync_new()
            # Keep this a single statement without calls, because the event loop's thread updates the counter too.
            self._total += count
            self._files.add_new(created)
        # The second case is that `_shrink_if_crowded` has lowered the target. Another step then stores the size.
        return bool(created) or self._total >= self._target

    def _shrink_if_crowded(self, files: int) -> bool:
        """Settle for `files` chunk files if other programs have taken the space since the size was calculated.

        Returns whether it did. May raise OSError.
        """
        if self._provisional is None or not self._space.is_shared or files < pool_size.MIN_FILES:
            return False
        if self._space.preallocatable_bytes() >= FILE_SIZE:
            return False
        if self._share is None:
            self._size = disk_files = files + self.layer_share
        else:
            # The first process that gets here limits the whole disk to its existing files, which reduces the shares.
            # For the others, `settle` returns False, and they go on until they have their reduced share.
            has_shrunk = self._share.disk.settle()
            disk_files = self._share.disk.total
            self._size = max(self._share.files, self.layer_share + 1)
            if not has_shrunk:
                return files >= self._target
        _log.warning(
            "there are fewer chunk files than planned, so that enough of the shared file system stays free",
            size=format_size(disk_files * FILE_SIZE),
            planned=format_size(self._provisional.files * FILE_SIZE),
            hint="For more chunk files, free space and change the percentage in chunk_files.size",
        )
        return True

    def _store_size(self) -> None:
        """Save a newly calculated size, which is final now that preallocation has finished."""
        if (share := self._share) is not None:
            share.report_preallocated()
            # The first process stores the size of the whole disk, in a later step if others have not finished.
            if share.index == 0 and share.disk.is_new and self._provisional is not None:
                if not all(share.disk.preallocated):
                    return
                pool_size.store(self._root, share.disk.size_to_store)
        elif self._provisional is not None:
            pool_size.store(self._root, replace(self._provisional, files=self._size))
        self._provisional = None
