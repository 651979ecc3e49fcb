"""Tests for choosing a playground and its size on the command line, and for the checks of the demo."""

import asyncio
import shutil
import sys
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from curve_storage import errors
from curve_storage.block.chunkserver.config import ChunkFilesConfig
from curve_storage.block.chunkserver.disk.file_pool import ChunkPool
from curve_storage.cli import connect
from curve_storage.cli.commands import playground as commands
from curve_storage.client import config
from curve_storage.playground import Playground, PlaygroundOptions, demo, state
from curve_storage.playground.layout import PlaygroundLayout
from curve_storage.units import CHUNK_SIZE, GiB


def create(directory: Path, **fields: Any) -> Path:
    directory.mkdir(parents=True)
    state.save(directory, state.PlaygroundState(mark=state.new_mark(), volumehost=False, **fields))
    return directory


def test_variable_selects_the_playground_to_delete(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    default = create(tmp_path / "curve" / "playground")
    chosen = create(tmp_path / "chosen")
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    monkeypatch.setenv("CURVE_PLAYGROUND", str(chosen))
    assert CliRunner().invoke(commands.app, ["down", "--delete"]).exit_code == 0
    assert Playground(default).exists and not Playground(chosen).exists


def test_variable_never_falls_back_to_the_machines_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    system = tmp_path / "system"
    system.touch()
    monkeypatch.setattr(config, "SYSTEM_CONFIG", system)
    monkeypatch.setattr(connect, "SYSTEM_HOST_SOCKET", system)
    monkeypatch.delenv("CURVE_CLIENT_CONFIG", raising=False)
    monkeypatch.setenv("CURVE_PLAYGROUND", str(tmp_path))
    with pytest.raises(errors.ConfigError):
        config.find_config_file()
    with pytest.raises(errors.Unavailable):
        connect.find_host_socket(None)
    (tmp_path / "volumehost").mkdir()
    for name in ("client.yaml", "volumehost/host.sock"):
        (tmp_path / name).touch()
    assert config.find_config_file() == tmp_path / "client.yaml"
    assert connect.find_host_socket(None) == tmp_path / "volumehost" / "host.sock"


def test_suggested_shell_commands_select_the_playground(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(commands, "SYSTEM_CONFIG", tmp_path / "client.yaml")
    default = Path("/data/curve/playground")
    environ = {"XDG_DATA_HOME": "/data"}
    assert commands.shell_setup(default, environ) == []
    assert commands.shell_setup(Path("/a b"), environ) == ["export CURVE_PLAYGROUND='/a b'"]
    assert commands.shell_setup(Path("/a"), {"CURVE_PLAYGROUND": "/a"}) == []
    assert commands.shell_setup(default, {**environ, "CURVE_CLIENT_CONFIG": "/x"}) == ["unset CURVE_CLIENT_CONFIG"]
    (tmp_path / "client.yaml").touch()
    assert commands.shell_setup(default, environ) == [f"export CURVE_PLAYGROUND={default}"]


def test_directory_that_was_never_a_playground_is_not_emptied(tmp_path: Path) -> None:
    (tmp_path / "notes").touch()
    assert asyncio.run(Playground(tmp_path).down(delete=True)) == []
    assert (tmp_path / "notes").exists()


def test_delete_removes_only_what_the_playground_made(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda _path: (20 * GiB, 0, 20 * GiB))
    monkeypatch.setattr(PlaygroundLayout, "socket_too_long", False)
    (tmp_path / "chunkserver-notes").mkdir()
    (tmp_path / "thesis.tex").touch()
    playground = Playground(tmp_path)
    playground._prepare(PlaygroundOptions(files=True, sparse=True))
    assert asyncio.run(playground.down(delete=True)) == []
    assert sorted(entry.name for entry in tmp_path.iterdir()) == ["chunkserver-notes", "lock", "thesis.tex"]


@pytest.mark.parametrize("name", ["config", "logs", "objects", "client.yaml", "chunkserver1"])
def test_playground_does_not_adopt_files_with_its_own_names(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setenv("CURVE_ETCD", sys.executable)
    monkeypatch.setattr(shutil, "disk_usage", lambda _path: (20 * GiB, 20 * GiB, 0))
    (tmp_path / name).write_text("mine")
    (tmp_path / "lock").touch()
    with pytest.raises(errors.FailedPrecondition, match=name):
        asyncio.run(Playground(tmp_path).up(PlaygroundOptions()))
    assert asyncio.run(Playground(tmp_path).down(delete=True)) == []
    assert (tmp_path / name).read_text() == "mine"


def test_smallest_pool_holds_one_volume(tmp_path: Path) -> None:
    pool = ChunkPool(tmp_path / "pool", ChunkFilesConfig(size=commands.MIN_USEFUL_DISK_SIZE), lambda _error: None)
    assert pool.status().usable * CHUNK_SIZE >= GiB
    refused = CliRunner().invoke(commands.app, ["up", "--dir", str(tmp_path), "--disk-size", "1Gi"]).exception
    assert isinstance(refused, errors.InvalidArgument) and "1152Mi" in str(refused)


def test_only_a_preallocated_playground_needs_its_capacity_free(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CURVE_ETCD", sys.executable)
    monkeypatch.setattr(shutil, "disk_usage", lambda _path: (20 * GiB, 18 * GiB, 2 * GiB))
    with pytest.raises(errors.NoSpace):
        Playground(tmp_path)._prepare(PlaygroundOptions(volumehost=False))
    assert Playground(tmp_path)._prepare(PlaygroundOptions(volumehost=False, sparse=True)).state.sparse


def test_demo_refuses_a_playground_that_cannot_lose_a_chunkserver(tmp_path: Path) -> None:
    directory = create(tmp_path / "small", chunkservers=2)
    refused = CliRunner().invoke(commands.app, ["demo", "--dir", str(directory)]).exception
    assert isinstance(refused, errors.FailedPrecondition) and "at least 3" in str(refused)


class MemoryDevice(dict[int, bytes]):
    def read(self, offset: int, length: int) -> bytes:
        return self.get(offset, bytes(length))

    def write(self, offset: int, data: bytes) -> None:
        self[offset] = data

    def close(self) -> None:
        pass


def test_demo_notices_lost_data(tmp_path: Path) -> None:
    device = MemoryDevice()
    pieces = dict[int, bytes]()
    files = dict[str, bytes]()
    demo.write_pieces(device, 0, pieces)
    demo.verify_pieces(device, pieces)
    device.popitem()
    with pytest.raises(errors.Corruption):
        demo.verify_pieces(device, pieces)
    demo.write_file(tmp_path / "file", files)
    demo.verify_files(tmp_path, files)
    (tmp_path / "file").write_bytes(b"")
    with pytest.raises(errors.Corruption):
        demo.verify_files(tmp_path, files)
