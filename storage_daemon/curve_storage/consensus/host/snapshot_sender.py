"""Sending snapshots to members whose missing entries have left the log.

A transfer is a sequence of numbered pieces, one on the way at a time (that is the back-pressure), all transfers of a
process under one rate limit. When the connection breaks, the same source goes on with the piece that the receiver asks
for. The log keeps the entries after the snapshot until the receiver has caught up, or a bound is passed.

Where more is written than the limit lets through, each copy would be followed by another one for ever. So from the
third copy in a row on, each may go twice as fast as the one before.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import msgspec

from curve_storage.consensus.api import Buffer, Piece
from curve_storage.consensus.entry import pack_membership
from curve_storage.consensus.host.context import HostParts
from curve_storage.consensus.multiraft.group import Group
from curve_storage.consensus.raft.replication import Replication
from curve_storage.errors import Aborted, CurveError, Unavailable
from curve_storage.telemetry import logs
from curve_storage.wire.messages import MessageType

log = logs.get("consensus.snapshots")
_KEEP_FOR = 60.0
_COMMIT_TIMEOUT = 120.0
_RETRY_AFTER = 0.1
_RETRY_AT_MOST = 5.0
_DOUBLINGS = 10


class Begin(msgspec.Struct, frozen=True):
    """`id` names the transfer; the receiver answers with the number of the piece it needs next, and with what it has
    already (`SnapshotSink.held`)."""

    group: int
    source: int
    destination: int
    id: int
    index: int
    term: int
    membership: bytes


class BeginReply(msgspec.Struct, frozen=True):
    needed: bool
    next: int = 0
    commit: int = 0
    held: bytes = b""


class PieceHead(msgspec.Struct, frozen=True):
    group: int
    id: int
    number: int
    name: str
    offset: int


class Commit(msgspec.Struct, frozen=True):
    group: int
    id: int
    pieces: int


class Committed(msgspec.Struct, frozen=True):
    index: int


class SnapshotSender:
    def __init__(self, host: HostParts) -> None:
        self._host = host
        self._running: dict[tuple[int, int], asyncio.Task[None]] = {}
        self._slots: asyncio.Semaphore | None = None
        self._failures: dict[tuple[int, int], int] = {}
        self._in_a_row: dict[tuple[int, int], int] = {}
        """Copies that a member has installed without catching up."""
        self._free_at = 0.0
        self._pins: dict[tuple[int, int], tuple[int, float]] = {}

    def start(self, group: Group, node: int) -> None:
        key = (group.id, node)
        task = self._running.get(key)
        if task is None or task.done():
            self._running[key] = self._host.spawn(self._run(group, node), f"snapshot-{group.id}-to-{node}")

    def drop(self, group: int) -> None:
        for key, task in list(self._running.items()):
            if key[0] == group:
                task.cancel()

    async def _run(self, group: Group, node: int) -> None:
        host = self._host
        reached = 0
        try:
            if not await self._answers(group, node) or group.raft is None:
                return
            again = (group.id, node) in self._failures
            async with self._turn(group.raft.leadership.replication, node, again=again):
                if group.raft is not None and group.leading:
                    reached = await self._transfer(group, node)
            host.metrics.snapshots.labels("sent", "done").inc()
            self._failures.pop((group.id, node), None)
        except CurveError as error:
            host.metrics.snapshots.labels("sent", "failed").inc()
            log.warning("snapshot not sent", group=group.id, node=node, error=str(error))
            failures = self._failures[(group.id, node)] = self._failures.get((group.id, node), 0) + 1
            await asyncio.sleep(min(_RETRY_AFTER * 2 ** min(failures, 10), _RETRY_AT_MOST) * (0.5 + random.random()))
        finally:
            self._running.pop((group.id, node), None)
            raft = group.raft
            if raft is not None:
                raft.snapshot_done(node, reached, host.clock.monotonic())
                host.engine.mark(group)
                host.schedule()

    @asynccontextmanager
    async def _turn(self, replication: Replication, node: int, *, again: bool) -> AsyncIterator[None]:
        """One of the slots. The wait is not held against a learner: other copies may take hours. again: the last
        copy has failed. If this one does too, its pieces were no progress: too small a disk takes some for ever.
        """
        if self._slots is None:
            self._slots = asyncio.Semaphore(self._host.config.snapshot_concurrency)
        since = self._host.clock.monotonic()
        replication.queued.add(node)
        try:
            await self._slots.acquire()
        finally:
            replication.queued.discard(node)
        before = 0.0
        if (progress := replication.progress.get(node)) is not None:
            progress.advanced += self._host.clock.monotonic() - max(since, progress.advanced)
            before = progress.advanced
        try:
            yield
        except CurveError:
            if again and progress is not None:
                progress.advanced = before
            raise
        finally:
            self._slots.release()

    async def _answers(self, group: Group, node: int) -> bool:
        """Waits while the member is silent: attempts at a dead one would take all slots from those that replace it.
        False: it is no member any more, or this one does not lead."""
        timeout = self._host.config.raft.election_timeout
        while group.raft is not None and (progress := group.raft.progress.get(node)) is not None:
            if self._host.clock.monotonic() - progress.active < timeout:
                return True
            await asyncio.sleep(timeout / 2)
        return False

    async def _transfer(self, group: Group, node: int) -> int:
        """The index that the receiver has reached. Raises CurveError."""
        host = self._host
        while group.installing:
            raise Aborted("this replica is itself being restored", where=f"group {group.id}")
        source = await group.machine.snapshot()
        try:
            raft = group.raft
            term = raft.log.term(source.index) if raft is not None else None
            if raft is None or term is None:
                raise Aborted(
                    "the log no longer reaches the snapshot", where=f"group {group.id}", todo="It is repeated"
                )
            membership = raft.membership_at(source.index)
            self._pin(group, node, source.index)
            begin = Begin(
                group.id, host.node_id, node, random.getrandbits(62), source.index, term, pack_membership(membership)
            )
            log.info("sending a snapshot", group=group.id, node=node, index=source.index)
            if (haste := self._haste(group.id, node)) > 1:
                log.warning("writes outrun the copies: this one exceeds their rate", group=group.id, times=haste)
            reply = await self._begin(begin, node)
            if not reply.needed:
                await asyncio.sleep(_RETRY_AFTER)  # its disk may still be at work
                return reply.commit
            if reply.held:
                source.leave_out(reply.held)
            number = 0
            async for piece in source.pieces():
                for part in _bounded(piece, host.config.snapshot_piece):
                    number += 1
                    await self._piece(group, begin, reply.held, node, number, part)
            commit = Commit(group.id, begin.id, number)
            done = await self._call(
                begin, node, MessageType.SNAPSHOT_COMMIT, msgspec.msgpack.encode(commit), patience=_COMMIT_TIMEOUT
            )
            log.info("snapshot sent", group=group.id, node=node, index=source.index, pieces=number)
            self._in_a_row[group.id, node] = self._in_a_row.get((group.id, node), 0) + 1
            return msgspec.msgpack.decode(done.meta, type=Committed).index
        finally:
            source.close()

    async def _begin(self, begin: Begin, node: int) -> BeginReply:
        reply = await self._call(None, node, MessageType.SNAPSHOT_BEGIN, msgspec.msgpack.encode(begin))
        return msgspec.msgpack.decode(reply.meta, type=BeginReply)

    async def _piece(self, group: Group, begin: Begin, held: bytes, node: int, number: int, piece: Piece) -> None:
        host = self._host
        size = len(piece.data)
        await self._throttle(size / self._haste(group.id, node))
        head = msgspec.msgpack.encode(PieceHead(begin.group, begin.id, number, piece.name, piece.offset))
        await self._call(begin, node, MessageType.SNAPSHOT_PIECE, head, piece.data, held)
        host.metrics.snapshot_bytes.labels("sent").inc(size)
        raft = group.raft
        if raft is None or not group.leading:
            raise Aborted("leadership was lost", where=f"group {group.id}")
        raft.snapshot_progress(node, host.clock.monotonic())

    async def _call(
        self,
        begin: Begin | None,
        node: int,
        kind: MessageType,
        meta: bytes,
        payload: Buffer = b"",
        held: bytes = b"",
        patience: float = 0.0,
    ) -> Any:
        """Repeats while the connection is being made anew; pieces and commits are safe to repeat. held: what the
        receiver said that it has, when a piece was made for that."""
        host = self._host
        deadline = host.clock.monotonic() + (patience or host.config.snapshot_timeout)
        while True:
            remaining = deadline - host.clock.monotonic()
            channel = host.channel(node)
            try:
                if channel is None:
                    raise Unavailable(f"the address of node {node} is not known")
                return await channel.call(kind, meta, payload, timeout=max(remaining, 0.1))
            except CurveError as error:
                if not error.retryable or remaining < 2 * _RETRY_AFTER:
                    raise
            await asyncio.sleep(_RETRY_AFTER)
            if begin is not None:
                # The receiver may have been replaced: then it does not know this transfer.
                reply = await self._begin_again(begin, node)
                if kind == MessageType.SNAPSHOT_COMMIT:
                    continue
                while reply is None:
                    if host.clock.monotonic() > deadline:
                        raise Unavailable("the receiver does not answer", where=f"node {node}")
                    await asyncio.sleep(_RETRY_AFTER)
                    reply = await self._begin_again(begin, node)
                if not reply.needed:
                    raise Aborted("the receiver no longer needs this snapshot", where=f"node {node}")
                if reply.held != held:  # it would take the first piece, and keep chunks that are older now, or gone
                    raise Aborted("the receiver has restarted", where=f"node {node}", todo="It is repeated")

    async def _begin_again(self, begin: Begin, node: int) -> BeginReply | None:
        """None: it may answer later."""
        channel = self._host.channel(node)
        if channel is None:
            return None
        try:
            reply = await channel.call(MessageType.SNAPSHOT_BEGIN, msgspec.msgpack.encode(begin), timeout=5.0)
        except CurveError as error:
            if not error.retryable:
                raise
            return None
        return msgspec.msgpack.decode(reply.meta, type=BeginReply)

    def _haste(self, group: int, node: int) -> int:
        """How many times the rate limit the present copy for a member may have."""
        return 1 << min(max(self._in_a_row.get((group, node), 0) - 1, 0), _DOUBLINGS)

    async def _throttle(self, size: float) -> None:
        """One token bucket for all transfers: each reserves its time slot."""
        rate = self._host.config.snapshot_bytes_per_second
        now = self._host.clock.monotonic()
        start = max(self._free_at, now)
        self._free_at = start + size / rate
        if start - now > 0.005:
            await asyncio.sleep(start - now)

    # --- keeping entries ------------------------------------------------------------------------------------------

    def _pin(self, group: Group, node: int, index: int) -> None:
        self._pins[(group.id, node)] = (index, self._host.clock.monotonic() + _KEEP_FOR)
        self._apply_pins(group.id)

    def unpin(self, now: float) -> None:
        """Forgets the pins of receivers that have caught up, are no members, or took too long after their transfer."""
        if not self._pins:
            return
        for (number, node), (index, until) in list(self._pins.items()):
            if (number, node) in self._running:
                self._pins[(number, node)] = (index, now + _KEEP_FOR)
                continue
            group = self._host.engine.groups.get(number)
            raft = group.raft if group is not None else None
            progress = raft.progress.get(node) if raft is not None else None
            caught_up = progress is not None and raft is not None and progress.match + 1 >= raft.log.last
            if progress is None or caught_up or now > until:
                del self._pins[(number, node)]
                self._in_a_row.pop((number, node), None)
                self._apply_pins(number)

    def _apply_pins(self, number: int) -> None:
        """Not those that were given up for want of room: what they kept has left the log, and the rest helps nobody."""
        group = self._host.engine.groups.get(number)
        if group is not None:
            base = group.log.base_index
            pins = [index for (pinned, _), (index, _) in self._pins.items() if pinned == number and index >= base]
            group.log.pinned = min(pins) if pins else None


def _bounded(piece: Piece, limit: int) -> list[Piece]:
    if len(piece.data) <= limit:
        return [piece]
    view = memoryview(piece.data)
    return [
        Piece(piece.name, piece.offset + start, view[start : start + limit]) for start in range(0, len(view), limit)
    ]
