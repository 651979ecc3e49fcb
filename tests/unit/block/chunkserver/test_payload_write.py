"""Test the write of an external payload on a real file system, with and without direct I/O."""

import errno
import mmap
import os
from pathlib import Path
from typing import Any

import pytest

from curve_storage.block.chunkserver.disk.chunk_file import DATA_START, FILE_SIZE, ChunkFile
from curve_storage.block.chunkserver.disk.payload_write import ChunkPayloadWrite
from curve_storage.consensus.entry import COMMAND, LogEntry
from curve_storage.system import syscalls
from curve_storage.units import BLOCK_SIZE, KiB

LENGTH = 256 * KiB


@pytest.mark.parametrize("case", ["direct", "unaligned buffer", "no O_DIRECT", "short write"])
def test_payload_is_readable_once_its_checksums_are_set(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, case: str
) -> None:
    path = tmp_path / "chunk"
    path.touch()
    os.truncate(path, FILE_SIZE)
    chunk = ChunkFile(path, 1, 2, 3, 0)
    # The page cache must not keep these zeros.
    assert chunk.read_blocking(BLOCK_SIZE, LENGTH) == bytes(LENGTH)
    data = memoryview(mmap.mmap(-1, LENGTH + 1))[case == "unaligned buffer" :][:LENGTH]
    data[:] = os.urandom(LENGTH)
    real_open = os.open
    real_pwrite = os.pwrite

    def refuse_direct(path: Any, flags: int) -> int:
        if flags & os.O_DIRECT:
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        return real_open(path, flags)

    with monkeypatch.context() as patch:
        if case == "no O_DIRECT":
            patch.setattr(os, "open", refuse_direct)
        if case == "short write":
            patch.setattr(os, "pwrite", lambda fd, part, at: real_pwrite(fd, part[: 8 * BLOCK_SIZE], at))
        write = ChunkPayloadWrite(path, BLOCK_SIZE, data)
        write.write()
        write.sync()
    found = chunk.read_blocking(BLOCK_SIZE, LENGTH)
    assert not chunk.find_bad_blocks(BLOCK_SIZE, found) and found == bytes(LENGTH)
    chunk.set_checksums(BLOCK_SIZE, write.reference)
    found = chunk.read_blocking(BLOCK_SIZE, LENGTH)
    assert not chunk.find_bad_blocks(BLOCK_SIZE, found) and found == data


def place(parts: Any, copyset: Any, number: int) -> Any:
    """Offer the payload of a write to the range with this number of a chunk."""
    header, data = parts.write(1, number * LENGTH, bytes(LENGTH), number)
    return copyset.payloads.place(LogEntry(number, 1, COMMAND, header, data), [])


def test_hole_in_a_preallocated_file_gets_space_before_it_takes_a_payload(
    parts: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def no_space(*_: int) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    copyset = parts.Disk(tmp_path / "data", files=20).create()
    with monkeypatch.context() as patch:
        patch.setattr(syscalls, "fallocate", no_space)
        file = place(parts, copyset, 1).file
        # This is what `cp` makes of a preallocated file.
        os.truncate(file, DATA_START)
        os.truncate(file, FILE_SIZE)
        assert place(parts, copyset, 2) is None
    assert place(parts, copyset, 3) is not None
    assert file.stat().st_blocks * 512 >= LENGTH
    # Another allocation would wait for that payload's direct write, on the event loop.
    monkeypatch.setattr(syscalls, "fallocate", no_space)
    assert place(parts, copyset, 4) is not None


def test_payload_stays_in_the_log_while_the_file_system_is_nearly_full(
    parts: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    copyset = parts.Disk(tmp_path / "data", files=20).create()
    nearly_full = os.statvfs_result((BLOCK_SIZE, BLOCK_SIZE, 1 << 30, 1000, 1000, 9, 9, 9, 0, 255))
    with monkeypatch.context() as patch:
        patch.setattr(os, "statvfs", lambda _: nearly_full)
        assert place(parts, copyset, 1) is None
    assert not copyset.chunks.pinned
    assert place(parts, copyset, 2) is not None
