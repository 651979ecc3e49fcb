"""Read and write metadata backups in a file, a standard stream, a directory or an S3 prefix.

In a directory or under an S3 prefix, backups are named `curve-<cluster ID>-<UTC time>.db`, and other files are never
touched. A backup appears under its name only when it is complete.
"""

from __future__ import annotations

import os
import re
import shutil
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import IO

from curve_storage.errors import CurveError, InvalidArgument, NotFound
from curve_storage.objectstore.location import open_store
from curve_storage.system import syscalls
from curve_storage.system.atomic_file import fsync_directory
from curve_storage.units import MiB

STREAM = "-"
_S3 = "s3://"
_NAME = re.compile(r"curve-.+-\d{8}T\d{6}Z\.db")
_PARTIAL = ".curve-partial-"
_ABANDONED_AFTER = 86400.0
"""Seconds after which the temporary file of an interrupted backup is deleted."""
_READ_BYTES = 8 * MiB


def backup_name(cluster: str, wall: float) -> str:
    """Return the file name for a backup of `cluster` taken at `wall`, in seconds since 1970."""
    return f"curve-{cluster}-{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime(wall))}.db"


def list_backups(names: Iterable[str]) -> list[str]:
    """Return the names that are backups, oldest first."""
    return sorted(filter(_NAME.fullmatch, names), key=lambda name: name.rpartition("-")[2])


def newest_of(names: Iterable[str], cluster: str, where: str) -> str:
    """Return the name of a cluster's newest backup. `cluster` may be "" if only one cluster has backups.

    Raises:
        NotFound: There is no matching backup.
        InvalidArgument: `cluster` is empty, and several clusters have backups.
    """
    found = {name.removeprefix("curve-").rpartition("-")[0]: name for name in list_backups(names)}
    if not cluster and len(found) > 1:
        raise InvalidArgument(
            f"there are backups of several clusters: {', '.join(sorted(found))}",
            where=where,
            todo="Select one with --cluster. `curve status` shows the cluster that the disks belong to",
        )
    name = found.get(cluster or min(found, default=""))
    if name is None:
        whose = f" of cluster {cluster}" if cluster else ""
        raise NotFound(f"there is no backup{whose}", where=where, todo="Specify a backup file or another directory")
    return name


def surplus(names: Iterable[str], newest: str, keep: int) -> list[str]:
    """Return the backups to delete so that `keep` of the same cluster as `newest` remain. 0 keeps all.

    `newest` is always kept, even if a wrong clock has given other backups a later time.
    """
    cluster_prefix = newest.rpartition("-")[0]
    others = [name for name in list_backups(names) if name.rpartition("-")[0] == cluster_prefix and name != newest]
    return others[: max(0, len(others) - keep + 1)] if keep else []


@contextmanager
def _errors(where: str) -> Iterator[None]:
    """Convert an OSError into a CurveError about `where`."""
    try:
        yield
    except FileNotFoundError as error:
        raise NotFound("there is no such file or directory", where=where, todo="Check the path") from error
    except OSError as error:
        raise CurveError(str(error.strerror), where=where, todo="Check the permissions and the free space") from error


class BackupLocation:
    """A backup file, a standard stream, or a directory or S3 prefix that holds several backups.

    `options` are the S3 client options. All methods raise CurveError on failure.
    """

    def __init__(self, text: str, options: Mapping[str, str]) -> None:
        self.where = text
        self._s3 = text.startswith(_S3)
        self._options = options
        self.is_directory = not text.endswith(".db") if self._s3 else text != STREAM and Path(text).is_dir()
        if text.endswith("/") and not self.is_directory:
            raise NotFound("there is no such directory", where=text, todo="Create the directory first")

    def file(self, name: str) -> BackupLocation:
        return BackupLocation(f"{self.where.rstrip('/')}/{name}", self._options)

    @contextmanager
    def scratch(self) -> Iterator[IO[bytes]]:
        """Open an anonymous temporary file, in memory if no temporary directory is writable."""
        with _errors(self.where):
            try:
                file: IO[bytes] = tempfile.TemporaryFile()  # noqa: SIM115
            except OSError:
                file = os.fdopen(syscalls.memfd_create("backup"), "w+b")
            with file:
                yield file

    async def listing(self) -> dict[str, int]:
        """Return the size in bytes of each file in the directory, by name."""
        if not self._s3:
            with _errors(self.where):
                return {each.name: each.stat().st_size for each in os.scandir(self.where) if each.is_file()}
        store, found = open_store(self.where, "", self._options), dict[str, int]()
        while page := await store.listing(max(found, default="")):
            if found.keys() >= dict(page).keys():
                break
            found.update(page)
        return {name: size for name, size in found.items() if "/" not in name}

    @asynccontextmanager
    async def pruned(self, newest: str, keep: int) -> AsyncIterator[None]:
        """Delete the directory's surplus backups after the enclosed block has written `newest`.

        Only backups that existed beforehand are deleted, so that concurrent backups cannot delete each other.
        """
        before: Iterable[str] = ()
        if keep:
            # A failed listing must not prevent the backup.
            with suppress(CurveError):
                before = await self.listing()
        yield
        if self.is_directory:
            await self.delete([name for name in surplus(await self.listing(), newest, keep) if name in before])

    async def delete(self, names: list[str]) -> None:
        """Delete these files from the directory, along with old temporary files of interrupted backups."""
        if not self._s3:
            with _errors(self.where):
                _unlink(Path(self.where), names)
        elif names:
            await open_store(self.where, "", self._options).delete(names)

    async def write(self, source: IO[bytes]) -> None:
        source.seek(0)
        if self._s3:
            directory, _, name = self.where.rpartition("/")
            await open_store(directory, "", self._options).put(name, source.read())
            return
        with _errors(self.where):
            _write(self.where, source)

    async def read(self, target: IO[bytes]) -> None:
        if self._s3:
            directory, _, name = self.where.rpartition("/")
            store = open_store(directory, "", self._options)
            while target.write(await store.get(name, target.tell(), _READ_BYTES)) == _READ_BYTES:
                pass
        else:
            with _errors(self.where):
                _read(self.where, target)
        target.flush()


def _unlink(directory: Path, names: list[str]) -> None:
    left = [each for each in directory.glob(f"{_PARTIAL}*") if time.time() - each.stat().st_mtime > _ABANDONED_AFTER]
    for path in (*(directory / name for name in names), *left):
        path.unlink(missing_ok=True)


def _read(where: str, target: IO[bytes]) -> None:
    if where == STREAM:
        shutil.copyfileobj(sys.stdin.buffer, target)
        return
    with open(where, "rb") as source:
        shutil.copyfileobj(source, target)


def _write(where: str, source: IO[bytes]) -> None:
    """Write a backup atomically, readable only by its owner because it contains disk secrets and S3 credentials."""
    if where == STREAM:
        if sys.stdout.isatty():
            raise InvalidArgument(
                "refusing to write a binary backup to a terminal",
                todo="Redirect standard output, and run `kubectl exec` without -t",
            )
        shutil.copyfileobj(source, sys.stdout.buffer)
        sys.stdout.buffer.flush()
        return
    path = Path(where)
    if path.exists() and not path.is_file():
        raise InvalidArgument(
            "cannot write the backup: the path is not a regular file",
            where=where,
            todo="Specify a regular file, or - for standard output",
        )
    descriptor, partial = tempfile.mkstemp(dir=path.parent, prefix=_PARTIAL)
    try:
        with open(descriptor, "wb") as file:
            shutil.copyfileobj(source, file)
            file.flush()
            os.fsync(descriptor)
        os.replace(partial, path)
    finally:
        Path(partial).unlink(missing_ok=True)
    fsync_directory(path.parent)
