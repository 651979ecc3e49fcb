"""An etcd client with deadlines on all operations and failover between members. It raises only CurveErrors.

It uses aetcd's generated gRPC stubs over its own channels, because aetcd's client supports neither TLS, nor several
endpoints, nor limits on range reads. Keys are bytes. The configured prefix is added and removed transparently.

All requests go to one member until it fails, and then to the next (see `EtcdClient.call`). A member is identified by
its *position* in the list of endpoints. A failed request is sent again only if it is *repeatable*, which means that a
second execution does no harm, or if it certainly never reached etcd.
"""

import asyncio
import random
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from functools import partial
from time import perf_counter
from typing import Any, NamedTuple

import grpc
from aetcd import rpc
from grpc import aio

from curve_storage.aio.backoff import Backoff
from curve_storage.aio.pacing import batches
from curve_storage.aio.repeat import note_progress
from curve_storage.aio.tasks import TaskSet
from curve_storage.coordination.keepalive import KeepAliveStream
from curve_storage.coordination.model import Compare, EtcdLease, KeyValue, TxnResult
from curve_storage.errors import (
    Aborted,
    Corruption,
    CurveError,
    InvalidArgument,
    NoSpace,
    Overloaded,
    Unavailable,
)
from curve_storage.rpc.channel import CONNECTION_OPTIONS, read_pem
from curve_storage.rpc.errors import from_rpc_error
from curve_storage.startup.config import EtcdConfig
from curve_storage.telemetry import metrics
from curve_storage.units import MiB
from curve_storage.wire.tls import tls_stamp

MAX_TXN_OPERATIONS = 128
"""The default of etcd's --max-txn-ops."""
_PAGE = 1000
_SCAN_PAGE = 10_000
"""Keys per request of a scan. etcd counts all remaining keys for each page, so small pages take quadratic time."""
_SCAN_SECONDS = 20.0
"""The time limit for one request that reads or counts a large range."""
_MIN_BACKOFF_SECONDS = 0.05
_MAX_BACKOFF_SECONDS = 0.5
_MIN_ATTEMPT_SECONDS = 0.05
# With this metadata, a member without a quorum returns an error instead of blocking.
METADATA = (("hasleader", "true"),)
_OPTIONS: tuple[tuple[str, int | str], ...] = (
    ("grpc.max_receive_message_length", 256 * MiB),
    ("grpc.max_send_message_length", 64 * MiB),
    # etcd rejects pings that are less than 5 s apart.
    ("grpc.keepalive_time_ms", 6000),
    ("grpc.keepalive_timeout_ms", 3000),
    *CONNECTION_OPTIONS,
)


_seconds = metrics.histogram("curve_etcd_seconds", "Duration of successful etcd operations")
_failures = metrics.counter("curve_etcd_failures_total", "Requests to an etcd member that failed or timed out")


class _Target(NamedTuple):
    """A parsed endpoint."""

    address: str
    uses_tls: bool


class Stubs:
    """The gRPC channel and stubs for one etcd member. `stamp` is the version of the TLS files it was created with."""

    def __init__(self, address: str, channel: aio.Channel, stamp: object) -> None:
        self.address = address
        self.channel = channel
        self.stamp = stamp
        self.kv: Any = rpc.KVStub(channel)
        self.lease: Any = rpc.LeaseStub(channel)
        self.watch: Any = rpc.WatchStub(channel)
        self.maintenance: Any = rpc.MaintenanceStub(channel)


class EtcdClient:
    """A client for an etcd cluster.

    `deadline` is the default time limit for an operation including its retries, and `attempt` is the limit for one
    request to one member, both in seconds.
    """

    def __init__(self, config: EtcdConfig, *, deadline: float = 5.0, attempt: float = 1.5) -> None:
        self._config = config
        self._prefix = config.prefix.encode()
        self._deadline = deadline
        self._attempt = attempt
        self._targets = [_parse_endpoint(endpoint, config) for endpoint in config.endpoints]
        # The connection to each target, once it is used. `_current` is the position of the one that gets requests.
        self._members: list[Stubs | None] = [None] * len(self._targets)
        self._current = random.randrange(len(self._targets))
        self._background = TaskSet()
        self._renewals = KeepAliveStream()
        self._closed = False

    async def close(self) -> None:
        self._closed = True
        self._renewals.close()
        members = self._members
        self._members = [None] * len(self._targets)
        for member in members:
            if member is not None:
                await member.channel.close()

    @property
    def endpoints(self) -> list[str]:
        return self._config.endpoints

    def set_endpoints(self, endpoints: list[str]) -> None:
        """Replace the endpoints, keeping the connections to those that remain. Raises InvalidArgument."""
        targets = [_parse_endpoint(endpoint, self._config) for endpoint in endpoints]
        before = dict(zip(self._targets, self._members, strict=True))
        current = self._targets[self._current]
        self._config = self._config.model_copy(update={"endpoints": endpoints})
        self._targets = targets
        self._members = [before.pop(target, None) for target in targets]
        self._current = targets.index(current) if current in targets else 0
        for stubs in before.values():
            if stubs is not None:
                self._retire(stubs)

    # ---- reads

    async def get(self, key: bytes) -> KeyValue | None:
        """Return the current value of one etcd key, using a linearizable read, or None if the key does not exist."""
        request = rpc.RangeRequest(key=self._prefix + key)
        reply = await self.call(lambda stubs: stubs.kv.Range, request)
        return self.key_value(reply.kvs[0]) if reply.kvs else None

    async def get_prefix(
        self, prefix: bytes, *, page: int = _PAGE, deadline: float | None = None
    ) -> tuple[list[KeyValue], int]:
        """Return all keys under `prefix` in key order, and the revision at which they were read.

        To follow later changes, watch from the next revision. The keys are read in pages, each with its own deadline.

        Raises:
            Aborted: etcd compacted the revision during the read.
            Corruption: A corrupt key makes it impossible to find the next page. The next read uses another member.
        """
        found: list[KeyValue] = []
        revision = 0
        async for reply in self._pages(prefix, page, 0, deadline, None):
            revision = revision or int(reply.header.revision)
            found += map(self.key_value, reply.kvs)
        return found, revision

    async def revision(self) -> int:
        """Return etcd's current revision, using a linearizable read."""
        # The key need not exist, because the header of every reply has the revision.
        reply = await self.call(lambda stubs: stubs.kv.Range, rpc.RangeRequest(key=self._prefix + b"revision"))
        return int(reply.header.revision)

    async def scan(self, prefix: bytes, revision: int) -> AsyncIterator[list[tuple[bytes, bytes]]]:
        """Yield the keys and values under `prefix` at `revision` in key order, in batches. For errors see `get_prefix`.

        This suits millions of keys: only one page is in memory, and other tasks run between the batches.
        """
        skipped = len(self._prefix)
        async for reply in self._pages(prefix, _SCAN_PAGE, revision, 2 * _SCAN_SECONDS, _SCAN_SECONDS):
            async for batch in batches(reply.kvs):
                yield [(kv.key[skipped:], kv.value) for kv in batch]

    async def _pages(
        self, prefix: bytes, page: int, revision: int, deadline: float | None, attempt: float | None
    ) -> AsyncIterator[Any]:
        """Yield etcd's replies for a range, all at `revision`, or at that of the first reply if it is 0."""
        start = self._prefix + prefix
        end = prefix_end(start)
        while True:
            request = rpc.RangeRequest(key=start, range_end=end, limit=page, revision=revision)
            reply = await self.call(lambda stubs: stubs.kv.Range, request, deadline=deadline, attempt=attempt)
            revision = revision or int(reply.header.revision)
            yield reply
            if not reply.more:
                return
            last = bytes(reply.kvs[-1].key)
            # Continuing from a key before the start of this page would read the same keys again.
            if last < start:
                where = f"etcd {self._targets[self._current].address}"
                self.fail_over(self._current)
                raise Corruption(f"etcd returned the key {last!r} out of order", where=where, todo="Read again")
            # This is the smallest key after `last`.
            start = last + b"\0"

    async def get_from_each(self, key: bytes) -> list[tuple[str, KeyValue]]:
        """Return each member's address and its own copy of the key, omitting those that lack it or do not reply.

        The MDS uses this to repair a record that is corrupt on one member.
        """
        request = rpc.RangeRequest(key=self._prefix + key)
        replies = await asyncio.gather(
            *(self._read_from_member(position, request) for position in range(len(self._targets)))
        )
        return [(address, self.key_value(kv)) for address, reply in replies if reply is not None for kv in reply.kvs]

    async def count_on_each(self, prefix: bytes, revision: int, expected: int) -> dict[str, int]:
        """Return how many keys under `prefix` each member had at `revision`, by address.

        A differing count reveals a member on which a corrupt key has disappeared from the range. The call returns as
        soon as a majority reports the `expected` count, so an unreachable member causes no delay.
        """
        start = self._prefix + prefix
        request = rpc.RangeRequest(key=start, range_end=prefix_end(start), revision=revision, count_only=True)
        reads = [
            asyncio.ensure_future(self._read_from_member(position, request)) for position in range(len(self._targets))
        ]
        found: dict[str, int] = {}
        try:
            for completed in asyncio.as_completed(reads):
                address, reply = await completed
                if reply is not None:
                    found[address] = int(reply.count)
                if 2 * sum(count == expected for count in found.values()) > len(reads):
                    break
        finally:
            for read in reads:
                read.cancel()
            await asyncio.gather(*reads, return_exceptions=True)
        return found

    async def _read_from_member(self, position: int, request: Any) -> tuple[str, Any]:
        """Send a range read to one member, and return its address with the reply or None.

        The read is linearizable: the member replies from its own copy, but only after catching up, so no reply is
        stale.
        """
        stubs = self.member(position)
        try:
            return stubs.address, await stubs.kv.Range(request, timeout=self._attempt, metadata=METADATA)
        except aio.AioRpcError, aio.UsageError:
            _failures.inc()
            return stubs.address, None

    # ---- writes

    async def txn(
        self,
        compares: Sequence[Compare] = (),
        puts: Mapping[bytes, bytes] | None = None,
        deletes: Sequence[bytes] = (),
        *,
        lease: int = 0,
        otherwise_get: Sequence[bytes] = (),
        repeatable: bool = False,
    ) -> TxnResult:
        """Run an etcd transaction: apply the puts and deletes if all compares hold, or else read `otherwise_get`.

        Args:
            lease: The lease to attach to all puts.
            repeatable: The transaction may be resent, because the compares reveal whether an earlier attempt took
                effect. Otherwise a request without a reply raises Aborted, as its outcome is unknown.
        """
        operations = [self.put_operation(key, value, lease) for key, value in (puts or {}).items()]
        operations += [self.delete_operation(key) for key in deletes]
        return await self.submit(compares, operations, otherwise_get=otherwise_get, repeatable=repeatable)

    def put_operation(self, key: bytes, value: bytes, lease: int = 0) -> Any:
        return rpc.RequestOp(request_put=rpc.PutRequest(key=self._prefix + key, value=value, lease=lease))

    def delete_operation(self, key: bytes, *, prefix: bool = False) -> Any:
        start = self._prefix + key
        return rpc.RequestOp(
            request_delete_range=rpc.DeleteRangeRequest(key=start, range_end=prefix_end(start) if prefix else b"")
        )

    async def submit(
        self,
        compares: Sequence[Compare],
        operations: Sequence[Any],
        *,
        otherwise_get: Sequence[bytes] = (),
        repeatable: bool = False,
        deadline: float | None = None,
    ) -> TxnResult:
        """Run a transaction like `txn`, with operations built by `put_operation` and `delete_operation`."""
        if len(operations) > MAX_TXN_OPERATIONS or len(compares) > MAX_TXN_OPERATIONS:
            raise InvalidArgument(
                f"an etcd transaction of {len(operations)} operations is too large",
                todo=f"Split it into transactions of at most {MAX_TXN_OPERATIONS} operations",
            )
        request = rpc.TxnRequest(
            compare=[_compare(self._prefix, compare) for compare in compares],
            success=list(operations),
            failure=[rpc.RequestOp(request_range=rpc.RangeRequest(key=self._prefix + key)) for key in otherwise_get],
        )
        reply = await self.call(lambda stubs: stubs.kv.Txn, request, repeatable=repeatable, deadline=deadline)
        found: list[KeyValue | None] = []
        if not reply.succeeded:
            for response in reply.responses:
                kvs = response.response_range.kvs
                found.append(self.key_value(kvs[0]) if kvs else None)
        return TxnResult(bool(reply.succeeded), int(reply.header.revision), found)

    async def put(self, key: bytes, value: bytes, *, lease: int = 0) -> int:
        """Store a value and return the new revision. Raises Aborted if the outcome is unknown."""
        return (await self.txn(puts={key: value}, lease=lease)).revision

    async def delete(self, key: bytes) -> None:
        await self.txn(deletes=[key], repeatable=True)

    # ---- leases

    async def grant(self, ttl: float) -> EtcdLease:
        """Create a lease for `ttl` seconds, rounded. etcd grants at least 1.5 times its election timeout."""
        request = rpc.LeaseGrantRequest(TTL=max(1, round(ttl)))
        reply = await self.call(lambda stubs: stubs.lease.LeaseGrant, request)
        return EtcdLease(int(reply.ID), float(reply.TTL))

    async def renew(self, lease: int, *, deadline: float | None = None, attempt: float | None = None) -> float:
        """Renew a lease and return its minimum lifetime in seconds from the time of sending, or 0 if it is gone."""

        def once(stubs: Stubs) -> Callable[..., Any]:
            return partial(self._renewals.renew, stubs.lease)

        request = rpc.LeaseKeepAliveRequest(ID=lease)
        reply = await self.call(once, request, deadline=deadline, attempt=attempt)
        return float(reply.TTL)

    async def revoke(self, lease: int, *, deadline: float | None = None) -> None:
        """Delete a lease and its keys immediately. Raises NotFound if it is already gone."""
        await self.call(lambda stubs: stubs.lease.LeaseRevoke, rpc.LeaseRevokeRequest(ID=lease), deadline=deadline)

    # ---- members

    async def call(
        self,
        method: Callable[[Stubs], Callable[..., Any]],
        request: Any,
        *,
        repeatable: bool = True,
        deadline: float | None = None,
        attempt: float | None = None,
    ) -> Any:
        """Send a request to the last working member, and fail over to the others until the deadline.

        `method` selects the gRPC method from a member's stubs. See `txn` for `repeatable`, and the class for `deadline`
        and `attempt`.
        """
        loop = asyncio.get_running_loop()
        limit = self._deadline if deadline is None else deadline
        attempt_timeout = self._attempt if attempt is None else attempt
        end = loop.time() + limit
        backoff = Backoff(_MIN_BACKOFF_SECONDS, _MAX_BACKOFF_SECONDS)
        failures = 0
        while True:
            # Report a sign of life, so that a background loop that makes many requests, or waits for an unreachable
            # etcd, is not considered to hang.
            note_progress()
            position = self._current
            stubs = self.member(position)
            timeout = max(_MIN_ATTEMPT_SECONDS, min(attempt_timeout, end - loop.time()))
            started = perf_counter()
            try:
                reply = await method(stubs)(request, timeout=timeout, metadata=METADATA)
                _seconds.observe(perf_counter() - started)
                return reply
            except aio.AioRpcError as raised:
                error = _translate(raised, stubs.address)
                retryable = raised.code() in _FAILOVER_CODES
                _failures.inc()
                # Among these errors, only a failure to connect proves that the request has not reached etcd.
                unsent = "failed to connect" in (raised.details() or "").lower()
            # A lease renewal reports the failure of its stream in this way.
            except Unavailable as raised:
                error = raised
                retryable = True
                unsent = False
            # gRPC has refused to start the request, because the channel is closed.
            except aio.UsageError as raised:
                error = Unavailable(str(raised), where=f"etcd {stubs.address}")
                retryable = not self._closed
                unsent = True
            if not retryable:
                raise error
            # The request may have taken effect, so it must not be sent again.
            if not repeatable and not unsent:
                raise Aborted(
                    f"etcd did not reply, so the outcome of the write is unknown ({error.what})",
                    where=error.where,
                    todo="Read again",
                )
            self.fail_over(position)
            failures += 1
            remaining = end - loop.time()
            if remaining <= _MIN_ATTEMPT_SECONDS:
                raise Unavailable(
                    f"etcd did not answer within {limit:g} s ({error.what})",
                    where=", ".join(target.address for target in self._targets),
                    todo="Check that a majority of the etcd members are running and that their addresses are correct",
                )
            # Wait only after each member has been tried.
            if failures % len(self._targets) == 0:
                await asyncio.sleep(min(remaining, backoff.next()))

    @property
    def current(self) -> int:
        return self._current

    def member(self, position: int) -> Stubs:
        """Return the stubs for the member at `position`, reconnecting if the TLS files have changed."""
        if self._closed:
            raise Unavailable("the etcd client is closed")
        # The list of endpoints may have become shorter.
        position %= len(self._targets)
        address, secure = self._targets[position]
        tls = self._config.tls
        stamp = tls_stamp(tls) if tls is not None else None
        stubs = self._members[position]
        if stubs is not None and stubs.stamp == stamp:
            return stubs
        for index, old in enumerate(self._members):
            # The certificates were rotated. Close all old channels once their calls have finished, because an unused
            # one would keep reconnecting every second with its old certificates.
            if old is not None and old.stamp != stamp:
                self._members[index] = None
                self._retire(old)
        if not secure:
            channel = aio.insecure_channel(address, options=_OPTIONS)
        else:
            credentials = (
                grpc.ssl_channel_credentials(read_pem(tls.ca), read_pem(tls.key), read_pem(tls.cert))
                if tls is not None
                else grpc.ssl_channel_credentials()
            )
            channel = aio.secure_channel(address, credentials, options=_OPTIONS)
        stubs = self._members[position] = Stubs(address, channel, stamp)
        return stubs

    def _retire(self, stubs: Stubs) -> None:
        """Close a member's channel in the background, allowing its calls to finish."""
        self._background.spawn(stubs.channel.close(grace=10))

    def fail_over(self, position: int) -> None:
        """Switch from the failed member at `position` to the next, unless another call has already switched."""
        if self._current == position:
            self._current = (position + 1) % len(self._targets)

    def full_key(self, key: bytes) -> bytes:
        return self._prefix + key

    def bare_key(self, key: bytes) -> bytes:
        return key[len(self._prefix) :]

    def key_value(self, kv: Any) -> KeyValue:
        """Convert a key-value message from etcd, removing the client's prefix from its key."""
        return KeyValue(self.bare_key(bytes(kv.key)), bytes(kv.value), kv.create_revision, kv.mod_revision, kv.version)


_FAILOVER_CODES = (
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.CANCELLED,
    grpc.StatusCode.UNKNOWN,
)


def prefix_end(prefix: bytes) -> bytes:
    """Return the end of the key range with this prefix, or a NUL byte (etcd's "no limit") if it has no end."""
    stripped = prefix.rstrip(b"\xff")
    return stripped[:-1] + bytes([stripped[-1] + 1]) if stripped else b"\0"


def _translate(error: aio.AioRpcError, address: str) -> CurveError:
    where = f"etcd {address}"
    details = error.details() or ""
    if error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED:
        if "space exceeded" in details:
            return NoSpace(
                "etcd's database is full",
                where=where,
                todo="Compact and defragment it, raise --quota-backend-bytes, then `etcdctl alarm disarm`",
            )
        return Overloaded(details, where=where, todo="Retry in a moment")
    if error.code() is grpc.StatusCode.OUT_OF_RANGE and "compacted" in details:
        return Aborted("etcd compacted the revision that was being read", where=where, todo="Read again")
    if error.code() is grpc.StatusCode.OUT_OF_RANGE and "future revision" in details:
        return Aborted("etcd was restored from a backup while it was being read", where=where, todo="Read again")
    return from_rpc_error(error, where)


def _parse_endpoint(endpoint: str, config: EtcdConfig) -> _Target:
    scheme, separator, address = endpoint.rpartition("://")
    address = address.rstrip("/")
    host, colon, port = address.rpartition(":")
    has_valid_scheme = not separator or scheme in ("http", "https")
    if not (has_valid_scheme and host and colon and port.isdigit()):
        raise InvalidArgument(f"{endpoint!r} is not an etcd endpoint", todo="Use host:port or https://host:port")
    uses_tls = scheme == "https" if separator else config.tls is not None
    return _Target(address, uses_tls)


_TARGETS = {"create": "CREATE", "mod": "MOD", "version": "VERSION", "value": "VALUE"}
_RESULTS = {"=": "EQUAL", "!=": "NOT_EQUAL", ">": "GREATER", "<": "LESS"}
_FIELDS = {"create": "create_revision", "mod": "mod_revision", "version": "version", "value": "value"}


def _compare(prefix: bytes, compare: Compare) -> Any:
    return rpc.Compare(
        key=prefix + compare.key,
        target=rpc.Compare.CompareTarget.Value(_TARGETS[compare.target]),
        result=rpc.Compare.CompareResult.Value(_RESULTS[compare.operator]),
        **{_FIELDS[compare.target]: compare.operand},
    )
