"""SQLite on `Pages`, in the event loop. It never waits: a transaction that needs a page from the volume is rolled
back, and run again when that has been read. What makes it atomic and durable is the journal of `Pages`."""

from __future__ import annotations

import uuid
from collections import Counter
from collections.abc import Callable
from typing import Any, Final, TypeVar

import apsw

from curve_storage.errors import Corruption, Unavailable
from curve_storage.fs.objectserver.volume_backend.device import Device
from curve_storage.fs.objectserver.volume_backend.layout import REBUILD_HINT
from curve_storage.fs.objectserver.volume_backend.page_journal import Pages
from curve_storage.units import BLOCK_SIZE

T = TypeVar("T")

# Without spilling, pages are written by COMMIT alone. No other file is ever opened.
_SETTINGS: Final = f"""
    PRAGMA page_size = {BLOCK_SIZE}; PRAGMA locking_mode = EXCLUSIVE; PRAGMA journal_mode = MEMORY;
    PRAGMA temp_store = MEMORY; PRAGMA cache_spill = OFF; PRAGMA synchronous = OFF; PRAGMA secure_delete = OFF;
"""


class _Missing(Exception):
    def __init__(self, page: int) -> None:
        self.page = page


class _File:
    """The methods of apsw.VFSFile."""

    def __init__(self, pages: Pages) -> None:
        self._pages = pages
        self.writes = 0

    def xRead(self, amount: int, offset: int) -> bytes:
        number, within = divmod(offset, BLOCK_SIZE)
        if number >= self._pages.count:
            return b""
        page = self._pages.get(number)
        if page is None:
            raise _Missing(number)
        return page[within : within + amount]

    def xWrite(self, data: memoryview, offset: int) -> None:
        self.writes += 1
        if len(data) != BLOCK_SIZE or offset % BLOCK_SIZE:
            raise apsw.IOError("not a whole page")
        self._pages.set(offset // BLOCK_SIZE, bytes(data))

    def xFileSize(self) -> int:
        return self._pages.count * BLOCK_SIZE

    def xSectorSize(self) -> int:
        return BLOCK_SIZE

    def _nothing(self, *_: object) -> bool:
        return False

    xClose = xLock = xUnlock = xSync = xTruncate = xFileControl = xCheckReservedLock = xDeviceCharacteristics = _nothing


class _OneFile(apsw.VFS):
    def __init__(self, file: _File) -> None:
        self.name = uuid.uuid4().hex
        self._file = file
        super().__init__(self.name, "")

    def xOpen(self, name: object, flags: list[int]) -> Any:
        if not flags[0] & apsw.SQLITE_OPEN_MAIN_DB:
            raise apsw.CantOpenError("there are no other files")
        flags[1] = flags[0]
        return self._file

    def xAccess(self, pathname: str, flags: int) -> bool:
        return False

    def xFullPathname(self, name: str) -> str:
        return name


class Database:
    """The first page, if there is one, has to be loaded. Raises Corruption when it is none of SQLite."""

    def __init__(self, device: Device, pages: Pages) -> None:
        self._device = device
        self._pages = pages
        self._file = _File(pages)
        self._vfs = _OneFile(self._file)
        self.sql = apsw.Connection("index", vfs=self._vfs.name)
        try:
            self.sql.execute(_SETTINGS).fetchall()
        except apsw.Error as error:
            self.close()
            raise Corruption(f"the index is damaged: {error}", where=device.where, todo=REBUILD_HINT) from error

    async def run(self, work: Callable[[], T]) -> T:
        """One transaction, durable after the next `Pages.settle`. `work` may be called several times, and must have no
        effect but on `sql`. Nothing else runs between its last call and the return. Raises what it raises, and
        Unavailable for an index that cannot be read."""
        needed: list[int] = []
        try:
            while True:
                self._device.check()
                try:
                    return self._attempt(work)
                except _Missing as missing:
                    needed.append(missing.page)
                self._pages.pinned[needed[-1]] += 1  # else one may push out the other for ever
                await self._pages.load(needed[-1])
        except (apsw.Error, Corruption) as error:  # not Corruption, which would say that one object is lost
            what = f"the store cannot be used: its index is damaged: {error}"
            raise Unavailable(what, where=self._device.where, todo=REBUILD_HINT) from error
        finally:
            if needed:
                self._pages.pinned -= Counter(needed)

    async def change(self, work: Callable[[], T]) -> T:
        """`run`, once the journal's next record has room."""
        while True:
            while self._pages.crowded:
                await self._pages.settle()
            done = await self.run(lambda: [] if self._pages.crowded else [work()])
            if done:
                return done[0]

    def _attempt(self, work: Callable[[], T]) -> T:
        writes = self._file.writes
        self.sql.execute("BEGIN")
        try:
            result = work()
            self.sql.execute("COMMIT")
        except BaseException as error:
            if self._file.writes != writes:  # half a transaction must not reach the journal
                self._device.end(self._device.unusable(error))
            if self.sql.in_transaction:
                self.sql.execute("ROLLBACK")
            raise
        return result

    def close(self) -> None:
        self.sql.close(True)
        self._vfs.unregister()
