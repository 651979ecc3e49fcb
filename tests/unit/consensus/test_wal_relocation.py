"""Test relocating long-lived entries to the end of the WAL in steps, while other groups write."""

from pathlib import Path

import pytest

from curve_storage.consensus.api import Membership
from curve_storage.consensus.config import LogConfig
from curve_storage.consensus.entry import COMMAND, CONFIG, HardState, LogEntry, pack_membership
from curve_storage.consensus.wal.appender import CopyProgress
from curve_storage.consensus.wal.record import segment_of
from curve_storage.consensus.wal.shared_log import SharedLog
from tests.unit.consensus.log_harness import MEMBERS, SEGMENT, SMALL, commit, headers, opened, put

LARGE = LogConfig(segment_size=SEGMENT, max_size=20 * SEGMENT)
STILL = 5
BUSY = 6
CHANGED = Membership(voters=(1, 2), epoch=2)


def begun(path: Path) -> SharedLog:
    """Stall a group with 92 needed entries that span four segments, two terms and a membership change."""
    log = opened(path, LARGE)
    for group in (STILL, BUSY):
        log.create_group(group, MEMBERS)
    put(log, STILL, 50)
    log.save(log.groups[STILL], HardState(3, 2), [LogEntry(51, 3, CONFIG, pack_membership(CHANGED))], None)
    put(log, STILL, 49, term=3)
    log.groups[STILL].released = 8
    return log


def step(log: SharedLog, copying: CopyProgress, last: int, count: int = 5) -> bool:
    """Relocate a few entries while the other group writes as much. Return False when none are left."""
    entries = copying.log.read(copying.next, min(copying.next + count - 1, last), 1 << 30)
    assert log.copy(copying, entries) == len(entries)
    put(log, BUSY, count)
    return copying.next <= last


def finished(log: SharedLog, last: int = 100) -> CopyProgress:
    copying = log.begin_copying(log.groups[STILL])
    assert copying is not None
    while step(log, copying, last):
        pass
    assert log.end_copying(copying)
    assert log.begin_copying(log.groups[STILL]) is None, "only one relocation of a group may be in progress"
    commit(log)
    return copying


def released(log: SharedLog) -> None:
    log.groups[BUSY].released = log.groups[BUSY].last_index
    for file in log.reclaim_segments()[0]:
        log.pool.recycle(file)


def whole(log: SharedLog, first: int, last: int) -> None:
    """Assert that the stalled group is intact and holds exactly the entries from `first` to `last`."""
    state = log.groups[STILL]
    assert not log.damage and not state.corrupt
    assert (state.term, state.vote, state.base_index, state.last_index) == (3, 2, first - 1, last)
    entries = state.read(first, last, 1 << 30)
    assert [(entry.index, entry.term) for entry in entries] == [
        (index, 1 if index <= 50 else 3) for index in range(first, last + 1)
    ]
    assert state.restored(first - 1).runs == ([(first, 1), (51, 3)] if first <= 50 else [(first, 3)])
    assert state.configs[-1] == (51, CHANGED)
    assert state.last_term == 3 and state.base_term == (0 if first == 1 else 1 if first <= 51 else 3)


def test_relocated_entries_spanning_many_segments_replace_the_originals(tmp_path: Path) -> None:
    log = begun(tmp_path)
    copying = log.begin_copying(log.groups[STILL])
    assert copying is not None and copying.next == 9
    while step(log, copying, 100):
        released(log)
        assert log.segments[0].sequence == 1, "the originals must be kept until the relocation ends"
        assert log.groups[STILL].read(9, 9, 1)[0].header == b"9"
    assert copying.segment - (segment_of(copying.moves[0].new_position)) >= 3, (
        "the copies must span more than three segments"
    )
    log.close()

    log = opened(tmp_path, LARGE)
    # Recovery ignores the unfinished relocation.
    whole(log, 1, 100)
    log.groups[STILL].released = 8
    first = segment_of(finished(log).moves[0].new_position)
    released(log)
    assert log.segments[0].sequence == first, "all segments before the copies must be reclaimed"
    whole(log, 9, 100)
    # The group has regained its majority and appends again.
    put(log, STILL, 5, term=3)
    for _ in range(2):
        log.close()
        log = opened(tmp_path, LARGE)
        whole(log, 9, 105)
        assert headers(log, BUSY)[-1] == b"%d" % log.groups[BUSY].last_index
    log.groups[STILL].released = 8
    put(log, BUSY, 20)
    again = segment_of(finished(log, 105).moves[0].new_position)
    released(log)
    assert log.segments[0].sequence == again > first
    log.close()
    whole(opened(tmp_path, LARGE), 9, 105)


def test_entries_appended_during_relocation_stay_ordered_after_relocated_ones(tmp_path: Path) -> None:
    log = begun(tmp_path)
    copying = log.begin_copying(log.groups[STILL])
    assert copying is not None
    while step(log, copying, 100):
        put(log, STILL, 1, term=3)
    last = log.groups[STILL].last_index
    assert last > 110 and log.end_copying(copying)
    commit(log)
    released(log)
    assert log.segments[0].sequence == segment_of(copying.moves[0].new_position)
    whole(log, 9, last)
    log.close()
    whole(opened(tmp_path, LARGE), 9, last)


@pytest.mark.parametrize("ended", [False, True])
def test_entries_of_a_new_leader_override_relocated_entries(ended: bool, tmp_path: Path) -> None:
    log = begun(tmp_path)
    still = log.groups[STILL]
    copying = log.begin_copying(still)
    assert copying is not None
    while step(log, copying, 100):
        pass
    if ended:
        # The end of the relocation shares a batch with the truncation below.
        assert log.end_copying(copying)
    log.save(still, HardState(4, 1), [LogEntry(60, 4, COMMAND, b"new")], None)
    assert copying.cancelled is not ended
    commit(log)
    put(log, BUSY, 100)
    released(log)
    assert (log.segments[0].sequence == 1) is not ended, (
        "the originals must be kept exactly if the relocation was cancelled"
    )
    expected = [b"%d" % index for index in range(9, 60)] + [b"new"]
    expected[51 - 9] = pack_membership(CHANGED)
    assert [entry.header for entry in still.read(9, 60, 1 << 30)] == expected
    log.close()
    log = opened(tmp_path, LARGE)
    assert not log.damage and not log.groups[STILL].corrupt
    assert log.groups[STILL].last_index == 60
    assert [entry.header for entry in log.groups[STILL].read(9, 60, 1 << 30)] == expected


@pytest.mark.parametrize("how", ["removed", "made again", "replaced by a snapshot"])
def test_relocated_copies_of_discarded_entries_are_ignored(how: str, tmp_path: Path) -> None:
    log = begun(tmp_path)
    copying = log.begin_copying(log.groups[STILL])
    assert copying is not None and step(log, copying, 100)
    if how == "replaced by a snapshot":
        log.restore(log.groups[STILL], 200, 3, MEMBERS, None)
    else:
        log.remove_group(STILL)
    assert copying.cancelled
    commit(log)
    if how == "made again":
        log.create_group(STILL, MEMBERS)
        put(log, STILL, 3)
    log.close()
    log = opened(tmp_path, LARGE)
    assert not log.damage and not [state.corrupt for state in log.groups.values() if state.corrupt]
    found = log.groups.get(STILL)
    last = {"removed": None, "made again": 3, "replaced by a snapshot": 200}[how]
    assert (found.last_index if found is not None else None) == last


def test_relocation_is_cancelled_when_a_checkpoint_releases_its_entries(tmp_path: Path) -> None:
    log = begun(tmp_path)
    still = log.groups[STILL]
    copying = log.begin_copying(still)
    assert copying is not None
    for _ in range(4):
        step(log, copying, 100)
    still.released = 90
    released(log)
    assert copying.cancelled and still.base_index >= copying.next
    base = still.base_index
    log.close()
    log = opened(tmp_path, LARGE)
    whole(log, base + 1, 100)
    log.groups[STILL].released = 90
    assert finished(log).first == 91


def test_wal_recovers_after_the_first_segments_of_a_relocation_were_released(tmp_path: Path) -> None:
    """The state in the oldest segment records the last entry, but not which entries were relocated."""
    log = begun(tmp_path)
    # Make the copies begin in a later segment.
    put(log, BUSY, 40)
    copying = finished(log)
    released(log)
    ends = [
        move.index
        for move in copying.moves
        if segment_of(move.new_position) == segment_of(copying.moves[0].new_position)
    ]
    log.groups[STILL].released = ends[-1]
    released(log)
    assert log.segments[0].sequence > segment_of(copying.moves[0].new_position)
    whole(log, ends[-1] + 1, 100)
    log.close()
    log = opened(tmp_path, LARGE)
    whole(log, ends[-1] + 1, 100)
    log.groups[STILL].released = 100
    put(log, BUSY, 60)
    released(log)
    log.close()
    assert opened(tmp_path, LARGE).groups[STILL].base_index == 100


def test_other_writes_wait_while_relocation_needs_the_space(tmp_path: Path) -> None:
    log = opened(tmp_path)
    for group in (STILL, BUSY):
        log.create_group(group, MEMBERS)
    put(log, STILL, 30)
    put(log, BUSY, 200)
    assert log.stalled and log.pool.files == SMALL.max_size // SMALL.segment_size
    before = log.groups[BUSY].last_index
    copying = log.begin_copying(log.groups[STILL])
    assert copying is not None
    entries = log.groups[STILL].read(1, 30, 1 << 30)
    assert log.copy(copying, entries) == 0, "the log is full"
    log.suspend_appends()
    log.suspend_appends()
    for count in (10, 20):
        log.pool.prepare(beyond_limit=True)
        log.resume()
        assert log.copy(copying, entries[copying.next - 1 : count]) == 10
    log.copy(copying, entries[20:])
    assert log.groups[BUSY].last_index == before
    assert log.end_copying(copying)
    log.allow_appends()
    commit(log)
    assert log.groups[BUSY].last_index > before
    log.groups[BUSY].released = before
    assert len(log.reclaim_segments()[0]) >= 3, "the relocation must free the old segments"


@pytest.mark.parametrize(("copied", "replaced"), [(60, 59), (60, 60), (60, 61), (99, 100)])
def test_entries_before_a_truncation_survive_when_the_same_batch_ends_their_relocation(
    copied: int, replaced: int, tmp_path: Path
) -> None:
    log = begun(tmp_path)
    still = log.groups[STILL]
    copying = log.begin_copying(still)
    assert copying is not None
    while step(log, copying, copied):
        pass
    assert log.end_copying(copying)
    log.save(still, HardState(4, 1), [LogEntry(replaced, 4, COMMAND, b"new")], None)
    commit(log)
    expected = [entry.header for entry in still.read(9, replaced, 1 << 30)]
    put(log, BUSY, 100)
    released(log)
    log.close()
    log = opened(tmp_path, LARGE)
    assert not log.damage and not log.groups[STILL].corrupt
    assert [entry.header for entry in log.groups[STILL].read(9, replaced, 1 << 30)] == expected
