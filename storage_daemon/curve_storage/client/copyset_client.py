"""Send requests to the leader of a copyset, and retry them until they succeed.

The caller encodes the requests, so this module serves both chunkservers and metaservers. A request that succeeds at the
first attempt costs one coroutine frame in the caller's task, with no timer or task of its own. After a failure,
`retry.classify_error` decides what to do, and the caller encodes the request again for each attempt.

A watchdog checks requests that have been in flight for half a second. It asks the copyset's members for the current
leader and redirects the requests if the leader has changed. Failover therefore does not wait for a timeout, and a
leader that is merely slow does not receive duplicates.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Mapping, Sequence
from typing import Final, Protocol

from curve_storage.client.cluster import Cluster
from curve_storage.client.retry import Backoff, Verdict, judge
from curve_storage.client.routing import REFRESH_INTERVAL, Route
from curve_storage.client.stall_monitor import StallMonitor
from curve_storage.errors import (
    Corruption,
    CurveError,
    DeadlineExceeded,
    Fenced,
    NoSpace,
    NotLeader,
    StoreReadOnly,
    Unavailable,
)
from curve_storage.wire.channel import Answer, Channel, ChannelPool, Outcome, Reply

Buffer = bytes | bytearray | memoryview

ATTEMPT_TIMEOUT = 5.0
"""Seconds to wait for the reply to a first attempt. The timeout doubles with each retry, up to the maximum below."""
MAX_ATTEMPT_TIMEOUT = 20.0
SLOW_AFTER: Final = 0.5
"""Seconds after which the watchdog checks whether a request's leader has changed."""
WATCH_INTERVAL = 0.25
STALLED_AFTER: Final = 1.0
"""Seconds after which an unanswered request is reported to the stall monitor."""
MAX_REDIRECTS: Final = 3
"""How many consecutive redirects are followed before the client searches for the leader itself."""
CORRUPT_ATTEMPTS: Final = 5
"""How many attempts may fail with Corruption before the error is returned to the caller."""
DOUBT_AFTER: Final = 3
"""After this many attempts, a server that keeps rejecting a request is suspected of no longer being the leader."""
ANY_LENGTH: Final = -1

Pack = Callable[[int, CurveError | None], bytes]
"""Encodes the header of one attempt, given the session's current generation and the previous attempt's error."""
Ended = Callable[[Reply | None, BaseException | None], None]


class Grant(Protocol):
    """The session that authorizes requests to copysets, such as `block.client.session.VolumeSession`."""

    token: bytes
    generation: int

    @property
    def where(self) -> str:
        """The name of the volume or file system, for error messages."""
        ...

    async def renew_or_reopen(self, generation: int) -> None: ...


class _Moved(Unavailable):
    """Ends an attempt because the copyset has a new leader, to which the request must be resent."""


class Flight:
    """The retry state of one request, or of one batch, that is in flight.

    `key` identifies the request to the stall monitor. It is 0 until the request first has to wait.
    """

    __slots__ = (
        "address",
        "attempts",
        "backoff",
        "corrupt",
        "deadline",
        "future",
        "key",
        "kind",
        "node",
        "redirects",
        "route",
        "sent",
    )

    def __init__(self, kind: int, route: Route, deadline: float | None) -> None:
        self.kind = kind
        self.route = route
        self.deadline = deadline
        self.node = 0
        self.address = ""
        self.sent = 0.0
        self.future: Outcome | None = None
        self.key = 0
        self.attempts = 0
        self.corrupt = 0
        self.redirects = 0
        self.backoff: Backoff | None = None


Failure = tuple[Flight, int, CurveError]
"""A failed attempt: the request's state, the session's generation when it was sent, and the error."""


class GroupCaller:
    """Sends one session's requests to copyset leaders, with retries and failover.

    Args:
        timeout: Seconds for which a request is retried, or None to retry forever.
        operation_names: The name of each message type, for stall messages.
        server_kind: "chunkserver" or "metaserver", for messages.

    Attributes:
        fatal_error: The error with which all requests fail, once the client is fenced or closed.
        on_fenced: Called once when the session is fenced.
        on_watchdog: Called after each watchdog pass over the requests in flight.
    """

    def __init__(
        self,
        cluster: Cluster,
        session: Grant,
        stall: StallMonitor,
        *,
        patience: float | None,
        words: Mapping[int, str],
        member: str,
    ) -> None:
        self._session = session
        self._router = cluster.router
        self._health = cluster.health
        self._stall = stall
        self._patience = patience
        self._rng = random.Random()
        self._words = words
        self._member = member
        self._monotonic = cluster.clock.monotonic
        self._pool: ChannelPool = cluster.channels(lambda: session.token)
        self._channels: dict[str, Channel] = {}
        self._routes: dict[int, Route] = {}
        # A dict keeps the order of arrival, so that requests are redirected and failed in that order.
        self._flights: dict[Flight, None] = {}
        self._keys = 0
        self._watch: asyncio.Task[None] | None = None
        self.dead: CurveError | None = None
        self.retries = 0
        self.on_fenced: Callable[[Fenced], None] = lambda _error: None
        self.on_look: Callable[[], None] = lambda: None
        self._router.on_change.append(self._route_changed)
        self._router.links.pools[self._pool] = None

    def start(self) -> None:
        """Start the watchdog."""
        self._watch = asyncio.get_running_loop().create_task(self._watch_forever())

    @property
    def inflight(self) -> int:
        return len(self._flights)

    def next_key(self) -> int:
        """Return a new key that identifies a request to the stall monitor."""
        self._keys += 1
        return self._keys

    def deadline(self) -> float | None:
        """Return the monotonic deadline for a request that starts now, or None if there is no timeout."""
        return None if self._patience is None else self._monotonic() + self._patience

    def die(self, error: CurveError) -> None:
        """Fail all current and future requests with `error`."""
        if self.dead is not None:
            return
        self.dead = error
        for flight in list(self._flights):
            if flight.future is not None and not flight.future.done():
                flight.future.set_exception(error)
        if isinstance(error, Fenced):
            self.on_fenced(error)

    async def close(self, error: CurveError) -> None:
        """Fail all current and future requests with `error`, stop the watchdog and close the connections."""
        self.die(error)
        self._router.on_change.remove(self._route_changed)
        self._router.links.pools.pop(self._pool, None)
        if self._watch is not None:
            self._watch.cancel()
            await asyncio.gather(self._watch, return_exceptions=True)
        await self._pool.close()

    async def pause(self, key: int, delay: float, deadline: float | None, reason: str, error: CurveError) -> None:
        """Sleep for `delay` seconds before a retry, reporting `reason` to the stall monitor under `key`.

        Raises:
            DeadlineExceeded: The deadline would pass before the retry.
        """
        self._stall.waiting(key, reason)
        if deadline is not None and self._monotonic() + delay >= deadline:
            self._stall.done(key)
            raise DeadlineExceeded(
                f"timed out after {self._patience:g} s, waiting for {reason}",
                where=self._session.where,
                todo="See `curve status`",
            ) from error
        await asyncio.sleep(delay)

    # ---- Steps of a request

    def route(self, group: int) -> Route:
        found = self._routes.get(group)
        if found is None:
            found = self._routes[group] = self._router.route(group)
        return found

    def aim(self, flight: Flight) -> bool:
        """Choose the member to send the request to. Return False if the copyset's members are not known yet."""
        flight.node, flight.address = flight.route.target(self._health)
        return flight.node != 0

    def _channel(self, address: str) -> Channel:
        found = self._channels.get(address)
        if found is None:
            found = self._channels[address] = self._pool.channel(address)
        return found

    def _landed(self, flight: Flight) -> None:
        """Stop tracking a request, whether it succeeded or failed."""
        del self._flights[flight]
        if flight.key:
            self._stall.done(flight.key)

    def _answered(self, flight: Flight) -> None:
        self._health.answered(flight.address)
        flight.route.leader = flight.node

    def wrong_length(self, group: int, asked: int, got: int) -> CurveError:
        """Build the error for a reply whose payload has an unexpected length."""
        return CurveError(
            f"the reply has {got} bytes of data, but {asked} were requested",
            where=str(self._routes[group]),
            todo="Use a client of the cluster's version",
        )

    # ---- A single attempt, without a task

    def begin(self, flight: Flight, kind: int, meta: bytes, payload: Sequence[Buffer], ended: Ended) -> None:
        """Send one attempt to the member that `choose_target` selected, and pass the outcome to `on_done`.

        If the attempt fails, the caller retries the request with `call`.
        """

        def landed(reply: Reply | None, error: BaseException | None) -> None:
            self._landed(flight)
            if reply is not None:
                self._answered(flight)
            ended(reply, error)

        flight.sent = self._monotonic()
        flight.future = answer = Answer(landed)
        self._flights[flight] = None
        channel = self._channel(flight.address)
        channel.begin(kind, meta, payload, timeout=ATTEMPT_TIMEOUT, answer=answer)
        channel.flush()

    # ---- A request with retries

    async def call(
        self, kind: int, group: int, pack: Pack, payload: Buffer, *, length: int, failure: Failure | None = None
    ) -> Reply:
        """Send a request to the copyset's leader, retrying as necessary, and return the reply.

        Args:
            length: The required length of the reply's payload in bytes, or ANY_LENGTH.
            failure: The outcome of a first attempt that was made with `send_once`.

        Raises:
            CurveError: An error that is not retried, the error passed to `fail_all`, or DeadlineExceeded.
        """
        session = self._session
        flight = Flight(kind, self.route(group), self.deadline())
        self._flights[flight] = None
        last = failure[2] if failure is not None else None
        try:
            if failure is not None:
                flight.node, flight.address = failure[0].node, failure[0].address
                await self._failed(flight, failure[1], failure[2])
            while True:
                if self.dead is not None:
                    raise self.dead
                if not self.aim(flight):
                    await self._find_leader(flight, Unavailable("the MDS has not reported the members of the copyset"))
                    continue
                generation = session.generation
                meta = pack(generation, last)
                flight.sent = self._monotonic()
                channel = self._channel(flight.address)
                flight.future = future = channel.call(kind, meta, payload, timeout=self._attempt_timeout(flight))
                channel.flush()
                try:
                    reply = await future
                except CurveError as error:
                    last = error
                else:
                    self._answered(flight)
                    if length != ANY_LENGTH and len(reply.payload) != length:
                        raise self.wrong_length(group, length, len(reply.payload))
                    return reply
                await self._failed(flight, generation, last)
        finally:
            self._landed(flight)

    def _attempt_timeout(self, flight: Flight) -> float:
        timeout = ATTEMPT_TIMEOUT
        if flight.attempts:
            timeout = min(MAX_ATTEMPT_TIMEOUT, ATTEMPT_TIMEOUT * 2.0 ** min(flight.attempts, 8))
        if flight.deadline is not None:
            timeout = max(0.05, min(timeout, flight.deadline - flight.sent))
        return timeout

    async def _failed(self, flight: Flight, generation: int, error: CurveError) -> None:
        """Handle a failed attempt. Return when the request may be retried, or raise the error for the caller."""
        if self.dead is not None:
            raise self.dead
        flight.future = None
        flight.attempts += 1
        self.retries += 1
        verdict = judge(error)
        flight.corrupt += isinstance(error, Corruption)
        if isinstance(error, Corruption) and flight.corrupt < CORRUPT_ATTEMPTS:
            # Retry, because the server is repairing the corrupt block from another replica.
            verdict = Verdict.WAIT
        match verdict:
            case _ if isinstance(error, _Moved):
                return
            case Verdict.FAIL:
                raise error
            case Verdict.FENCED:
                if generation == self._session.generation:
                    self.die(error)
                    raise error
                # The request was sent before this session was reopened, and the session's own new generation fenced it.
                # Retry.
            case Verdict.REDIRECT:
                await self._redirected(flight, error)
            case Verdict.SEARCH:
                if isinstance(error, DeadlineExceeded):
                    self._health.timed_out(flight.address)
                elif isinstance(error, Unavailable):
                    self._health.refused(flight.address)
                else:
                    flight.route.refreshed = float("-inf")
                await self._find_leader(flight, error)
            case Verdict.AUTHENTICATE:
                self._doubt_leader(flight)
                await self._authenticate(flight, generation, error)
            case Verdict.WAIT:
                # Only a leader returns these two errors.
                if not isinstance(error, (NoSpace, StoreReadOnly)):
                    self._doubt_leader(flight)
                await self._wait(flight, error, str(error))

    def _doubt_leader(self, flight: Flight) -> None:
        """Search for the leader if the same request keeps being rejected.

        A server that rejects requests early, for example because of overload, never reports that it has lost
        leadership.
        """
        if flight.attempts >= DOUBT_AFTER and self._monotonic() - flight.route.refreshed >= REFRESH_INTERVAL:
            self._router.search(flight.route, self._pool)

    async def _redirected(self, flight: Flight, error: CurveError) -> None:
        leader = int(error.leader) if isinstance(error, NotLeader) and error.leader.isdigit() else 0
        if leader and leader not in flight.route.members:
            # The leader is a member that this client does not know, so force a refresh of the member list.
            flight.route.refreshed = float("-inf")
        if self._router.redirect(flight.route, flight.node, leader):
            flight.redirects += 1
            if flight.redirects <= MAX_REDIRECTS:
                return
            flight.redirects = 0
        elif flight.route.leader == flight.node:
            flight.route.leader = 0
        await self._find_leader(flight, error)

    async def _find_leader(self, flight: Flight, error: CurveError) -> None:
        await asyncio.wait({self._router.search(flight.route, self._pool)})
        leader = flight.route.leader
        if leader and leader != flight.node and not self._health.shunned(flight.route.members.get(leader, "")):
            flight.redirects = 0
            return
        asked = f"asked {self._member} {flight.node}: {error}" if flight.node else str(error)
        await self._wait(flight, error, f"a leader of {flight.route}; {asked}", cap=0.25)

    async def _authenticate(self, flight: Flight, generation: int, error: CurveError) -> None:
        token = self._session.token
        try:
            await self._session.renew_or_reopen(generation)
        except CurveError as refused:
            if self.dead is not None:
                raise self.dead from refused
            error = refused
        if self._session.token != token and flight.attempts <= 2:
            return
        await self._wait(flight, error, f"a capability token: {error}")

    async def _wait(self, flight: Flight, error: CurveError, reason: str, cap: float = 1.0) -> None:
        if flight.key == 0:
            flight.key = self.next_key()
        if flight.backoff is None:
            flight.backoff = Backoff(0.01, cap, rng=self._rng)
        await self.pause(flight.key, flight.backoff.next(), flight.deadline, reason, error)

    # ---- Watchdog and route changes

    async def _watch_forever(self) -> None:
        while True:
            await asyncio.sleep(WATCH_INTERVAL)
            if self._flights:
                self._look_at_slow_ones()
                self.on_look()

    def _look_at_slow_ones(self) -> None:
        """Redirect slow requests whose leader has changed. For the others, search for the leader and report stalls."""
        now = self._monotonic()
        for flight in list(self._flights):
            age = now - flight.sent
            if flight.future is None or flight.future.done() or age < SLOW_AFTER:
                continue
            leader = flight.route.leader
            # A later request has already found the new leader.
            if leader and leader != flight.node:
                self._move(flight)
                continue
            self._health.timed_out(flight.address)
            self._router.search(flight.route, self._pool)
            if age >= STALLED_AFTER:
                flight.key = flight.key or self.next_key()
                word = self._words.get(flight.kind, "request")
                who = f"{self._member} {flight.node} ({flight.address})"
                self._stall.waiting(flight.key, f"{who} to answer a {word} of {flight.route}", age)

    def _route_changed(self, route: Route) -> None:
        for flight in list(self._flights):
            if flight.route is not route:
                continue
            if (route.leader and flight.node != route.leader) or route.members.get(flight.node) != flight.address:
                self._move(flight)

    def _move(self, flight: Flight) -> None:
        """End the current attempt, so that the request is resent to the new leader or address."""
        future = flight.future
        if future is not None and not future.done():
            future.set_exception(_Moved(f"{flight.route} is led by {self._member} {flight.route.leader} now"))
