"""Test that `key generate` creates a private keyring and never loses a key."""

from __future__ import annotations

import errno
import io
import stat
from pathlib import Path
from unittest.mock import Mock

import pytest

from curve_storage.cli.key_generation import generate
from curve_storage.crypto import keyring
from curve_storage.errors import AlreadyExists, ConfigError, CurveError


def test_new_keyring_is_private_and_keeps_the_earlier_key(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    generate(first := tmp_path / "first.json")
    generate(second := tmp_path / "second.json", str(first))
    assert (keyring.load(second).active, keyring.load(second).keys["k1"]) == ("k2", keyring.load(first).keys["k1"])
    assert stat.S_IMODE(second.stat().st_mode) == 0o600
    assert capsys.readouterr().out.endswith(f"created {second} with the active key k2, and kept k1\n")


def test_existing_file_is_never_overwritten(tmp_path: Path) -> None:
    generate(path := tmp_path / "keys.json")
    before = path.read_bytes()
    with pytest.raises(AlreadyExists, match="the file exists"):
        generate(path)
    assert path.read_bytes() == before


# The standard input is empty after a failed `kubectl get secret`, and the name is empty if a shell variable is unset.
@pytest.mark.parametrize("source", ["-", "missing.json", ""])
def test_unreadable_source_creates_no_keyring(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: str) -> None:
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO()))
    with pytest.raises(ConfigError, match="the keyring"):
        generate(tmp_path / "keys.json", source)
    assert not any(tmp_path.iterdir())


def test_full_disk_leaves_no_incomplete_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.fsync", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
    with pytest.raises(CurveError, match="cannot write the keyring: No space left"):
        generate(tmp_path / "keys.json")
    assert not any(tmp_path.iterdir())


def test_missing_directory_is_reported(tmp_path: Path) -> None:
    with pytest.raises(CurveError, match="cannot write the keyring: No such file"):
        generate(tmp_path / "missing" / "keys.json")
