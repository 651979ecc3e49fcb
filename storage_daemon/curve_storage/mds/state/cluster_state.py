"""Load the records from etcd, commit changes to them, and issue IDs.

A change is first committed to etcd, conditional on this MDS being the leader, and only then applied to the in-memory
`Tables`. If the outcome of a transaction is unknown, the state is *abandoned*: the leader resigns, and the next leader
loads what etcd really contains. A *term* is the time for which one MDS is the leader.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence

from curve_storage.errors import (
    Corruption,
    CurveError,
    InvalidArgument,
    NewerVersion,
    NotLeader,
    ResourceExhausted,
    Unavailable,
)
from curve_storage.mds.state.record_repair import repair
from curve_storage.mds.state.records import (
    FIRST_ENTRY_ID,
    PREFIX,
    CounterRecord,
    EtcdRecord,
    RestoreRecord,
    decode,
    encode,
)
from curve_storage.mds.state.segment_table import CopysetKey as CopysetKey
from curve_storage.mds.state.store import MAX_CHANGES, Store
from curve_storage.mds.state.tables import Tables


def is_partial_backup(restore: bytes) -> bool:
    """Return whether an encoded `RestoreRecord` says that a backup has not been loaded completely.

    The other records are then a mixture of the backup and the previous metadata, and can contradict each other.
    """
    try:
        record = decode(RestoreRecord(id=0).key, restore)
    # A corrupt record is repaired when it is loaded, like any other.
    except Corruption:
        return False
    return isinstance(record, RestoreRecord) and record.loading


class ClusterState:
    """The records of one leadership term. Treat `tables` as read-only, and make all changes with `commit`.

    Attributes:
        refusal: The error with which requests fail because the records must not be served, or None.
        commits: The number of transactions committed in this term.
        surrendered: A restore has taken over the store in order to replace its contents.

    Args:
        current: Tables that are known to equal the store, so that `load` need not read it.
    """

    def __init__(self, store: Store, on_abandoned: Callable[[CurveError], None], current: Tables | None = None) -> None:
        self._store = store
        self._on_abandoned = on_abandoned
        self._abandoned: CurveError | None = None
        self.refusal: CurveError | None = None
        self.commits = 0
        self.surrendered = False
        self._commits_in_flight = 0
        # The counters to which `reserve` has applied its floor, and the next ID that each counter issues.
        self._floored: set[str] = set()
        self._next: dict[str, int] = {}
        self._reserving = asyncio.Lock()
        self._is_preloaded = current is not None
        self.tables = current or Tables()

    async def load(self) -> int:
        """Load all records and return how many were read, repairing any that are corrupt on one etcd member.

        Raises:
            Corruption: No member has an intact copy of a record.
            NewerVersion: A record needs a newer version of the MDS.
        """
        count = 0 if self._is_preloaded else await self._read_records()
        self._next = dict(self.tables.counters)
        return count

    async def _read_records(self) -> int:
        # `marker` is the key of the record that exists during a restore of the metadata.
        marker = RestoreRecord(id=0).key
        prefixes = [PREFIX]
        if any([key == marker and is_partial_backup(value) async for key, value in self._store.load(marker)]):
            # The other records may contradict each other. These are all that a repeated restore needs.
            prefixes = [f"{PREFIX}cluster/", f"{PREFIX}counter/", f"{PREFIX}level/", marker]
        count = 0
        for prefix in prefixes:
            async for key, value in self._store.load(prefix):
                try:
                    record = decode(key, value)
                except (Corruption, NewerVersion) as damage:
                    record = await repair(self._store, key, damage)
                self.tables.put(record)
                count += 1
        return count

    async def matches_store(self, *records: EtcdRecord) -> bool:
        """Return False if etcd now holds a different version of any of these records, as after a restore of etcd."""
        for record in records:
            async for key, value in self._store.load(record.key):
                if key == record.key and decode(key, value) != record:
                    return False
        return True

    async def commit(self, *puts: EtcdRecord, delete: Iterable[EtcdRecord] = ()) -> None:
        """Atomically store and delete up to `MAX_CHANGES` records. The change is durable when this returns.

        Raises:
            NotLeader: This MDS is no longer the leader, and nothing was changed.
            Unavailable: The outcome is unknown, which ends the term, or the records must not be served.
        """
        deletes = list(delete)
        if not puts and not deletes:
            return
        if len(puts) + len(deletes) > MAX_CHANGES:
            raise ValueError(
                f"cannot commit {len(puts) + len(deletes)} changes in one etcd transaction: the limit is {MAX_CHANGES}"
            )
        if self._abandoned is not None:
            raise NotLeader(
                "this MDS is giving up leadership", todo="Retry the request; the next leader will handle it"
            )
        self.check()
        # Encode before sending, so that an encoding error cannot leave the outcome unknown.
        encoded = {r.key: encode(r) for r in puts}
        self._commits_in_flight += 1
        try:
            await self._store.commit(encoded, [r.key for r in deletes])
        except NotLeader as error:
            self.abandon(error)
            raise
        except InvalidArgument, ResourceExhausted:
            # etcd rejected the transaction, so nothing was changed.
            raise
        except CurveError as error:
            self.abandon(error)
            raise Unavailable(
                f"etcd did not confirm the metadata change ({error.what}); it may or may not have been applied",
                todo="Retry the request; all requests are safe to retry",
            ) from error
        # This includes cancellation, because the transaction may already have been sent.
        except BaseException as error:
            self.abandon(Unavailable(f"a metadata transaction was interrupted: {error!r}"))
            raise
        finally:
            self._commits_in_flight -= 1
        self.commits += 1
        for record in puts:
            self.tables.put(record)
        for record in deletes:
            present = self.tables.find(record)
            if present is not None:
                self.tables.remove(present)

    async def commit_in_batches(self, puts: Sequence[EtcdRecord]) -> None:
        """Store any number of records in order. After a failure, only some of the first ones may be stored."""
        for start in range(0, len(puts), MAX_CHANGES):
            await self.commit(*puts[start : start + MAX_CHANGES])

    def refuse(self, error: CurveError) -> None:
        """Stop serving these records: `check` and `commit` raise `error` from now on."""
        self.refusal = self.refusal or error

    async def surrender(self, error: CurveError) -> Store:
        """Hand the store over to a restore, which overwrites it. Requests fail with `error` from now on.

        The store is returned once the commits that are in flight have finished.
        """
        self.refusal = error
        self.surrendered = True
        while self._commits_in_flight:
            await asyncio.sleep(0.01)
        return self._store

    def check(self) -> None:
        """Raise an error if the metadata must not be served, because it is outdated or a backup is being loaded."""
        if self.refusal is not None:
            raise self.refusal

    def abandon(self, error: CurveError) -> None:
        """Reject all further commits, and notify the owner that this MDS must resign."""
        if self._abandoned is None:
            self._abandoned = error
            self._on_abandoned(error)

    async def skip(self, name: str, first: int) -> None:
        """Advance a counter so that it never issues an ID below `first`."""
        self._next[name] = max(self._next.get(name, 0), first)
        await self.commit(CounterRecord(name=name, reserved=max(self.tables.counters.get(name, 0), first)))

    async def reserve(self, name: str, count: int = 1, batch: int = 1000, floor: int = 0, minimum: int = 0) -> int:
        """Reserve `count` consecutive IDs from a counter and return the first.

        IDs are never issued twice. etcd stores only an upper bound, which is raised by `batch` at a time, and the next
        leader continues from that bound. A leader change therefore leaves a gap.

        There are two ways to make the counter jump ahead. `floor` applies only to the first call of a term that passes
        one. Callers derive it from the wall time, to skip IDs that lost metadata may have issued, and applying it every
        time would use up the batch and cost a write to etcd. `minimum` applies to every call that passes it, and is for
        a caller that needs this particular ID to be at least that high.
        """
        # The counter "entry" numbers the volumes and their directories.
        start = FIRST_ENTRY_ID if name == "entry" else 1
        if floor and name not in self._floored:
            self._floored.add(name)
            self._next[name] = max(self._next.get(name, start), floor)
        while True:
            first = max(self._next.get(name, start), minimum)
            bound = self.tables.counters.get(name, start)
            if first + count <= bound:
                self._next[name] = first + count
                return first
            # Without the lock, a lower bound could overwrite a higher one.
            async with self._reserving:
                if self.tables.counters.get(name, start) == bound:
                    await self.commit(CounterRecord(name=name, reserved=max(bound, first) + max(batch, count)))
