"""The transport for requests from the MDS to the data ports of chunkservers."""

from curve_storage.aio.repeat import note_progress
from curve_storage.clock import Clock
from curve_storage.replica_server.cluster_token import ClusterToken
from curve_storage.startup.config import TlsFiles
from curve_storage.wire.channel import ChannelPool
from curve_storage.wire.token import Keyring


class WireTransport:
    """Sends requests from the MDS to chunkservers, authenticated with a cluster-wide access token."""

    def __init__(self, keyring: Keyring, clock: Clock, *, name: str, tls: TlsFiles | None) -> None:
        self._pool = ChannelPool(token=ClusterToken(keyring, clock), client=f"mds {name}", tls=tls)

    async def call(self, address: str, type: int, meta: bytes, timeout: float) -> bytes:
        try:
            return bytes((await self._pool.channel(address).call(type, meta, timeout=timeout)).payload)
        finally:
            # A background loop that waits for many unreachable chunkservers in turn is slow, but does not hang.
            note_progress()

    async def close(self) -> None:
        await self._pool.close()
