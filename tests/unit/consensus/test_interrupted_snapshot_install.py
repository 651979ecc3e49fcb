"""Test a crash after the state machine installed a Raft snapshot but before the WAL recorded it."""

import random
from pathlib import Path

from curve_storage.consensus.config import LogConfig, RaftConfig
from curve_storage.consensus.entry import COMMAND, LogEntry
from curve_storage.consensus.multiraft.engine import MultiRaftEngine
from curve_storage.consensus.wal.shared_log import SharedLog
from tests.unit.consensus.engine_harness import Machine
from tests.unit.consensus.log_harness import MEMBERS, SEGMENT, SMALL, commit, opened

REACHED = 100


def begin(path: Path, config: LogConfig) -> SharedLog:
    log = opened(path, config)
    for group in (1, 2):
        log.create_group(group, MEMBERS)
    log.begin_restore(log.groups[1], REACHED, 1, MEMBERS, None)
    commit(log)
    return log


def started(path: Path, config: LogConfig) -> MultiRaftEngine:
    machine = Machine()
    machine.index = machine.durable = REACHED
    engine = MultiRaftEngine(2, opened(path, config), RaftConfig(), random.Random(1), None)  # type: ignore[arg-type]
    group = engine.add_group(1, machine, None, 1.0)  # type: ignore[arg-type]
    assert not group.log.corrupt
    assert engine.status(group).last_index == REACHED
    return engine


def put(log: SharedLog, group: int, payload: bytes) -> None:
    state = log.groups[group]
    log.save(state, None, [LogEntry(state.last_index + 1, 1, COMMAND, b"", payload)], None)
    commit(log)


def test_full_wal_after_an_interrupted_install_does_not_mark_the_replica_corrupt(tmp_path: Path) -> None:
    log = begin(tmp_path, SMALL)
    while not log.stalled:
        put(log, 2, b"")
    log.close()

    log = started(tmp_path, SMALL).log
    assert log.stalled
    # The Raft host also lets a full WAL grow beyond its limit.
    log.pool.prepare(beyond_limit=True)
    commit(log)
    put(log, 1, b"next")
    log.close()
    assert [entry.payload for entry in started_log(tmp_path)] == [b"next"]


def started_log(path: Path) -> list[LogEntry]:
    log = opened(path)
    assert not log.damage and not log.groups[1].corrupt
    return log.groups[1].read(REACHED + 1, log.groups[1].last_index, 1 << 30)


def test_entries_received_right_after_restart_stay_in_the_wal_until_a_checkpoint(tmp_path: Path) -> None:
    config = LogConfig(segment_size=SEGMENT, max_size=8 * SEGMENT)
    begin(tmp_path, config).close()

    # The record that completes the installation is not durable yet.
    log = started(tmp_path, config).log
    put(log, 1, b"acknowledged")
    for _ in range(10):
        put(log, 2, bytes(SEGMENT // 3))
        log.groups[2].released = log.groups[2].last_index
        for file in log.reclaim_segments()[0]:
            log.pool.recycle(file)
    log.close()
    assert [entry.payload for entry in started_log(tmp_path)] == [b"acknowledged"]
