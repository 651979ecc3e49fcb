"""Read any part of a backup, verified and decrypted.

A backup's *index* lists *pages*, and each page lists *pieces* of data with their SHA-256 *digests*. A stored copy of a
piece is a *blob*, which is a range of an object called a *pack*. The backups of one volume, a *series*, share packs.
See `format`.
"""

from collections import OrderedDict
from collections.abc import Sequence
from contextlib import suppress

from curve_storage.errors import Corruption, NotFound
from curve_storage.snapshotclone.store import format
from curve_storage.snapshotclone.store.format import Index, Page, Piece
from curve_storage.snapshotclone.store.repository import UNREADABLE, Repository

_CACHED_PAGES = 32
_OTHER_BACKUPS = 2
"""In how many of the volume's newest backups to look for a copy of damaged data."""


class PageCache:
    """An LRU cache of the pages of backups, each of which lists where a run of data pieces is stored.

    A page takes up to 0.4 MiB. Readers may share the cache.
    """

    def __init__(self, capacity: int) -> None:
        self._capacity = capacity
        self._pieces: OrderedDict[tuple[str, bytes], list[Piece]] = OrderedDict()

    async def read(self, repository: Repository, index: Index, page: Page) -> list[Piece]:
        key = index.header.id, page.listing.digest
        if (pieces := self._pieces.pop(key, None)) is None:
            pieces = await repository.read_page(index, page)
        self._pieces[key] = pieces
        if len(self._pieces) > self._capacity:
            self._pieces.popitem(last=False)
        return pieces


class BackupReader:
    """An open backup. Create one with `open`. Methods raise Unavailable if the store fails.

    A piece that is damaged in this backup is taken from one of the volume's newest backups, if that has a piece with
    the same hash at the same place. The backup that uploads damaged data again therefore also heals older ones.
    """

    def __init__(self, repository: Repository, index: Index, cache: PageCache | None = None) -> None:
        self.index = index
        self.where = f"{repository.where}/index/{index.header.id}"
        self._repository = repository
        # The kind of data and its position identify the corresponding page in another backup of the series.
        self._by_key = {(page.content, page.key): page for page in index.pages}
        self._cache = cache or PageCache(_CACHED_PAGES)
        self._others: list[BackupReader] | None = None

    @classmethod
    async def open(cls, repository: Repository, backup_id: str, cache: PageCache | None = None) -> BackupReader:
        """Read a backup's index. Raise NotFound or one of `repository.UNREADABLE`."""
        return cls(repository, await repository.read_index(backup_id), cache)

    async def list_pieces(self, page: Page) -> list[Piece]:
        """Return the descriptions of the data pieces that one page of the backup's index covers.

        Raises Corruption, naming the object, if that list is lost.
        """
        return await self._cache.read(self._repository, self.index, page)

    async def read_pieces(self, page: Page, pieces: Sequence[Piece]) -> list[bytes | Corruption]:
        """Return the content of some pieces of a page. For a lost piece, return the error that names its object."""
        results = await self._repository.read_pieces(self.index, pieces)
        if lost := {piece.digest for piece, each in zip(pieces, results, strict=True) if isinstance(each, Corruption)}:
            copies = await self._find_copies(page, lost)
            results = [copies.get(piece.digest, each) for piece, each in zip(pieces, results, strict=True)]
        return results

    async def _find_copies(self, page: Page, digests: set[bytes]) -> dict[bytes, bytes]:
        """Return the content of lost pieces, by digest, as far as other backups have intact copies of them."""
        found: dict[bytes, bytes] = {}
        for other in await self._open_others():
            counterpart = other._by_key.get((page.content, page.key))
            if counterpart is None:
                continue
            with suppress(Corruption):
                missing = digests - found.keys()
                listed = await other.list_pieces(counterpart)
                pieces = [piece for piece in listed if piece.digest in missing and self._is_stored_elsewhere(piece)]
                results = await self._repository.read_pieces(other.index, pieces)
                for piece, result in zip(pieces, results, strict=True):
                    if isinstance(result, bytes):
                        found[piece.digest] = result
        return found

    def _is_stored_elsewhere(self, piece: Piece) -> bool:
        """Return whether another backup's piece has a copy in a pack that this backup does not share."""
        return any(blob.pack not in self.index.packs for blob in piece.blobs)

    async def _open_others(self) -> list[BackupReader]:
        """Return the newest other backups of the same volume. They are opened only once."""
        if self._others is not None:
            return self._others
        own = self.index.header.id
        headers = []
        for backup_id in await self._repository.list_ids(format.series_of(own)) - {own}:
            with suppress(NotFound, *UNREADABLE):
                headers.append(await self._repository.read_header(backup_id))
        headers.sort(key=lambda header: (header.created_ms, header.id))
        others = []
        for header in headers[-_OTHER_BACKUPS:]:
            with suppress(NotFound, *UNREADABLE):
                others.append(await BackupReader.open(self._repository, header.id, self._cache))
        self._others = others
        return others

    async def find_suspect_packs(self) -> set[bytes]:
        """Return the packs that are missing, are truncated, or have been marked as damaged in the backup target."""
        objects = await self._repository.list_objects(format.series_of(self.index.header.id))
        return await self._repository.find_unusable(self.index, objects)

    async def check_known_damage(self) -> None:
        """Raise Corruption if a piece in a pack that is known to be damaged is lost, without reading other data."""
        if not (suspect := await self.find_suspect_packs()):
            return
        for page in self.index.pages:
            if not suspect.isdisjoint(page.packs()):
                await self._check_suspect_pieces(page, suspect)

    async def _check_suspect_pieces(self, page: Page, suspect: set[bytes]) -> None:
        # A piece in such a pack may still be intact, or have another copy, so only reading it tells.
        listed = await self.list_pieces(page)
        pieces = [piece for piece in listed if any(blob.pack in suspect for blob in piece.blobs)]
        for batch in format.in_batches(pieces):
            for result in await self.read_pieces(page, batch):
                if isinstance(result, Corruption):
                    raise result
