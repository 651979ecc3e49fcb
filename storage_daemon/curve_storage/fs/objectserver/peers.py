"""Send requests to the other object servers that share a volume.

The *holder* is the server to which the volume is attached, and the others are *standbys*. There are three requests,
each of which names the server that the sender takes for the holder:

- PROBE, from a standby, asks the holder whether it is still active, and which offsets of the volume it cannot reach.
- RELIEVE, from a holder that is stopping, asks a standby to take over.
- SUPERSEDED tells the former holder that the sender has taken over.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from curve_storage.errors import CurveError, Overloaded
from curve_storage.model.holder import ObjectServerHolder
from curve_storage.objectstore import protocol
from curve_storage.wire.channel import ChannelPool

PROBE_TIMEOUT: Final = 3.0


@dataclass(frozen=True)
class ProbeResult:
    """What a probe has found out about the holder.

    Attributes:
        is_responsive: Whether it has answered as the holder. If not, it is gone, cut off or no longer the holder.
        unreachable: The volume offsets that a responsive holder cannot reach. It is healthy if there are none.
    """

    is_responsive: bool
    unreachable: tuple[int, ...] = ()


class HolderHealth:
    """What a standby remembers of its probes of the holder.

    Attributes:
        responsive: The holder if it has answered the last probe, and otherwise None.
        stalled_since: The monotonic time since which all probes have found unreachable offsets, or None.
    """

    def __init__(self) -> None:
        self.responsive: ObjectServerHolder | None = None
        self.stalled_since: float | None = None

    def record(self, holder: ObjectServerHolder, result: ProbeResult, now: float) -> None:
        self.responsive = holder if result.is_responsive else None
        if not result.unreachable:
            self.stalled_since = None
        elif self.stalled_since is None:
            self.stalled_since = now

    def clear(self) -> None:
        self.responsive = None
        self.stalled_since = None


class PeerClient:
    """Sends PROBE, RELIEVE and SUPERSEDED. `channels` creates a pool of connections that present a cluster token."""

    def __init__(self, channels: Callable[[], ChannelPool]) -> None:
        self._channels = channels
        self._probes = channels()

    async def probe(self, holder: ObjectServerHolder) -> ProbeResult:
        channel = self._probes.channel(holder.address)
        try:
            reply = await channel.call(protocol.PROBE, protocol.encode(holder), timeout=PROBE_TIMEOUT)
        # The holder is alive, and any other server would be just as busy.
        except Overloaded:
            return ProbeResult(is_responsive=True)
        except CurveError:
            await self._probes.drop(channel.address, channel)
            return ProbeResult(is_responsive=False)
        return ProbeResult(is_responsive=True, unreachable=tuple(protocol.decode_offsets(reply.payload)))

    async def send(self, address: str, kind: int, holder: ObjectServerHolder, timeout: float) -> bool:
        """Send RELIEVE or SUPERSEDED, and return whether it was accepted.

        Each call uses a new connection, so that the Kubernetes Service can route a retry to a different server.
        """
        channels = self._channels()
        try:
            await channels.channel(address).call(kind, protocol.encode(holder), timeout=timeout)
        except CurveError:
            return False
        finally:
            await channels.close()
        return True

    async def close(self) -> None:
        await self._probes.close()
