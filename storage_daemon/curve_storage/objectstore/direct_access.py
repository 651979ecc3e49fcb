"""Manage a mount's connections to chunkservers, and suspend direct reads or writes after repeated failures.

Direct access is only a shortcut around the object server. A node may be unable to reach the chunkservers at all, and
must then lose as little time as possible on trying.
"""

import asyncio
from typing import Final

from curve_storage.aio.sweeper import Sweeper
from curve_storage.aio.tasks import TaskSet
from curve_storage.errors import CurveError, DeadlineExceeded, Unavailable
from curve_storage.telemetry import logs
from curve_storage.wire.channel import Channel, ChannelPool
from curve_storage.wire.messages import MessageType

_PROBE_TIMEOUT: Final = 2.0
_RECONNECT_INTERVAL: Final = 10.0
"""Seconds between attempts to connect to a chunkserver that did not answer."""
_IDLE_SECONDS: Final = 30.0
"""Seconds after which an unused connection may be closed. A chunkserver cannot keep one for every mount."""
_TOLERATED_FAILURES: Final = 3
"""The consecutive failures after which direct access is paused. The pause doubles with each further one."""
_MIN_PAUSE: Final = 0.05
_PING: Final = int(MessageType.PING)

_log: Final = logs.get("direct")


class FailurePause:
    """Decides when direct access is suspended, for up to `max_seconds` at a time, because it keeps failing."""

    def __init__(self, max_seconds: float) -> None:
        self._max_seconds = max_seconds
        self._loop = asyncio.get_running_loop()
        self._failures = 0
        self._until = 0.0

    @property
    def is_active(self) -> bool:
        return self._failures > _TOLERATED_FAILURES and self._loop.time() < self._until

    def record_success(self) -> None:
        self._failures = 0

    def record_failure(self) -> None:
        # Failures during a pause do not extend it.
        if self.is_active:
            return
        self._failures += 1
        if self._failures > _TOLERATED_FAILURES:
            doublings = min(self._failures - _TOLERATED_FAILURES - 1, 16)
            self._until = self._loop.time() + min(self._max_seconds, _MIN_PAUSE * 2.0**doublings)


class Connection:
    """The channel to one chunkserver. Requests use it once `probe` has returned True.

    Attributes:
        probe: A ping, which shows whether the chunkserver can be reached from this node.
        wait_until: The time until which requests wait for the probe, instead of going to the object server.
        retry_at: The earliest time for a new probe, if this one or a request has failed.
        has_failed: A request has got no answer.
        was_used: A request has asked for it since the last sweep. Otherwise the next sweep closes it.
    """

    def __init__(self, channel: Channel, probe: asyncio.Task[bool], wait_until: float) -> None:
        self.channel = channel
        self.probe = probe
        self.wait_until = wait_until
        self.retry_at = wait_until + _RECONNECT_INTERVAL
        self.has_failed = False
        self.was_used = True

    @property
    def is_working(self) -> bool:
        probe = self.probe
        return not self.has_failed and probe.done() and not probe.cancelled() and probe.result()

    def record_error(self, error: CurveError) -> None:
        """Stop using the connection for a while if a request's error means that the chunkserver has not answered."""
        # Errors that the chunkserver has sent do not name its address.
        if isinstance(error, (DeadlineExceeded, Unavailable)) and error.where == self.channel.address:
            self.has_failed = True
            self.retry_at = asyncio.get_running_loop().time() + _RECONNECT_INTERVAL


class ChunkserverConnections:
    """A mount's connections to chunkservers. `close` closes `channels`.

    Requests wait `connect_wait` seconds for a new connection. The attempt to connect continues without them.
    """

    def __init__(self, channels: ChannelPool, connect_wait: float) -> None:
        self._channels = channels
        self._connect_wait = connect_wait
        self._loop = asyncio.get_running_loop()
        self._connections: dict[str, Connection] = {}
        self._tasks = TaskSet()
        self._sweeper = Sweeper(
            "direct connections", self._connections, self._close_idle, interval=_IDLE_SECONDS, log=_log
        )

    async def connect(self, addresses: list[str]) -> list[Connection] | None:
        """Return a working connection to each address, or None if one is not available soon."""
        connections: list[Connection] = []
        for address in addresses:
            connection = self._connection(address)
            if not connection.probe.done() and (wait := connection.wait_until - self._loop.time()) > 0:
                await asyncio.wait([connection.probe], timeout=wait)
            if not connection.is_working:
                return None
            connections.append(connection)
        return connections

    def _connection(self, address: str) -> Connection:
        """Return the connection to a chunkserver, and start to establish it if that is due."""
        connection = self._connections.get(address)
        if connection is not None:
            connection.was_used = True
            if connection.is_working or self._loop.time() < connection.retry_at:
                return connection
        # Requests do not wait for a chunkserver that has failed before.
        wait_until = self._loop.time() + (self._connect_wait if connection is None else 0.0)
        channel = self._channels.channel(address)
        probe = self._tasks.spawn(self._probe(channel, is_first=connection is None))
        connection = self._connections[address] = Connection(channel, probe, wait_until)
        self._sweeper.start()
        return connection

    async def _probe(self, channel: Channel, is_first: bool) -> bool:
        try:
            await channel.call(_PING, b"", timeout=_PROBE_TIMEOUT)
            return True
        except CurveError as error:
            if is_first:
                _log.warning(
                    "cannot reach a chunkserver; its data goes through the object server",
                    address=channel.address,
                    error=str(error),
                )
        # The connection may have broken silently, so the next attempt needs a new one.
        await self._channels.drop(channel.address, channel)
        return False

    async def _close_idle(self) -> None:
        for address, connection in list(self._connections.items()):
            if connection.was_used:
                connection.was_used = False
            elif self._connections.get(address) is connection:
                del self._connections[address]
                await self._channels.drop(address)

    async def close(self) -> None:
        await self._tasks.cancel_and_wait()
        await self._sweeper.stop()
        await self._channels.close()
