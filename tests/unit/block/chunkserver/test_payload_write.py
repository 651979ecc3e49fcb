"""Test the write of an external payload on a real file system, with and without direct I/O."""

from __future__ import annotations

import errno
import mmap
import os
from pathlib import Path
from typing import Any

import pytest

from curve_storage.block.chunkserver.disk.chunk_file import FILE_SIZE, ChunkFile
from curve_storage.block.chunkserver.disk.payload_write import ChunkPayloadWrite
from curve_storage.units import BLOCK_SIZE, KiB

LENGTH = 256 * KiB


@pytest.mark.parametrize("case", ["direct", "buffered", "unaligned buffer", "no O_DIRECT", "short write"])
def test_payload_is_readable_once_its_checksums_are_set(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, case: str
) -> None:
    path = tmp_path / "chunk"
    path.touch()
    os.truncate(path, FILE_SIZE)
    chunk = ChunkFile.create(path, 1, 2, 3, 0)
    # The page cache must not keep these zeros.
    assert chunk.read_blocking(BLOCK_SIZE, LENGTH) == bytes(LENGTH)
    data = memoryview(mmap.mmap(-1, LENGTH + 1))[case == "unaligned buffer" :][:LENGTH]
    data[:] = os.urandom(LENGTH)
    real_open, real_pwrite = os.open, os.pwrite

    def refuse_direct(path: Any, flags: int) -> int:
        if flags & os.O_DIRECT:
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        return real_open(path, flags)

    with monkeypatch.context() as patch:
        if case == "no O_DIRECT":
            patch.setattr(os, "open", refuse_direct)
        if case == "short write":
            patch.setattr(os, "pwrite", lambda fd, part, at: real_pwrite(fd, part[: 8 * BLOCK_SIZE], at))
        write = ChunkPayloadWrite(path, BLOCK_SIZE, data, direct=case != "buffered", allocate=True)
        write.write()
        write.sync()
    found = chunk.read_blocking(BLOCK_SIZE, LENGTH)
    assert not chunk.verify(BLOCK_SIZE, found) and found == bytes(LENGTH)
    chunk.set_checksums(BLOCK_SIZE, write.reference)
    found = chunk.read_blocking(BLOCK_SIZE, LENGTH)
    assert not chunk.verify(BLOCK_SIZE, found) and found == data
