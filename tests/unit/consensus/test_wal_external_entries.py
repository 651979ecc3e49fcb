"""Test that the WAL keeps track of entries with external payloads when it relocates and recovers them."""

from typing import Any
from unittest.mock import Mock

import pytest

from curve_storage.consensus.api import Membership
from curve_storage.consensus.config import LogConfig
from curve_storage.consensus.entry import COMMAND, LogEntry
from curve_storage.consensus.payloads import payload_length, reference_of
from curve_storage.consensus.wal.shared_log import SharedLog
from curve_storage.units import KiB, MiB
from tests.simulation.raft.disk import SimDisk

CONFIG = LogConfig(segment_size=32 * KiB, max_size=256 * KiB)


def opened(disk: Any) -> SharedLog:
    log = SharedLog(disk, CONFIG)
    log.open()
    return log


def commit(log: SharedLog) -> None:
    batch = log.take_batch()
    assert batch is not None
    batch.write()
    log.finish(batch)


@pytest.mark.parametrize("in_steps", [False, True])
def test_relocation_moves_only_the_record_of_an_external_entry(in_steps: bool) -> None:
    disk = SimDisk()
    log = opened(disk)
    group, other = (log.create_group(number, Membership(voters=(1,))) for number in (1, 2))
    write = Mock(reference=b"checksums")
    log.save(group, None, [LogEntry(1, 1, COMMAND, b"small", b"data")], None)
    log.save_external(group, LogEntry(2, 1, COMMAND, b"large", bytes(MiB)), write)
    for index in range(1, 6):
        log.pool.prepare()
        log.save(other, None, [LogEntry(index, 1, COMMAND, b"other", bytes(15 * KiB))], None)
    commit(log)
    other.released = 5

    entries = group.read(1, 2, 2 * MiB)
    if in_steps:
        copying = log.begin_copying(group)
        assert copying is not None and log.copy(copying, entries) == 2 and log.end_copying(copying)
    else:
        assert log.relocate(group, entries)
    commit(log)
    files, _ = log.reclaim_segments()
    assert files
    for file in files:
        log.pool.recycle(file)

    recovered = opened(disk).groups[1]
    (entry,) = recovered.external_entries(0)
    assert (entry.index, entry.header, payload_length(entry), reference_of(entry)) == (2, b"large", MiB, b"checksums")
    assert len(recovered.read(1, 2, MiB)) == 1, "the limit applies to the real payload"
    write.write.assert_called_once()
