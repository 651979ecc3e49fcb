"""An in-memory block volume for testing the object server's volume backend."""

import asyncio
import random
from collections.abc import Awaitable, Callable

from curve_storage.errors import Fenced
from curve_storage.units import BLOCK_SIZE
from curve_storage.wire.messages import ChunkMeta
from curve_storage.wire.tickets import Ticket

ZEROS = bytes(BLOCK_SIZE)


class MemoryBlocks:
    """One writer's view of an in-memory volume. It implements `Blocks` of `volume_backend.device`.

    Attributes:
        chance: If set, operations are delayed randomly and can overtake each other.
        before: A hook that is awaited with (kind, offset, length) during each operation. It may block or raise.
    """

    def __init__(self, size: int, chance: random.Random | None = None, content: dict[int, bytes] | None = None) -> None:
        self.size = size
        self.content = {} if content is None else content
        self.log: list[tuple[str, int, int]] = []
        self.before: Callable[[str, int, int], Awaitable[None]] | None = None
        self.fenced = False
        self.lingering = 0
        """The number of event loop iterations by which the reply to a read is delayed."""
        self.chance = chance
        self.in_flight: dict[object, dict[int, bytes]] = {}

    def successor(self) -> MemoryBlocks:
        """Fence this writer, and return a new one on the same data."""
        self.fenced = True
        return MemoryBlocks(self.size, self.chance, self.content)

    def after_crash(self, chance: random.Random) -> MemoryBlocks:
        """Return a copy of the volume in which a random subset of the in-flight blocks has been written."""
        content = dict(self.content)
        share = chance.choice([0.0, 0.5, 0.9, 1.0])
        for blocks in self.in_flight.values():
            content.update({number: block for number, block in blocks.items() if chance.random() < share})
        return MemoryBlocks(self.size, self.chance, content)

    async def read(self, offset: int, length: int) -> bytes:
        await self._simulate_request("read", offset, length)
        numbers = range(offset // BLOCK_SIZE, (offset + length) // BLOCK_SIZE)
        data = b"".join(self.content.get(number, ZEROS) for number in numbers)
        for _ in range(self.lingering):
            await asyncio.sleep(0)
        await self._random_delay()
        return data

    async def write(self, offset: int, data: bytes | memoryview) -> None:
        await self._change("write", offset, data)

    async def discard(self, offset: int, length: int) -> None:
        await self._change("discard", offset, bytes(length))

    def issue_tickets(self, offset: int, length: int, expires: float) -> list[tuple[str, Ticket]]:
        return []

    def delegate_writes(self, ranges: list[tuple[int, int]]) -> list[tuple[str, ChunkMeta]]:
        return []

    def confirm_delegated(self, write: ChunkMeta) -> None:
        raise AssertionError("no write was delegated")

    async def revoke_delegated(self, write: ChunkMeta) -> None:
        raise AssertionError("no write was delegated")

    async def _change(self, kind: str, offset: int, data: bytes | memoryview) -> None:
        blocks = {
            (offset + at) // BLOCK_SIZE: bytes(data[at : at + BLOCK_SIZE]) for at in range(0, len(data), BLOCK_SIZE)
        }
        self.in_flight[key := object()] = blocks
        await self._simulate_request(kind, offset, len(data))
        self.content.update(self.in_flight.pop(key))

    async def _simulate_request(self, kind: str, offset: int, length: int) -> None:
        assert length > 0 and offset % BLOCK_SIZE == length % BLOCK_SIZE == 0 and 0 <= offset <= self.size - length
        self.log.append((kind, offset, length))
        await asyncio.sleep(0)
        await self._random_delay()
        if self.before is not None:
            await self.before(kind, offset, length)
        if self.fenced:
            raise Fenced("a newer writer has the volume")

    async def _random_delay(self) -> None:
        for _ in range(self.chance.choice([0, 0, 1, 3, 20]) if self.chance else 0):
            await asyncio.sleep(0)
