"""Run the members of one Raft group in one process, with real engines and WALs and a manual clock."""

import random
from pathlib import Path
from typing import Any

from curve_storage.consensus.api import GroupStatus, Membership, Role
from curve_storage.consensus.config import LogConfig, scaled_raft_config
from curve_storage.consensus.multiraft.engine import MultiRaftEngine
from curve_storage.consensus.multiraft.group import Group
from curve_storage.consensus.raft.messages import Message
from curve_storage.consensus.wal.appender import WalBatch
from curve_storage.consensus.wal.disk import RealDisk
from curve_storage.consensus.wal.shared_log import SharedLog
from curve_storage.errors import CurveError, NewerVersion
from tests.simulation.raft.node import load_placeholders
from tests.unit.consensus.log_harness import SEGMENT

GROUP = 7
NEW = b"new"
"""The prefix of commands that members with the older version do not know."""


class Machine:
    """A state machine that records applied headers. Its checkpoints are complete and instantaneous."""

    def __init__(self) -> None:
        self.applied: list[bytes] = []
        self.index = self.durable = 0
        self.old = False

    def durable_index(self) -> int:
        return self.durable

    def apply(self, index: int, term: int, header: bytes, payload: memoryview) -> Any:
        if self.old and header.startswith(NEW):
            raise NewerVersion(f"command {header.decode()} is not known to this version")
        assert index == self.index + 1
        self.index = index
        if header:
            self.applied.append(header)
        return index

    def flush_applied(self) -> None: ...

    def on_role(self, leader: bool, term: int) -> None: ...

    def on_membership(self, membership: Membership) -> None: ...


class Member:
    """One member of the group, with its engine, WAL and state machine."""

    def __init__(self, lab: Lab, number: int, *, old: bool) -> None:
        self.lab = lab
        self.number = number
        self.old = old
        self.machine = Machine()
        self.ended: list[Any] = []
        self.disk_hangs = False
        self.engine: MultiRaftEngine | None = None
        self.start()

    def start(self) -> None:
        """Start the member from its WAL and its state machine's checkpoint."""
        machine = Machine()
        machine.index = machine.durable = self.machine.durable
        machine.applied = self.machine.applied[: self.lab.commands_until(self.machine)]
        machine.old = self.old
        self.machine = machine
        log = SharedLog(RealDisk(self.lab.path / str(self.number)), self.lab.log_config)
        log.open()
        assert not log.damage
        self.writing: WalBatch | None = None
        self.engine = MultiRaftEngine(self.number, log, scaled_raft_config(1.0), random.Random(self.number), self)
        self.engine.add_group(GROUP, machine, self.lab.membership, self.lab.now)  # type: ignore[arg-type]

    def restart(self, *, old: bool) -> None:
        self.stop()
        self.old = old
        self.start()

    def stop(self) -> None:
        if self.engine is not None:
            self.engine.log.close()
        self.engine = None

    @property
    def group(self) -> Group:
        assert self.engine is not None
        return self.engine.groups[GROUP]

    @property
    def status(self) -> GroupStatus:
        assert self.engine is not None
        return self.engine.status(self.group)

    def propose(self, command: bytes, payload: bytes = b"") -> None:
        assert self.engine is not None
        self.engine.propose(self.group, command, payload, command)

    def checkpoint(self) -> None:
        assert self.engine is not None
        self.machine.durable = self.machine.index
        self.engine.checkpointed(self.group, self.machine.index)
        for file in self.engine.reclaim_segments():
            self.engine.log.pool.recycle(file)

    def turn(self) -> bool:
        """Flush, write and send once, and return whether there was any work."""
        engine = self.engine
        if engine is None:
            return False
        while not engine.flush(self.lab.now):
            pass
        while engine.log.pool.needs_more_files():
            engine.log.pool.prepare()
        engine.log.resume()
        sent = engine.outgoing
        engine.outgoing = {}
        for node, messages in sent.items():
            peer = self.lab.members[node].engine
            for message in messages:
                if peer is not None:
                    peer.step(message, self.lab.now)
        if self.writing is None:
            self.writing = engine.take_batch()
        if self.writing is None or self.disk_hangs:
            return bool(sent)
        batch = self.writing
        self.writing = None
        batch.write()
        engine.batch_done(batch)
        return True

    # --- callbacks of the engine's Waiter ---

    def done(self, token: Any, result: Any) -> None:
        self.ended.append(token)

    def failed(self, token: Any, error: CurveError) -> None:
        self.ended.append(error)

    def hold_until_loaded(self, group: Group, messages: list[Message]) -> list[Message]:
        return load_placeholders(group, messages)

    def members_changed(self, group: Group) -> None: ...

    def snapshot_needed(self, group: Group, member_id: int) -> None: ...


class Lab:
    """A Raft group under test. `old` lists the members that run the older version."""

    def __init__(self, path: Path, *, old: tuple[int, ...] = (), members: int = 3) -> None:
        self.path = path
        self.now = 100.0
        self.log_config = LogConfig(segment_size=SEGMENT, max_size=8 * SEGMENT)
        self.membership = Membership(voters=tuple(range(1, members + 1)))
        self.members: dict[int, Member] = {}
        for number in self.membership.voters:
            self.members[number] = Member(self, number, old=number in old)

    @staticmethod
    def commands_until(machine: Machine) -> int:
        return len(machine.applied) - (machine.index - machine.durable)

    def run(self, seconds: float) -> None:
        end = self.now + seconds
        while self.now < end:
            self.now += 0.05
            for member in self.members.values():
                if member.engine is not None:
                    member.engine.tick(self.now)
            while any([member.turn() for member in self.members.values()]):
                pass

    @property
    def leader(self) -> Member:
        leaders = [each for each in self.members.values() if each.engine and each.status.role is Role.LEADER]
        return max(leaders, key=lambda each: each.status.term)

    def lead(self, number: int) -> Member:
        """Transfer leadership to the given member, and return that member."""
        for _ in range(10):
            self.run(3.0)
            if self.leader.number == number:
                return self.leader
            raft = self.leader.group.raft
            assert raft is not None
            raft.transfer(number, self.now)
            assert self.leader.engine is not None
            self.leader.engine.mark_dirty(self.leader.group)
        raise AssertionError(f"member {number} never led")
