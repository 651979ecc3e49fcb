"""Two writers that take a shared volume from each other, and the checks on what they and a reader see.

Each block holds a stamp: the round in which its writer acquired the volume, and a serial number. A writer keeps writing
after its round, as a node does that has not noticed a failover.
"""

import asyncio
import random
import struct
from collections.abc import Callable
from typing import Any

from curve_storage.errors import DeadlineExceeded, PermissionDenied
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, GiB

SIZE = 2 * GiB
OFFSETS = (0, BLOCK_SIZE, CHUNK_SIZE, GiB)
_STAMP = struct.Struct("<QQ")
_REPEATS = BLOCK_SIZE // _STAMP.size
Stamp = tuple[int, int]


class Contest:
    """The state that the participants share. A participant may be killed and started again at any time.

    Devices have the methods `read`, `write` and `acquire` of `SharedVolume`. `on_round` is called before each takeover.
    """

    def __init__(self, rounds: int, rng: random.Random, on_round: Callable[[], None]) -> None:
        self._rounds = rounds
        self._rng = rng
        self._on_round = on_round
        self.completed = self.acknowledged = self.refused = self.reads = 0
        self._serial = 0
        self._acquired = 0
        """The last round whose writer has acquired the volume."""
        self._newest = dict.fromkeys(OFFSETS, (0, 0))
        """The newest stamp of each block that was acknowledged or read."""
        self._inherited = dict.fromkeys(OFFSETS, (0, (0, 0)))
        """The last round whose writer has read the block after acquiring the volume, and the stamp that it found."""

    @property
    def is_over(self) -> bool:
        return self.completed >= self._rounds

    def __str__(self) -> str:
        return (
            f"{self.completed} takeovers, {self.acknowledged} writes acknowledged, {self.refused} late writes refused, "
            f"{self.reads} reads verified"
        )

    async def run_writer(self, number: int, device: Any) -> None:
        """Act as writer 0 or 1 until the last round is complete."""
        while not self.is_over:
            if self.completed % 2 == number:
                await self._take_over(device, self.completed + 1)
            else:
                await self._write_some(device, self.completed)
                await asyncio.sleep(self._rng.choice((0.001, 0.02, 0.1)))
        await self._read_all(device)

    async def run_reader(self, device: Any) -> None:
        while not self.is_over:
            await self._read(device, self._rng.choice(OFFSETS))
            await asyncio.sleep(0.1 * self._rng.random())
        await self._read_all(device)

    async def _take_over(self, device: Any, this_round: int) -> None:
        try:
            await device.acquire(30)
        except DeadlineExceeded:
            return
        self._acquired = this_round
        for offset, stamp in zip(OFFSETS, await self._read_all(device), strict=True):
            self._inherited[offset] = (this_round, stamp)
        assert await self._write_some(device, this_round), f"a write of the owner was refused in round {this_round}"
        self.completed = this_round
        self._on_round()

    async def _write_some(self, device: Any, own_round: int) -> bool:
        # Some blocks are left alone, because a write would fence its copyset even if the takeover had not.
        offsets = self._rng.sample(OFFSETS, self._rng.randint(1, 2))
        return all(await asyncio.gather(*(self._write(device, offset, own_round) for offset in offsets)))

    async def _write(self, device: Any, offset: int, own_round: int) -> bool:
        self._serial += 1
        stamp = (own_round, self._serial)
        is_late = own_round < self._acquired
        try:
            await device.write(offset, _STAMP.pack(*stamp) * _REPEATS)
        except PermissionDenied:
            self.refused += 1
            return False
        assert not is_late, f"write {stamp} began after a takeover, but was acknowledged"
        self._observe(offset, stamp)
        self.acknowledged += 1
        return True

    async def _read_all(self, device: Any) -> list[Stamp]:
        return await asyncio.gather(*(self._read(device, offset) for offset in OFFSETS))

    async def _read(self, device: Any, offset: int) -> Stamp:
        newest = self._newest[offset]
        block = bytes(await device.read(offset, BLOCK_SIZE))
        stamp = _STAMP.unpack_from(block)
        assert block == _STAMP.pack(*stamp) * _REPEATS, f"the block at {offset} is torn"
        assert stamp >= newest, f"read {stamp} at {offset} after {newest}"
        self._observe(offset, stamp)
        self.reads += 1
        return stamp

    def _observe(self, offset: int, stamp: Stamp) -> None:
        last_round, found = self._inherited[offset]
        assert stamp[0] >= last_round or stamp <= found, f"write {stamp} was applied after round {last_round} began"
        self._newest[offset] = max(self._newest[offset], stamp)
