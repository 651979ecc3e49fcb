"""Chunk files made ahead, so that a write never makes a file grow and never waits for the file system's allocation.

Directories under `pool/`; a file moves between them by rename:

    new     allocated, never written            clean  used before, header and table zeroed again (durably)
    ready   staged: the next ones to be taken   dirty  given back, to be cleaned

A taken file is written to before its rename is durable, so after a crash it may be back here with a few stray pages.
Therefore only files of `ready` are taken, their move to `ready` is durable beforehand, and at start everything in
`ready` and `dirty` is cleaned again. Data bytes need no zeroing: a chunk's table says which blocks were written.

A worker thread formats, cleans, and writes the data of staged files once, so that first writes do not split extents. It
also fetches what copysets have left behind (`left`). Everything else is called from the event loop, which never waits
for the worker. Errors of the disk go to `on_failed` (in the worker's thread).
"""

from __future__ import annotations

import errno
import itertools
import mmap
import os
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

from curve_storage.block.chunkserver.config import PoolConfig
from curve_storage.block.chunkserver.disk.chunk_file import DATA_START, FILE_SIZE
from curve_storage.block.chunkserver.disk.released_files import LeftFiles
from curve_storage.errors import ConfigError, CurveError, NoSpace
from curve_storage.replica_server.disk.errors import NO_SPACE, disk_failed
from curve_storage.system.atomic_file import fsync_directory
from curve_storage.units import MiB, format_size

_FORMAT_BATCH = 8
_STAGE_NOW = 8
_RETRY = 10.0  # seconds between attempts to format when the file system is full


@dataclass(frozen=True, slots=True)
class PoolStatus:
    """Counts of chunk files. total: existing ones, in the pool and in copysets; target: what formatting aims at."""

    total: int
    free: int
    target: int
    reserve: int
    format_percent: int
    message: str

    @property
    def formatting(self) -> bool:
        return self.total < self.target and not self.message

    @property
    def usable(self) -> int:
        """How many of them clients can fill: those beyond the reserve."""
        return max(0, (self.target if self.formatting else min(self.total, self.target)) - self.reserve)

    @property
    def full(self) -> bool:
        """No new chunk may be created by clients; what is committed already still finds the reserve."""
        return self.free <= self.reserve


class ChunkPool:
    def __init__(self, root: Path, config: PoolConfig, on_failed: Callable[[CurveError], None], *, log_size: int = 0):
        self._config = config
        self._on_failed = on_failed
        self._directories = {name: root / name for name in ("new", "clean", "ready", "dirty")}
        for directory in self._directories.values():
            directory.mkdir(parents=True, exist_ok=True)
        self._root = root
        self._log_size = log_size
        self._target = self._target_files(log_size)
        self._reserve = config.reserve if config.reserve is not None else min(16, self._target // 16)
        self._new: deque[str] = deque()
        self._clean: deque[str] = deque()
        self._ready: deque[str] = deque()
        self._dirty: deque[str] = deque()
        self._staging = 0  # files that are being moved to `ready`
        self._used = 0
        self._total = 0  # files in existence, wherever they are
        self._numbers = itertools.count(1)
        self._message = ""
        self._retry_at = 0.0
        self._wake = threading.Event()
        self.left = LeftFiles(root.parent / "trash", self.give_back, self._wake.set)
        """What copysets do not need any more: to be given back by the worker."""
        self._stopping = False
        self._worker: threading.Thread | None = None

    def _target_files(self, log_size: int) -> int:
        size = self._config.size
        if isinstance(size, str):
            percent = 80.0 if size == "auto" else float(size[:-1])
            fs = os.statvfs(self._root)
            available = int(fs.f_blocks * fs.f_frsize * percent / 100) - (log_size if size == "auto" else 0)
        else:
            available = size
        files = available // FILE_SIZE
        if files < 2:
            raise ConfigError(
                f"pool.size: {size!r} gives {format_size(max(0, available))}, too little for two chunks of 16 MiB",
                where=str(self._root),
                todo="Use a larger disk, or set pool.size to at least 64Mi",
            )
        return files

    # ---- start, stop, state

    def scan(self, used: int) -> None:
        """Takes stock. used: chunk files that copysets and trash hold. Raises OSError."""
        self._used = used
        highest = 0
        for name, queue in (("new", self._new), ("clean", self._clean), ("ready", self._dirty), ("dirty", self._dirty)):
            directory = self._directories[name]
            for entry in sorted(os.listdir(directory)):
                highest = max(highest, int(entry) if entry.isdigit() else 0)
                if name == "ready":
                    self._to_dirty(directory / entry, entry)
                else:
                    queue.append(entry)
        self._numbers = itertools.count(highest + 1)
        # What stopped the last process in the middle of formatting has another size.
        for entry in list(self._new):
            path = self._directories["new"] / entry
            if path.stat().st_size != FILE_SIZE:
                path.unlink()
                self._new.remove(entry)
        self._total = used + len(self._new) + len(self._clean) + len(self._ready) + len(self._dirty)

    def start(self) -> None:
        """Starts the worker; `scan` comes first."""
        self._worker = threading.Thread(target=self._work, name="pool", daemon=True)
        self._worker.start()

    def stop(self) -> None:
        """Ends the worker after the file it is at."""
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
        """Chunk files in copysets and trash, and given-back ones that are still to be cleaned."""
        return self._used + len(self._dirty)

    def status(self) -> PoolStatus:
        percent = min(100, 100 * self._total // self._target)
        return PoolStatus(self._total, self.free, self._target, self._reserve, percent, self._message)

    @property
    def first_batch_ready(self) -> bool:
        """Enough files for service, or everything there will be."""
        return self._total >= min(self._config.first_batch, self._target) or bool(self._message)

    @property
    def room(self) -> int:
        """How many chunks clients' writes may create now; negative when the reserve is in use, which is for followers
        and replay."""
        return self.free - self._reserve

    @property
    def formatting(self) -> bool:
        """As `PoolStatus.formatting`."""
        return self._total < self._target and not self._message

    def accepts_new_chunk(self, count: int = 1) -> bool:
        return self.room >= count

    # ---- take and give back

    def take(self, destination: Path) -> None:
        """Moves a blank file to `destination` (its directory is synced by the next checkpoint). Raises NoSpace."""
        if self.left:
            self.left.free_name(destination)
        if not self._ready:
            self._stage_now()
        os.rename(self._directories["ready"] / self._ready[0], destination)
        self._ready.popleft()  # only now: a full file system may refuse the name
        self._used += 1
        if len(self._ready) < self._config.ready:
            self._wake.set()

    def take_beyond(self, destination: Path, share: int = 2) -> None:
        """The same for what is committed already: when the pool is empty, a file beyond `pool.size` is made on the
        spot, out of the room that formatting leaves for checkpoints. Raises NoSpace when only 1 / share of that is
        left."""
        try:
            self.take(destination)
            return
        except NoSpace:
            path = self._directories["new"] / self._new_name()
            try:
                self._keep_margin(share, self._log_growth())
                self._allocate(path, sync=False)  # the checkpoint syncs it
                try:
                    os.rename(path, destination)
                except OSError:
                    path.unlink()
                    raise
            except OSError as error:
                if error.errno not in NO_SPACE:
                    raise
                raise self._empty() from error
        self._used += 1
        self._total += 1

    def _stage_now(self) -> None:
        """The worker has not kept up. Raises NoSpace, also while it has the last files in hand: nobody waits here."""
        source, queue = ("clean", self._clean) if self._clean else ("new", self._new)
        names: list[str] = []
        with suppress(IndexError):
            while len(names) < _STAGE_NOW:
                names.append(queue.popleft())
        if names:
            self._move_to_ready(source, queue, names)
        if not self._ready:
            self._wake.set()  # no more writing ahead
            raise self._empty()

    def _new_name(self) -> str:
        return f"{next(self._numbers):08d}"

    def _move_to_ready(self, source: str, queue: deque[str], names: list[str]) -> None:
        """Raises OSError; what could not be moved is in its queue again."""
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

    def _empty(self) -> NoSpace:
        return NoSpace(
            f"no free chunk: {self._message}" if self._message else "no free chunk is left in the pool",
            where=str(self._root),
            todo="Delete volumes, enlarge pool.size, or add chunkservers",
        )

    def give_back(self, path: Path) -> None:
        """A chunk file no longer needed; usable again when its header and table are zeroed, unless there are more than
        `pool.size` allows. Raises OSError."""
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
        """False: the file is gone instead. Raises OSError."""
        try:
            os.rename(path, self._directories["dirty"] / name)
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
            # Not even a name fits any more: the space itself is worth more than the file made ahead.
            os.unlink(path)
            return False
        return True

    def give_up_one(self) -> None:
        """A free file's space, if there is one, goes to the file system; it is made again later. Raises OSError."""
        for name, queue in (("new", self._new), ("dirty", self._dirty), ("clean", self._clean), ("ready", self._ready)):
            with suppress(IndexError):
                os.unlink(self._directories[name] / queue.pop())
                self._total -= 1
                return

    # ---- the worker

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

    def _try_step(self) -> bool:
        try:
            return self.step()
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
            return False  # what it had in hand is tried again in a moment

    def step(self) -> bool:
        """One piece of the worker's work, the most urgent first; False when there is nothing to do. Raises OSError."""
        return (
            (self.returning and self._stage_some(self._config.ready // 2))
            or self._clean_some()
            or self.left.move_some()
            or self._format_some(first=True)
            or self._stage_some(self._config.ready)
            or self._format_some()
        )

    @property
    def returning(self) -> bool:
        """Deleted volumes keep the worker busy for minutes; writers go on."""
        return bool(self._dirty or self.left)

    def _clean_some(self, most: int = 32) -> bool:
        batch: list[str] = []
        with suppress(IndexError):
            while len(batch) < most:
                batch.append(self._dirty.popleft())
        if not batch:
            return False
        cleaned: list[str] = []
        dirty, clean = self._directories["dirty"], self._directories["clean"]
        try:
            # The move out of the copyset first, or a crash could show the copyset a blanked chunk.
            fsync_directory(dirty)
            with ExitStack() as opened:
                blanked = []
                for name in list(batch):
                    if self._is_of_use(dirty / name):
                        descriptor = os.open(dirty / name, os.O_WRONLY | os.O_CLOEXEC)
                        opened.callback(os.close, descriptor)
                        _blank(descriptor, dirty / name)
                        blanked.append(descriptor)
                    else:
                        batch.remove(name)
                # Only now: one commit of the journal serves them all.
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

    def _is_of_use(self, path: Path) -> bool:
        """False: it was no whole file, or one too many (see `take_beyond`), and is gone. Raises OSError."""
        if path.stat().st_size == FILE_SIZE and self._total <= self._target:
            return True
        path.unlink()
        self._total -= 1
        return False

    def _format_some(self, *, first: bool = False) -> bool:
        total = self._total
        goal = min(self._config.first_batch, self._target) if first else self._target
        missing = min(_FORMAT_BATCH, goal - total)
        if missing <= 0:
            if not first:
                self._message = ""
            return False
        if time.monotonic() < self._retry_at:
            return False
        made = []
        try:
            for _ in range(missing):
                self._keep_margin()
                name = self._new_name()
                self._allocate(self._directories["new"] / name)
                made.append(name)
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
            self._message = (
                f"the file system is full after {total + len(made)} of {self._target} chunks of pool.size; "
                "free space or set a smaller pool.size"
            )
            self._retry_at = time.monotonic() + _RETRY
        if count := len(made):
            fsync_directory(self._directories["new"])
            self._total += count  # nothing in between: the event loop counts, too
            self._new.extend(made)
        return bool(made)

    def _log_growth(self) -> int:
        """Bytes that the log may still take: its files are made as they are needed."""
        size = 0
        log = self._root.parent / "log"
        if log.exists():
            for file in log.iterdir():
                with suppress(FileNotFoundError):
                    size += file.stat().st_size
        return max(0, self._log_size - size)

    def _keep_margin(self, share: int = 1, more: int = 0) -> None:
        """Checkpoints need room too: formatting leaves 2 % of the file system free. share: the part of it, 1 / share,
        that must stay; more: bytes beside it. Raises OSError."""
        fs = os.statvfs(self._root)
        margin = min(1024 * MiB, fs.f_blocks * fs.f_frsize // 50) // share
        if fs.f_bavail * fs.f_frsize < FILE_SIZE + margin + more:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(self._root))

    def _allocate(self, path: Path, *, sync: bool = True) -> None:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        try:
            os.posix_fallocate(descriptor, 0, FILE_SIZE)
            if sync:
                os.fsync(descriptor)
        except OSError:
            path.unlink()
            raise
        finally:
            os.close(descriptor)

    def _stage_some(self, wanted: int) -> bool:
        """Moves one file to `ready` while there are fewer than `wanted`; one of `new` is written first, unless the pool
        is nearly empty."""
        if len(self._ready) >= wanted:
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
            if source == "new" and len(self._ready) > 1 and len(self._new) > 1:
                self._write_ahead(self._directories["new"] / name)
            self._move_to_ready(source, self._new if source == "new" else self._clean, [name])
        finally:
            self._staging = 0
        return True

    def _write_ahead(self, path: Path) -> None:
        """Turns allocated extents into written ones, past the page cache where the file system can, at the set pace."""
        zeros = mmap.mmap(-1, MiB)
        try:
            descriptor = os.open(path, os.O_WRONLY | os.O_DIRECT | os.O_CLOEXEC)
        except OSError:
            descriptor = os.open(path, os.O_WRONLY | os.O_CLOEXEC)
        try:
            started, done = time.monotonic(), 0
            while done < FILE_SIZE and not self._stopping and not self._wake.is_set():
                done += os.pwrite(descriptor, memoryview(zeros)[: min(MiB, FILE_SIZE - done)], done)
                time.sleep(max(0.0, started + done / self._config.bandwidth - time.monotonic()))
            os.fsync(descriptor)
        except OSError as error:
            if error.errno not in NO_SPACE:  # then later writes have more to do, that is all
                raise
        finally:
            os.close(descriptor)


def _blank(descriptor: int, path: Path) -> None:
    """Zeros for header and table. Raises OSError."""
    if os.pwrite(descriptor, bytes(DATA_START), 0) != DATA_START:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(path))
