"""Access to a file system as granted by the MDS: its location, its object store settings and a renewable token."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from curve_storage.client.cluster import Cluster
from curve_storage.errors import CurveError, FailedPrecondition, Fenced, NotFound
from curve_storage.objectstore.api import ObjectStore
from curve_storage.objectstore.location import open_store, server_of
from curve_storage.objectstore.objectserver_client import ObjectServerClient
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.wire.channel import ChannelPool

_MIN_RENEW_INTERVAL = 0.1
"""The minimum seconds between token renewals."""
_MAX_RENEW_INTERVAL = 10.0
"""The maximum seconds between token renewals.

Renewals are also how a mount learns that it was released, and how the MDS knows that the mount's node is alive.
"""


class AccessGrant:
    """A client's access to one file system. Implements the grant protocol of `client.copyset_client`.

    Args:
        refresh: Requests a new grant from the MDS.
        generation: The generation of the mount's data process, or 0 for an administrator.

    Attributes:
        on_lost: Called when the MDS refuses to issue another token.
    """

    def __init__(self, access: pb.Access, refresh: Callable[[], Awaitable[pb.Access]], generation: int = 0) -> None:
        self.filesystem = access.filesystem
        self.token = access.token
        self.generation = generation
        self.on_lost: Callable[[Fenced], None] = lambda _error: None
        self._options = dict(access.store_options)
        self._interval = max(_MIN_RENEW_INTERVAL, min(access.token_ttl_ms / 3000, _MAX_RENEW_INTERVAL))
        self._refresh = refresh
        self._channels: ChannelPool | None = None

    @property
    def where(self) -> str:
        return self.filesystem.name

    def store(self, cluster: Cluster) -> ObjectStore:
        """Return a client for the file system's object store. It is usable until `close` is called."""
        server = server_of(self.filesystem.store)
        if server is None:
            return open_store(self.filesystem.store, self.filesystem.prefix, self._options)
        self._channels = self._channels or cluster.channels(lambda: self.token)
        return ObjectServerClient(
            server, self.filesystem.id, self._channels, lambda: self.renew_or_reopen(self.generation)
        )

    async def close(self) -> None:
        if self._channels is not None:
            await self._channels.close()

    async def renew_or_reopen(self, generation: int) -> None:
        """Get a new token and the current object store options from the MDS. Raises CurveError."""
        try:
            access = await self._refresh()
        except (NotFound, FailedPrecondition) as error:
            self.on_lost(Fenced(error.what, where=error.where, todo=error.todo))
            raise
        if access.filesystem.id == self.filesystem.id:
            self.filesystem = access.filesystem
        self.token = access.token
        # Update the dictionary in place, because open object store clients refer to it.
        self._options.clear()
        self._options.update(access.store_options)

    async def run_renewals(self) -> None:
        """Renew the token periodically until cancelled. While the MDS is unavailable, the old token stays in use."""
        while True:
            await asyncio.sleep(self._interval)
            try:
                await self.renew_or_reopen(self.generation)
            except CurveError:
                continue
