"""Stubs of the MDS's services that find the leader by themselves.

A call goes to the address that answered last. `not_leader` names the next address to ask; an address that does not
answer is passed over; all of that until the call's deadline, with a growing pause between rounds. All attempts of a
call carry the same request id. A leader that lives but is not reached from here (one broken link) is asked through the
MDS that names it.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import secrets
from collections.abc import Callable, Sequence
from typing import Any, cast

from grpc import ChannelCredentials, aio
from structlog.contextvars import get_contextvars

from curve_storage.config import TlsFiles
from curve_storage.errors import (
    ConfigError,
    CurveError,
    DeadlineExceeded,
    InvalidArgument,
    NotLeader,
    Unavailable,
    Unimplemented,
)
from curve_storage.proto import filesystems_pb2_grpc, mds_pb2, mds_pb2_grpc, metadata_pb2_grpc
from curve_storage.rpc.caller_identity import CALLER_KEY
from curve_storage.rpc.channel import read_credentials, tcp_channel, tls_stamp
from curve_storage.rpc.errors import from_rpc_error
from curve_storage.rpc.server import REQUEST_ID_KEY
from curve_storage.telemetry import logs

_FIRST_PAUSE = 0.05
_LAST_PAUSE = 1.0
_LEAST_ATTEMPT = 0.05
_LOOK_EVERY = 5.0
_LOOK_TIMEOUT = 2.0
_RELAY = "/curve.mds.v1.Relay/Call"

log = logs.get("rpc.leader")


class MdsClient:
    """addresses: host:port of the MDSs. deadline: seconds a call may take when it gives no `timeout`.

    Use `await client.namespace.GetVolume(request, timeout=5)`; only CurveErrors are raised."""

    def __init__(self, addresses: Sequence[str], *, tls: TlsFiles | None = None, deadline: float = 30.0) -> None:
        if not addresses:
            raise InvalidArgument("no MDS address given", todo="Name at least one MDS in `mds`")
        self._group = _Group(list(dict.fromkeys(addresses)), tls, deadline)
        channel = cast(aio.Channel, self._group)
        self.namespace = mds_pb2_grpc.NamespaceStub(channel)
        self.topology = mds_pb2_grpc.TopologyStub(channel)
        self.heartbeat = mds_pb2_grpc.HeartbeatStub(channel)
        self.schedule = mds_pb2_grpc.ScheduleStub(channel)
        self.admin = mds_pb2_grpc.AdminStub(channel)
        self.filesystems = filesystems_pb2_grpc.FilesystemsStub(channel)
        self.metadata = metadata_pb2_grpc.MetadataStub(channel)

    @property
    def addresses(self) -> list[str]:
        return list(self._group.addresses)

    @property
    def address(self) -> str:
        """Where the next call goes first: the leader, as far as known."""
        return self._group.current

    async def ask(self, address: str, method: str, request: bytes, timeout: float, on_behalf: str = "") -> bytes:
        """One call to one MDS, leader or not, in encoded form. on_behalf: `Caller.uri` of whose rights it has, if not
        this client's. Raises its CurveError, or Unavailable."""
        call = _Method(self._group, method, bytes, bytes, ((CALLER_KEY, on_behalf),) if on_behalf else ())
        return bytes(await call._attempt(address, request, timeout, _request_id()))

    async def close(self) -> None:
        await self._group.close()


class _Group:
    """Looks like a channel to the generated stubs; behind it is one channel per address."""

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
        """Addresses whose last attempt had no answer."""
        self._looking: dict[str, asyncio.Task[None]] = {}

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
            self._follow(self._tls)
        if address not in self._channels:
            self._channels[address] = tcp_channel(address, self._credentials)
        return self._channels[address]

    def _follow(self, tls: TlsFiles) -> None:
        """Takes over certificates that were replaced. Raises ConfigError only while none were ever read: files go for
        a while with a Secret that is made anew, and that must not end a volume's session."""
        stamp = tls_stamp(tls)
        if stamp == self._stamp:
            return
        try:
            self._credentials = read_credentials(tls)
        except ConfigError:
            if self._credentials is None:
                raise
            return
        # All channels go, once their calls have ended: one that is not asked again would try its old certificates
        # every second.
        old, self._channels, self._stamp = self._channels, {}, stamp
        for channel in old.values():
            retiring = asyncio.get_running_loop().create_task(channel.close(grace=30))
            _background.add(retiring)
            retiring.add_done_callback(_background.discard)

    def after(self, address: str) -> str:
        """The address to try when `address` did not help."""
        try:
            return self.addresses[(self.addresses.index(address) + 1) % len(self.addresses)]
        except ValueError:  # one that a hint named
            return random.choice(self.addresses)

    def look_for(self, address: str) -> None:
        """Until it is reached again, so that calls go there directly from then on."""
        if address not in self._looking:
            self._looking[address] = asyncio.get_running_loop().create_task(self._look_for(address))

    async def _look_for(self, address: str) -> None:
        try:
            while address in self.unreached and not self._closed:
                await asyncio.sleep(_LOOK_EVERY)
                with contextlib.suppress(CurveError):  # any answer will do
                    await _Method(self, _RELAY, bytes, bytes)._attempt(address, b"", _LOOK_TIMEOUT, "")
        finally:
            del self._looking[address]

    async def close(self) -> None:
        self._closed = True
        looking = list(self._looking.values())
        for task in looking:
            task.cancel()
        await asyncio.gather(*looking, return_exceptions=True)
        channels, self._channels = self._channels, {}
        for channel in channels.values():
            await channel.close()


_background: set[asyncio.Task[None]] = set()


class _Method:
    def __init__(
        self,
        group: _Group,
        method: str,
        serializer: Callable[[Any], bytes] | None,
        deserializer: Callable[[bytes], Any] | None,
        metadata: tuple[tuple[str, str], ...] = (),
    ) -> None:
        self._metadata = metadata
        self._group = group
        self._method = method
        self._serializer = serializer
        self._deserializer = deserializer

    async def __call__(self, request: Any, *, timeout: float | None = None) -> Any:
        group = self._group
        loop = asyncio.get_running_loop()
        limit = group.deadline if timeout is None else timeout
        deadline = loop.time() + limit
        request_id = _request_id()
        errors: dict[str, CurveError] = {}
        refusal: CurveError | None = None  # the leader's own "not now", which says more than any connection's failure
        pause = _FIRST_PAUSE
        hops = 0
        address = group.current
        while True:
            remaining = deadline - loop.time()
            if remaining < _LEAST_ATTEMPT and errors:
                raise refusal or self._give_up(errors, limit)
            try:
                reply = await self._attempt(address, request, max(remaining, _LEAST_ATTEMPT), request_id)
            except NotLeader as error:
                errors[address] = error
                hops += 1
                hint = error.leader
                if hint in group.unreached and hint != address:
                    try:
                        return await self._relayed(address, hint, request, deadline - loop.time(), request_id)
                    except (NotLeader, Unavailable, Unimplemented, DeadlineExceeded) as failed:
                        if isinstance(failed, Unavailable) and not failed.where.startswith("MDS "):
                            refusal = failed
                if hint and hint != address and hops <= len(group.addresses) + 1:
                    group.current = address = hint
                    continue
            except Unavailable as error:
                errors[address] = error
                if error.where != f"MDS {address}":
                    refusal = error
            except DeadlineExceeded as error:
                group.current = group.after(address)  # it may be paused: the next call begins elsewhere
                if errors and loop.time() >= deadline - _LEAST_ATTEMPT:
                    errors[address] = error
                    raise refusal or self._give_up(errors, limit) from error
                raise
            else:
                group.current = address
                return reply
            following = group.after(address)
            group.current = address = following
            if all(known in errors for known in group.addresses):
                hops = 0
                rest = deadline - loop.time()
                if rest <= _LEAST_ATTEMPT:
                    raise refusal or self._give_up(errors, limit)
                await asyncio.sleep(min(rest, pause * random.uniform(0.5, 1.0)))
                pause = min(_LAST_PAUSE, pause * 2)

    async def _relayed(self, address: str, leader: str, request: Any, timeout: float, request_id: str) -> Any:
        """Through the MDS at `address`. Raises Unimplemented: it is of an older version."""
        group = self._group
        assert self._serializer is not None
        assert self._deserializer is not None
        body = mds_pb2.RelayRequest(method=self._method, request=self._serializer(request)).SerializeToString()
        relay = _Method(group, _RELAY, bytes, mds_pb2.RelayReply.FromString)
        reply = await relay._attempt(address, body, max(timeout, _LEAST_ATTEMPT), request_id)
        group.current = address
        group.look_for(leader)
        return self._deserializer(reply.reply)

    async def _attempt(self, address: str, request: Any, timeout: float, request_id: str) -> Any:
        """One call to one address, which counts as reached after any answer."""
        try:
            reply = await self._call(address, request, timeout, request_id)
        except CurveError as error:
            silent = isinstance(error, DeadlineExceeded) or (
                isinstance(error, Unavailable) and error.where == f"MDS {address}"
            )
            (self._group.unreached.add if silent else self._group.unreached.discard)(address)
            raise
        self._group.unreached.discard(address)
        return reply

    async def _call(self, address: str, request: Any, timeout: float, request_id: str) -> Any:
        call = self._group.channel(address).unary_unary(
            self._method, request_serializer=self._serializer, response_deserializer=self._deserializer
        )
        try:
            return await call(request, timeout=timeout, metadata=((REQUEST_ID_KEY, request_id), *self._metadata))
        except aio.AioRpcError as error:
            raise from_rpc_error(error, where=f"MDS {address}") from None
        except aio.UsageError as error:  # the channel was closed under the call
            raise Unavailable(str(error), where=f"MDS {address}") from None

    def _give_up(self, errors: dict[str, CurveError], limit: float) -> CurveError:
        reasons = "; ".join(f"{address}: {error.what}" for address, error in errors.items())
        if any(isinstance(error, NotLeader) for error in errors.values()):
            return NotLeader(
                f"no MDS is the leader ({reasons})",
                todo="Wait for the election; when it does not end, check etcd and the MDS logs",
            )
        return Unavailable(
            f"no MDS answered within {limit:g} s ({reasons})",
            todo="Check that the MDS processes run and that their addresses are right",
        )


def _request_id() -> str:
    return str(get_contextvars().get("request_id") or secrets.token_hex(8))
