"""Receive Raft snapshots: pass their pieces to the state machine in order, then install them atomically.

An installation has three durable steps. The write-ahead log (WAL) records the pending snapshot, the state machine
replaces its state, and the WAL records that the group's entries are discarded. The Raft core then continues from the
snapshot. A crash at any point leaves either the old replica or the new one: a restart that finds a pending snapshot
performs the third step if the state machine has reached it, and otherwise keeps the old log.

A transfer consists of SNAPSHOT_BEGIN, numbered pieces and SNAPSHOT_COMMIT. The sender may repeat any of these after a
broken connection. A group receives one transfer at a time. Until the commit, the pieces are only staged in the state
machine's *sink*, whose `held` describes the data that the replica already has and that the sender may leave out.
"""

import asyncio
from collections.abc import Awaitable
from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec

from curve_storage.consensus.api import Membership, Role, SnapshotPiece, SnapshotSink
from curve_storage.consensus.entry import unpack_membership
from curve_storage.consensus.host.context import RaftHostContext
from curve_storage.consensus.host.snapshot_sender import (
    BeginReply,
    CommitReply,
    PieceHeader,
    SnapshotBegin,
    SnapshotCommit,
)
from curve_storage.consensus.multiraft.group import Group
from curve_storage.errors import Aborted, CurveError, FailedPrecondition, Internal, NotFound, ResourceExhausted
from curve_storage.telemetry import logs
from curve_storage.wire.messages import MessageType
from curve_storage.wire.server import Request, Server

log = logs.get("consensus.snapshots")


@dataclass(slots=True)
class _Incoming:
    """The state of one snapshot that is being received.

    `next` is the number of the piece that is expected next, and `touched` the monotonic time of the sender's last
    activity. `lock` serializes the pieces and the commit, whose retries may overlap.
    """

    begin: SnapshotBegin
    group: Group
    membership: Membership
    sink: SnapshotSink
    next: int = 1
    touched: float = 0.0
    committing: bool = False
    removed: bool = False
    """Whether the replica was removed during the commit, which then must not be remembered as installed."""
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class _Installed(NamedTuple):
    """A group's last installed snapshot, which is remembered so that a repeated commit gets the same reply."""

    transfer_id: int
    last_index: int


class SnapshotReceiver:
    """Handles the SNAPSHOT_BEGIN, SNAPSHOT_PIECE and SNAPSHOT_COMMIT requests of all groups."""

    def __init__(self, host: RaftHostContext) -> None:
        self._host = host
        self._incoming: dict[int, _Incoming] = {}
        self._installed: dict[int, _Installed] = {}

    def register(self, server: Server) -> None:
        server.handle(MessageType.SNAPSHOT_BEGIN, self._on_begin, scope="cluster")
        server.handle(MessageType.SNAPSHOT_PIECE, self._on_piece, scope="cluster")
        server.handle(MessageType.SNAPSHOT_COMMIT, self._on_commit, scope="cluster")

    def _on_begin(self, request: Request) -> None:
        begin = msgspec.msgpack.decode(request.meta, type=SnapshotBegin)
        self._host.spawn(self._reply(request, self._begin(begin)), "snapshot-begin")

    def _on_piece(self, request: Request) -> None:
        head = msgspec.msgpack.decode(request.meta, type=PieceHeader)
        self._host.spawn(self._reply(request, self._piece(head, request.payload)), "snapshot-piece")

    def _on_commit(self, request: Request) -> None:
        commit = msgspec.msgpack.decode(request.meta, type=SnapshotCommit)
        self._host.spawn(self._reply(request, self._commit(commit)), "snapshot-commit")

    async def _reply(self, request: Request, work: Awaitable[object]) -> None:
        """Await the coroutine `work`, and answer the request with its result or its error."""
        try:
            reply = await work
        except CurveError as error:
            request.fail(error)
        except asyncio.CancelledError:
            request.fail(Aborted("this server is shutting down", where=f"member {self._host.member_id}"))
            raise
        except Exception as error:
            log.exception("failed to receive a Raft snapshot")
            request.fail(Internal(f"{type(error).__name__}: {error}", where=f"member {self._host.member_id}"))
        else:
            request.reply(msgspec.msgpack.encode(reply))

    async def _begin(self, begin: SnapshotBegin) -> BeginReply:
        """Start or resume receiving a snapshot, unless the replica does not need it. It replaces an older transfer."""
        host = self._host
        if begin.destination != host.member_id:
            raise FailedPrecondition(
                f"a Raft snapshot for member {begin.destination} was sent to member {host.member_id}",
                todo="Fetch the member's current address from the MDS",
            )
        group = host.engine.group(begin.group)
        raft = host.engine.raft_of(begin.group)
        if not raft.needs_snapshot(begin.index, begin.term):
            # The log has the snapshot's last entry, so the leader can continue with ordinary appends.
            return BeginReply(needed=False, commit=raft.log.match_without_snapshot(begin.index))
        if raft.role is Role.LEADER:
            raise Aborted(
                "cannot receive a Raft snapshot: this replica is still the leader of an earlier term",
                where=f"group {begin.group}",
                todo="Retry later",
            )
        running = self._incoming.get(begin.group)
        if running is not None:
            # The same ID means that the sender is resuming its transfer after a broken connection.
            if running.begin.id == begin.id:
                running.touched = host.clock.monotonic()
                return BeginReply(needed=True, next=running.next, held=running.sink.held)
            if running.committing or group.installing:
                raise Aborted("another snapshot is being installed", where=f"group {begin.group}", todo="Retry later")
            self.drop(begin.group)
        membership = unpack_membership(begin.membership)
        sink = await group.machine.restore()
        self._incoming[begin.group] = _Incoming(begin, group, membership, sink, touched=host.clock.monotonic())
        return BeginReply(needed=True, next=1, held=sink.held)

    async def _piece(self, head: PieceHeader, data: memoryview) -> None:
        incoming = self._find(head.group, head.id)
        async with incoming.lock:
            # Check again, because another transfer may have replaced this one while waiting for the lock.
            self._find(head.group, head.id)
            if head.number < incoming.next:
                # This is a retry of a piece that has already been stored.
                return
            if head.number > incoming.next:
                raise FailedPrecondition(
                    f"received snapshot piece {head.number}, but expected piece {incoming.next}",
                    where=f"group {head.group}",
                )
            try:
                await incoming.sink.piece(SnapshotPiece(head.name, head.offset, data))
            except ResourceExhausted:
                if len(self._incoming) > 1:
                    # Free this transfer's space. Otherwise each transfer could hold the space that the others need.
                    self.drop(head.group)
                raise
            incoming.next += 1
            incoming.touched = self._host.clock.monotonic()
        self._host.metrics.snapshot_bytes_received.inc(len(data))

    def _find(self, group: int, transfer_id: int) -> _Incoming:
        incoming = self._incoming.get(group)
        if incoming is None or incoming.begin.id != transfer_id:
            raise NotFound(
                "the receiver does not know this snapshot transfer", where=f"group {group}", todo="Restart the transfer"
            )
        return incoming

    async def _commit(self, commit: SnapshotCommit) -> CommitReply:
        host = self._host
        last = self._installed.get(commit.group)
        if last is not None and last.transfer_id == commit.id:
            return CommitReply(last.last_index)
        incoming = self._find(commit.group, commit.id)
        async with incoming.lock:
            # Check again, because an earlier attempt at this commit may have finished while this one waited.
            last = self._installed.get(commit.group)
            if last is not None and last.transfer_id == commit.id:
                return CommitReply(last.last_index)
            self._find(commit.group, commit.id)
            if commit.pieces != incoming.next - 1:
                raise FailedPrecondition(
                    f"cannot commit the snapshot: only {incoming.next - 1} of {commit.pieces} pieces have arrived",
                    where=f"group {commit.group}",
                )
            # The sender has included later commands during the transfer, so the snapshot ends at a later index.
            if commit.advanced is not None:
                incoming.begin = commit.advanced
                incoming.membership = unpack_membership(commit.advanced.membership)
            incoming.committing = True
            try:
                index = await self._install(incoming)
            finally:
                incoming.committing = False
                self._incoming.pop(commit.group, None)
            if not incoming.removed:
                self._installed[commit.group] = _Installed(commit.id, index)
        host.metrics.snapshots.labels("received", "done").inc()
        log.info("snapshot installed", group=commit.group, index=index)
        return CommitReply(index)

    async def _install(self, incoming: _Incoming) -> int:
        """Switch the state machine and the log to the snapshot, and return the index that the replica has reached."""
        host = self._host
        engine = host.engine
        group = incoming.group
        begin = incoming.begin
        # A checkpoint, which makes the state machine's state durable so that the WAL can discard entries, never runs
        # together with an installation. So wait for a running one, and also while the WAL is full (`stalled`). The
        # record that begins the installation would otherwise wait for space while it keeps this group from making the
        # checkpoint that may be needed to free some.
        while group.checkpointing or engine.log.stalled:
            await asyncio.sleep(0.01)
        loop = asyncio.get_running_loop()
        begun: asyncio.Future[None] = loop.create_future()
        if not engine.begin_install(group, begin.index, begin.term, incoming.membership, lambda: _resolve(begun)):
            # The replica has caught up in the meantime, or cannot install a snapshot now. Report only the entries that
            # it really has, so that the leader sends another snapshot if one is still needed.
            incoming.sink.abort()
            if group.raft is None:
                raise Aborted("cannot install the snapshot: the replica is damaged", where=f"group {group.id}")
            return group.raft.durable_commit
        host.schedule()
        try:
            await begun
            await incoming.sink.commit(begin.index)
        except BaseException as error:
            engine.cancel_install(group)
            if isinstance(error, CurveError):
                if error.code == "disk_failed":
                    host.fatal(error)
                else:
                    # Free the staged data now, because space may be short and no further snapshot may come to replace
                    # it.
                    incoming.sink.abort()
            raise
        finished: asyncio.Future[None] = loop.create_future()
        engine.finish_install(
            group, begin.index, begin.term, incoming.membership, host.clock.monotonic(), lambda: _resolve(finished)
        )
        host.schedule()
        await finished
        return begin.index

    def drop(self, group: int) -> None:
        """Abort the Raft snapshot that the group is receiving, if any, unless it is already being installed."""
        # Forget the last installed snapshot: the replica may be about to be removed, and a new one would not have it.
        self._installed.pop(group, None)
        incoming = self._incoming.get(group)
        if incoming is not None and incoming.committing:
            # The commit continues, but must not add the entry to `_installed` again when it ends.
            incoming.removed = True
        elif incoming is not None:
            del self._incoming[group]
            incoming.sink.abort()
            self._host.metrics.snapshots.labels("received", "failed").inc()

    def expire(self, now: float) -> None:
        """Abort the incoming Raft snapshots whose sender has been inactive for twice the snapshot timeout."""
        # The sender retries a request for one `snapshot_timeout`, so it may still return until then.
        limit = 2 * self._host.config.snapshot_timeout
        for group, incoming in list(self._incoming.items()):
            if now - incoming.touched > limit and not incoming.lock.locked():
                self.drop(group)


def _resolve(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)
