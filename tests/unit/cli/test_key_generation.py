"""Test that `key generate` creates a private keyring and never loses a key."""

from __future__ import annotations

import stat
from pathlib import Path

import pytest

from curve_storage import keyring
from curve_storage.cli.key_generation import generate
from curve_storage.errors import ConfigError, CurveError


def test_repeated_command_keeps_the_earlier_key(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    generate(path := tmp_path / "keys.json")
    first = keyring.load(path)
    generate(path)
    second = keyring.load(path)
    assert (second.active, second.keys["k1"]) == ("k2", first.keys["k1"])
    assert capsys.readouterr().out == f"created {path} with the key k1\nadded the key k2 to {path}\n"


def test_keyring_behind_a_link_is_changed_and_becomes_private(tmp_path: Path) -> None:
    generate(path := tmp_path / "keys.json")
    path.chmod(0o644)
    (link := tmp_path / "link").symlink_to(path)
    generate(link)
    assert (keyring.load(path).active, stat.S_IMODE(path.stat().st_mode)) == ("k2", 0o600)


# A failed `kubectl get secret > FILE` leaves an empty file, which must not become a keyring without the old keys.
@pytest.mark.parametrize("content", ["", '{"active": "k1", "keys": {"k1"'])
def test_invalid_keyring_is_left_unchanged(tmp_path: Path, content: str) -> None:
    (path := tmp_path / "keys.json").write_text(content)
    with pytest.raises(ConfigError, match="cannot use the keyring"):
        generate(path)
    assert path.read_text() == content


def test_missing_directory_is_reported(tmp_path: Path) -> None:
    with pytest.raises(CurveError, match="cannot write the keyring: No such file"):
        generate(tmp_path / "missing" / "keys.json")
