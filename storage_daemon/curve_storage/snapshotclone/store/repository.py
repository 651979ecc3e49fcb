"""Read, write and list the objects of the backups in a store. Everything that is read is validated here.

An object store cannot fence a deposed instance, so the layout makes its late requests harmless. A pack's name contains
a random ID of the attempt that wrote it. It is therefore never written with other content, and never used again after
it has become garbage.

A *deposed* instance of the service is one that has lost its leadership. A backup's *index* lists *pages*, which list
*pieces* of data. A stored copy of a piece is a *blob*, a range of an object called a *pack* (see `format`). A
*checkpoint* is the index of an unfinished backup. The *collector* deletes unused packs. The layout of the store is:

- `index/ID`: the index of each complete backup.
- `data-SERIES/`: the packs and checkpoints of one volume's backups, the markers of damaged packs, the *holds* of
  running restores (their copies of an index), the notices of deletions, and the collector's lists of unused objects.
- `vanished/ID`: the description of a backup whose index the cluster that made it has found to be missing.
- `probe/`: the objects with which the service tests the store.

A *series* is the set of backups of one volume. A backup's ID is a UUID that consists of a random *uploader* part and
the ID of its series. The names of its checkpoint and of its packs begin with the uploader part, after their kind. Data
is stored once, in `pack-` objects. Pages and the metadata of files are stored twice, in `list-` objects.

A `Sealer` encrypts and authenticates an object with the keyring.
"""

import asyncio
import hashlib
import re
import secrets
import uuid
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final

import msgspec

from curve_storage.aio.pacing import batches, cooperatively
from curve_storage.aio.repeat import note_progress
from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.crypto.encryption import Sealer, WrongKey
from curve_storage.errors import (
    Corruption,
    CurveError,
    InvalidArgument,
    NewerVersion,
    NoSpace,
    NotFound,
    PermissionDenied,
    Unavailable,
)
from curve_storage.objectstore.api import DirectoryListingStore
from curve_storage.snapshotclone.store import format
from curve_storage.snapshotclone.store.format import BackupHeader, Blob, Index, Page, Piece, Role
from curve_storage.snapshotclone.store.index_listing import IndexListing
from curve_storage.snapshotclone.store.known_backups import KnownBackups, without_traceback
from curve_storage.snapshotclone.store.missing_objects import MISSING_SECONDS, MissingObjects
from curve_storage.telemetry import logs, metrics
from curve_storage.units import KiB

PREFIX: Final = "volume-backups"
"""The directory below the configured location that holds all objects."""
UNREADABLE: Final = (Corruption, NewerVersion, WrongKey)
"""The errors for an object that exists but cannot be used."""
DAMAGED: Final = "damaged-"
"""The start of the name of a marker for a pack that later backups must not use. The pack's name follows."""
MARKS: Final = "marks-"
"""The start of the name of the collector's list of a series' unused objects."""
HOLD: Final = "restore-"
"""The start of the name of a restore's hold. The name of each of its renewals adds a dash and a number."""
DELETED: Final = "deleted-"
"""The start of the name of the notice that a backup was deleted on purpose."""
MISSING: Final = "missing-"
"""The start of the name of the warning that a backup of the series has vanished. The number of the day follows."""
DAMAGE_REMEDY: Final = (
    "Recover the object from a copy of the store, use another backup, or restore what is left with "
    "`curve backup restore --partial`"
)
"""The advice for an object that cannot be used, unless the store has given its own."""
_CHECKPOINT: Final = "checkpoint-"
_OBJECT: Final = re.compile(
    r"(damaged-)?(pack|list)-[0-9a-f]{32}|(checkpoint|deleted|marks)-[0-9a-f]{16}|restore-[0-9a-f]{32}(-[0-9]+)?"
    r"|missing-[0-9]+"
)
_SERIES_DIRECTORY: Final = re.compile(r"data-([0-9a-f]{16})/")
_DELETE_BATCH: Final = 500
_DELETE_PAUSES: Final = (1.0, 4.0, 0.0)
"""The seconds to wait after each attempt to delete an index."""
_PARALLEL_READS: Final = 32
"""After many incremental backups, each piece of a transfer can lie in another pack."""
_MAX_GAP_BYTES: Final = 64 * KiB
"""Blobs of a pack that are at most this far apart are read with one request."""
_USUAL_HEADER_BYTES: Final = 4 * KiB
_MAX_REPORT_BYTES: Final = 1024 * KiB

_damaged = metrics.counter(
    "curve_snapshotclone_damaged_objects_total", "Times that a backup object was found to be missing or damaged"
)
_verified = metrics.counter("curve_snapshotclone_verified_bytes_total", "Stored data that was read only to verify it")
log = logs.get("snapshotclone")


def pack_name(pack: bytes) -> str:
    """Return the object name of a pack of backup data, within the directory that a volume's backups share."""
    return ("pack-" if pack.startswith(format.DATA_PACK) else "list-") + pack[1:].hex()


def checkpoint_name(backup_id: str) -> str:
    """Return the name of the object that records a backup's upload progress, which is the first that it writes.

    The name is relative to the directory that the volume's backups share.
    """
    return _CHECKPOINT + format.uploader_of(backup_id).hex()


def _notice_name(backup_id: str) -> str:
    return DELETED + format.uploader_of(backup_id).hex()


def hold_name(backup_id: str, task_id: str) -> str:
    """Return the name of a restore's copy of a backup's index, within the directory that a volume's backups share."""
    return HOLD + format.uploader_of(backup_id).hex() + hashlib.sha256(task_id.encode()).hexdigest()[:16]


def hold_of(name: str) -> str:
    """Return the name of the hold that an object is or renews."""
    return name[: len(HOLD) + 32]


def held_backup(series: str, hold: str) -> str:
    """Return the ID of the backup whose index a hold copies."""
    return str(uuid.UUID(hold.removeprefix(HOLD)[:16] + series))


def is_written_by(name: str, backup_id: str) -> bool:
    """Return whether the object with this name, a progress record or a pack of data, was uploaded by this backup."""
    return name.partition("-")[2].startswith(format.uploader_of(backup_id).hex())


def backups_among(series: str, names: Iterable[str]) -> set[str]:
    """Return the IDs of a volume's backups that have begun to upload, judging by the names of its backup objects."""
    return {str(uuid.UUID(name.removeprefix(_CHECKPOINT) + series)) for name in names if name.startswith(_CHECKPOINT)}


class Repository:
    """The backups in one store. Every method raises Unavailable if a request fails or exceeds `timeout` seconds.

    Attributes:
        known: The cached list of the backups, with the headers that have been read. Its `refusals` are the errors of
            indexes that are intact but need another key or a newer version. A new `sealer` makes them be read again.
        missing: Decides whether an object is really missing, because a failing store can answer "not found" for a
            while. `missing.read` repeats a request until that answer has lasted for `missing_seconds`, and raises
            NotFound if a listing lacks the object too. `check_unlisted` raises Unavailable if it is still listed.
    """

    def __init__(
        self, store: DirectoryListingStore, timeout: float, sealer: Sealer, missing_seconds: float = MISSING_SECONDS
    ) -> None:
        self._store = store
        self.missing = MissingObjects(store.where, self._is_listed, missing_seconds)
        self._timeout = timeout
        self._sealer = sealer
        self._prepared = False
        self.known = KnownBackups()
        self._listing = IndexListing(self.known, lambda: self._list("index"), self.has_index)
        self._probe_name = secrets.token_hex(8)
        self.where = store.where

    @property
    def sealer(self) -> Sealer:
        return self._sealer

    @sealer.setter
    def sealer(self, sealer: Sealer) -> None:
        if sealer != self._sealer:
            self._sealer = sealer
            self.known.invalidate_all()

    # ---- Indexes

    async def list_ids(self, series: str = "", name: str = "") -> set[str]:
        """Return the IDs of the complete backups in the store.

        `series` limits them to the backups of one volume. `name` excludes those that are known to have another name.
        In a store with thousands of backups, changes by other processes take up to some minutes to appear.
        """
        # `renew` starts a listing of `index/` if one is due, and returns it if `known` is too old to be used meanwhile.
        if listing := self._listing.renew():
            await asyncio.shield(listing)
        return self.known.select(series, name)

    async def update_known(self) -> None:
        """Refresh the cached list of backups (`known`), without waiting for a large store to be listed again.

        Such a listing takes longer than a diagnosis waits. For as long as the store answers, the result of the previous
        listing stands in, with the changes of this process. It is at most as old as the collector's last pass.
        """
        if listing := self._listing.renew():
            await (self.check_listing() if self._listing.is_large else asyncio.shield(listing))

    def expire_listing(self) -> None:
        """Make `list_ids` ask the store again, because another instance may have changed it."""
        self._listing.expire()

    async def has_index(self, backup_id: str) -> bool:
        """Return whether a backup's index exists, even if it is damaged. This asks the store, not the cache."""
        try:
            with suppress(Corruption):
                await self._get(f"index/{backup_id}", 0, 1)
        except NotFound:
            return False
        return True

    async def read_header(self, backup_id: str) -> BackupHeader:
        """Return a backup's description, from a cache if possible. Raise NotFound or one of UNREADABLE."""
        if refusal := self.known.refusals.get(backup_id):
            raise without_traceback(refusal)
        if (header := self.known.headers.get(backup_id)) is None:
            try:
                with self._naming(_index_path(backup_id, "index")):
                    data = await self._get_index(backup_id, _USUAL_HEADER_BYTES)
                    if (length := format.header_length(data)) > len(data):
                        data = await self._get_index(backup_id, length)
                    header = format.decode_header(data, backup_id, self.sealer)
            except (NewerVersion, WrongKey) as error:
                # A missing key affects all earlier backups, which each new one would otherwise read again.
                self.known.refuse(backup_id, error)
                raise
            self.known.describe(header)
        return header

    async def read_index(self, backup_id: str) -> Index:
        """Return a backup's index. Raise NotFound or one of UNREADABLE."""
        index, _ = await self._read_index(backup_id, partial(self._get_index, backup_id, format.MAX_INDEX_BYTES))
        return index

    async def download_index(self, backup_id: str) -> bytes:
        """Return the verified index of a backup that should exist, as stored. Raise NotFound or one of UNREADABLE."""
        request = partial(self._get_expected, _index_path(backup_id, "index"), 0, format.MAX_INDEX_BYTES)
        _, data = await self._read_index(backup_id, request)
        return data

    async def decode_index(self, backup_id: str, data: bytes, role: Role = "index") -> Index:
        return await asyncio.to_thread(format.decode_index, data, backup_id, self.sealer, role)

    async def _read_index(self, backup_id: str, request: Callable[[], Awaitable[bytes]]) -> tuple[Index, bytes]:
        try:
            with self._naming(_index_path(backup_id, "index")):
                try:
                    index = await self.decode_index(backup_id, data := await request())
                except Corruption:
                    # The first reply may have been damaged on its way.
                    index = await self.decode_index(backup_id, data := await request())
        except Corruption as error:
            self.known.invalidate(backup_id)
            report_damage(error)
            raise
        # The index could be read after all, so the cached error is outdated.
        if backup_id in self.known.refusals:
            self.known.invalidate(backup_id)
        return index, data

    async def _get_index(self, backup_id: str, length: int) -> bytes:
        name = _index_path(backup_id, "index")
        try:
            return await self._get(name, 0, length)
        except NotFound:
            # Another cluster may just have deleted a known backup, so this does not wait for it to reappear.
            if backup_id in self.known:
                await self.missing.check_unlisted(name)
            raise

    async def read_hold(self, backup_id: str, hold: str, *, is_expected: bool = False) -> Index:
        """Return a restore's copy of an index. Raise NotFound or one of UNREADABLE.

        With `is_expected`, NotFound is raised only once it has persisted.
        """
        with self._naming(name := _path(format.series_of(backup_id), hold)):
            data = await (self._get_expected if is_expected else self._get)(name, 0, format.MAX_INDEX_BYTES)
            return await self.decode_index(backup_id, data)

    async def write_index(self, index: Index, sealer: Sealer) -> None:
        """Store a backup's index, which lists its content. This makes the backup visible.

        `sealer` is one whose key the caller has checked with the MDS. The repository's own can change at any time.
        """
        await self._write_index(index, sealer, "index")
        self.known.add(index.header.id)
        self.known.invalidate(index.header.id)

    async def _write_index(self, index: Index, sealer: Sealer, role: Role) -> None:
        data = await asyncio.to_thread(format.encode_index, index, sealer, role)
        await self._put(_index_path(index.header.id, role), data)

    async def delete_index(self, backup_id: str) -> None:
        """Delete a backup, whose packs stay until the collector finds them unused.

        Raises:
            PermissionDenied: The store serves the index but does not delete it, so the backup remains intact.
        """
        await self._write_deletion_notice(backup_id)
        for pause in _DELETE_PAUSES:
            cause = "the store reports success but keeps the object"
            try:
                await self._limited(self._store.delete([f"index/{backup_id}", f"vanished/{backup_id}"]))
            except Unavailable as error:
                cause = error.what
            if not await self.has_index(backup_id):
                self._listing.note_deleted(backup_id)
                return
            await asyncio.sleep(pause)
        raise PermissionDenied(
            f"cannot delete the backup, which can still be restored: {cause}",
            where=f"{self.where}/index/{backup_id}",
            todo="Check whether the store's credentials, policy and object lock allow deletions, and delete it again",
        )

    async def _write_deletion_notice(self, backup_id: str) -> None:
        """Try to store the proof that a backup was deleted on purpose, so that no cluster reports it as missing."""
        for pause in _DELETE_PAUSES:
            # A full store must still allow deletions.
            try:
                return await self.write_sealed(format.series_of(backup_id), _notice_name(backup_id), b"")
            except NoSpace, InvalidArgument:
                return
            except Unavailable:
                await asyncio.sleep(pause)

    async def has_deletion_notice(self, backup_id: str) -> bool:
        """Return whether the store has authentic proof that some cluster has deleted a backup."""
        with suppress(NotFound, *UNREADABLE):
            await self.read_sealed(format.series_of(backup_id), _notice_name(backup_id), KiB)
            return True
        return False

    async def report_vanished(self, header: BackupHeader) -> None:
        """Store the description of a backup that has lost its index, so that other clusters know of it."""
        await self._write_sealed(f"vanished/{header.id}", msgspec.msgpack.encode(header))

    async def list_vanished(self) -> set[str]:
        """Return the IDs of the backups that were reported as vanished. Their indexes may be back by now."""
        return set(filter(format.is_id, await self._list("vanished")))

    async def read_vanished(self, backup_id: str) -> BackupHeader:
        """Return the description that `report_vanished` has stored. Raise NotFound or one of UNREADABLE."""
        return format.decode(await self._read_sealed(f"vanished/{backup_id}", _MAX_REPORT_BYTES), BackupHeader)

    # ---- Checkpoints

    async def write_checkpoint(self, index: Index, sealer: Sealer) -> None:
        """Store the part of a backup that has been uploaded so far."""
        await self._write_index(index, sealer, "checkpoint")

    async def read_checkpoint(self, backup_id: str) -> Index | None:
        """Return what earlier attempts of a backup have uploaded, or None if that record is missing or unreadable."""
        with suppress(NotFound, *UNREADABLE):
            data = await self._get(_index_path(backup_id, "checkpoint"), 0, format.MAX_INDEX_BYTES)
            return await self.decode_index(backup_id, data, "checkpoint")
        return None

    # ---- Packs

    async def write_pack(self, series: str, pack: bytes, data: bytearray) -> None:
        await self._put(_path(series, pack_name(pack)), memoryview(data))

    async def read_blobs(self, index: Index, wanted: Sequence[tuple[Piece, Blob]]) -> list[bytes | Corruption]:
        """Download and verify the given stored copies of pieces of backup data, and return their contents.

        For a damaged copy, the result has an error that names its object, and later backups do not use that object.
        """
        results: dict[int, bytes | Corruption] = {}
        blobs = [blob for _, blob in wanted]
        runs = _adjacent_runs(blobs)

        async def read_runs() -> None:
            # All workers take their runs from the same iterator.
            for positions in runs:
                await read_positions(positions)
                # The first reply may have been damaged on its way.
                if damaged := [each for each in positions if isinstance(results[each], Corruption)]:
                    await read_positions(damaged)

        async def read_positions(positions: list[int]) -> None:
            contents = await self._read_run(index, [wanted[each] for each in positions])
            results.update(zip(positions, contents, strict=True))

        await gather_or_cancel(read_runs() for _ in range(min(_PARALLEL_READS, len(wanted))))
        errors_by_pack = {
            blobs[position].pack: result for position, result in results.items() if isinstance(result, Corruption)
        }
        for pack, error in errors_by_pack.items():
            await self._mark_damaged(index, pack, error)
        return [results[position] for position in range(len(wanted))]

    async def _read_run(self, index: Index, wanted: Sequence[tuple[Piece, Blob]]) -> list[bytes | Corruption]:
        """Read blobs of one pack, which are in the order of their offsets, with one request."""
        blobs = [blob for _, blob in wanted]
        pack = blobs[0].pack
        start = blobs[0].offset
        end = max(blob.offset + blob.length for blob in blobs)
        name = _pack_path(index, pack)
        try:
            stored = await self._get_pack(name, start, end - start)
        except Corruption as error:
            return [self._named(error, name)] * len(wanted)

        def decode(piece: Piece, blob: Blob) -> bytes | Corruption:
            try:
                return format.decode_blob(cipher, piece, blob, stored[blob.offset - start :][: blob.length].tobytes())
            except Corruption as error:
                return self._named(error, name)

        cipher = index.cipher(pack)
        return await asyncio.to_thread(lambda: [decode(piece, blob) for piece, blob in wanted])

    async def read_pieces(self, index: Index, pieces: Sequence[Piece]) -> list[bytes | Corruption]:
        """Return the verified content of each piece from any of its blobs, or the error that names its object."""
        results: dict[int, bytes | Corruption] = {}
        # The second copy is read only for the pieces whose first one is damaged. A piece of zeros has none.
        for copy in range(2):
            numbers = [
                number
                for number, piece in enumerate(pieces)
                if copy < len(piece.blobs) and not isinstance(results.get(number), bytes)
            ]
            wanted = [(pieces[number], pieces[number].blobs[copy]) for number in numbers]
            results.update(zip(numbers, await self.read_blobs(index, wanted), strict=True))
        return [results[number] if piece.blobs else bytes(piece.size) for number, piece in enumerate(pieces)]

    async def read_page(self, index: Index, page: Page) -> list[Piece]:
        """Return the pieces of a page. Raise Corruption, naming the object, if they cannot be read."""
        (data,) = await self.read_pieces(index, [page.listing])
        if isinstance(data, Corruption):
            raise data
        with self._naming(f"index/{index.header.id}"):
            return format.decode_pieces(index, page, data)

    async def verify_pack(self, index: Index, pack: bytes) -> bool:
        """Read a whole pack and return whether it is intact. If it is not, later backups do not use it."""
        name = _pack_path(index, pack)
        length = index.packs[pack]
        # The first reply may have been damaged on its way. One more byte is requested, to notice a longer object.
        for _ in range(2):
            try:
                data = (await self._get_pack(name, 0, length + 1)).tobytes()
                _verified.inc(len(data))
                await asyncio.to_thread(format.check_pack, index.cipher(pack), pack, length, data)
            except Corruption as error:
                damage = self._named(error, name)
            else:
                return True
        await self._mark_damaged(index, pack, damage)
        return False

    async def find_unusable(self, index: Index, objects: Mapping[str, int]) -> set[bytes]:
        """Return the packs (data objects) of a backup that are marked as damaged, or are missing or truncated.

        `objects` has the names and sizes that `list_objects` has returned.
        """
        unusable = set()
        suspects = []
        async for pack, length in cooperatively(index.packs.items()):
            name = pack_name(pack)
            if objects.get(name) != length:
                suspects.append(pack)
            if DAMAGED + name in objects:
                unusable.add(pack)
        # `probe_pack` waits until "not found" has lasted for some time. Start that period for all suspects now, so that
        # many missing packs take no longer than one.
        for pack in suspects:
            try:
                with suppress(Corruption):
                    await self._get(_pack_path(index, pack), 0, 1)
            except NotFound:
                self.missing.note_not_found(_pack_path(index, pack))
        # The listing may be wrong, so a suspect is unusable only if reading it confirms that.
        return unusable | {pack for pack in suspects if pack not in unusable and not await self.probe_pack(index, pack)}

    async def probe_pack(self, index: Index, pack: bytes) -> bool:
        """Return whether the store serves a pack with the right length. If it does not, later backups do not use it."""
        with suppress(Corruption):
            # Of two bytes from its last one on, a pack of the right length has exactly one.
            if len(await self._get_pack(_pack_path(index, pack), index.packs[pack] - 1, 2)) == 1:
                return True
        return await self.verify_pack(index, pack)

    async def _mark_damaged(self, index: Index, pack: bytes, error: Corruption) -> None:
        report_damage(error)
        # The credentials may allow only reading. A marker needs no authentication, since it only causes more uploads.
        with suppress(CurveError):
            await self._put(_path(format.series_of(index.header.id), DAMAGED + pack_name(pack)), b"")

    async def _get_pack(self, name: str, offset: int, length: int) -> memoryview:
        try:
            return memoryview(await self.missing.read(name, partial(self._get_view, name, offset, length)))
        except NotFound:
            raise Corruption("it is missing") from None

    # ---- Series

    async def next_series(self, after: str) -> str | None:
        """Return the next series ID after `after` that has a known backup or any object, or None."""
        await self._prepare()
        found = {series for series in self.known.by_series if series > after}
        # No object's name starts with "z", so this skips all objects of the series `after`.
        start = f"data-{after}/z" if after else ""
        while page := await self._limited(self._store.listing(start)):
            listed = {match[1] for name, _ in page if (match := _SERIES_DIRECTORY.match(name)) and match[1] > after}
            last_name, _ = page[-1]
            # "data." sorts after every name that starts with "data-". A faulty store may also repeat a page.
            may_continue = start < last_name < "data."
            if listed or not may_continue:
                found |= listed
                break
            start = last_name
        return min(found, default=None)

    async def list_objects(self, series: str) -> dict[str, int]:
        """Return the names and sizes of the objects of a series. Names that the format does not define are left out."""
        listed = await self._list(f"data-{series}")
        return {name: size async for name, size in cooperatively(listed.items()) if _OBJECT.fullmatch(name)}

    async def delete_objects(self, series: str, names: Iterable[str]) -> None:
        async for batch in batches(names, _DELETE_BATCH):
            await self._limited(self._store.delete([_path(series, name) for name in batch]))

    async def write_object(self, series: str, name: str, data: bytes) -> None:
        await self._put(_path(series, name), data)

    async def write_sealed(self, series: str, name: str, message: bytes) -> None:
        """Store a message among a volume's backup objects, compressed and sealed to be valid only at this name."""
        await self._write_sealed(_path(series, name), message)

    async def _write_sealed(self, path: str, message: bytes) -> None:
        sealer = self.sealer
        await self._put(path, await asyncio.to_thread(lambda: sealer.seal(format.compress(message), path.encode())))

    async def read_sealed(self, series: str, name: str, limit: int) -> bytes:
        """Read, verify and decompress a message of at most `limit` bytes from among a volume's backup objects.

        It must have been stored by `write_sealed`. Raises NotFound or one of UNREADABLE.
        """
        return await self._read_sealed(_path(series, name), limit)

    async def _read_sealed(self, path: str, limit: int) -> bytes:
        with self._naming(path):
            data = await self._get(path, 0, limit)
            sealer = self.sealer
            return await asyncio.to_thread(lambda: format.decompress(sealer.unseal(data, path.encode())[0], limit))

    # ---- The store

    async def check_listing(self) -> None:
        """Make one cheap request, to find out whether the store answers."""
        await self._prepare()
        await self._limited(self._store.listing("", directory="probe"))

    async def probe(self) -> CurveError | None:
        """Write, list and read an object, and return the error if the store answers but accepts no writes.

        Raises:
            Unavailable: The store does not answer, or does not list or return what it has accepted.
        """
        await self.check_listing()
        name = f"probe/{self._probe_name}"
        content = secrets.token_bytes(32)
        try:
            await self._put(name, content)
        except CurveError as error:
            await self.check_listing()
            return error
        try:
            if (await self._list("probe")).get(self._probe_name) != len(content):
                fault = "does not list an object that it has just stored"
            elif await self._get(name, 8, 16) != content[8:24]:
                fault = "does not return the requested range of an object"
            else:
                return None
        except NotFound, Corruption:
            fault = "does not return an object that it has just stored"
        finally:
            with suppress(CurveError):
                await self._limited(self._store.delete([name]))
        raise Unavailable(
            f"cannot keep backups in this store: it {fault}",
            where=self.where,
            todo="Use a store with consistent listings and range reads, and bypass any cache in front of it",
        )

    async def _list(self, directory: str) -> dict[str, int]:
        await self._prepare()
        return await list_directory(self._store, directory, self._timeout)

    async def _is_listed(self, name: str) -> bool:
        # A listing begins after the given name, so pass one that sorts shortly before this object's.
        page = await self._limited(self._store.listing(name[:-1], directory=name.partition("/")[0]))
        return any(listed == name for listed, _ in page)

    async def _get_expected(self, name: str, offset: int, length: int) -> bytes:
        """Read from an object that should exist. Raise NotFound only once that has persisted."""
        return await self.missing.read(name, partial(self._get, name, offset, length))

    async def _get(self, name: str, offset: int, length: int) -> bytes:
        return bytes(await self._get_view(name, offset, length))

    async def _get_view(self, name: str, offset: int, length: int) -> bytes | memoryview:
        await self._prepare()
        data = await self._limited(self._store.get(name, offset, length))
        self.missing.note_found(name)
        return data

    async def _put(self, name: str, data: bytes | memoryview) -> None:
        await self._prepare()
        await self._limited(self._store.put(name, data))
        self.missing.note_found(name)

    async def _prepare(self) -> None:
        # This happens only once, because a directory that disappears later is an outage and not an empty store.
        if not self._prepared:
            await self._limited(self._store.prepare())
            self._prepared = True

    async def _limited[T](self, request: Awaitable[T]) -> T:
        return await within(self._timeout, request, self.where)

    def _named(self, error: Corruption, name: str) -> Corruption:
        return Corruption(
            f"cannot use this backup object: {error.what}",
            where=f"{self.where}/{name}",
            todo=error.todo or DAMAGE_REMEDY,
        )

    @contextmanager
    def _naming(self, name: str) -> Iterator[None]:
        """Add the object's name to errors about the content of an index or a sealed message."""
        try:
            yield
        except UNREADABLE as error:
            todo = error.todo or "Recover the object from a copy of the store, or use another backup"
            raise type(error)(
                f"cannot use this backup object: {error.what}", where=f"{self.where}/{name}", todo=todo
            ) from error


def report_damage(error: Corruption) -> None:
    """Log a missing or damaged object, and count it for the alert."""
    _damaged.inc()
    log.error("found a missing or damaged backup object", error=str(error))


def _path(series: str, name: str) -> str:
    return f"data-{series}/{name}"


def _pack_path(index: Index, pack: bytes) -> str:
    return _path(format.series_of(index.header.id), pack_name(pack))


def _index_path(backup_id: str, role: Role) -> str:
    return f"index/{backup_id}" if role == "index" else _path(format.series_of(backup_id), checkpoint_name(backup_id))


def _adjacent_runs(blobs: Sequence[Blob]) -> Iterator[list[int]]:
    """Yield the positions of the blobs that one request can read, in the order of their offsets."""
    run: list[int] = []
    for position in sorted(range(len(blobs)), key=lambda each: (blobs[each].pack, blobs[each].offset)):
        blob = blobs[position]
        last = blobs[run[-1] if run else position]
        if blob.pack != last.pack or blob.offset > last.offset + last.length + _MAX_GAP_BYTES:
            yield run
            run = []
        run.append(position)
    if run:
        yield run


async def list_directory(store: DirectoryListingStore, directory: str, timeout: float) -> dict[str, int]:
    """Return the sizes of the objects in a directory, by their names within it. `timeout` is for each page."""
    found: dict[str, int] = {}
    after = ""
    prefix = f"{directory}/"
    while page := await within(timeout, store.listing(after, directory=directory), store.where):
        if (last := max(name for name, _ in page)) <= after:
            raise Unavailable(
                "the store repeats a page of a listing", where=store.where, todo="Check the store and any proxy"
            )
        found.update((name.removeprefix(prefix), size) for name, size in page if name.startswith(prefix))
        after = last
    return found


async def within[T](seconds: float, request: Awaitable[T], where: str) -> T:
    """Return the result of a request to the store at `where`, or raise Unavailable after `seconds`."""
    try:
        async with asyncio.timeout(seconds):
            return await request
    except TimeoutError:
        raise Unavailable(
            f"the backup target did not respond within {seconds:g} s",
            where=where,
            todo="Check the store and the connection to it",
        ) from None
    finally:
        # A pass over all backups takes hours. It does not hang for as long as its requests end.
        note_progress()
