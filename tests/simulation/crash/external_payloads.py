"""The crash sweep with a workload in which many writes bypass the WAL, and then are discarded, refused or truncated."""

import random

from curve_storage.block.chunkserver.copyset import commands
from curve_storage.units import BLOCK_SIZE
from curve_storage.wire.messages import ChunkMeta
from tests.simulation.crash import crash_sweep
from tests.simulation.crash.member import GROUP, SweepOs
from tests.simulation.crash.model import Command, State

_RANGE = 3 * BLOCK_SIZE
_RANGES = 2
"""The workload uses few ranges of each chunk, so that its commands often meet."""


class ExternalWorkload(crash_sweep.Workload):
    def __init__(self, rng: random.Random, os: SweepOs) -> None:
        super().__init__(rng, os)
        self.clients.chunks = {volume: chunks[:3] for volume, chunks in self.clients.chunks.items()}

    def command(self, before: State) -> Command:
        rng = self.rng
        clients = self.clients
        kind = rng.random()
        volume = rng.choice((5, 5, 6))
        if kind < 0.15:
            return clients.command()
        clients.seq[volume] += 1
        seq, (epoch, generation) = clients.seq[volume], clients.writer[volume]
        chunk = rng.choice(clients.chunks[volume])
        offset = rng.randrange(_RANGES) * _RANGE
        meta = ChunkMeta(GROUP, chunk, volume, epoch, generation, offset, _RANGE, 0, seq, max(1, seq - 3))
        if kind < 0.22:
            # A fenced writer.
            return clients.write(meta._replace(generation=generation - 1))
        if kind < 0.3:
            return clients.write(meta._replace(length=BLOCK_SIZE))
        if kind < 0.65:
            return clients.write(meta)
        return Command(commands.DISCARD_PREFIX + meta.pack(), b"", meta)

    async def step(self) -> None:
        action = self.rng.random()
        if action < 0.15:
            self.another_leader()
        elif action < 0.25:
            await self.checkpoint()
        elif action < 0.35:
            while self.member.pool.step():
                pass
        else:
            await super().step()


def sweep(seed: int, steps: int = 50, every: int = 5) -> int:
    """Run `crash_sweep.sweep` with this workload."""
    return crash_sweep.sweep(seed, steps, every, ExternalWorkload)
