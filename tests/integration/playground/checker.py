"""A block workload that tracks which versions each 4 KiB block may hold, given the acknowledged writes.

A block's content encodes its number, version and a seed, so unwritten, torn and misplaced data is detected. While a
write is in flight, its block may hold the old or the new version. Once `Checker.verify` has read one of them, only that
version is valid.
"""

import asyncio
import random
import struct
import time
from dataclasses import dataclass, field

from curve_storage.block.client.volume import BlockVolume
from curve_storage.units import BLOCK_SIZE

ZERO = 0
_HEAD = struct.Struct("<QQQ")


def content(block: int, version: int) -> bytes:
    if version == ZERO:
        return bytes(BLOCK_SIZE)
    line = _HEAD.pack(block, version, (block * 2654435761 ^ version) & (2**64 - 1))
    return (line * (BLOCK_SIZE // len(line) + 1))[:BLOCK_SIZE]


def version_of(block: int, data: bytes) -> int:
    """Return the version that the data encodes. Raise AssertionError if it is not a version of this block."""
    if not any(data):
        return ZERO
    _found, version, _seed = _HEAD.unpack_from(data)
    assert data == content(block, version), f"block {block}: not a whole version of it: {data[:32].hex()}"
    return version


@dataclass
class Stalls:
    """Latency statistics in seconds: the longest gap between completions and the slowest request."""

    last: float = field(default_factory=time.monotonic)
    gap: float = 0.0
    slowest: float = 0.0
    count: int = 0

    def done(self, started: float) -> None:
        now = time.monotonic()
        self.gap = max(self.gap, now - self.last)
        self.slowest = max(self.slowest, now - started)
        self.last = now
        self.count += 1


class Checker:
    """Runs random reads, writes and discards on a volume and verifies every read.

    `areas` lists (first block, block count) pairs. They should be far apart, so that they fall into different copysets.
    """

    def __init__(self, areas: list[tuple[int, int]], seed: int) -> None:
        self.blocks = [first + n for first, count in areas for n in range(count)]
        self.acknowledged: dict[int, int] = {}
        self.under_way: dict[int, set[int]] = {}
        self.rng = random.Random(seed)
        self.stalls = Stalls()
        self._next = 1
        self._areas = areas
        self._busy: set[int] = set()
        self._stop = asyncio.Event()
        self.task: asyncio.Future[None]

    def start(self, volume: BlockVolume) -> None:
        self._stop = asyncio.Event()
        # Reset the count before the task runs, because `progress` may read it first.
        self.stalls = Stalls()
        self.task = asyncio.ensure_future(self._load(volume, self._stop))

    async def progress(self, count: int, seconds: float) -> None:
        """Wait for `count` more requests. Raise the workload's error if it fails, or TimeoutError after `seconds`."""
        goal = self.stalls.count + count
        async with asyncio.timeout(seconds):
            while self.stalls.count < goal:
                if self.task.done():
                    self.task.result()
                    raise AssertionError("the load has ended")
                await asyncio.sleep(0.02)

    async def stop(self, seconds: float) -> None:
        """Stop the workload after the in-flight requests have completed."""
        self._stop.set()
        async with asyncio.timeout(seconds):
            await self.task

    async def abandon(self) -> None:
        """Cancel the in-flight requests. Their versions remain possible contents of the blocks."""
        self.task.cancel()
        await asyncio.gather(self.task, return_exceptions=True)

    async def _load(self, volume: BlockVolume, stop: asyncio.Event, workers: int = 8) -> None:
        tasks = [asyncio.ensure_future(self._work(volume, stop)) for _ in range(workers)]
        try:
            await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    def _pick(self) -> list[int]:
        """Return a random run of adjacent blocks that no other worker is using."""
        while True:
            first, count = self.rng.choice(self._areas)
            length = self.rng.choice((1, 1, 1, 2, 8, 16))
            start = first + self.rng.randrange(max(1, count - length))
            chosen = [start + n for n in range(min(length, count))]
            if not self._busy.intersection(chosen):
                return chosen

    async def write_unwritten(self, volume: BlockVolume, first: int, count: int) -> None:
        """Fill a new area with one write, which bypasses the WAL if it is large. The workload then uses the area."""
        blocks = range(first, first + count)
        version = self._next
        self._next += 1
        self._busy.update(blocks)
        self.blocks += blocks
        self._areas = [*self._areas, (first, count)]
        self.under_way |= {block: {version} for block in blocks}
        try:
            await volume.write(first * BLOCK_SIZE, b"".join(content(block, version) for block in blocks))
            for block in blocks:
                self.acknowledged[block] = version
                del self.under_way[block]
        finally:
            self._busy.difference_update(blocks)

    async def _work(self, volume: BlockVolume, stop: asyncio.Event) -> None:
        while not stop.is_set():
            chosen = self._pick()
            self._busy.update(chosen)
            try:
                started = time.monotonic()
                action = self.rng.random()
                offset, length = chosen[0] * BLOCK_SIZE, len(chosen) * BLOCK_SIZE
                if action < 0.2:
                    self._check(chosen, bytes(await volume.read(offset, length)))
                else:
                    version = ZERO if action > 0.95 else self._next
                    self._next += 1
                    for block in chosen:
                        self.under_way.setdefault(block, set()).add(version)
                    if version == ZERO:
                        await volume.discard(offset, length)
                    else:
                        await volume.write(offset, b"".join(content(block, version) for block in chosen))
                    for block in chosen:
                        self.acknowledged[block] = version
                        self.under_way.pop(block)
                self.stalls.done(started)
            finally:
                self._busy.difference_update(chosen)

    def _check(self, blocks: list[int], data: bytes) -> None:
        for n, block in enumerate(blocks):
            found = version_of(block, data[n * BLOCK_SIZE : (n + 1) * BLOCK_SIZE])
            allowed = {self.acknowledged.get(block, ZERO)} | self.under_way.get(block, set())
            assert found in allowed, f"block {block} holds version {found}, not one of {sorted(allowed)}"

    async def verify(self, volume: BlockVolume) -> int:
        """Read and check all blocks while the workload is stopped, and return their number."""
        for first, count in self._areas:
            for start in range(first, first + count, 64):
                blocks = list(range(start, min(start + 64, first + count)))
                data = bytes(await volume.read(start * BLOCK_SIZE, len(blocks) * BLOCK_SIZE))
                self._check(blocks, data)
                for n, block in enumerate(blocks):
                    self.acknowledged[block] = version_of(block, data[n * BLOCK_SIZE : (n + 1) * BLOCK_SIZE])
                    self.under_way.pop(block, None)
        return len(self.blocks)
