"""Tests for blank device detection when reads or tools fail, using a file as the device and scripts as tools."""

import errno
import os
from pathlib import Path

import pytest

from curve_operator.disk_setup import main


@pytest.fixture
def device(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(main, "check_device", lambda _device: None)
    path = tmp_path / "device"
    path.write_bytes(bytes(3 * main.HEAD_BYTES))
    # blkid exits silently both for a read error and for a blank device.
    tool(path, "blkid", "exit 2")
    return path


def tool(device: Path, name: str, script: str) -> None:
    device.with_name(name).write_text(f"#!/bin/sh\n{script}\n")
    device.with_name(name).chmod(0o755)


def test_device_with_unreadable_end_is_not_treated_as_blank(device: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A RAID member may have only zeros at its start and its signature at its end."""
    assert main.probe(device) == {}
    pread = os.pread

    def failing(descriptor: int, length: int, offset: int) -> bytes:
        if offset + length == device.stat().st_size:
            raise OSError(errno.EIO, "Input/output error")
        return pread(descriptor, length, offset)

    monkeypatch.setattr(os, "pread", failing)
    with pytest.raises(main.DiskSetupError, match=r"cannot be examined.*Input/output error"):
        main.probe(device)


def test_device_with_transient_read_error_is_not_blank(device: Path) -> None:
    tool(device, "blkid", 'test -e "$0.ran" || { touch "$0.ran"; exit 2; }; echo TYPE=linux_raid_member')
    assert main.probe(device) == {"TYPE": "linux_raid_member"}


def test_failed_formatting_is_retried(device: Path) -> None:
    tool(device, "mkfs.ext4", f"printf half 1<> {device}; exit 1")
    for _ in range(2):
        with pytest.raises(main.DiskSetupError, match=r"mkfs\.ext4 .* failed"):
            main._ensure_formatted(device, wipe=False)
