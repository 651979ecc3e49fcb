"""Load files into the disk cache of the mount that they are on, and find out how much of them is cached.

This runs in the user's process with the user's permissions, and needs nothing but the mounted directory. Functions
raise CurveError.

Each request to the mount is a read of a virtual extended attribute of the file (see `fs.protocol.warmup`).
"""

import errno
import os
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

import msgspec

from curve_storage.errors import CurveError, InvalidArgument, NoSpace, NotFound, PermissionDenied
from curve_storage.fs.client.cache.cached_file import estimate_disk_usage
from curve_storage.fs.protocol.warmup import MAX_CONCURRENT_REQUESTS, RANGE_BYTES, Action, CacheStatus, encode_request
from curve_storage.units import format_size

_MAX_QUEUED_REQUESTS: Final = 16 * MAX_CONCURRENT_REQUESTS
_NO_SPACE_REMEDY: Final = (
    "Warm up fewer files, raise `file_cache.size` in the volume host's configuration, or free space on the node's disk"
)


@dataclass(frozen=True)
class FileStatus:
    """A file, its inode number and content version, and how many of its `size` bytes are cached."""

    path: str
    version: tuple[int, int]
    size: int
    cached: int


def check(root: str) -> list[FileStatus]:
    """Return how much of the file `root`, or of each file below it, is in the mount's disk cache.

    Files that are too small to be cached are left out.
    """
    # Fail at once if `root` does not exist or is not on a Curve file system.
    _query_cache(root)
    return _check_files(_find_files(root))


def warm_up(root: str, on_progress: Callable[[int, int], None]) -> list[FileStatus]:
    """Load the file `root`, or all files below it, into the mount's disk cache, and return how much of each is cached.

    Only a file that has changed meanwhile can be incomplete in the result. `on_progress` receives the bytes done and
    the total. If the files are larger than the cache, NoSpace is raised before anything is fetched or evicted.
    """
    files = check(root)
    _require_capacity(root, files)
    done = 0
    total = sum(file.size for file in files)
    ranges = ((file, offset) for file in files for offset in range(0, file.size, RANGE_BYTES["fetch"]))
    for length in _map_concurrently(lambda each: _fetch(*each), ranges):
        done += length
        on_progress(done, total)
    # Check again, because other users of the cache may have evicted some of the data meanwhile.
    versions = {file.path: file.version for file in files}
    files = _check_files(versions)
    if missing := sum(file.size - file.cached for file in files if file.version == versions[file.path]):
        raise NoSpace(
            f"cannot warm up the cache: other files on this node displaced {format_size(missing)} of the data",
            where=root,
            todo=_NO_SPACE_REMEDY,
        )
    return files


def _require_capacity(root: str, files: list[FileStatus]) -> None:
    cache = _query_cache(root)
    needed = sum(estimate_disk_usage(file.size) for file in files)
    if needed > cache.capacity:
        raise NoSpace(
            f"cannot warm up the cache: the files need {format_size(needed)}, but the cache on this node can hold "
            f"only {format_size(cache.capacity)}",
            where=root,
            todo=_NO_SPACE_REMEDY,
        )
    if len(files) > cache.max_files:
        raise NoSpace(
            f"cannot warm up the cache: there are {len(files)} files, but the cache can hold only {cache.max_files}",
            where=root,
            todo="Warm up fewer files",
        )


def _query_cache(root: str) -> CacheStatus:
    if (status := _request(root, "check", 0)) is None:
        raise NotFound("no such file or directory", where=root, todo="Check the path")
    return status


def _find_files(root: str) -> Iterator[str]:
    """Yield one path for each regular file. Symbolic links and mount points below `root` are not followed."""
    if not os.path.isdir(root):
        yield root
        return
    directories = [root]
    seen = set[int]()
    while directories:
        directory = directories.pop()
        with _accessing(directory), os.scandir(directory) as entries:
            device = os.stat(directory).st_dev
            for entry in entries:
                with _accessing(entry.path):
                    # Skip other file systems, and further hard links to a file that was already found.
                    if entry.stat(follow_symlinks=False).st_dev != device or entry.inode() in seen:
                        continue
                    seen.add(entry.inode())
                    if entry.is_dir(follow_symlinks=False):
                        directories.append(entry.path)
                    elif entry.is_file(follow_symlinks=False):
                        yield entry.path


def _check_files(paths: Iterable[str]) -> list[FileStatus]:
    return [file for file in _map_concurrently(_check_file, paths) if file is not None and file.size]


def _check_file(path: str) -> FileStatus | None:
    """Add up the cached bytes of a file, one range at a time. Return None if it has been deleted."""
    offset = cached = 0
    while (status := _request(path, "check", offset)) is not None:
        offset += RANGE_BYTES["check"]
        cached += status.cached
        if offset >= status.size:
            return FileStatus(path, (status.ino, status.version), status.size, min(cached, status.size))
    return None


def _fetch(file: FileStatus, offset: int) -> int:
    """Cache one range of a file, and return its length."""
    _request(file.path, "fetch", offset)
    return min(RANGE_BYTES["fetch"], file.size - offset)


def _request(path: str, action: Action, offset: int) -> CacheStatus | None:
    """Send a request to the mount. Return None if the file does not exist."""
    status = None
    with _accessing(path):
        status = msgspec.json.decode(os.getxattr(path, encode_request(action, offset)), type=CacheStatus)
    return status


@contextmanager
def _accessing(path: str) -> Iterator[None]:
    """Skip the rest of the block if `path` has been deleted, and convert any other OSError into a CurveError."""
    try:
        yield
    except FileNotFoundError:
        pass
    except OSError as error:
        # File names are untrusted, and may contain terminal control sequences.
        where = path if path.isprintable() else ascii(path)
        what = f"cannot warm up the cache: {error.strerror}"
        if error.errno in (errno.ENODATA, errno.EOPNOTSUPP, errno.ENOTDIR):
            raise InvalidArgument(
                "cannot warm up the cache: this is not a file or directory on a Curve file system",
                where=where,
                todo="Specify a path in a mounted file system or shared PVC",
            ) from error
        if isinstance(error, PermissionError):
            raise PermissionDenied(what, where=where, todo="Run the command as a user who can read it") from error
        if error.errno == errno.ENOSPC:
            raise NoSpace(what, where=where, todo=_NO_SPACE_REMEDY) from error
        raise CurveError(what, where=where, todo="Look for the cause in the volume host's log on this node") from error


def _map_concurrently[T, R](function: Callable[[T], R], items: Iterable[T]) -> Iterator[R]:
    """Yield the results in order. Unlike `Executor.map`, this does not queue all items in memory first."""
    pool = ThreadPoolExecutor(MAX_CONCURRENT_REQUESTS)
    pending = deque[Future[R]]()
    try:
        for item in items:
            pending.append(pool.submit(function, item))
            if len(pending) == _MAX_QUEUED_REQUESTS:
                yield pending.popleft().result()
        yield from (future.result() for future in pending)
    finally:
        pool.shutdown(cancel_futures=True)
