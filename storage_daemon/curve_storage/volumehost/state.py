"""What the host knows of each attached volume across its own restarts: one small JSON file per volume, fsynced,
with a checksum and a copy.

Layout of a volume's folder: `state.json` and its copy, `mount/` (mount point, with the file `volume` inside),
`nbd.sock`, `control.<generation>` (sockets of data processes), `process.log`.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field, fields, replace
from enum import StrEnum
from pathlib import Path
from typing import Any

from curve_storage.errors import Corruption, NewerVersion
from curve_storage.system import mirrored_file
from curve_storage.telemetry import logs

_VERSION = 2
_log = logs.get("volume-state")


class Phase(StrEnum):
    ATTACHING = "attaching"  # nobody has been given the device yet
    ATTACHED = "attached"
    DETACHING = "detaching"


class Backend(StrEnum):
    LOOP = "loop"
    NBD = "nbd"


@dataclass(frozen=True, slots=True)
class VolumeState:
    """generation: number of the present data process, from 1; takeovers: replacements after a death."""

    volume_id: int
    path: str
    epoch: int
    backend: Backend
    read_only: bool
    phase: Phase
    size: int = 0
    generation: int = 0
    takeovers: int = 0
    fenced: bool = False
    loop_number: int = -1
    loop_sequence: int = 0  # with the number: this very binding of the loop device, see `attach.loop`
    connection: int = 0  # the kernel's number of the FUSE connection below that binding, see `abort`
    newer: dict[str, Any] = field(default_factory=dict, hash=False)
    """Fields that this version does not know: they are written back."""

    def body(self) -> dict[str, object]:
        known = asdict(self)
        return {**known.pop("newer"), "version": _VERSION, **known}

    @classmethod
    def from_body(cls, body: dict[str, Any]) -> VolumeState:
        """Raises ValueError, NewerVersion."""
        version = body.pop("version", None)
        if isinstance(version, int) and version > _VERSION:
            raise NewerVersion(
                f"format {version} of the volume's state is not known to this volume host",
                todo="Run a newer one here. The volume goes on being served, and cannot be attached or detached before",
            )
        if version != _VERSION:
            raise ValueError("unknown version")
        names = {each.name for each in fields(cls)} - {"newer"}
        try:
            state = cls(
                **{name: value for name, value in body.items() if name in names},
                newer={name: value for name, value in body.items() if name not in names},
            )
        except TypeError as error:
            raise ValueError(str(error)) from error
        return replace(state, phase=Phase(state.phase), backend=Backend(state.backend))


class StateStore:
    """The folder `volumes`."""

    def __init__(self, root: Path) -> None:
        self.root = root

    def folder(self, volume_id: int) -> Path:
        return self.root / str(volume_id)

    def mount_point(self, volume_id: int) -> Path:
        return self.folder(volume_id) / "mount"

    def nbd_socket(self, volume_id: int) -> Path:
        return self.folder(volume_id) / "nbd.sock"

    def controls(self, volume_id: int) -> list[Path]:
        return controls_in(self.folder(volume_id))

    def save(self, state: VolumeState) -> None:
        folder = self.folder(state.volume_id)
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        mirrored_file.save(folder / "state.json", state.body(), write_whole)

    def load(self, volume_id: int) -> VolumeState | None:
        """None when there is none; a damaged file is written anew from its copy. Raises Corruption naming the file
        when both are damaged, NewerVersion."""
        path = self.folder(volume_id) / "state.json"
        try:
            body, repaired = mirrored_file.load(path, write_whole)
            for sentence in repaired:
                _log.warning("volume state repaired", volume=volume_id, what=sentence)
            state = VolumeState.from_body(body)
            if state.volume_id != volume_id:
                raise ValueError(f"it is of volume {state.volume_id}")
        except NewerVersion as error:
            error.where = str(path)
            raise
        except FileNotFoundError:
            return None
        except ValueError as error:
            raise Corruption(
                f"not the state of a volume: {error}",
                where=str(path),
                todo="Unmount and detach the volume, remove its folder",
            ) from error
        return state

    def volume_ids(self) -> Iterator[int]:
        """Of every folder, with or without a state."""
        if self.root.is_dir():
            for folder in sorted(self.root.iterdir()):
                if folder.name.isdecimal():
                    yield int(folder.name)

    def remove(self, volume_id: int) -> None:
        """Forget the volume; its mount point must not be mounted any more."""
        folder = self.folder(volume_id)
        if not folder.is_dir():
            return
        mirrored_file.copy_of(folder / "state.json").unlink(missing_ok=True)
        (folder / "state.json").unlink(missing_ok=True)
        for entry in folder.iterdir():
            if entry.is_dir():
                entry.rmdir()
            else:
                entry.unlink(missing_ok=True)
        folder.rmdir()
        _sync_folder(self.root)


def controls_in(folder: Path) -> list[Path]:
    """Sockets of data processes, alive or not, the newest first."""
    return sorted(folder.glob("control.*"), key=lambda path: int(path.suffix[1:] or 0), reverse=True)


def write_whole(path: Path, data: bytes) -> None:
    temporary = path.with_name(path.name + ".new")
    fd = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    try:
        view = memoryview(data)
        while view:  # a disk that is nearly full takes a part, and says why it takes no more only when asked again
            view = view[os.write(fd, view) :]
        os.fsync(fd)
    finally:
        os.close(fd)
    temporary.rename(path)
    _sync_folder(path.parent)


def _sync_folder(folder: Path) -> None:
    fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)
