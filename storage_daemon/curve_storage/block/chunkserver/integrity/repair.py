"""Repair bad blocks by fetching verified copies from other replicas.

A copy is accepted only from a replica that has applied at least as much of the log as this one, or at least the last
entry that is known to have changed the block. A replica that lags could return an outdated block with a valid checksum.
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
"""The maximum number of blocks in one fetch."""
_TIMEOUT = 5.0
_ROUNDS = 4
_PAUSE = 0.25

log = logs.get("repair")
_encode = msgspec.msgpack.Encoder().encode
_repaired = metrics.counter("curve_chunkserver_blocks_repaired", "Bad blocks replaced from another replica")
_lost = metrics.counter("curve_chunkserver_blocks_unrepairable", "Bad blocks for which no replica had a good copy")


class FetchRequest(msgspec.Struct):
    """The header of a CHUNK_FETCH request.

    The reply's header has one u32 per block: its checksum, or 0 if it is unwritten. The payload is the data, and is
    empty if all blocks are unwritten.

    Attributes:
        applied: The log index that the responding replica must have applied.
        deferred: Whether the reply may include deferred writes. A replica that wants to drop its own copy must not set
            it.
        durable: Whether the data must be able to survive a power failure, as a replica that drops its copy requires.
    """

    group: int
    chunk: int
    offset: int
    length: int
    applied: int = 0
    deferred: bool = False
    durable: bool = False


class Replicas(Protocol):
    """The transport for fetching blocks from other replicas."""

    async def fetch(self, node: int, request: FetchRequest) -> tuple[Buffer, Buffer]:
        """Send a CHUNK_FETCH request to a member, and return the checksums and the data. May raise CurveError."""
        ...


class RemoteReplicas:
    """Fetches blocks from other chunkservers over the data-plane protocol."""

    def __init__(self, channels: ChannelPool, addresses: Addresses) -> None:
        self._channels = channels
        self._addresses = addresses

    async def fetch(self, node: int, request: FetchRequest) -> tuple[Buffer, Buffer]:
        address = self._addresses.address(node)
        if address is None:
            raise Unavailable(
                "cannot fetch blocks: the chunkserver's address is not known", where=f"chunkserver {node}"
            )
        reply = await self._channels.channel(address).call(MessageType.CHUNK_FETCH, _encode(request), timeout=_TIMEOUT)
        return reply.meta, reply.payload


class Repairer:
    """Fetches blocks from a copyset's other members, to repair the local replica or to check what they hold."""

    def __init__(
        self, node: int, replicas: Replicas, sleep: Callable[[float], Awaitable[None]] = asyncio.sleep
    ) -> None:
        self._node = node
        self._replicas = replicas
        self._sleep = sleep
        self._locks: dict[tuple[int, int], asyncio.Lock] = {}
        self._failed: dict[int, int] = {}
        """Ranks the members by their latest failure.

        Those that failed recently are tried last, as a timeout costs seconds.
        """

    async def repair(self, copyset: Copyset, chunk: int, blocks: Sequence[int], *, patient: bool = True) -> None:
        """Replace the given blocks of the local replica with good copies. See `fetch` for `wait_for_peers`.

        Raises:
            Corruption: No replica has a good copy.
            Unavailable: A replica that may have one cannot be reached.
        """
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
            # The chunk was deleted in the meantime.
            return
        if open_chunk is not None and not any(copyset.is_bad(open_chunk, b) for b in range(first, first + count)):
            # The blocks were repaired or overwritten in the meantime.
            return
        (left,), renewals = copyset.chunks.since_of([chunk]), copyset.chunks.renewals
        try:
            entries, data = await self.fetch(copyset, chunk, first, count, patient=patient)
        except Corruption:
            if count == 1:
                raise
            # No peer has the whole run intact, so fetch each block from any peer that has it.
            for block in range(first, first + count):
                await self._run(copyset, chunk, block, 1, patient)
            return
        if copyset.chunks.since_of([chunk]) != [left]:
            # Newer deferred writes were dropped during the fetch, and the copy may not include them.
            return
        if copyset.chunks.renewals != renewals:
            # A Raft snapshot replaced files during the fetch, and the copy may be older than they are.
            return
        repaired = copyset.install(chunk, first, entries, data)
        if repaired:
            _repaired.inc(repaired)
            log.warning(
                "repaired bad blocks from another replica",
                group=copyset.group,
                chunk=chunk,
                first=first,
                blocks=repaired,
            )

    async def others_have(self, copyset: Copyset, chunk: int, blocks: Collection[int], applied: int) -> bool:
        """Return whether it is safe to drop these blocks locally because the other members hold them.

        Every other voter must return durable, verified copies as of the log index `applied` or later. Learners are
        checked too, because one may have dropped the blocks in reliance on this replica and may soon become a voter. A
        learner may lag, however, since the log or a Raft snapshot will bring it the rest. At least two other members
        are required, so that the data never has a single copy.
        """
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
        """Return whether a member that has caught up with this replica has a file for the chunk."""
        request = FetchRequest(copyset.group, chunk, 0, BLOCK_SIZE, copyset.applied)
        for attempt in range(_ROUNDS):
            if attempt:
                await self._sleep(_PAUSE)
            try:
                _, data = await self._replicas.fetch(node, request)
            except Corruption:
                return False
            except CurveError:
                # The member may be lagging slightly, so retry.
                continue
            # An empty payload means that the chunk does not exist there.
            return len(data) > 0
        return False

    async def fetch(
        self, copyset: Copyset, chunk: int, first: int, count: int, *, patient: bool = True
    ) -> tuple[Sequence[int], Buffer]:
        """Fetch and verify `count` blocks from any other member. Return one checksum per block, and the data.

        Args:
            wait_for_peers: What to do if one member's copy is bad and another member is unreachable or lagging. If
                true, keep retrying and finally raise Unavailable. If false, retry once and then raise Corruption.

        Raises:
            Corruption: No member has a good copy.
            Unavailable: A member that may have a good copy is unreachable or lagging.
        """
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
                f"{count} block(s) are bad on this replica and no other replica could be asked for a copy ({detail})",
                where=where,
                todo="Bring the copyset's other chunkservers back",
            )
        _lost.inc(count)
        raise Corruption(
            f"{count} block(s) are bad on this replica and no other replica has a good copy "
            f"({detail or 'there is none'})",
            where=where,
            todo="Restore the volume's data from a backup; overwriting the blocks makes them readable again",
        )


def runs(blocks: Sequence[int]) -> list[tuple[int, int]]:
    """Group block numbers into (first block, count) runs of at most 1 MiB."""
    found: list[tuple[int, int]] = []
    for block in sorted(set(blocks)):
        if found and found[-1][0] + found[-1][1] == block and found[-1][1] < LONGEST:
            found[-1] = (found[-1][0], found[-1][1] + 1)
        else:
            found.append((block, 1))
    return found


def verified(entries: Buffer, data: Buffer, count: int, where: str) -> tuple[Sequence[int], Buffer]:
    """Verify a CHUNK_FETCH reply and return its checksums and data. Raise Corruption if they do not match."""
    numbers = array("I")
    numbers.frombytes(bytes(entries))
    if not len(data) and not any(numbers):
        data = bytes(count * BLOCK_SIZE)
    if len(numbers) != count or len(data) != count * BLOCK_SIZE:
        raise Corruption("the fetched blocks have the wrong length", where=where, todo="Upgrade the older chunkserver")
    view = memoryview(data)
    for position, entry in enumerate(numbers):
        block = view[position * BLOCK_SIZE : (position + 1) * BLOCK_SIZE]
        if entry and (crc32c(block) or 1) != entry:
            raise Corruption("the fetched blocks were corrupted in transit", where=where, todo="Check the network")
    return numbers, data
