"""Tests that the replicators of the floor benchmark are a fair comparison: they store and return what is written."""

import mmap
import os
from pathlib import Path

import pytest

from bench.block.floor import device
from curve_storage.units import KiB, MiB


@pytest.mark.root
@pytest.mark.medium
@pytest.mark.parametrize("language", ["python", "c"])
@pytest.mark.parametrize("size", [4 * KiB, MiB])
def test_acknowledged_write_is_on_two_replicas_and_can_be_read(tmp_path: Path, language: str, size: int) -> None:
    command = device.compile_c(tmp_path) if language == "c" else device.PYTHON_COMMAND
    data = os.urandom(size)
    directory = tmp_path / "replicas"
    with device.serve(command, directory) as served, mmap.mmap(-1, size) as aligned:
        descriptor = os.open(served.path, os.O_RDWR | os.O_DIRECT)
        try:
            aligned[:] = data
            os.pwrite(descriptor, aligned, MiB)
            # The loop device may have divided the write, so look for its last block.
            holders = {
                path.stem
                for role in device.REPLICAS
                for path in directory.glob(f"{role}.*")
                if data[-4 * KiB :] in path.read_bytes()
            }
            assert "leader" in holders and len(holders) >= 2
            aligned[:] = bytes(size)
            os.preadv(descriptor, [aligned], MiB)
            assert aligned[:] == data
        finally:
            os.close(descriptor)


def test_missing_compiler_is_explained(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(SystemExit, match="cc and OpenSSL's headers"):
        device.compile_c(tmp_path)
