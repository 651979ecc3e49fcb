"""Tests that the machine ID is stable and differs on a cloned machine."""

from pathlib import Path

from curve_storage.volumehost.machine_id import FILE, load_or_create


def test_machine_id_is_stable_and_differs_on_clone(tmp_path: Path) -> None:
    hardware = tmp_path / "uuid"
    hardware.write_text("4c4c4544-0001\n")
    first = load_or_create(tmp_path / "root", hardware)
    assert len(first) == 32 and load_or_create(tmp_path / "root", hardware) == first
    hardware.write_text("4c4c4544-0002\n")
    clone = load_or_create(tmp_path / "root", hardware)
    assert clone not in ("", first) and load_or_create(tmp_path / "root", hardware) == clone


def test_machine_id_falls_back_to_file_without_hardware_id(tmp_path: Path) -> None:
    first = load_or_create(tmp_path, tmp_path / "absent")
    assert first and load_or_create(tmp_path, tmp_path / "absent") == first
    (tmp_path / FILE).write_bytes(b"rotten")
    assert load_or_create(tmp_path, tmp_path / "absent") not in ("", first)


def test_machine_id_is_empty_if_it_cannot_be_persisted(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("in the way")
    assert load_or_create(tmp_path / "file" / "root", tmp_path / "absent") == ""
