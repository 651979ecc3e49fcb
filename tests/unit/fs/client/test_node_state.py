"""Test that the state in a mount's directory stays valid wherever its data process is killed."""

import random
from pathlib import Path
from typing import Any

import pytest

from curve_storage.fs.client import handles
from curve_storage.fs.client.data import staging
from curve_storage.fs.client.data.extents import ExtentMap
from curve_storage.fs.client.handles import HandleTable
from curve_storage.fs.client.write_behind.journal import Journal, JournalEntry
from curve_storage.fs.protocol.checksums import encode_checksums
from curve_storage.fs.protocol.model import PIECE_SIZE
from curve_storage.fs.protocol.requests.base import Reply, encode
from curve_storage.fs.protocol.requests.leases import ReleaseInode
from curve_storage.units import MiB
from curve_storage.volumehost.fs import mount_state


@pytest.mark.parametrize("seed", range(5))
def test_latest_overlapping_extent_wins(seed: int) -> None:
    rng = random.Random(seed)
    model = [0] * 60
    extents: ExtentMap[int] = ExtentMap()
    for number in range(1, 40):
        start = rng.randrange(55)
        end = start + rng.randint(1, 5)
        extents.cover(start, end, number)
        model[start:end] = [number] * (end - start)
        low, high = sorted(rng.sample(range(61), 2))
        shown = {at: what for first, last, what in extents.within(low, high) for at in range(first, last)}
        assert [shown.get(at, 0) for at in range(low, high)] == model[low:high] and all(
            low <= at < high for at in shown
        )
        runs = list(extents.runs())
        assert [at for first, last in runs for at in range(first, last)] == [at for at in range(60) if model[at]]
        assert not {first for first, _ in runs} & {last for _, last in runs}


def test_a_staged_write_is_whole_or_absent(tmp_path: Path) -> None:
    stage = staging.StagingFile(tmp_path, 7, 1)
    stage.write(10, memoryview(b"first"), 1)
    first = stage.size
    stage.write(12, memoryview(b"second"), 2)
    whole = (tmp_path / "7.1").read_bytes()
    stage.close()
    for cut in range(first, len(whole) + 1):
        (tmp_path / "7.1").write_bytes(whole[:cut])
        (found,) = staging.load_all(tmp_path)[7]
        found.write(9, memoryview(b">"), 3)
        found.close()
        (again,) = staging.load_all(tmp_path)[7]
        assert again.read_unverified(9, 100) == (b">fisecond" if cut == len(whole) else b">first")
        again.close()


def test_bit_flip_in_any_byte_of_a_recovered_staging_file_is_detected(tmp_path: Path) -> None:
    stage = staging.StagingFile(tmp_path, 7, 1)
    for offset in (0, 4):
        stage.write(offset, memoryview(b"data"), 1)
    stage.mark_committed(1)
    stage.close()
    whole = (tmp_path / "7.1").read_bytes()
    for at in range(len(whole)):
        (tmp_path / "7.1").write_bytes(whole[:at] + bytes((whole[at] ^ 4,)) + whole[at + 1 :])
        successor = staging.StagingFile(tmp_path, 7, 1)
        with pytest.raises(OSError, match="corrupt"):
            successor.check_recovered()
            successor.read_verified(1, 7)
        successor.close()


@pytest.mark.parametrize(
    "writes",
    [
        [(0, 2 * PIECE_SIZE), (2 * PIECE_SIZE, 3 * PIECE_SIZE)],
        [(0, 100), (100, 2 * PIECE_SIZE), (100 + 2 * PIECE_SIZE, 3 * PIECE_SIZE)],
        [(0, 5 * PIECE_SIZE), (10, 20), (PIECE_SIZE, 2 * PIECE_SIZE)],
        [(at, 100) for at in range(0, 200_000, 100)],
        [(at, 100) for at in reversed(range(0, 1000, 100))],
    ],
    ids=["aligned", "unaligned", "overwritten", "more than IOV_MAX", "backwards"],
)
def test_upload_reads_staged_data_and_detects_its_corruption(tmp_path: Path, writes: list[tuple[int, int]]) -> None:
    rng = random.Random(1)
    stage = staging.StagingFile(tmp_path, 7, 1)
    content = bytearray(max(offset + length for offset, length in writes))
    ends = []
    for offset, length in writes:
        content[offset : offset + length] = data = rng.randbytes(length)
        stage.write(offset, memoryview(data), 1)
        ends.append(stage.size)
    buffer = memoryview(bytearray(len(content)))
    assert stage.read_into(0, buffer) == encode_checksums(content) and buffer == content
    assert stage.read_into(150, buffer[:-300]) == encode_checksums(content[150:-150])
    assert buffer[:-300] == stage.read_verified(150, len(content) - 300) == content[150:-150]
    whole = (tmp_path / "7.1").read_bytes()
    flips = [whole[: end - 1] + bytes((whole[end - 1] ^ 1,)) + whole[end:] for end in (ends[0], ends[1], ends[-1])]
    for damaged in (*flips, whole[:-1]):
        (tmp_path / "7.1").write_bytes(damaged)
        with pytest.raises(OSError, match="corrupt"):
            stage.read_into(0, buffer)
        with pytest.raises(OSError, match="corrupt"):
            stage.read_verified(0, len(content))
    stage.close()


@pytest.mark.parametrize("size", [100, MiB, 2 * MiB])
@pytest.mark.parametrize("generation", [1, 2], ids=["same process", "next process"])
async def test_corrupt_staged_write_is_not_committed(world: Any, size: int, generation: int) -> None:
    mount = world.mount(1)
    handle = await mount.open()
    await mount.write(b"x" * size)
    (path,) = (world.folder / "mount1" / "staged").iterdir()
    path.write_bytes(path.read_bytes()[:-1] + b"y")
    with pytest.raises(OSError, match="Input/output error"):
        await (mount if generation == 1 else world.mount(1, generation)).sync(handle)
    assert await world.mount(2).read() == b"" and not list(world.store.glob("*/*"))


def test_a_mounts_state_is_repaired_from_its_copy(tmp_path: Path) -> None:
    state = mount_state.MountState(77, "shared", "/mnt", generation=5)
    mount_state.save(tmp_path, state)
    file = tmp_path / mount_state.STATE
    whole = file.read_text()
    file.write_text(whole.replace('"generation": 5', '"generation": 4'))
    assert mount_state.load(tmp_path) == state and file.read_text() == whole


def test_open_handles_and_their_locks_are_restored_from_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handles, "_COMPACTION_THRESHOLD", 10)
    known = HandleTable(tmp_path / "handles")
    known.on_open(7, 1)
    known.on_lock(7, 1, 100)
    known.on_open(8, 2)
    known.on_lock(8, 2, 200)
    known.on_unlock(8, 200)
    for handle in range(10, 100):
        known.on_open(9, handle)
        known.on_release(9, handle)
    known.close()
    assert (tmp_path / "handles").stat().st_size < 1000
    again = HandleTable(tmp_path / "handles")
    assert (again.by_inode, again.ever_locked) == ({7: {1: {100}}, 8: {2: set()}}, {7, 8})
    again.close()


def _write_journal(directory: Path, name: str) -> Journal:
    (directory / "journals").mkdir(parents=True, exist_ok=True)
    journal = Journal(directory / "journals" / name)
    for ino in range(3):
        journal.append(JournalEntry(0, ReleaseInode(ino), encode(Reply()), []))
    journal.close()
    return journal


def test_journal_entry_is_valid_only_at_its_original_position(tmp_path: Path) -> None:
    journal = _write_journal(tmp_path / "a", "0.1")
    data = journal.path.read_bytes()
    size = journal.size // 3
    others = [_write_journal(tmp_path / "a", "0.2"), _write_journal(tmp_path / "b", "0.1")]
    for rest in (data[2 * size :], data[:size], *(each.path.read_bytes()[size:] for each in others)):
        journal.path.write_bytes(data[:size] + rest)
        assert len(journal.read()) == 1


@pytest.mark.parametrize("count", range(5))
def test_truncated_journal_keeps_its_first_entries(tmp_path: Path, count: int) -> None:
    journal = _write_journal(tmp_path, "0.1")
    journal.truncate(count)
    journal.close()
    assert [entry.command for entry in journal.read()] == [ReleaseInode(ino) for ino in range(min(count, 3))]
