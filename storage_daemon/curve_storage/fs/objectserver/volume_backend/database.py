"""Run SQLite on the event loop, on top of the in-memory pages of `PageJournal`.

SQLite never blocks here. A transaction that needs a page from the volume is rolled back, and runs again once the page
has been loaded. Atomicity and durability come from the page journal, not from SQLite's own journal.

The database is the object store's *index*, which records where each object is on the volume. SQLite reaches it through
a virtual file that reads and writes only memory. `PageJournal` is that memory: it caches the index's pages, loads
missing ones from the volume, and makes the changed ones durable in a write-ahead journal when its `sync` is called.

`Device` is the volume. After its `fail`, the store is out of service, and `check` raises the error.
"""

import uuid
from collections import Counter
from collections.abc import Callable
from typing import Any, Final

import apsw

from curve_storage.errors import Corruption, Unavailable
from curve_storage.fs.objectserver.volume_backend.device import Device
from curve_storage.fs.objectserver.volume_backend.layout import REBUILD_HINT
from curve_storage.fs.objectserver.volume_backend.page_journal import PageJournal
from curve_storage.units import BLOCK_SIZE

# With cache spilling off, only COMMIT writes pages. These settings also keep SQLite from opening any other file.
_SETTINGS: Final = f"""
    PRAGMA page_size = {BLOCK_SIZE}; PRAGMA locking_mode = EXCLUSIVE; PRAGMA journal_mode = MEMORY;
    PRAGMA temp_store = MEMORY; PRAGMA cache_spill = OFF; PRAGMA synchronous = OFF; PRAGMA secure_delete = OFF;
"""


class _PageNotLoaded(Exception):
    """Aborts a transaction that needs a page which is not in memory."""

    def __init__(self, page: int) -> None:
        self.page = page


class _File:
    """The database file as SQLite sees it. It implements the methods of `apsw.VFSFile`."""

    def __init__(self, pages: PageJournal) -> None:
        self._pages = pages
        self.writes = 0

    def xRead(self, amount: int, offset: int) -> bytes:
        number, within = divmod(offset, BLOCK_SIZE)
        if number >= self._pages.count:
            return b""
        page = self._pages.get(number)
        if page is None:
            raise _PageNotLoaded(number)
        return page[within : within + amount]

    def xWrite(self, data: memoryview, offset: int) -> None:
        self.writes += 1
        if len(data) != BLOCK_SIZE or offset % BLOCK_SIZE:
            raise apsw.IOError("SQLite wrote less than a whole page")
        self._pages.set(offset // BLOCK_SIZE, bytes(data))

    def xFileSize(self) -> int:
        return self._pages.count * BLOCK_SIZE

    def xSectorSize(self) -> int:
        return BLOCK_SIZE

    def _nothing(self, *_: object) -> bool:
        return False

    xClose = xLock = xUnlock = xSync = xTruncate = xFileControl = xCheckReservedLock = xDeviceCharacteristics = _nothing


class _SingleFileVfs(apsw.VFS):
    """An SQLite virtual file system that contains only the main database file."""

    def __init__(self, file: _File) -> None:
        self.name = uuid.uuid4().hex
        self._file = file
        super().__init__(self.name, "")

    def xOpen(self, name: object, flags: list[int]) -> Any:
        if not flags[0] & apsw.SQLITE_OPEN_MAIN_DB:
            raise apsw.CantOpenError("only the main database file can be opened")
        # apsw passes the requested flags and expects the granted ones in the second element.
        flags[1] = flags[0]
        return self._file

    def xAccess(self, pathname: str, flags: int) -> bool:
        return False

    def xFullPathname(self, name: str) -> str:
        return name


class Database:
    """An SQLite connection to the index.

    The first page, if one exists, must already be loaded. The constructor raises Corruption if it is not a valid SQLite
    page.
    """

    def __init__(self, device: Device, pages: PageJournal) -> None:
        self._device = device
        self._pages = pages
        self._file = _File(pages)
        self._vfs = _SingleFileVfs(self._file)
        self.sql = apsw.Connection("index", vfs=self._vfs.name)
        try:
            self.sql.execute(_SETTINGS).fetchall()
        except apsw.Error as error:
            self.close()
            raise Corruption(f"the index is damaged: {error}", where=device.where, todo=REBUILD_HINT) from error

    async def run[T](self, work: Callable[[], T]) -> T:
        """Run `work` as one transaction, which becomes durable with the next `PageJournal.sync`.

        `work` may be called several times, so it must have no side effects except on `sql`. No other task runs between
        its last call and the return of this method.

        Raises:
            Unavailable: The index cannot be read. Exceptions from `work` are passed on.
        """
        needed: list[int] = []
        try:
            while True:
                self._device.check()
                try:
                    return self._attempt(work)
                except _PageNotLoaded as missing:
                    needed.append(missing.page)
                # Keep the page in memory until the transaction ends. Otherwise the pages that it needs could evict each
                # other forever.
                self._pages.pinned[needed[-1]] += 1
                await self._pages.load(needed[-1])
        # Corruption would tell the client that a single object is lost, so raise Unavailable.
        except (apsw.Error, Corruption) as error:
            what = f"the store cannot be used: its index is damaged: {error}"
            raise Unavailable(what, where=self._device.where, todo=REBUILD_HINT) from error
        finally:
            if needed:
                self._pages.pinned -= Counter(needed)

    async def change[T](self, work: Callable[[], T]) -> T:
        """Run `work` as a transaction that modifies the index, like `run`.

        If too many changed pages are waiting to be written to the journal, wait for them first.
        """
        while True:
            while self._pages.is_backlogged:
                await self._pages.sync()
            # The backlog may have grown again while `run` loaded pages. An empty list means that `work` was skipped.
            done = await self.run(lambda: [] if self._pages.is_backlogged else [work()])
            if done:
                return done[0]

    def _attempt[T](self, work: Callable[[], T]) -> T:
        writes = self._file.writes
        self.sql.execute("BEGIN")
        try:
            result = work()
            self.sql.execute("COMMIT")
        except BaseException as error:
            # Only COMMIT writes pages, so if any were written, it has failed midway. These pages must never reach the
            # journal, so stop using the store.
            if self._file.writes != writes:
                self._device.fail(self._device.unusable(error))
            if self.sql.in_transaction:
                self.sql.execute("ROLLBACK")
            raise
        return result

    def close(self) -> None:
        self.sql.close(True)
        self._vfs.unregister()
