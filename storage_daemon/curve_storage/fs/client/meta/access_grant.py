"""What the MDS has given for a file system: where it is, and a token that is renewed in time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from curve_storage.client.cluster import Cluster
from curve_storage.errors import CurveError, FailedPrecondition, Fenced, NotFound
from curve_storage.objectstore.api import ObjectStore
from curve_storage.objectstore.location import open_store, server_of
from curve_storage.objectstore.objectserver_client import RemoteStore
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.wire.channel import ChannelPool

_SOONEST = 0.1
_LATEST = 10.0
"""Seconds between renewals: so soon a mount learns that it was released, and so often the MDS hears its node."""


class FileGrant:
    """Implements group_caller.Grant. again: asks the MDS anew. generation: of the data process, 0 for administrators.
    on_lost: told when the MDS gives no token any more."""

    def __init__(self, access: pb.Access, again: Callable[[], Awaitable[pb.Access]], generation: int = 0) -> None:
        self.filesystem = access.filesystem
        self.token = access.token
        self.generation = generation
        self.on_lost: Callable[[Fenced], None] = lambda _error: None
        self._options = dict(access.store_options)
        self._interval = max(_SOONEST, min(access.token_ttl_ms / 3000, _LATEST))
        self._again = again
        self._channels: ChannelPool | None = None

    @property
    def where(self) -> str:
        return self.filesystem.name

    def store(self, cluster: Cluster) -> ObjectStore:
        """To be used until `close`."""
        server = server_of(self.filesystem.store)
        if server is None:
            return open_store(self.filesystem.store, self.filesystem.prefix, self._options)
        self._channels = self._channels or cluster.channels(lambda: self.token)
        return RemoteStore(server, self.filesystem.id, self._channels, lambda: self.renew_or_reopen(self.generation))

    async def close(self) -> None:
        if self._channels is not None:
            await self._channels.close()

    async def renew_or_reopen(self, generation: int) -> None:
        """Raises CurveError."""
        try:
            access = await self._again()
        except (NotFound, FailedPrecondition) as error:
            self.on_lost(Fenced(error.what, where=error.where, todo=error.todo))
            raise
        self.token = access.token
        self._options.clear()  # in place: stores that are open look at it
        self._options.update(access.store_options)

    async def keep(self) -> None:
        """Until cancelled. While no MDS answers, the token stays good."""
        while True:
            await asyncio.sleep(self._interval)
            try:
                await self.renew_or_reopen(self.generation)
            except CurveError:
                continue
