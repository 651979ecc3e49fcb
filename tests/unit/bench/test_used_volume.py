"""Test that the jobs of the block benchmarks reach the whole volume, and only its written blocks."""

import shutil
from pathlib import Path

import pytest

from bench.harness import block_jobs
from bench.harness.used_volume import Areas, UsedVolume
from curve_storage.units import BLOCK_SIZE, MiB

AREAS = Areas(large=64 * MiB, small=MiB)


def written_offsets(path: Path) -> set[int]:
    data = path.read_bytes()
    empty = bytes(BLOCK_SIZE)
    return {offset for offset in range(0, len(data), BLOCK_SIZE) if data[offset : offset + BLOCK_SIZE] != empty}


@pytest.mark.skipif(shutil.which("fio") is None, reason="needs fio")
def test_random_jobs_read_blocks_that_were_written_before_the_snapshot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "volume"
    with file.open("wb") as opened:
        opened.truncate(AREAS.large)
    log = tmp_path / "requests"
    # Not every temporary directory supports direct I/O.
    monkeypatch.setattr(block_jobs, "target_arguments", lambda target, place: [f"--filename={place}"])
    volume = UsedVolume("file", str(file), AREAS, tmp_path / "fio.json")
    snapshots: list[set[int]] = []
    volume.prepare(lambda: snapshots.append(written_offsets(file)), log_size=0)
    large_area = set(range(0, AREAS.large, AREAS.stride))
    assert snapshots == [large_area | set(range(0, AREAS.small, BLOCK_SIZE))] == [written_offsets(file)]

    job = block_jobs.Job("read_4k_qd1", ("--rw=randread", "--bs=4k", "--number_ios=200", f"--write_iolog={log}"))
    volume.run(job, 60, once=True)
    offsets = {int(line.split()[-2]) for line in log.read_text().splitlines() if " read " in line}
    assert offsets <= large_area and max(offsets) - min(offsets) > AREAS.large / 2


def test_volume_must_be_a_multiple_of_the_small_area() -> None:
    with pytest.raises(ValueError, match="multiple"):
        Areas(large=5 * MiB, small=2 * MiB)
