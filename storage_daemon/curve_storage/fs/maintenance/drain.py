"""Move all objects of a draining store to its target, under the same names.

The maintenance worker drains an object store of a file system so that the store can be removed. The *store table* lists
the stores, each with its phase. A *session* is a mount or a maintenance process, and it *acknowledges* a version of the
table by reporting that it uses no older one. Each store has a *marker* object, which identifies the file system that
owns it.

1. Wait until every session has acknowledged the drain. From then on, no object is added that could become part of a
   file. Changes that mounts have not sent to the metaserver yet already have their objects in the store.
2. Copy objects until a comparison of both listings finds nothing to copy. Then change the phase from DRAINING to MOVED,
   after which reads of the store's ID go to the target.
3. Wait until every session has acknowledged MOVED. Then delete the originals, and change the phase to REMOVED.

The metadata of files is neither read nor changed. The only state is the store table, and a change of it is refused if
another has come first, so a crash, a second worker or a cancelled drain does no harm.

In a *rescue*, an administrator declares disks lost, and their copysets continue from the remaining replicas. If the
target is on a Curve volume, a rescue can lose copies, or the data of a copy that is still listed, which step 2 would
not notice. After a rescue, the caller must therefore run `Drain.repair_copies` before the next step. Step 3 runs it
again, because the administrator can repair either store in between.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import suppress
from typing import Final

from curve_storage.aio.repeat import note_progress
from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.client.token_bucket import TokenBucket
from curve_storage.errors import Aborted, Corruption, FailedPrecondition, NotFound, Unavailable
from curve_storage.fs.admin.stores import StoreAdmin
from curve_storage.fs.protocol.store_table import StorePhase, StoreTable
from curve_storage.objectstore.api import MARKER_NAME, OBJECT_NAME, ObjectStore, list_pages

_MAX_CONCURRENT_COPIES: Final = 4


class Drain:
    """Performs the next step in draining an object store: copying its objects, or deleting the originals.

    Args:
        table: The table in which the store is draining or moved. The MDS must have received it.
        bandwidth: Limits the bytes that are copied per second.
        on_copied: Receives the size of each copied object.
    """

    def __init__(
        self,
        admin: StoreAdmin,
        table: StoreTable,
        store_id: int,
        bandwidth: TokenBucket,
        on_copied: Callable[[int], None] = lambda _: None,
    ) -> None:
        self._admin = admin
        self._stores = admin.stores
        self._table = table
        self._source = store_id
        self._target = table.resolve(table.entries[store_id].target)
        self._bandwidth = bandwidth
        self._on_copied = on_copied

    async def advance(self) -> bool:
        """Copy a draining store's objects to the target or, once that is done, delete the originals.

        It then records the store's new phase. Returns False, and does neither, if a mount or another session has yet to
        acknowledge the current phase. Raises Aborted if the list of stores changes meanwhile, or another CurveError.
        """
        if await self._admin.find_lagging_sessions(self._table):
            return False
        if self._table.entries[self._source].phase is StorePhase.DRAINING:
            await self._check_stores()
            while await self._copy_missing():
                pass
            # A store that was replaced by an empty one would also leave nothing to copy.
            await self._check_stores()
            await self._admin.commit(self._table.with_phase(self._source, StorePhase.MOVED))
        else:
            await self._delete_originals()
            await self._admin.commit(self._table.with_phase(self._source, StorePhase.REMOVED))
        return True

    async def repair_copies(self) -> None:
        """Read every copy, and replace those that are missing or corrupt with their originals. Raises as `advance`."""
        source = self._stores.client(self._source)
        if self._table.entries[self._source].phase is StorePhase.MOVED and not await self._has_source_marker():
            # An interrupted step 3 may have deleted the marker, without which an object server reports an outage. Put
            # it back, so that a source that has been emptied can be told from one that is down.
            await source.prepare()
            await source.put(MARKER_NAME, self._stores.marker(self._source))
        await self._check_stores()
        async for page in list_pages(source):
            remaining = iter([(name, size) for name, size in page if OBJECT_NAME.fullmatch(name)])
            await gather_or_cancel(self._repair(remaining) for _ in range(_MAX_CONCURRENT_COPIES))

    async def _repair(self, objects: Iterator[tuple[str, int]]) -> None:
        target = self._stores.client(self._target)
        for name, size in objects:
            await self._wait_for_turn(size)
            # An object server verifies the checksum of an object that is read completely.
            with suppress(NotFound, Corruption):
                if len(await target.get(name, 0, size)) == size:
                    continue
            # A corrupt original repairs nothing, and must not hold up a drain that can no longer be cancelled.
            with suppress(Corruption):
                await self._copy(iter([(name, size)]))

    async def _check_stores(self) -> None:
        await self._stores.check(self._source)
        await self._stores.check(self._target)

    async def _copy_missing(self) -> int:
        """Copy the objects that the target lacks or has only in part, and return their number."""
        count = 0
        async for page in _find_missing(self._stores.client(self._source), self._stores.client(self._target)):
            count += len(page)
            # The tasks share one iterator, so each object is copied by whichever is free.
            remaining = iter(page)
            await gather_or_cancel(self._copy(remaining) for _ in range(_MAX_CONCURRENT_COPIES))
        return count

    async def _copy(self, objects: Iterator[tuple[str, int]]) -> None:
        source = self._stores.client(self._source)
        target = self._stores.client(self._target)
        for name, size in objects:
            await self._wait_for_turn(size)
            try:
                data = await source.get(name, 0, size)
            except NotFound:
                continue  # It has been deleted as garbage. The next comparison confirms that.
            if len(data) != size:
                raise Corruption(
                    f"cannot drain store {self._source}: an object is shorter than its listed size",
                    where=f"{source.where}/{name}",
                    todo="Replace the files that `curve fs fsck --data` lists",
                )
            await target.put(name, data)
            self._on_copied(size)

    async def _wait_for_turn(self, size: int) -> None:
        """Wait until `size` bytes may be transferred. Raises Aborted if the list of stores has changed."""
        note_progress()
        await asyncio.sleep(self._bandwidth.take(size, self._admin.metadata.clock.monotonic()))
        if self._stores.table.version != self._table.version:
            raise Aborted("the stores were changed during a drain", where=self._stores.client(self._source).where)

    async def _delete_originals(self) -> None:
        await self._stores.check(self._target)
        # The marker may be missing. The call is made only for its error, which prevents emptying another store.
        await self._has_source_marker()
        # `history` is 0 until disks are lost. After that, check the copies again, because the administrator may have
        # rebuilt the source, which can bring objects back, or repaired the marker of a target that is empty.
        if self._stores.filesystem.history:
            # `before_deletion` raises until the administrator has accepted the rescue. Asking now, and not only below,
            # saves reading all copies in vain.
            await self._stores.before_deletion()
            await self.repair_copies()
        await self._stores.before_deletion()
        await self._stores.client(self._source).clear()

    async def _has_source_marker(self) -> bool:
        """Return whether the source's marker can be read. Raises FailedPrecondition if it is that of another store."""
        source = self._stores.client(self._source)
        marker = self._stores.marker(self._source)
        # An interrupted attempt may have deleted the marker, which an object server reports as an outage.
        with suppress(NotFound, Unavailable):
            if await source.get(MARKER_NAME, 0, len(marker)) != marker:
                raise FailedPrecondition(
                    f"cannot empty the drained store {self._source}: its address now leads to another store",
                    where=source.where,
                    todo="Make the address lead to the original store or to an empty one",
                )
            return True
        return False


async def _find_missing(source: ObjectStore, target: ObjectStore) -> AsyncIterator[list[tuple[str, int]]]:
    """Yield pages of the objects of `source` that `target` does not list with the same size."""
    # Both listings are sorted by name. For each page of the source, read the target's up to the same name.
    after = ""
    async for page in list_pages(source):
        note_progress()
        missing = {(name, size) for name, size in page if OBJECT_NAME.fullmatch(name)}
        last, _ = page[-1]
        while after < last and (present := await target.listing(after)):
            note_progress()
            missing.difference_update(present)
            after, _ = present[-1]
        after = last
        yield sorted(missing)
