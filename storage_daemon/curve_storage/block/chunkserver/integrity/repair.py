"""Repair bad blocks by fetching verified copies from other replicas.

A replica that lags could return an outdated block with a valid checksum. `copyset.missing_data` has the rule for which
copies may be used. `Repairer.fetch` applies it to each request, and `Repairer.repair` to each block that it stores.

A *bad* block fails its checksum or is absent on this replica, and a *missing* chunk has no local file at all. A
*deferred write* is committed but waits in memory because the disk is full. A replica may drop it once `peers_hold` has
shown that the others have the data, and repairs the blocks when there is space again.
"""

import asyncio
from array import array
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Protocol
from weakref import WeakValueDictionary

import msgspec
from crc32c import crc32c

from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.block.chunkserver.disk.block_bitmap import block_runs, mask_of
from curve_storage.consensus.api import AddressResolver, Buffer
from curve_storage.errors import Corruption, CurveError, Unavailable
from curve_storage.telemetry import logs, metrics
from curve_storage.units import BLOCK_SIZE, MiB
from curve_storage.wire.channel import ChannelPool
from curve_storage.wire.messages import MessageType

MAX_FETCH_BLOCKS = MiB // BLOCK_SIZE
"""The maximum number of blocks in one fetch."""
_TIMEOUT = 5.0
_MAX_ATTEMPTS = 4
_RETRY_DELAY = 0.25

log = logs.get("repair")
_encode = msgspec.msgpack.Encoder().encode
_repaired = metrics.counter("curve_chunkserver_blocks_repaired", "Bad blocks replaced from another replica")
_lost = metrics.counter(
    "curve_chunkserver_blocks_unrepairable", "Bad blocks for which none of several replicas had a good copy"
)


class FetchRequest(msgspec.Struct):
    """The header of a CHUNK_FETCH request.

    The reply's header has one u32 per block: its checksum, or 0 if it is unwritten. The payload is the data, and is
    empty if the chunk does not exist there. A member that should have the chunk but lacks its file replies Corruption.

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


@dataclass(slots=True)
class DamagedChunk:
    """A chunk that cannot be repaired. `is_confirmed` is false while the scrub checks whether it is still bad."""

    volume: int
    is_confirmed: bool = True


class BlockFetcher(Protocol):
    """The transport for fetching blocks from other replicas."""

    async def fetch(self, member_id: int, request: FetchRequest) -> tuple[Buffer, Buffer]:
        """Send a CHUNK_FETCH request to a member, and return the checksums and the data. May raise CurveError."""
        ...


class RemoteBlockFetcher:
    """Fetches blocks from other chunkservers over the data-plane protocol."""

    def __init__(self, channels: ChannelPool, addresses: AddressResolver) -> None:
        self._channels = channels
        self._addresses = addresses

    async def fetch(self, member_id: int, request: FetchRequest) -> tuple[Buffer, Buffer]:
        address = self._addresses.address(member_id)
        if address is None:
            raise Unavailable(
                "cannot fetch blocks: the chunkserver's address is not known", where=f"chunkserver {member_id}"
            )
        reply = await self._channels.channel(address).call(MessageType.CHUNK_FETCH, _encode(request), timeout=_TIMEOUT)
        return reply.meta, reply.payload


class Repairer:
    """Fetches blocks from a copyset's other members, to repair the local replica or to check what they hold."""

    def __init__(
        self, member_id: int, replicas: BlockFetcher, sleep: Callable[[float], Awaitable[None]] = asyncio.sleep
    ) -> None:
        self._member_id = member_id
        self._replicas = replicas
        self._sleep = sleep
        self._locks: WeakValueDictionary[tuple[int, int], asyncio.Lock] = WeakValueDictionary()
        """The lock of each chunk, by group and chunk ID. It exists for as long as a repair holds or awaits it."""
        self.unrepairable: dict[int, dict[int, DamagedChunk]] = {}
        """For each Raft group without another member, the chunks with bad blocks. The scrub removes healed ones."""
        self._failure_rank: dict[int, int] = {}
        """Orders the other members by when a fetch from them last failed.

        Those that failed recently are tried last, as a timeout costs seconds.
        """

    def damaged_volumes(self) -> set[int]:
        """Return the IDs of the volumes that have bad blocks in a copyset without another member."""
        return {each.volume for chunks in self.unrepairable.values() for each in chunks.values()}

    async def repair(self, copyset: Copyset, chunk: int, blocks: Sequence[int], *, wait_for_peers: bool = True) -> None:
        """Replace corrupt or absent blocks of a local chunk with verified copies from other replicas.

        See `fetch` for `wait_for_peers`. A block that changes during the fetch, or that has a deferred write, is left
        alone. It may still be bad, so a caller that needs its new contents must read it again, and repeat the repair.

        Raises:
            Corruption: No replica has a good copy.
            Unavailable: A replica that may have one cannot be reached.
        """
        async with self._locks.setdefault((copyset.group, chunk), asyncio.Lock()):
            for first, count in block_runs(blocks, MAX_FETCH_BLOCKS):
                await self._repair_run(copyset, chunk, first, count, wait_for_peers)

    async def _repair_run(self, copyset: Copyset, chunk: int, first: int, count: int, wait_for_peers: bool) -> None:
        if not await copyset.find_bad_blocks(chunk, first, count):
            # The blocks were repaired, overwritten or deleted in the meantime.
            return
        missing = copyset.chunks.missing
        # `pending` tracks which of these blocks the log changes during the fetch. The peer's copy of those may be
        # outdated, so only the others (`is_current`) are installed.
        pending = missing.begin_repair(chunk, mask_of(first * BLOCK_SIZE, count * BLOCK_SIZE))
        try:
            checksums, data = await self.fetch(copyset, chunk, first, count, wait_for_peers=wait_for_peers)
            # Nothing may be awaited between finding these blocks and `install`.
            still_bad = await copyset.find_bad_blocks(chunk, first, count)
        except Corruption:
            if count == 1:
                raise
            # No peer has the whole run intact, so fetch each block from any peer that has it.
            for block in range(first, first + count):
                await self._repair_run(copyset, chunk, block, 1, wait_for_peers)
            return
        finally:
            missing.end_repair(pending)
        blocks = {block for block in still_bad if pending.is_current(block)}
        if not blocks:
            return
        # `fetch` has called this too. But while the blocks were being checked, a read may have found the replica caught
        # up and cleared that state, although the peer's data reaches the file only now.
        _note_newer_data(copyset)
        repaired = copyset.install(chunk, first, checksums, data, blocks)
        if repaired:
            _repaired.inc(repaired)
            log.warning(
                "repaired bad blocks from another replica",
                group=copyset.group,
                chunk=chunk,
                first=first,
                blocks=repaired,
            )

    async def peers_hold(self, copyset: Copyset, chunk: int, blocks: Collection[int], applied: int) -> bool:
        """Return whether it is safe to drop these blocks locally because the other members hold them.

        Every other voter must return durable, verified copies as of the log index `applied` or later. Learners are
        checked too, because one may have dropped the blocks in reliance on this replica and may soon become a voter. A
        learner may lag, however, since the log or a Raft snapshot will bring it the rest. At least two other members
        are required, so that the data never has a single copy.
        """
        spans = _spans_to_fetch(blocks)
        membership = copyset.membership
        # `outgoing` has the old voters during a change of membership.
        voters = {*membership.voters, *membership.outgoing} - {self._member_id}

        async def member_holds(member_id: int) -> bool:
            required_index = applied if member_id in voters else 0
            try:
                for offset, length in spans:
                    request = FetchRequest(copyset.group, chunk, offset, length, required_index, durable=True)
                    reply = await self._replicas.fetch(member_id, request)
                    verify_reply(*reply, length // BLOCK_SIZE, f"chunk {chunk}")
            except CurveError:
                return False
            return True

        others = sorted(membership.members - {self._member_id})
        return bool(voters) and len(others) > 1 and all(await asyncio.gather(*map(member_holds, others)))

    async def has_file(self, member_id: int, copyset: Copyset, chunk: int) -> bool:
        """Return whether a member that has caught up with this replica has a file for the chunk.

        A leader asks this about a member that is too full to create files, but can still take writes to existing ones.
        """
        request = FetchRequest(copyset.group, chunk, 0, BLOCK_SIZE, copyset.applied)
        for attempt in range(_MAX_ATTEMPTS):
            if attempt:
                await self._sleep(_RETRY_DELAY)
            try:
                _, data = await self._replicas.fetch(member_id, request)
            except Corruption:
                return False
            except CurveError:
                # The member may be lagging slightly, so retry.
                continue
            # An empty payload means that the chunk does not exist there.
            return len(data) > 0
        return False

    async def fetch(
        self, copyset: Copyset, chunk: int, first: int, count: int, *, wait_for_peers: bool = True
    ) -> tuple[Sequence[int], Buffer]:
        """Fetch and verify `count` blocks from any other member. Return one checksum per block, and the data.

        Args:
            wait_for_peers: What to do if one member's copy is bad and another member is unreachable or lagging. If
                true, keep retrying and finally raise Unavailable. If false, retry once and then raise Corruption.

        Raises:
            Corruption: No member has a good copy.
            Unavailable: A member that may have a good copy is unreachable or lagging.
        """
        offset, length = first * BLOCK_SIZE, count * BLOCK_SIZE
        needed = copyset.chunks.missing.required_peer_index(chunk, mask_of(offset, length), copyset.applied)
        request = FetchRequest(copyset.group, chunk, offset, length, needed, deferred=True)
        others = sorted(
            copyset.membership.members - {self._member_id},
            key=lambda member_id: (self._failure_rank.get(member_id, 0), member_id),
        )
        where = f"copyset {copyset.group >> 32}/{copyset.group & 0xFFFFFFFF} chunk {chunk} block {first}"
        reasons: dict[int, str] = {}
        for attempt in range(_MAX_ATTEMPTS):
            if attempt:
                await self._sleep(_RETRY_DELAY)
            any_unavailable = any_corrupt = False
            for member_id in others:
                try:
                    blocks = verify_reply(*await self._replicas.fetch(member_id, request), count, where)
                    _note_newer_data(copyset)
                    return blocks
                except Corruption as error:
                    reasons[member_id] = error.what
                    any_corrupt = True
                except CurveError as error:
                    reasons[member_id] = error.what
                    any_unavailable = True
                    self._failure_rank[member_id] = 1 + max(self._failure_rank.values(), default=0)
            all_answered = not any_unavailable
            # One bad copy is evidence enough for a caller that does not wait, but only after a retry.
            gives_up = any_corrupt and not wait_for_peers
            if all_answered or (gives_up and attempt > 0):
                break
        detail = "; ".join(f"chunkserver {member_id}: {reason}" for member_id, reason in reasons.items())
        if not all_answered and not gives_up:
            # A member that did not answer may have a good copy, so the data does not count as lost.
            raise Unavailable(
                f"{count} block(s) are bad on this replica and no other replica could be asked for a copy ({detail})",
                where=where,
                todo="Bring the copyset's other chunkservers back",
            )
        if others:
            _lost.inc(count)
        else:
            # This is the only replica, as of a local volume. The heartbeats report the damaged volume to the MDS.
            self.unrepairable.setdefault(copyset.group, {})[chunk] = DamagedChunk(copyset.chunks.owner(chunk))
        raise Corruption(
            f"{count} block(s) are bad on this replica and no other replica has a good copy "
            f"({detail or 'there is none'})",
            where=where,
            todo="Restore the volume's data from a backup; overwriting the blocks makes them readable again",
        )


def _note_newer_data(copyset: Copyset) -> None:
    """Record that a copy from a peer may have writes which this replica has not applied yet.

    Reads of a volume's snapshot, and reads from a follower, then wait until this replica has caught up with the log.
    """
    copyset.fetches += 1
    copyset.on_newer_data()


def _spans_to_fetch(blocks: Collection[int]) -> list[tuple[int, int]]:
    """Return (offset, length) ranges that cover `blocks`: one for each 1 MiB of the chunk that has any of them."""
    windows: dict[int, list[int]] = {}
    for block in blocks:
        windows.setdefault(block // MAX_FETCH_BLOCKS, []).append(block)
    return [(min(window) * BLOCK_SIZE, (max(window) + 1 - min(window)) * BLOCK_SIZE) for window in windows.values()]


def verify_reply(checksums: Buffer, data: Buffer, count: int, where: str) -> tuple[Sequence[int], Buffer]:
    """Verify a CHUNK_FETCH reply and return its checksums and data. Raise Corruption if they do not match."""
    numbers = array("I")
    numbers.frombytes(bytes(checksums))
    if not len(data) and not any(numbers):
        data = bytes(count * BLOCK_SIZE)
    if len(numbers) != count or len(data) != count * BLOCK_SIZE:
        raise Corruption("the fetched blocks have the wrong length", where=where, todo="See that chunkserver's log")
    view = memoryview(data)
    for position, entry in enumerate(numbers):
        block = view[position * BLOCK_SIZE : (position + 1) * BLOCK_SIZE]
        # The entry 0 stands for an unwritten block, so a real checksum of 0 is sent as 1.
        if entry and (crc32c(block) or 1) != entry:
            raise Corruption("the fetched blocks were corrupted in transit", where=where, todo="Check the network")
    return numbers, data
