"""Tests for listing and pruning the unsent writes that were saved from lost mounts."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from curve_storage.cli.commands.filesystem import kept
from curve_storage.errors import NotFound
from curve_storage.volumehost.fs import kept_writes


def keep(root: Path, number: int, since: float) -> str:
    directory = root / "kept" / f"{number:016x}"
    (directory / "staged").mkdir(parents=True)
    (directory / "staged" / "5.1").write_bytes(bytes(100))
    os.utime(directory, (since, since))
    return directory.name


@pytest.mark.parametrize(("max_age", "max_size", "left"), [(99, 300, 3), (15, 300, 2), (99, 250, 2), (99, 100, 1)])
def test_oldest_kept_writes_are_deleted_first(tmp_path: Path, max_age: float, max_size: int, left: int) -> None:
    names = [keep(tmp_path, number, 10 * number) for number in (1, 2, 3)]
    kept_writes.trim(tmp_path / "kept", 30, max_age=max_age, max_size=max_size)
    assert [each.mount for each in kept_writes.find(tmp_path / "kept")] == names[-left:]


def test_kept_writes_command_lists_and_discards(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    name, socket = keep(tmp_path, 1, 10), tmp_path / "host.sock"
    kept(host_socket=socket)
    assert name in capsys.readouterr().out
    with pytest.raises(NotFound):
        kept("..", discard=True, host_socket=socket)
    kept(name, discard=True, host_socket=socket)
    assert not os.listdir(tmp_path / "kept")
