"""Forward requests from a standby to the active object server, for clients that cannot reach it themselves."""

import asyncio

from msgspec.structs import replace

from curve_storage.errors import DeadlineExceeded
from curve_storage.model.holder import ObjectServerHolder
from curve_storage.objectstore import protocol
from curve_storage.objectstore.objectserver_client import TIMEOUT, ObjectServerClient
from curve_storage.wire.channel import ChannelPool


class RelayStore(ObjectServerClient):
    """A client with which a standby forwards one file system's requests to the active object server, `holder`.

    `channels` present the cluster's token, so the standby must already have checked the client's permissions.
    """

    def __init__(self, holder: ObjectServerHolder, filesystem: int, channels: ChannelPool) -> None:
        # The cluster's token needs no renewal, so that callback does nothing.
        super().__init__(holder.address, filesystem, channels, lambda: asyncio.sleep(0))
        self._holder = holder

    async def _attempt(
        self, kind: int, object_request: protocol.ObjectRequest, payload: bytes | memoryview, min_timeout: float
    ) -> memoryview:
        """Send a request to the holder once. Unlike the base class, this follows no redirects."""
        channel = self._channels.channel(self._address)
        # Name the intended server, so that another one that has reused its address refuses the request.
        meta = protocol.encode(replace(object_request, holder=self._holder))
        try:
            return (await channel.call(kind, meta, payload, timeout=max(TIMEOUT, min_timeout))).payload
        except DeadlineExceeded:
            await self._channels.drop(self._address, channel)
            raise
