"""Leader election among processes, based on etcd leases.

Each candidate creates the key `<key>/<lease id>`, which is deleted when its lease expires. The candidate whose key has
the lowest create revision is the leader. Before acting, a winner reads its own key again, because the absence of
earlier keys may also mean that all leases have expired, including its own.

Two mechanisms exclude a second leader. A leader measures its lease from the moment it sent its last successful renewal,
so it stops before etcd can expire the lease. In addition, its writes are conditional on the create revision of its key
(see `fenced_store`), so even a process that was paused after its last check cannot change anything.

A leader that has stopped for this reason is *in doubt*, and does nothing but try to renew. Often the replies were
merely late, or etcd had no leader and has since reset all leases to their full duration. A successful renewal proves
that the lease never expired and that no one else has led, so the same term continues with its in-memory state.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress

import msgspec

from curve_storage.aio.repeat import EVERY_ERROR, StopRepeating, repeat
from curve_storage.clock import Clock, seconds_to_next_tick
from curve_storage.coordination.candidates import CandidateListing, CandidateReader
from curve_storage.coordination.etcd import EtcdClient
from curve_storage.coordination.model import Compare, EtcdLease, KeyValue
from curve_storage.errors import CurveError, InvalidArgument, NotLeader
from curve_storage.telemetry import logs, metrics

SNAPSHOTCLONE_ELECTION = b"snapshotclone/leader"
"""The key of the snapshotclone service's election, which the MDS reads to direct clients there."""
_RETRY_DELAY_SECONDS = 0.25
MAX_DOUBT_TTLS = 2
"""For how many lease durations a candidate keeps trying to renew an etcd lease that may have expired.

This delays other candidates only if its renewals still reach etcd.
"""
_won = metrics.counter("curve_election_won_total", "Times this process became the leader")
_resumed = metrics.counter(
    "curve_election_resumed_total", "Times the leader resumed after a late renewal confirmed its etcd lease"
)

log = logs.get("coordination.election")


class Candidate(msgspec.Struct, frozen=True):
    """A participant in an election.

    Attributes:
        value: Information for the other participants, such as an address.
        term: The create revision of its key, which is higher for every later leader.
        level: The highest feature level that it supports, or 0 if it does not report one.
    """

    name: str
    value: str
    term: int = 0
    level: int = 0


class _RenewalPacing:
    """Adapts the timeout of a lease's renewals, and the pause between them, to how etcd responds.

    For a lease of 10 s, a renewal is sent every 3.3 s, with a timeout of 2 s. After a failure, the next one follows in
    0.1 s, with a timeout of 4 s and then 5 s. A short timeout moves away from a dead etcd member quickly, but would
    never succeed if all members are slow.
    """

    def __init__(self, ttl: float) -> None:
        self._ttl = ttl
        self._min_timeout = ttl / 5
        self._max_timeout = ttl / 2
        self._interval = ttl / 3
        self.timeout = self._min_timeout
        self.successes = 0

    def record_failure(self) -> None:
        self._interval = min(0.1, self._ttl / 10)
        self.timeout = min(self._max_timeout, 2 * self.timeout)

    def record_success(self, seconds: float) -> None:
        """Return to the usual interval, and allow the next renewal three times the `seconds` that this one took."""
        self._interval = self._ttl / 3
        self.timeout = min(self._max_timeout, max(self._min_timeout, 3 * seconds))
        self.successes += 1

    def pause(self, now: float, deadline: float) -> float:
        """Return the usual pause, or a shorter one if a whole attempt would not fit before the lease's `deadline`."""
        longest = max(deadline - self.timeout - now, self._min_timeout / 10)
        return min(seconds_to_next_tick(self._interval, now), longest)


class EtcdElection:
    """One process's participation in a leader election that is based on etcd leases.

    `ttl` is the lease duration, and `margin` is how long before the lease expires the leader stops acting, both in
    seconds. If a late renewal shows that the lease never expired, `on_resumed` is called with the seconds for which the
    leader had stopped, before any other work continues.
    """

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
                f"the election's safety margin of {self._margin:g} s must be less than half of its lease of {ttl:g} s",
                todo="Choose a longer lease",
            )
        self._lease: EtcdLease | None = None
        self._own_key = b""
        self._revision = 0
        # The lease cannot have expired before this monotonic time.
        self._deadline = 0.0
        self._leading = False
        self._lost = asyncio.Event()
        self._lost_reason = ""
        # Set when the lease is confirmed or lost.
        self._lease_changed = asyncio.Event()
        self.on_resumed: Callable[[float], None] = lambda seconds: None
        self._renewing: asyncio.Task[None] | None = None
        self._checking: asyncio.Task[None] | None = None
        self._following: asyncio.Task[None] | None = None
        self._candidate_reader = CandidateReader(client, self._key + b"/")

    # ---- leadership state

    def is_leader(self) -> bool:
        return self._leading and self._clock.monotonic() < self._deadline

    async def wait_while_in_doubt(self) -> None:
        """Wait while this leader does not know whether its etcd lease has expired. It then either leads or has lost."""
        while self._leading and not self.is_leader():
            self._lease_changed.clear()
            await self._lease_changed.wait()

    @property
    def lease_id(self) -> int:
        return self._lease.id if self._lease is not None else 0

    @property
    def term(self) -> int:
        """The create revision of this candidate's key, which is higher for every later leader; 0 if it has none."""
        return self._revision

    @property
    def key(self) -> bytes:
        """This candidate's key in etcd."""
        return self._own_key

    def commit_key(self, slot: int) -> bytes:
        """Return the etcd key that holds the ID of a recent commit, so that a retry can tell whether it took effect.

        `FencedStore` gives each of its concurrent commits a numbered `slot`, and each slot has one such key. The key is
        attached to this candidate's lease.
        """
        return self._key + b".commit/%016x/%d" % (self.lease_id, slot)

    @property
    def guard(self) -> Compare:
        """A transaction condition that holds as long as this candidate leads. Raises NotLeader if it does not."""
        if not self.is_leader():
            raise NotLeader("this process is not the leader", todo="Send the request to the leader")
        return Compare.created(self._own_key, self._revision)

    async def wait_lost(self) -> str:
        """Wait until leadership is lost and return the reason. Returns immediately if it is not held."""
        if not self._leading:
            return self._lost_reason or "not elected"
        await self._lost.wait()
        return self._lost_reason

    def abandon(self, reason: str) -> None:
        """Stop leading immediately, without contacting etcd. `resign` or `campaign` revokes the lease later."""
        if self._leading:
            log.warning("leadership lost", name=self._name, term=self._revision, reason=reason)
        self._leading = False
        self._deadline = 0.0
        self._lost_reason = self._lost_reason or reason
        self._lost.set()
        self._lease_changed.set()

    # ---- campaigning

    async def campaign(self) -> None:
        """Wait until this candidate is the leader, retrying indefinitely if etcd fails. Cancel the call to give up."""
        if self._leading:
            await self.resign()
        while True:
            try:
                if await self._campaign_once():
                    log.info("elected leader through etcd", name=self._name, term=self._revision)
                    return
            except CurveError as error:
                log.warning(
                    "leader election was interrupted by an etcd error; will retry", name=self._name, error=str(error)
                )
                await self._withdraw("the campaign was interrupted")
                await asyncio.sleep(_RETRY_DELAY_SECONDS)
            except BaseException:
                await self._withdraw("the campaign was cancelled")
                raise

    async def _campaign_once(self) -> bool:
        """Join the election with a new lease and wait to be first. Return False if the lease is lost before that."""
        await self._withdraw("a new campaign")
        sent = self._clock.monotonic()
        lease = self._lease = await self._client.grant(self._ttl)
        self._deadline = sent + lease.ttl - self._margin
        self._lost = asyncio.Event()
        self._lost_reason = ""
        self._own_key = self._key + b"/%016x" % lease.id
        self._renewing = asyncio.get_running_loop().create_task(self._renew(lease))
        self._renewing.add_done_callback(self._on_renewal_task_done)
        body = msgspec.json.encode({"name": self._name, "value": self._value, "level": self._level})
        result = await self._client.txn(
            [Compare.absent(self._own_key)],
            {self._own_key: body},
            lease=lease.id,
            otherwise_get=[self._own_key],
            repeatable=True,
        )
        if result.succeeded:
            self._revision = result.revision
        # The key exists already, so an earlier attempt of this same transaction has taken effect.
        else:
            own_entry = result.found[0]
            assert own_entry is not None
            self._revision = own_entry.create_revision
        self._following = asyncio.get_running_loop().create_task(self._candidate_reader.follow())
        while not self._lost.is_set():
            listing = await self._candidate_reader.next()
            # A listing that began before our key was created may miss a candidate that came just before us.
            if listing.revision >= self._revision and not self._has_earlier_candidate(listing):
                break
        # Winning may only mean that all leases have expired, including ours, so read our key again.
        own_entry = await self._client.get(self._own_key)
        if own_entry is None or own_entry.create_revision != self._revision or self._lost.is_set():
            return False
        self._leading = True
        # If the replies from etcd took longer than the lease lasts, this process must not start leading.
        if not self.is_leader():
            self._leading = False
            return False
        _won.inc()
        return True

    def _has_earlier_candidate(self, listing: CandidateListing) -> bool:
        return any(kv.create_revision < self._revision for kv in listing.keys)

    # ---- renewing

    async def _renew(self, lease: EtcdLease) -> None:
        """Renew the lease three times per duration, and check after every second renewal that our key exists."""
        pacing = _RenewalPacing(lease.ttl)
        # The lease would expire during a backoff, so an unexpected error ends this task and with it the leadership.
        await repeat(
            "election lease",
            lambda: self._renew_once(lease, pacing),
            interval=lambda: pacing.pause(self._clock.monotonic(), self._deadline),
            pause_first=True,
            fatal=EVERY_ERROR,
            restart_helps=True,
            log=log,
        )

    async def _renew_once(self, lease: EtcdLease, pacing: _RenewalPacing) -> None:
        sent = self._clock.monotonic()
        if self._should_give_up(lease):
            self.abandon("the lease could not be renewed in time")
            raise StopRepeating
        try:
            ttl = await self._client.renew(lease.id, deadline=pacing.timeout, attempt=pacing.timeout)
        except CurveError as error:
            log.info("failed to renew the etcd election lease; will retry", name=self._name, error=str(error))
            pacing.record_failure()
            return
        if ttl <= 0:
            self.abandon("the lease has expired")
            raise StopRepeating
        pacing.record_success(self._clock.monotonic() - sent)
        resumed = not self._should_give_up(lease) and self._extend(sent + ttl - self._margin)
        # A renewal proves only that the lease exists. The key may have been deleted separately.
        is_check_due = resumed or pacing.successes % 2 == 0
        if is_check_due and (self._checking is None or self._checking.done()):
            self._checking = asyncio.get_running_loop().create_task(self._check(lease))

    def _on_renewal_task_done(self, task: asyncio.Task[None]) -> None:
        """Give up leadership if the task that renews the etcd lease has crashed, so that callers do not hang."""
        if not task.cancelled() and (error := task.exception()) is not None:
            log.error(
                "the task that renews the etcd election lease failed; giving up leadership",
                name=self._name,
                exc_info=error,
            )
            self.abandon(f"the renewal of the lease has failed with {error!r}")

    def _should_give_up(self, lease: EtcdLease) -> bool:
        """Return whether the lease is known to be lost, or has been in doubt for too long."""
        return self._lost.is_set() or self._clock.monotonic() >= self._deadline + MAX_DOUBT_TTLS * lease.ttl

    def _extend(self, deadline: float) -> bool:
        """Record that the etcd lease is valid until `deadline`, and return whether a suspended leader thereby resumes.

        A leader is suspended (in doubt) from its previous deadline until a renewal shows that its lease never expired.
        """
        now = self._clock.monotonic()
        # A reply that is already out of date must not postpone the moment at which this candidate gives up.
        if deadline <= now:
            return False
        # This is how long the lease has been in doubt. It is negative if the renewal has come in time.
        doubted = now - self._deadline
        self._deadline = max(self._deadline, deadline)
        if doubted < 0 or not self._leading:
            return False
        log.warning(
            "the etcd election lease was renewed late but had not expired; resuming as leader",
            name=self._name,
            seconds=round(doubted, 3),
        )
        _resumed.inc()
        self.on_resumed(doubted)
        self._lease_changed.set()
        return True

    async def _check(self, lease: EtcdLease) -> None:
        """List the candidates, and give up leadership if our key is gone.

        This runs separately from the renewals, because a read may have to wait for etcd's disks.
        """
        # Only a process that led before the read is sure to have had a key. A candidate may still be creating it.
        led = self._leading
        with suppress(CurveError):
            listing = await self._candidate_reader.read(deadline=lease.ttl)
            if led and all(kv.create_revision != self._revision for kv in listing.keys):
                self.abandon("the leader key was deleted")

    # ---- leaving

    async def resign(self) -> None:
        """Leave the election, so that the next candidate leads immediately. Stop serving before calling this."""
        await self._withdraw("resigned")

    async def _withdraw(self, reason: str) -> None:
        """Stop leading or campaigning, end the background tasks, and revoke the lease, which deletes our key."""
        self.abandon(reason)
        self._revision = 0
        tasks = [task for task in (self._renewing, self._checking, self._following) if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        self._renewing = self._checking = self._following = None
        # Keep the lease until it is revoked, because this call may be cancelled and repeated.
        lease = self._lease
        if lease is not None:
            try:
                await self._client.revoke(lease.id, deadline=min(2.0, lease.ttl))
            except CurveError as error:
                log.info(
                    "failed to revoke the etcd election lease; it will expire automatically",
                    name=self._name,
                    error=str(error),
                )
            self._lease = None

    # ---- listing candidates

    async def candidates(self) -> list[Candidate]:
        """Return all candidates, with the leader first."""
        return [_candidate(kv) for kv in (await self._candidate_reader.read()).keys]

    async def next_candidates(self) -> list[Candidate]:
        """Return the candidates after the next change, or after at most `candidates.POLL_SECONDS`."""
        return [_candidate(kv) for kv in (await self._candidate_reader.next()).keys]


async def read_candidates(client: EtcdClient, key: bytes) -> list[Candidate]:
    """Return the candidates of an election in which this process takes no part, with the leader first."""
    return [_candidate(kv) for kv in (await CandidateReader(client, key + b"/").read()).keys]


def _candidate(kv: KeyValue) -> Candidate:
    try:
        body = msgspec.json.decode(kv.value, type=Candidate)
    except msgspec.MsgspecError:
        return Candidate(kv.key.decode(errors="replace"), "", kv.create_revision)
    return Candidate(body.name, body.value, kv.create_revision, body.level)
