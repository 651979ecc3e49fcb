"""Take snapshots in the copysets, so that a failure at any point leaves either a whole snapshot or none.

Every write carries its volume's snapshot number, `sn`, and snapshot s consists of the writes with numbers up to s.
Taking it therefore means raising the volume's number to s + 1, and telling the copysets to keep s.

The copysets are told with a *cut*: a message with the volume's `sn` and its list of snapshots. A copyset keeps the cut
with the highest version. The volume's cut is *pending* while its `sent_cut_version` is behind its `cut_version`, and is
then sent in the background. It goes to `copysets_with_layers`: all that hold a segment of the volume or its snapshots.

For example, a volume has snapshot 900 and is to get snapshot 1000:

1. Commit `sn` 1001 and `cut_version` 8 to etcd. Cut 8 is now pending, and lists only snapshot 900.
2. Send every copyset cut 7, which lists 900 and 1000.
3. Commit the snapshot's record, and mark cut 8 as sent. The copysets already have the right list.

If step 3 is never reached, the pending cut undoes step 2. Its version is higher, so it wins even if it arrives first.

The copysets also keep a copy of the volume's records, its *facts*, from which a restore of the metadata rebuilds them.
The caller records the facts after step 3, so that a restore keeps the snapshot.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import NamedTuple

from msgspec.structs import replace

from curve_storage.aio.tasks import gather_all
from curve_storage.errors import (
    CurveError,
    Unavailable,
)
from curve_storage.mds.context import MdsContext
from curve_storage.mds.health_checks.reason import join_truncated
from curve_storage.mds.state.records import EntryRecord, SnapshotRecord
from curve_storage.mds.view.lost_data import check_not_lost
from curve_storage.mds.volumes import chunk_ids
from curve_storage.mds.volumes.cuts import Cut, Cuts
from curve_storage.mds.volumes.facts import FactRecorder

HOLD_SECONDS = 1.0
"""The longest time for which a copyset delays (*holds*) its replies to writes during a group snapshot.

The copyset ends the hold by itself after this time, so that an MDS that fails cannot stall the writers.
"""
_USABLE_PART_OF_HOLD = 0.9
"""Leaves a margin for chunkservers whose clocks run faster than that of the MDS."""


class _Plan(NamedTuple):
    """What to store and send for one snapshot: the volume for step 1, the cut for step 2 and the record for step 3."""

    entry: EntryRecord
    cut: Cut
    snapshot: SnapshotRecord


class SnapshotTaker:
    """Takes the snapshots of one or several volumes at the same instant."""

    def __init__(self, context: MdsContext, cuts: Cuts, facts: FactRecorder) -> None:
        self._context = context
        self._tables = context.tables
        self._cuts = cuts
        self._facts = facts

    async def take(
        self, drafts: Sequence[SnapshotRecord], timeout: float, check_ready: Callable[[int], EntryRecord]
    ) -> list[SnapshotRecord]:
        """Take the snapshots that `drafts` describe, and store them with their number, size and time.

        The caller must hold the locks of their volumes. `check_ready` returns the volume with an ID, or raises the
        reason why it cannot get a snapshot.
        """
        context = self._context
        for draft in drafts:
            check_not_lost(self._tables, self._tables.segments_of(draft.volume), draft.volume, "take the snapshot")
        # A segment that is allocated from now on has a higher serial number in its chunk IDs. A restore of the metadata
        # uses this to tell which segments the snapshots include.
        end_serial = await chunk_ids.reserve(context)
        # Equal times show that snapshots were taken together.
        now_ms = context.now_ms()
        plans = [
            self._plan(check_ready(draft.volume), replace(draft, created_ms=now_ms, end_serial=end_serial))
            for draft in drafts
        ]
        entries = [plan.entry for plan in plans]
        snapshots = [plan.snapshot for plan in plans]
        if drafts[0].group:
            # With these, a restore of the metadata can tell whether every volume of the group has reached step 3.
            group_cuts = tuple((each.id, each.cut_version) for each in entries)
            snapshots = [replace(each, group_cuts=group_cuts) for each in snapshots]
        names = join_truncated([self._tables.snapshot_name(each) for each in snapshots])
        timeout = min(timeout, context.config.fence_timeout)
        with self._reporting_failure(names):
            await gather_all([self._send_pending_cut(entry.id, timeout) for entry in entries])

        await context.state.commit(*entries)
        with self._reporting_failure(names):
            await self._send_cuts([plan.cut for plan in plans], timeout)
        await context.state.commit(*snapshots, *(replace(each, sent_cut_version=each.cut_version) for each in entries))
        context.on_event("snapshot_created", {"snapshots": names})
        return snapshots

    def _plan(self, entry: EntryRecord, draft: SnapshotRecord) -> _Plan:
        # The snapshot must include the writes with the present number. Numbers and versions are at least the wall time,
        # so that none is issued again after a loss of metadata.
        sn = max(entry.sn, self._context.wall_seconds())
        taking_version = self._context.next_version(entry.cut_version)
        undoing_version = taking_version + 1
        return _Plan(
            entry=replace(entry, sn=sn + 1, cut_version=undoing_version),
            cut=Cut(entry.id, version=taking_version, sn=sn + 1, live=[*self._cuts.current(entry).live, sn]),
            snapshot=replace(draft, sn=sn, size=entry.size, first_serial=entry.first_serial),
        )

    async def _send_cuts(self, cuts: Sequence[Cut], timeout: float) -> None:
        if len(cuts) > 1:
            await self._cut_with_hold(cuts)
        else:
            await self._cuts.send(cuts[0], self._tables.copysets_with_layers(cuts[0].volume), timeout)

    @contextmanager
    def _reporting_failure(self, names: str) -> Iterator[None]:
        try:
            yield
        except CurveError as error:
            self._context.on_event("snapshot_failed", {"snapshots": names, "why": str(error)})
            raise Unavailable(
                f"cannot take the snapshot: {error}",
                where=names,
                todo="Retry. If `curve status` reports chunkservers as down, start them first",
            ) from error

    async def _send_pending_cut(self, volume: int, timeout: float) -> None:
        """Send a volume's pending cut, such as that of a failed snapshot, before another snapshot is taken.

        A write with a new snapshot number can reach a copyset before the cut does. The copyset then takes a provisional
        snapshot, which can need as much space as the volume, so it refuses a further number until the cut arrives.
        Every copyset must therefore have received the present number before the next is issued.
        """
        entry = self._tables.entries[volume]
        if entry.sent_cut_version != entry.cut_version:
            # The facts go first. Otherwise a restore of the metadata could bring back a snapshot that this cut has
            # already removed from the copysets. The cut of step 2 removes nothing, so it may precede its facts: a
            # restore that lacks the new snapshot sends a later cut without it.
            await self._facts.record(volume, timeout)
            await self._cuts.send(self._cuts.current(entry), self._tables.copysets_with_layers(volume), timeout)

    async def _cut_with_hold(self, cuts: Sequence[Cut]) -> None:
        """Cut several volumes so that no write is acknowledged after one cut and before another.

        After its cut, each copyset holds its replies to the volume's writes. An application thus cannot make a write
        that depends on one which the snapshots lack. This is certain only if the last cut is committed before the first
        hold can have expired, so a slower attempt fails.
        """
        clock = self._context.clock
        limit = HOLD_SECONDS * _USABLE_PART_OF_HOLD
        targets = [(cut, self._tables.copysets_with_layers(cut.volume)) for cut in cuts]
        # This releases nothing yet. It proves that every copyset can commit, so that no writer is held in vain.
        await gather_all([self._cuts.release(cut, copysets, HOLD_SECONDS) for cut, copysets in targets])
        began = clock.monotonic()
        began_wall = clock.wall()
        try:
            hold_ms = int(HOLD_SECONDS * 1000)
            await gather_all([self._cuts.send(cut, copysets, limit, hold_ms) for cut, copysets in targets])
            # The monotonic clock stops while the machine is suspended.
            if max(clock.monotonic() - began, clock.wall() - began_wall) > limit:
                raise Unavailable(f"the copysets did not all answer within {limit:g} s")
        finally:
            # A hold that is not released ends by itself.
            with suppress(CurveError):
                await gather_all([self._cuts.release(cut, copysets, HOLD_SECONDS) for cut, copysets in targets])
