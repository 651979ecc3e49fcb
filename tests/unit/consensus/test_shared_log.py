"""Test the shared WAL in a real directory: recovery, segment release, corruption and a full log."""

import errno
import os
from pathlib import Path

import pytest

from curve_storage.consensus.api import Membership
from curve_storage.consensus.config import LogConfig
from curve_storage.consensus.entry import COMMAND, CONFIG, HardState, LogEntry, pack_membership
from curve_storage.consensus.host.incarnation import next_incarnation
from curve_storage.consensus.wal.disk import RealDisk
from curve_storage.consensus.wal.record import HEADER_SIZE, MAX_CHAIN, SEGMENT, pack_header
from curve_storage.consensus.wal.shared_log import SharedLog
from curve_storage.errors import AlreadyExists, Corruption, DiskFailed
from tests.unit.consensus.log_harness import MEMBERS, SMALL, commit, headers, opened, put


def test_wal_contents_survive_a_restart(tmp_path: Path) -> None:
    log = opened(tmp_path)
    for group in (5, 6):
        log.create_group(group, MEMBERS)
        put(log, group, 10)
    changed = Membership(voters=(1, 2), learners=(4,), epoch=3)
    log.save(log.groups[5], HardState(4, 2), [LogEntry(11, 4, CONFIG, pack_membership(changed))], None)
    log.save(log.groups[6], None, [LogEntry(8, 2, COMMAND, b"other")], None)
    commit(log)
    log.close()
    log = opened(tmp_path)
    five = log.groups[5]
    six = log.groups[6]
    assert (five.term, five.vote, five.last_index, five.last_term) == (4, 2, 11, 4)
    assert five.configs == [(0, MEMBERS), (11, changed)]
    assert headers(log, 6) == [b"%d" % index for index in range(1, 8)] + [b"other"]
    assert six.restored(0).runs == [(1, 1), (8, 2)]
    with pytest.raises(AlreadyExists):
        log.create_group(5, MEMBERS)


def test_joining_replica_ignores_older_memberships_also_after_a_restart(tmp_path: Path) -> None:
    current = Membership(voters=(1, 2, 4), epoch=2)
    log = opened(tmp_path)
    log.save(log.create_group(5, current), None, [LogEntry(1, 1, CONFIG, pack_membership(MEMBERS))], None)
    log.restore(log.create_group(6, current), 50, 1, MEMBERS, None)
    commit(log)
    for _ in range(2):
        assert [log.groups[group].configs for group in (5, 6)] == [[(0, current)], [(50, current)]]
        log.close()
        log = opened(tmp_path)


def test_record_sequence_number_of_a_group_can_wrap_around(tmp_path: Path) -> None:
    log = opened(tmp_path)
    state = log.create_group(5, MEMBERS)
    commit(log)
    state.chain = MAX_CHAIN - 50
    put(log, 5, 80)
    # Release the first segment, which contains the gap in sequence numbers that this test has created.
    state.released = 40
    (first,) = log.reclaim_segments()[0]
    log.pool.recycle(first)
    log.close()
    log = opened(tmp_path)
    state = log.groups[5]
    assert not log.damage and not state.corrupt and state.chain < 50
    assert headers(log, 5)[-1] == b"80"
    put(log, 5, 5)
    log.close()
    assert opened(tmp_path).groups[5].last_index == 85


def test_retained_log_holds_any_number_of_membership_entries(tmp_path: Path) -> None:
    """Adding an unreachable member is retried indefinitely, and each attempt logs a membership."""
    config = LogConfig(segment_size=8 * SMALL.segment_size, max_size=64 * SMALL.segment_size)
    log = opened(tmp_path, config)
    state = log.create_group(5, MEMBERS)
    tried = Membership(voters=(1, 2, 3), learners=(4,))
    for index in range(1, 4001):
        packed = pack_membership(tried if index % 2 else MEMBERS)
        log.save(state, None, [LogEntry(index, 1, CONFIG, packed)], None)
        if index % 100 == 0:
            commit(log)
            state.released = index - 1
    assert len(log.segments) > 1 and state.base_index == 0
    log.close()
    restored = opened(tmp_path, config).groups[5].restored(3999)
    assert restored.last_index == 4000 and restored.configs[-2:] == [(3999, tried), (4000, MEMBERS)]


def test_segments_are_recycled_when_every_group_has_passed_them(tmp_path: Path) -> None:
    log = opened(tmp_path)
    for group in (5, 6):
        log.create_group(group, MEMBERS)
    put(log, 6, 1)
    put(log, 5, 60)
    assert len(log.segments) >= 2
    log.groups[5].released = 60
    assert log.groups_needing_oldest_segment() == [6]
    assert log.reclaim_segments() == ([], {})
    log.groups[6].released = 1
    files, bases = log.reclaim_segments()
    assert files and bases[6] == 1
    for file in files:
        log.pool.recycle(file)
    put(log, 5, 40)
    log.close()
    log = opened(tmp_path)
    assert not log.damage
    assert log.groups[5].last_index == 100
    assert log.groups[6].base_index == log.groups[6].last_index == 1
    assert headers(log, 5)[-1] == b"100"


def test_pin_on_already_reclaimed_entries_does_not_block_reclaiming_segments(tmp_path: Path) -> None:
    log = opened(tmp_path)
    log.create_group(5, MEMBERS)
    put(log, 5, 60)
    state = log.groups[5]
    state.released = 60
    assert log.reclaim_segments()[0]
    state.pinned = 10
    assert 10 < state.base_index < 60
    put(log, 5, 12)
    log.create_group(6, MEMBERS)
    put(log, 6, 25)
    log.groups[6].released = 25
    assert log.relocate(state, state.read(state.base_index + 1, 72, 1 << 20))
    commit(log)
    assert log.reclaim_segments()[0]


def test_segment_size_can_be_increased(tmp_path: Path) -> None:
    """Increasing the size is the remedy for some configuration errors."""
    log = opened(tmp_path)
    log.create_group(5, MEMBERS)
    put(log, 5, 60)
    larger = LogConfig(segment_size=3 * SMALL.segment_size, max_size=4 * SMALL.max_size)
    for last in (160, 260):
        log.close()
        log = opened(tmp_path, larger)
        put(log, 5, 100)
        assert not log.damage and headers(log, 5) == [b"%d" % number for number in range(1, last + 1)]
    log.groups[5].released = 200
    for file in log.reclaim_segments()[0]:
        # These files still have the former segment size.
        log.pool.recycle(file)
    put(log, 5, 200)
    log.close()
    log = opened(tmp_path, larger)
    assert not log.damage and headers(log, 5)[-1] == b"460"


@pytest.mark.parametrize("count", [20, 60])
def test_segment_size_can_be_decreased(count: int, tmp_path: Path) -> None:
    """Records beyond the new size in old segments are still read, including in the newest segment."""
    larger = LogConfig(segment_size=3 * SMALL.segment_size, max_size=4 * SMALL.max_size)
    log = opened(tmp_path, larger)
    log.create_group(5, MEMBERS)
    put(log, 5, count, size=3000)
    for last in (count, count + 10):
        log.close()
        log = opened(tmp_path)
        assert not log.damage and headers(log, 5) == [b"%d" % number for number in range(1, last + 1)]
        log.groups[5].released = last
        put(log, 5, 10, size=3000)


def test_released_segments_are_kept_for_lagging_members_while_there_is_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = opened(tmp_path)
    log.create_group(5, MEMBERS)
    put(log, 5, 80)
    log.groups[5].released = 80
    assert len(log.segments) == 3 and log.count_needed_segments() == 0 and log.groups_needing_oldest_segment() == []
    assert log.reclaim_segments(log.retained_segments) == ([], {})
    assert headers(log, 5)[0] == b"1"
    put(log, 5, 30)
    assert len(log.segments) == 4
    log.groups[5].released = 110
    files, _ = log.reclaim_segments(log.retained_segments)
    assert len(files) == 1 and len(log.segments) == 3
    # If the disk has no space for another file, fewer segments are retained.
    with monkeypatch.context() as patch:
        patch.setattr(log.pool, "_numbers", {1, 2, 3})
        patch.setattr(RealDisk, "create", lambda *_: (_ for _ in ()).throw(DiskFailed("no space")))
        with pytest.raises(DiskFailed):
            log.pool.prepare()
        assert log.retained_segments == 2


def test_stalled_group_does_not_pin_segments_of_other_groups(tmp_path: Path) -> None:
    log = opened(tmp_path)
    for group in (5, 6):
        log.create_group(group, MEMBERS)
    changed = Membership(voters=(1, 2), epoch=2)
    put(log, 5, 4)
    log.save(log.groups[5], HardState(3, 2), [LogEntry(5, 3, CONFIG, pack_membership(changed))], None)
    put(log, 5, 2, term=3)
    # The later entries cannot be committed, because the group has no majority.
    log.groups[5].released = 2
    for _ in range(12):
        put(log, 6, 20)
        assert not log.stalled
        log.groups[6].released = log.groups[6].last_index
        if log.count_needed_segments() > 1 and log.blocking_groups() == [5]:
            five = log.groups[5]
            entries = five.read(3, 7, 1 << 20)
            assert log.relocate(five, entries)
            assert not log.relocate(five, entries), "only one relocation of a group may be in progress"
            assert five.read(3, 7, 1 << 20)[0].header == b"3", (
                "reads must use the old position until the copy is written"
            )
            commit(log)
        for file in log.reclaim_segments()[0]:
            log.pool.recycle(file)
    assert log.segments[0].sequence > 5 and log.pool.files <= 4
    log.close()
    log = opened(tmp_path)
    five = log.groups[5]
    assert not log.damage and not five.corrupt
    assert (five.term, five.vote, five.base_index, five.last_index, five.last_term) == (3, 2, 2, 7, 3)
    assert [entry.term for entry in five.read(3, 7, 1 << 20)] == [1, 1, 3, 3, 3]
    assert five.configs[-1] == (5, changed)
    assert headers(log, 6)[-1] == b"240"


def test_entries_replaced_by_a_new_leader_are_not_relocated(tmp_path: Path) -> None:
    """Entries are read for relocation in another thread, so their replacements may already be durable."""
    log = opened(tmp_path)
    log.create_group(5, MEMBERS)
    put(log, 5, 4)
    five = log.groups[5]
    entries = five.read(2, 4, 1 << 20)
    log.save(five, HardState(2, 3), [LogEntry(index, 2, COMMAND, b"new") for index in (3, 4)], None)
    commit(log)
    assert not log.relocate(five, entries)
    assert log.relocate(five, five.read(2, 4, 1 << 20))
    commit(log)
    assert headers(log, 5) == [b"1", b"2", b"new", b"new"]


@pytest.mark.medium
def test_free_file_is_not_mistaken_for_a_segment_after_a_torn_write(tmp_path: Path) -> None:
    """The WAL must open cleanly with any mix of the old header, the erased header and a new one.

    The sequence numbers in the old and the new header differ in a single bit.
    """
    log = opened(tmp_path)
    log.create_group(5, MEMBERS)
    put(log, 5, 100)
    log.groups[5].released = 100
    files, _ = log.reclaim_segments()
    before = {file.name: (tmp_path / file.name).read_bytes() for file in files}
    for file in files:
        log.pool.recycle(file)
    log.close()
    (live,) = log.segments
    assert len(before) == 3 and live.sequence == 4
    for sequence, (name, old) in enumerate(before.items(), 1):
        free = (tmp_path / name).read_bytes()
        new = pack_header(SEGMENT, sequence + 4, 0x5EED, term=1, index=live.tail)
        torn = {f"erased up to {cut}": free[:cut] + old[cut:] for cut in range(1, HEADER_SIZE)}
        torn |= {f"erased from {cut}": old[:cut] + free[cut:] for cut in range(1, HEADER_SIZE)}
        torn |= {f"begun up to {cut}": new[:cut] + free[cut:] for cut in range(HEADER_SIZE)}
        torn |= {f"begun from {cut}": free[:cut] + new[cut:] + free[HEADER_SIZE:] for cut in range(1, HEADER_SIZE)}
        for what, data in torn.items():
            (tmp_path / name).write_bytes(data)
            log = opened(tmp_path)
            log.close()
            assert not log.damage and [segment.sequence for segment in log.segments] == [4], f"{name} {what}"
        (tmp_path / name).write_bytes(free)


def test_full_wal_defers_writes_until_segments_are_freed_and_reports_the_blocking_group(tmp_path: Path) -> None:
    log = opened(tmp_path)
    log.create_group(5, MEMBERS)
    put(log, 5, 200)
    assert log.stalled
    assert log.count_needed_segments() == 4 and log.groups_needing_oldest_segment() == [5]
    assert log.pool.files == SMALL.max_size // SMALL.segment_size
    written = log.groups[5].last_index
    assert written < 200
    for _ in range(10):
        log.groups[5].released = log.groups[5].last_index
        for file in log.reclaim_segments()[0]:
            log.pool.recycle(file)
        commit(log)
        if not log.stalled:
            break
    assert log.groups[5].last_index > written
    log.close()
    assert opened(tmp_path).groups[5].last_index > written


def test_removed_group_is_dropped_and_can_be_recreated_empty(tmp_path: Path) -> None:
    log = opened(tmp_path)
    log.create_group(5, MEMBERS)
    put(log, 5, 5)
    log.remove_group(5)
    commit(log)
    log.create_group(5, Membership(voters=(7,)))
    put(log, 5, 2)
    log.close()
    log = opened(tmp_path)
    assert log.groups[5].last_index == 2
    assert log.groups[5].configs == [(0, Membership(voters=(7,)))]


@pytest.mark.parametrize("made_again", [False, True])
def test_group_removed_during_snapshot_install_leaves_no_state(made_again: bool, tmp_path: Path) -> None:
    log = opened(tmp_path)
    group = log.create_group(7, MEMBERS)
    put(log, 7, 5)
    log.begin_restore(group, 50, 3, MEMBERS, None)
    commit(log)
    log.remove_group(7)
    commit(log)
    if made_again:
        log.create_group(7, MEMBERS)
        put(log, 7, 3)
    ended: list[str] = []
    log.restore(group, 50, 3, MEMBERS, "ended")
    batch = log.take_batch()
    assert batch is not None
    batch.write()
    log.finish(batch)
    ended += batch.tokens
    assert ended == ["ended"], "the installation's token must still be completed"
    log.close()
    again = opened(tmp_path)
    assert {number: (each.last_index, each.corrupt) for number, each in again.groups.items()} == (
        {7: (3, "")} if made_again else {}
    )


def flip(path: Path, offset: int) -> None:
    with path.open("r+b") as file:
        file.seek(offset)
        byte = file.read(1)
        file.seek(offset)
        file.write(bytes([byte[0] ^ 0x10]))


def place(log: SharedLog, group: int, index: int) -> tuple[str, int]:
    state = log.groups[group]
    position = state._positions[index - state.base_index - 1]
    return log._file(position >> 32).name, position & 0xFFFFFFFF


@pytest.mark.parametrize("where", [HEADER_SIZE + 300, 20], ids=["data", "header"])
def test_corrupt_record_marks_only_its_own_group_corrupt(tmp_path: Path, where: int) -> None:
    log = opened(tmp_path)
    for group in (5, 6):
        log.create_group(group, MEMBERS)
    for _ in range(5):
        put(log, 5, 1)
        put(log, 6, 1)
    name, offset = place(log, 5, 3)
    log.close()
    flip(tmp_path / name, offset + where)
    log = opened(tmp_path)
    assert log.groups[5].corrupt
    assert not log.groups[6].corrupt
    assert headers(log, 6) == [b"%d" % index for index in range(1, 6)]
    assert len(log.damage) == 1 and name in log.damage[0]
    # The group must stay marked as corrupt after the damaged segment has been recycled.
    put(log, 6, 60)
    log.groups[6].released = 65
    for file in log.reclaim_segments()[0]:
        log.pool.recycle(file)
    log.close()
    log = opened(tmp_path)
    assert log.groups[5].corrupt and not log.groups[6].corrupt


def test_corrupt_header_of_a_groups_last_record_marks_the_group_corrupt(tmp_path: Path) -> None:
    """The group has no later record that would reveal the gap. The other groups have, which proves them intact."""
    log = opened(tmp_path)
    for group in (5, 6, 7):
        log.create_group(group, MEMBERS)
        put(log, group, 3)
    put(log, 6, 2)
    name, offset = place(log, 5, 3)
    log.close()
    flip(tmp_path / name, offset + 4)
    log = opened(tmp_path)
    assert log.groups[5].corrupt
    assert not log.groups[6].corrupt and not log.groups[7].corrupt


def test_segment_with_a_corrupt_header_is_not_mistaken_for_a_free_file(tmp_path: Path) -> None:
    log = opened(tmp_path)
    log.create_group(5, MEMBERS)
    put(log, 5, 60)
    name = log.segments[-1].file.name
    log.close()
    flip(tmp_path / name, 4)
    log = opened(tmp_path)
    assert log.damage
    assert log.groups[5].last_index == 60 or log.groups[5].corrupt


def test_corruption_found_while_reading_raises_an_error_that_names_the_group(tmp_path: Path) -> None:
    log = opened(tmp_path)
    log.create_group(5, MEMBERS)
    put(log, 5, 5)
    name, offset = place(log, 5, 2)
    flip(tmp_path / name, offset + HEADER_SIZE + 10)
    with pytest.raises(Corruption, match="group 5"):
        log.groups[5].read(1, 5, 1 << 20)


def test_corrupt_last_record_is_dropped_as_a_torn_write(tmp_path: Path) -> None:
    log = opened(tmp_path)
    log.create_group(5, MEMBERS)
    put(log, 5, 5)
    name, offset = place(log, 5, 5)
    log.close()
    flip(tmp_path / name, offset + HEADER_SIZE + 10)
    log = opened(tmp_path)
    assert not log.damage
    assert log.groups[5].last_index == 4 and not log.groups[5].corrupt


def test_wal_directory_and_file_errors_raise_disk_failed(tmp_path: Path) -> None:
    blocked = tmp_path / "file"
    blocked.write_text("no directory")
    with pytest.raises(DiskFailed, match="file"):
        RealDisk(blocked / "log")
    with pytest.raises(DiskFailed):
        RealDisk(tmp_path).open("missing")


def test_partially_created_segment_is_ignored(tmp_path: Path) -> None:
    log = opened(tmp_path)
    log.create_group(5, MEMBERS)
    put(log, 5, 1)
    log.close()
    (tmp_path / "segment-0009.log.new").write_bytes(b"x" * 100)
    log = opened(tmp_path)
    assert log.groups[5].last_index == 1
    assert not list(tmp_path.glob("*.new"))


def test_incarnation_still_increases_after_any_bit_flip(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # Skip fsync, because the test writes thousands of files.
    monkeypatch.setattr(os, "fsync", lambda _descriptor: None)
    path = tmp_path / "incarnation"
    for number in (1, 2, 3):
        assert next_incarnation(path) == number
    good = path.read_bytes()
    for bit in range(8 * len(good)):
        corrupted = bytearray(good)
        corrupted[bit // 8] ^= 1 << bit % 8
        path.write_bytes(corrupted)
        assert next_incarnation(path, lambda: 1.7e9) > 3
        assert next_incarnation(path, lambda: 0.0) > 1.7e15, (
            "later incarnations must continue from the clock-based number"
        )


def test_existing_incarnation_file_can_be_updated_on_a_full_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "incarnation"
    assert next_incarnation(path) == 1

    def full(source: Path, target: Path) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "rename", full)
    assert [next_incarnation(path) for _ in range(12)] == list(range(2, 14))
    path.unlink()
    with pytest.raises(DiskFailed, match="No space left"):
        next_incarnation(path)
