"""gRPC stubs for the metadata service (MDS) that find its leader automatically.

A call first goes to the address that last replied. It follows the hint in a NotLeader error and skips unreachable
addresses until its deadline, with a growing backoff between rounds. All attempts of a call carry the same request ID.
If the leader is alive but unreachable from this client, the call is relayed through the MDS that named it.

A call with `wait_for_ready=False` makes only one round, and ends when the leader refuses it. This is for calls that
thousands of clients repeat on their own, whose retries would otherwise overload the MDS that is taking over.

A *refusal* is an Unavailable error that the leader itself has returned, for example because it is not ready to serve
yet. A failure to connect has the same type, and is recognized by its `where`, which is "MDS " and the address.
"""

import asyncio
import contextlib
import random
import secrets
import traceback
from collections.abc import Callable, Sequence
from typing import Any, cast

from grpc import ChannelCredentials, aio

from curve_storage.aio.backoff import Backoff
from curve_storage.aio.repeat import note_progress, repeat
from curve_storage.aio.tasks import TaskSet
from curve_storage.errors import (
    ConfigError,
    CurveError,
    DeadlineExceeded,
    InvalidArgument,
    NotLeader,
    Unavailable,
)
from curve_storage.proto import (
    backups_pb2_grpc,
    filesystems_pb2_grpc,
    mds_pb2,
    mds_pb2_grpc,
    metadata_pb2_grpc,
    snapshots_pb2_grpc,
)
from curve_storage.rpc import audit
from curve_storage.rpc.caller_identity import CALLER_KEY
from curve_storage.rpc.channel import read_credentials, tcp_channel
from curve_storage.rpc.errors import from_rpc_error
from curve_storage.rpc.server import REQUEST_ID_KEY, TIMEOUT_KEY
from curve_storage.startup.config import TlsFiles
from curve_storage.telemetry import logs
from curve_storage.wire.tls import tls_stamp

_MIN_BACKOFF_SECONDS = 0.05
_MAX_BACKOFF_SECONDS = 1.0
_MIN_ATTEMPT_SECONDS = 0.05
_PROBE_INTERVAL_SECONDS = 5.0
_MAX_PROBE_INTERVAL_SECONDS = 30.0
_PROBE_TIMEOUT_SECONDS = 2.0
_RELAY = "/curve.mds.v1.Relay/Call"

log = logs.get("rpc")


class MdsClient:
    """A client for all services of the MDS, which raises only CurveErrors.

    For example: `await client.namespace.GetVolume(request, timeout=5)`.

    Args:
        addresses: The host:port of each MDS instance.
        deadline: The time limit in seconds for calls that give no `timeout`.
    """

    def __init__(self, addresses: Sequence[str], *, tls: TlsFiles | None = None, deadline: float = 30.0) -> None:
        if not addresses:
            raise InvalidArgument("no MDS address given", todo="Name at least one MDS in `mds`")
        self._instances = _FailoverChannel(list(dict.fromkeys(addresses)), tls, deadline)
        channel = cast(aio.Channel, self._instances)
        self.namespace = mds_pb2_grpc.NamespaceStub(channel)
        self.topology = mds_pb2_grpc.TopologyStub(channel)
        self.heartbeat = mds_pb2_grpc.HeartbeatStub(channel)
        self.schedule = mds_pb2_grpc.ScheduleStub(channel)
        self.admin = mds_pb2_grpc.AdminStub(channel)
        self.filesystems = filesystems_pb2_grpc.FilesystemsStub(channel)
        self.metadata = metadata_pb2_grpc.MetadataStub(channel)
        self.backup_locator = backups_pb2_grpc.BackupLocatorStub(channel)
        self.restores = backups_pb2_grpc.RestoresStub(channel)
        self.snapshots = snapshots_pb2_grpc.SnapshotsStub(channel)

    @property
    def addresses(self) -> list[str]:
        return list(self._instances.addresses)

    @property
    def address(self) -> str:
        """The address that the next call tries first, which is the leader as far as is known."""
        return self._instances.current

    async def call_instance(
        self, address: str, method: str, request: bytes, timeout: float, on_behalf: str = ""
    ) -> bytes:
        """Send one encoded request to one MDS instance, whether or not it leads, and return the encoded reply.

        `on_behalf` is the `Caller.uri` whose permissions apply instead of this client's. Raises the instance's
        CurveError, or Unavailable.
        """
        metadata = ((CALLER_KEY, on_behalf), *audit.relay_metadata()) if on_behalf else ()
        call = _Method(self._instances, method, bytes, bytes, metadata)
        return bytes(await call._attempt(address, request, timeout, _request_id()))

    async def close(self) -> None:
        await self._instances.close()


class _FailoverChannel:
    """Acts as a gRPC channel for the generated stubs, and holds one real channel for each address."""

    def __init__(self, addresses: list[str], tls: TlsFiles | None, deadline: float) -> None:
        self.addresses = addresses
        self.current = random.choice(addresses)
        self.deadline = deadline
        self._tls = tls
        self._channels: dict[str, aio.Channel] = {}
        self._stamp: object = None
        self._credentials: ChannelCredentials | None = None
        self._closed = False
        self.unreached: set[str] = set()
        """The addresses of the MDS instances that did not reply to this client's last call to them."""
        self._probes: dict[str, asyncio.Task[None]] = {}

    def unary_unary(
        self,
        method: str,
        request_serializer: Callable[[Any], bytes] | None = None,
        response_deserializer: Callable[[bytes], Any] | None = None,
        _registered_method: bool | None = False,
    ) -> _Method:
        return _Method(self, method, request_serializer, response_deserializer)

    def channel(self, address: str) -> aio.Channel:
        if self._closed:
            raise Unavailable("the MDS client is closed")
        if self._tls is not None:
            self._reload_tls(self._tls)
        if address not in self._channels:
            self._channels[address] = tcp_channel(address, self._credentials)
        return self._channels[address]

    def _reload_tls(self, tls: TlsFiles) -> None:
        """Switch to new certificates if the TLS files have changed.

        Raises ConfigError only if no certificates have ever been loaded. The files disappear briefly when their Secret
        is recreated, and that must not end a volume's session.
        """
        stamp = tls_stamp(tls)
        if stamp == self._stamp:
            return
        try:
            self._credentials = read_credentials(tls)
        except ConfigError:
            if self._credentials is None:
                raise
            return
        # Close all old channels once their calls have finished, because an unused one would keep reconnecting every
        # second with its old certificates.
        old = self._channels
        self._channels = {}
        self._stamp = stamp
        for channel in old.values():
            _background.spawn(channel.close(grace=30))

    def next_address(self, address: str) -> str:
        """Return the address to try after `address` has failed."""
        try:
            return self.addresses[(self.addresses.index(address) + 1) % len(self.addresses)]
        # The address came from a leader hint and is not in the configured list.
        except ValueError:
            return random.choice(self.addresses)

    def start_probing(self, address: str) -> None:
        """Probe an unreachable address in the background until it replies, so that calls can use it directly again."""
        if address not in self._probes:
            self._probes[address] = asyncio.get_running_loop().create_task(self._probe(address))

    async def _probe(self, address: str) -> None:
        async def probe_once() -> None:
            # Any reply, even an error, shows that the address is reachable.
            with contextlib.suppress(CurveError):
                await _Method(self, _RELAY, bytes, bytes)._attempt(address, b"", _PROBE_TIMEOUT_SECONDS, "")

        # An overloaded leader looks unreachable too, and the probes of all clients must not keep it overloaded.
        backoff = Backoff(_PROBE_INTERVAL_SECONDS, _MAX_PROBE_INTERVAL_SECONDS)
        try:
            await repeat(
                "MDS probe",
                probe_once,
                subject=address,
                interval=backoff.next,
                pause_first=True,
                until=lambda: self._closed or address not in self.unreached,
                log=log,
            )
        finally:
            del self._probes[address]

    async def close(self) -> None:
        self._closed = True
        probes = list(self._probes.values())
        for task in probes:
            task.cancel()
        await asyncio.gather(*probes, return_exceptions=True)
        channels = self._channels
        self._channels = {}
        for channel in channels.values():
            await channel.close()


_background = TaskSet()


class _LeaderSearch:
    """Decides which MDS instance one call tries next, when it gives up, and with which error.

    It gives up after `limit` seconds. Without `wait_for_ready`, it also does so when the leader has refused the request
    or every instance has failed once.

    Attributes:
        address: The instance that is being tried.
    """

    def __init__(self, instances: _FailoverChannel, limit: float, *, wait_for_ready: bool) -> None:
        self._instances = instances
        self._limit = limit
        self._wait_for_ready = wait_for_ready
        self._deadline = asyncio.get_running_loop().time() + limit
        self._backoff = Backoff(_MIN_BACKOFF_SECONDS, _MAX_BACKOFF_SECONDS)
        self._tried_since_pause: set[str] = set()
        self._errors: dict[str, CurveError] = {}
        """The latest error of each instance."""
        self._refusal: CurveError | None = None
        """The latest refusal by the leader itself."""
        self.address = instances.current

    def time_left(self) -> float:
        return self._deadline - asyncio.get_running_loop().time()

    def begin_attempt(self) -> float:
        """Return the timeout for an attempt at `address`. Raises the `summary` if there is no time for another one."""
        time_left = self.time_left()
        if time_left < _MIN_ATTEMPT_SECONDS and self._errors:
            raise self.summary()
        self._tried_since_pause.add(self.address)
        return max(time_left, _MIN_ATTEMPT_SECONDS)

    def record_not_leader(self, error: NotLeader) -> None:
        self._errors[self.address] = error

    def record_unavailable(self, error: Unavailable) -> None:
        self._errors[self.address] = error
        if not _is_connection_error(error, self.address):
            self._refusal = error

    def record_relay_failure(self, error: CurveError) -> None:
        if _is_relayed_refusal(error):
            self._refusal = error

    def record_timeout(self, error: DeadlineExceeded) -> None:
        """Record that an attempt has timed out, which ends the call. Raises the `summary` if that explains more."""
        # This instance may be paused, so start the next call at another one.
        self._instances.current = self._instances.next_address(self.address)
        # The attempt had only the time that earlier ones left, so their errors are the real cause.
        if self._errors and self.time_left() <= _MIN_ATTEMPT_SECONDS:
            self._errors[self.address] = error
            raise self.summary() from error

    def should_relay(self, leader: str) -> bool:
        """Return whether this client cannot reach the `leader`, so that the instance which named it should relay."""
        return leader in self._instances.unreached and leader != self.address

    async def advance(self, *, hint: str = "") -> None:
        """Move on to the instance that was named as the leader, or else to the next one. Raises if the call gives up.

        Once every instance has failed, there is a pause before each step that does not follow a hint.
        """
        if self._refusal is not None and not self._wait_for_ready:
            raise self._refusal
        instances = self._instances
        # Two instances can name each other during an election, and the call must not circle without a pause.
        if hint and hint not in self._tried_since_pause:
            instances.current = self.address = hint
            return
        instances.current = self.address = instances.next_address(self.address)
        has_every_instance_failed = all(each in self._errors for each in instances.addresses)
        if has_every_instance_failed:
            self._tried_since_pause.clear()
            time_left = self.time_left()
            if time_left <= _MIN_ATTEMPT_SECONDS or not self._wait_for_ready:
                raise self.summary()
            await asyncio.sleep(min(time_left, self._backoff.next()))

    def summary(self) -> CurveError:
        """Return the most informative error: a refusal, or else that no instance leads, or else that none answered."""
        if self._refusal is not None:
            return self._refusal
        reasons = "; ".join(f"{address}: {error.what}" for address, error in self._errors.items())
        if any(isinstance(error, NotLeader) for error in self._errors.values()):
            return NotLeader(
                f"no MDS is the leader ({reasons})",
                todo="Wait for the election to finish. If it does not, check etcd and the MDS logs",
            )
        return Unavailable(
            f"no MDS answered within {self._limit:g} s ({reasons})",
            todo="Check that the MDS processes are running and that their addresses are correct",
        )


def _is_connection_error(error: CurveError, address: str) -> bool:
    return isinstance(error, Unavailable) and error.where == f"MDS {address}"


def _is_relayed_refusal(error: CurveError) -> bool:
    """Return whether a relayed call was refused by the leader, as opposed to failing on one of its two connections."""
    return isinstance(error, Unavailable) and not error.where.startswith("MDS ")


class _Method:
    """One gRPC method. Calling it retries across the MDS instances until the deadline."""

    def __init__(
        self,
        instances: _FailoverChannel,
        method: str,
        serializer: Callable[[Any], bytes] | None,
        deserializer: Callable[[bytes], Any] | None,
        metadata: tuple[tuple[str, str], ...] = (),
    ) -> None:
        self._metadata = metadata
        self._instances = instances
        self._method = method
        self._serializer = serializer
        self._deserializer = deserializer

    async def __call__(self, request: Any, *, timeout: float | None = None, wait_for_ready: bool = True) -> Any:
        # Report a sign of life, so that a background loop that makes many requests, or waits for an unreachable MDS, is
        # not considered to hang.
        note_progress()
        try:
            return await self._call_leader(
                request, self._instances.deadline if timeout is None else timeout, wait_for_ready
            )
        except CurveError as error:
            # The errors of the attempts form reference cycles with the frames in their tracebacks. An outage would
            # produce such garbage at a high rate.
            traceback.clear_frames(error.__traceback__)
            raise

    async def _call_leader(self, request: Any, limit: float, wait_for_ready: bool) -> Any:
        """Send a request to the MDS instances in turn, until the leader answers or the `_LeaderSearch` gives up."""
        search = _LeaderSearch(self._instances, limit, wait_for_ready=wait_for_ready)
        request_id = _request_id()
        while True:
            hint = ""
            timeout = search.begin_attempt()
            try:
                reply = await self._attempt(search.address, request, timeout, request_id)
            except NotLeader as error:
                search.record_not_leader(error)
                hint = error.leader
                if search.should_relay(hint):
                    try:
                        return await self._relayed(search.address, hint, request, search.time_left(), request_id)
                    except (NotLeader, Unavailable, DeadlineExceeded) as failed:
                        # The hint is followed nevertheless, because the link to the leader may work again.
                        search.record_relay_failure(failed)
            except Unavailable as error:
                search.record_unavailable(error)
            except DeadlineExceeded as error:
                search.record_timeout(error)
                raise
            else:
                self._instances.current = search.address
                return reply
            await search.advance(hint=hint)

    async def _relayed(self, address: str, leader: str, request: Any, timeout: float, request_id: str) -> Any:
        """Send the request to the leader through the MDS at `address`."""
        instances = self._instances
        assert self._serializer is not None
        assert self._deserializer is not None
        body = mds_pb2.RelayRequest(method=self._method, request=self._serializer(request)).SerializeToString()
        relay = _Method(instances, _RELAY, bytes, mds_pb2.RelayReply.FromString)
        reply = await relay._attempt(address, body, max(timeout, _MIN_ATTEMPT_SECONDS), request_id)
        instances.current = address
        instances.start_probing(leader)
        return self._deserializer(reply.reply)

    async def _attempt(self, address: str, request: Any, timeout: float, request_id: str) -> Any:
        """Make one call to one address, and record whether the address replied."""
        try:
            reply = await self._call(address, request, timeout, request_id)
        except CurveError as error:
            if isinstance(error, DeadlineExceeded) or _is_connection_error(error, address):
                self._instances.unreached.add(address)
            else:
                self._instances.unreached.discard(address)
            raise
        self._instances.unreached.discard(address)
        return reply

    async def _call(self, address: str, request: Any, timeout: float, request_id: str) -> Any:
        call = self._instances.channel(address).unary_unary(
            self._method, request_serializer=self._serializer, response_deserializer=self._deserializer
        )
        metadata = (
            (REQUEST_ID_KEY, request_id),
            (TIMEOUT_KEY, f"{timeout * 1000:.0f}"),
            *self._metadata,
            *audit.client_metadata(),
        )
        try:
            return await call(request, timeout=timeout, metadata=metadata)
        except aio.AioRpcError as error:
            raise from_rpc_error(error, where=f"MDS {address}") from None
        # The channel was closed during the call.
        except aio.UsageError as error:
            raise Unavailable(str(error), where=f"MDS {address}") from None


def _request_id() -> str:
    return logs.current_request_id() or secrets.token_hex(8)
