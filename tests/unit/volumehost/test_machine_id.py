"""A machine knows itself again, and a clone of it is another one."""

from __future__ import annotations

from pathlib import Path

from curve_storage.volumehost.machine_id import FILE, identity


def test_it_stays_the_same_on_one_machine(tmp_path: Path) -> None:
    hardware = tmp_path / "uuid"
    hardware.write_text("4c4c4544-0001\n")
    first = identity(tmp_path / "root", hardware)
    assert len(first) == 32 and identity(tmp_path / "root", hardware) == first
    hardware.write_text("4c4c4544-0002\n")
    clone = identity(tmp_path / "root", hardware)
    assert clone not in ("", first) and identity(tmp_path / "root", hardware) == clone


def test_without_known_hardware_the_file_counts(tmp_path: Path) -> None:
    first = identity(tmp_path, tmp_path / "absent")
    assert first and identity(tmp_path, tmp_path / "absent") == first
    (tmp_path / FILE).write_bytes(b"rotten")
    assert identity(tmp_path, tmp_path / "absent") not in ("", first)


def test_an_identity_that_cannot_be_kept_is_not_told(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("in the way")
    assert identity(tmp_path / "file" / "root", tmp_path / "absent") == ""
