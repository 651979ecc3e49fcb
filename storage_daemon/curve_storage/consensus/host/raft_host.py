"""The multi-Raft host: runs the engine on an event loop, over the data-plane protocol and the write-ahead log (WAL).

The *engine* holds all Raft groups of the process, and performs no I/O. The host repeats one cycle for it:

1. Input arrives: a proposal (`submit`), a frame from a peer (`_on_frame`), a tick of the timer (`_on_tick`), or the end
   of a WAL write (`_batch_done`).
2. The host *flushes* the engine, which makes it process all pending input. This is not a disk sync.
3. It sends the resulting messages, and starts writing the resulting WAL records as one *batch*. The next batch
   accumulates while one is being synced.

Nothing polls. One timer is set for the next election, heartbeat, keepalive or maintenance run, and `append_batcher` has
its own. The WAL is *stalled* while it is full. `consensus.api.ConsensusHost` documents the public methods.

Every frame carries the sender's *notice*, a 16-bit status word in which a chunkserver reports its free space. `notice`
supplies this server's. `notices` has those of the live peers, and `last_notices` those of peers that have gone silent.
"""

import asyncio
import contextlib
import os
import random
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from functools import partial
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
from curve_storage.consensus.entry import CONFIG, NOOP
from curve_storage.consensus.host.checkpointer import Checkpointer
from curve_storage.consensus.host.context import PendingRequest, future_callback
from curve_storage.consensus.host.disk_watchdog import DiskWatchdog
from curve_storage.consensus.host.flush_scheduler import FlushScheduler
from curve_storage.consensus.host.incarnation import next_incarnation
from curve_storage.consensus.host.metrics import HostMetrics
from curve_storage.consensus.host.payload_loader import PayloadLoader
from curve_storage.consensus.host.peers import NOTICE_RETENTION_SECONDS, Peers
from curve_storage.consensus.host.proposal_limits import ProposalLimits
from curve_storage.consensus.host.segment_preallocator import SegmentPreallocator
from curve_storage.consensus.host.snapshot_receiver import SnapshotReceiver
from curve_storage.consensus.host.snapshot_sender import SnapshotSender
from curve_storage.consensus.host.ticker import Ticker
from curve_storage.consensus.host.transport import RAFT_BATCH, RaftTransport
from curve_storage.consensus.multiraft.engine import MultiRaftEngine
from curve_storage.consensus.multiraft.group import Group
from curve_storage.consensus.raft.messages import Message
from curve_storage.consensus.wal.appender import WalBatch
from curve_storage.consensus.wal.disk import RealDisk
from curve_storage.consensus.wal.shared_log import SharedLog
from curve_storage.consensus.wal.writer import AdaptiveLogWriter, BatchCallback, LogWriter
from curve_storage.errors import (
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
from curve_storage.wire.server import Request, Server

log: Final = logs.get("consensus.host")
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
        self.on_lost_peer: Callable[[int], None] = lambda _member_id: None
        """Called with the ID of a member that was declared lost, whenever it sends a frame. Set it before `start`."""
        self._lost: frozenset[int] = frozenset()
        self.engine: MultiRaftEngine
        self._directory = directory
        self._pool = pool
        self._addresses = addresses
        self._rng = rng
        self._on_fatal = on_fatal
        self._running = False
        self._flushes = FlushScheduler(server, self._flush, lambda: bool(self.engine.backlog))
        # Whether a WAL batch is being written. There is at most one at a time.
        self.syncing = False
        self._loop: asyncio.AbstractEventLoop
        self._transport: RaftTransport
        # Rises with every start, so that peers can tell that the previous process and its leases are gone.
        self._incarnation = 0
        self._ticker = Ticker(clock, self.config.tick, self._due, self._on_tick)
        self._sync = log_sync(self._batch_done)
        self._maintenance = ThreadPoolExecutor(1, thread_name_prefix="log-maintenance")
        self._tasks = TaskSet(_log_failure)
        self._proposals = ProposalLimits(self.config)
        self._last_maintenance_at = 0.0
        self._segments = SegmentPreallocator(self)
        self.disk_watchdog = DiskWatchdog(self._monotonic, lambda: self.engine.log.stalled)
        self._checkpointer = Checkpointer(self, self._segments)
        self._loader = PayloadLoader(self)
        self._sender = SnapshotSender(self)
        self._receiver = SnapshotReceiver(self)
        self._server = server
        server.handle(RAFT_BATCH, self._on_frame, scope="cluster")

    # --- lifecycle -------------------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Open the WAL and start the timer. Damaged groups are logged and reported in their status.

        Raises DiskFailed or Corruption if the WAL cannot be opened.
        """
        self._loop = asyncio.get_running_loop()
        self._flushes.start()

        def open_log() -> SharedLog:
            disk = RealDisk(self._directory)
            self._incarnation = next_incarnation(self._directory / "incarnation", self.clock.wall)
            opened = SharedLog(disk, self.config.log)
            opened.open()
            opened.pool.keep_reserve()
            return opened

        shared = await self.in_background(open_log)
        _log_damage(shared)
        self.engine = MultiRaftEngine(self.member_id, shared, self.config.raft, self._rng, self)
        self.engine.gather_results = self._server.gather_replies
        self.engine.send_results = self._server.flush_replies
        self._transport = RaftTransport(
            self.engine,
            Peers(self.config.raft, self.engine, self.notices, self.last_notices),
            pool=self._pool,
            addresses=self._addresses,
            ticker=self._ticker,
            metrics=self.metrics,
            incarnation=self._incarnation,
            notice=self._notice_to_send,
            max_frame_bytes=self.config.max_frame_bytes,
            monotonic=self._monotonic,
        )
        self._transport.lost = self._lost
        self._transport.on_lost_peer = self.on_lost_peer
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
        self._flushes.flush_now()
        self._running = False
        self._transport.close()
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

    def schedule(self) -> None:
        """Have the engine flushed soon, because it has new input."""
        self._flushes.request()

    def _flush(self, with_backlog: bool) -> None:
        """Flush the engine. Its *backlog* is the committed entries that earlier flushes have left unapplied."""
        if not self._running:
            return
        engine = self.engine
        now = self._monotonic()
        try:
            is_backlog_empty = engine.flush(now, self._dispatch, with_backlog)
            # The engine dispatches before it applies entries. Send what it has produced since.
            self._dispatch()
            # Queue this last, so that a WAL batch that is written on the event loop runs before the backlog.
            if not is_backlog_empty:
                self._flushes.queue()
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
        """Send the outgoing messages, then start a WAL batch. In this order, all members write in parallel."""
        if self.engine.outgoing:
            self._transport.send_outgoing(self._monotonic())
        if not self.syncing:
            self._start_batch()

    def _start_batch(self) -> None:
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
        self._flushes.flush_now()
        if self._running and self.engine.log.pool.needs_more_files():
            self._segments.prepare()

    # --- network -----------------------------------------------------------------------------------------------------

    def channel(self, member_id: int) -> Channel | None:
        return self._transport.channel(member_id)

    def _on_frame(self, request: Request) -> None:
        if self._running and self._transport.receive(request, self._monotonic()):
            self.schedule()

    def _notice_to_send(self, now: float) -> int:
        # Send none if the disk has hung for long, so that a stale report of low space cannot block the peers' writes.
        is_disk_hung = self.disk_watchdog.longest_wait_seconds(now) > NOTICE_RETENTION_SECONDS
        return 0 if is_disk_hung else self.notice()

    # --- time --------------------------------------------------------------------------------------------------------

    def _on_tick(self, now: float) -> None:
        """Check the liveness of peers, run the Raft timers, send keepalives, and run maintenance if it is due."""
        self._transport.check_peers(now)
        self.engine.tick(now)
        self._flushes.flush_now()
        if not self._running:
            return
        # Decide on keepalives after the flush, because any frame that it sent also counts as one.
        self._transport.send_keepalives(now)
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
        """Return when the next tick is needed."""
        # When idle, let maintenance be up to twice as late: it then runs during a wakeup for keepalives and needs no
        # wakeup of its own.
        maintenance_at = self._next_maintenance_at(idle=2 * _MAINTENANCE_INTERVAL_SECONDS)
        return min(self.engine.due, self._transport.peers.due(now), maintenance_at)

    def _run_maintenance(self, now: float) -> None:
        """Free and prepare WAL space, start due checkpoints, clean up after Raft snapshots, and publish metrics."""
        engine = self.engine
        # Recycle the WAL segments that no group needs any more, and start the checkpoints that will free further ones.
        self._checkpointer.release()
        self._checkpointer.tick(now)
        # The end mark, an empty batch, proves to recovery that the batch before it was synced.
        if not self.syncing and engine.log.mark_end_if_idle():
            self._start_batch()
        self._receiver.expire(now)
        # The WAL keeps the entries that follow a sent snapshot, so that its receiver can catch up. Stop keeping them
        # for receivers that have done so, have left, or take too long.
        self._sender.unpin(now)
        if engine.log.pool.needs_more_files() or (engine.log.stalled and not engine.log.pool.free):
            self._segments.prepare()
        self.metrics.inflight.set(self._proposals.pending_bytes)
        self.metrics.publish(engine)

    # --- calls from the engine (EngineListener) ----------------------------------------------------------------------

    def done(self, token: PendingRequest, result: Any, error: CurveError | None = None) -> None:
        # A read has the size 0, and does not count against the limits.
        if token.size:
            self._proposals.remove(token.group, token.size)
        token.on_complete(result, error)

    def failed(self, token: PendingRequest, error: CurveError) -> None:
        self.done(token, None, error)

    def snapshot_needed(self, group: Group, member_id: int) -> None:
        self._sender.start(group, member_id)

    def members_changed(self, group: Group) -> None:
        self._transport.have_members_changed = True

    def prefetch(self, group: Group, work: Coroutine[Any, Any, None]) -> None:
        """Run `work`, for which the group's next entries wait before they are applied."""
        self.spawn(work, "prefetch").add_done_callback(partial(self._on_prefetched, group))

    def _on_prefetched(self, group: Group, task: asyncio.Task[None]) -> None:
        # After an error too, because applying the entries meets that error again and handles it.
        if self._running:
            self.engine.finish_prefetch(group)
            self.schedule()

    def hold_until_loaded(self, group: Group, messages: list[Message]) -> list[Message]:
        """Queue the messages that wait for entries to be read from the disk, and return those to send now."""
        return self._loader.hold_back(group, messages)

    # --- ConsensusHost -----------------------------------------------------------------------------------------------

    def known_groups(self) -> list[int]:
        return sorted(self.engine.log.groups)

    def may_have_lost_groups(self) -> bool:
        return self.engine.log.may_have_lost_groups

    def add_group(self, group: int, machine: StateMachine, membership: Membership | None = None) -> None:
        replica = self.engine.add_group(group, machine, membership, self._monotonic())
        if replica.raft is None:
            log.error(
                "replica is damaged and will not take part in its Raft group", group=group, reason=replica.log.corrupt
            )
        self._transport.have_members_changed = True
        machine.on_membership(replica.membership)
        self.schedule()

    async def remove_group(self, group: int) -> None:
        replica = self.engine.groups.get(group)
        if replica is not None and replica.raft is not None and replica.raft.role is Role.LEADER:
            replica.raft.resign(self._monotonic())
            self.engine.mark_dirty(replica)
            self._flushes.flush_now()
        self._receiver.drop(group)
        self._sender.drop(group)
        removed: asyncio.Future[None] = self._loop.create_future()
        self.engine.remove_group(group, lambda: None if removed.done() else removed.set_result(None))
        self._transport.have_members_changed = True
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
        if not self._proposals.has_room(replica, size, engine.log):
            self.metrics.overloaded.inc()
            raise Overloaded(
                self._proposals.describe_overload(engine.log),
                where=f"member {self.member_id}",
                todo="Retry in a moment",
            )
        if size > engine.log.max_entry:
            raise ResourceExhausted(
                f"a command of {size} bytes is too large for the write-ahead log", where=f"group {group}"
            )
        engine.propose(replica, header, payload, PendingRequest(on_complete, size, replica))
        self._proposals.add(replica, size)
        self.metrics.counted_proposals += 1
        self.schedule()

    def _unavailable_error(self) -> CurveError:
        error = self.fatal_error
        what = f"this server has failed: {error.what}" if error else "this server is shutting down"
        return Unavailable(what, where=f"member {self.member_id}", todo="Send the request to another replica")

    def lease_valid(self, group: int) -> bool:
        replica = self.engine.groups.get(group)
        return replica is not None and replica.raft is not None and replica.raft.lease_valid(self._monotonic())

    def has_unapplied_commits(self, group: int) -> bool:
        replica = self.engine.groups.get(group)
        return replica is not None and replica.raft is not None and replica.raft.log.applied < replica.raft.log.commit

    def unapplied_commands(self, group: int, limit: int) -> list[bytes] | None:
        return self._commands_until(group, self.engine.raft_of(group).log.commit, limit)

    def pending_commands(self, group: int, limit: int) -> list[bytes] | None:
        last = self.engine.raft_of(group).log.last
        queue = self.engine.group(group).queue
        logged = self._commands_until(group, last, limit - len(queue))
        return None if logged is None else logged + [proposal.header for proposal in queue]

    def _commands_until(self, group: int, last: int, limit: int) -> list[bytes] | None:
        log = self.engine.raft_of(group).log
        if last - log.applied > limit or log.applied + 1 < log.offset:
            return None
        entries = log.entries[log.applied + 1 - log.offset : last + 1 - log.offset]
        return [entry.header for entry in entries if entry.kind != NOOP and entry.kind != CONFIG]

    def is_intact(self, group: int) -> bool:
        if not self._running:
            return False
        replica = self.engine.groups.get(group)
        return replica is not None and replica.raft is not None and not replica.installing

    def announce_commit(self, group: int, member_id: int) -> None:
        replica = self.engine.groups.get(group)
        if replica is not None and replica.raft is not None and replica.raft.role is Role.LEADER:
            replica.raft.leadership.replication.announce_commit(member_id)
            self.engine.mark_dirty(replica)
            self.schedule()

    def seconds_since_other_leader(self, group: int) -> float:
        replica = self.engine.groups.get(group)
        if replica is None or not replica.leading_term:
            return 0.0
        # The first term had no earlier leader. In any other, one may have led until this member was elected.
        return float("inf") if replica.leading_term == 1 else self._monotonic() - replica.leading_since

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

    def ignore_members(self, lost: frozenset[int]) -> None:
        self._lost = lost
        if not self._running:
            return
        self._transport.lost = lost
        # A leader that hibernates would never notice that its quorum is gone.
        for group in self.engine.groups.values():
            if group.raft is not None and not lost.isdisjoint(group.membership.members):
                group.raft.wake(self._monotonic())
                self.engine.mark_dirty(group)
        self.schedule()

    def list_live_peers(self) -> list[int]:
        """Return the members from which a frame has arrived recently."""
        peers = self._transport.peers.known.values() if self._running else ()
        return [peer.member_id for peer in peers if peer.incarnation and not peer.timed_out]

    def rescue(self, group: int, *, term: int, epoch: int, commands: list[tuple[bytes, bytes]]) -> None:
        raft = self.engine.raft_of(group)
        replica = self.engine.group(group)
        if raft.membership.epoch >= epoch:
            return
        if replica.installing:
            raise Unavailable("cannot rescue the replica while it installs a Raft snapshot", where=f"group {group}")
        log.warning("becoming the only voter of a group that has lost its quorum", group=group, last=raft.log.last)
        # A snapshot that is still arriving is from the leader of the history that ends here.
        self._receiver.drop(group)
        raft.rescue(term=term, epoch=epoch, commands=commands, now=self._monotonic())
        self.engine.mark_dirty(replica)
        self.schedule()

    def transfer_leader(self, group: int, to: int) -> None:
        raft = self.engine.raft_of(group)
        if raft.role is not Role.LEADER:
            raise NotLeader("only the leader can transfer leadership", leader=str(raft.leader or ""))
        raft.transfer(to, self._monotonic())
        self.engine.mark_dirty(self.engine.group(group))
        self.schedule()

    def request_checkpoint(self, group: int) -> None:
        """Checkpoint a group when its policy says so, even if it applies no command. An unknown group is ignored."""
        replica = self.engine.groups.get(group)
        if replica is not None:
            replica.is_checkpoint_requested = True

    def set_apply_paused(self, group: int, paused: bool) -> None:
        """Pause or resume applying a group's committed entries, while its log keeps being replicated.

        Keep a pause short: the group's WAL segments cannot be reclaimed, and a leader's clients wait. A group that has
        been removed is ignored.
        """
        self.engine.set_apply_paused(group, paused)
        self.schedule()


def _log_damage(wal: SharedLog) -> None:
    for description in wal.damage:
        log.error("found a damaged record in the write-ahead log", what=description)
    for group_id, group in wal.groups.items():
        if group.corrupt:
            log.error(
                "replica is damaged and will not take part in its Raft group",
                group=group_id,
                reason=group.corrupt,
                hint="Rebuild the replica from its peers: remove it from this server, then add the server to "
                "the group again",
            )


def _log_failure(task: asyncio.Task[Any]) -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        log.error(
            "a background task of the Raft host failed", task=task.get_name(), error=f"{type(error).__name__}: {error}"
        )
