"""The daily pass over the backup store, which deletes unused objects and verifies a share of the others.

An object is deleted only if two consecutive passes have found it unused. The time between them is counted with the
monotonic clock and stored in etcd, so neither a wrong clock nor a restart can shorten it. A pass handles one series at
a time, which is the set of objects that the backups of one volume share, and so needs memory only for those.

Nothing is deleted from a series if one of its indexes cannot be read, or if the parent of a running backup was deleted,
because the packs in use are then unknown. Several clusters can share a store, and none knows the running backups of the
others. Nothing is therefore deleted from another cluster's series if it has changed since the previous pass.

The objects of a series are mostly *packs*, which hold the data. Each complete backup has an *index*, which lists the
packs that it uses. A running backup has only a *checkpoint* object, and shares the packs of an earlier backup, its
*parent*. A pass stores the names of the unused objects, the *marks*, in the series for the next pass to compare.
"""

from __future__ import annotations

import asyncio
import hashlib
import secrets
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field

import msgspec
from msgspec.structs import replace

from curve_storage.aio.backoff import Backoff
from curve_storage.aio.pacing import cooperatively
from curve_storage.aio.repeat import idle, repeat
from curve_storage.errors import CurveError, NotFound, NotLeader
from curve_storage.snapshotclone.state.tasks import Task
from curve_storage.snapshotclone.steps.context import TermContext
from curve_storage.snapshotclone.store import format
from curve_storage.snapshotclone.store.format import BackupHeader, Index
from curve_storage.snapshotclone.store.repository import (
    DAMAGED,
    MARKS,
    UNREADABLE,
    backups_among,
    checkpoint_name,
    is_written_by,
    pack_name,
)
from curve_storage.telemetry import logs, metrics
from curve_storage.units import MiB

MIN_VERIFICATION_PASSES = 30
"""The passes over which the verification of all data is spread, unless the daily limit requires more."""
_STATE_NAME = "collector"
_TICKS_PER_INTERVAL = 144
"""How often the time waited is stored during one interval. With a daily pass, that is every ten minutes."""
_RETRY_SECONDS = 60.0
_MAX_MARKED_OBJECTS = 250_000
"""The most unused objects that a pass marks in one series. Later passes mark the rest."""
_MAX_MARKS_BYTES = 32 * MiB

_deleted = metrics.counter("curve_snapshotclone_collected_bytes_total", "Unused backup data that was deleted")
_errors = metrics.counter(
    "curve_snapshotclone_collector_errors_total", "Times that the unused backup data of a volume could not be deleted"
)
_stored = metrics.gauge("curve_snapshotclone_stored_bytes", "The size of all backup data at the collector's last pass")
_cycle = metrics.gauge(
    "curve_snapshotclone_verification_cycle_seconds", "The time that the verification of all backup data takes"
)
log = logs.get("snapshotclone")


class CollectorState(msgspec.Struct, frozen=True, kw_only=True):
    """The progress of the passes that delete unused backup data and verify the rest, as stored in etcd.

    A series is the set of objects that the backups of one volume share.

    Attributes:
        previous: The random ID of the last complete pass.
        current: The ID of the pass in progress, if there is one.
        waited: The seconds that active instances have counted since the last pass ended.
        cursor: The last series that the current pass has handled.
        position: The start of the range of packs that this pass verifies. Their hashes are scaled to [0, 1).
        stored_bytes: The size of all series in the last pass.
        seen_bytes: The size of the series up to `cursor`.
    """

    previous: str = ""
    current: str = ""
    waited: float = 0.0
    cursor: str = ""
    position: float = 0.0
    stored_bytes: int = 0
    seen_bytes: int = 0


class Marks(msgspec.Struct, frozen=True):
    """What one garbage collection pass has found among the backup objects of one volume.

    Attributes:
        unused: The names of the objects that no complete backup and no running backup of this cluster uses.
        fingerprint: A hash of the names and sizes of everything that backups have written.
    """

    unused: list[str]
    fingerprint: bytes


def deletable(earlier: Marks, now: Marks, *, is_own: bool) -> set[str]:
    """Return the backup objects of a volume that may be deleted, because two consecutive passes found them unused.

    A new backup shares only the objects of an existing one, so an unused object stays unused. If the volume belongs to
    another cluster (`is_own` is false), its running backups are unknown, so nothing is deleted if its objects have
    changed between the passes.
    """
    if not is_own and earlier.fingerprint != now.fingerprint:
        return set()
    return set(earlier.unused).intersection(now.unused)


@dataclass
class _Usage:
    """What the backups of a series use.

    Attributes:
        backups: When each readable backup was taken, by its ID.
        clusters: The IDs of the clusters that have made them.
        indexes: The packs and keys of all readable backups, merged separately for encrypted and for plain ones.
        unreadable: Why the list of packs may be incomplete.
    """

    backups: dict[str, int] = field(default_factory=dict)
    clusters: set[str] = field(default_factory=set)
    indexes: dict[bool, Index] = field(default_factory=dict)
    unreadable: CurveError | None = None

    def add(self, index: Index) -> None:
        header = index.header
        self.backups[header.id] = header.created_ms
        self.clusters.add(header.cluster_id)
        # To verify a pack, one needs its key and whether it is encrypted, which an index states for all its packs.
        merged = self.indexes.setdefault(bool(header.key), Index(BackupHeader(id=header.id, key=header.key)))
        merged.keys |= index.keys
        merged.packs |= index.packs


class Collector:
    """Deletes unused backup data and verifies the rest, for as long as this instance is active."""

    def __init__(self, context: TermContext) -> None:
        self._context = context
        self._repository = context.repository
        self._unwritten: dict[tuple[str, str], Marks] = {}
        """The marks that the store has refused, by pass and series. A full store must be able to get space again."""

    async def run(self) -> None:
        """Delete unused backup data and verify part of the rest at the configured interval, until cancelled."""
        retry_seconds = min(self._context.config.collector_interval, _RETRY_SECONDS)
        await repeat(
            "backup collection",
            self._wait_and_run_pass,
            interval=0,
            retry=Backoff(retry_seconds, retry_seconds),
            log=log,
            failure="failed to delete unused backup data and verify the rest; will retry",
        )

    async def _wait_and_run_pass(self) -> None:
        interval = self._context.config.collector_interval
        state = await self._load()
        _stored.set(state.stored_bytes)
        _cycle.set(interval / self._verified_share(state))
        # The time waited is stored as it passes, so that restarts do not postpone the pass for ever.
        tick = max(min(1.0, interval), interval / _TICKS_PER_INTERVAL)
        while not state.current and state.waited < interval:
            with idle():
                await asyncio.sleep(tick)
            state = await self._save(state, waited=state.waited + tick)
        await self.run_pass()

    async def run_pass(self) -> None:
        """Go through the backups of all volumes once, deleting unused objects and verifying a share of the others.

        An interrupted pass is continued. Raises CurveError if the store, etcd or the MDS is down.
        """
        state = await self._load()
        repository = self._repository
        if not state.current:
            state = await self._save(state, current=secrets.token_hex(8))
        cluster_id = await self._context.get_cluster_id()
        # This refreshes `repository.known`, the cached list of backups, which `next_series` and `forget_others` use.
        await repository.list_ids()
        while (series := await repository.next_series(state.cursor)) is not None:
            size = 0
            try:
                objects = await repository.list_objects(series)
                size = sum(objects.values())
                await self._visit(series, objects, state, cluster_id)
            except NotLeader:
                raise
            except CurveError as error:
                # If the whole store is down, this probe raises and interrupts the pass. Otherwise the fault is that of
                # one series, and must not keep the pass from the others.
                await repository.check_listing()
                _errors.inc()
                log.warning("cannot delete the unused backup data of a volume", series=series, error=str(error))
            state = await self._save(state, cursor=series, seen_bytes=state.seen_bytes + size)
        await self._context.verifications.forget_others(repository.known.by_series)
        # The next pass needs only the marks of this one.
        self._unwritten = {key: marks for key, marks in self._unwritten.items() if key[0] == state.current}
        position = (state.position + self._verified_share(state)) % 1
        await self._save(CollectorState(previous=state.current, position=position, stored_bytes=state.seen_bytes))
        log.info(
            "finished deleting unused backup data and verifying a share of the rest", stored_bytes=state.seen_bytes
        )

    async def _visit(self, series: str, objects: dict[str, int], state: CollectorState, cluster_id: str) -> None:
        """Delete what one series no longer uses, and verify a share of its packs."""
        # Running backups are listed before and after the indexes are read. One that finishes meanwhile may have had no
        # index yet when it was asked for, and one that starts meanwhile shares the packs of its parent.
        running = self._list_running(series)
        usage = await self._read_usage(series, backups_among(series, objects).union(running))
        running |= self._list_running(series)
        failure = usage.unreadable
        # Only its parent's index tells which packs a running backup shares.
        has_all_parents = all(parent in usage.backups for task in running.values() for parent in task.parents)
        if failure is None and has_all_parents:
            try:
                await self._collect(series, objects, state, usage, running, is_own=cluster_id in usage.clusters)
            except CurveError as error:
                failure = error
        # Credentials that may not delete are no reason to stop verifying.
        damaged: set[bytes] = set()
        for index in usage.indexes.values():
            damaged |= await self._verify(series, objects, state, index)
        await self._record(series, usage, damaged)
        if failure is not None:
            raise failure

    async def _record(self, series: str, usage: _Usage, damaged_packs: set[bytes]) -> None:
        """Store the result of a verification. The indexes were merged, so they are read again if there is damage."""
        damaged = []
        for backup_id in usage.backups if damaged_packs else ():
            with suppress(NotFound):
                if not damaged_packs.isdisjoint((await self._repository.read_index(backup_id)).packs):
                    damaged.append(backup_id)
        now_ms = int(self._context.clock.wall() * 1000)
        await self._context.verifications.record_pass(series, now_ms, usage.backups, damaged)

    def _list_running(self, series: str) -> dict[str, Task]:
        running = (task for task in self._context.table.tasks.values() if task.kind == "backup" and not task.ended)
        return {task.id: task for task in running if format.series_of(task.id) == series}

    async def _read_usage(self, series: str, begun: Collection[str]) -> _Usage:
        """Read the indexes that are listed, and ask for those of the other backups that are known to have begun.

        `begun` has the IDs of the backups that have a checkpoint or are running. Asking for their indexes keeps a
        listing that omits one from costing a complete backup its data.
        """
        usage = _Usage()
        listed = await self._repository.list_ids(series)
        for backup_id in sorted(listed.union(begun)):
            try:
                usage.add(await self._repository.read_index(backup_id))
            except NotFound as error:
                # An index that is still listed has not been deleted, so the store may be wrong about it.
                if backup_id in listed and backup_id in await self._repository.list_ids(series):
                    usage.unreadable = error
            except UNREADABLE as error:
                usage.unreadable = error
        # A volume whose backups all fail must get its space back too. It has no index that names its cluster, so a
        # checkpoint tells whether the series is this cluster's own.
        for backup_id in sorted(begun):
            if usage.clusters or usage.unreadable:
                break
            if checkpoint := await self._repository.read_checkpoint(backup_id):
                usage.clusters.add(checkpoint.header.cluster_id)
        return usage

    async def _collect(
        self,
        series: str,
        objects: Mapping[str, int],
        state: CollectorState,
        usage: _Usage,
        running: Collection[str],
        *,
        is_own: bool,
    ) -> None:
        """Delete the objects that the previous pass found unused too, and mark the other unused ones for the next."""
        # Marks of any other pass are left over, and are collected like other unused objects. A complete backup keeps
        # its checkpoint, by which `_read_usage` finds it even if a listing omits its index.
        own_marks = [MARKS + state.previous, MARKS + state.current]
        used = {*map(checkpoint_name, usage.backups), *own_marks}
        for index in usage.indexes.values():
            used |= {pack_name(pack) async for pack in cooperatively(index.packs)}
        for backup_id in running:
            used |= {name async for name in cooperatively(objects) if is_written_by(name, backup_id)}
        # An object named DAMAGED plus a pack's name records that the pack is damaged. It stays while that pack is used.
        unused = [name async for name in cooperatively(objects) if name.removeprefix(DAMAGED) not in used]
        now = Marks(unused, await _fingerprint(objects))
        earlier = await self._read_marks(series, state.previous, objects)
        garbage = deletable(earlier, now, is_own=is_own) if earlier else set()
        if garbage:
            # A deposed instance does not know the backups that are running now.
            await self._context.table.confirm_leadership()
            await self._repository.delete_objects(series, sorted(garbage))
            _deleted.inc(sum(objects[name] for name in garbage))
            # The next pass compares its fingerprint with this one, so this one must not include the deleted objects.
            left = {name: size async for name, size in cooperatively(objects.items()) if name not in garbage}
            now = Marks([name for name in unused if name in left], await _fingerprint(left))
        # The previous marks have served their purpose. Those of this pass exist only if it is repeating this series.
        if obsolete := [name for name in own_marks if name in objects]:
            await self._repository.delete_objects(series, obsolete)
        if now.unused:
            now = replace(now, unused=now.unused[:_MAX_MARKED_OBJECTS])
            try:
                await self._repository.write_sealed(series, MARKS + state.current, msgspec.msgpack.encode(now))
            except CurveError:
                self._unwritten[state.current, series] = now

    async def _read_marks(self, series: str, pass_id: str, objects: Mapping[str, int]) -> Marks | None:
        """Return what the pass `pass_id` has found in a series, or None if it left no readable marks."""
        if MARKS + pass_id in objects:
            with suppress(NotFound, *UNREADABLE):
                data = await self._repository.read_sealed(series, MARKS + pass_id, _MAX_MARKS_BYTES)
                return format.decode(data, Marks)
        return self._unwritten.get((pass_id, series))

    def _verified_share(self, state: CollectorState) -> float:
        """Return the share of all packs that one pass verifies."""
        limit = self._context.config.verified_bytes_per_day
        return min(1 / MIN_VERIFICATION_PASSES, limit / max(1, state.stored_bytes))

    async def _verify(self, series: str, objects: Mapping[str, int], state: CollectorState, index: Index) -> set[bytes]:
        """Read this pass's share of the packs and those that seem to be missing or damaged, and return the bad ones.

        Damage is thus reported by every pass, for as long as a backup uses the pack.
        """
        context = self._context
        share = self._verified_share(state)
        suspect = await self._repository.find_unusable(index, objects)
        # The first pass does not know the size of the store, and so cannot choose a share that keeps to the limit.
        if not state.stored_bytes and state.seen_bytes * share > context.config.verified_bytes_per_day:
            share = 0
        damaged = set()
        async for pack, length in cooperatively(index.packs.items()):
            place = int.from_bytes(hashlib.sha256(pack).digest()[:6]) / (1 << 48)
            # The hashes lie on a circle, of which each pass verifies the next arc. For example, with a position of 0.99
            # and a share of 0.03, the packs from 0.99 to 1 and from 0 to 0.02 are due.
            is_due = (place - state.position) % 1 < share
            if is_due or pack in suspect:
                await asyncio.sleep(context.rate_limit.take(length, context.clock.monotonic()))
                if not await self._repository.verify_pack(index, pack):
                    damaged.add(pack)
                elif DAMAGED + pack_name(pack) in objects:
                    # Somebody has recovered the pack, or the store was wrong about it for a while.
                    with suppress(CurveError):
                        await self._repository.delete_objects(series, [DAMAGED + pack_name(pack)])
        return damaged

    async def _load(self) -> CollectorState:
        return await self._context.table.read_state(_STATE_NAME, CollectorState) or CollectorState()

    async def _save(self, state: CollectorState, **changes: object) -> CollectorState:
        state = replace(state, **changes)
        await self._context.table.write_state(_STATE_NAME, state)
        return state


async def _fingerprint(objects: Mapping[str, int]) -> bytes:
    """Return a hash, in any order, of the names and sizes of all objects except those that the collector writes."""
    total = 0
    async for name, size in cooperatively(objects.items()):
        if not name.startswith((MARKS, DAMAGED)):
            total ^= int.from_bytes(hashlib.sha256(f"{name} {size}".encode()).digest())
    return total.to_bytes(32)
