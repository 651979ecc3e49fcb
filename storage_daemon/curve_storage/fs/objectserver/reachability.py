"""Detect where I/O to the store's volume is stalled, and test whether this machine can reach those offsets.

Several object servers share the volume. The *holder* has it attached, and the others are *standbys*.

The holder does its I/O through `WatchedVolume`, and tests the offsets at which that is stalled with `can_reach`. A
standby learns the offsets that have failed this test, and runs it too. The volume moves only if the standby passes, so
a fault that affects both (a full pool, a copyset without a majority, an outage of the MDS) causes no takeover.
"""

import asyncio
from collections.abc import Awaitable
from contextlib import suppress
from typing import Final

from curve_storage.aio.tasks import gather_all
from curve_storage.block.client.split import split_range
from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.cluster import Cluster
from curve_storage.clock import Clock
from curve_storage.errors import Corruption, CurveError
from curve_storage.telemetry import metrics
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE
from curve_storage.wire.messages import ChunkMeta
from curve_storage.wire.tickets import Ticket

STALL_SECONDS: Final = 2.0
TEST_TIMEOUT: Final = 3.0
"""Seconds that `can_reach` may take. It lets the client library route around a single unreachable chunkserver."""
_MAX_OFFSETS: Final = 16


class WatchedVolume:
    """Implements `volume_backend.device.BlockIO`, and records which operations are in progress.

    A mount can also transfer data directly to and from the chunkservers: it reads with a *ticket*, and sends writes
    that the holder has *delegated* to it. Those transfers are not watched. The holder confirms each delegated write
    that was applied, and revokes the others. A revocation is I/O of the holder, and is watched.
    """

    def __init__(self, volume: BlockVolume, clock: Clock) -> None:
        self._volume = volume
        self._clock = clock
        self._pending: dict[object, tuple[float, int, int]] = {}
        """The monotonic start time, the offset and the length of each operation in progress."""
        self._delegated: dict[ChunkMeta, int] = {}
        """The offset in the volume of each write that has been delegated to a mount."""
        self._corrupt = metrics.counter(
            "curve_objectserver_corrupt_reads_total", "Reads from the volume for which no replica had intact data"
        )

    @property
    def size(self) -> int:
        return self._volume.size

    async def read(self, offset: int, length: int) -> bytes | bytearray | memoryview:
        return await self._watch(offset, length, self._volume.read(offset, length))

    async def write(self, offset: int, data: bytes | memoryview) -> None:
        await self._watch(offset, len(data), self._volume.write(offset, data))

    async def discard(self, offset: int, length: int) -> None:
        await self._watch(offset, length, self._volume.discard(offset, length))

    def issue_tickets(self, offset: int, length: int, expires: float) -> list[tuple[str, Ticket]]:
        return self._volume.issue_tickets(offset, length, expires)

    def delegate_writes(self, ranges: list[tuple[int, int]]) -> list[tuple[str, ChunkMeta]]:
        issued = self._volume.delegate_writes(ranges)
        # `issued` has one write for each chunk of each range, or is empty if the writes cannot be delegated.
        offsets = [start for offset, length in ranges for start, _ in split_range(offset, length, CHUNK_SIZE)]
        self._delegated.update((write, offset) for (_, write), offset in zip(issued, offsets, strict=False))
        return issued

    def confirm_delegated(self, write: ChunkMeta) -> None:
        del self._delegated[write]
        self._volume.confirm_delegated(write)

    async def revoke_delegated(self, write: ChunkMeta) -> None:
        await self._watch(self._delegated.pop(write), write.length, self._volume.revoke_delegated(write))

    def stalled_offsets(self) -> list[int]:
        """Return the byte offsets of the chunks for which operations have waited longer than STALL_SECONDS."""
        limit = self._clock.monotonic() - STALL_SECONDS
        offsets = {
            chunk
            for began, offset, length in self._pending.values()
            if began <= limit
            for chunk in range(offset - offset % CHUNK_SIZE, offset + length, CHUNK_SIZE)
        }
        return sorted(offsets)[:_MAX_OFFSETS]

    async def _watch[T](self, offset: int, length: int, operation: Awaitable[T]) -> T:
        self._pending[key := object()] = self._clock.monotonic(), offset, length
        try:
            return await operation
        except Corruption:
            self._corrupt.inc()
            raise
        finally:
            del self._pending[key]


async def can_reach(cluster: Cluster, volume_id: int, offsets: list[int]) -> bool:
    """Return whether the MDS opens the volume for reading and the chunkservers answer at all these byte offsets."""
    volume: BlockVolume | None = None
    try:
        async with asyncio.timeout(TEST_TIMEOUT):
            volume = await BlockVolume.open(cluster, volume_id=volume_id, read_only=True)
            # A corruption error also proves that the chunkservers are reachable.
            with suppress(Corruption):
                await gather_all([volume.read(offset, BLOCK_SIZE) for offset in offsets])
    except TimeoutError, CurveError:
        return False
    finally:
        if volume is not None:
            await volume.close(grace=0.0)
    return True
