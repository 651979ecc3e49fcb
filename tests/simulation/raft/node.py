"""One member of a simulated Raft group: a real engine and WAL with a simulated clock and disk."""

import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from curve_storage.consensus.api import Membership
from curve_storage.consensus.entry import PLACEHOLDER
from curve_storage.consensus.multiraft.engine import MultiRaftEngine
from curve_storage.consensus.multiraft.group import Group
from curve_storage.consensus.raft.messages import Message
from curve_storage.consensus.wal.appender import WalBatch
from curve_storage.consensus.wal.shared_log import SharedLog
from curve_storage.errors import CurveError
from tests.simulation.raft.disk import SimDisk
from tests.simulation.raft.model import CheckedState, Machine, Violation

if TYPE_CHECKING:
    from tests.simulation.raft.cluster import Simulation

GROUP = 7


def load_placeholders(group: Group, messages: list[Message]) -> list[Message]:
    """Replace the placeholders in the messages at once, which the real host does in the background."""
    for message in messages:
        if message.entries and message.entries[0].kind == PLACEHOLDER:
            message.entries = [group.log.read(entry.index, entry.index, 0)[0] for entry in message.entries]
    group.log.has_placeholders = False
    return messages


class Node:
    """A member's process. Its disk and the state machine's durable state survive a crash."""

    def __init__(self, sim: Simulation, number: int) -> None:
        self.sim = sim
        self.number = number
        self.disk = SimDisk()
        self.machine = Machine(number, sim.truth)
        self.membership = sim.initial
        """The membership with which a new replica on this node starts."""
        self.offset = sim.rng.uniform(0, 1000)
        self.rate = 1 + sim.rng.uniform(-0.03, 0.03)
        self.life = 0
        self.engine: MultiRaftEngine | None = None
        self.paused_until = 0.0
        self.hangs_until = 0.0
        """The time until which no disk operation completes."""
        self.syncing = False
        self.heard: dict[int, float] = {}
        self.sending: dict[int, object] = {}
        """The Raft snapshot transfer in progress, by receiving member."""
        self.seen = CheckedState()
        self.claimed = (0, 0)
        """The index and term that this node had reported as durable before its last crash."""

    def now(self) -> float:
        return self.offset + self.sim.time * self.rate

    # --- start and crash ---------------------------------------------------------------------------------------------

    def start(self) -> None:
        self.life += 1
        sim = self.sim
        log = SharedLog(self.disk, sim.log_config, lambda: sim.rng.getrandbits(32))
        log.open()
        if log.damage:
            raise Violation(f"node {self.number}: a crash left damage: {log.damage}")
        self.syncing = False
        self.sending.clear()
        self.seen = CheckedState()
        self.engine = MultiRaftEngine(self.number, log, sim.raft_config, random.Random(sim.rng.getrandbits(64)), self)
        group = self.engine.add_group(GROUP, self.machine, self.membership, self.now())
        if group.raft is None:
            raise Violation(f"node {self.number}: corrupt after a crash: {group.log.corrupt}")
        sim.truth.restarted(self.number, group.raft)
        index, term = self.claimed
        found = group.raft.log
        if index > found.base and found.term(index) != term:
            raise Violation(f"node {self.number} had reported {index}@{term} durable, and came back without it")
        self.seen.commit = group.raft.commit
        self.seen.last = group.raft.log.last
        self.seen.last_term = group.raft.log.last_term
        self.heard = dict.fromkeys(sim.nodes, self.now())
        self.flush()

    def crash(self) -> None:
        group = self.group
        self.claimed = (0, 0)
        if group is not None and group.raft is not None and not group.installing:
            index = group.raft.persisted_index
            self.claimed = (index, group.raft.log.term(index) or 0)
        self.engine = None
        self.life += 1
        self.paused_until = 0.0
        self.machine.crash()
        self.disk.crash(self.sim.rng)

    @property
    def group(self) -> Group | None:
        return self.engine.groups.get(GROUP) if self.engine else None

    def later(self, delay: float, action: Callable[[], None]) -> None:
        """Run the action after `delay` seconds, unless this process has crashed in the meantime."""
        life = self.life

        def run() -> None:
            if self.life == life and self.engine is not None:
                if self.paused_until > self.sim.time:
                    self.sim.at(self.paused_until + self.sim.rng.random() * 1e-3, run)
                    return
                action()
                self.flush()

        self.sim.at(self.sim.time + delay, run)

    def disk_delay(self) -> float:
        return max(self.sim.disk_delay(), self.hangs_until - self.sim.time)

    # --- one iteration of the host's event loop ----------------------------------------------------------------------

    def flush(self) -> None:
        engine = self.engine
        if engine is None:
            return
        while not engine.flush(self.now()):
            pass
        for messages in engine.outgoing.values():
            for message in messages:
                self.sim.send(message)
        engine.outgoing.clear()
        self._sync()
        group = self.group
        if group is not None and group.raft is not None:
            elected = self.seen.led_term
            self.sim.truth.check(self.number, group.raft, self.seen)
            if self.seen.led_term not in (0, elected):
                self.sim.check_leases(self)

    def _sync(self) -> None:
        engine = self.engine
        if engine is None or self.syncing:
            return
        if engine.log.pool.needs_more_files():
            engine.log.pool.prepare()
        if engine.log.stalled:
            engine.log.resume()
            if engine.log.stalled:
                self.checkpoint()
                if engine.log.stalled and not engine.log.pool.free:
                    engine.log.pool.prepare(beyond_limit=True)
                engine.log.resume()
        batch = engine.take_batch()
        if batch is None:
            return
        self.syncing = True
        self._write(batch, 0)

    def _write(self, batch: WalBatch, part: int) -> None:
        """Write and sync the batch's parts one after another, starting at `part`.

        A crash may occur between any two steps.
        """
        if part < len(batch.parts):
            file, offset, buffers = batch.parts[part]
            file.write(offset, buffers)

            def synced() -> None:
                file.sync()
                self._write(batch, part + 1)

            self.later(self.disk_delay(), synced)
            return
        engine = self.engine
        assert engine is not None
        self.syncing = False
        engine.batch_done(batch)

    def tick(self) -> None:
        engine = self.engine
        if engine is None:
            return
        now = self.now()
        for peer in self.sim.nodes.values():
            alive = peer.engine is not None and peer.paused_until <= self.sim.time
            if alive and (peer.number, self.number) not in self.sim.cut:
                self.heard[peer.number] = now
        group = self.group
        if group is not None and group.raft is not None and group.raft.hibernating:
            self.sim.counts["slept"] += 1
            leader = group.raft.leader
            heard = self.heard.get(leader, now)
            if leader != self.number and now - heard > 3 * self.sim.raft_config.heartbeat:
                group.raft.wake(now, heard)
                engine.mark_dirty(group)
        engine.tick(now)

    def checkpoint(self) -> None:
        engine = self.engine
        group = self.group
        if engine is None or group is None or group.installing:
            return
        engine.checkpointed(group, self.machine.save())
        for file in engine.reclaim_segments():
            engine.log.pool.recycle(file)
            self.sim.counts["recycled"] += 1

    # --- Waiter ------------------------------------------------------------------------------------------------------

    def done(self, token: Any, result: Any) -> None:
        kind, value = token
        if kind == "propose":
            self.sim.truth.acknowledge(result, value)
            return
        self.sim.counts["reads"] += 1
        if self.machine.index < value:
            raise Violation(f"read-index: node {self.number} at {self.machine.index} misses acknowledged {value}")

    def failed(self, token: Any, error: CurveError) -> None:
        pass

    def hold_until_loaded(self, group: Group, messages: list[Message]) -> list[Message]:
        return load_placeholders(group, messages)

    def members_changed(self, group: Group) -> None:
        pass

    def snapshot_needed(self, group: Group, member_id: int) -> None:
        if member_id in self.sending:
            return
        attempt = self.sending[member_id] = object()
        self.later(self.sim.rng.uniform(0.001, 0.2), lambda: self._send_snapshot(member_id, attempt))

    # --- snapshots ---------------------------------------------------------------------------------------------------

    def _send_snapshot(self, node: int, attempt: object) -> None:
        group = self.group
        if group is None or group.raft is None:
            return
        state = (self.machine.index, self.machine.digest)
        index = state[0]
        term = group.raft.log.term(index)
        if term is None or not index:
            self._sent(node, attempt, 0)
            return
        membership = group.raft.membership_at(index)
        group.log.pinned = index
        target = self.sim.nodes[node]
        delay = self.sim.rng.uniform(0.005, 0.3)
        if target.engine is None or (self.number, node) in self.sim.cut:
            self.later(delay, lambda: self._sent(node, attempt, 0))
            return

        def answer(reached: int) -> None:
            self.later(self.sim.rng.uniform(0.001, 0.05), lambda: self._sent(node, attempt, reached))

        target.later(delay, lambda: target.install(state, term, membership, answer))
        self.later(3.0, lambda: self._sent(node, attempt, 0))

    def _sent(self, node: int, attempt: object, index: int) -> None:
        group = self.group
        if self.sending.get(node) is attempt and group is not None and group.raft is not None:
            del self.sending[node]
            group.log.pinned = None
            group.raft.snapshot_done(node, index, self.now())
            assert self.engine is not None
            self.engine.mark_dirty(group)

    def install(self, state: tuple[int, int], term: int, membership: Membership, answer: Callable[[int], None]) -> None:
        engine = self.engine
        group = self.group
        if engine is None or group is None:
            return
        index = state[0]

        def begun() -> None:
            self.later(self.disk_delay(), replace)

        def replace() -> None:
            self.machine.durable = state
            self.machine.index, self.machine.digest = state
            self.sim.counts["snapshots"] += 1
            # Sometimes crash after the state was replaced but before the WAL records the completed installation.
            if not self.sim.calm and self.sim.rng.random() < 0.2:
                self.sim.at(self.sim.time + self.sim.rng.uniform(0, 0.02), lambda: self.sim.crash(self))
            self.later(self.disk_delay(), finish)

        def finish() -> None:
            assert self.engine is not None and group is not None
            self.engine.finish_install(group, index, term, membership, self.now(), lambda: answer(index))

        if not engine.begin_install(group, index, term, membership, begun):
            answer(group.raft.durable_commit if group.raft is not None else 0)
