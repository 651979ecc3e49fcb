"""Read and write the objects of replications in the backup store. Each site writes only its own.

A replication sends *recovery points*, which are snapshots of all its volumes at one instant, to the other site, its
*peer*. For each replication, a site has these objects:

    state-NAME/CLUSTER    Its *state*, which lists its points. It may *offer* one whose changed blocks it has uploaded.
    data-NAME-CLUSTER/    Those changed blocks, in objects whose names start with the ID of the offer.

The store cannot fence a *deposed* instance of this service, which has lost its leadership, so its writes may still
arrive. The *sealer* encrypts and authenticates objects. Its key is used only once the MDS has *accepted* it as the
active one, because any other may have leaked or may be discarded. Until the peer has that key too, objects are
encrypted with an earlier one. Each state therefore lists the fingerprints of its site's keys.

`within` limits the time of a request to the store. UNREADABLE are the errors for an object that is corrupt, is too new
or needs another key.
"""

import asyncio
import re
from collections.abc import Iterable
from contextlib import AbstractAsyncContextManager, suppress
from typing import Final

from msgspec.structs import replace

from curve_storage.aio.pacing import batches
from curve_storage.client.token_bucket import TokenBucket
from curve_storage.crypto.encryption import Sealer
from curve_storage.errors import AlreadyExists, Corruption, NotFound, Unavailable
from curve_storage.objectstore.api import DirectoryListingStore
from curve_storage.snapshotclone.replication import format, metrics
from curve_storage.snapshotclone.replication.format import Changes, Offer, State
from curve_storage.snapshotclone.steps.context import TermContext, no_store_error
from curve_storage.snapshotclone.steps.slots import TransferSlots, TransferState
from curve_storage.snapshotclone.store.repository import UNREADABLE, list_directory, within
from curve_storage.units import KiB

PREFIX: Final = "replications"
"""The directory below the configured location that holds all objects."""
_STATE_TIMEOUT_SECONDS: Final = 10.0
"""Short, because a failover waits this long for a store that does not answer."""
_USUAL_STATE_BYTES: Final = 128 * KiB
_DELETE_BATCH: Final = 500
_CLUSTER_ID: Final = re.compile(r"[0-9A-Za-z-]{1,64}")
_CHANGES: Final = re.compile(r"[0-9a-f]{16}(-[0-9a-f]{16}){2}")
"""The name of an object with changed blocks (`format.changes_name`). Other files in its directory are never deleted."""


class SharedStore:
    """The access to the backup target that all replications share, with their limits on rate and memory.

    Backups have separate limits, so they do not delay replications.
    """

    def __init__(self, context: TermContext, store: DirectoryListingStore | None) -> None:
        self._context = context
        self._store = store
        self._is_prepared = False
        # The previous instance may have abandoned a write just now. See `wait_for_late_writes`.
        self._abandoned_at = context.clock.monotonic()
        self._accepted: Sealer | None = None
        """The sealer whose key the MDS has last accepted. It is kept so that not every write has to ask the MDS."""
        # A transfer holds a slot while it has an object in memory.
        self._slots = TransferSlots(2 * context.config.parallel_chunks)
        self._rate_limit = TokenBucket(context.config.bytes_per_second, context.clock.monotonic())
        self.timeout = context.config.store.timeout if context.config.store else _STATE_TIMEOUT_SECONDS

    def hold_slot(self, state: TransferState) -> AbstractAsyncContextManager[None]:
        """Wait until the limits on memory and rate allow the transfer of one object."""
        # Taking 0 bytes returns the delay that earlier transfers have incurred. This one pays with `charge`.
        return self._slots.hold(state, lambda: self._rate_limit.take(0, self._context.clock.monotonic()))

    def charge(self, size: int) -> None:
        """Count `size` bytes towards the rate limit, which delays later transfers."""
        self._rate_limit.take(size, self._context.clock.monotonic())

    async def open(self) -> DirectoryListingStore:
        if self._store is None:
            raise no_store_error()
        if not self._is_prepared:
            await within(_STATE_TIMEOUT_SECONDS, self._store.prepare(), self._store.where)
            self._is_prepared = True
        return self._store

    async def read[T](self, path: str, kind: type[T], timeout: float) -> tuple[T, int]:
        """Return an object and its stored size. Raise NotFound, Unavailable or one of UNREADABLE."""
        store = await self.open()
        # The S3 client makes a request for a large range wait behind other downloads. A state is therefore requested
        # with a small length first, and again only if it fills that length.
        lengths = (_USUAL_STATE_BYTES, format.MAX_OBJECT_BYTES) if kind is State else (format.MAX_OBJECT_BYTES,)
        for length in lengths:
            metrics.store_requests.labels("get").inc()
            stored = bytes(await within(timeout, store.get(path, 0, length), store.where))
            if len(stored) < length:
                break
        try:
            value = await asyncio.to_thread(format.unseal, stored, path, self._context.repository.sealer, kind)
            if isinstance(value, State):
                value.check(int(self._context.clock.wall() * 1000))
        except UNREADABLE as error:
            raise type(error)(
                f"cannot use this object of the other site: {error.what}",
                where=f"{store.where}/{path}",
                todo=error.todo or "Check who can write to the store. The other site writes it again if it is running",
            ) from error
        return value, len(stored)

    async def write(self, replication: str, path: str, value: State | Changes, timeout: float) -> int:
        """Store an object of a replication, encrypted with a key that its other site has, and return its size."""
        store = await self.open()
        sealer = await self._get_accepted_sealer()
        sealer = sealer.with_active_key(await self._context.site_keys.choose_key(sealer.keyring, replication))
        if isinstance(value, State):
            keys = tuple(self._context.repository.sealer.keyring.fingerprints.values())[: format.MAX_MASTER_KEYS]
            value = replace(value, keys=keys, key_in_use=sealer.keyring.fingerprints[sealer.active_key])
        stored = await asyncio.to_thread(format.seal, value, path, sealer)
        metrics.store_requests.labels("put").inc()
        try:
            await within(timeout, store.put(path, stored), store.where)
        except BaseException:
            self._abandoned_at = self._context.clock.monotonic()
            raise
        return len(stored)

    async def _get_accepted_sealer(self) -> Sealer:
        current = self._context.repository.sealer
        if self._accepted is None or self._accepted != current:
            try:
                self._accepted = await self._context.get_accepted_sealer()
            except Unavailable:
                # This service may see a rotation a minute before the MDS does, which must not stop the replications.
                if self._accepted is None or not self._accepted.keyring.keys.items() <= current.keyring.keys.items():
                    raise
        return self._accepted

    async def wait_for_late_writes(self) -> None:
        """Give a write that was abandoned, by this instance or by the previous one, time to reach the store."""
        await asyncio.sleep(max(0.0, self._abandoned_at + _STATE_TIMEOUT_SECONDS - self._context.clock.monotonic()))

    async def delete(self, paths: Iterable[str]) -> None:
        store = await self.open()
        async for batch in batches(paths, _DELETE_BATCH):
            # A deposed instance stops here, because its successor may need the objects.
            await self._context.table.confirm_leadership()
            metrics.store_requests.labels("delete").inc()
            await within(self.timeout, store.delete(list(batch)), store.where)

    async def list_sizes(self, directory: str, timeout: float) -> dict[str, int]:
        """Return the sizes of the objects in a directory, by name."""
        metrics.store_requests.labels("list").inc()
        return await list_directory(await self.open(), directory, timeout)


class Bucket:
    """The objects of one replication. `peer` is the cluster ID of the other site, or empty while it is unknown."""

    def __init__(self, store: SharedStore, name: str, cluster_id: str) -> None:
        self.store = store
        self.peer = ""
        self.name = name
        self._own = cluster_id
        self._states = f"state-{name}"
        # The cached sizes of this site's uploaded objects, by name, or None if the store must be listed.
        self._stored: dict[str, int] | None = None

    def _data(self, cluster_id: str) -> str:
        return f"data-{self.name}-{cluster_id}"

    async def read_peer(self) -> State | None:
        """Return the other site's state, or None if there is no other site.

        Raises:
            AlreadyExists: Two other sites use the replication's name.
        """
        if self.peer:
            with suppress(NotFound):
                if (state := await self._read_state(self.peer)).peer in ("", self._own):
                    return state
        # The other site is not known yet, has removed its state, or replicates with a third one. Search for it.
        store = await self.store.open()
        listed = await self.store.list_sizes(self._states, _STATE_TIMEOUT_SECONDS)
        others = [each for each in sorted(listed) if each != self._own and _CLUSTER_ID.fullmatch(each)]
        for other in others:
            state = await self._read_state(other)
            names_this_site = state.peer == self._own
            # Nobody names a new site yet, so the only other site is accepted whichever peer it names. If it names a
            # third cluster, that one has no state in the store, or it would be among `others`.
            is_only_candidate = len(others) == 1
            if names_this_site or is_only_candidate:
                self.peer = other
                return state
        self.peer = ""
        if others:
            raise AlreadyExists(
                f"a replication has two sites, and the clusters {' and '.join(others[:2])} use this name already",
                where=store.where,
                todo="Choose another name, or delete the replication at one of them. If that cluster will not return, "
                f"delete {self._states}/CLUSTER and {self._data('CLUSTER')}/ in the store",
            )
        return None

    async def read_own_offer(self) -> Offer | None:
        """Return the offer in this site's own state, or None if it has none or that state is missing or damaged."""
        try:
            return (await self._read_state(self._own)).offer
        except (NotFound, *UNREADABLE):
            return None

    async def _read_state(self, cluster_id: str) -> State:
        path = f"{self._states}/{cluster_id}"
        # A directory store overwrites a file in place, so a read can see half of a write.
        with suppress(Corruption):
            return (await self.store.read(path, State, _STATE_TIMEOUT_SECONDS))[0]
        await asyncio.sleep(0.1)
        return (await self.store.read(path, State, _STATE_TIMEOUT_SECONDS))[0]

    async def publish(self, state: State) -> None:
        await self.store.write(self.name, f"{self._states}/{self._own}", state, _STATE_TIMEOUT_SECONDS)

    async def read_changes(self, name: str) -> Changes:
        changes, size = await self.store.read(f"{self._data(self.peer)}/{name}", Changes, self.store.timeout)
        metrics.transferred.labels("received").inc(size)
        return changes

    async def write_changes(self, name: str, changes: Changes) -> int:
        """Upload one object with changed blocks of a volume for the other site, and return its stored size."""
        self.forget_listing()
        size = await self.store.write(self.name, f"{self._data(self._own)}/{name}", changes, self.store.timeout)
        metrics.transferred.labels("sent").inc(size)
        return size

    def forget_listing(self) -> None:
        """Drop the cached list of this site's uploaded objects, so that the next `keep_only` lists the store again."""
        self._stored = None

    async def keep_only(self, offer: str | None) -> dict[str, int]:
        """Delete the changed blocks that this site has uploaded, except for those of one offered recovery point.

        Returns the sizes of the remaining objects by name.
        """
        directory = self._data(self._own)
        stored = self._stored
        self._stored = None
        if stored is None:
            stored = await self.store.list_sizes(directory, self.store.timeout)
        kept = {name: size for name, size in stored.items() if offer and name.startswith(offer)}
        await self.store.delete(
            f"{directory}/{name}" for name in stored if name not in kept and _CHANGES.fullmatch(name)
        )
        # The cache becomes valid again only now, so that a failed deletion causes a new listing.
        self._stored = kept
        return kept

    async def delete_received(self, offer: str) -> None:
        """Delete from the store the changed blocks that the other site has uploaded for one offered recovery point.

        Normally the sender deletes them once this site's state acknowledges the point. This is for a store that is so
        full that the state cannot be written.
        """
        directory = self._data(self.peer)
        stored = await self.store.list_sizes(directory, self.store.timeout)
        await self.store.delete(
            f"{directory}/{name}" for name in stored if name.startswith(offer) and _CHANGES.fullmatch(name)
        )

    async def clear(self) -> None:
        """Delete all objects of this site."""
        # A write that arrived after the deletion would bring back the state of a replication that is gone.
        await self.store.wait_for_late_writes()
        await self.store.delete([f"{self._states}/{self._own}"])
        self.forget_listing()
        await self.keep_only(None)
