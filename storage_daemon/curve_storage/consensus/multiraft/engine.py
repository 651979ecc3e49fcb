"""The multi-Raft engine: drives all groups of a process over their shared write-ahead log (WAL).

Each group has a *core*, the `Raft` object, which performs no I/O and returns its output as a `Ready`. Inputs such as
`step` and `propose` mark the group as *dirty*. The host then calls `flush`, which is the place to start reading. It
sorts the output of the dirty groups into one WAL batch and one message list per peer, and applies committed entries.
The host sends the messages, writes the batch, and calls `batch_done`. The *host* is the caller, which does all I/O.

Each proposal or read carries an opaque token, which is passed back to the `EngineListener` exactly once (see
`requests`). The WAL has tokens of its own, which it passes back to `batch_done` when their records are durable.

A *checkpoint* makes the state machine durable up to an index, so that the WAL may discard the entries up to there. An
*external* entry is one whose payload the state machine has stored itself, so it is applied with an empty one. An idle
group *hibernates*: it suspends its timers until something wakes it.

A replica can be in three exceptional states:

- *Corrupt*: its log or state is damaged. It has no core, so `raft` is None.
- *Halted*: its next entry needs a newer version of the software.
- *Installing* a Raft snapshot, because it needs discarded entries. `begin_install` records the intent in the WAL, the
  caller replaces the state machine's data, and `finish_install` resets the log.

In the last two, the core's `hold_apply` flag keeps it from handing out committed entries.
"""

import random
from collections.abc import Callable
from typing import Any, Final

from curve_storage.consensus.api import Buffer, GroupStatus, Membership, Role, StateMachine
from curve_storage.consensus.config import RaftConfig
from curve_storage.consensus.entry import COMMAND, LogEntry, check_known
from curve_storage.consensus.multiraft.disk_stall import DiskStall
from curve_storage.consensus.multiraft.group import EngineListener, Group, Proposal
from curve_storage.consensus.multiraft.replica_start import start_replica
from curve_storage.consensus.multiraft.requests import (
    abort_proposals,
    abort_reads,
    complete_reads,
    fail_all,
    propose_queued,
)
from curve_storage.consensus.multiraft.status import status_of
from curve_storage.consensus.multiraft.version_halt import VersionHalt
from curve_storage.consensus.payloads import EXTERNAL, PayloadWrite
from curve_storage.consensus.raft.core import Raft
from curve_storage.consensus.raft.messages import APPEND, HIBERNATE, Message, Ready, RoleChange
from curve_storage.consensus.wal.appender import WalBatch
from curve_storage.consensus.wal.disk import DiskFile
from curve_storage.consensus.wal.shared_log import SharedLog
from curve_storage.errors import Aborted, AlreadyExists, Corruption, CurveError, NewerVersion, NotFound, NotLeader

_EMPTY_PAYLOAD: Final = memoryview(b"")
_NEVER_TICKED: Final = float("-inf")
_MAX_TICK_INTERVAL_SECONDS: Final = 3600.0
"""Seconds until the next scan of all groups if none of them has an earlier deadline."""
_LOG_CHANGING_KINDS: Final = (APPEND, HIBERNATE)
"""The messages that a replica drops while it refuses entries.

HIBERNATE is among them because agreeing to it confirms the whole log and commits it.
"""
_MAX_UNAPPLIED_ENTRIES: Final = 256
"""With more unapplied entries before it, a payload stays in the WAL, because each would have to be checked."""
MAX_RETAINED_EXTERNAL_ENTRIES = 256
"""How many checkpointed external entries a group keeps for lagging members.

They take almost no space, so the WAL's size would allow hundreds of GiB of them. A Raft snapshot is the better way to
send that much: it omits what was overwritten, and its rate is limited.
"""


def _deadline_of(group: Group, raft: Raft) -> float:
    """Return when the group must next be ticked. A halted replica has a timer of its own, to give up leadership."""
    return raft.deadline if group.halt is None else group.halt.deadline(raft)


class MultiRaftEngine:
    """Connects the Raft cores of one process to the shared WAL and to their state machines."""

    def __init__(
        self, member_id: int, log: SharedLog, config: RaftConfig, rng: random.Random, listener: EngineListener
    ) -> None:
        self.member_id = member_id
        self.log = log
        self.groups: dict[int, Group] = {}
        self.outgoing: dict[int, list[Message]] = {}
        """Messages to be sent, by destination member. The caller takes them after `flush`."""
        self._config = config
        self._rng = rng
        self._listener = listener
        self._dirty: list[Group] = []
        self.backlog: dict[int, Group] = {}
        """The groups whose remaining committed entries were left for a later `flush`, by ID."""
        self._last_tick_at = _NEVER_TICKED
        # While the shared disk hangs, this makes all replicas avoid leadership.
        self._disk_stall = DiskStall(config)
        self.due = 0.0
        """The earliest timer deadline of any group. `tick` has nothing to do before this time."""
        self.touched: set[int] = set()
        """The IDs of the groups that have had activity since the caller last cleared this set."""
        self.gather_results: Callable[[], None] = lambda: None
        self.send_results: Callable[[], None] = lambda: None
        """The hooks before and after a round of applying, with which the host sends that round's replies together."""
        # Counters for the metrics, which the host resets when it publishes them.
        self.applied_entries = self.leaderships = 0

    # --- groups ----------------------------------------------------------------------------------------------------

    def add_group(self, group: int, machine: StateMachine, membership: Membership | None, now: float) -> Group:
        """Start a group from its WAL state, or create it with `membership` if the WAL does not have it.

        A replica whose state machine and log do not fit together is marked corrupt and gets no Raft core.

        Raises:
            AlreadyExists: The group is already running.
            NotFound: The WAL does not have the group and no membership was given.
        """
        if group in self.groups:
            raise AlreadyExists(f"Raft group {group} is already running", where=f"member {self.member_id}")
        replica = self.groups[group] = start_replica(
            group, machine, membership, wal=self.log, member_id=self.member_id, config=self._config, rng=self._rng,
            now=now,
        )  # fmt: skip
        self._limit_external_entries(replica)
        self.mark_dirty(replica)
        return replica

    def remove_group(self, group: int, done: Callable[[], None]) -> None:
        """Stop the group, fail its pending requests, and call `done` when its removal is durable."""
        replica = self.groups.pop(group, None)
        if replica is not None:
            self._abort(replica, "the replica was removed from this server")
        self.log.remove_group(group, done)

    def group(self, group: int) -> Group:
        replica = self.groups.get(group)
        if replica is None:
            raise NotFound(
                f"this server has no replica of Raft group {group}",
                where=f"member {self.member_id}",
                todo="Fetch the current members from the MDS",
            )
        return replica

    def raft_of(self, group: int) -> Raft:
        """Return the group's Raft core. Raises NotFound if the group is absent, or Corruption if it is damaged."""
        replica = self.group(group)
        if replica.raft is None:
            raise Corruption(
                f"the replica of Raft group {group} is damaged: {replica.log.corrupt}",
                where=f"member {self.member_id}",
                todo="The replica must be rebuilt from its peers",
            )
        return replica.raft

    def mark_corrupt(self, group: Group, error: CurveError) -> None:
        """Take a replica whose log or state is damaged out of its group, and fail its pending requests."""
        group.log.corrupt = group.log.corrupt or error.what
        group.raft = None
        self.touched.add(group.id)
        self._abort(group, f"this replica is damaged: {error.what}")
        if group.leading_term:
            group.leading_term = 0
            group.machine.on_role(False, 0)

    def _halt(self, group: Group, index: int, error: NewerVersion, now: float) -> None:
        """Stop applying a group's log at entry `index`, which only a newer software version understands."""
        group.halt = VersionHalt(index, f"log entry {index}: {error.what}", now)
        if group.raft is not None:
            group.raft.output.hold_apply = True
        self.touched.add(group.id)
        self._abort(group, f"this replica needs a newer version to apply the next log entry: {error.what}")

    # --- inputs ----------------------------------------------------------------------------------------------------

    def mark_dirty(self, group: Group) -> None:
        """Queue a Raft group for the next processing pass, because it may have something to send, persist or apply."""
        if not group.dirty:
            group.dirty = True
            self._dirty.append(group)

    def tick(self, now: float) -> None:
        """Run the election and heartbeat timers that are due in any Raft group."""
        previous_tick_at = self._last_tick_at
        self._last_tick_at = now
        if self._disk_stall.hangs:
            # This ends the stall if the disk has recovered.
            self._disk_stall.watch(self.groups.values(), now)
        # After a long gap between ticks, in which the whole process did not run, every core must be ticked.
        was_suspended = now - previous_tick_at > self._config.pause
        if now < self.due and not was_suspended:
            return
        due = now + _MAX_TICK_INTERVAL_SECONDS
        has_found_slow_disk = False
        for group in self.groups.values():
            raft = group.raft
            if raft is None:
                continue
            if was_suspended or now >= _deadline_of(group, raft):
                self._tick_group(group, raft, previous_tick_at, now)
            due = min(due, _deadline_of(group, raft))
            has_found_slow_disk = has_found_slow_disk or raft.disk_hangs
        # All groups share the disk, so tell the others too.
        if has_found_slow_disk and not self._disk_stall.hangs:
            due = self._disk_stall.begin(self.groups.values(), now)
        self.due = due

    def _tick_group(self, group: Group, raft: Raft, previous_tick_at: float, now: float) -> None:
        # A core takes a long gap between its own ticks for a suspension of the process, but it is not ticked while it
        # has nothing due. Give it the time of the engine's previous tick, so that it sees only real suspensions.
        raft.last_tick = max(raft.last_tick, previous_tick_at)
        if raft.tick(now):
            self.mark_dirty(group)
        if group.halt is not None:
            group.halt.transfer_leadership(raft, now)

    def step(self, message: Message, now: float) -> None:
        """Deliver a message to its group, or drop it if the group is absent or damaged or cannot accept entries."""
        group = self.groups.get(message.group)
        if group is None or group.raft is None:
            return
        halt = group.halt
        # An installation is about to discard the log, and a halted replica must not fill the WAL with entries that it
        # cannot apply. Other messages still pass, so the replica keeps voting and answering heartbeats.
        refuses_entries = group.installing or (halt is not None and halt.should_refuse_entries(self.log))
        if refuses_entries and message.kind in _LOG_CHANGING_KINDS:
            return
        group.raft.step(message, now)
        # This is `mark_dirty`, inlined here and below because it runs for every message and proposal.
        if not group.dirty:
            group.dirty = True
            self._dirty.append(group)

    def propose(self, group: Group, header: bytes, payload: Buffer, token: Any) -> None:
        """Queue a command for the next `flush` to append to the group's Raft log. Raises NotLeader or Corruption."""
        raft = group.raft
        if raft is None:
            # This raises the error that describes the damage.
            self.raft_of(group.id)
            return
        if raft.role is not Role.LEADER or group.halt is not None:
            raise NotLeader(
                "this replica is not the leader", leader=str(raft.leader or ""), where=f"group {group.id}",
                todo="Send the request to the leader",
            )  # fmt: skip
        group.queue.append(Proposal(header, payload, token))
        if not group.dirty:
            group.dirty = True
            self._dirty.append(group)

    def read(self, group: int, token: Any, now: float) -> None:
        """Start a linearizable read of a Raft group.

        A later `flush` passes `token` to the listener when it may proceed.

        Raises NotFound, Corruption or NotLeader.
        """
        raft = self.raft_of(group)
        replica = self.groups[group]
        if replica.halt is not None:
            raise NotLeader(replica.halt.reason, where=f"group {group}", todo="Send the request to another replica")
        read_id = raft.read(now)
        replica.reads[read_id] = token
        self.mark_dirty(replica)

    def set_apply_paused(self, group: int, paused: bool) -> None:
        """Pause or resume applying the group's committed entries. A removed or damaged replica is ignored."""
        replica = self.groups.get(group)
        if replica is not None and replica.raft is not None:
            replica.raft.output.paused = paused
            self.mark_dirty(replica)

    # --- peers -----------------------------------------------------------------------------------------------------

    def peer_restarted(self, member_id: int, now: float) -> None:
        """Handle a peer's restart: its old process is certainly gone, along with its leases and volatile state."""
        for group in self.groups.values():
            raft = group.raft
            if raft is None or member_id not in raft.log.membership.members:
                continue
            raft.wake(now)
            if raft.leader == member_id:
                raft.leader_lost(now, dead=True)
            self.mark_dirty(group)

    def peer_timed_out(self, member_id: int, last_seen: float, now: float) -> None:
        """Wake the hibernating groups whose leader's process has sent nothing since `last_seen`."""
        for group in self.groups.values():
            raft = group.raft
            if raft is not None and raft.hibernating and raft.leader == member_id:
                raft.wake(now, last_seen)
                self.mark_dirty(group)

    def peer_suspected(self, member_id: int, last_seen: float, now: float) -> None:
        """Make the groups led by a disconnected peer hold elections sooner, but not before its lease expires."""
        for group in self.groups.values():
            raft = group.raft
            if raft is not None and raft.leader == member_id:
                raft.wake(now, last_seen)
                raft.leader_lost(now, dead=False)
                self.mark_dirty(group)

    # --- output ----------------------------------------------------------------------------------------------------

    def flush(self, now: float, dispatch: Callable[[], None] | None = None, with_backlog: bool = True) -> bool:
        """Process all Raft groups with pending work until further progress depends on the disk or the network.

        It works in rounds. Each collects the output of the dirty groups, applies a limited number of their committed
        entries, and tells their cores, which makes them dirty again. Entries that a group still has left after the
        second round are its *backlog*, and wait for a later flush, so that the event loop's other work is not starved.

        Args:
            now: The monotonic time in seconds.
            dispatch: Called when messages and WAL records are ready, before any entry is applied. The other members are
                waiting for those, whereas only clients wait for the results of applying.
            with_backlog: Whether to continue with the groups in `backlog`, even if nothing else has happened to them.

        Returns:
            False if committed entries remain to be applied, in which case the caller must flush again soon.
        """
        if with_backlog and self.backlog:
            for group in self.backlog.values():
                self.mark_dirty(group)
            self.backlog.clear()
        is_first_round = True
        while self._dirty:
            committed = self._collect_dirty_groups(now)
            if committed and dispatch is not None:
                dispatch()
            if committed:
                self._apply_all(committed, now)
            # This runs only after all results have been sent, because no client is waiting for it.
            for group, raft, entries in committed:
                if self._is_running(group):
                    self._finish_applying(group, raft, entries[-1].index, is_first_round)
            is_first_round = False
        return not self.backlog

    def _apply_all(self, committed: list[tuple[Group, Raft, list[LogEntry]]], now: float) -> None:
        """Apply the entries of several groups. Their results are sent together, since many can be for one client."""
        self.gather_results()
        try:
            # Applying can remove any group or mark it as corrupt, so each step checks the group again.
            for group, raft, entries in committed:
                if group.raft is raft and self._is_running(group):
                    try:
                        self._apply(group, entries, now)
                    except Corruption as error:
                        self.mark_corrupt(group, error)
        finally:
            self.send_results()

    def _is_running(self, group: Group) -> bool:
        """Return whether the replica has been neither removed nor replaced by a new one with the same ID."""
        return self.groups.get(group.id) is group

    def _collect_dirty_groups(self, now: float) -> list[tuple[Group, Raft, list[LogEntry]]]:
        """Collect the output of all dirty groups. Return those with committed entries, their cores and the entries."""
        dirty = self._dirty
        self._dirty = []
        committed: list[tuple[Group, Raft, list[LogEntry]]] = []
        for group in dirty:
            group.dirty = False
            self.touched.add(group.id)
            raft = group.raft
            if raft is None or not self._is_running(group):
                continue
            try:
                if entries := self._collect(group, raft, now):
                    committed.append((group, raft, entries))
            except Corruption as error:
                self.mark_corrupt(group, error)
            if raft.deadline < self.due:
                self.due = raft.deadline
        return committed

    def _finish_applying(self, group: Group, raft: Raft, last_index: int, is_first_round: bool) -> None:
        """Let the state machine do the work that it has deferred, and tell the core what has been applied."""
        try:
            group.machine.flush_applied()
            if group.raft is not raft:
                return
            raft.applied_to(last_index if group.halt is None else group.halt.index - 1)
        except Corruption as error:
            self.mark_corrupt(group, error)
            return
        if raft.log.applicable and not is_first_round:
            # More committed entries are waiting, but this flush has applied enough.
            self.backlog[group.id] = group
        else:
            self.mark_dirty(group)

    def _collect(self, group: Group, raft: Raft, now: float) -> list[LogEntry]:
        """Move a Raft core's output to the outgoing messages and the WAL, and return its newly committed entries.

        The caller must apply those entries before it polls the core again.
        """
        if group.queue:
            propose_queued(group, raft, self._listener, now)
        while (ready := raft.ready()) is not None:
            # Entries that are no longer in memory appear as placeholders. The listener keeps the messages that must
            # wait until it has loaded them, and sends them itself.
            if group.log.has_placeholders:
                ready.messages = self._listener.hold_until_loaded(group, ready.messages)
            for message in ready.messages:
                peer = self.outgoing.get(message.dst)
                if peer is None:
                    self.outgoing[message.dst] = [message]
                else:
                    peer.append(message)
            if ready.entries or ready.hard_state is not None:
                self._save(group, raft, ready)
            if ready.role is not None:
                self._on_role_change(group, ready.role, now)
            if ready.membership is not None:
                group.membership = ready.membership
                group.machine.on_membership(ready.membership)
                self._listener.members_changed(group)
            if ready.reads or ready.failed_reads:
                complete_reads(group, ready, self._listener)
            for need in ready.snapshots:
                self._listener.snapshot_needed(group, need.member_id)
            if ready.committed and ready.entries and not group.leading_term:
                # The leader waits for this follower to sync the new entries, and nobody waits for it to apply the old
                # ones. The WAL may be written on the event loop, so let that happen first.
                raft.log.put_back_committed(ready.committed[0].index)
                self.backlog[group.id] = group
                break
            if ready.committed and (entries := self._without_disk_reads(group, raft, ready.committed)):
                return entries
        return []

    def _without_disk_reads(self, group: Group, raft: Raft, committed: list[LogEntry]) -> list[LogEntry]:
        """Return the first committed entries that can be applied without a disk read, and put the others back.

        If there are none, the group applies nothing until the reads have been done in the background.
        """
        prefetcher = group.prefetcher
        if prefetcher is None:
            return committed
        first = committed[0].index
        # `count` is the number of entries to apply now. Those that the last prefetch has covered are not checked again,
        # so that no entry waits twice. Only if none of them is left is the prefetcher asked.
        count = group.prefetched_index - first + 1
        if count <= 0:
            count = prefetcher.count_ready(committed)
        if count >= len(committed):
            return committed
        raft.log.put_back_committed(first + count)
        if not count:
            covered, work = prefetcher.prefetch(committed)
            group.prefetched_index = first + covered - 1
            raft.output.prefetching = True
            self._listener.prefetch(group, work)
        return committed[:count]

    def finish_prefetch(self, group: Group) -> None:
        """Resume applying a group's entries, because the work of the listener's `prefetch` has ended."""
        if group.raft is not None:
            group.raft.output.prefetching = False
            self.mark_dirty(group)

    def _save(self, group: Group, raft: Raft, ready: Ready) -> None:
        """Append a Raft core's new state and entries to the WAL, leaving out the payloads that its machine stores."""
        hard = ready.hard_state
        entries = ready.entries
        # An external entry needs a call of its own. With A, B and D ordinary and C external, the calls are
        # save(term and vote, A, B), save_external(C) and save(D). Only the last has a WAL token, so the core is
        # notified when the whole `Ready` is durable. `start` is the first entry that has not been saved yet.
        start = 0
        for position, entry in enumerate(entries):
            if (
                entry.size >= group.min_external_bytes
                and (write := self._place_payload(group, raft, entry)) is not None
            ):
                self.log.save(group.log, hard, entries[start:position], None)
                self.log.save_external(group.log, entry, write)
                hard = None
                start = position + 1
        self.log.save(group.log, hard, entries[start:] if start else entries, (group, ready.number))

    def _place_payload(self, group: Group, raft: Raft, entry: LogEntry) -> PayloadWrite | None:
        """Reserve a place outside the WAL for an entry's payload, or return None if it must stay in the WAL.

        This saves writing a large payload twice. The entry may never be committed, so the store accepts it only if
        writing it changes nothing that is visible before the entry is applied.
        """
        log = raft.log
        store = group.payloads
        first_unapplied = log.applied + 1
        if store is None or entry.kind != COMMAND or group.installing:
            return None
        # The store must check that no unapplied entry before this one can overwrite the payload's place, so they must
        # all be in memory. `log.entries` holds the entries from the index `log.offset` on.
        if first_unapplied < log.offset or entry.index - first_unapplied > _MAX_UNAPPLIED_ENTRIES:
            return None
        unapplied = log.entries[first_unapplied - log.offset : entry.index - log.offset]
        return store.place(entry, unapplied)

    def _apply(self, group: Group, entries: list[LogEntry], now: float) -> None:
        """Apply committed entries to the group's state machine, and complete the proposals that they decide."""
        apply = group.machine.apply
        pending = group.pending
        for entry in entries:
            result = None
            try:
                if entry.kind == COMMAND:
                    result = apply(entry.index, entry.term, entry.header, memoryview(entry.payload))
                    group.applied_bytes += entry.size
                elif entry.kind == EXTERNAL:
                    if group.payloads is not None:
                        group.payloads.check_placed(entry)
                    result = apply(entry.index, entry.term, entry.header, _EMPTY_PAYLOAD)
                    group.applied_bytes += entry.size
                else:
                    check_known(entry.kind, entry.header)
                    # The entry has no effect, but the state machine's durable index must advance past it. Otherwise its
                    # WAL segment could never be reclaimed.
                    apply(entry.index, entry.term, b"", _EMPTY_PAYLOAD)
            except NewerVersion as error:
                self._halt(group, entry.index, error, now)
                return
            while pending and pending[0].index <= entry.index:
                proposal = pending.popleft()
                if proposal.index != entry.index or proposal.term != entry.term:
                    reason = "the command was overwritten by an entry of a newer Raft leader"
                    self._listener.failed(proposal.token, Aborted(reason, where=f"group {group.id}"))
                elif isinstance(result, CurveError):
                    self._listener.failed(proposal.token, result)
                else:
                    self._listener.done(proposal.token, result)
        self.applied_entries += len(entries)

    def _on_role_change(self, group: Group, change: RoleChange, now: float) -> None:
        # The term in which the replica now leads, or 0 if it does not.
        leading_term = change.term if change.role is Role.LEADER else 0
        if group.leading_term and leading_term != group.leading_term:
            self._abort(group, "leadership was lost, so it is unknown whether the request took effect")
        if leading_term != group.leading_term:
            group.leading_term = leading_term
            if leading_term:
                group.leading_since = now
                self.leaderships += 1
            group.machine.on_role(bool(leading_term), change.term)

    def close(self, error: CurveError) -> None:
        """Fail all pending proposals and reads with `error`. Nothing may be proposed afterwards."""
        for group in self.groups.values():
            fail_all(group, self._listener, error)

    def _abort(self, group: Group, reason: str) -> None:
        """Fail the requests of a replica that has lost its leadership, or is halted, damaged or removed."""
        abort_proposals(group, self._listener, reason)
        # A core that is still running fails its reads itself when it stops leading.
        if group.raft is None or not self._is_running(group):
            abort_reads(group, self._listener, reason)

    # --- the WAL ---------------------------------------------------------------------------------------------------

    def take_batch(self) -> WalBatch | None:
        self._disk_stall.writing = batch = self.log.take_batch()
        return batch

    def batch_done(self, batch: WalBatch) -> None:
        """Handle a WAL batch that has become durable: notify the Raft cores and run the callbacks that waited for it.

        Each token of the batch is either (group, Ready number) or a callback.
        """
        self._disk_stall.writing = None
        self.log.finish(batch)
        for token in batch.tokens:
            if isinstance(token, tuple):
                saved: tuple[Group, int] = token
                group, number = saved
                if group.raft is not None:
                    group.raft.persisted(number)
                    if group.halt is not None:
                        # A halted replica applies nothing, so nothing else would drop these entries from memory.
                        group.raft.log.trim(group.raft.durable_commit)
                    if not group.dirty:
                        group.dirty = True
                        self._dirty.append(group)
            else:
                token()

    # --- snapshots and checkpoints -----------------------------------------------------------------------------------

    def begin_install(
        self, group: Group, index: int, term: int, membership: Membership, done: Callable[[], None]
    ) -> bool:
        """Record in the WAL that a snapshot is about to be installed, and call `done` when that is durable.

        Incoming entries are dropped until `finish_install` or `cancel_install`. Returns False, without doing anything,
        if the replica does not need the snapshot or cannot install it now.
        """
        raft = group.raft
        # If this member is a leader, it leads an earlier term and will soon learn of the new one.
        if raft is None or group.installing or raft.role is Role.LEADER or not raft.needs_snapshot(index, term):
            return False
        group.installing = raft.output.hold_apply = True
        self.log.begin_restore(group.log, index, term, membership, done)
        return True

    def finish_install(
        self, group: Group, index: int, term: int, membership: Membership, now: float, done: Callable[[], None]
    ) -> None:
        """Record that the state machine holds the snapshot durably, and call `done` when the WAL record is durable."""

        def durable() -> None:
            group.installing = False
            if group.raft is not None:
                # The snapshot includes the effect of the entry that caused the halt.
                group.halt = None
                group.raft.output.hold_apply = False
                group.raft.restore(index, term, membership, now)
                self.mark_dirty(group)
            done()

        self.log.restore(group.log, index, term, membership, durable)

    def cancel_install(self, group: Group) -> None:
        group.installing = False
        if group.raft is not None:
            group.raft.output.hold_apply = group.halt is not None
            self.mark_dirty(group)

    def checkpointed(self, group: Group, index: int) -> None:
        """Record that a checkpoint covers the entries up to `index`, so that the WAL may discard them."""
        group.log.released = max(group.log.released, index)
        self._limit_external_entries(group)

    def _limit_external_entries(self, group: Group) -> None:
        """Discard a group's oldest checkpointed entries, until MAX_RETAINED_EXTERNAL_ENTRIES external ones remain."""
        log = group.log
        raft = group.raft
        if log.external and raft is not None:
            releasable = log.releasable()
            covered = [index for index in log.external_indexes() if index <= releasable]
            if len(covered) > MAX_RETAINED_EXTERNAL_ENTRIES:
                # Discard everything up to and including the newest external entry that exceeds the limit.
                self.log.compact(log, covered[-MAX_RETAINED_EXTERNAL_ENTRIES - 1])
                raft.compact(log.base_index)

    def reclaim_segments(self) -> list[DiskFile]:
        """Drop old WAL segments that no local group needs, and return their files for recycling."""
        files, bases = self.log.reclaim_segments(self.log.retained_segments)
        for group_id, base in bases.items():
            group = self.groups.get(group_id)
            if group is not None and group.raft is not None:
                group.raft.compact(base)
        return files

    # --- status ----------------------------------------------------------------------------------------------------

    def status(self, group: Group) -> GroupStatus:
        return status_of(group, self.member_id)
