"""Run one replication at this site: observe both sites, ask `decide` for an action, perform it, and repeat.

A *point* is a snapshot of all volumes at one instant, and newer points have greater IDs. The two sites talk only
through the *store*, their common backup target, in which each *publishes* its state. The other site is the *peer*. The
sender uploads the changes of a point and announces them in its state as an *offer*. The receiver *acknowledges* the
offer by listing the point in its own state. A *forced* promotion is a failover, which must work without the peer and
the store.

`local` has this site's volumes, points and stored record. `exchange` has the states that were read and published, this
site's offer (`uploaded`), and the `damage` that it has found in the peer's offer. If the store cannot be read, the loop
goes on for the sake of a forced promotion, and `exchange.check_read` raises the error in the actions that need it.

While nothing is written, the primary *confirms* its last point instead of taking new ones (see `idleness`).

The *base* is the newest point that both sites have. `absences` finds the volumes that a primary *leaves out* of a new
point, such as those that are unavailable, so that they do not hold up the others. If the base has a snapshot of such a
volume, the new point *carries* that old snapshot. A volume is *rescued* if it has continued from a minority of its
replicas. It may then lack writes that the peer has, so it is not sent until an administrator accepts the loss.

Only the monotonic clock decides when something happens. Wall times are merely reported.
"""

import asyncio
import math
from contextlib import suppress

from msgspec.structs import replace

from curve_storage.aio.backoff import Backoff
from curve_storage.aio.repeat import repeat
from curve_storage.errors import CurveError, DeadlineExceeded, Internal, NoBackupStore
from curve_storage.model.standby_content import PointId
from curve_storage.snapshotclone.replication import (
    actions,
    decide,
    format,
    holding,
    membership,
    offers,
    promotion,
    record_labels,
    records,
    reverting,
    site_facts,
)
from curve_storage.snapshotclone.replication.absence import Absences
from curve_storage.snapshotclone.replication.bucket import Bucket
from curve_storage.snapshotclone.replication.exchange import Exchange
from curve_storage.snapshotclone.replication.format import Confirmation, Offer, State
from curve_storage.snapshotclone.replication.idleness import IdleWatch, Reading
from curve_storage.snapshotclone.replication.receiver import Receiver
from curve_storage.snapshotclone.replication.records import LastPoint
from curve_storage.snapshotclone.replication.schedule import PointSchedule, choose_poll_pause
from curve_storage.snapshotclone.replication.sender import Sender
from curve_storage.snapshotclone.replication.site import Site
from curve_storage.snapshotclone.replication.timing import Stopwatch
from curve_storage.snapshotclone.replication.transfer import Transfer
from curve_storage.snapshotclone.replication.volumes import LocalVolumes, Point, is_in_use
from curve_storage.snapshotclone.steps.slots import TransferState
from curve_storage.telemetry import logs

_OBSERVE_SECONDS = 30.0
"""How often the volumes are read from the MDS if no action has changed them and the role is not changing."""
_FAILING_SECONDS = 10.0
"""Errors that end sooner, such as a snapshot that took too long, are not reported as a `problem`."""
_FINISH_SECONDS = 10.0
"""For how long a forced promotion tries to receive the last offer before it uses the previous point."""
SPACE_PAUSE_SECONDS = 600.0
"""How long a primary takes no points after it was last short of space."""

log = logs.get("snapshotclone")


class Runner:
    """The work of one replication. `run` may be cancelled at any moment, and then be called again.

    Attributes:
        is_observed: Whether the volumes have been read since this instance became active.
        is_removed: Whether the replication has been deleted completely.
    """

    def __init__(self, local: LocalVolumes, bucket: Bucket) -> None:
        self.local = local
        self.bucket = bucket
        self.exchange = Exchange(local.context, bucket)
        self.transfer: Transfer | None = None
        self.error: CurveError | None = None
        self.is_observed = False
        self.is_removed = False
        self._clock = local.context.clock
        self.absences = Absences(local, self._clock)
        self._schedule = PointSchedule(self._clock.monotonic)
        self._idle_watch = IdleWatch(local, self._clock)
        self._confirmation: Confirmation | None = None
        """The last confirmation that this site has made as the primary."""
        self._delivered_confirmation: Confirmation | None = None
        self._transfer_state = TransferState(is_urgent=False)
        """The priority with which this replication waits for the transfer slots that all tasks share."""
        self._may_try_last_offer = True
        """Whether a forced promotion may still try to receive the last offer. It gets one attempt for each `run`."""
        self._shortage_message = ""
        # A stopwatch that was never started, or has been expired, reads as infinitely long ago.
        self._since_observed = Stopwatch(self._clock)
        self._since_shortage = Stopwatch(self._clock)
        self._since_confirmed = Stopwatch(self._clock)
        self._since_action = Stopwatch.started(self._clock)
        self._since_free_of_errors = Stopwatch.started(self._clock)
        self._since_point_delivered = Stopwatch.started(self._clock)

    # ---- What the site knows

    @property
    def peer(self) -> State | None:
        return self.exchange.peer

    @property
    def _base(self) -> Point | None:
        """The newest point that both sites have."""
        common = self.local.points.keys() & (self.peer.points if self.peer else ())
        return self.local.points[max(common)] if common else None

    @property
    def _peer_needs_full_copy(self) -> bool:
        return self.peer is not None and self.peer.needs_full_copy

    @property
    def _seconds_until_due(self) -> float:
        return self._schedule.seconds_until_due(self.local.record.settings.interval_seconds)

    @property
    def age_seconds(self) -> float:
        """The age of the newest recovery point that has reached the standby or, without one, of the replication.

        It keeps growing even if the wall clock is set back.
        """
        record = self.local.record
        since_ms = record.last_point.taken_ms if record.last_point else record.settings.created_ms
        return max(self._clock.wall() - since_ms / 1000, self._since_point_delivered.seconds)

    @property
    def idle_intervals(self) -> float:
        """The number of replication intervals for which this instance has seen no recovery point reach the standby."""
        return self._since_point_delivered.seconds / self.local.record.settings.interval_seconds

    @property
    def problem(self) -> str:
        """Why this site has been unable to work for some time, or an empty string."""
        if self.is_short_of_space:
            return self._shortage_message
        return str(self.error) if self.error and self._since_free_of_errors.seconds >= _FAILING_SECONDS else ""

    @property
    def is_short_of_space(self) -> bool:
        return self.local.record.settings.role == "primary" and self._since_shortage.seconds < SPACE_PAUSE_SECONDS

    def report_shortage(self, message: str) -> None:
        """Report a shortage of disk space, so that a primary deletes its recovery points to free some.

        It then takes no new ones for SPACE_PAUSE_SECONDS.
        """
        self._shortage_message = message
        self._since_shortage.restart()

    def describe_site(self) -> Site:
        """Collect everything that `decide` needs to know about this site. This performs no I/O."""
        local = self.local
        record = local.record
        members = record.active.values()
        volumes = [local.volumes[each.volume_id] for each in members if each.volume_id in local.volumes]
        published = self.exchange.published
        return Site(
            state=self._describe_state(published),
            published=published,
            desired_role=record.settings.desired_role,
            is_forced=record.settings.is_forced,
            is_deleting=record.settings.is_deleting,
            busy_points=site_facts.find_busy_points(local),
            unsendable_points=self.absences.find_unsendable(self._base, is_full_copy=self._peer_needs_full_copy)
            | site_facts.find_outdated_points(local),
            has_unavailable_volume=not self.absences.refusals.keys().isdisjoint(record.active),
            # The replication *holds* a volume, as at a standby, so that no node can write to it.
            is_held=any(map(local.is_held, record.members)),
            is_in_use=any(map(is_in_use, volumes)),
            is_at_head=site_facts.is_at_newest_point(local),
            is_demotion_interrupted=site_facts.is_demotion_interrupted(local),
            has_lost_volume=site_facts.has_lost_volume(local),
            is_empty=not volumes,
            is_rescued=bool(local.rescued),
            is_due=self._seconds_until_due <= 0,
            is_short_of_space=self.is_short_of_space,
            may_try_last_offer=self._may_try_last_offer and not self.exchange.read_error,
        )

    def _describe_state(self, published: State | None) -> State:
        """Return what this site has to tell the peer now. `published` is what it has told it last."""
        local = self.local
        record = local.record
        settings = record.settings
        problem = self.problem
        if problem and published and published.problem:
            # The text of an error may differ in each attempt, and each change would be published.
            problem = published.problem
        return State(
            id=settings.id,
            role=settings.role,
            # Each promotion raises the term, so that two primaries can tell which was promoted last.
            term=settings.term,
            last_number=record.last_number,
            points=tuple(sorted(local.points)),
            incomplete=local.incomplete.label.id if local.incomplete else None,
            # The points that a forced change of role has given up; see `actions.Preserve` below.
            preserved=settings.preserved,
            # The peer lets its newest point be overwritten only if this site names it. Points that the peer may have
            # are therefore still named after their deletion.
            deleted_points=tuple(sorted(record.shared_points - local.points.keys())),
            offer=self.exchange.uploaded,
            damage=self.exchange.damage,
            peer=self.bucket.peer,
            interval_seconds=settings.interval_seconds,
            problem=problem[: format.MAX_PROBLEM_LENGTH],
            volume_problems=site_facts.describe_lost_blocks(local)
            | self.absences.find_left_out(self._base)
            | site_facts.describe_missing_keys(local),
            confirmation=self._describe_confirmation(),
            needs_full_copy=site_facts.needs_full_copy(local, self._base),
        )

    def _describe_confirmation(self) -> Confirmation | None:
        """Return the confirmation of the newest point: a primary's own, or the one that a standby acknowledges."""
        head = max(self.local.all_points, default=None)
        if head not in self.local.points:
            return None
        if self.local.record.settings.role == "standby":
            return offers.find_confirmation("standby", head, self.peer)
        return self._confirmation if self._confirmation and self._confirmation.point == head else None

    # ---- The loop

    async def run(self) -> None:
        """Work until the replication is removed. Errors are reported and retried without limit."""
        backoff = Backoff(0.5, 15.0)
        self._since_observed.expire()
        self._since_action.restart()
        self._may_try_last_offer = True

        async def attempt() -> None:
            if self.error is None:
                self._since_free_of_errors.restart()
                backoff.reset()
            try:
                await self._work()
            except Exception as error:
                self.error = error if isinstance(error, CurveError) else Internal(repr(error), todo="Report this bug")
                self._since_observed.expire()
                raise
            self.error = None

        def choose_pause() -> float:
            if self.error is None:
                return choose_poll_pause(
                    self.describe_site(),
                    self.peer,
                    since_action=self._since_action.seconds,
                    since_confirmed=self._since_confirmed.seconds,
                    until_due=self._seconds_until_due,
                )
            # Applications are waiting for a forced promotion.
            return min(backoff.next(), 1.0 if self.local.record.settings.is_forced else math.inf)

        await repeat(
            "replication",
            attempt,
            subject=self.local.name,
            interval=choose_pause,
            until=lambda: self.is_removed,
            log=log,
            failure="a replication has failed; will retry",
        )

    async def _work(self) -> None:
        """Read the other site's state, and act until there is nothing to do."""
        await self._observe()
        await self.exchange.try_read_peer()
        has_confirmed = False
        while not self.is_removed:
            await self._observe()
            if (action := decide.decide(self.describe_site(), self.peer)) is None:
                break
            reading = None
            if isinstance(action, actions.TakePoint):
                # A point is due. If no volume has changed since the last one, that point is confirmed instead.
                # If publishing takes longer than the interval, confirming again would keep the peer from being read.
                if has_confirmed:
                    break
                self.exchange.check_read()
                reading = await self._idle_watch.read()
                if reading and self._confirm_if_idle(reading):
                    has_confirmed = True
                    continue
            try:
                await self._perform(action, reading)
            finally:
                self.transfer = None
            if not isinstance(action, actions.Publish):
                self._since_action.restart()
            # Publishing and sending only read the volumes. Any other action may have changed them, so they must be read
            # before the next decision.
            if not isinstance(action, actions.Publish | actions.Send):
                self._since_observed.expire()
        if not self.is_removed:
            self.exchange.check_read()

    async def _observe(self) -> None:
        """Read the volumes again if that is due, and update the last point."""
        local = self.local
        settings = self.local.record.settings
        # A demotion waits until no node uses the volumes, which should be noticed at once.
        max_age_seconds = _OBSERVE_SECONDS if settings.role == settings.desired_role else 0.5
        if self._since_observed.seconds >= max_age_seconds:
            await local.observe()
            if settings.role == "primary":
                # A point that has lost a snapshot is useless here, and would take space until the next one.
                await local.delete_stray_snapshots()
            else:
                await membership.retire_damaged(local)
            # Copy the record into the volumes' labels, from which it is rebuilt after a restore of the metadata.
            await record_labels.synchronize(local)
            if self.error or self.absences.refusals or settings.role != settings.desired_role:
                await self.absences.check()
            self._since_observed.restart()
        await self._update_last_point(settings)
        await self._apply_confirmation(settings)
        self.is_observed = True

    async def _update_last_point(self, settings: records.Settings) -> None:
        """Store the *last point*, the newest that has reached the standby, if it has changed."""
        local = self.local
        received = [each for each in local.points if each.author != settings.id]
        acknowledged = [each for each in local.points if self.peer and each in self.peer.points]
        newest = max([*received, *acknowledged], default=None)
        if not newest or not self._replaces_last_point(newest, settings):
            return
        last = LastPoint(newest, local.points[newest].label.taken_ms)
        # The sizes are in the point's offer, whichever site has made it.
        for offer in (self.exchange.uploaded, self.peer.offer if self.peer else None):
            if offer and offer.point == newest:
                last = replace(last, changed_bytes=offer.changed_bytes, uploaded_bytes=offer.uploaded_bytes)
        await self._save_last_point(last)

    async def _apply_confirmation(self, settings: records.Settings) -> None:
        """Advance the time of the last point if both sites know a new confirmation of it."""
        last = self.local.record.last_point
        if last is None or last.id not in self.local.points:
            return
        confirmation = offers.find_confirmation(settings.role, last.id, self.peer)
        if confirmation and confirmation != self._delivered_confirmation:
            # The other site's clock may be ahead, which must not give the point a negative age.
            await self._save_last_point(LastPoint(last.id, min(confirmation.at_ms, int(self._clock.wall() * 1000))))
            self._delivered_confirmation = confirmation
            self._since_confirmed.restart()

    async def _save_last_point(self, last: LastPoint) -> None:
        await self.local.save(replace(self.local.record, last_point=last))
        self._since_point_delivered.restart()
        self._schedule.note_delivered()
        self._note_progress()

    def _replaces_last_point(self, point: PointId, settings: records.Settings) -> bool:
        last = self.local.record.last_point
        if last is None or point > last.id:
            return True
        # An older point counts if a standby has lost a volume of its last one, because it would fail over to that.
        return settings.role == "standby" and last.id not in self.local.points

    def _note_progress(self) -> None:
        self.error = None
        self._since_free_of_errors.restart()

    # ---- Actions

    async def _perform(self, action: actions.Action, reading: Reading | None) -> None:
        """Perform an action. `reading` has the content versions from just before a `TakePoint`, if they are known."""
        local = self.local
        match action:
            case actions.TakePoint(number):
                began = self._clock.monotonic()
                await self._take_point(number, reading)
                self._schedule.note_taken(began)
            case actions.Send():
                sent = local.points[action.point]
                site_facts.check_not_rescued(local, sent)
                self.exchange.check_read()
                # Record this first, so that the state names the point even if it is deleted while the peer has it.
                await local.save(local.record.with_sent_point(action.point))
                self.transfer = sender = Sender(local, self.bucket, self._transfer_state, self._note_progress)
                # `repaired` is set if the last upload answered a report of damage. After a second report, the sender
                # distrusts the volume's remaining objects too.
                was_repaired = bool(self.exchange.uploaded and self.exchange.uploaded.repaired)
                # A repair changes the offer's objects, so it must not be announced again before the check below.
                self.exchange.uploaded = None
                offer = await sender.send(action, was_repaired=was_repaired)
                # An upload waits during an outage, so it may have read its remainder from the survivor of a rescue.
                await local.observe()
                site_facts.check_not_rescued(local, sent)
                self.exchange.uploaded = offer
            case actions.Publish(state):
                await self.exchange.publish(state)
            case actions.Receive(offer):
                self.exchange.check_read()
                await self._receive(offer)
            case actions.DeletePoints(points):
                # A point that is given up unsent is replaced at once, instead of after another interval.
                if max(local.points) in points:
                    self._schedule.make_due()
                await local.delete_points(points)
            case actions.Demote(number):
                await promotion.demote(local, number)
            # Keep a point that the peer may lack, in snapshots that only a user deletes.
            case actions.Preserve(point):
                await reverting.preserve(local, local.all_points[point])
                await local.save(local.record.with_preserved_point(point))
            # The forced promotion or demotion is finished or impossible. Later changes of the role are ordinary ones
            # again.
            case actions.EndForce():
                await local.save(local.record.with_settings(is_forced=False))
            case actions.Promote(point, term):
                await self._promote(point, term)
            # Stop holding the volumes, so that nodes can write to them.
            case actions.Release():
                await holding.release(local, local.record.members)
            case actions.Remove():
                await membership.remove(local)
                with suppress(NoBackupStore):
                    await self.bucket.clear()
                await local.context.site_keys.note(local.name, None)
                await local.context.table.write_state(records.PREFIX + local.name, None)
                self.is_removed = True

    def _confirm_if_idle(self, reading: Reading) -> bool:
        """Confirm the newest point if both sites have it and a new one would equal it. Return whether that is so."""
        head = max(self.local.points, default=None)
        peer = self.peer
        if head is None or peer is None or peer.head != head or peer.incomplete or peer.needs_full_copy:
            return False
        if not self._idle_watch.is_current(head, reading):
            return False
        # Poll eagerly for the acknowledgement, unless the standby has not even answered the previous confirmation.
        if peer.confirmation == self._describe_confirmation():
            self._since_action.restart()
        self._confirmation = Confirmation(head, max(0, int((self._clock.wall() - reading.age_seconds) * 1000)))
        self._schedule.note_taken(self._clock.monotonic(), reading.age_seconds)
        return True

    async def _take_point(self, number: int, before: Reading | None) -> None:
        """Take a point of the volumes that can take part, and carry the last snapshots of the others."""
        local = self.local
        point = await local.reserve_point(number)
        base = self._base
        left_out = self.absences.find_left_out(base)
        carried = self.absences.find_carried(left_out, None if self._peer_needs_full_copy else base)
        members = [each for uid, each in local.record.active.items() if uid not in left_out or uid in carried]
        taken_ms = int(self._clock.wall() * 1000)
        await local.take_point(point, taken_ms, members, check_marks=False, carried=carried.values())
        self._idle_watch.note_point(point, None if left_out else before)

    async def _promote(self, point: PointId, term: int) -> None:
        """Become the primary, unless the grounds for that decision have changed. `decide` is then asked again."""
        if not self.local.record.settings.is_forced:
            # The other site may have called the move off since its state was last read.
            decided_on = self.peer
            await self.exchange.read_peer()
            if self.peer != decided_on:
                return
        if await promotion.promote(self.local, point, term=term):
            self._schedule.make_due()
            self.exchange.damage = None

    async def _receive(self, offer: Offer) -> None:
        """Apply the other site's offer. During a forced promotion, give up after _FINISH_SECONDS."""
        is_forced = self.local.record.settings.is_forced

        def note_progress() -> None:
            self._note_progress()
            # Without a point to fall back on, keep going for as long as objects arrive.
            if is_forced and not self.local.points and not limit.expired():
                limit.reschedule(asyncio.get_running_loop().time() + _FINISH_SECONDS)

        self._may_try_last_offer = False
        self.transfer = receiver = Receiver(self.local, self.bucket, self._transfer_state, note_progress)
        try:
            async with asyncio.timeout(_FINISH_SECONDS if is_forced else None) as limit:
                await receiver.receive(offer)
        except TimeoutError:
            raise DeadlineExceeded("timed out receiving the newest recovery point; using the one before") from None
        finally:
            self.exchange.damage = receiver.damage
