"""The multi-Raft host: runs the engine on an event loop, over the data-plane protocol and the write-ahead log.

In each iteration of the event loop, the host takes the proposals and frames that have arrived, flushes the engine once,
sends one frame to each peer, and submits one write-ahead log (WAL) batch. The next batch accumulates while one is being
synced. Frames are sent before the local write, so that all members write in parallel (dissertation §10.2.1).

Nothing polls. The only timer is set for the next election, heartbeat, keepalive or maintenance run.

To *flush* is to let the engine process all pending input (see `multiraft.engine`); it does not mean a disk sync. The
*backlog* is the set of groups that had more committed entries than one flush may apply. The WAL is *stalled* while it
is full. `consensus.api.ConsensusHost` documents the public methods.

A *keepalive* is a frame without messages, which shows a peer that this process is alive (see `peers`). Every frame also
carries the sender's *incarnation*, a number that rises with each restart, and its *notice*, a 16-bit status word in
which a chunkserver reports its free space. `notice` supplies this server's word. `notices` has those of the live peers,
and `last_notices` those of the peers that have gone silent.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

from curve_storage.aio.tasks import TaskSet
from curve_storage.clock import Clock
from curve_storage.consensus.api import (
    AddressResolver,
    Buffer,
    CompletionCallback,
    GroupStatus,
    Membership,
    Role,
    StateMachine,
)
from curve_storage.consensus.config import ConsensusConfig
from curve_storage.consensus.host.checkpointer import Checkpointer
from curve_storage.consensus.host.codec import BatchHeader, decode, decode_header, encode
from curve_storage.consensus.host.context import PendingRequest, future_callback
from curve_storage.consensus.host.disk_watchdog import DiskWatchdog
from curve_storage.consensus.host.incarnation import next_incarnation
from curve_storage.consensus.host.metrics import HostMetrics
from curve_storage.consensus.host.payload_loader import PayloadLoader
from curve_storage.consensus.host.peers import NOTICE_RETENTION_SECONDS, Peers
from curve_storage.consensus.host.segment_preallocator import SegmentPreallocator
from curve_storage.consensus.host.snapshot_receiver import SnapshotReceiver
from curve_storage.consensus.host.snapshot_sender import SnapshotSender
from curve_storage.consensus.host.ticker import Ticker
from curve_storage.consensus.multiraft.engine import MultiRaftEngine
from curve_storage.consensus.multiraft.group import Group
from curve_storage.consensus.raft.messages import Message
from curve_storage.consensus.wal.appender import WalBatch
from curve_storage.consensus.wal.disk import RealDisk
from curve_storage.consensus.wal.shared_log import SharedLog
from curve_storage.consensus.wal.writer import AdaptiveLogWriter, BatchCallback, LogWriter
from curve_storage.errors import (
    Corruption,
    CurveError,
    Internal,
    InvalidArgument,
    NotLeader,
    Overloaded,
    ResourceExhausted,
    Unavailable,
)
from curve_storage.telemetry import logs
from curve_storage.wire.channel import Channel, ChannelPool
from curve_storage.wire.messages import MessageType
from curve_storage.wire.server import Request, Server

log: Final = logs.get("consensus.host")
_RAFT_BATCH: Final = int(MessageType.RAFT_BATCH)
_EXIT_DISK_FAILED: Final = 70
_MAINTENANCE_INTERVAL_SECONDS: Final = 1.0
"""Seconds between maintenance runs, which start checkpoints, prepare WAL segments and publish metrics."""
_BUSY_MAINTENANCE_INTERVAL_SECONDS: Final = 0.25
"""Seconds between maintenance runs while the WAL is being written."""


def exit_process(error: CurveError) -> None:
    """Exit immediately, without cleanup: a failed disk or state machine must not be used any further."""
    log.error("exiting after a fatal error", error=str(error), code=error.code)
    os._exit(_EXIT_DISK_FAILED)


class RaftHost:
    """Runs all Raft groups of a server process. It implements `consensus.api.ConsensusHost`.

    It registers its handlers with the data-plane server. Raft snapshots are accepted only after `start`.

    Args:
        directory: The directory reserved for the WAL.
        on_fatal: Called after a sync or a state machine has failed. By default, the process exits.
        log_sync: Creates the writer of WAL batches.
    """

    def __init__(
        self,
        member_id: int,
        directory: Path,
        server: Server,
        pool: ChannelPool,
        addresses: AddressResolver,
        *,
        clock: Clock,
        rng: random.Random,
        config: ConsensusConfig | None = None,
        on_fatal: Callable[[CurveError], None] = exit_process,
        log_sync: Callable[[BatchCallback], LogWriter] = AdaptiveLogWriter,
    ) -> None:
        self.member_id = member_id
        self.clock = clock
        self._monotonic = clock.monotonic
        self.config = config or ConsensusConfig()
        self.metrics = HostMetrics()
        self.fatal_error: CurveError | None = None
        self.notice: Callable[[], int] = lambda: 0
        self.notices: dict[int, int] = {}
        self.last_notices: dict[int, int] = {}
        self.engine: MultiRaftEngine
        self._directory = directory
        self._pool = pool
        self._addresses = addresses
        self._rng = rng
        self._on_fatal = on_fatal
        self._running = False
        # Whether the engine has new input, and whether `_run_queued_flush` is scheduled on the event loop.
        self._flush_due = False
        self._flush_queued = False
        # Whether a WAL batch is being written. There is at most one at a time.
        self.syncing = False
        self._loop: asyncio.AbstractEventLoop
        self._peers: Peers
        self._peers_changed = True
        self._incarnation = 0
        self._ticker = Ticker(clock, self.config.tick, self._due, self._on_tick)
        self._sync = log_sync(self._batch_done)
        self._maintenance = ThreadPoolExecutor(1, thread_name_prefix="log-maintenance")
        self._tasks = TaskSet(_log_failure)
        self._inflight_requests = 0
        self._inflight_bytes = 0
        self._last_maintenance_at = 0.0
        self._segments = SegmentPreallocator(self)
        self.disk_watchdog = DiskWatchdog(self._monotonic, lambda: self.engine.log.stalled)
        self._checkpointer = Checkpointer(self, self._segments)
        self._loader = PayloadLoader(self)
        self._sender = SnapshotSender(self)
        self._receiver = SnapshotReceiver(self)
        self._server = server
        server.after_frames = self._flush_if_due
        server.handle(_RAFT_BATCH, self._on_batch, scope="cluster")

    # --- lifecycle -------------------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Open the WAL and start the timer. Damaged groups are logged and reported in their status.

        Raises DiskFailed or Corruption if the WAL cannot be opened.
        """
        self._loop = asyncio.get_running_loop()

        def open_log() -> SharedLog:
            disk = RealDisk(self._directory)
            self._incarnation = next_incarnation(self._directory / "incarnation", self.clock.wall)
            opened = SharedLog(disk, self.config.log)
            opened.open()
            opened.pool.keep_reserve()
            return opened

        shared = await self.in_background(open_log)
        for description in shared.damage:
            log.error("found a damaged record in the write-ahead log", what=description)
        for group_id, group in shared.groups.items():
            if group.corrupt:
                log.error(
                    "replica is damaged and will not take part in its Raft group",
                    group=group_id,
                    reason=group.corrupt,
                    hint="Rebuild the replica from its peers: remove it from this server, then add the server to "
                    "the group again",
                )
        self.engine = MultiRaftEngine(self.member_id, shared, self.config.raft, self._rng, self)
        self._peers = Peers(self.config.raft, self.engine, self.notices, self.last_notices)
        self._sync.start()
        self._running = True
        self._receiver.register(self._server)
        self._ticker.start()

    async def stop(self) -> None:
        """Resign all leaderships, fail pending requests with Unavailable, finish writing the WAL and close it."""
        if not self._running:
            self._maintenance.shutdown(wait=True)
            return
        now = self._monotonic()
        for group in self.engine.groups.values():
            if group.raft is not None and group.raft.role is Role.LEADER:
                group.raft.resign(now)
                self.engine.mark_dirty(group)
        # Send the resignations now, because nothing is flushed once `_running` is false.
        self._flush()
        self._running = False
        self._ticker.stop()
        self._tasks.cancel()
        if self._tasks:
            await asyncio.wait(list(self._tasks))
        self.engine.close(self._unavailable_error())
        self._sync.write_pending()
        await self.in_background(self._sync.stop)
        # The end mark lets recovery tell damage from a torn write. The WAL is valid without it, so ignore a failure.
        with contextlib.suppress(CurveError):
            await self.in_background(self.engine.log.mark_end)
        self._maintenance.shutdown(wait=True)
        self.engine.log.close()

    def fatal(self, error: CurveError) -> None:
        """Stop all Raft groups after an unrecoverable error. Nothing is written, acknowledged or served afterwards."""
        if self.fatal_error is not None:
            return
        self.fatal_error = error
        self._running = False
        log.error("stopping all Raft groups after a fatal error", error=str(error))
        self.engine.close(error)
        self._on_fatal(error)

    def spawn(self, work: Any, name: str) -> asyncio.Task[None]:
        return self._tasks.spawn(work, name=name)

    async def in_background(self, action: Callable[[], Any]) -> Any:
        return await self.disk_watchdog.track_maintenance(
            asyncio.get_running_loop().run_in_executor(self._maintenance, action)
        )

    # --- flushing ----------------------------------------------------------------------------------------------------

    # A flush lets the engine process its pending work. It applies a bounded number of committed entries, and leaves the
    # rest as a *backlog*. `schedule` asks for a flush by setting `_flush_due`. The flush then runs in one of two ways:
    #
    #     `_flush_if_due`      At once, such as after the last of the received frames. It skips the backlog.
    #     `_run_queued_flush`  In the next iteration of the event loop (`_flush_queued`). It continues the backlog.
    #
    # An iteration can have many flushes of the first kind, but only one of the second. A long backlog therefore cannot
    # block the event loop.

    def schedule(self) -> None:
        if not self._flush_due:
            self._flush_due = True
            # While the server is dispatching frames, it triggers the flush itself after the last one.
            if not self._server.receiving:
                self._queue_flush()

    def _queue_flush(self) -> None:
        """Flush in the next iteration of the event loop."""
        if not self._flush_queued:
            self._flush_queued = True
            self._loop.call_soon(self._run_queued_flush)

    def _run_queued_flush(self) -> None:
        self._flush_queued = False
        if self._flush_due or self.engine.backlog:
            self._flush(with_backlog=True)

    def _flush_if_due(self) -> None:
        if self._flush_due:
            self._flush()

    def _flush(self, with_backlog: bool = False) -> None:
        self._flush_due = False
        if not self._running:
            return
        engine = self.engine
        now = self._monotonic()
        try:
            # `flush` returns False if a backlog remains. It dispatches before it applies entries, so the second
            # dispatch sends what it has produced since.
            if not engine.flush(now, self._dispatch, with_backlog):
                self._queue_flush()
            self._dispatch()
            # A full WAL needs maintenance at the next tick, whatever the deadlines of the groups are.
            due = now if engine.log.stalled else engine.due
            if self._ticker.is_late_for(due, now):
                self._ticker.reschedule(now)
        except CurveError as error:
            self.fatal(error)
            return
        except Exception as error:
            log.exception("the consensus engine failed")
            self.fatal(Internal(f"{type(error).__name__}: {error}", where=f"member {self.member_id}"))

    def _dispatch(self) -> None:
        """Send the outgoing messages, then submit a WAL batch. In this order, all members write in parallel."""
        engine = self.engine
        if engine.outgoing:
            now = self._monotonic()
            outgoing = engine.outgoing
            engine.outgoing = {}
            for member_id, messages in outgoing.items():
                self._post(member_id, messages, now)
        if not self.syncing:
            self._submit()

    def _submit(self) -> None:
        """Start writing the records that have accumulated, if any. No other batch may be in progress."""
        engine = self.engine
        if engine.log.stalled:
            engine.log.resume()
        batch = engine.take_batch()
        if batch is not None:
            self.syncing = True
            self.disk_watchdog.on_batch_start()
            self._sync.submit(batch)

    def _batch_done(self, batch: WalBatch, error: CurveError | None, seconds: float) -> None:
        """Handle the end of a WAL write, which lets the groups acknowledge, commit and apply its entries."""
        self.syncing = False
        self.disk_watchdog.on_batch_end()
        if self.fatal_error is not None:
            return
        if error is not None:
            self.fatal(error)
            return
        self.metrics.syncs.observe(seconds)
        self.metrics.counted_log_bytes += batch.size
        self.metrics.counted_external_bytes += batch.payload_size
        self.engine.batch_done(batch)
        self._flush()
        if self._running and self.engine.log.pool.needs_more_files():
            self._segments.prepare()

    # --- network -----------------------------------------------------------------------------------------------------

    def channel(self, member_id: int) -> Channel | None:
        address = self._addresses.address(member_id)
        return self._pool.channel(address) if address else None

    def _post(self, member_id: int, messages: list[Message], now: float) -> None:
        """Send messages to a peer on a best-effort basis. An empty list sends a keepalive frame."""
        peer = self._peers.known.get(member_id)
        channel = self.channel(member_id)
        if channel is None:
            return
        # Stop sending this server's status word if its disk has hung for a long time, so that a stale report of low
        # space cannot keep blocking writes on the peers.
        hung = self.disk_watchdog.longest_wait_seconds(now) > NOTICE_RETENTION_SECONDS
        head = BatchHeader(self.member_id, member_id, self._incarnation, 0 if hung else self.notice())
        for meta, payload in encode(head, messages, self.config.max_frame_bytes):
            if channel.post(_RAFT_BATCH, meta, payload):
                self.metrics.counted_sent += 1
                if peer is not None:
                    peer.sent = now
            else:
                self.metrics.counted_unsent += 1

    def _on_batch(self, request: Request) -> None:
        """Pass the messages of a peer's RAFT_BATCH frame to the engine."""
        if not self._running:
            return
        head = decode_header(request.meta)
        if head.destination != self.member_id:
            log.warning(
                "dropping a Raft frame addressed to another member; the sender has a stale address",
                sender=head.source,
                destination=head.destination,
            )
            return
        now = self._monotonic()
        if not self._peers.received(head.source, head.incarnation, now, head.notice):
            return
        try:
            messages = decode(request.meta, request.payload)
        except Corruption as error:
            log.warning("dropping a corrupt Raft frame", error=str(error))
            return
        peer = self._peers.known[head.source]
        if not messages and not peer.lost_ticks and self._peers.is_keepalive_due(peer, now):
            # A frame without messages is a keepalive. Ours is due too, and ticks send keepalives, so tick now to save
            # this process a separate wakeup.
            # Do not do so while our connection to the peer is down. Each tick then raises `lost_ticks`, and at two, the
            # groups that the peer leads start elections. An extra tick would hasten that, although the peer is alive.
            self._ticker.tick_now()
        for message in messages:
            self.engine.step(message, now)
        self.schedule()

    # --- time --------------------------------------------------------------------------------------------------------

    def _on_tick(self, now: float) -> None:
        """Check the liveness of peers, run the Raft timers, send keepalives, and run maintenance if it is due."""
        engine = self.engine
        peers = self._peers
        if self._peers_changed:
            self._peers_changed = False
            members: set[int] = set()
            for group in engine.groups.values():
                members |= group.membership.members
            peers.retain(members, now)
        for peer in peers.known.values():
            channel = self.channel(peer.member_id)
            if channel is not None:
                peers.update_connection(peer, channel.connected, now)
        peers.tick(now)
        engine.tick(now)
        self._flush()
        if not self._running:
            return
        # Decide on keepalives after the flush, because any frame that it sent also counts as one.
        for peer in list(peers.known.values()):
            if peers.is_keepalive_due(peer, now):
                self._post(peer.member_id, [], now)
        if now >= self._next_maintenance_at():
            self._last_maintenance_at = now
            self._run_maintenance(now)

    def _next_maintenance_at(self, idle: float = _MAINTENANCE_INTERVAL_SECONDS) -> float:
        """Return when maintenance is due: after one tick if the WAL is full, and after `idle` seconds at most."""
        if self.engine.log.stalled:
            return self._last_maintenance_at + self.config.tick
        # Each maintenance run resets this counter, so it shows whether the WAL has been written since.
        if self.metrics.counted_log_bytes:
            return self._last_maintenance_at + _BUSY_MAINTENANCE_INTERVAL_SECONDS
        return self._last_maintenance_at + idle

    def _due(self, now: float) -> float:
        # When idle, let maintenance be up to twice as late: it then runs during a wakeup for keepalives and needs no
        # wakeup of its own.
        return min(self.engine.due, self._peers.due(now), self._next_maintenance_at(2 * _MAINTENANCE_INTERVAL_SECONDS))

    def _run_maintenance(self, now: float) -> None:
        """Free and prepare WAL space, start due checkpoints, clean up after Raft snapshots, and publish metrics."""
        engine = self.engine
        # Recycle the WAL segments that no group needs any more, and start the checkpoints that will free further ones.
        # The order does not matter, because `tick` counts only the segments that are still needed.
        self._checkpointer.release()
        self._checkpointer.tick(now)
        # An empty batch proves to recovery that the last real one was synced, so damage to it is not taken for a tear.
        if not self.syncing and engine.log.mark_end_if_idle():
            self._submit()
        self._receiver.expire(now)
        # The WAL keeps the entries that follow a sent snapshot, so that its receiver can catch up. Stop keeping them
        # for receivers that have done so, have left, or take too long.
        self._sender.unpin(now)
        if engine.log.pool.needs_more_files() or (engine.log.stalled and not engine.log.pool.free):
            self._segments.prepare()
        self.metrics.inflight.set(self._inflight_bytes)
        self.metrics.publish(engine)

    # --- EngineListener ----------------------------------------------------------------------------------------------

    def done(self, token: PendingRequest, result: Any, error: CurveError | None = None) -> None:
        # Only proposals count against the limits. The size of a read is 0.
        if token.size:
            self._inflight_requests -= 1
            self._inflight_bytes -= token.size
        # This also subtracts the size from the group's `waiting_bytes`.
        token.complete(result, error)

    def failed(self, token: PendingRequest, error: CurveError) -> None:
        self.done(token, None, error)

    def snapshot_needed(self, group: Group, member_id: int) -> None:
        self._sender.start(group, member_id)

    def members_changed(self, group: Group) -> None:
        self._peers_changed = True

    def hold_for_payloads(self, group: Group, messages: list[Message]) -> list[Message]:
        return self._loader.hold_back(group, messages)

    # --- ConsensusHost -----------------------------------------------------------------------------------------------

    def known_groups(self) -> list[int]:
        return sorted(self.engine.log.groups)

    def add_group(self, group: int, machine: StateMachine, membership: Membership | None = None) -> None:
        replica = self.engine.add_group(group, machine, membership, self._monotonic())
        if replica.raft is None:
            log.error(
                "replica is damaged and will not take part in its Raft group", group=group, reason=replica.log.corrupt
            )
        self._peers_changed = True
        machine.on_membership(replica.membership)
        self.schedule()

    async def remove_group(self, group: int) -> None:
        replica = self.engine.groups.get(group)
        if replica is not None and replica.raft is not None and replica.raft.role is Role.LEADER:
            replica.raft.resign(self._monotonic())
            self.engine.mark_dirty(replica)
            self._flush()
        self._receiver.drop(group)
        self._sender.drop(group)
        removed: asyncio.Future[None] = self._loop.create_future()
        self.engine.remove_group(group, lambda: None if removed.done() else removed.set_result(None))
        self._peers_changed = True
        self.schedule()
        await removed

    def propose(self, group: int, header: bytes, payload: Buffer = b"") -> asyncio.Future[Any]:
        future: asyncio.Future[Any] = self._loop.create_future()
        try:
            self.submit(group, header, payload, future_callback(future))
        except CurveError as error:
            future.set_exception(error)
        return future

    def submit(self, group: int, header: bytes, payload: Buffer, on_complete: CompletionCallback) -> None:
        engine = self.engine
        # The added byte ensures that no proposal has the size 0, by which `done` recognizes a read.
        size = len(header) + len(payload) + 1
        if not self._running:
            raise self._unavailable_error()
        replica = engine.group(group)
        if not header:
            raise InvalidArgument(
                "cannot propose a command with an empty header, which is reserved for internal Raft entries"
            )
        if (
            self._inflight_requests >= self.config.max_queued_requests
            or self._inflight_bytes + size > self.config.max_queued_bytes
            # A full WAL still accepts one proposal per group, because the cause may be a hung disk. A leader notices a
            # hung disk, and hands over, only if it has an entry that does not become durable. `waiting_bytes` is the
            # size of the group's unfinished proposals.
            or (engine.log.stalled and replica.waiting_bytes > 0)
            # A group without a quorum keeps its uncommitted entries, and thereby old WAL segments. They must stay small
            # enough to be relocated, that is, rewritten at the end of the WAL, or the WAL could fill up.
            or replica.waiting_bytes > engine.log.max_entry
        ):
            raise self._overloaded_error()
        if size > engine.log.max_entry:
            raise ResourceExhausted(
                f"a command of {size} bytes is too large for the write-ahead log", where=f"group {group}"
            )
        engine.propose(replica, header, payload, PendingRequest(on_complete, size, replica))
        self._inflight_requests += 1
        self._inflight_bytes += size
        replica.waiting_bytes += size
        self.metrics.counted_proposals += 1
        self.schedule()

    def _unavailable_error(self) -> CurveError:
        error = self.fatal_error
        what = f"this server has failed: {error.what}" if error else "this server is shutting down"
        return Unavailable(what, where=f"member {self.member_id}", todo="Send the request to another replica")

    def _overloaded_error(self) -> CurveError:
        self.metrics.overloaded.inc()
        what = f"too many pending Raft proposals: {self._inflight_requests} commands with {self._inflight_bytes} bytes"
        if self.engine.log.stalled:
            _, blockers = self.engine.log.needed_segments()
            what = "the write-ahead log is full" + (f": group {blockers[0]} is being checkpointed" if blockers else "")
        return Overloaded(what, where=f"member {self.member_id}", todo="Retry in a moment")

    def lease_valid(self, group: int) -> bool:
        replica = self.engine.groups.get(group)
        return replica is not None and replica.raft is not None and replica.raft.lease_valid(self._monotonic())

    def read_barrier(self, group: int) -> asyncio.Future[None]:
        future: asyncio.Future[None] = self._loop.create_future()
        try:
            if not self._running:
                raise self._unavailable_error()
            self.engine.read(
                group, PendingRequest(future_callback(future), 0, self.engine.group(group)), self._monotonic()
            )
        except CurveError as error:
            future.set_exception(error)
            return future
        self.schedule()
        return future

    def status(self, group: int) -> GroupStatus:
        return self.engine.status(self.engine.group(group))

    def statuses(self) -> list[GroupStatus]:
        return [self.engine.status(group) for group in self.engine.groups.values()]

    def take_changed_statuses(self) -> list[GroupStatus]:
        engine = self.engine
        touched = engine.touched
        engine.touched = set()
        return [engine.status(group) for group_id in touched if (group := engine.groups.get(group_id)) is not None]

    def change_members(self, group: int, voters: tuple[int, ...]) -> None:
        self.engine.raft_of(group).change_members(voters, self._monotonic())
        self.engine.mark_dirty(self.engine.group(group))
        self.schedule()

    def transfer_leader(self, group: int, to: int) -> None:
        raft = self.engine.raft_of(group)
        if raft.role is not Role.LEADER:
            raise NotLeader("only the leader can transfer leadership", leader=str(raft.leader or ""))
        raft.transfer(to, self._monotonic())
        self.engine.mark_dirty(self.engine.group(group))
        self.schedule()

    def set_apply_paused(self, group: int, paused: bool) -> None:
        """Pause or resume applying a group's committed entries, while its log keeps being replicated.

        Keep a pause short: the group's WAL segments cannot be reclaimed, and a leader's clients wait. A group that has
        been removed is ignored.
        """
        self.engine.set_apply_paused(group, paused)
        self.schedule()


def _log_failure(task: asyncio.Task[Any]) -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        log.error(
            "a background task of the Raft host failed", task=task.get_name(), error=f"{type(error).__name__}: {error}"
        )
