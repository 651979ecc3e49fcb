"""The clients of all object stores of a file system. They find the store of an object, and choose one for new data.

A *slice* is the record of one written range of a file. It has the ID of the store to which its objects were written,
where 0 is the store with which the file system was created. A store is *open* until a *drain* begins to move all its
objects to another one, its `target`. Afterwards `StoreTable.resolve` leads from the old ID to the new store. Each store
has a *marker* object that names the file system, so that a wrong or empty store is not mistaken for lost data.

The *store table* is the versioned list of a file system's stores. The *cold store*, if there is one, receives only
files that have not changed for a long time. The other open stores are *writable*, and receive new data.
"""

import asyncio
import math
from collections import defaultdict
from collections.abc import Awaitable, Callable
from typing import Final

from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.errors import CurveError, FailedPrecondition, NoSpace, NotFound, Unavailable
from curve_storage.fs.client.cipher import SLICE, FileCipher, MessageCipher
from curve_storage.fs.protocol.model import Slice
from curve_storage.fs.protocol.store_table import StorePhase, StoreTable
from curve_storage.fuse.statistics import SessionStatistics
from curve_storage.objectstore.api import MARKER_NAME, ObjectStore, StoreSpace
from curve_storage.objectstore.direct_reader import DirectReader
from curve_storage.objectstore.direct_writer import DirectWriter
from curve_storage.objectstore.location import server_of
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.untrusted import shell_word

_FULL_SECONDS: Final = 5.0
"""Seconds for which other stores are preferred to one that was full."""
_UNAVAILABLE_SECONDS: Final = 30.0
"""Seconds for which other stores are preferred to one that was unavailable."""
_PROBE_TIMEOUT: Final = 3.0
"""Seconds within which a store that has failed must answer a probe. An upload to it could wait much longer."""


class _TryAnotherStoreError(Exception):
    """Ends an attempt of `StoreSet.upload`. It is not a CurveError, so no retry loop within the attempt sees it."""

    def __init__(self, reason: Unavailable) -> None:
        super().__init__(str(reason))
        self.reason = reason


def marker_content(filesystem: pb.Filesystem, location: str = "") -> bytes:
    """Return the content of the marker object, which identifies a store. `location` is that of its `StoreEntry`.

    Each store has its own content, so that one store cannot be added twice under different addresses.
    """
    subject = f"The store {location}" if location else "The objects"
    return f"{subject} of the Curve file system {filesystem.name} ({filesystem.id})\n".encode()


async def _allow_deletion() -> None:
    pass


class StoreSet:
    """The object stores of one file system.

    Args:
        connect: Returns a client for a `StoreEntry.location`. Raises Unavailable if its options are unknown.
        connect_directly: Returns a reader that bypasses a store's object server, or None for other kinds of store.
        get_cipher: Returns the cipher, or None in a plain file system. Raises FailedPrecondition if its key is missing.
        connect_writer: Like `connect_directly`, for writes.

    Attributes:
        table: The newest store table that this process knows.
        direct_readers: The results of `connect_directly` so far, by store ID.
        direct_writers: Those of `connect_writer`.
        is_in_cluster: Whether all stores from which objects are read are object servers.
        statistics: The successful reads and writes of each store, and the number of failed ones.
        before_deletion: Must be called before objects are deleted, which it can prevent by raising an exception.
    """

    def __init__(
        self,
        filesystem: pb.Filesystem,
        connect: Callable[[str], ObjectStore],
        connect_directly: Callable[[ObjectStore], DirectReader | None] = lambda _: None,
        get_cipher: Callable[[], FileCipher | None] = lambda: None,
        connect_writer: Callable[[ObjectStore], DirectWriter | None] = lambda _: None,
    ) -> None:
        self.filesystem = filesystem
        self._use_table(StoreTable.decode(filesystem.store_table))
        self.connect = connect
        self.get_cipher = get_cipher
        self.statistics: defaultdict[int, SessionStatistics] = defaultdict(SessionStatistics)
        self.direct_readers: dict[int, DirectReader | None] = {}
        self.direct_writers: dict[int, DirectWriter | None] = {}
        self.before_deletion: Callable[[], Awaitable[None]] = _allow_deletion
        self._connect_directly = connect_directly
        self._connect_writer = connect_writer
        self._clients: dict[int, ObjectStore] = {}
        # Store 0 is verified when a mount is created. A restarted data process must not depend on its marker.
        self._verified = {0}
        self._avoided_until: dict[int, float] = {}
        """For each store whose last upload failed, the event loop's time until which it is tried last."""
        self._upload_versions: list[int] = []
        """The version of the store table with which each running upload began."""
        self._turn = 0

    def update(self, table: StoreTable | None) -> None:
        """Adopt this list of the file system's object stores if its version is newer than the current one."""
        if table is not None and table.version > self.table.version:
            self._use_table(table)

    def _use_table(self, table: StoreTable) -> None:
        self.table = table
        locations = table.locations(self.filesystem.store)
        self.is_in_cluster = all(server_of(locations[each]) for each in table.active)

    @property
    def acknowledged_version(self) -> int:
        """The oldest version of the list of stores that an upload of this process may still be using.

        The process reports it whenever it renews its session on the metaservers. A drain waits for it to advance,
        because an upload that began with an older version may still add objects to the store that is being drained.
        """
        return min(self._upload_versions, default=self.table.version)

    def new_slice_cipher(self) -> MessageCipher | None:
        """Return the cipher for one new slice, or None in a plain file system. Raises as `get_cipher`."""
        cipher = self.get_cipher()
        return None if cipher is None else cipher.new_message(SLICE)

    def cipher_of(self, file_slice: Slice) -> MessageCipher | None:
        """Return the cipher of a slice that has data, or None in a plain file system. Raises as `get_cipher`."""
        if (cipher := self.get_cipher()) is not None:
            return cipher.existing_message(file_slice.salt, SLICE)
        if file_slice.salt:
            raise FailedPrecondition(
                "cannot read a file: it is encrypted, but the MDS has no key for the file system",
                where=self.filesystem.name,
                todo="If the metadata was restored without lost disks, restore a newer backup of it that has the key",
            )
        return None

    def location(self, store_id: int) -> str:
        return self.table.locations(self.filesystem.store)[store_id]

    def marker(self, store_id: int) -> bytes:
        """Return the content that a store's marker object must have."""
        return marker_content(self.filesystem, self.table.entries[store_id].location)

    def client(self, store_id: int) -> ObjectStore:
        """Return the client of exactly this store, even if it has been drained. Raises Unavailable if it is unknown."""
        if store_id not in self._clients:
            if store_id >= len(self.table.entries):
                raise Unavailable(
                    f"this process has not learned of store {store_id} yet",
                    where=self.filesystem.name,
                    todo="Retry in a few seconds",
                )
            self._clients[store_id] = self.connect(self.table.entries[store_id].location)
        return self._clients[store_id]

    def direct_reader(self, store_id: int) -> DirectReader | None:
        """Return the reader that bypasses exactly this store's object server, or None if there is none."""
        if store_id not in self.direct_readers:
            try:
                self.direct_readers[store_id] = self._connect_directly(self.client(store_id))
            except Unavailable:
                return None
        return self.direct_readers[store_id]

    async def check(self, store_id: int) -> None:
        """Verify by its marker object that this process sees the right store.

        Raises:
            FailedPrecondition: The marker is missing or belongs to another store.
            Unavailable: The store does not respond.
        """
        store = self.client(store_id)
        expected = self.marker(store_id)
        name = self.filesystem.name
        failure = f"the object store does not contain file system {name}: the marker object `{MARKER_NAME}`"
        todo = "Every machine with a mount must see the same store"
        try:
            found = await store.get(MARKER_NAME, 0, len(expected))
        except NotFound:
            raise FailedPrecondition(
                f"{failure} is missing",
                where=store.where,
                todo=f"{todo}. If only the marker was deleted, for example by a lifecycle rule, run "
                f"`curve fs repair-marker {shell_word(name)}`",
            ) from None
        if found != expected:
            raise FailedPrecondition(f"{failure} has other content", where=store.where, todo=todo)
        self._verified.add(store_id)

    async def check_all(self, store_ids: list[int] | None = None) -> None:
        """Verify these stores, or by default every store from which objects are read. Raises as `check`."""
        for store_id in self.table.active if store_ids is None else store_ids:
            await self.check(store_id)

    async def _verified_client(self, store_id: int) -> ObjectStore:
        """Return a store's client. A wrong store counts as unavailable, so that its objects do not seem to be lost."""
        if store_id not in self._verified:
            try:
                await self.check(store_id)
            except FailedPrecondition as error:
                raise Unavailable(error.what, where=error.where, todo=error.todo) from error
        return self.client(store_id)

    async def get(self, store_id: int, name: str, offset: int, length: int) -> bytes | memoryview:
        """Read a range of an object that was written to `store_id`. Raises as `ObjectStore.get`."""
        now = asyncio.get_running_loop().time
        while True:
            current = self.table.resolve(store_id)
            started = now()
            try:
                data = await (await self._verified_client(current)).get(name, offset, length)
                self.statistics[current].reads.record(now() - started, len(data))
                return data
            except CurveError:
                self.statistics[current].errors += 1
                # A drain may have finished while the request was under way.
                if self.table.resolve(store_id) == current:
                    raise

    async def delete(self, store_id: int, names: list[str]) -> None:
        """Delete objects that were written to `store_id`, and any copies that a running drain has made."""
        current = self.table.resolve(store_id)
        client = await self._verified_client(current)
        await self.before_deletion()
        await client.delete(names)
        if (entry := self.table.entries[current]).phase is not StorePhase.OPEN:
            await self.delete(entry.target, names)

    async def upload[T](self, attempt: Callable[[int], Awaitable[T]], *, cold: bool = False) -> T:
        """Choose a store for new objects, and return the result of `attempt`, which gets its ID and calls `put`.

        Stores are used in rotation. If one is full or unavailable, `attempt` is retried on the next. With `cold`, only
        the cold store is used. The caller must have a session on the metaservers, through which a drain learns that it
        must wait for this upload (see `acknowledged_version`).

        Raises:
            NoSpace: All stores are full.
            Unavailable: No store has accepted the objects, but some may have room.
        """
        table = self.table
        now = asyncio.get_running_loop().time
        if not cold:
            candidates = self._order_writable(now())
        elif (cold_store := table.cold) is not None:
            candidates = [cold_store]
        else:
            raise Unavailable(
                "cannot upload to the cold store: the file system no longer has one", where=self.filesystem.name
            )
        errors: list[CurveError] = []
        self._upload_versions.append(table.version)
        try:
            for store_id in candidates:
                try:
                    # Test a store that has failed before, so that a long wait for it does not keep the upload from the
                    # next one. The last candidate has no alternative.
                    if store_id in self._avoided_until and store_id != candidates[-1]:
                        await self._probe(store_id)
                    result = await attempt(store_id)
                except NoSpace as error:
                    self._avoided_until[store_id] = now() + _FULL_SECONDS
                    errors.append(error)
                except _TryAnotherStoreError as error:
                    self._avoided_until[store_id] = now() + _UNAVAILABLE_SECONDS
                    # The first error is raised. An outage goes before NoSpace, because that store may have room.
                    errors.insert(0, error.reason)
                else:
                    self._avoided_until.pop(store_id, None)
                    return result
        finally:
            self._upload_versions.remove(table.version)
        raise errors[0]

    def _order_writable(self, now: float) -> list[int]:
        """Return the writable stores, beginning with the one whose turn it is and ending with those to avoid."""
        writable = self.table.writable
        avoided = [each for each in writable if self._avoided_until.get(each, -math.inf) > now]
        preferred = [each for each in writable if each not in avoided]
        self._turn += 1
        first = self._turn % max(1, len(preferred))
        return preferred[first:] + preferred[:first] + avoided

    async def _probe(self, store_id: int) -> None:
        try:
            await asyncio.wait_for(self.check(store_id), _PROBE_TIMEOUT)
        except (CurveError, TimeoutError) as error:
            reason = str(error) or f"store {store_id} did not answer within {_PROBE_TIMEOUT:g} s"
            raise _TryAnotherStoreError(Unavailable(reason)) from error

    async def put(self, store_id: int, name: str, data: bytes | memoryview) -> None:
        """Write one object to the given store. Call it from the `attempt` callback of `upload`.

        Raises as `ObjectStore.put`.
        """
        now = asyncio.get_running_loop().time
        started = now()
        size = len(data)
        try:
            store = await self._verified_client(store_id)
            if store_id not in self.direct_writers:
                self.direct_writers[store_id] = self._connect_writer(store)
            writer = self.direct_writers[store_id]
            if writer is None or not await writer.put(name, data):
                await store.put(name, data)
            self.statistics[store_id].writes.record(now() - started, size)
        except CurveError as error:
            self.statistics[store_id].errors += 1
            # With a single writable store, raise Unavailable itself, so that the attempt can retry this one object.
            # Otherwise end the attempt, so that `upload` starts again with its next candidate, if it has one.
            if not isinstance(error, Unavailable) or self.table.writable == [store_id]:
                raise
            raise _TryAnotherStoreError(error) from error

    async def space_of(self, store_id: int) -> StoreSpace | None:
        """Return the space of one store, or None if it has no known capacity. Raises as `check`."""
        # The marker check shows that the size is that of the right store. It is skipped for S3, which reports no size
        # and bills for each request, so that an idle file system causes none.
        if (space := await self.client(store_id).space()) is not None:
            await self.check(store_id)
        return space

    async def space(self) -> StoreSpace | None:
        """Return the total space of the writable stores, or None if one has no known capacity.

        Raises CurveError if one is unavailable. Leaving it out would look like a shortage, and purge the trash.
        """
        spaces = await gather_or_cancel(map(self.space_of, self.table.writable))
        known = [each for each in spaces if each is not None]
        if len(known) != len(spaces):
            return None
        return StoreSpace(
            total=sum(each.total for each in known),
            free=sum(each.free for each in known),
            limit=sum(each.limit for each in known),
        )
