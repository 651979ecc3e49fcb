"""Test that `key generate`, `rotate` and `merge` create a private keyring and never lose a key."""

import errno
import stat
from pathlib import Path
from unittest.mock import Mock

import pytest

from curve_storage.cli.commands.key import merge, rotate
from curve_storage.cli.key_generation import generate
from curve_storage.crypto import keyring
from curve_storage.crypto.keyring import Keyring
from curve_storage.errors import AlreadyExists, ConfigError, CurveError, InvalidArgument


def build(active: int, *numbers: int, lost: tuple[int, ...] = ()) -> Keyring:
    """Return a keyring whose keys are named by their fingerprints, and each repeat one byte."""
    return Keyring(name_of(active), {name_of(each): bytes([each]) * 32 for each in numbers}, tuple(map(name_of, lost)))


def name_of(number: int) -> str:
    return keyring.fingerprint_of(bytes([number]) * 32).hex()


def test_new_keyring_is_private_and_keeps_the_earlier_key(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    generate(first := tmp_path / "first.json")
    rotate(second := tmp_path / "second.json", first)
    old, new = keyring.load(first), keyring.load(second)
    assert list(new.keys) == [old.active, new.active] and new.keys[old.active] == old.keys[old.active]
    assert all(name == fingerprint for name, fingerprint in new.fingerprints.items())
    assert stat.S_IMODE(second.stat().st_mode) == 0o600
    assert capsys.readouterr().out.endswith(
        f"created {second} with the active key {new.active}, and with {old.active}\n"
    )


@pytest.mark.parametrize(
    ("own", "other", "merged"),
    [
        pytest.param(build(1, 1), build(2, 1, 2), build(2, 1, 2), id="rotated elsewhere"),
        pytest.param(build(2, 1, 2), build(1, 1), build(2, 1, 2), id="outdated"),
        pytest.param(build(2, 2), build(1, 1), build(2, 1, 2), id="old copy"),
        pytest.param(build(2, 1, 2), build(3, 1, 3), build(2, 3, 1, 2), id="rotated at both sites"),
        pytest.param(build(2, 2, 3), build(3, 2, 3), build(2, 2, 3), id="merged before"),
        pytest.param(build(3, 3, lost=(1, 2)), build(1, 1, lost=(4,)), build(3, 1, 3, lost=(2,)), id="found again"),
    ],
)
def test_merge_keeps_all_keys_and_activates_only_a_successor(
    tmp_path: Path, own: Keyring, other: Keyring, merged: Keyring
) -> None:
    (tmp_path / "own").write_text(own.encode())
    (tmp_path / "other").write_text(other.encode())
    merge(tmp_path / "merged", tmp_path / "own", tmp_path / "other")
    assert keyring.load(tmp_path / "merged") == merged


def test_merge_renames_a_different_key_of_the_same_name() -> None:
    merged = keyring.merge(Keyring("k1", {"k1": b"\1" * 32}), Keyring("k1", {"k1": b"\2" * 32, "same": b"\1" * 32}))
    assert merged == Keyring(name_of(2), {"k1": b"\1" * 32, name_of(2): b"\2" * 32})


def test_only_a_missing_key_can_be_declared_lost(tmp_path: Path) -> None:
    (current := tmp_path / "keys.json").write_text(build(1, 1, lost=(2,)).encode())
    for wrong in (name_of(1), "k3"):
        with pytest.raises(InvalidArgument, match="not the fingerprint of a missing key"):
            rotate(tmp_path / "new.json", current, [wrong])
    rotate(tmp_path / "new.json", current, [name_of(3)])
    assert keyring.load(tmp_path / "new.json").lost == (name_of(2), name_of(3))


def test_existing_file_is_never_overwritten(tmp_path: Path) -> None:
    generate(path := tmp_path / "keys.json")
    before = path.read_bytes()
    with pytest.raises(AlreadyExists, match="the file exists"):
        generate(path)
    assert path.read_bytes() == before


# The name is empty if a shell variable is unset.
@pytest.mark.parametrize("source", ["missing.json", ""])
def test_unreadable_source_creates_no_keyring(tmp_path: Path, source: str) -> None:
    with pytest.raises(ConfigError, match="the keyring"):
        rotate(tmp_path / "keys.json", Path(source))
    assert not any(tmp_path.iterdir())


def test_full_disk_leaves_no_incomplete_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.fsync", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
    with pytest.raises(CurveError, match="cannot write the keyring: No space left"):
        generate(tmp_path / "keys.json")
    assert not any(tmp_path.iterdir())


def test_missing_directory_is_reported(tmp_path: Path) -> None:
    with pytest.raises(CurveError, match="cannot write the keyring: No such file"):
        generate(tmp_path / "missing" / "keys.json")
