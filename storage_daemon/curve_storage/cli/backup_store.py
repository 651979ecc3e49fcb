"""Where backups are: a file, a standard stream, or a *folder* that keeps several, a directory or `s3://BUCKET/PATH`.

In a folder they are called `curve-<cluster>-<time in UTC>.db`; other names are never touched. No name ever stands for
half a backup.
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
from curve_storage.system.atomic_file import fsync_directory
from curve_storage.units import MiB

STREAM = "-"
_S3 = "s3://"
_NAME = re.compile(r"curve-.+-\d{8}T\d{6}Z\.db")
_PARTIAL = ".curve-partial-"
_ABANDONED_AFTER = 86400.0
_PIECE = 8 * MiB


def name_of(cluster: str, wall: float) -> str:
    return f"curve-{cluster}-{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime(wall))}.db"


def backups(names: Iterable[str]) -> list[str]:
    """Those that are backups, the oldest first."""
    return sorted(filter(_NAME.fullmatch, names), key=lambda name: name.rpartition("-")[2])


def newest_of(names: Iterable[str], cluster: str, where: str) -> str:
    """cluster: its id; "": the only one that has backups there. Raises NotFound, InvalidArgument."""
    found = {name.removeprefix("curve-").rpartition("-")[0]: name for name in backups(names)}
    if not cluster and len(found) > 1:
        raise InvalidArgument(
            f"there are backups of several clusters: {', '.join(sorted(found))}",
            where=where,
            todo="Say which with --cluster; `curve status` names the one that the disks belong to",
        )
    name = found.get(cluster or min(found, default=""))
    if name is None:
        whose = f" of cluster {cluster}" if cluster else ""
        raise NotFound(f"there is no backup{whose}", where=where, todo="Name the file, or another folder")
    return name


def surplus(names: Iterable[str], newest: str, keep: int) -> list[str]:
    """Of the cluster of `newest`, which stays whatever the clocks have said. keep: 0 is all."""
    mine = newest.rpartition("-")[0]
    others = [name for name in backups(names) if name.rpartition("-")[0] == mine and name != newest]
    return others[: max(0, len(others) - keep + 1)] if keep else []


@contextmanager
def _errors(where: str) -> Iterator[None]:
    try:
        yield
    except FileNotFoundError as error:
        raise NotFound("there is no such file or directory", where=where, todo="Check the path") from error
    except OSError as error:
        raise CurveError(str(error.strerror), where=where, todo="Check its rights and the free space") from error


class Place:
    """options: of S3. All methods raise CurveError."""

    def __init__(self, text: str, options: Mapping[str, str]) -> None:
        self.where = text
        self._s3 = text.startswith(_S3)
        self._options = options
        self.folder = not text.endswith(".db") if self._s3 else text != STREAM and Path(text).is_dir()
        if text.endswith("/") and not self.folder:
            raise NotFound("there is no such directory", where=text, todo="Make it first")

    def file(self, name: str) -> Place:
        return Place(f"{self.where.rstrip('/')}/{name}", self._options)

    @contextmanager
    def scratch(self) -> Iterator[IO[bytes]]:
        """A file without a name; in memory where no directory can be written to."""
        with _errors(self.where):
            try:
                file: IO[bytes] = tempfile.TemporaryFile()  # noqa: SIM115
            except OSError:
                file = os.fdopen(os.memfd_create("backup"), "w+b")
            with file:
                yield file

    async def listing(self) -> dict[str, int]:
        """Of a folder: names and sizes in bytes."""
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
        """Around the writing of `newest`; then a folder's `surplus` goes. Only what was there before: backups that
        end together must not remove each other."""
        before: Iterable[str] = ()
        if keep:
            with suppress(CurveError):  # no reason to go without a backup
                before = await self.listing()
        yield
        if self.folder:
            await self.delete([name for name in surplus(await self.listing(), newest, keep) if name in before])

    async def delete(self, names: list[str]) -> None:
        """In a folder; with them what backups that were killed have left."""
        if not self._s3:
            with _errors(self.where):
                _unlink(Path(self.where), names)
        elif names:
            await open_store(self.where, "", self._options).delete(names)

    async def write(self, source: IO[bytes]) -> None:
        source.seek(0)
        if self._s3:
            folder, _, name = self.where.rpartition("/")
            await open_store(folder, "", self._options).put(name, source.read())
            return
        with _errors(self.where):
            _write(self.where, source)

    async def read(self, target: IO[bytes]) -> None:
        if self._s3:
            folder, _, name = self.where.rpartition("/")
            store = open_store(folder, "", self._options)
            while target.write(await store.get(name, target.tell(), _PIECE)) == _PIECE:
                pass
        else:
            with _errors(self.where):
                _read(self.where, target)
        target.flush()


def _unlink(folder: Path, names: list[str]) -> None:
    left = [each for each in folder.glob(f"{_PARTIAL}*") if time.time() - each.stat().st_mtime > _ABANDONED_AFTER]
    for path in (*(folder / name for name in names), *left):
        path.unlink(missing_ok=True)


def _read(where: str, target: IO[bytes]) -> None:
    if where == STREAM:
        shutil.copyfileobj(sys.stdin.buffer, target)
        return
    with open(where, "rb") as source:
        shutil.copyfileobj(source, target)


def _write(where: str, source: IO[bytes]) -> None:
    """For its owner alone: it has the secrets of disks and stores."""
    if where == STREAM:
        if sys.stdout.isatty():
            raise InvalidArgument("a backup is not for a terminal", todo="Redirect it; use `kubectl exec` without -t")
        shutil.copyfileobj(source, sys.stdout.buffer)
        sys.stdout.buffer.flush()
        return
    path = Path(where)
    if path.exists() and not path.is_file():
        raise InvalidArgument("this is no regular file", where=where, todo="Name one, or - for standard output")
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
