"""Crash the shared WAL at every write and sync, with the unsynced tail kept, lost, truncated or torn.

Across all groups, the recovered state must match some record between the last batch reported durable and the last one
written. Entries appended after recovery must survive as well.
"""

import copy
import random
from collections.abc import Callable

import pytest

from curve_storage.consensus.api import Membership
from curve_storage.consensus.config import LogConfig
from curve_storage.consensus.entry import COMMAND, CONFIG, HardState, LogEntry, pack_membership
from curve_storage.consensus.wal.disk import RealDisk
from curve_storage.consensus.wal.segment import erase
from curve_storage.consensus.wal.shared_log import SharedLog
from tests.simulation.crash.crash_sweep import Machine, SweepOs, mounted, on_simulated_disks
from tests.simulation.raft.disk import SimDisk, SimFile
from tests.simulation.runtime.disk import SimPath
from tests.simulation.runtime.loop import RUNNING

CONFIG_ = LogConfig(segment_size=32 * 1024, max_size=32 * 1024 * 8)
MEMBERS = Membership(voters=(1, 2, 3))

State = dict[int, tuple[int, int, int, tuple[tuple[int, int, bytes], ...], Membership]]
"""For each group: the term, vote, last index, entries as (index, term, header), and membership."""


class Model:
    """The expected state of all groups after each WAL record."""

    def __init__(self) -> None:
        self.groups: dict[int, tuple[int, int, int, dict[int, tuple[int, bytes]], list[tuple[int, Membership]]]] = {}
        self.history: list[State] = [{}]
        self.durable = 0

    def note(self) -> None:
        self.history.append(
            {
                group: (
                    term, vote, last,
                    tuple((index, *entry) for index, entry in sorted(entries.items())),
                    configs[-1][1],
                )
                for group, (term, vote, last, entries, configs) in self.groups.items()
            }
        )  # fmt: skip


class Workload:
    """Runs seeded random operations on a WAL, and copies the disk before and after each write and sync."""

    def __init__(self, seed: int, batches: int) -> None:
        self.rng = random.Random(seed)
        self.chance = random.Random(~seed)
        self.slow = 0
        """The group whose entries are not released, so that they must be relocated (see `_relocate`)."""
        self.relocated = 0
        self.replaced: dict[int, int] = {}
        """For each group with replacement entries that wait for space, the last index before them.

        A checkpoint cannot cover more than this index.
        """
        self.luck = random.Random(f"copies {seed}")
        self.in_steps = False
        self.copied = 0
        self.readable = 0
        """The WAL position up to which all records have been written to the disk."""
        self.disk = SimDisk()
        self.model = Model()
        self.points: list[tuple[dict[str, SimFile], int, int, dict[int, int]]] = []
        log = self.log = SharedLog(self.disk, CONFIG_, lambda: self.rng.getrandbits(32))
        log.open()
        for _ in range(batches):
            self._relocate()
            for _ in range(self.rng.randrange(1, 5)):
                self._copy_entries()
                self._act()
            self._commit()

    def _relocate(self) -> None:
        """Occasionally stall one group, so that its entries must be relocated, in one step or in several."""
        log = self.log
        if log.stalled:
            return
        state = log.groups.get(self.slow)
        if state is None or self.chance.random() < 0.2:
            self.slow = self.chance.choice((11, 12, 13, 0))
            self.in_steps = self.luck.random() < 0.6
        elif self.chance.random() < 0.5 and state.last_index > state.released >= state.base_index:
            entries = state.read(state.released + 1, state.last_index, 1 << 30)
            if not self.in_steps or self.luck.random() < 0.1:
                self.relocated += log.relocate(state, entries)

    def _copy_entries(self) -> None:
        """Relocate a few of the stalled group's entries to the end of the WAL, between other operations."""
        log = self.log
        state = log.groups.get(self.slow)
        if log.stalled or state is None or not self.in_steps or self.luck.random() < 0.3:
            return
        copying = log.begin_copying(state)
        if copying is None:
            return
        last = min(state.last_index, copying.next + self.luck.randrange(4))
        while last >= copying.next and state.position_of(last) >= self.readable:
            last -= 1
        if copying.next <= last and self.luck.random() < 0.9:
            log.copy(copying, state.read(copying.next, last, 1 << 30))
        elif copying.moves:
            self.copied += log.end_copying(copying)

    def _copy(self) -> None:
        files = {}
        for name, file in self.disk.files.items():
            twin = copy.copy(file)
            twin.durable = bytearray(file.durable)
            twin.view = bytearray(file.view)
            twin.unsynced = list(file.unsynced)
            files[name] = twin
        released = {group: log.released for group, log in self.log.groups.items()}
        self.points.append((files, self.model.durable, len(self.model.history) - 1, released))

    def _commit(self) -> None:
        log = self.log
        while log.pool.needs_more_files():
            log.pool.prepare()
        if log.stalled:
            self._release()
            log.resume()
        if not log.stalled:
            self.replaced.clear()
        batch = log.take_batch()
        if batch is None:
            return
        self._copy()
        for file, offset, buffers in batch.parts:
            file.write(offset, buffers)
            self._copy()
            file.sync()
            self._copy()
        log.finish(batch)
        self.readable = log.segments[-1].sequence << 32 | log.segments[-1].tail
        if not log.stalled:
            self.model.durable = len(self.model.history) - 1
        self._copy()
        if self.rng.random() < 0.3:
            self._release()

    def _release(self) -> None:
        for group, log in self.log.groups.items():
            if group == self.slow and not self.log.stalled:
                continue
            known = min(log.last_index, self.model.groups[group][2], self.replaced.get(group, log.last_index))
            log.released = max(log.released, known)
        files, _ = self.log.reclaim_segments()
        for file in files:
            erase(file)
            self._copy()
            file.sync()
            self.log.pool.add_free(file)
            self._copy()

    def _act(self) -> None:
        rng = self.rng
        model = self.model
        if len(model.groups) < 3:
            group = next(number for number in (11, 12, 13) if number not in model.groups)
            self.log.create_group(group, MEMBERS)
            model.groups[group] = (0, 0, 0, {}, [(0, MEMBERS)])
            model.note()
            return
        group = rng.choice(sorted(model.groups))
        log = self.log.groups[group]
        term, vote, last, _, configs = model.groups[group]
        action = rng.random()
        if action < 0.03 and log.released == last:
            self.log.remove_group(group)
            del model.groups[group]
            model.note()
            # Like the Raft host, make the removal durable before the group can be created again.
            self._commit()
        elif action < 0.08:
            index = last + rng.randrange(1, 50)
            membership = Membership(voters=(1, 2, 4), epoch=configs[-1][1].epoch + 1)
            self.log.begin_restore(log, index, term, membership, None)
            model.note()
            self._commit()
            if self.chance.random() < 0.3:
                # Abandon the Raft snapshot, so that the group continues with its old log.
                return
            self.log.restore(log, index, term, membership, None)
            model.groups[group] = (term, vote, index, {}, [(index, membership)])
            model.note()
            if self.chance.random() < 0.5:
                # Without this commit, new entries share the batch, or recovery completes the installation.
                self._commit()
        else:
            self._save(group)

    def _save(self, group: int) -> None:
        rng = self.rng
        model = self.model
        log = self.log.groups[group]
        term, vote, last, entries, configs = model.groups[group]
        hard = None
        if rng.random() < 0.3:
            term = term + 1
            vote = rng.randrange(4)
            hard = HardState(term, vote)
            model.groups[group] = (term, vote, last, entries, configs)
            model.note()
        first = last + 1
        if rng.random() < 0.15 and last > log.released:
            first = rng.randrange(log.released + 1, last + 1)
            entries = {index: entry for index, entry in entries.items() if index < first}
            configs = [configs[0], *[pair for pair in configs[1:] if pair[0] < first]]
            model.groups[group] = (term, vote, first - 1, entries, configs)
            model.note()
        new: list[LogEntry] = []
        for index in range(first, first + rng.randrange(1, 6)):
            kind = COMMAND
            header = rng.randbytes(rng.randrange(1, 60))
            if rng.random() < 0.05:
                membership = Membership(voters=(1, 2, 3), epoch=configs[-1][1].epoch + 1)
                kind = CONFIG
                header = pack_membership(membership)
                configs = [*configs, (index, membership)]
            new.append(LogEntry(index, max(term, 1), kind, header, rng.randbytes(rng.choice((0, 8, 700, 4096)))))
            entries = {**entries, index: (max(term, 1), header)}
            model.groups[group] = (term, vote, index, entries, configs)
            model.note()
        self.log.save(log, hard, new, None)
        if self.log.stalled and first <= last:
            self.replaced[group] = min(self.replaced.get(group, last), first - 1)


def observe(log: SharedLog) -> State:
    found: State = {}
    for group, state in log.groups.items():
        entries = (
            state.read(state.base_index + 1, state.last_index, 1 << 30) if state.last_index > state.base_index else []
        )
        found[group] = (
            state.term, state.vote, state.last_index,
            tuple((entry.index, entry.term, entry.header) for entry in entries),
            state.configs[-1][1],
        )  # fmt: skip
    return found


def matches(found: State, expected: State) -> bool:
    if found.keys() != expected.keys():
        return False
    for group, (term, vote, last, entries, membership) in found.items():
        want = expected[group]
        if (term, vote, last, membership) != (want[0], want[1], want[2], want[4]):
            return False
        known = {index: (index, entry_term, header) for index, entry_term, header in want[3]}
        if any(known.get(entry[0]) != entry for entry in entries):
            return False
        if len(entries) != last - (entries[0][0] - 1 if entries else last):
            return False
    return True


def keep(file: SimFile, rng: random.Random) -> None:
    file.sync()


def lose(file: SimFile, rng: random.Random) -> None:
    file.unsynced.clear()
    file.view[:] = file.durable


def tear(file: SimFile, rng: random.Random) -> None:
    file.crash(rng)


def cut(file: SimFile, rng: random.Random) -> None:
    for offset, data in file.unsynced:
        length = rng.randrange(len(data) + 1)
        file.durable[offset : offset + length] = data[:length]
    lose(file, rng)


def tail_first(file: SimFile, rng: random.Random) -> None:
    """Persist only the end of each unsynced write."""
    for offset, data in file.unsynced:
        start = rng.randrange(len(data) + 1)
        file.durable[offset + start : offset + len(data)] = data[start:]
    lose(file, rng)


FATES: tuple[Callable[[SimFile, random.Random], None], ...] = (keep, lose, tear, cut, tail_first)


def recover(files: dict[str, SimFile], rng: random.Random) -> SharedLog:
    disk = SimDisk()
    disk.files = files
    log = SharedLog(disk, CONFIG_, lambda: rng.getrandbits(32))
    log.open()
    assert not log.damage
    assert not [state.corrupt for state in log.groups.values() if state.corrupt]
    return log


def sweep(seed: int, batches: int) -> int:
    workload = Workload(seed, batches)
    history = workload.model.history
    recoveries = 0
    for number, (files, durable, written, released) in enumerate(workload.points):
        pending = any(file.unsynced for file in files.values())
        for variant, fate in enumerate(FATES if pending else FATES[:1]):
            rng = random.Random(seed * 100_000 + number * 10 + variant)
            twins = {}
            for name, file in files.items():
                twin = twins[name] = copy.copy(file)
                twin.durable = bytearray(file.durable)
                twin.view = bytearray(file.view)
                twin.unsynced = list(file.unsynced)
                fate(twin, rng)
            where = f"seed {seed}, operation {number}, {fate.__name__}"
            log = recover(twins, rng)
            found = observe(log)
            assert any(matches(found, history[at]) for at in range(written, durable - 1, -1)), where
            for group, state in log.groups.items():
                assert state.base_index <= released.get(group, state.base_index), f"{where}: entries are gone"
            recoveries += 1
            if not log.groups:
                continue
            # An entry that is appended after recovery must survive the next restart, and nothing else may change.
            group = sorted(log.groups)[0]
            state = log.groups[group]
            entry = LogEntry(state.last_index + 1, state.term + 1, COMMAND, b"after the crash", rng.randbytes(300))
            log.save(state, HardState(state.term + 1, 1), [entry], None)
            expected = dict(found)
            batch = log.take_batch()
            if batch is None or log.stalled:
                continue
            batch.write()
            log.finish(batch)
            old = found[group]
            expected[group] = (
                old[0] + 1, 1, old[2] + 1, (*old[3], (entry.index, entry.term, entry.header)), old[4]
            )  # fmt: skip
            again = observe(recover(twins, rng))
            assert matches(again, expected), f"{where}: after the next start"
            recoveries += 1
    return recoveries


def test_wal_recovers_from_a_crash_at_every_write_including_torn_writes() -> None:
    assert sum(sweep(seed, 25) for seed in (2, 5, 6)) >= 1500


def test_loss_of_the_newest_segment_is_noticed_after_a_crash_at_any_write() -> None:
    checked = 0
    for number, (files, *_) in enumerate(Workload(2, 25).points):
        rng = random.Random(number)
        for file in files.values():
            tear(file, rng)
        segments = recover(files, rng).segments
        if len(segments) < 2:
            continue
        disk = SimDisk()
        disk.files = {name: file for name, file in files.items() if file is not segments[-1].file}
        for file in disk.files.values():
            lose(file, rng)
        log = SharedLog(disk, CONFIG_)
        log.open()
        assert log.damage and all(state.corrupt for state in log.groups.values()), f"operation {number}"
        checked += 1
    assert checked >= 20


def test_segment_freed_by_a_killed_process_stays_free_after_power_loss() -> None:
    """The next process sees the segment as free in the page cache, but that is not yet durable."""
    disk = SimDisk()

    def begun() -> SharedLog:
        log = SharedLog(disk, CONFIG_)
        log.open()
        assert not log.damage
        return log

    log = begun()
    state = log.create_group(11, MEMBERS)
    for index in range(1, 31):
        while log.pool.needs_more_files():
            log.pool.prepare()
        log.save(state, None, [LogEntry(index, 1, COMMAND, b"", bytes(5000))], None)
        batch = log.take_batch()
        assert batch is not None
        batch.write()
        log.finish(batch)
    state.released = 30
    oldest = log.reclaim_segments()[0][0]
    # The process is killed before it syncs the erased segment.
    erase(oldest)
    log = begun()
    log.groups[11].released = 30
    files, _ = log.reclaim_segments()
    assert len(files) >= 2 and oldest not in files
    log.pool.recycle(files[0])
    for file in disk.files.values():
        lose(file, random.Random())
    assert begun().groups[11].last_index == 30


def test_segment_renamed_by_a_killed_process_keeps_its_name_after_power_loss(monkeypatch: pytest.MonkeyPatch) -> None:
    """The next process finds the file and may write to it although its directory entry is not yet durable."""
    for seed in range(8):
        os = SweepOs(random.Random(seed))
        with on_simulated_disks(os):
            machine = Machine("m")
            disk = mounted(machine)
            monkeypatch.setattr(RUNNING, "process", machine)
            path = SimPath("/m/log")

            def opened(path: SimPath = path) -> SharedLog:
                log = SharedLog(RealDisk(path), CONFIG_)  # type: ignore[arg-type]
                log.open()
                return log

            def put(log: SharedLog, index: int) -> None:
                log.save(log.groups[11], None, [LogEntry(index, 1, COMMAND, b"", bytes(9000))], None)
                batch = log.take_batch()
                assert batch is not None and not log.stalled
                batch.write()
                log.finish(batch)

            log = opened()
            log.create_group(11, MEMBERS)
            put(log, 1)
            with monkeypatch.context() as patch:
                # The process is killed before it syncs the directory.
                patch.setattr(RealDisk, "_sync_directory", lambda _: None)
                log.pool.prepare()
            log = opened()
            while len(log.segments) < 2:
                put(log, log.groups[11].last_index + 1)
            last = log.groups[11].last_index
            disk.lose_power(random.Random(seed))
            assert opened().groups[11].last_index == last


def test_crash_sweep_detects_a_wal_that_accepts_torn_records(monkeypatch) -> None:  # type: ignore[no-untyped-def]
    """The sweep must fail if record checksums are not verified."""
    from curve_storage.consensus.wal.segment_reader import SegmentReader

    monkeypatch.setattr(SegmentReader, "intact", lambda self, offset, record: True)
    try:
        sweep(2, 25)
    except Exception:
        return
    raise AssertionError("torn records were taken for good ones, and the sweep did not notice")
