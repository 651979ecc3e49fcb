"""Keep a copy of each volume's records in the copysets, from which a restore of the metadata rebuilds them.

A volume's *facts* are its entry, its path, its snapshots and its writer's session. Its segments are not among them,
because the copysets know their own chunks. The facts go to a few copysets, the volume's *homes*. One home that has
committed them is enough, because a restore asks all copysets and takes the highest version.

The facts are recorded after the change in etcd, but before anything relies on it: before a snapshot or a clone reaches
a copyset, and before a client is told that it may write. The newest facts therefore always describe a state in which
the MDS could have crashed, and a restore continues from there.

If disks were lost, a restore may miss a volume whose homes were all on them. `restore_findings.may_miss_data` is then
true until an administrator accepts the loss. A restore from a newer backup could still bring that volume back, so the
facts of removed volumes are not deleted in the background meanwhile.
"""

import asyncio
import hashlib
import math
import zlib
from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass

import msgspec
from msgspec.structs import replace

from curve_storage.aio.pacing import batches
from curve_storage.aio.tasks import gather_all
from curve_storage.errors import CurveError, Unavailable
from curve_storage.mds.context import MdsContext
from curve_storage.mds.copyset_rpc import CopysetCaller
from curve_storage.mds.state import key_records, records, restore_findings
from curve_storage.mds.state.locks import KeyedLocks
from curve_storage.mds.state.records import EntryRecord, HomeRecord, SessionRecord, SnapshotRecord
from curve_storage.mds.state.tables import CopysetKey, Tables
from curve_storage.mds.view.open_pools import OpenPools
from curve_storage.mds.volumes.fact_homes import FactHomes
from curve_storage.wire.inventory import FactsRequest, KeyRecordsRequest
from curve_storage.wire.messages import MessageType, group_id

VERSION = "facts"
"""The name of the counter of the facts' versions."""
INTERVAL_SECONDS = 1.0
_TIMEOUT_SECONDS = 1.0
_RETRY_SECONDS = 0.1
_CONCURRENT_VOLUMES = 8
_VOLUMES_PER_RUN = 400


@dataclass(slots=True)
class VolumeFacts:
    """The metadata of one volume that is copied to copysets, so that it can be restored if etcd is lost.

    It consists of the volume's record, its path, its snapshots (oldest first) and its writers' sessions, but not its
    segments.
    """

    entry: EntryRecord
    path: str
    snapshots: list[SnapshotRecord]
    writers: list[SessionRecord]

    @classmethod
    def of(cls, tables: Tables, entry: EntryRecord) -> VolumeFacts:
        """Collect a volume's record, path, snapshots and writer sessions from the in-memory metadata of the MDS."""
        writers = [each for _, each in sorted(tables.sessions.get(entry.id, {}).items()) if each.write]
        return cls(entry, tables.path(entry), tables.snapshots_of(entry.id), writers)

    def encode(self) -> bytes:
        """Serialize and compress this copy of a volume's metadata for the copysets. Equal contents give equal bytes."""
        pairs = [(each.key, records.encode(each)) for each in (self.entry, *self.snapshots, *self.writers)]
        return zlib.compress(msgspec.msgpack.encode((self.path, pairs)), 1)

    @classmethod
    def decode(cls, data: bytes) -> VolumeFacts:
        """Parse the compressed copy of a volume's metadata that a copyset has stored.

        Raises Corruption or NewerVersion if a record in it cannot be decoded.
        """
        path, pairs = msgspec.msgpack.decode(zlib.decompress(data))
        entry, *others = (records.decode(key, value) for key, value in pairs)
        assert isinstance(entry, EntryRecord)
        snapshots = [each for each in others if isinstance(each, SnapshotRecord)]
        return cls(entry, path, snapshots, [each for each in others if isinstance(each, SessionRecord)])


def digest_of(facts: bytes) -> bytes:
    """Return a hash of the encoded copy of a volume's metadata, which is used to detect that it has changed."""
    return hashlib.blake2b(facts, digest_size=16).digest()


class FactRecorder:
    """Copies each volume's metadata (its facts) to a few copysets (its homes), so that it survives a loss of etcd.

    Callers may hold the volume's lock, but need not.
    """

    def __init__(self, context: MdsContext, pools: OpenPools, caller: CopysetCaller) -> None:
        self._context = context
        self._pools = pools
        self._tables = context.tables
        self._caller = caller
        self._homes = FactHomes(context, pools, caller)
        self._locks = KeyedLocks()
        # The digest of the facts that this MDS has recorded for each volume since it became leader. It is empty from
        # the start of a send until a home confirms it: a request that timed out may still have been committed, so even
        # a return to the previous facts must be sent.
        self._recorded: dict[int, bytes] = {}
        # The result of `_count_home_changes` when all volumes were last examined, or None before the first time.
        self._home_changes: tuple[int, int] | None = None
        # The removed volumes whose facts are still in a home.
        self._removed: set[int] = set()

    async def record(self, volume: int, timeout: float) -> None:
        """Copy a volume's current metadata to copysets, and return once one has committed it, or raise Unavailable."""
        clock = self._context.clock
        timeout = min(timeout, self._context.config.fence_timeout)
        deadline = clock.monotonic() + timeout
        silent = set[CopysetKey]()
        # The deadline normally ends the loop. This many pauses alone would use up the timeout.
        max_attempts = math.ceil(timeout / _RETRY_SECONDS)
        for _ in range(max_attempts):
            # An attempt gets half of the remaining time, which leaves some to try other copysets.
            if await self._attempt(volume, max(_TIMEOUT_SECONDS, (deadline - clock.monotonic()) / 2), silent):
                return
            if clock.monotonic() >= deadline or self._has_lost_all_disks(volume):
                break
            await asyncio.sleep(_RETRY_SECONDS)
        if restore_findings.may_miss_data(self._tables):
            raise Unavailable(
                "cannot change the volume: a restore of the metadata may have missed its record on lost disks",
                where=f"volume {volume}",
                todo=restore_findings.MISSING_REMEDY,
            )
        raise Unavailable(
            "cannot record the change of the volume on the chunkservers: no copyset of its pool answers",
            where=f"volume {volume}",
            todo="Start the chunkservers that `curve status` reports as down, then retry the request",
        )

    def _has_lost_all_disks(self, volume: int) -> bool:
        """Return whether this is a local volume whose pool has lost all its replicas, so that retries are useless."""
        entry = self._tables.entries.get(volume)
        pool = self._tables.pool_named(entry.pool) if entry else None
        return pool is not None and all(map(self._context.is_lost_local, self._tables.pool_copysets.get(pool.id, ())))

    async def try_to_record(self, volume: int) -> None:
        """Try once to copy a volume's metadata to copysets, after a change on which no data depends.

        If no copyset answers, `run_once` copies it later.
        """
        with suppress(CurveError):
            await self._attempt(volume, _TIMEOUT_SECONDS, set())

    async def record_again(self, volume: int) -> None:
        """Have a volume's facts sent again in the background, because a home may have lost them."""
        async with self._locks.hold(volume):
            if (home := self._tables.homes.get(volume)) is not None:
                await self._context.state.commit(replace(home, digest=b""))
                self._recorded.pop(volume, None)
                self._tables.changed_facts.add(volume)

    async def send_key(self, entry: EntryRecord, copysets: Collection[CopysetKey], timeout: float) -> None:
        """Store a volume's encrypted data key, if it has one, in the copysets that are about to get its chunks.

        The data is useless without the key, so the key must outlast the homes. The caller must hold the volume's lock
        until the segments are committed, so that a key rotation finds the copysets. Raises Unavailable.
        """
        if record := key_records.encode(entry):
            requests = {key: KeyRecordsRequest(group_id(*key), {entry.id: record}) for key in copysets}
            await self._caller.request_all(MessageType.KEY_RECORDS, requests, timeout)

    async def run_once(self) -> None:
        """Copy to the copysets the changes of volume metadata that no request has copied yet.

        Such changes come from background work or from an earlier leader, for example. `tables.changed_facts` is the
        queue of entries to examine, to which the tables add with every change.
        """
        tables = self._tables
        if self._needs_full_scan():
            self._queue_all_volumes()
        # A random choice keeps the volumes of an unavailable pool from holding up the others.
        chosen = sorted(tables.changed_facts)
        if len(chosen) > _VOLUMES_PER_RUN:
            chosen = self._context.rng.sample(chosen, _VOLUMES_PER_RUN)
        async for volumes in batches(chosen, _CONCURRENT_VOLUMES):
            await gather_all([self._catch_up(volume) for volume in volumes])
        # A volume without an entry may be one that a restore has missed.
        if self._removed and not restore_findings.may_miss_data(tables):
            async for volumes in batches(sorted(self._removed), _CONCURRENT_VOLUMES):
                await gather_all([self._finish_removal(volume) for volume in volumes])

    def _needs_full_scan(self) -> bool:
        """Return whether volumes that are not queued may have outdated facts."""
        tables = self._tables
        # This is so in a leader's first run, and after homes have been deleted with their pool or lost.
        if self._home_changes != self._count_home_changes():
            return True
        # A directory is part of the paths of many volumes.
        return any(each in tables.entries and tables.entries[each].directory for each in tables.changed_facts)

    def _count_home_changes(self) -> tuple[int, int]:
        """Return numbers that change when a pool is deleted, and when a copyset is lost or a new one replaces it."""
        lost = self._tables.lost_copysets.values()
        return len(self._tables.deleted_pools), len(lost) + sum(bool(each.successor) for each in lost)

    def _queue_all_volumes(self) -> None:
        """Queue every volume, and every removal that was left unfinished, for example by an earlier leader."""
        tables = self._tables
        self._home_changes = self._count_home_changes()
        tables.changed_facts.update(tables.entries)
        tables.changed_facts.difference_update(each.id for each in tables.entries.values() if each.directory)
        self._removed |= tables.homes.keys() - tables.entries.keys()

    async def _catch_up(self, volume: int) -> None:
        # Discard it before sending, so that a change in the meantime adds it again.
        self._tables.changed_facts.discard(volume)
        is_done = False
        silent = set[CopysetKey]()
        try:
            is_done = await self._attempt(volume, _TIMEOUT_SECONDS, silent, trust_etcd=True)
            if not is_done and silent:
                # The second attempt avoids the homes that have not answered.
                is_done = await self._attempt(volume, _TIMEOUT_SECONDS, silent)
        finally:
            if not is_done:
                self._tables.changed_facts.add(volume)

    async def _attempt(self, volume: int, timeout: float, silent: set[CopysetKey], *, trust_etcd: bool = False) -> bool:
        """Send the facts unless they are recorded, and return whether they are now. Add failed homes to `silent`.

        The homes in `silent` are avoided, so callers pass the same set to each attempt.

        The result is also True if there is nothing to record, because the volume, its pool or all of the pool's
        copysets are gone.

        With `trust_etcd`, the digest in the `HomeRecord` counts as proof that the facts are recorded. That spares a new
        leader from sending all of them. Only background work may rely on it, because the previous leader may have sent
        other facts just before it crashed.
        """
        context = self._context
        tables = self._tables
        async with self._locks.hold(volume):
            entry = tables.entries.get(volume)
            if entry is None or entry.directory:
                return True
            if (pool := self._pools.find_pool(entry.pool)) is None or not tables.pool_copysets.get(pool.id):
                return True
            facts = VolumeFacts.of(tables, entry).encode()
            home = tables.homes.get(volume, HomeRecord(volume=volume))
            digest = digest_of(facts)
            homes = tuple(key for key in home.copysets if key in tables.copysets)
            recorded_digest = self._recorded.get(volume, home.digest if trust_etcd else b"")
            # Unchanged facts are sent again if a home has been deleted with its pool.
            if homes == home.copysets and digest == recorded_digest:
                return True
            if not (targets := self._homes.choose(entry, homes, silent)):
                # No copyset is left to try, so the next attempt starts again with those that have failed.
                silent.clear()
                return False
            self._recorded[volume] = b""
            # A home is stored before it is used, so that the removal of the volume finds it.
            homes = tuple(dict.fromkeys((*homes, *targets)))
            if homes != home.copysets:
                home = replace(home, copysets=homes, digest=b"")
                await context.state.commit(home)
            # Versions start from the wall time in microseconds, so that they exceed those of metadata that was lost.
            version = await context.state.reserve(VERSION, floor=context.wall_seconds() * 1_000_000)
            answers = await gather_all([self._send(key, volume, version, facts, timeout) for key in targets])
            silent.update(key for key, answered in zip(targets, answers, strict=True) if not answered)
            if not any(answers):
                return False
            if digest != home.digest:
                await context.state.commit(replace(home, version=version, digest=digest))
            self._recorded[volume] = digest
            return True

    async def _send(self, key: CopysetKey, volume: int, version: int, facts: bytes, timeout: float) -> bool:
        request = msgspec.msgpack.encode(FactsRequest(group_id(*key), volume, version, facts))
        with suppress(CurveError):
            await self._caller.request(key, MessageType.FACTS, request, timeout)
            return True
        return False

    @asynccontextmanager
    async def removal(self, volume: int, timeout: float) -> AsyncIterator[None]:
        """Delete the copies of a volume's metadata from the copysets, and block new ones while the caller deletes it.

        An unavailable home may never return, so it is not waited for, and `run_once` deletes its copy later. A restore
        does not bring the volume back from that copy, because the copysets that were told of the deletion keep the
        volume marked as deleted.
        """
        async with self._locks.hold(volume):
            is_done = await self._homes.delete_facts(volume, timeout)
            yield
            self._recorded.pop(volume, None)
            if not is_done:
                self._removed.add(volume)

    async def _finish_removal(self, volume: int) -> None:
        # A volume that has an entry is in use, so its facts must stay.
        if volume in self._tables.entries or await self._homes.delete_facts(volume, _TIMEOUT_SECONDS):
            self._removed.discard(volume)
