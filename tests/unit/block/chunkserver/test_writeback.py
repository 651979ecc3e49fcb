"""Tests for paced writeback of dirty pages before fsync."""

from __future__ import annotations

import ctypes
import errno
import os
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest

from curve_storage.block.chunkserver.disk import writeback
from curve_storage.block.chunkserver.disk.chunk_file import FILE_SIZE


class Disk:
    """Fakes `sync_file_range` and the clock. Each call takes `seconds`."""

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self.parts: list[int] = []
        self.rested = 0.0
        self.now = 0.0

    def sync_file_range(self, _descriptor: int, offset: int, _length: int, _flags: int) -> int:
        self.parts.append(offset)
        self.now += self.seconds
        return 0

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.rested += seconds


@pytest.mark.parametrize(("seconds", "parts", "rested"), [(0.001, 65, 0.065), (0.0001, 65, 0.0), (0.5, 1, 0.0)])
def test_writeback_is_paced_by_disk_speed(
    seconds: float, parts: int, rested: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = Disk(seconds)
    monkeypatch.setattr(writeback, "_libc", disk)
    monkeypatch.setattr(writeback, "time", disk)
    writeback.write_back(3)
    assert len(disk.parts) == parts and disk.rested == pytest.approx(rested)
    assert disk.parts == [number * writeback.PART for number in range(parts)]


@pytest.mark.parametrize(("code", "told"), [(errno.EIO, True), (errno.ENOSPC, True), (errno.ENOSYS, False)])
def test_writeback_error_is_raised_because_fsync_would_miss_it(
    code: int, told: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def failing(*_: int) -> int:
        ctypes.set_errno(code)
        return -1

    monkeypatch.setattr(writeback, "_libc", SimpleNamespace(sync_file_range=failing))
    with pytest.raises(OSError, match=os.strerror(code)) if told else nullcontext():
        writeback.write_back(3)


def test_kernel_accepts_sync_file_range_call(tmp_path: Path) -> None:
    path = tmp_path / "chunk"
    path.write_bytes(b"x" * (1 << 20))
    descriptor = os.open(path, os.O_RDWR)
    try:
        os.truncate(descriptor, FILE_SIZE)
        writeback.write_back(descriptor)
        assert writeback._libc.sync_file_range(descriptor, 0, 4096, 7) == 0
    finally:
        os.close(descriptor)
