"""Test single bit flips in every structure of the shared WAL, in the middle and at the tail.

Each group must either recover exactly what it acknowledged, or be marked corrupt with the location reported.
"""

import random
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from curve_storage.consensus.entry import COMMAND, CONFIG, HardState, LogEntry, pack_membership
from curve_storage.consensus.wal import record as log_record
from curve_storage.consensus.wal.record import HEADER_SIZE, RecordHeader, is_seal, unpack_header
from curve_storage.consensus.wal.shared_log import SharedLog
from curve_storage.errors import Corruption
from tests.unit.consensus.log_harness import MEMBERS, commit, opened, put

GROUPS = (5, 6, 7)
NAMES = {
    value: name
    for name, value in vars(log_record).items()
    if name in ("SEGMENT", "BATCH", "ENTRY", "STATE", "HARD", "TRUNCATE", "CREATE", "RESTORE_BEGIN", "RESTORE")
    or name in ("COPY", "COPIED", "COPY_END")
}

Promise = tuple[int, int, int, tuple[tuple[int, bytes, bytes], ...]]


def promise(log: SharedLog, group: int) -> Promise:
    """Return the term, vote, last index and entries that a replica acknowledged.

    Raises:
        Corruption: The entries are unreadable.
    """
    state = log.groups[group]
    entries = state.read(state.base_index + 1, state.last_index, 1 << 30) if state.last_index > state.base_index else []
    found = tuple((entry.index, bytes(entry.header), bytes(entry.payload)) for entry in entries)
    return state.term, state.vote, state.last_index, found


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Create a WAL of two segments that has every kind of record, in the state that an idle server leaves."""
    path = tmp_path_factory.mktemp("log")
    log = opened(path)
    for group in GROUPS:
        log.create_group(group, MEMBERS)
    commit(log)
    for index in range(1, 16):
        for group in GROUPS:
            state = log.groups[group]
            log.save(state, None, [LogEntry(index, 1, COMMAND, b"h%d" % index, bytes([group]) * 700)], None)
            commit(log)
    assert len(log.segments) == 2
    five, six, seven = (log.groups[group] for group in GROUPS)
    # This truncates entries 14 and 15.
    log.save(five, HardState(4, 2), [LogEntry(14, 4, CONFIG, pack_membership(MEMBERS))], None)
    commit(log)
    log.begin_restore(seven, 40, 3, MEMBERS, None)
    commit(log)
    log.restore(seven, 40, 3, MEMBERS, None)
    commit(log)
    six.released = 12
    copying = log.begin_copying(six)
    assert copying is not None and log.copy(copying, six.read(13, 15, 1 << 30)) == 3 and log.end_copying(copying)
    commit(log)
    log.save(six, HardState(9, 3), [], None)
    commit(log)
    assert not log.mark_end_if_idle() and log.mark_end_if_idle(), (
        "the WAL must be marked only after a whole idle interval"
    )
    commit(log)
    assert not log.mark_end_if_idle(), "a marked WAL must not be marked again"
    assert not log.stalled, "the fixture must fit into the WAL"
    log.close()
    return path


def records(path: Path) -> list[tuple[Path, int, RecordHeader]]:
    found = []
    for file in sorted(path.glob("segment-*.log")):
        data = file.read_bytes()
        offset = 0
        while (record := unpack_header(data, offset)) is not None:
            found.append((file, offset, record))
            offset += record.length
    return found


def check(work: Path, good: dict[int, Promise], what: str, *, named: bool) -> set[str]:
    """Return the outcomes for the groups: "whole" (intact), "condemned" (marked corrupt) or both."""
    log = opened(work)
    try:
        outcomes = set()
        for group, expected in good.items():
            state = log.groups.get(group)
            assert state is not None, f"{what}: group {group} is forgotten"
            if state.corrupt:
                assert log.damage or "damaged" in state.corrupt, f"{what}: {state.corrupt}"
                outcomes.add("condemned")
                continue
            try:
                found = promise(log, group)
            except Corruption as error:
                assert f"group {group}" in error.what and error.where and error.todo
                outcomes.add("condemned")
                continue
            assert found == expected, f"{what}: group {group} is not as it was"
            outcomes.add("whole")
        assert bool(log.damage) == named, f"{what}: {log.damage}"
        assert all("segment" in place for place in log.damage)
        return outcomes
    finally:
        log.close()


@pytest.mark.medium
def test_bit_flip_in_any_wal_structure_leaves_each_group_intact_or_marked_corrupt(
    original: Path, tmp_path: Path
) -> None:
    rng = random.Random(4)
    work = tmp_path / "log"
    shutil.copytree(original, work)
    log = opened(work)
    good = {group: promise(log, group) for group in GROUPS}
    log.close()
    shutil.rmtree(work)
    shutil.copytree(original, work)
    everything = records(work)
    assert {NAMES[record.type] for _, _, record in everything} == set(NAMES.values())
    last = everything[-1]
    condemned: dict[str, int] = {}
    flips = 0
    for file, offset, record in everything:
        kind = NAMES[record.type]
        alike = [one for one in everything if one[2].type == record.type]
        middle = (file, offset, record) not in (alike[0], alike[-1], everything[-2])
        # Flip every header byte of the first and last record of each kind and of the last two records overall. Sample
        # two bytes of the other records.
        places = rng.sample(range(HEADER_SIZE), 2) if middle else list(range(HEADER_SIZE))
        if record.data_length:
            places += [HEADER_SIZE + rng.randrange(record.data_length) for _ in range(1 if middle else 8)]
        for place in places:
            bit = 1 << rng.randrange(8)
            with file.open("r+b") as stream:
                before = file.read_bytes()
                stream.seek(offset + place)
                stream.write(bytes([before[offset + place] ^ bit]))
            mark = (file, offset, record) == last or is_seal(record)
            outcome = check(work, good, f"{kind} at {file.name} {offset}, byte {place}", named=not mark)
            if "condemned" in outcome:
                assert not mark, "end marks and seals hold no data, so their corruption must not affect any group"
                condemned[kind] = condemned.get(kind, 0) + 1
            flips += 1
            file.write_bytes(before)
            for other in work.glob("segment-*.log"):
                if other.name != file.name:
                    shutil.copyfile(original / other.name, other)
    assert {"ENTRY", "HARD", "TRUNCATE", "RESTORE_BEGIN", "RESTORE", "COPY", "COPIED", "COPY_END"} <= condemned.keys()
    print(f"{flips} flipped bits, all found; those that condemned a replica, by kind of record: {condemned}")


def test_corrupt_last_batch_without_an_end_mark_is_treated_as_a_torn_write(original: Path, tmp_path: Path) -> None:
    """This shows why the end mark exists. The test fails if recovery ever stops needing it."""
    work = tmp_path / "log"
    shutil.copytree(original, work)
    *_, (hard_file, hard, _), (file, offset, mark) = records(work)
    assert mark.type == log_record.BATCH and not mark.data_length
    data = bytearray(file.read_bytes())
    data[offset : offset + mark.length] = bytes(mark.length)
    data[hard + 20] ^= 1
    assert hard_file == file
    file.write_bytes(data)
    log = opened(work)
    assert not log.damage and log.groups[6].vote == 0, "without the end mark, the vote is expected to be lost silently"
    log.close()


def test_only_segment_is_not_mistaken_for_a_free_file_when_its_header_is_corrupt(tmp_path: Path) -> None:
    log = opened(tmp_path)
    log.create_group(5, MEMBERS)
    commit(log)
    log.save(log.groups[5], HardState(4, 2), [LogEntry(1, 4, COMMAND, b"h", b"p")], None)
    commit(log)
    good = {5: promise(log, 5)}
    log.close()
    file = tmp_path / "segment-0001.log"
    data = file.read_bytes()
    for place in range(HEADER_SIZE):
        file.write_bytes(data[:place] + bytes([data[place] ^ 8]) + data[place + 1 :])
        check(tmp_path, good, f"byte {place}", named=True)


def test_recreated_replica_is_not_lost_when_its_predecessors_removal_record_is_corrupt(tmp_path: Path) -> None:
    """Otherwise an empty replica would take its place, and its vote would be lost."""
    log = opened(tmp_path)
    for group in (5, 6):
        log.create_group(group, MEMBERS)
    commit(log)
    log.remove_group(5)
    commit(log)
    while len(log.segments) < 2:
        log.save(log.groups[6], None, [LogEntry(log.groups[6].last_index + 1, 1, COMMAND, b"h", bytes(1000))], None)
        commit(log)
    log.create_group(5, MEMBERS)
    commit(log)
    log.save(log.groups[5], HardState(4, 2), [LogEntry(1, 4, COMMAND, b"h", b"p")], None)
    commit(log)
    log.mark_end()
    good = {group: promise(log, group) for group in (5, 6)}
    log.close()
    file, offset, _ = next(found for found in records(tmp_path) if found[2].type == log_record.REMOVE)
    data = bytearray(file.read_bytes())
    data[offset + 30] ^= 1
    file.write_bytes(data)
    assert check(tmp_path, good, "the end of group 5", named=True) == {"condemned", "whole"}


def test_zeroed_first_page_of_the_newest_segment_marks_groups_corrupt(original: Path, tmp_path: Path) -> None:
    """A write that the disk acknowledged and lost leaves the zeros of a new file."""
    work = tmp_path / "log"
    shutil.copytree(original, work)
    log = opened(work)
    good = {group: promise(log, group) for group in GROUPS}
    newest = work / log.segments[-1].file.name
    log.close()
    data = newest.read_bytes()
    newest.write_bytes(bytes(4096) + data[4096:])
    assert "condemned" in check(work, good, "the first page", named=True)


def write_segments(path: Path, count: int) -> list[Path]:
    """Fill a WAL with entries of group 5 until it has `count` segments, vote in the last, and return their files."""
    log = opened(path)
    for group in (5, 6):
        log.create_group(group, MEMBERS)
    while len(log.segments) < count:
        put(log, 5, 1)
    log.save(log.groups[6], HardState(4, 2), [], None)
    commit(log)
    log.close()
    return [path / segment.file.name for segment in log.segments]


LOSSES: dict[str, Callable[[Path], object]] = {
    "deleted": Path.unlink,
    "zeroed": lambda file: file.write_bytes(bytes(file.stat().st_size)),
    "overwritten": lambda file: file.write_bytes(random.Random(1).randbytes(file.stat().st_size)),
}


@pytest.mark.parametrize("lost", [1, 2])
@pytest.mark.parametrize("loss", LOSSES)
def test_loss_of_the_newest_segments_marks_groups_corrupt(tmp_path: Path, loss: str, lost: int) -> None:
    for file in write_segments(tmp_path, 4)[-lost:]:
        LOSSES[loss](file)
    # The first start ends before it has written anything.
    opened(tmp_path).close()
    log = opened(tmp_path)
    assert log.groups[5].corrupt and log.groups[6].corrupt and "missing" in log.damage[0] and log.may_have_lost_groups
    # Group 5 is rebuilt. That must not remove the evidence against group 6.
    log.remove_group(5)
    commit(log)
    log.create_group(5, MEMBERS)
    put(log, 5, 3)
    log.close()
    log = opened(tmp_path)
    assert log.groups[6].corrupt and not log.groups[5].corrupt and log.groups[5].last_index == 3
    log.close()


def test_recovery_writes_the_seal_that_a_crash_has_prevented(tmp_path: Path) -> None:
    _, newest = write_segments(tmp_path, 2)
    ((file, offset, _),) = (found for found in records(tmp_path) if is_seal(found[2]))
    data = file.read_bytes()
    file.write_bytes(data[:offset] + bytes(len(data) - offset))
    log = opened(tmp_path)
    assert not log.damage
    log.close()
    newest.unlink()
    log = opened(tmp_path)
    assert log.groups[6].corrupt
    log.close()


@pytest.mark.parametrize("ends_earlier", [True, False])
def test_missing_segment_affects_only_the_groups_that_had_records_in_it(tmp_path: Path, ends_earlier: bool) -> None:
    """The missing segment ends at another offset than the one before it."""
    log = opened(tmp_path)
    for group in (5, 6):
        log.create_group(group, MEMBERS)
    # Group 6 fills the first segment, and group 5 the second, which it starts with an entry too large for the first.
    put(log, 6, 26 if ends_earlier else 16)
    put(log, 5, 1, size=16300)
    while len(log.segments) < 3:
        put(log, 5, 1, size=16300 if ends_earlier else 1000)
    first, second, _ = log.segments
    assert 5 not in first.last_index_of and (second.tail < first.tail) == ends_earlier
    good = promise(log, 6)
    log.close()
    (tmp_path / second.file.name).unlink()
    log = opened(tmp_path)
    assert log.groups[5].corrupt and not log.groups[6].corrupt and promise(log, 6) == good
    assert log.damage == ["segments 2…2 are missing"]
    log.close()


def test_bit_flip_in_a_free_segment_affects_no_group(tmp_path: Path) -> None:
    original = tmp_path / "original"
    log = opened(original)
    log.create_group(5, MEMBERS)
    state = log.groups[5]

    def write(count: int) -> None:
        for index in range(state.last_index + 1, state.last_index + 1 + count):
            log.save(state, None, [LogEntry(index, 1, COMMAND, b"%d" % index, bytes(1000))], None)
            commit(log)

    write(60)
    state.released = 55
    files, _ = log.reclaim_segments()
    assert files
    for file in files:
        log.pool.recycle(file)
    live = {segment.file.name for segment in log.segments}
    log.close()
    free = [path.name for path in original.glob("segment-*.log") if path.name not in live]
    assert {file.name for file in files} <= set(free) and len(free) > len(files), (
        "the free files must include recycled ones and a new one"
    )
    for name in free:
        for place in [*range(HEADER_SIZE), 5000]:
            work = tmp_path / "log"
            shutil.copytree(original, work)
            data = bytearray((work / name).read_bytes())
            data[place] ^= 1 << place % 8
            (work / name).write_bytes(data)
            log = opened(work)
            state = log.groups[5]
            assert not log.damage and not state.corrupt and state.last_index == 60
            if place % 16 == 0:
                # Write enough to reuse the free files.
                write(60)
                log.close()
                log = opened(work)
                assert not log.damage and log.groups[5].last_index == 120
            log.close()
            shutil.rmtree(work)
