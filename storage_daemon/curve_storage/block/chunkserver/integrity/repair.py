"""Blocks that this replica cannot vouch for are fetched from another one, verified, and put in their place.

A copy counts only when its replica has applied at least what this one had when the block was found bad (or what is
known to have changed it last): an older replica could hold an older block with a perfectly good checksum.
"""

from __future__ import annotations

import asyncio
from array import array
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Protocol

import msgspec
from crc32c import crc32c

from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.consensus.api import Addresses, Buffer
from curve_storage.errors import Corruption, CurveError, Unavailable
from curve_storage.telemetry import logs, metrics
from curve_storage.units import BLOCK_SIZE, MiB
from curve_storage.wire.channel import ChannelPool
from curve_storage.wire.messages import MessageType

LONGEST = MiB // BLOCK_SIZE
_TIMEOUT = 5.0
_ROUNDS = 4
_PAUSE = 0.25

log = logs.get("repair")
_encode = msgspec.msgpack.Encoder().encode
_repaired = metrics.counter("curve_chunkserver_blocks_repaired", "Bad blocks replaced from another replica")
_lost = metrics.counter("curve_chunkserver_blocks_unrepairable", "Bad blocks of which no replica had a good copy")


class FetchRequest(msgspec.Struct):
    """Meta of CHUNK_FETCH. applied: the log index the answering replica must have reached. deferred: what waits for
    space there will do, too; never for who lets its own go in return. durable: for that one, only what a loss of power
    does not take away. Reply: meta = one u32 per block, its checksum or 0 for an unwritten one; payload = the data,
    empty when all are unwritten."""

    group: int
    chunk: int
    offset: int
    length: int
    applied: int = 0
    deferred: bool = False
    durable: bool = False


class Replicas(Protocol):
    """Where copies come from."""

    async def fetch(self, node: int, request: FetchRequest) -> tuple[Buffer, Buffer]:
        """(entries, data) as in CHUNK_FETCH's reply. Raises CurveError."""
        ...


class RemoteReplicas:
    def __init__(self, channels: ChannelPool, addresses: Addresses) -> None:
        self._channels = channels
        self._addresses = addresses

    async def fetch(self, node: int, request: FetchRequest) -> tuple[Buffer, Buffer]:
        address = self._addresses.address(node)
        if address is None:
            raise Unavailable("its address is not known", where=f"chunkserver {node}")
        reply = await self._channels.channel(address).call(MessageType.CHUNK_FETCH, _encode(request), timeout=_TIMEOUT)
        return reply.meta, reply.payload


class Repairer:
    def __init__(
        self, node: int, replicas: Replicas, sleep: Callable[[float], Awaitable[None]] = asyncio.sleep
    ) -> None:
        self._node = node
        self._replicas = replicas
        self._sleep = sleep
        self._locks: dict[tuple[int, int], asyncio.Lock] = {}
        self._failed: dict[int, int] = {}
        """Node → its place among those that could not be asked, the latest last: a silent one costs seconds."""

    async def repair(self, copyset: Copyset, chunk: int, blocks: Sequence[int], *, patient: bool = True) -> None:
        """Replaces these blocks of the local replica. patient: as for `fetch`. Raises Corruption (no good copy
        anywhere), Unavailable."""
        key = (copyset.group, chunk)
        lock = self._locks.setdefault(key, asyncio.Lock())
        try:
            async with lock:
                for first, count in runs(blocks):
                    await self._run(copyset, chunk, first, count, patient)
        finally:
            if not lock.locked():
                self._locks.pop(key, None)

    async def _run(self, copyset: Copyset, chunk: int, first: int, count: int, patient: bool) -> None:
        open_chunk = copyset.chunks.get(chunk)
        if open_chunk is None and chunk not in copyset.chunks.hollow:
            return  # deleted meanwhile
        if open_chunk is not None and not any(copyset.is_bad(open_chunk, b) for b in range(first, first + count)):
            return  # somebody else repaired or rewrote them
        (left,), renewals = copyset.chunks.since_of([chunk]), copyset.chunks.renewals
        try:
            entries, data = await self.fetch(copyset, chunk, first, count, patient=patient)
        except Corruption:
            if count == 1:
                raise
            # Some block of the run is bad there too: each by itself, each from whoever has it.
            for block in range(first, first + count):
                await self._run(copyset, chunk, block, 1, patient)
            return
        if copyset.chunks.since_of([chunk]) != [left]:
            return  # newer changes were left to the others meanwhile: the copy may lack them
        if copyset.chunks.renewals != renewals:
            return  # and those that another replica has sent, too
        repaired = copyset.install(chunk, first, entries, data)
        if repaired:
            _repaired.inc(repaired)
            log.warning("blocks repaired", group=copyset.group, chunk=chunk, first=first, blocks=repaired)

    async def others_have(self, copyset: Copyset, chunk: int, blocks: Collection[int], applied: int) -> bool:
        """Whether every other voter shows good copies of these blocks, as of log index `applied` or later, and no
        learner has left them to others: to this very replica, perhaps, and it may be a voter soon. What a learner has
        not received yet comes with the log or a snapshot. A single other member is not enough: it would stay the
        only one that has them."""
        windows: dict[int, list[int]] = {}
        for block in blocks:
            windows.setdefault(block // LONGEST, []).append(block)
        spans = [(min(found) * BLOCK_SIZE, (max(found) + 1 - min(found)) * BLOCK_SIZE) for found in windows.values()]
        membership = copyset.membership
        voters = {*membership.voters, *membership.outgoing} - {self._node}

        async def shows(node: int) -> bool:
            reached = applied if node in voters else 0
            try:
                for offset, length in spans:
                    request = FetchRequest(copyset.group, chunk, offset, length, reached, durable=True)
                    reply = await self._replicas.fetch(node, request)
                    verified(*reply, length // BLOCK_SIZE, f"chunk {chunk}")
            except CurveError:
                return False
            return True

        others = sorted(membership.members - {self._node})
        return bool(voters) and len(others) > 1 and all(await asyncio.gather(*map(shows, others)))

    async def has_file(self, node: int, copyset: Copyset, chunk: int) -> bool:
        """Whether that member shows, as of now or later, that writes to the chunk find a file there."""
        request = FetchRequest(copyset.group, chunk, 0, BLOCK_SIZE, copyset.applied)
        for attempt in range(_ROUNDS):
            if attempt:
                await self._sleep(_PAUSE)
            try:
                _, data = await self._replicas.fetch(node, request)
            except Corruption:
                return False
            except CurveError:
                continue  # it may be a little behind
            return len(data) > 0  # else there is no such chunk
        return False

    async def fetch(
        self, copyset: Copyset, chunk: int, first: int, count: int, *, patient: bool = True
    ) -> tuple[Sequence[int], Buffer]:
        """A verified copy from any other member: one entry per block, and the data. Raises Corruption, Unavailable.

        patient: what is bad where it was found may yet come from a member that does not answer, or is behind. Else only
        from one that is a moment behind."""
        needed = copyset.needed(chunk, range(first, first + count))
        request = FetchRequest(copyset.group, chunk, first * BLOCK_SIZE, count * BLOCK_SIZE, needed, deferred=True)
        others = sorted(copyset.membership.members - {self._node}, key=lambda node: (self._failed.get(node, 0), node))
        where = f"copyset {copyset.group >> 32}/{copyset.group & 0xFFFFFFFF} chunk {chunk} block {first}"
        reasons: dict[int, str] = {}
        for attempt in range(_ROUNDS):
            unsure = rotten = False
            for node in others:
                try:
                    return verified(*await self._replicas.fetch(node, request), count, where)
                except Corruption as error:
                    reasons[node] = error.what
                    rotten = True
                except CurveError as error:
                    reasons[node] = error.what
                    unsure = True
                    self._failed[node] = 1 + max(self._failed.values(), default=0)
            if not unsure or (rotten and attempt and not patient):
                break
            if attempt < _ROUNDS - 1:
                await self._sleep(_PAUSE)
        detail = "; ".join(f"chunkserver {node}: {reason}" for node, reason in reasons.items())
        if unsure and (patient or not rotten):
            raise Unavailable(
                f"{count} block(s) are bad here and no other replica could be asked ({detail})",
                where=where,
                todo="Bring the copyset's other chunkservers back",
            )
        _lost.inc(count)
        raise Corruption(
            f"{count} block(s) are bad here and no other replica has a good copy ({detail or 'there is none'})",
            where=where,
            todo="Restore the volume's data from a backup; writing the blocks anew makes them readable again",
        )


def runs(blocks: Sequence[int]) -> list[tuple[int, int]]:
    """(first, count) of consecutive numbers, each at most 1 MiB long."""
    found: list[tuple[int, int]] = []
    for block in sorted(set(blocks)):
        if found and found[-1][0] + found[-1][1] == block and found[-1][1] < LONGEST:
            found[-1] = (found[-1][0], found[-1][1] + 1)
        else:
            found.append((block, 1))
    return found


def verified(entries: Buffer, data: Buffer, count: int, where: str) -> tuple[Sequence[int], Buffer]:
    """Checks a reply of CHUNK_FETCH. Raises Corruption."""
    numbers = array("I")
    numbers.frombytes(bytes(entries))
    if not len(data) and not any(numbers):
        data = bytes(count * BLOCK_SIZE)
    if len(numbers) != count or len(data) != count * BLOCK_SIZE:
        raise Corruption("the copy has the wrong length", where=where, todo="Upgrade the older chunkserver")
    view = memoryview(data)
    for position, entry in enumerate(numbers):
        block = view[position * BLOCK_SIZE : (position + 1) * BLOCK_SIZE]
        if entry and (crc32c(block) or 1) != entry:
            raise Corruption("the copy was damaged on its way", where=where, todo="Check the network")
    return numbers, data
