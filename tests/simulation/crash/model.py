"""A reference model of a copyset's contents after each log entry, written independently of the product."""

import random
from dataclasses import dataclass, field, replace

from curve_storage.block.chunkserver.copyset import commands
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE
from curve_storage.wire.messages import EXTENT, VECTOR, ChunkMeta

CHUNKS = 5
SPAN = 24
"""The number of blocks at the start of each chunk that the workload writes."""


@dataclass
class Volume:
    """The expected fencing epoch, current writer and deduplication state of one volume."""

    fence: int = 0
    writer: tuple[int, int] = (0, 0)
    low: int = 0
    applied: frozenset[int] = frozenset()


@dataclass
class State:
    """The expected state: the write number in each (chunk, block), and each volume's writer and applied requests."""

    blocks: dict[tuple[int, int], int] = field(default_factory=dict)
    volumes: dict[int, Volume] = field(default_factory=dict)

    def admit(self, meta: ChunkMeta) -> str:
        volume = self.volumes.get(meta.volume, Volume())
        writer = (meta.epoch, meta.generation)
        if meta.epoch < volume.fence or writer < volume.writer:
            return "fenced"
        if writer > volume.writer:
            volume = Volume(meta.epoch, writer, meta.low, frozenset())
        low = max(volume.low, meta.low)
        verdict = "stale" if meta.seq < low else "again" if meta.seq in volume.applied else "apply"
        applied = volume.applied | {meta.seq} if verdict == "apply" else volume.applied
        self.volumes[meta.volume] = Volume(
            volume.fence, writer, low, frozenset(number for number in applied if number >= low)
        )
        return verdict

    def after(self, command: Command) -> tuple[State, str]:
        """Return the state after the command, and the expected decision: "apply", "again", "fenced" or "stale"."""
        state = replace(self, blocks=dict(self.blocks), volumes=dict(self.volumes))
        if command.parts:
            refusal = "apply"
            for part in command.parts:
                state, verdict = state.after(part)
                if refusal == "apply" and verdict in ("fenced", "stale"):
                    refusal = verdict
            return state, refusal
        meta = command.meta
        if meta is None and not command.volume:
            return state, "apply"
        if meta is None:
            volume = state.volumes.get(command.volume, Volume())
            state.volumes[command.volume] = Volume(
                max(volume.fence, command.epoch), volume.writer, volume.low, volume.applied
            )
            return state, "apply"
        verdict = state.admit(meta)
        if verdict == "apply":
            first = meta.offset // BLOCK_SIZE
            count = meta.length // BLOCK_SIZE
            for number in range(first, min(first + count, SPAN)):
                if command.numbers:
                    state.blocks[meta.chunk, number] = command.numbers[number - first]
                else:
                    state.blocks.pop((meta.chunk, number), None)
        return state, verdict


@dataclass
class Command:
    """An encoded copyset command, together with the details that the model needs to apply it."""

    header: bytes
    payload: bytes = b""
    meta: ChunkMeta | None = None
    numbers: list[int] = field(default_factory=list)
    volume: int = 0
    epoch: int = 0
    parts: list[Command] = field(default_factory=list)
    """The individual writes of a vectored write."""


def content(number: int) -> bytes:
    return number.to_bytes(8, "little") * (BLOCK_SIZE // 8) if number else bytes(BLOCK_SIZE)


class Clients:
    """Generates seeded commands for two volumes: writes, discards, deletes, retries, takeovers and fences."""

    def __init__(self, rng: random.Random, group: int) -> None:
        self.rng = rng
        self.group = group
        self.number = 0
        self.seq = {5: 0, 6: 0}
        self.writer = {5: (1, 1), 6: (1, 1)}
        self.sn = {5: 0, 6: 0}
        self.chunks = {volume: [volume * 16 + each for each in range(CHUNKS)] for volume in (5, 6)}
        self.allocated = {volume: list(chunks) for volume, chunks in self.chunks.items()}
        self.past: list[Command] = []
        self.is_restoring = False
        """Whether the chunks are allocated as unrestored, so that FILL commands take effect."""

    def allocation(self) -> Command:
        """Return the command that allocates chunks to the two volumes. It must be the first in the log."""
        pairs = [(chunk, volume) for volume, chunks in self.allocated.items() for chunk in chunks]
        return Command(*commands.allocate(pairs, unrestored=self.is_restoring))

    def command(self) -> Command:
        rng = self.rng
        kind = rng.random()
        if self.past and kind < 0.12:
            # Repeat an earlier command, as a retry or a delayed message would.
            return rng.choice(self.past[-16:])
        volume = rng.choice((5, 6))
        if kind < 0.16:
            epoch, generation = self.writer[volume]
            self.writer[volume] = (epoch + 1, 1) if rng.random() < 0.5 else (epoch, generation + 1)
            self.seq[volume] = 0
        elif kind < 0.2:
            epoch = self.writer[volume][0] + rng.randrange(2)
            self.writer[volume] = max(self.writer[volume], (epoch, 1))
            return Command(commands.fence(volume, epoch), volume=volume, epoch=epoch)
        self.seq[volume] += 1
        seq = self.seq[volume]
        epoch, generation = self.writer[volume]
        chunk = rng.choice(self.chunks[volume])
        first = rng.randrange(SPAN)

        def meta(offset: int, length: int) -> ChunkMeta:
            low = max(1, seq - rng.randrange(4))
            return ChunkMeta(self.group, chunk, volume, epoch, generation, offset, length, self.sn[volume], seq, low)

        if kind < 0.8:
            count = min(rng.choice((1, 1, 3, 6)), SPAN - first)
            made = self.write(meta(first * BLOCK_SIZE, count * BLOCK_SIZE))
            if rng.random() < 0.4:
                made = self._vector(made)
        elif kind < 0.92:
            what = meta(first * BLOCK_SIZE, (SPAN - first) * BLOCK_SIZE)
            made = Command(commands.DISCARD_PREFIX + what.pack(), b"", what)
        else:
            what = meta(0, CHUNK_SIZE)
            made = Command(commands.DELETE_PREFIX + what.pack(), b"", what)
        # The parts of a vectored write may be retried individually.
        self.past += [made, *made.parts]
        return made

    def write(self, meta: ChunkMeta) -> Command:
        count = meta.length // BLOCK_SIZE
        numbers = [self.number + each for each in range(1, count + 1)]
        self.number += count
        return Command(commands.WRITE_PREFIX + meta.pack(), b"".join(map(content, numbers)), meta, numbers)

    def _vector(self, first: Command) -> Command:
        """Combine a write with some later writes of the same writer into one vectored write."""
        parts = [first]
        meta = first.meta
        assert meta is not None
        for _ in range(self.rng.randint(1, 4)):
            self.seq[meta.volume] += 1
            more = meta._replace(
                chunk=self.rng.choice(self.chunks[meta.volume]), offset=self.rng.randrange(SPAN) * BLOCK_SIZE,
                length=BLOCK_SIZE, seq=self.seq[meta.volume],
            )  # fmt: skip
            parts.append(self.write(more))
        head = VECTOR.pack(meta.group, meta.volume, meta.epoch, meta.generation, meta.sn, meta.low)
        extents = [EXTENT.pack(each.chunk, each.seq, each.offset, each.length) for part in parts if (each := part.meta)]
        header = commands.WRITEV_PREFIX + head + b"".join(extents)
        return Command(header, b"".join(part.payload for part in parts), parts=parts)
