"""Ask a copyset's leader for a read index on behalf of one of its followers (see `wire.replica_reads`)."""

import msgspec

from curve_storage.block.chunkserver.messages import decode
from curve_storage.consensus.api import AddressResolver
from curve_storage.errors import Unavailable
from curve_storage.wire.channel import ChannelPool
from curve_storage.wire.messages import MessageType
from curve_storage.wire.replica_reads import ReadIndexReply, ReadIndexRequest

_TIMEOUT_SECONDS = 1.0


class LeaderClient:
    """Sends a follower's requests to its leader over the data-plane protocol."""

    def __init__(self, channels: ChannelPool, addresses: AddressResolver) -> None:
        self._channels = channels
        self._addresses = addresses

    async def read_index(self, group: int, *, leader: int, follower: int) -> int:
        """Return a log index that includes every entry which was committed before this call. May raise CurveError."""
        address = self._addresses.address(leader) if leader else None
        if address is None:
            raise Unavailable(
                "cannot get a read index: the leader or its address is not known",
                where=f"copyset {group:#x}",
                todo="Retry",
            )
        request = ReadIndexRequest(group, volume=0, epoch=0, generation=0, replica=follower, wants_lease=False)
        channel = self._channels.channel(address)
        reply = await channel.call(MessageType.READ_INDEX, msgspec.msgpack.encode(request), timeout=_TIMEOUT_SECONDS)
        return decode(ReadIndexReply, reply.meta).index
