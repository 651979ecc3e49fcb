"""Which of several processes is the leader, by leases in etcd.

Every candidate holds a key `<key>/<lease id>` that vanishes with its lease; the one with the smallest create revision
leads, the others wait until theirs is the smallest. A winner reads its own key once more before it acts, since no key
before it may also mean that all leases have expired, its own included.

Two things keep a second leader out: a leader counts its time from the moment it *sent* its last successful renewal, so
it stops before etcd can let the lease expire; and its writes are transactions guarded by the create revision of its key
(see guarded.py), so that even a process that was paused after its last check changes nothing.

A leader that has stopped so is *in doubt*: often only the answers were late, or etcd had no leader of its own, after
which it gives every lease its full time again. It does nothing but ask. A lease that is renewed has never expired, so
nobody else has led, and the same term goes on with all that the process holds in memory.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

import msgspec

from curve_storage.clock import Clock, to_next
from curve_storage.coordination.candidates import Reading, Roll
from curve_storage.coordination.etcd import EtcdClient
from curve_storage.coordination.model import Compare, KeyValue, Lease
from curve_storage.errors import CurveError, InvalidArgument, NotLeader
from curve_storage.telemetry import logs, metrics

_PAUSE = 0.25
DOUBT = 2
"""For so many times its lease a candidate stays in doubt. Others wait for that only if its renewals reach etcd."""
_leader_gauge = metrics.gauge("curve_election_leader", "1 while this process is the leader")
_won = metrics.counter("curve_election_won_total", "Times this process became the leader")
_resumed = metrics.counter("curve_election_resumed_total", "Times the leader went on after its lease was in doubt")

log = logs.get("coordination.election")


class Candidate(msgspec.Struct, frozen=True):
    """value: what the candidate wants others to know, e.g. its address. term: grows with every new leader. level: the
    feature level it knows, 0 when it does not say."""

    name: str
    value: str
    term: int = 0
    level: int = 0


class Election:
    """One candidate. ttl, margin in seconds: the lease, and how long before its end the leader stops by itself.
    `on_resumed` is told the seconds of a doubt that has ended well, before anything else goes on."""

    def __init__(
        self,
        client: EtcdClient,
        key: bytes,
        name: str,
        value: str,
        ttl: float,
        clock: Clock,
        *,
        margin: float | None = None,
        level: int = 0,
    ) -> None:
        self._client = client
        self._key = key.rstrip(b"/")
        self._name = name
        self._value = value
        self._level = level
        self._ttl = ttl
        self._clock = clock
        self._margin = max(0.2, ttl / 10) if margin is None else margin
        if not 0 < self._margin < ttl / 2:
            raise InvalidArgument(
                f"a margin of {self._margin:g} s does not fit a lease of {ttl:g} s", todo="Choose a longer lease"
            )
        self._lease: Lease | None = None
        self._own = b""
        self._revision = 0
        self._deadline = 0.0  # monotonic; before it the lease cannot have expired
        self._leading = False
        self._lost = asyncio.Event()
        self._lost_reason = ""
        self._news = asyncio.Event()  # of the lease
        self.on_resumed: Callable[[float], None] = lambda seconds: None
        self._renewing: asyncio.Task[None] | None = None
        self._checking: asyncio.Task[None] | None = None
        self._following: asyncio.Task[None] | None = None
        self._roll = Roll(client, self._key + b"/")

    # ---- the leader's view

    def is_leader(self) -> bool:
        return self._leading and self._clock.monotonic() < self._deadline

    async def settled(self) -> None:
        """Waits while the leader is in doubt; afterwards it leads, or has lost."""
        while self._leading and not self.is_leader():
            self._news.clear()
            await self._news.wait()

    @property
    def lease_id(self) -> int:
        return self._lease.id if self._lease is not None else 0

    @property
    def term(self) -> int:
        """The create revision of the own key: higher for every later leader. 0 when not a candidate."""
        return self._revision

    @property
    def key(self) -> bytes:
        """The own key in etcd while a candidate."""
        return self._own

    def commit_key(self, slot: int) -> bytes:
        """Where GuardedStore keeps the mark of a commit slot: beside the candidates' keys, under the same lease."""
        return self._key + b".commit/%016x/%d" % (self.lease_id, slot)

    @property
    def guard(self) -> Compare:
        """True in etcd exactly as long as this candidate leads. Raises NotLeader when it certainly does not."""
        if not self.is_leader():
            raise NotLeader("this process is not the leader", todo="Ask the leader")
        return Compare.created(self._own, self._revision)

    async def wait_lost(self) -> str:
        """Returns the reason, in a sentence, when leadership is lost (at once when it is not held)."""
        if not self._leading:
            return self._lost_reason or "not elected"
        await self._lost.wait()
        return self._lost_reason

    def abandon(self, reason: str) -> None:
        """Stops leading at once, without waiting for etcd; `resign` or `campaign` clean up."""
        if self._leading:
            _leader_gauge.set(0)
            log.warning("leadership lost", name=self._name, term=self._revision, reason=reason)
        self._leading = False
        self._deadline = 0.0
        self._lost_reason = self._lost_reason or reason
        self._lost.set()
        self._news.set()

    # ---- campaigning

    async def campaign(self) -> None:
        """Returns when this candidate leads. Waits without end, through failures of etcd; cancel it to give up."""
        if self._leading:
            await self.resign()
        while True:
            try:
                if await self._try():
                    log.info("elected", name=self._name, term=self._revision)
                    return
            except CurveError as error:
                log.warning("campaign interrupted", name=self._name, error=str(error))
                await self._withdraw("the campaign was interrupted")
                await asyncio.sleep(_PAUSE)
            except BaseException:
                await self._withdraw("the campaign was cancelled")
                raise

    async def _try(self) -> bool:
        await self._withdraw("a new campaign")
        sent = self._clock.monotonic()
        lease = self._lease = await self._client.grant(self._ttl)
        self._deadline = sent + lease.ttl - self._margin
        self._lost = asyncio.Event()
        self._lost_reason = ""
        self._own = self._key + b"/%016x" % lease.id
        self._renewing = asyncio.get_running_loop().create_task(self._renew(lease))
        self._renewing.add_done_callback(self._renewals_ended)
        body = msgspec.json.encode({"name": self._name, "value": self._value, "level": self._level})
        result = await self._client.txn(
            [Compare.absent(self._own)],
            {self._own: body},
            lease=lease.id,
            otherwise_get=[self._own],
            repeatable=True,
        )
        if result.succeeded:
            self._revision = result.revision
        else:  # an earlier attempt of this very transaction took effect
            mine = result.found[0]
            assert mine is not None
            self._revision = mine.create_revision
        self._following = asyncio.get_running_loop().create_task(self._roll.follow())
        while not self._lost.is_set():
            reading = await self._roll.next()
            # A reading that was under way when the own key was made need not show who came just before.
            if reading.revision >= self._revision and not self._behind(reading):
                break
        # Winning may only mean that every lease has expired, this one included: look at the own key again.
        mine = await self._client.get(self._own)
        if mine is None or mine.create_revision != self._revision or self._lost.is_set():
            return False
        self._leading = True
        if not self.is_leader():  # the answers took longer than the lease
            self._leading = False
            return False
        _leader_gauge.set(1)
        _won.inc()
        return True

    def _behind(self, reading: Reading) -> bool:
        return any(kv.create_revision < self._revision for kv in reading.keys)

    # ---- renewing

    async def _renew(self, lease: Lease) -> None:
        """Renews the lease every third of it; every other time the own key is checked."""
        clock = self._clock
        least, most = lease.ttl / 5, lease.ttl / 2
        interval, attempt, renewed = lease.ttl / 3, least, 0
        while True:
            now = clock.monotonic()
            await asyncio.sleep(min(to_next(interval, now), max(self._deadline - attempt - now, least / 10)))
            sent = clock.monotonic()
            if self._given_up(lease):
                self.abandon("the lease could not be renewed in time")
                return
            try:
                ttl = await self._client.renew(lease.id, deadline=attempt, attempt=attempt)
            except CurveError as error:
                log.info("lease not renewed yet", name=self._name, error=str(error))
                # Short at first, to leave a member that is gone. But where all are slow, haste hears no answer at all.
                interval, attempt = min(0.1, lease.ttl / 10), min(most, 2 * attempt)
                continue
            if ttl <= 0:
                self.abandon("the lease has expired")
                return
            interval, attempt = lease.ttl / 3, min(most, max(least, 3 * (clock.monotonic() - sent)))
            renewed += 1
            resumed = not self._given_up(lease) and self._extend(sent + ttl - self._margin)
            if (resumed or not renewed % 2) and (self._checking is None or self._checking.done()):
                self._checking = asyncio.get_running_loop().create_task(self._check(lease))

    def _renewals_ended(self, task: asyncio.Task[None]) -> None:
        """After a defect nobody would end the doubt."""
        if not task.cancelled() and (error := task.exception()) is not None:
            log.error("the lease is not renewed any more", name=self._name, exc_info=error)
            self.abandon(f"the renewal of the lease has failed with {error!r}")

    def _given_up(self, lease: Lease) -> bool:
        return self._lost.is_set() or self._clock.monotonic() >= self._deadline + DOUBT * lease.ttl

    def _extend(self, deadline: float) -> bool:
        """Whether this ends a leader's doubt."""
        now = self._clock.monotonic()
        if deadline <= now:  # such answers must not draw the doubt out
            return False
        doubted, self._deadline = now - self._deadline, max(self._deadline, deadline)
        if doubted < 0 or not self._leading:
            return False
        log.warning("the lease was in doubt, and has held", name=self._name, seconds=round(doubted, 3))
        _resumed.inc()
        self.on_resumed(doubted)
        self._news.set()
        return True

    async def _check(self, lease: Lease) -> None:
        """Reads the candidates, for all who want to know. Beside the renewals: a read waits for etcd's disks."""
        led = self._leading
        with suppress(CurveError):
            reading = await self._roll.read(deadline=lease.ttl)
            if led and all(kv.create_revision != self._revision for kv in reading.keys):
                self.abandon("the leader key was deleted")

    # ---- leaving

    async def resign(self) -> None:
        """Stops leading (or waiting) and lets the next candidate lead at once. Stop serving before calling this."""
        await self._withdraw("resigned")

    async def _withdraw(self, reason: str) -> None:
        self.abandon(reason)
        self._revision = 0
        tasks = [task for task in (self._renewing, self._checking, self._following) if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        self._renewing = self._checking = self._following = None
        lease = self._lease  # kept until it is revoked: this may be cancelled and then called again
        if lease is not None:
            try:
                await self._client.revoke(lease.id, deadline=min(2.0, lease.ttl))
            except CurveError as error:  # it expires by itself
                log.info("lease not revoked", name=self._name, error=str(error))
            self._lease = None

    # ---- everyone's view

    async def candidates(self) -> list[Candidate]:
        """All candidates, the leader first."""
        return [_candidate(kv) for kv in (await self._roll.read()).keys]

    async def next_candidates(self) -> list[Candidate]:
        """The same once more, at a change or after `roll.PATIENCE` seconds."""
        return [_candidate(kv) for kv in (await self._roll.next()).keys]


def _candidate(kv: KeyValue) -> Candidate:
    try:
        body = msgspec.json.decode(kv.value, type=Candidate)
    except msgspec.MsgspecError:
        return Candidate(kv.key.decode(errors="replace"), "", kv.create_revision)
    return Candidate(body.name, body.value, kv.create_revision, body.level)
