"""Read a backup store for an export: without changing it, and waiting for a limited time during an outage.

An *export* (`curve backup export`) writes a backup to a disk image or a tar file. It runs on the administrator's
computer, and needs only the store and the keyring, with which the `Sealer` decrypts the backups.
"""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from typing import Any, Final, NoReturn

from curve_storage.aio.backoff import Backoff
from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.crypto.encryption import Sealer, WrongKey
from curve_storage.errors import Corruption, CurveError, NotFound, PermissionDenied, Unavailable
from curve_storage.objectstore.api import DirectoryListingStore
from curve_storage.snapshotclone.export.selection import Listing, choose
from curve_storage.snapshotclone.store import format
from curve_storage.snapshotclone.store.backup_reader import BackupReader
from curve_storage.snapshotclone.store.known_backups import without_traceback
from curve_storage.snapshotclone.store.missing_objects import LISTED_SECONDS
from curve_storage.snapshotclone.store.repository import UNREADABLE, Repository

OUTAGE_SECONDS: Final = LISTED_SECONDS + 300.0
"""For how long a request that fails is repeated.

An object that the store lists but never returns looks like an outage for LISTED_SECONDS, and only then counts as
missing. The retries last longer, so that a partial export can go on without that object.
"""
_NOTICE_SECONDS: Final = 60.0
_REQUEST_SECONDS: Final = 3600.0
"""A last resort, which a slow link must not reach. The S3 client itself ends the requests that make no progress."""
_MAX_REQUESTS: Final = 64
"""Each request needs a socket, and macOS may allow a process only 256 open files."""
_OTHER_KEYRING: Final = "Use a copy of the keyring that has this key"


class _ReadOnlyStore:
    """Implements `DirectoryListingStore` without changing the store, whatever the credentials allow.

    A `Repository` would otherwise create its directory, and mark the damaged objects that it finds.
    """

    def __init__(self, store: DirectoryListingStore) -> None:
        self.where = store.where
        self._store = store
        self._requests = asyncio.Semaphore(_MAX_REQUESTS)

    async def get(self, name: str, offset: int, length: int) -> bytes | memoryview:
        async with self._requests:
            return await self._store.get(name, offset, length)

    async def listing(self, after: str, directory: str = "") -> list[tuple[str, int]]:
        async with self._requests:
            return await self._store.listing(after, directory)

    async def prepare(self) -> None:
        pass

    async def space(self) -> None:
        pass

    async def put(self, name: str, data: bytes | memoryview) -> None:
        self._refuse()

    async def delete(self, names: list[str]) -> None:
        self._refuse()

    async def clear(self) -> None:
        self._refuse()

    def _refuse(self) -> NoReturn:
        raise PermissionDenied("an export does not change the backup store", where=self.where)


class Bucket:
    """The backups in a store.

    With `with_retries` and `within_limits`, it also implements `DownloadPolicy`, which tells the reader of a backup how
    long to wait for the store and how fast to read.

    Args:
        warn: Shows the user a line about an outage or an unreadable backup.
        wall_clock: Returns the seconds since 1970.
    """

    def __init__(
        self,
        store: DirectoryListingStore,
        sealer: Sealer,
        warn: Callable[[str], None],
        wall_clock: Callable[[], float] = time.time,
    ) -> None:
        self._wall_clock = wall_clock
        self._repository = Repository(_ReadOnlyStore(store), _REQUEST_SECONDS, sealer)
        self._warn = warn
        self._next_notice = -math.inf

    async def check_access(self) -> None:
        """Raise Unavailable at once if the store does not answer, which at first is usually due to a wrong option."""
        await self._repository.check_listing()

    async def list_backups(self, report: Callable[[int, int], None]) -> Listing:
        """Read the description of every backup, and `report` how many are done, of how many.

        Raises NotFound if there are none, and one of UNREADABLE if none can be read.
        """
        backup_ids = sorted(await self.with_retries(self._repository.list_ids))
        remaining = iter(backup_ids)
        listing = Listing()

        async def read_headers() -> None:
            # All workers take their IDs from the same iterator.
            for backup_id in remaining:
                try:
                    # A backup may have been deleted since the listing.
                    with suppress(NotFound):
                        listing.headers.append(await self.with_retries(self._repository.read_header, backup_id))
                except UNREADABLE as error:
                    listing.unreadable[backup_id] = _with_remedy(error)
                report(len(listing.headers) + len(listing.unreadable), len(backup_ids))

        await gather_or_cancel(read_headers() for _ in range(_MAX_REQUESTS))
        for backup_id, vanished in (await self._find_vanished(set(backup_ids))).items():
            listing.unreadable[backup_id] = vanished
            with suppress(NotFound, *UNREADABLE):
                listing.vanished.append(await self.with_retries(self._repository.read_vanished, backup_id))
        if not listing.headers:
            raise next(iter(listing.unreadable.values()), None) or NotFound(
                "there are no backups here",
                where=self._repository.where,
                todo="Give the bucket and the path of the cluster's backup target",
            )
        for line in listing.describe_unreadable():
            self._warn(line)
        return listing

    async def _find_vanished(self, listed: set[str]) -> dict[str, CurveError]:
        """Return an error for each backup that was reported as vanished, and is neither back nor deleted."""
        repository = self._repository
        reported = sorted(await self.with_retries(repository.list_vanished) - listed)
        deleted = await gather_or_cancel(self.with_retries(repository.has_deletion_notice, each) for each in reported)
        return {
            backup_id: Corruption(
                "the backup has vanished from the bucket",
                where=f"{repository.where}/index/{backup_id}",
                todo="Put that object back, or use another backup",
            )
            for backup_id, is_deleted in zip(reported, deleted, strict=True)
            if not is_deleted
        }

    async def open_backup(self, reference: str, report: Callable[[int, int], None]) -> BackupReader:
        """Open the backup with this ID, or the one that `selection.choose` finds for a name."""
        backup_id = reference
        if not format.is_id(reference):
            backup_id = choose(await self.list_backups(report), reference, int(self._wall_clock() * 1000)).id
        try:
            return await self.with_retries(BackupReader.open, self._repository, backup_id)
        except NotFound:
            raise NotFound("there is no such backup", where=backup_id, todo="Omit it to list the backups") from None
        except WrongKey as error:
            raise _with_remedy(error) from error

    async def with_retries[T](self, request: Callable[..., Awaitable[T]], *arguments: Any) -> T:
        """Make a request, and repeat it for OUTAGE_SECONDS while the store is unavailable."""
        loop = asyncio.get_running_loop()
        backoff = Backoff(0.2, 10.0)
        deadline = math.inf
        while True:
            try:
                return await request(*arguments)
            except Unavailable as error:
                now = loop.time()
                deadline = min(deadline, now + OUTAGE_SECONDS)
                if now >= deadline:
                    raise
                # All parallel requests fail together, so most of them stay silent.
                if now >= self._next_notice:
                    self._next_notice = now + _NOTICE_SECONDS
                    self._warn(f"will retry for {deadline - now:.0f} s: {error}")
            await asyncio.sleep(backoff.next())

    def within_limits(self, size: int) -> AbstractAsyncContextManager[None]:
        """Set no limit on the rate of downloads."""
        return nullcontext()


def _with_remedy(error: CurveError) -> CurveError:
    """Return a copy of an error about an index, without the advice to change the keyring of a running cluster."""
    if isinstance(error, WrongKey):
        return WrongKey(error.what, where=error.where, todo=_OTHER_KEYRING)
    return without_traceback(error)
