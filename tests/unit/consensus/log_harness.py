"""Drive a shared WAL in a real directory synchronously, in place of the Raft host and its threads."""

from pathlib import Path

from curve_storage.consensus.api import Membership
from curve_storage.consensus.config import LogConfig
from curve_storage.consensus.entry import COMMAND, LogEntry
from curve_storage.consensus.wal.disk import RealDisk
from curve_storage.consensus.wal.shared_log import SharedLog

SEGMENT = 32 * 1024
SMALL = LogConfig(segment_size=SEGMENT, max_size=4 * SEGMENT)
MEMBERS = Membership(voters=(1, 2, 3))


def opened(path: Path, config: LogConfig = SMALL) -> SharedLog:
    log = SharedLog(RealDisk(path), config)
    log.open()
    return log


def commit(log: SharedLog) -> None:
    """Make pending WAL records durable. There must be some, unless the WAL is full."""
    while log.pool.needs_more_files():
        log.pool.prepare()
    log.resume()
    batch = log.take_batch()
    if batch is None:
        assert log.stalled
        return
    batch.write()
    log.finish(batch)


def put(log: SharedLog, group: int, count: int, size: int = 1000, term: int = 1) -> None:
    """Append `count` entries of `size` bytes to a group, each in its own batch and with its index as its header."""
    state = log.groups[group]
    for index in range(state.last_index + 1, state.last_index + 1 + count):
        log.save(state, None, [LogEntry(index, term, COMMAND, b"%d" % index, bytes([group % 256]) * size)], None)
        commit(log)


def headers(log: SharedLog, group: int) -> list[bytes]:
    state = log.groups[group]
    return [entry.header for entry in state.read(state.base_index + 1, state.last_index, 1 << 30)]
