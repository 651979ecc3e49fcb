"""Test large writes to the write-ahead log, which bypass the page cache, on a real file system."""

import errno
import os
import random
from pathlib import Path
from typing import Any

import pytest

from curve_storage.consensus.wal.direct_io import MIN_DIRECT_BYTES
from curve_storage.consensus.wal.disk import RealDisk
from curve_storage.consensus.wal.segment import PAGE
from curve_storage.errors import DiskFailed
from curve_storage.system.buffers import BufferPool
from curve_storage.units import MiB

SEGMENT_SIZE = 16 * MiB
LARGE = b"x" * MIN_DIRECT_BYTES


def test_large_and_small_batches_keep_the_earlier_records_of_their_first_page(tmp_path: Path) -> None:
    rng = random.Random(1)
    disk = RealDisk(tmp_path)
    files = [disk.create(name, SEGMENT_SIZE) for name in ("first", "second")]
    # The second pass reuses the segments, as the WAL does.
    for file in files * 2:
        expected = b""
        while len(expected) < SEGMENT_SIZE - 6 * MiB:
            size = rng.choice((8, 200, 5000, MIN_DIRECT_BYTES + 8, MIN_DIRECT_BYTES + 8, 4 * MiB + 24))
            records = [rng.randbytes(48), rng.randbytes(size)]
            end = len(expected) + 48 + size
            padding = bytes(-end % PAGE if rng.random() < 0.9 else 0)
            file.write_synced(len(expected), [*records, padding])
            expected += b"".join(records)
            # This also fills the page cache with pages that the next write makes outdated.
            assert file.read(0, end + PAGE)[: end + len(padding)] == expected + padding
    for file in files:
        file.close()


def test_large_batch_is_synced_after_its_last_write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = RealDisk(tmp_path).create("segment", MiB)
    synced: list[bytes] = []
    monkeypatch.setattr(os, "fdatasync", lambda _descriptor: synced.append(file.read(0, len(LARGE))))
    file.write_synced(0, [LARGE])
    file.close()
    assert synced == [LARGE]


@pytest.mark.parametrize("refusal", ["open", "alignment", "short write"])
def test_page_cache_is_used_if_direct_io_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, refusal: str
) -> None:
    file = RealDisk(tmp_path).create("segment", MiB)

    def refuse(*_arguments: Any) -> int:
        if refusal == "short write":
            return PAGE
        raise OSError(errno.EINVAL, "Invalid argument")

    with monkeypatch.context() as patch:
        patch.setattr(os, "open" if refusal == "open" else "pwrite", refuse)
        file.write_synced(0, [LARGE])
    assert file.read(0, len(LARGE)) == LARGE
    file.close()


def test_failed_write_is_not_repeated_through_the_page_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = RealDisk(tmp_path).create("segment", MiB)

    def fail(*_arguments: Any) -> int:
        raise OSError(errno.EIO, "Input/output error")

    with monkeypatch.context() as patch, pytest.raises(DiskFailed, match="Input/output error"):
        patch.setattr(os, "pwrite", fail)
        file.write_synced(0, [LARGE])
    file.close()


def test_writer_creates_no_buffer_pool(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It runs in a thread, and a new pool would end the process while the event loop is clearing all pools."""
    file = RealDisk(tmp_path).create("segment", MiB)
    monkeypatch.setattr(BufferPool, "__init__", lambda *_arguments: pytest.fail("a pool was created"))
    file.write_synced(0, [LARGE])
    file.close()
