"""The list of a file system's object stores, and the rules for changing it. This module performs no I/O.

A slice records the ID of the store to which it was written, and keeps it. Draining a store copies its objects under the
same names to another one, and then redirects the ID. Snapshots, dumps and unsent journals therefore remain valid.

Partition 0 has the authoritative table. The other partitions and the MDS have copies, and the higher version
always wins, so restoring etcd from a backup cannot undo a change or cause an ID to be reused.

A *slice* is the record of one written range of a file. A *session* is a mount or a maintenance process. The *cold*
store is an optional, cheaper one for files that have not changed for a long time.
"""

from enum import StrEnum
from typing import Final

import msgspec
from msgspec.structs import replace

from curve_storage.errors import FailedPrecondition, InvalidArgument, NotFound, ResourceExhausted

MAX_STORES: Final = 32
"""The most stores that a file system can have, apart from removed ones."""


class StorePhase(StrEnum):
    """The phases of a store, in the order in which it goes through them."""

    OPEN = "open"
    DRAINING = "draining"
    """It gets no new objects, and the existing ones are being copied to its target."""
    MOVED = "moved"
    """Its target has all objects. The originals stay until every session knows that."""
    REMOVED = "removed"


class StoreEntry(msgspec.Struct, frozen=True, omit_defaults=True):
    """One store of a file system.

    Attributes:
        location: See `objectstore.location`. It is empty for store 0, whose location is in the MDS's record.
        target: Unless the store is open, the ID of the store that receives its objects.
        cold_after: If not 0, this is the cold store. It receives only files that are unchanged for this many seconds.
    """

    location: str = ""
    phase: StorePhase = StorePhase.OPEN
    target: int = 0
    cold_after: int = 0

    @property
    def is_active(self) -> bool:
        """Whether objects are read from it."""
        return self.phase in (StorePhase.OPEN, StorePhase.DRAINING)


class StoreTable(msgspec.Struct, frozen=True, omit_defaults=True):
    """All stores that a file system has ever had. A store's ID is its position. Each change increments `version`."""

    version: int = 0
    entries: tuple[StoreEntry, ...] = (StoreEntry(),)

    @classmethod
    def decode(cls, data: bytes | None) -> StoreTable:
        """Decode a table. No data stands for a file system that has only its first store."""
        return msgspec.msgpack.decode(data, type=cls) if data else cls()

    def encode(self) -> bytes:
        return msgspec.msgpack.encode(self) if self.version else b""

    def in_phase(self, *phases: StorePhase) -> list[int]:
        """Return the IDs of the stores that are in one of these phases."""
        return [store_id for store_id, entry in enumerate(self.entries) if entry.phase in phases]

    @property
    def active(self) -> list[int]:
        """The stores from which objects are read."""
        return [store_id for store_id, entry in enumerate(self.entries) if entry.is_active]

    @property
    def regular(self) -> list[int]:
        """The active stores that are not cold. There is at least one."""
        return [each for each in self.active if not self.entries[each].cold_after]

    @property
    def in_use(self) -> list[int]:
        """The stores that may contain objects."""
        return self.active + self.in_phase(StorePhase.MOVED)

    @property
    def writable(self) -> list[int]:
        """The stores that receive new data. There is at least one."""
        return [each for each in self.in_phase(StorePhase.OPEN) if not self.entries[each].cold_after]

    @property
    def cold(self) -> int | None:
        """The store that receives unchanged files, if there is one."""
        return next((each for each in self.in_phase(StorePhase.OPEN) if self.entries[each].cold_after), None)

    def locations(self, first: str) -> list[str]:
        """Return the location of each store, given that of store 0."""
        return [first, *(entry.location for entry in self.entries[1:])]

    def entry(self, store_id: int) -> StoreEntry:
        """Return a store, or raise NotFound."""
        if not 0 <= store_id < len(self.entries):
            raise NotFound(f"the file system has no store {store_id}", todo="See `curve fs store list`")
        return self.entries[store_id]

    def resolve(self, store_id: int) -> int:
        """Return the store that now has the objects that were written to `store_id`. An unknown ID maps to itself.

        A target can be drained in turn. If store 0 was drained into 1, and 1 later into 2, all three IDs resolve to 2.
        """
        while store_id < len(self.entries) and not self.entries[store_id].is_active:
            store_id = self.entries[store_id].target
        return store_id

    def with_store(self, location: str, cold_after: int = 0) -> StoreTable:
        """Return a copy of the table with a store added or, if it already is the cold store, its `cold_after` updated.

        Raises FailedPrecondition or ResourceExhausted.
        """
        failure = f"cannot add the store {location}"
        for store_id, entry in enumerate(self.entries):
            if entry.location != location:
                continue
            # A delayed request to delete the objects of a drained store must never meet new data.
            if entry.phase is not StorePhase.OPEN:
                raise FailedPrecondition(
                    f"{failure}: it is {entry.phase}, and a location cannot be used again",
                    todo="Use a new path or a new object server",
                )
            if bool(entry.cold_after) != bool(cold_after):
                raise FailedPrecondition(
                    f"{failure}: it already is {'the cold' if entry.cold_after else 'a regular'} store",
                    todo="Use another location",
                )
            return self._with_entry(store_id, replace(entry, cold_after=cold_after))
        if cold_after and self.cold is not None:
            raise FailedPrecondition(f"{failure}: store {self.cold} already is the cold store", todo="Drain it first")
        if len(self.in_use) >= MAX_STORES:
            raise ResourceExhausted(f"{failure}: the limit is {MAX_STORES} stores", todo="Drain another store first")
        return StoreTable(self.version + 1, (*self.entries, StoreEntry(location, cold_after=cold_after)))

    def with_drain(self, store_id: int, target: int) -> StoreTable:
        """Return the table in which an open or draining store is being drained into `target`.

        Raises NotFound, InvalidArgument or FailedPrecondition.
        """
        entry = self.entry(store_id)
        failure = f"cannot drain store {store_id}"
        if not entry.is_active:
            return self
        if self.writable == [store_id]:
            raise FailedPrecondition(f"{failure}: no other store accepts new data", todo="Add another store first")
        if target == store_id or self.entry(target).phase is not StorePhase.OPEN:
            raise InvalidArgument(f"{failure} into store {target}", todo="Choose another store that is open")
        if any(self.entries[each].target == store_id for each in self.in_phase(StorePhase.DRAINING)):
            raise FailedPrecondition(f"{failure}: another store is being drained into it", todo="Retry afterwards")
        return self._with_entry(store_id, replace(entry, phase=StorePhase.DRAINING, target=target))

    def without_drain(self, store_id: int) -> StoreTable:
        """Return the table in which a draining store is open again. Raises NotFound or FailedPrecondition."""
        entry = self.entry(store_id)
        failure = f"cannot reopen store {store_id}"
        if not entry.is_active:
            raise FailedPrecondition(f"{failure}: its objects have been moved", todo="Add a new store")
        if entry.cold_after and self.cold not in (None, store_id):
            raise FailedPrecondition(f"{failure}: store {self.cold} is now the cold store", todo="Let the drain finish")
        return self._with_entry(store_id, replace(entry, phase=StorePhase.OPEN, target=0))

    def with_phase(self, store_id: int, phase: StorePhase) -> StoreTable:
        """Return the table in which the drain of a store has reached a later phase."""
        return self._with_entry(store_id, replace(self.entries[store_id], phase=phase))

    def _with_entry(self, store_id: int, entry: StoreEntry) -> StoreTable:
        entries = (*self.entries[:store_id], entry, *self.entries[store_id + 1 :])
        return self if entries == self.entries else StoreTable(self.version + 1, entries)
