"""Helpers that apply commands to two replicas and transfer a Raft snapshot between them."""

from curve_storage.consensus.api import SnapshotPiece
from tests.unit.block.chunkserver.single_replica import Replica


async def copied(source: Replica, target: Replica) -> list[SnapshotPiece]:
    """Transfer a snapshot, omitting what the target already has, and return the pieces that were sent."""
    taken = await source.machine.snapshot()
    sink = await target.machine.restore()
    taken.exclude_existing(sink.held)
    pieces = [SnapshotPiece(p.name, p.offset, bytes(p.data)) async for p in taken.pieces()]
    for piece in pieces:
        await sink.piece(piece)
    await sink.commit(taken.index)
    target.seq = source.seq
    return pieces


def both(source: Replica, target: Replica, command: tuple[bytes, bytes]) -> None:
    source.apply(command)
    target.apply(command)


def written(source: Replica, target: Replica, chunk: int, number: int, value: int) -> None:
    target.apply(source.write(chunk, number, value))
