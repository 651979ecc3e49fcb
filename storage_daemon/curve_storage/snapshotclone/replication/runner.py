"""Run one replication at this site: observe both sites, ask `decide` for an action, perform it, and repeat.

Only the monotonic clock decides when something happens. Wall times are merely reported.

A *point* is a snapshot of all volumes at one instant, and a site's *head* is its newest complete one. The sites talk
only through the *store*, their common backup target, in which each *publishes* its state. The sender uploads the
changes of a point and announces them in its state as an *offer*. The receiver *acknowledges* the point by listing it in
its own. The *peer* is the other site. A *forced* promotion is a failover, which must work without the peer and the
store.

An offer holds the changes since its *base*, a point that both sites have. If one of its objects is damaged, the
receiver says so in its state, and the sender *repairs* the offer by uploading that object again.

The volumes of a standby are *held*: they are attached to the replication, so that no node can write to them. The MDS
stores with each held volume a *mark* of what it contains, such as `AtPoint`. A point is *incomplete* if snapshots of it
are missing. To *preserve* a point is to keep its content in snapshots that only a user deletes. The *term* counts
promotions. A *deposed* instance of this service has lost its leadership, but may still be running.

`decide` explains the protocol and each action, and `decide.Site` the fields that `describe_site` fills in.
"""

from __future__ import annotations

import asyncio
import math
import secrets
from contextlib import suppress

from msgspec.structs import replace

from curve_storage.aio.backoff import Backoff
from curve_storage.aio.repeat import repeat
from curve_storage.errors import Corruption, CurveError, DeadlineExceeded, Internal, NoBackupStore, NoSpace
from curve_storage.model.standby_content import AtPoint, PointId
from curve_storage.snapshotclone.replication import decide, format, records
from curve_storage.snapshotclone.replication.bucket import Bucket
from curve_storage.snapshotclone.replication.format import Damage, Offer, State
from curve_storage.snapshotclone.replication.records import LastPoint
from curve_storage.snapshotclone.replication.transfer import Transfer
from curve_storage.snapshotclone.replication.volumes import LocalVolumes, is_in_use
from curve_storage.snapshotclone.steps.slots import TransferState
from curve_storage.snapshotclone.store.repository import UNREADABLE
from curve_storage.telemetry import logs

STANDBY_POLL_SECONDS = 3.0
"""How often a standby reads the peer's state. This adds to the age of each point.

S3 bills for requests, so a site polls faster only while it expects an answer.
"""
_PRIMARY_POLL_SECONDS = 15.0
_EAGER_POLL_SECONDS = 1.0
_EAGER_SECONDS = 30.0
"""For this long after an action, a site that expects an answer polls every `_EAGER_POLL_SECONDS`."""
_OBSERVE_SECONDS = 30.0
"""How often the volumes are read from the MDS if no action has changed them and the role is not changing."""
_REPUBLISH_SECONDS = 90.0
"""An unchanged state is written again, in case it was damaged or a deposed instance has replaced it."""
_REPEAT_SECONDS = 20.0
"""The same, while an offer is waiting for its acknowledgement."""
_OUTDATED_SECONDS = 120.0
"""For how long a state of the peer that has gone backwards is refused.

If the store has merely returned an old object, the peer replaces it within `_REPUBLISH_SECONDS`. A state that stays for
longer is therefore true.
"""
_FAILING_SECONDS = 10.0
"""Errors that end sooner, such as a snapshot that took too long, are not reported as a `problem`."""
_FINISH_SECONDS = 10.0
"""For how long a forced promotion tries to receive the last offer before it uses the previous point.

If the site has no point to fall back on, the time starts again with each object that it receives.
"""
SPACE_PAUSE_SECONDS = 600.0
"""How long a primary takes no points after it was last short of space."""

log = logs.get("snapshotclone")


class Runner:
    """The work of one replication. `run` may be cancelled at any moment, and then be called again.

    Attributes:
        peer: The other site's state as it was last read.
        is_observed: Whether the volumes have been read since this instance became active.
        is_removed: Whether the replication has been deleted completely.
    """

    def __init__(self, local: LocalVolumes, bucket: Bucket) -> None:
        self.local = local
        self.bucket = bucket
        self.peer: State | None = None
        self.transfer: Transfer | None = None
        self.error: CurveError | None = None
        self.is_observed = False
        self.is_removed = False
        self._clock = local.context.clock
        self._transfer_state = TransferState(is_urgent=False)
        # What this site has uploaded, the damage that it reports in the peer's offer, and its state in the store.
        self._offer: Offer | None = None
        self._damage: Damage | None = None
        self._published: State | None = None
        # Why the peer's state could not be read. It is raised late, so that actions that need no store still run.
        self._read_error: CurveError | None = None
        # Whether a forced promotion may still try to receive the last offer. It gets one attempt for each `run`.
        self._may_finish = True
        self._shortage = ""
        # How long the last point took from being taken to being acknowledged.
        self._delivery_seconds = 0.0
        # The monotonic times of the latest events. -inf means that the event counts as long ago.
        now = self._clock.monotonic()
        self._taken_at = -math.inf  # This site began to take a point.
        self._observed_at = -math.inf  # The volumes were read from the MDS.
        self._published_at = -math.inf  # The state was written to the store.
        self._short_at = -math.inf  # A shortage of space was reported.
        self._acted_at = now  # An action other than publishing was performed.
        self._worked_at = now  # The replication was free of errors.
        self._last_point_at = now  # A point reached the standby.
        # Since when the peer's state has been older than one that was read before, or inf if it is not.
        self._outdated_at = math.inf

    # ---- What the site knows

    def _since(self, moment: float) -> float:
        return self._clock.monotonic() - moment

    @property
    def _seconds_until_due(self) -> float:
        """The time until the next point, which should reach the standby when the last one is one interval old.

        The point is therefore taken early by the time that the last delivery took, but by at most half an interval.
        """
        interval = self.local.record.settings.interval_seconds
        return interval - min(self._delivery_seconds, interval / 2) - self._since(self._taken_at)

    @property
    def age_seconds(self) -> float:
        """The age of the newest recovery point that has reached the standby or, without one, of the replication.

        It keeps growing even if the wall clock is set back.
        """
        record = self.local.record
        since_ms = record.last_point.taken_ms if record.last_point else record.settings.created_ms
        return max(self._clock.wall() - since_ms / 1000, self._since(self._last_point_at))

    @property
    def idle_intervals(self) -> float:
        """The number of replication intervals for which this instance has seen no recovery point reach the standby."""
        return self._since(self._last_point_at) / self.local.record.settings.interval_seconds

    @property
    def problem(self) -> str:
        """Why this site has been unable to work for some time, or an empty string."""
        if self.is_short_of_space:
            return self._shortage
        return str(self.error) if self.error and self._since(self._worked_at) >= _FAILING_SECONDS else ""

    @property
    def is_short_of_space(self) -> bool:
        return self.local.record.settings.role == "primary" and self._since(self._short_at) < SPACE_PAUSE_SECONDS

    def report_shortage(self, message: str) -> None:
        """Report a shortage of disk space, so that a primary deletes its recovery points to free some.

        It then takes no new ones for SPACE_PAUSE_SECONDS.
        """
        self._shortage = message
        self._short_at = self._clock.monotonic()

    def describe_site(self) -> decide.Site:
        """Collect everything that `decide` needs to know about this site. This performs no I/O."""
        local = self.local
        record = self.local.record
        settings = self.local.record.settings
        tasks = local.context.table.tasks.values()
        # The snapshots that backups and full copies are reading. Their points must not be deleted yet.
        being_read = {(task.source.volume_id, task.source.sn) for task in tasks if not task.ended}
        volumes = [local.volumes[each.volume_id] for each in record.active.values() if each.volume_id in local.volumes]
        # Once the published state has expired, it counts as missing, so that `decide` publishes it again.
        lifetime = _REPEAT_SECONDS if self._offer or (self.peer and self.peer.offer) else _REPUBLISH_SECONDS
        published = self._published if self._since(self._published_at) < lifetime else None
        # While a problem lasts, keep the text that was published for it. The text of an error may differ in each
        # attempt, and each change would make `decide` publish again.
        problem = self.problem and ((published.problem if published else "") or self.problem)
        return decide.Site(
            state=State(
                id=settings.id,
                role=settings.role,
                term=settings.term,
                last_number=record.last_number,
                points=tuple(sorted(local.points)),
                incomplete=local.incomplete.label.id if local.incomplete else None,
                preserved=settings.preserved,
                # The peer lets its head be overwritten only if this site names that point, which proves that the data
                # here continues from it. Points that the peer may have are therefore still named after their deletion.
                deleted_points=tuple(sorted(record.shared_points - local.points.keys())),
                offer=self._offer,
                damage=self._damage,
                peer=self.bucket.peer,
                interval_seconds=settings.interval_seconds,
                problem=problem[: format.MAX_PROBLEM_LENGTH],
            ),
            published=published,
            desired_role=settings.desired_role,
            is_forced=settings.is_forced,
            is_deleting=settings.is_deleting,
            busy_points=frozenset(
                key
                for key, point in local.points.items()
                if any((each.volume_id, each.sn) in being_read for each in point.snapshots.values())
            ),
            # `local.content` returns a volume's mark, which only a held volume has.
            is_held=any(map(local.content, record.members)),
            is_in_use=any(map(is_in_use, volumes)),
            is_at_head=bool(local.points)
            and set(map(local.content, record.active.values())) == {AtPoint(max(local.points))},
            is_demotion_interrupted=local.is_demotion_interrupted(),
            # An incomplete point that has some snapshots was complete once. One without any was received, but its
            # snapshots have not been taken yet.
            has_lost_volume=bool(local.incomplete and local.incomplete.snapshots),
            is_empty=not volumes,
            is_due=self._seconds_until_due <= 0,
            is_short_of_space=self.is_short_of_space,
            may_finish=self._may_finish and not self._read_error,
        )

    # ---- The loop

    async def run(self) -> None:
        """Work until the replication is removed. Errors are reported and retried without limit."""
        backoff = Backoff(0.5, 15.0)
        self._observed_at = -math.inf
        self._acted_at = self._clock.monotonic()
        self._may_finish = True

        async def attempt() -> None:
            if self.error is None:
                self._worked_at = self._clock.monotonic()
                backoff.reset()
            try:
                await self._work()
            except Exception as error:
                self.error = error if isinstance(error, CurveError) else Internal(repr(error), todo="Report this bug")
                self._observed_at = -math.inf
                raise
            self.error = None

        def choose_pause() -> float:
            if self.error is None:
                return self._choose_pause()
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
        try:
            self.peer = await self._read_peer()
            self._read_error = None
        except CurveError as error:
            self._read_error = error
        while not self.is_removed:
            await self._observe()
            if (action := decide.decide(self.describe_site(), self.peer)) is None:
                break
            try:
                await self._perform(action)
            finally:
                self.transfer = None
            if not isinstance(action, decide.Publish):
                self._acted_at = self._clock.monotonic()
            # Publishing and sending only read the volumes. Any other action may have changed them, so they must be read
            # before the next decision.
            if not isinstance(action, decide.Publish | decide.Send):
                self._observed_at = -math.inf
        self._check_store()

    async def _read_peer(self) -> State | None:
        """Return the other site's state, or raise Corruption for a while if its newest point has become older.

        An outdated state may have no point in common with this site, so acting on it could start a needless full copy.
        """
        state = await self.bucket.read_peer()
        if decide.has_gone_backwards(self.peer, state):
            self._outdated_at = min(self._outdated_at, self._clock.monotonic())
            if self._since(self._outdated_at) < _OUTDATED_SECONDS:
                raise Corruption("the backup target has an outdated state of the other site; waiting for a newer one")
        self._outdated_at = math.inf
        return state

    def _check_store(self) -> None:
        """Raise the error with which reading the other site's state has failed, if it has.

        `peer` then still has an earlier state, on which no point may be taken, sent or received. Actions that are
        local, such as a forced promotion, skip this check.
        """
        if self._read_error and not self.is_removed:
            raise self._read_error

    def _choose_pause(self) -> float:
        """Return the seconds until the next poll of the store, after a round without errors."""
        site = self.describe_site()
        own = site.state
        is_changing = site.state.role != site.desired_role
        expects_answer = is_changing or not self.peer or decide.find_outgoing(own, self.peer)
        if expects_answer and self._since(self._acted_at) < _EAGER_SECONDS:
            return _EAGER_POLL_SECONDS
        if own.role == "standby" or is_changing:
            return min(STANDBY_POLL_SECONDS, (self.peer or own).interval_seconds / 2)
        until_due = self._seconds_until_due
        return min(_PRIMARY_POLL_SECONDS, until_due if until_due > 0 else own.interval_seconds)

    async def _observe(self) -> None:
        """Read the volumes again if that is due, and update the last point."""
        local = self.local
        settings = self.local.record.settings
        # A demotion waits until no node uses the volumes, which should be noticed at once.
        max_age_seconds = _OBSERVE_SECONDS if settings.role == settings.desired_role else 0.5
        if self._since(self._observed_at) >= max_age_seconds:
            await local.observe()
            if settings.role == "primary":
                # A point that has lost a snapshot is useless here, and would take space until the next one.
                await local.delete_stray_snapshots()
            # Copy the record into the volumes' labels, from which it is rebuilt after a restore of the metadata.
            await local.synchronize()
            self._observed_at = self._clock.monotonic()
        await self._update_last_point(settings)
        self.is_observed = True

    async def _update_last_point(self, settings: records.Settings) -> None:
        """Store the newest point that this site has received or the other site has acknowledged, if it has changed."""
        local = self.local
        received = [each for each in local.points if each.author != settings.id]
        acknowledged = [each for each in local.points if self.peer and each in self.peer.points]
        newest = max([*received, *acknowledged], default=None)
        last = local.record.last_point
        # A standby that has lost a volume of its last point would fail over to the one before.
        is_lost = last is not None and settings.role == "standby" and last.id not in local.points
        if newest and (last is None or newest > last.id or is_lost):
            last = LastPoint(newest, local.points[newest].label.taken_ms)
            for offer in (self._offer, self.peer.offer if self.peer else None):
                if offer and offer.point == newest:
                    last = replace(last, changed_bytes=offer.changed_bytes, uploaded_bytes=offer.uploaded_bytes)
            await local.save(replace(local.record, last_point=last))
            self._last_point_at = self._clock.monotonic()
            self._delivery_seconds = self._since(self._taken_at)
            self._note_progress()

    def _note_progress(self) -> None:
        self.error = None
        self._worked_at = self._clock.monotonic()

    # ---- Actions

    async def _perform(self, action: decide.Action) -> None:
        local = self.local
        match action:
            case decide.TakePoint(number):
                self._check_store()
                began = self._clock.monotonic()
                point = await self._reserve(number)
                await local.take_point(point, self._now_ms(), local.record.active.values(), is_held=False)
                self._taken_at = began
            case decide.Send():
                self._check_store()
                # Record this first, so that the state names the point even if it is deleted while the peer has it.
                await local.save(local.record.with_sent_point(action.point))
                self.transfer = Transfer(local, self.bucket, self._transfer_state, self._note_progress)
                was_repaired = bool(self._offer and self._offer.repaired)
                self._offer = await self.transfer.send(action, was_repaired=was_repaired)
            case decide.Publish(state):
                await self._publish(state)
            case decide.Receive(offer):
                self._check_store()
                await self._receive(offer)
            case decide.DeletePoints(points):
                await local.delete_points(points)
            case decide.Demote(number):
                await self._demote(number)
            case decide.Preserve(point):
                await local.preserve(local.all_points[point])
                await local.save(local.record.with_preserved_point(point))
            # The forced promotion or demotion is finished or impossible. Later changes of the role are ordinary ones
            # again.
            case decide.EndForce():
                await local.save(local.record.with_settings(is_forced=False))
            case decide.Promote(point, term):
                await self._promote(point, term)
            case decide.Release():
                await local.release(local.record.members)
            case decide.Remove():
                await local.remove()
                with suppress(NoBackupStore):
                    await self.bucket.clear()
                await local.context.table.write_state(records.PREFIX + local.name, None)
                self.is_removed = True

    def _now_ms(self) -> int:
        return int(self._clock.wall() * 1000)

    async def _reserve(self, number: int) -> PointId:
        """Return the ID for a new point, after storing its number.

        A request for snapshots that has timed out may still complete. The next point gets a higher number even after a
        crash, so the delayed one never counts as newer.
        """
        await self.local.save(replace(self.local.record, last_number=number))
        return PointId(number, self.local.record.settings.id, secrets.token_hex(4))

    async def _promote(self, point: PointId, term: int) -> None:
        """Revert the volumes to `point` and become the primary, unless the grounds for that decision have changed."""
        local = self.local
        if not local.record.settings.is_forced:
            # The other site may have called the move off since its state was last read.
            known = self.peer
            self.peer = await self._read_peer()
            if self.peer != known:
                return
        await local.return_to(local.points[point])
        # Start over if a newer point has appeared, so that `decide` promotes from that one. An interrupted receive may
        # have requested its snapshots, which the MDS has taken only now. The peer would think that the volumes here
        # have its writes. No such point can appear after this check: the MDS takes the snapshots only while the volumes
        # are marked with their point, and `return_to` has changed the marks.
        await local.observe()
        if max(local.points, default=None) != point:
            return
        # Volumes that are not part of this point leave the replication.
        await local.retire_others(local.points[point].snapshots)
        # The writes of any later point are no longer in the volumes, so the record must stop naming such points.
        record = local.record.returned_to(LastPoint(point, local.points[point].label.taken_ms))
        # A peer accepts an offer only if this site's state names the peer's head. This point becomes that head if the
        # peer loses a later one. `sent_points` keeps it named after its deletion, so it is added even if not sent.
        record = record.with_sent_point(point)
        await local.save(record.with_role("primary").with_settings(term=term, is_forced=False))
        # This makes the new primary's first point due at once.
        self._taken_at = -math.inf
        self._damage = None
        log.info("promoted a replication", replication=local.name, point=local.snapshot_name(point))

    async def _demote(self, number: int) -> None:
        """Take the volumes from their nodes, take a final point with this number, and become a standby."""
        local = self.local
        if members := local.record.active.values():
            point = await self._reserve(number)
            await local.take_from_nodes(point)
            await local.take_point(point, self._now_ms(), members, is_held=True)
        else:
            # Without volumes there can be no final point. Delete the older ones, so that the other site does not
            # mistake one of them for it and promote itself from outdated data.
            await local.delete_points(local.all_points)
        await local.save(local.record.with_role("standby"))
        log.info("demoted a replication", replication=local.name)

    async def _publish(self, state: State) -> None:
        """Delete the uploads that are no longer on offer, and write this site's state to the store."""
        # Publish even if the peer's state is damaged or outdated. If both states are, each site would otherwise wait
        # for the other. The uploads are then left alone, because it is unknown which of them the peer needs.
        if not isinstance(self._read_error, UNREADABLE):
            self._check_store()
            # Delete first, because that makes room in a full store. Keep only the objects of `send`, which is what the
            # peer needs next. Their upload may have been interrupted.
            #
            # `self._offer` is the last finished upload. `state.offer` is the same, or None if it is not to be
            # announced, as during a repair. Such an upload is still needed, so `send` is derived from `self._offer`.
            send = decide.find_outgoing(replace(state, offer=self._offer), self.peer)
            if send is None or (self._offer and (send.point, send.base) != (self._offer.point, self._offer.base)):
                self._offer = None
            if self._offer is None:
                await self.bucket.keep_only(format.derive_id(send.point, send.base) if send else None)
        await self.local.context.table.confirm_leadership()
        # If the write fails, it is unknown which state the store has.
        self._published = None
        try:
            await self.bucket.publish(state)
        except NoSpace:
            # The peer's offer may be what fills the store. The peer deletes it only after reading the acknowledgement,
            # for which there is no room. This attempt fails in any case, but prepares the next ones to get out of that.
            if self.peer and self.peer.offer and self.peer.offer.point in state.points:
                # The offer has been received, so delete it on the peer's behalf.
                await self.bucket.delete_received(self.peer.offer.id)
            elif decide.find_incoming(state, self.peer):
                # `decide` receives only after publishing. Count the state as published, so that it receives next.
                self._published, self._published_at = state, self._clock.monotonic()
            raise
        self._published, self._published_at = state, self._clock.monotonic()

    async def _receive(self, offer: Offer) -> None:
        """Apply the other site's offer. During a forced promotion, give up after _FINISH_SECONDS."""

        def note_progress() -> None:
            self._note_progress()
            if is_forced and not self.local.points and not limit.expired():
                limit.reschedule(asyncio.get_running_loop().time() + _FINISH_SECONDS)

        is_forced = self.local.record.settings.is_forced
        self._may_finish = False
        self.transfer = transfer = Transfer(self.local, self.bucket, self._transfer_state, note_progress)
        try:
            async with asyncio.timeout(_FINISH_SECONDS if is_forced else None) as limit:
                await transfer.receive(offer)
        except TimeoutError:
            raise DeadlineExceeded("timed out receiving the newest recovery point; using the one before") from None
        finally:
            self._damage = transfer.damage
