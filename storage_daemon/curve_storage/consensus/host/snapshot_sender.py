"""Send Raft snapshots to members whose missing entries have been discarded from the log (dissertation §5.1).

Start reading at `SnapshotSender._run`. A transfer (`_transfer`) has three steps:

1. SNAPSHOT_BEGIN. The receiver replies whether it needs the snapshot, and which data it already has (`held`).
2. SNAPSHOT_PIECE, for each piece of the remaining data. Only one is in flight at a time, which provides back-pressure.
3. SNAPSHOT_COMMIT. The receiver installs the snapshot, and replies with the log index that it has reached.

After a broken connection, the transfer resumes with the unacknowledged request. `SnapshotRateLimit` paces the pieces,
and `SnapshotPins` keeps the entries that follow the snapshot until the receiver has caught up.

The state machine provides the snapshot, which describes its state at the log index `snapshot.index`. If it also streams
the changes made during the transfer, that index *advances*, and the commit tells the receiver the final one.

`group.raft` becomes None if the replica is found corrupt, which can happen during any `await`.
"""

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import msgspec

from curve_storage.aio.backoff import Backoff
from curve_storage.consensus.api import Buffer, SnapshotPiece
from curve_storage.consensus.entry import pack_membership
from curve_storage.consensus.host.context import RaftHostContext
from curve_storage.consensus.host.snapshot_pins import SnapshotPins
from curve_storage.consensus.host.snapshot_rate_limit import SnapshotRateLimit
from curve_storage.consensus.multiraft.group import Group
from curve_storage.consensus.raft.progress import Progress
from curve_storage.consensus.raft.replication import Replication
from curve_storage.errors import Aborted, CurveError, Overloaded, Unavailable
from curve_storage.telemetry import logs
from curve_storage.wire.messages import MessageType

log = logs.get("consensus.snapshots")
_COMMIT_TIMEOUT = 120.0
_RETRY_DELAY_SECONDS = 0.1
_MAX_RETRY_DELAY_SECONDS = 5.0


class SnapshotBegin(msgspec.Struct, frozen=True):
    """The request that starts or resumes the snapshot transfer `id` from the member `source` to `destination`."""

    group: int
    source: int
    destination: int
    id: int
    index: int
    term: int
    membership: bytes


class BeginReply(msgspec.Struct, frozen=True):
    """The receiver's reply to `SnapshotBegin`.

    Attributes:
        needed: Whether the receiver needs the snapshot.
        next: The number of the piece that it expects next. The sender does not need it: it repeats its unacknowledged
            piece, and the receiver ignores a duplicate and rejects a gap.
        commit: If the snapshot is not needed, the index up to which the receiver durably has the leader's entries.
        held: The data that the receiver already has (see `SnapshotSink.held`).
    """

    needed: bool
    next: int = 0
    commit: int = 0
    held: bytes = b""


class PieceHeader(msgspec.Struct, frozen=True):
    """The metadata of one snapshot piece. Pieces are numbered from 1."""

    group: int
    id: int
    number: int
    name: str
    offset: int


class SnapshotCommit(msgspec.Struct, frozen=True):
    """The request to install a snapshot after all of its `pieces` have been sent.

    If the snapshot has advanced during the transfer, `advanced` has its final index, term and membership.
    """

    group: int
    id: int
    pieces: int
    advanced: SnapshotBegin | None = None


class CommitReply(msgspec.Struct, frozen=True):
    """The reply to `SnapshotCommit`, with the index that the receiver has reached."""

    index: int


class SnapshotSender:
    """Runs the outgoing snapshot transfers of all groups, limited in concurrency and rate."""

    def __init__(self, host: RaftHostContext) -> None:
        self._host = host
        self._running: dict[tuple[int, int], asyncio.Task[None]] = {}
        self._slots: asyncio.Semaphore | None = None
        self._backoffs: dict[tuple[int, int], Backoff] = {}
        """The backoff of each (group, member) whose last transfer failed."""
        self._rate_limit = SnapshotRateLimit(host)
        self._pins = SnapshotPins(host)

    def start(self, group: Group, member_id: int) -> None:
        key = (group.id, member_id)
        task = self._running.get(key)
        if task is None or task.done():
            self._running[key] = self._host.spawn(self._run(group, member_id), f"snapshot-{group.id}-to-{member_id}")

    def drop(self, group: int) -> None:
        """Cancel the transfers of a group."""
        for (group_id, _member_id), task in list(self._running.items()):
            if group_id == group:
                task.cancel()

    def unpin(self, now: float) -> None:
        """Stop keeping log entries for the receivers that have caught up, left the group, or take too long."""
        for group_id, member_id in self._pins.expire(now, in_transfer=self._running):
            self._rate_limit.reset(group_id, member_id)

    async def _run(self, group: Group, member_id: int) -> None:
        """Make one attempt to send a snapshot, and tell Raft the outcome. Raft asks again if it still needs one."""
        host = self._host
        # An index of 0 tells Raft that the transfer has failed.
        reached = 0
        try:
            if not await self._wait_until_responsive(group, member_id) or group.raft is None:
                return
            is_retry = (group.id, member_id) in self._backoffs
            async with self._transfer_slot(group.raft.leadership.replication, member_id, is_retry=is_retry):
                if group.raft is not None and group.leading_term:
                    reached = await self._transfer(group, member_id)
            host.metrics.snapshots.labels("sent", "done").inc()
            self._backoffs.pop((group.id, member_id), None)
        except CurveError as error:
            host.metrics.snapshots.labels("sent", "failed").inc()
            log.warning(
                "failed to send a Raft snapshot; will retry", group=group.id, member=member_id, error=str(error)
            )
            backoff = Backoff(2 * _RETRY_DELAY_SECONDS, _MAX_RETRY_DELAY_SECONDS)
            # Wait before Raft learns of the failure, because it may ask for the next attempt at once.
            await asyncio.sleep(self._backoffs.setdefault((group.id, member_id), backoff).next())
        finally:
            self._running.pop((group.id, member_id), None)
            raft = group.raft
            if raft is not None:
                raft.snapshot_done(member_id, reached, host.clock.monotonic())
                host.engine.mark_dirty(group)
                host.schedule()

    @asynccontextmanager
    async def _transfer_slot(self, replication: Replication, member_id: int, *, is_retry: bool) -> AsyncIterator[None]:
        """Hold one of the slots that limit how many Raft snapshots this process sends concurrently.

        The addition of a new member fails if `progress.advanced`, the time at which it last stored something, is too
        long ago. That timeout is meant to measure only the member itself, so the time is corrected here.
        """
        if self._slots is None:
            self._slots = asyncio.Semaphore(self._host.config.snapshot_concurrency)
        since = self._host.clock.monotonic()
        replication.queued.add(member_id)
        try:
            await self._slots.acquire()
        finally:
            replication.queued.discard(member_id)
        advanced_before_attempt = 0.0
        if (progress := replication.progress.get(member_id)) is not None:
            _exclude_wait(progress, since=since, now=self._host.clock.monotonic())
            advanced_before_attempt = progress.advanced
        try:
            yield
        except CurveError:
            # The pieces of a retry that fails too are no progress. A disk that is too small would accept some pieces on
            # every attempt, and never time out.
            if is_retry and progress is not None:
                progress.advanced = advanced_before_attempt
            raise
        finally:
            self._slots.release()

    async def _wait_until_responsive(self, group: Group, member_id: int) -> bool:
        """Wait until the member responds, so that transfers to a dead member do not occupy all slots.

        Returns False if it is no longer a member, or if this replica is no longer the leader.
        """
        timeout = self._host.config.raft.election_timeout
        while group.raft is not None and (progress := group.raft.progress.get(member_id)) is not None:
            if self._host.clock.monotonic() - progress.active < timeout:
                return True
            await asyncio.sleep(timeout / 2)
        return False

    async def _transfer(self, group: Group, member_id: int) -> int:
        """Send one Raft snapshot to a member, and return the log index that it has reached. Raises CurveError."""
        host = self._host
        if group.installing:
            raise Aborted("cannot send a snapshot while this replica is installing one", where=f"group {group.id}")
        snapshot = await group.machine.snapshot()
        try:
            begin = self._describe(group, member_id, random.getrandbits(62), snapshot.index)
            self._pins.pin(group, member_id, snapshot.index)
            log.info("sending a snapshot", group=group.id, member=member_id, index=snapshot.index)
            if (multiplier := self._rate_limit.multiplier(group.id, member_id)) > 1:
                log.warning(
                    "writes are outpacing Raft snapshots; sending this one faster than the configured rate limit",
                    group=group.id,
                    times=multiplier,
                )
            reply = await self._begin(begin, member_id)
            if not reply.needed:
                # The receiver's disk may still be writing the entries, so do not offer the snapshot again immediately.
                await asyncio.sleep(_RETRY_DELAY_SECONDS)
                return reply.commit
            if reply.held:
                snapshot.exclude_existing(reply.held)
            number = 0
            async for piece in snapshot.pieces():
                # If the snapshot has advanced, the entries up to its new index need not be kept.
                if snapshot.index != begin.index:
                    self._pins.pin(group, member_id, snapshot.index)
                for part in _split_piece(piece, host.config.snapshot_piece):
                    number += 1
                    await self._piece(group, begin, reply.held, member_id, number, part)
            advanced = None
            if snapshot.index != begin.index:
                advanced = self._describe(group, member_id, begin.id, snapshot.index)
            commit = SnapshotCommit(group.id, begin.id, number, advanced)
            done = await self._call(
                begin, member_id, MessageType.SNAPSHOT_COMMIT, msgspec.msgpack.encode(commit), timeout=_COMMIT_TIMEOUT
            )
            log.info("snapshot sent", group=group.id, member=member_id, index=snapshot.index, pieces=number)
            self._rate_limit.count_snapshot(group.id, member_id)
            return msgspec.msgpack.decode(done.meta, type=CommitReply).index
        # A snapshot that streams changes raises this if they arrive faster than it can send them, perhaps because of
        # the rate limit. Counting this attempt as a snapshot raises the limit for later ones.
        except Overloaded:
            self._rate_limit.count_snapshot(group.id, member_id)
            raise
        finally:
            snapshot.close()

    def _describe(self, group: Group, member_id: int, transfer_id: int, index: int) -> SnapshotBegin:
        """Describe the snapshot at a log index. Raises Aborted if the log does not have that entry."""
        raft = group.raft
        term = raft.log.term(index) if raft is not None else None
        if raft is None or term is None:
            raise Aborted(
                "the log has been compacted past the snapshot's index",
                where=f"group {group.id}",
                todo="The transfer is retried automatically",
            )
        membership = pack_membership(raft.membership_at(index))
        return SnapshotBegin(group.id, self._host.member_id, member_id, transfer_id, index, term, membership)

    async def _begin(self, begin: SnapshotBegin, member_id: int) -> BeginReply:
        reply = await self._call(None, member_id, MessageType.SNAPSHOT_BEGIN, msgspec.msgpack.encode(begin))
        return msgspec.msgpack.decode(reply.meta, type=BeginReply)

    async def _piece(
        self, group: Group, begin: SnapshotBegin, held: bytes, member_id: int, number: int, piece: SnapshotPiece
    ) -> None:
        host = self._host
        size = len(piece.data)
        await self._rate_limit.wait(group.id, member_id, size)
        head = msgspec.msgpack.encode(PieceHeader(begin.group, begin.id, number, piece.name, piece.offset))
        await self._call(begin, member_id, MessageType.SNAPSHOT_PIECE, head, piece.data, held)
        host.metrics.snapshot_bytes_sent.inc(size)
        raft = group.raft
        if raft is None or not group.leading_term:
            raise Aborted("stopped sending the Raft snapshot because leadership was lost", where=f"group {group.id}")
        raft.snapshot_progress(member_id, host.clock.monotonic())

    async def _call(
        self,
        begin: SnapshotBegin | None,
        member_id: int,
        kind: MessageType,
        meta: bytes,
        payload: Buffer = b"",
        held: bytes = b"",
        timeout: float = 0.0,
    ) -> Any:
        """Send one request of a Raft snapshot transfer and return the reply, retrying across reconnects.

        Retries are safe because pieces and commits are idempotent.

        Args:
            begin: The request that started the transfer, which is sent again before each retry. It is None if this call
                sends that request itself.
            held: For a piece, the data that the receiver reported having (`SnapshotSink.held`) when the piece was
                computed.
            timeout: Seconds for all attempts together, or 0 for the configured `snapshot_timeout`.
        """
        host = self._host
        deadline = host.clock.monotonic() + (timeout or host.config.snapshot_timeout)
        while True:
            remaining = deadline - host.clock.monotonic()
            channel = host.channel(member_id)
            try:
                if channel is None:
                    raise Unavailable(f"the address of member {member_id} is not known")
                return await channel.call(kind, meta, payload, timeout=max(remaining, 0.1))
            except CurveError as error:
                if not error.retryable or remaining < 2 * _RETRY_DELAY_SECONDS:
                    raise
            await asyncio.sleep(_RETRY_DELAY_SECONDS)
            # The receiver may have restarted, in which case it no longer knows this transfer.
            if begin is not None and kind == MessageType.SNAPSHOT_COMMIT:
                # Ignore the reply. If only the acknowledgement of the commit was lost, the receiver says that it does
                # not need the snapshot, but it still answers the repeated commit.
                await self._try_resume(begin, member_id)
            elif begin is not None:
                await self._resume(begin, member_id, held, deadline)

    async def _resume(self, begin: SnapshotBegin, member_id: int, held: bytes, deadline: float) -> None:
        """Wait until the receiver is ready for the next piece. Raises CurveError if the transfer cannot continue."""
        while (reply := await self._try_resume(begin, member_id)) is None:
            if self._host.clock.monotonic() > deadline:
                raise Unavailable("the receiver of the snapshot is not responding", where=f"member {member_id}")
            await asyncio.sleep(_RETRY_DELAY_SECONDS)
        if not reply.needed:
            raise Aborted("the receiver no longer needs this snapshot", where=f"member {member_id}")
        # The pieces leave out what the receiver held at the start. A restarted receiver may hold other data, and would
        # then keep chunks that are stale or deleted.
        if reply.held != held:
            raise Aborted(
                "stopped sending the Raft snapshot because the receiver has restarted",
                where=f"member {member_id}",
                todo="The transfer is retried automatically",
            )

    async def _try_resume(self, begin: SnapshotBegin, member_id: int) -> BeginReply | None:
        """Ask the receiver to resume a snapshot transfer, and return its reply, or None after a retryable error."""
        channel = self._host.channel(member_id)
        if channel is None:
            return None
        try:
            reply = await channel.call(MessageType.SNAPSHOT_BEGIN, msgspec.msgpack.encode(begin), timeout=5.0)
        except CurveError as error:
            if not error.retryable:
                raise
            return None
        return msgspec.msgpack.decode(reply.meta, type=BeginReply)


def _exclude_wait(progress: Progress, *, since: float, now: float) -> None:
    """Keep the time that a transfer has waited for a slot, which may be hours, from counting as a lack of progress.

    If the last progress was at 100 s and the wait lasted from 110 s to 500 s, it moves to 490 s: the member has still
    been idle for 10 s. If there was progress during the wait, it moves to the end of the wait.
    """
    progress.advanced += now - max(since, progress.advanced)


def _split_piece(piece: SnapshotPiece, limit: int) -> list[SnapshotPiece]:
    if len(piece.data) <= limit:
        return [piece]
    view = memoryview(piece.data)
    return [
        SnapshotPiece(piece.name, piece.offset + start, view[start : start + limit])
        for start in range(0, len(view), limit)
    ]
