"""Test external payloads on a file system that lacks fallocate(2), for which the C library has an unsafe substitute."""

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from curve_storage.block.chunkserver.disk.chunk_file import FILE_SIZE
from curve_storage.block.chunkserver.disk.payload_write import ChunkPayloadWrite
from curve_storage.units import MiB

pytestmark = pytest.mark.root


@pytest.fixture
def ramfs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    # This file system reports no free space.
    plenty = os.statvfs_result((4096, 4096, 1 << 30, 1 << 30, 1 << 30, 9, 9, 9, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda _: plenty)
    subprocess.run(["mount", "-t", "ramfs", "ramfs", tmp_path], check=True)
    yield tmp_path
    subprocess.run(["umount", "--lazy", tmp_path], check=True)


def test_sparse_file_takes_no_payload_and_is_not_written_to(ramfs: Path) -> None:
    """The substitute writes a zero to every block, which corrupts a payload that another thread has just stored."""
    file = ramfs / "chunk"
    file.touch()
    os.truncate(file, FILE_SIZE)
    os.utime(file, (0, 0))
    with pytest.raises(OSError, match="not supported"):
        ChunkPayloadWrite(file, 0, bytes(MiB))
    assert file.stat().st_mtime == 0
