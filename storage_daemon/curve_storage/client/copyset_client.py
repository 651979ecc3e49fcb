"""Send requests to the leader of a copyset, and retry them until they succeed.

The caller encodes the requests, so this module serves both chunkservers and metaservers. After a failure,
`retry.classify_error` decides what to do, and the caller encodes the request again for each attempt. A request runs in
the caller's task, and has no timer of its own.

A watchdog checks requests that have been in flight for half a second. It asks the copyset's members for the current
leader and redirects the requests if the leader has changed. Failover therefore does not wait for a timeout, and a
leader that is merely slow does not receive duplicates.

Start reading at `CopysetClient.call`. A *route* is the cached members and leader of a copyset (see `routing`). The
*session* provides the access token. Its *generation* rises each time that it is reopened at the MDS.

An attempt without a reply may have been applied. Repeating it is safe because callers number their changes in the
header, and the copyset applies each number once. The header is encoded again because the generation may have changed,
and because some errors call for another number.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple, Protocol

from curve_storage.aio.backoff import Backoff
from curve_storage.aio.repeat import repeat
from curve_storage.client.cluster import Cluster
from curve_storage.client.retry import RetryDecision, classify_error
from curve_storage.client.routing import REFRESH_INTERVAL, Route
from curve_storage.client.stall_monitor import StallMonitor
from curve_storage.errors import (
    Corruption,
    CurveError,
    DataLost,
    DeadlineExceeded,
    Fenced,
    NoSpace,
    NotLeader,
    StoreReadOnly,
    Unavailable,
)
from curve_storage.telemetry import logs
from curve_storage.wire.channel import Channel, ChannelPool, Outcome, Reply, ReplyCallback

Buffer = bytes | bytearray | memoryview

ATTEMPT_TIMEOUT = 5.0
"""Seconds to wait for the reply to a first attempt. The timeout doubles with each retry, up to the maximum below."""
MAX_ATTEMPT_TIMEOUT = 20.0
SLOW_AFTER: Final = 0.5
"""Seconds without a reply after which the client checks whether a request's copyset has a new leader."""
WATCH_INTERVAL = 0.25
STALLED_AFTER: Final = 1.0
"""Seconds without a reply after which a request counts as stalled I/O and is logged as such."""
MAX_REDIRECTS: Final = 3
"""How many consecutive redirects are followed before the client searches for the leader itself."""
MAX_CORRUPTION_ATTEMPTS: Final = 5
"""How many attempts may fail with Corruption before the error is returned to the caller."""
RECHECK_LEADER_AFTER_ATTEMPTS: Final = 3
"""After this many attempts, a server that keeps rejecting a request is suspected of no longer being the leader."""
ANY_LENGTH: Final = -1

HeaderEncoder = Callable[[int, CurveError | None], bytes]
"""Encodes the header of one attempt, given the session's current generation and the previous attempt's error."""
AttemptCallback = Callable[[Reply | None, BaseException | None], None]

_log = logs.get("client")


class AccessSession(Protocol):
    """The session that authorizes requests to copysets, such as `block.client.session.VolumeSession`."""

    token: bytes
    generation: int

    @property
    def where(self) -> str:
        """The name of the volume or file system, for error messages."""
        ...

    async def renew_or_reopen(self, generation: int) -> None: ...


class _LeaderChanged(Unavailable):
    """Ends an attempt because the copyset has a new leader, to which the request must be resent."""


class PendingRequest:
    """The retry state of one request, or of one batch, that is in flight.

    `key` identifies the request to the stall monitor. It is 0 until the request first has to wait.
    """

    __slots__ = (
        "address",
        "attempts",
        "backoff",
        "corruption_errors",
        "deadline",
        "future",
        "key",
        "kind",
        "member_id",
        "redirects",
        "route",
        "sent_at",
    )

    def __init__(self, kind: int, route: Route, deadline: float | None) -> None:
        self.kind = kind
        self.route = route
        self.deadline = deadline
        self.member_id = 0
        self.address = ""
        self.sent_at = 0.0
        self.future: Outcome | None = None
        self.key = 0
        self.attempts = 0
        self.corruption_errors = 0
        self.redirects = 0
        self.backoff: Backoff | None = None


class FailedAttempt(NamedTuple):
    """A failed attempt to send a request. `generation` is that of the session when it was sent."""

    request: PendingRequest
    generation: int
    error: CurveError


class CopysetClient:
    """Sends one session's requests to copyset leaders, with retries and failover.

    Args:
        timeout: Seconds for which a request is retried, or None to retry forever.
        operation_names: The name of each message type, for stall messages.
        server_kind: "chunkserver" or "metaserver", for messages.

    Attributes:
        fatal_error: The error with which all requests fail, once the client is fenced or closed.
        is_loss_fatal: Whether a request to a lost copyset fences the session, instead of only failing with DataLost.
        on_fenced: Called once when the session is fenced.
        on_watchdog: Called after each watchdog pass over the requests in flight.
    """

    def __init__(
        self,
        cluster: Cluster,
        session: AccessSession,
        stall: StallMonitor,
        *,
        timeout: float | None,
        operation_names: Mapping[int, str],
        server_kind: str,
    ) -> None:
        self._session = session
        self._router = cluster.router
        self._health = cluster.health
        self._stall = stall
        self._timeout = timeout
        self._operation_names = operation_names
        self._server_kind = server_kind
        self._monotonic = cluster.clock.monotonic
        self._pool: ChannelPool = cluster.channels(lambda: session.token)
        self._channels: dict[str, Channel] = {}
        # The addresses whose channels have requests that wait for `flush`, as an ordered set.
        self._unflushed: dict[str, None] = {}
        self._routes: dict[int, Route] = {}
        # A dict keeps the order of arrival, so that requests are redirected and failed in that order.
        self._pending: dict[PendingRequest, None] = {}
        self._keys = 0
        self._watchdog: asyncio.Task[None] | None = None
        self.fatal_error: CurveError | None = None
        self.is_loss_fatal = False
        self.retries = 0
        self.on_fenced: Callable[[Fenced], None] = lambda _error: None
        self.on_watchdog: Callable[[], None] = lambda: None
        self._router.on_change.append(self._on_route_changed)
        # Register these connections with the router, which uses them to tell a copyset which members this process can
        # reach. `pools` is a dict that serves as a set.
        self._router.reachability.pools[self._pool] = None

    def start(self) -> None:
        """Start the background task that redirects slow requests to a new leader and reports stalled ones."""
        self._watchdog = asyncio.get_running_loop().create_task(self._watch_forever())

    @property
    def inflight(self) -> int:
        return len(self._pending)

    def next_key(self) -> int:
        """Return a new number under which a waiting request can be reported to the `StallMonitor`."""
        self._keys += 1
        return self._keys

    def deadline(self) -> float | None:
        """Return the monotonic deadline for a request that starts now, or None if there is no timeout."""
        return None if self._timeout is None else self._monotonic() + self._timeout

    def fail_all(self, error: CurveError) -> None:
        """Fail all current and future requests with `error`."""
        if self.fatal_error is not None:
            return
        self.fatal_error = error
        for pending in list(self._pending):
            if pending.future is not None and not pending.future.done():
                pending.future.set_exception(error)
        if isinstance(error, Fenced):
            self.on_fenced(error)

    async def close(self, error: CurveError) -> None:
        """Fail all current and future requests with `error`, stop the watchdog and close the connections."""
        self.fail_all(error)
        self._router.on_change.remove(self._on_route_changed)
        self._router.reachability.pools.pop(self._pool, None)
        if self._watchdog is not None:
            self._watchdog.cancel()
            await asyncio.gather(self._watchdog, return_exceptions=True)
        await self._pool.close()

    async def pause(self, key: int, delay: float, deadline: float | None, reason: str, error: CurveError) -> None:
        """Sleep for `delay` seconds before retrying a request, and record `reason` as what the request `key` waits for.

        Raises:
            DeadlineExceeded: The deadline would pass before the retry.
        """
        self._stall.waiting(key, reason)
        if deadline is not None and self._monotonic() + delay >= deadline:
            self._stall.done(key)
            raise DeadlineExceeded(
                f"timed out after {self._timeout:g} s, waiting for {reason}",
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

    def refresh_route(self, route: Route) -> asyncio.Task[None]:
        """Return a task that updates a copyset's members and leader. See `Router.search`."""
        return self._router.search(route, self._pool)

    def choose_target(self, pending: PendingRequest) -> bool:
        """Choose the member to send the request to. Return False if the copyset's members are not known yet."""
        pending.member_id, pending.address = pending.route.target(self._health)
        return pending.member_id != 0

    def channel(self, address: str) -> Channel:
        channel = self._channels.get(address)
        if channel is None:
            channel = self._channels[address] = self._pool.channel(address)
        return channel

    def _untrack(self, pending: PendingRequest) -> None:
        """Stop tracking a request, whether it succeeded or failed."""
        del self._pending[pending]
        if pending.key:
            self._stall.done(pending.key)

    def _record_success(self, pending: PendingRequest) -> None:
        self._health.record_success(pending.address)
        pending.route.leader = pending.member_id

    def length_mismatch_error(self, group: int, requested: int, got: int) -> CurveError:
        """Build the error for a reply whose payload has an unexpected length."""
        return CurveError(
            f"the reply has {got} bytes of data, but {requested} were requested",
            where=str(self._routes[group]),
            todo="Use a client of the cluster's version",
        )

    # ---- A single attempt, without a task

    def send_once(
        self,
        pending: PendingRequest,
        kind: int,
        meta: bytes,
        payload: Sequence[Buffer],
        on_done: AttemptCallback,
        *,
        flush: bool,
    ) -> None:
        """Send a request once, without retries, to the member that `choose_target` selected.

        `on_done` gets the outcome. Unless `flush` is set, the request reaches the socket with the next call of `flush`.

        If the attempt fails, the caller retries the request with `call`.
        """

        def on_outcome(reply: Reply | None, error: BaseException | None) -> None:
            self._untrack(pending)
            if reply is not None:
                self._record_success(pending)
            on_done(reply, error)

        pending.sent_at = self._monotonic()
        pending.future = outcome = ReplyCallback(on_outcome)
        self._pending[pending] = None
        self.channel(pending.address).begin(kind, meta, payload, timeout=ATTEMPT_TIMEOUT, outcome=outcome, flush=flush)
        if not flush:
            self._unflushed[pending.address] = None

    def flush(self) -> None:
        """Write the requests that `send_once` has queued, with one system call for each server."""
        addresses = self._unflushed
        self._unflushed = {}
        for address in addresses:
            if (channel := self._channels.get(address)) is not None:
                channel.flush()

    # ---- A request with retries

    async def call(
        self,
        kind: int,
        group: int,
        pack: HeaderEncoder,
        payload: Buffer,
        *,
        length: int,
        failure: FailedAttempt | None = None,
    ) -> Reply:
        """Send a request to the copyset's leader, retrying as necessary, and return the reply.

        Args:
            length: The required length of the reply's payload in bytes, or ANY_LENGTH.
            failure: The outcome of a first attempt that was made with `send_once`.

        Raises:
            CurveError: An error that is not retried, the error passed to `fail_all`, or DeadlineExceeded.
        """
        session = self._session
        pending = PendingRequest(kind, self.route(group), self.deadline())
        self._pending[pending] = None
        last_error = failure.error if failure is not None else None
        try:
            if failure is not None:
                pending.member_id = failure.request.member_id
                pending.address = failure.request.address
                await self._handle_failure(pending, failure.generation, failure.error)
            while True:
                if self.fatal_error is not None:
                    raise self.fatal_error
                if not self.choose_target(pending):
                    if pending.route.is_lost:
                        raise self._report_loss(pending.route)
                    await self._find_leader(pending, Unavailable("the MDS has not reported the members of the copyset"))
                    continue
                generation = session.generation
                meta = pack(generation, last_error)
                pending.sent_at = self._monotonic()
                channel = self.channel(pending.address)
                pending.future = future = channel.call(kind, meta, payload, timeout=self._attempt_timeout(pending))
                channel.flush()
                try:
                    reply = await future
                except CurveError as error:
                    last_error = error
                else:
                    self._record_success(pending)
                    if length != ANY_LENGTH and len(reply.payload) != length:
                        raise self.length_mismatch_error(group, length, len(reply.payload))
                    return reply
                await self._handle_failure(pending, generation, last_error)
        finally:
            self._untrack(pending)

    def _report_loss(self, route: Route) -> CurveError:
        """Return the error for a request to a copyset that had no surviving replica."""
        what = f"the data is lost: all replicas of {route} were on lost disks"
        if self.is_loss_fatal:
            self.fail_all(Fenced(what, where=self._session.where, todo="See `curve status`"))
        return self.fatal_error or DataLost(what, where=self._session.where, todo="See `curve status`")

    def _attempt_timeout(self, pending: PendingRequest) -> float:
        timeout = ATTEMPT_TIMEOUT
        if pending.attempts:
            timeout = min(MAX_ATTEMPT_TIMEOUT, ATTEMPT_TIMEOUT * 2.0 ** min(pending.attempts, 8))
        if pending.deadline is not None:
            timeout = max(0.05, min(timeout, pending.deadline - pending.sent_at))
        return timeout

    async def _handle_failure(self, pending: PendingRequest, generation: int, error: CurveError) -> None:
        """Handle a failed attempt. Return when the request may be retried, or raise the error for the caller."""
        if self.fatal_error is not None:
            raise self.fatal_error
        pending.future = None
        pending.attempts += 1
        self.retries += 1
        if isinstance(error, _LeaderChanged):
            # This client has ended the attempt itself, and the route already names the new target.
            return
        decision = classify_error(error)
        if isinstance(error, Corruption):
            pending.corruption_errors += 1
            if pending.corruption_errors < MAX_CORRUPTION_ATTEMPTS:
                # The server is repairing the corrupt block from another replica.
                decision = RetryDecision.WAIT
        match decision:
            # A snapshot was taken. The header encoder learns its number from the error, so no pause is needed.
            case RetryDecision.REPEAT:
                return
            case RetryDecision.FAIL:
                raise error
            case RetryDecision.FENCED:
                # If the current generation is rejected, another writer has taken over, and all I/O must stop.
                if generation == self._session.generation:
                    self.fail_all(error)
                    raise error
                # The request was sent before this session was reopened, so it was fenced only by the session's own new
                # generation and can be retried.
            case RetryDecision.REDIRECT:
                await self._follow_redirect(pending, error)
            case RetryDecision.SEARCH:
                self._record_failure(pending, error)
                await self._find_leader(pending, error)
            case RetryDecision.AUTHENTICATE:
                self._recheck_leader(pending)
                await self._authenticate(pending, generation, error)
            case RetryDecision.WAIT:
                # Only a leader reports a lack of space, so after those errors there is no need to look for another one.
                if not isinstance(error, (NoSpace, StoreReadOnly)):
                    self._recheck_leader(pending)
                await self._wait(pending, error, str(error))

    def _record_failure(self, pending: PendingRequest, error: CurveError) -> None:
        if isinstance(error, DeadlineExceeded):
            self._health.record_timeout(pending.address)
        elif isinstance(error, Unavailable):
            self._health.record_connection_failure(pending.address)
        else:
            # The server answered, but may no longer hold the copyset.
            _expire_members(pending.route)

    def _recheck_leader(self, pending: PendingRequest) -> None:
        """Search for the leader if the same request keeps being rejected.

        A server that rejects requests early, for example because of overload, never reports that it has lost
        leadership.
        """
        if (
            pending.attempts >= RECHECK_LEADER_AFTER_ATTEMPTS
            and self._monotonic() - pending.route.refreshed_at >= REFRESH_INTERVAL
        ):
            self._router.search(pending.route, self._pool)

    async def _follow_redirect(self, pending: PendingRequest, error: CurveError) -> None:
        """Handle NotLeader. Return at once if it names a usable leader, and otherwise after a search for one."""
        leader = int(error.leader) if isinstance(error, NotLeader) and error.leader.isdigit() else 0
        if leader and leader not in pending.route.members:
            # The leader is a member that this client does not know.
            _expire_members(pending.route)
        if self._router.redirect(pending.route, pending.member_id, leader):
            # Members with outdated information can name each other, so limit the redirects in a row.
            pending.redirects += 1
            if pending.redirects <= MAX_REDIRECTS:
                return
            pending.redirects = 0
        elif pending.route.leader == pending.member_id:
            # The cached leader has denied that it leads, and has named no usable successor.
            pending.route.leader = 0
        await self._find_leader(pending, error)

    async def _find_leader(self, pending: PendingRequest, error: CurveError) -> None:
        """Search for the leader. Return at once if another usable one is found, and otherwise after a backoff."""
        await asyncio.wait({self._router.search(pending.route, self._pool)})
        if pending.route.is_lost:
            return
        leader = pending.route.leader
        is_another_leader = leader != 0 and leader != pending.member_id
        if is_another_leader and not self._health.is_avoided(pending.route.members.get(leader, "")):
            pending.redirects = 0
            return
        asked = f"asked {self._server_kind} {pending.member_id}: {error}" if pending.member_id else str(error)
        await self._wait(pending, error, f"a leader of {pending.route}; {asked}", cap=0.25)

    async def _authenticate(self, pending: PendingRequest, generation: int, error: CurveError) -> None:
        """Renew the session's token. Back off unless that gives a new token in one of the first two attempts."""
        token = self._session.token
        try:
            await self._session.renew_or_reopen(generation)
        except CurveError as refused:
            if self.fatal_error is not None:
                raise self.fatal_error from refused
            error = refused
        # A new token normally helps at once. If new ones are rejected too, retrying without a pause would flood the
        # MDS.
        if self._session.token != token and pending.attempts <= 2:
            return
        await self._wait(pending, error, f"a capability token: {error}")

    async def _wait(self, pending: PendingRequest, error: CurveError, reason: str, cap: float = 1.0) -> None:
        """Sleep for the request's next backoff. The first call for a request sets its limit to `cap` seconds."""
        if pending.key == 0:
            pending.key = self.next_key()
        if pending.backoff is None:
            pending.backoff = Backoff(0.01, cap)
        await self.pause(pending.key, pending.backoff.next(), pending.deadline, reason, error)

    # ---- Watchdog and route changes

    async def _watch_forever(self) -> None:
        await repeat("request watchdog", self._watch_requests, interval=WATCH_INTERVAL, pause_first=True, log=_log)

    async def _watch_requests(self) -> None:
        if self._pending:
            self._check_slow_requests()
            self.on_watchdog()

    def _check_slow_requests(self) -> None:
        """Redirect slow requests whose leader has changed. For the others, search for the leader and report stalls."""
        now = self._monotonic()
        for pending in list(self._pending):
            age = now - pending.sent_at
            if pending.future is None or pending.future.done() or age < SLOW_AFTER:
                continue
            leader = pending.route.leader
            if leader and leader != pending.member_id:
                # A later request has already found the new leader.
                self._redirect_attempt(pending)
                continue
            # The attempt keeps waiting. If the search finds another leader, `_on_route_changed` ends it.
            self._health.record_timeout(pending.address)
            self._router.search(pending.route, self._pool)
            if age >= STALLED_AFTER:
                pending.key = pending.key or self.next_key()
                operation = self._operation_names.get(pending.kind, "request")
                server = f"{self._server_kind} {pending.member_id} ({pending.address})"
                self._stall.waiting(pending.key, f"{server} to answer a {operation} of {pending.route}", age)

    def _on_route_changed(self, route: Route) -> None:
        for pending in list(self._pending):
            if pending.route is not route:
                continue
            has_other_leader = route.leader != 0 and route.leader != pending.member_id
            has_other_address = route.members.get(pending.member_id) != pending.address
            if has_other_leader or has_other_address:
                self._redirect_attempt(pending)

    def _redirect_attempt(self, pending: PendingRequest) -> None:
        """End the current attempt, so that the request is resent to the new leader or address."""
        future = pending.future
        if future is not None and not future.done():
            future.set_exception(
                _LeaderChanged(f"{pending.route} is led by {self._server_kind} {pending.route.leader} now")
            )


def _expire_members(route: Route) -> None:
    """Make the next search for the leader ask the MDS for the copyset's members."""
    route.refreshed_at = float("-inf")
