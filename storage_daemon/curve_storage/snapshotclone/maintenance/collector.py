"""The daily pass over the backup store, which deletes unused objects and verifies a share of the others.

Backups store their data in objects called *packs*, which the backups of one volume (a *series*) share. Deleting a
backup removes only its *index*, the list of its packs. The collector later deletes the packs that nobody uses:

    Monday      A user deletes the last backup that uses pack P.
    Tuesday     The pass finds P unused, and records that in the series, as its *marks*.
    Wednesday   The pass finds P unused again, and in the marks of the previous pass. It deletes P.

Several clusters can share a store. They inform each other with small objects in a series, whose names begin with:

    HOLD      A *hold* lists the packs that a running restore reads. Each day, the restore adds a *renewal*.
    DELETED   A *notice* tells the cluster that made a backup that it was deleted on purpose.
    MISSING   A *warning* says that a backup has vanished without a notice, so nothing in the series may be deleted.

The marks record the age of each of these objects. It no longer counts once it is ABANDONED_SECONDS old, except that a
hold counts for as long as one of its renewals does. See `restore_holds` and `missing_backups`.

`Collector` schedules the passes. A pass handles one series at a time, which bounds its memory, in three steps:

1. `series.read_series` finds out what the backups use.
2. `_Sweeper` deletes and marks the rest.
3. `verifier.verify_series` reads some of the packs in use, to find damage.

The time between two passes is counted with the monotonic clock and stored in etcd, so neither a wrong clock nor a
restart can shorten it.
"""

import asyncio
import hashlib
import secrets
from collections.abc import Mapping
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from curve_storage.aio.backoff import Backoff
from curve_storage.aio.pacing import cooperatively
from curve_storage.aio.repeat import idle, repeat
from curve_storage.errors import CurveError, NotFound, NotLeader
from curve_storage.snapshotclone.maintenance.missing_backups import check_backups, warn_other_clusters
from curve_storage.snapshotclone.maintenance.series import Series, read_series
from curve_storage.snapshotclone.maintenance.verifier import Arc, verify_series
from curve_storage.snapshotclone.steps.context import TermContext
from curve_storage.snapshotclone.store import format
from curve_storage.snapshotclone.store.repository import DAMAGED, DELETED, HOLD, MARKS, MISSING, UNREADABLE
from curve_storage.telemetry import logs, metrics
from curve_storage.units import MiB

MIN_VERIFICATION_PASSES = 30
"""The passes over which the verification of all data is spread, unless the daily limit requires more."""
ABANDONED_SECONDS = 30 * 86400.0
"""How long the objects are kept that only another cluster, which may be lost, can tell to be unused."""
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

    Attributes:
        previous: The random ID of the last complete pass.
        current: The ID of the pass in progress, if there is one.
        waited: The seconds that active instances have counted since the last pass ended.
        cursor: The last series that the current pass has handled.
        position: Where the packs begin that this pass verifies (see `verifier.Arc`).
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
        ages: For each hold, renewal, notice and warning, the seconds that the passes have counted since they saw it.
    """

    unused: list[str]
    fingerprint: bytes
    ages: dict[str, float] = {}


def deletable(earlier: Marks, now: Marks, *, is_own: bool) -> set[str]:
    """Return the objects of a series that may be deleted, because two consecutive passes found them unused.

    A new backup shares only the objects of an existing one, so an unused object stays unused.

    Several clusters can share a store, and none knows the running backups of the others. Nothing is therefore deleted
    from the series of another cluster (`is_own` is false) if its objects have changed between the passes.
    """
    if not is_own and earlier.fingerprint != now.fingerprint:
        return set()
    return set(earlier.unused).intersection(now.unused)


class _Sweeper:
    """Deletes the objects that two consecutive passes have found unused, and keeps the marks in between."""

    def __init__(self, context: TermContext) -> None:
        self._context = context
        self._repository = context.repository
        self._unwritten: dict[str, dict[str, Marks]] = {}
        """The marks that the store has refused, by pass and then by series. They let a pass free a full store."""

    async def sweep(self, series: Series, state: CollectorState, *, is_own: bool) -> None:
        """Delete the objects that the previous pass found unused too, and mark the other unused ones for the next."""
        # The marks of these two passes are deleted below. Those of any other pass count as unused objects.
        recent_marks = [MARKS + state.previous, MARKS + state.current]
        earlier = await self._read_marks(series, state.previous)
        interval = self._context.config.collector_interval
        # In its own series, this cluster needs neither notices nor warnings: `check_backups` has just read the notices,
        # and the warnings are meant for other clusters.
        aging = (HOLD,) if is_own else (HOLD, DELETED, MISSING)
        # A new object starts at the age 0, and one that the previous pass has seen gets older by one interval.
        ages = {name: 0.0 async for name in cooperatively(series.objects) if name.startswith(aging)}
        ages |= {name: age + interval for name, age in (earlier.ages if earlier else {}).items() if name in ages}
        recent = [name for name, age in ages.items() if age < ABANDONED_SECONDS]
        notices = [name for name in recent if name.startswith(DELETED)]
        has_missing = any(name.startswith(MISSING) for name in recent)
        unused = [] if has_missing else await series.list_unused(keep=recent_marks + notices, recent=recent)
        now = Marks(unused, await _fingerprint(series.objects), ages)
        garbage = deletable(earlier, now, is_own=is_own) if earlier else set()
        if garbage:
            now = await self._delete(series, garbage, now)
        # The previous marks are no longer needed. Marks of this pass exist only if it was interrupted in this series.
        if obsolete := [name for name in recent_marks if name in series.objects]:
            await self._repository.delete_objects(series.id, obsolete)
        if now.unused or now.ages:
            await self._write_marks(series, state.current, replace(now, unused=now.unused[:_MAX_MARKED_OBJECTS]))

    def end_pass(self, pass_id: str) -> None:
        """Forget the marks of earlier passes. The next one needs only those of the pass that has just ended."""
        self._unwritten = {pass_id: self._unwritten.get(pass_id, {})}

    async def _delete(self, series: Series, garbage: set[str], marks: Marks) -> Marks:
        """Delete objects, and return the marks as they are without them, which is how the next pass will find them."""
        # An instance that has lost its leadership does not know the backups that are running now, and stops here.
        await self._context.table.confirm_leadership()
        await self._repository.delete_objects(series.id, sorted(garbage))
        _deleted.inc(sum(series.objects[name] for name in garbage))
        left = {name: size async for name, size in cooperatively(series.objects.items()) if name not in garbage}
        ages = {name: age for name, age in marks.ages.items() if name in left}
        return Marks([name for name in marks.unused if name in left], await _fingerprint(left), ages)

    async def _read_marks(self, series: Series, pass_id: str) -> Marks | None:
        """Return what the pass `pass_id` has found in a series, or None if it left no readable marks."""
        if MARKS + pass_id in series.objects:
            with suppress(NotFound, *UNREADABLE):
                data = await self._repository.read_sealed(series.id, MARKS + pass_id, _MAX_MARKS_BYTES)
                return format.decode(data, Marks)
        return self._unwritten.get(pass_id, {}).get(series.id)

    async def _write_marks(self, series: Series, pass_id: str, marks: Marks) -> None:
        try:
            await self._repository.write_sealed(series.id, MARKS + pass_id, msgspec.msgpack.encode(marks))
        except CurveError:
            self._unwritten.setdefault(pass_id, {})[series.id] = marks


class Collector:
    """Deletes unused backup data and verifies the rest, for as long as this instance is active."""

    def __init__(self, context: TermContext) -> None:
        self._context = context
        self._repository = context.repository
        self._sweeper = _Sweeper(context)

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
        await self._context.holds.maintain()
        # This also refreshes `repository.known`, the cached list of backups, for `next_series` and `forget_others`.
        await check_backups(self._context)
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
        self._sweeper.end_pass(state.current)
        position = (state.position + self._verified_share(state)) % 1
        await self._save(CollectorState(previous=state.current, position=position, stored_bytes=state.seen_bytes))
        log.info(
            "finished deleting unused backup data and verifying a share of the rest", stored_bytes=state.seen_bytes
        )

    async def _visit(self, series_id: str, objects: dict[str, int], state: CollectorState, cluster_id: str) -> None:
        """Delete what one series no longer uses, and verify a share of its packs."""
        series = await read_series(self._context, series_id, objects)
        # This rebuilds records that were lost with etcd. A backup that has just been deleted is no longer known.
        own = [each for each in series.headers if each.cluster_id == cluster_id and each.id in self._repository.known]
        await self._context.records.record_pass(series_id, own, sum(objects.values()))
        if series.has_missing:
            await warn_other_clusters(self._context, series_id)
        failure = series.unreadable
        if series.is_usage_known:
            try:
                await self._sweeper.sweep(series, state, is_own=cluster_id in series.clusters)
            except CurveError as error:
                failure = error
        # The failure is raised last, because credentials that may not delete are no reason to stop verifying.
        await verify_series(self._context, series, self._choose_arc(state))
        if failure is not None:
            raise failure

    def _verified_share(self, state: CollectorState) -> float:
        """Return the share of all packs that one pass verifies."""
        limit = self._context.config.verified_bytes_per_day
        return min(1 / MIN_VERIFICATION_PASSES, limit / max(1, state.stored_bytes))

    def _choose_arc(self, state: CollectorState) -> Arc:
        """Return which packs of the next series are due for verification."""
        share = self._verified_share(state)
        # The first pass does not know the size of the store, and so cannot choose a share that keeps to the limit. It
        # stops once its share of the series so far has exceeded the limit.
        is_size_unknown = not state.stored_bytes
        if is_size_unknown and state.seen_bytes * share > self._context.config.verified_bytes_per_day:
            share = 0
        return Arc(start=state.position, length=share)

    async def _load(self) -> CollectorState:
        return await self._context.table.read_state(_STATE_NAME, CollectorState) or CollectorState()

    async def _save(self, state: CollectorState, **changes: object) -> CollectorState:
        state = replace(state, **changes)
        await self._context.table.write_state(_STATE_NAME, state)
        return state


async def _fingerprint(objects: Mapping[str, int]) -> bytes:
    """Return a hash, in any order, of the names and sizes of all objects that backups write."""
    total = 0
    async for name, size in cooperatively(objects.items()):
        # These are name prefixes. A DAMAGED object records that the verification has found a pack damaged.
        if not name.startswith((MARKS, DAMAGED, DELETED, HOLD, MISSING)):
            total ^= int.from_bytes(hashlib.sha256(f"{name} {size}".encode()).digest())
    return total.to_bytes(32)
