"""Tests for the volume host's state files and helper functions."""

import errno
import os
from dataclasses import replace
from pathlib import Path

import pytest

from curve_storage.errors import ConfigError, Corruption, Fenced, Internal, InUse
from curve_storage.startup.config import load
from curve_storage.system import mirrored_file
from curve_storage.system.kernel import supports_fuse_resend
from curve_storage.volumehost.block.orphans import volume_id_from_mount_point
from curve_storage.volumehost.config import VolumeHostConfig
from curve_storage.volumehost.ipc.error_details import ErrorDetails
from curve_storage.volumehost.state import Backend, Phase, StateStore, VolumeState
from curve_storage.volumehost.volume_process import parse_arguments

STATE = VolumeState(7, "/a/b", 3, Backend.LOOP, False, Phase.ATTACHED, size=1 << 30, generation=4, takeovers=2)


def test_volume_state_round_trips_through_disk(tmp_path: Path) -> None:
    store = StateStore(tmp_path)
    assert store.load(7) is None and list(store.volume_ids()) == []
    store.save(STATE)
    assert store.load(7) == STATE
    store.save(replace(STATE, phase=Phase.DETACHING, backend=Backend.NBD, fenced=True))
    loaded = store.load(7)
    assert loaded is not None and loaded.phase is Phase.DETACHING and loaded.backend is Backend.NBD and loaded.fenced
    assert list(store.volume_ids()) == [7]


def test_volume_state_is_written_atomically(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A nearly full disk can accept only part of a write."""
    store = StateStore(tmp_path)
    write = os.write
    room = 1 << 20
    store.save(STATE)

    def some(descriptor: int, data: bytes) -> int:
        nonlocal room
        if not room:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        taken = write(descriptor, bytes(data)[: min(room, 50)])
        room -= taken
        return taken

    monkeypatch.setattr(os, "write", some)
    changed = replace(STATE, generation=5)
    store.save(changed)
    assert store.load(7) == changed
    room = 60
    with pytest.raises(OSError, match="No space"):
        store.save(STATE)
    assert store.load(7) == changed


@pytest.mark.parametrize(
    "data",
    [
        b"", b"{", b"[]", b"{}", b'{"version": 9}', mirrored_file.encode(STATE.body())[:-10],
        mirrored_file.encode({"version": 2, "x": 2}), mirrored_file.encode({**STATE.body(), "version": 1}),
        mirrored_file.encode({**STATE.body(), "phase": "lost"}),
        mirrored_file.encode(replace(STATE, volume_id=8).body()),
    ],
)  # fmt: skip
def test_corrupt_state_error_names_the_file(tmp_path: Path, data: bytes) -> None:
    store = StateStore(tmp_path)
    store.save(STATE)
    (tmp_path / "7" / "state.json").write_bytes(data)
    (tmp_path / "7" / "state.json.copy").write_bytes(data)
    with pytest.raises(Corruption) as raised:
        store.load(7)
    assert raised.value.where.endswith("7/state.json") and raised.value.todo


@pytest.mark.medium
def test_state_file_with_any_flipped_bit_is_repaired_from_its_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Skip fsync, because this test rewrites the file thousands of times.
    monkeypatch.setattr(os, "fsync", lambda _descriptor: None)
    store = StateStore(tmp_path)
    store.save(STATE)
    path = tmp_path / "7" / "state.json"
    good = path.read_bytes()
    for bit in range(8 * len(good)):
        corrupted = bytearray(good)
        corrupted[bit // 8] ^= 1 << bit % 8
        path.write_bytes(corrupted)
        assert store.load(7) == STATE
        assert path.read_bytes() == good


def test_control_sockets_are_listed_newest_first_and_removed(tmp_path: Path) -> None:
    store = StateStore(tmp_path)
    store.save(STATE)
    for generation in (2, 11, 9):
        (store.directory(7) / f"control.{generation}").touch()
    store.mount_point(7).mkdir()
    assert [path.name for path in store.control_sockets(7)] == ["control.11", "control.9", "control.2"]
    store.remove(7)
    store.remove(7)
    assert list(tmp_path.iterdir()) == []


def test_data_process_errors_keep_type_and_fields_across_ipc() -> None:
    error = ErrorDetails.of(Fenced("taken", where="/v", todo="detach")).to_error()
    assert isinstance(error, Fenced) and (error.what, error.where, error.todo) == ("taken", "/v", "detach")
    assert isinstance(ErrorDetails(code="in_use", what="x").to_error(), InUse)
    assert isinstance(ErrorDetails(code="never heard of").to_error(), Internal)


@pytest.mark.parametrize(
    ("path", "found"),
    [
        ("/r/volumes/12/mount", 12), ("/r/volumes/12", None), ("/r/volumes/x/mount", None), ("/r/volumes/mount", None),
        ("/r/other/12/mount", None), ("/r/volumes/12/other", None), ("/r/volumes/1/12/mount", None),
    ],
)  # fmt: skip
def test_only_paths_under_volume_root_are_recognized(path: str, found: int | None) -> None:
    assert volume_id_from_mount_point(Path(path), Path("/r/volumes")) == found


@pytest.mark.parametrize(
    ("release", "resends"), [("6.9.0", True), ("6.8.12-generic", False), ("7.0.0-rc1", True), ("5.15.0-1-amd64", False)]
)
def test_fuse_resend_support_is_detected_from_kernel_release(release: str, resends: bool) -> None:
    assert supports_fuse_resend(release) is resends


def test_volume_host_config_derives_socket_paths_and_rejects_invalid_values(tmp_path: Path) -> None:
    path = tmp_path / "host.yaml"
    path.write_text("node: n1\nroot: /r\n")
    config = load(VolumeHostConfig, path, {})
    assert config.socket == Path("/r/host.sock") and config.keeper == Path("/r/keeper.sock")
    for bad in ("root: /r\n", "node: n1\nwatchdog: 0\n", "node: n1\nunknown: 1\n", "node: ''\n"):
        path.write_text(bad)
        with pytest.raises(ConfigError):
            load(VolumeHostConfig, path, {})


@pytest.mark.parametrize(
    "arguments",
    [
        ["--volume-id", "1"], ["--control", "/c", "--volume-id", "1", "--backend", "nbd"],
        ["--control", "/c", "--volume-id", "1"], ["--control", "/c", "--descriptor", "3"],
    ],
)  # fmt: skip
def test_data_process_refuses_incomplete_arguments(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        parse_arguments(arguments)
    assert "curve-volume" in capsys.readouterr().err
