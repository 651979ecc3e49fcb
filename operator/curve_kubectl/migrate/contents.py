"""Keep the data of copied files equal to that of their originals, at a cost that follows the changes.

This is part of `copier`, the program in the pod of a migration. It makes *live passes* while the application still
writes to the originals, and a *last pass* after the application has stopped. If a file may have changed, a pass reads
the original, writes only the blocks whose digests differ, and reads those back to verify them.

The application is down during the last pass, so that pass should skip unchanged files without reading them. It compares
each file's *version*: its inode number, size, mtime and ctime. An equal version is not proof enough, for two reasons:

- A write sets the ctime when it begins, and may then stall for any time. Most writes to a mapped page do not set it at
  all. Both kinds need a file that is open for writing, however. A file is therefore skipped only if no process had it
  open for writing just before it was copied.
- The last pass runs in a new pod, with a new mount. That mount may show an old ctime with new data, because `fdatasync`
  does not make the ctime durable, and the old mount may have lost its device. A file is therefore skipped only if the
  old pod has seen the same version in its own mount, after the application's last write.

The old pod makes that check in `save`, which writes what is known about the copies to a file. The new pod calls `load`.
"""

import ctypes
import errno
import fcntl
import hashlib
import json
import os
import signal
import stat
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import NamedTuple

from curve_storage.errors import Corruption
from curve_storage.units import MiB

_PAGE = 4096
_AT_FDCWD = -100
_AT_SYMLINK_NOFOLLOW = 0x100
_AT_STATX_FORCE_SYNC = 0x2000
_STATX_BASIC_STATS = 0x7FF
_REPLACED = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ESTALE, errno.ENXIO, errno.EISDIR, errno.EAGAIN)
"""The errors for a path that the application has just deleted, given to something else or leased."""
_LIBC = ctypes.CDLL(None, use_errno=True)


class Interrupted(Exception):
    """A live pass ends early, because its pod is being deleted."""


class Version(NamedTuple):
    """The status of a regular file. A program can set the mtime back, but not the ctime."""

    device: int
    inode: int
    size: int
    mtime: int
    ctime: int

    @classmethod
    def from_status(cls, status: os.stat_result) -> Version:
        return cls(status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns)

    @property
    def stored(self) -> tuple[int, ...]:
        """The fields that are the same in another mount, which may have another device number."""
        return self[1:]


@dataclass(slots=True)
class _Copy:
    """What is known about one file in the target.

    Attributes:
        digests: By the number of a block of 1 MiB, the digest of the data that has been read from there.
        version: The stored version that the original had before it was last copied completely.
        is_certain: Whether the original cannot have other data as long as it has that version.
    """

    inode: int
    digests: dict[int, bytes] = field(default_factory=dict)
    version: tuple[int, ...] = ()
    is_certain: bool = False


def flush(descriptor: int) -> None:
    """Make a file durable, and drop it from the kernel's cache, so that the verification reads what was stored."""
    os.fsync(descriptor)
    os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)


def _sync_directory(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


@contextmanager
def _tolerating_changes(is_live: bool) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if not (is_live and error.errno in _REPLACED):
            raise


def _read_current_status(path: str) -> os.stat_result:
    """Return a status that includes the changes of other nodes, which NFS and FUSE would hide for up to a minute."""
    flags = _AT_SYMLINK_NOFOLLOW | _AT_STATX_FORCE_SYNC
    # This refreshes the kernel's cache, from which `lstat` and rsync then read.
    if _LIBC.statx(_AT_FDCWD, os.fsencode(path), flags, _STATX_BASIC_STATS, ctypes.create_string_buffer(256)):
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number), path)
    return os.lstat(path)


def walk(
    root: Path, *, is_live: bool = False, read_status: Callable[[str], os.stat_result] = os.lstat
) -> Iterator[tuple[str, os.stat_result]]:
    """Yield the relative path and the status of a directory and of everything in it, without following links."""
    pending = [""]
    while pending:
        path = pending.pop()
        with _tolerating_changes(is_live and bool(path)):
            status = read_status(f"{root}/{path}")
            if stat.S_ISDIR(status.st_mode):
                with os.scandir(f"{root}/{path}") as entries:
                    pending += [f"{path}/{entry.name}" if path else entry.name for entry in entries]
            yield path, status


def list_files(root: Path, *, is_live: bool) -> Iterator[tuple[str, Version, int]]:
    """Yield the relative path, the version and the allocated bytes of each regular file."""
    for path, status in walk(root, is_live=is_live, read_status=_read_current_status):
        if stat.S_ISREG(status.st_mode):
            yield path, Version.from_status(status), min(status.st_size, status.st_blocks * 512)


@contextmanager
def _open_original(path: Path) -> Iterator[int]:
    # The application may have replaced the file with a link, or with a pipe, which would block.
    descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _is_settled(descriptor: int) -> bool:
    """Return whether the kernel confirms that a file is durable, and that no process has it open or mapped to write."""
    try:
        # A read lease holds up a writer that opens the file, so it is given up at once. Such a writer sends a signal.
        # SIGURG is ignored, whereas the default would end this process.
        fcntl.fcntl(descriptor, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_RDLCK)
        fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_UNLCK)
        # If the device is lost, the next mount could otherwise show the same ctime with older data.
        os.fsync(descriptor)
    except OSError:
        return False
    return True


def _digest(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()


def _write_differences(descriptor: int, offset: int, old: bytes, new: bytes) -> None:
    """Write only the pages that differ, so that the holes of a sparse file remain."""
    pages = range(0, len(new), _PAGE)
    for differs, run in groupby(pages, lambda at: old[at : at + _PAGE] != new[at : at + _PAGE]):
        if differs:
            starts = list(run)
            start, end = starts[0], min(starts[-1] + _PAGE, len(new))
            while start < end:
                start += os.pwrite(descriptor, new[start:end], offset + start)


class Contents:
    """The data of the regular files in `target`. Between two updates, nothing else may write to one that exists.

    `is_local` says that only this node's kernel writes to the source, and that it sets the ctime with the first write
    through each descriptor or mapping. Otherwise the last pass reads all files.

    Attributes:
        bytes_read: How much has been read from the source.
    """

    def __init__(self, source: Path, target: Path, *, is_local: bool) -> None:
        self.bytes_read = 0
        self._source = source
        self._target = target
        self._is_local = is_local
        self._copies: dict[str, _Copy] = {}

    def save(self, path: Path) -> None:
        """Write what is known to a file. The target must be durable, and must not change until `load` has read it."""
        unchanged = self._find_unchanged()
        copies = {
            name: [each.inode, unchanged.get(name, ()), [(at, data.hex()) for at, data in each.digests.items()]]
            for name, each in self._copies.items()
        }
        with path.open("w") as file:
            json.dump(copies, file)

    def _find_unchanged(self) -> dict[str, tuple[int, ...]]:
        """Return the stored versions of the originals that certainly still have the data of their copies."""
        unchanged = {}
        for path, copy in self._copies.items():
            with suppress(OSError):
                if copy.is_certain and Version.from_status(os.lstat(self._source / path)).stored == copy.version:
                    unchanged[path] = copy.version
        try:
            _sync_directory(self._source)
        except OSError:
            # This mount has failed, so the application may have written through another one.
            return {}
        return unchanged

    def load(self, path: Path, *, trust_versions: bool) -> bool:
        """Read and delete the file of `save`. Return False if it is missing or incomplete, so that nothing is known.

        `trust_versions` says that the application had stopped before `save`. Otherwise all originals are read again.
        """
        try:
            text = path.read_bytes()
        except FileNotFoundError:
            return False
        # The file becomes wrong with the next change of the target, so no later pod may find it.
        path.unlink()
        _sync_directory(path.parent)
        try:
            copies = json.loads(text)
        except ValueError:
            return False
        for name, (inode, version, digests) in copies.items():
            known = {block: bytes.fromhex(each) for block, each in digests}
            is_certain = trust_versions and bool(version)
            self._copies[name] = _Copy(inode, known, tuple(version) if is_certain else (), is_certain)
        return True

    def update(self, files: Mapping[str, Version], report: Callable[[int], None], *, is_live: bool) -> None:
        """Give each file in the target the data, size and mtime of its original, or delete it if it has none.

        Args:
            files: The regular files of the source. While it `is_live`, the list must be older than a tick of the file
                system's clock, so that a later write gets another ctime.
            report: Called with the number of the file before each block. It may raise Interrupted.

        Raises:
            Corruption: The target does not return what was written to it.
        """
        self.prune(files)
        for number, (path, copy) in enumerate(self._copies.items(), 1):
            has_changed = copy.version != files[path].stored
            # A live pass may miss a change that has left the version as it was. The last pass must not.
            needs_proof = not is_live and not copy.is_certain
            if has_changed or needs_proof:
                copy.version = ()
                with _tolerating_changes(is_live):
                    self._update_file(path, files[path], copy, partial(report, number), is_live=is_live)
                    copy.version = files[path].stored

    def prune(self, files: Mapping[str, Version]) -> None:
        """Delete the copies without an original, and track each of the others under one of its names.

        Call this before anything creates files in the target. A new file can get the name and inode of a deleted one.
        """
        copies = {}
        # For each inode in the target, this has the device and the inode of the original that it stands for.
        originals: dict[int, tuple[int, int]] = {}
        for path, status in walk(self._target):
            if not stat.S_ISREG(status.st_mode):
                continue
            original = (files[path].device, files[path].inode) if path in files else None
            # rsync never breaks a hard link, although the originals may have become separate files.
            if original is None or originals.get(status.st_ino, original) != original:
                (self._target / path).unlink()
            elif status.st_ino not in originals:
                originals[status.st_ino] = original
                known = self._copies.get(path)
                copies[path] = known if known and known.inode == status.st_ino else _Copy(status.st_ino)
        self._copies = copies

    def _update_file(
        self, path: str, version: Version, copy: _Copy, report: Callable[[], None], *, is_live: bool
    ) -> None:
        with _open_original(self._source / path) as original, (self._target / path).open("r+b", 0) as file:
            status = os.fstat(original)
            if not stat.S_ISREG(status.st_mode):
                raise OSError(errno.ESTALE, "the file has been replaced during the copy", path)
            copy.is_certain = not is_live or (
                self._is_local and Version.from_status(status) == version and _is_settled(original)
            )
            if not (is_live or self._is_local):
                # The cache may have pages from a live pass that another node has overwritten since.
                os.posix_fadvise(original, 0, 0, os.POSIX_FADV_DONTNEED)
            if os.fstat(file.fileno()).st_size != version.size:
                file.truncate(version.size)
                # A shorter file loses data, and gets zeros there if it grows again.
                copy.digests = {block: each for block, each in copy.digests.items() if block < version.size // MiB}
            self._update_blocks(path, original, file.fileno(), version.size, copy.digests, report)
            os.utime(file.fileno(), ns=(status.st_atime_ns, version.mtime))

    def _update_blocks(
        self, path: str, original: int, copy: int, size: int, digests: dict[int, bytes], report: Callable[[], None]
    ) -> None:
        """Write the blocks that differ to the descriptor `copy`, and verify them. Update `digests` to match."""
        # Nothing of this copy has been verified yet, so the comparison below must read from the volume, not the cache.
        if not digests:
            flush(copy)
        written = {}
        for block, offset in enumerate(range(0, size, MiB)):
            report()
            data = _read(original, min(MiB, size - offset), offset)
            self.bytes_read += len(data)
            if (digest := _digest(data)) == digests.get(block):
                continue
            if (present := _read(copy, len(data), offset)) == data:
                digests[block] = digest
            else:
                digests.pop(block, None)
                _write_differences(copy, offset, present, data)
                written[block] = (digest, len(data))
        if written:
            flush(copy)
        for block, (digest, length) in written.items():
            report()
            if _digest(_read(copy, length, block * MiB)) != digest:
                raise Corruption(
                    f"the new volume does not return the data that was written to {path!r}",
                    todo="Check the cluster with kubectl curve doctor",
                )
            digests[block] = digest


def _read(descriptor: int, length: int, offset: int) -> bytes:
    """Return `length` bytes, or fewer only at the end of the file."""
    data = b""
    while len(data) < length and (more := os.pread(descriptor, length - len(data), offset + len(data))):
        data += more
    return data
