"""The state of attached volumes that survives restarts of the volume host.

Each volume has a directory that contains:

- `state.json` and its mirror copy, both checksummed and fsynced;
- `mount/`, the FUSE mount point with the file `volume`, or the socket `nbd.sock`;
- `control.<generation>`, the control sockets of its data processes;
- `process.log`, their log;
- `unanswered` and `long-running`, in which one of them passes requests to the next (see `worker.saved_requests`).
"""

from collections.abc import Iterator
from dataclasses import asdict, dataclass, field, fields, replace
from enum import StrEnum
from pathlib import Path
from typing import Any

from curve_storage.errors import Corruption, NewerVersion
from curve_storage.system import mirrored_file
from curve_storage.system.atomic_file import fsync_directory, write_atomic
from curve_storage.telemetry import logs

_VERSION = 2
_log = logs.get("volume-state")


class Phase(StrEnum):
    """The progress of an attachment. A restarted volume host resumes only volumes that are ATTACHED."""

    # The device has not been returned to any caller yet.
    ATTACHING = "attaching"
    ATTACHED = "attached"
    DETACHING = "detaching"


class Backend(StrEnum):
    """How a volume is exposed: as a loop device over a FUSE file, or as an NBD socket."""

    LOOP = "loop"
    NBD = "nbd"


@dataclass(frozen=True, slots=True)
class VolumeState:
    """The content of a volume's `state.json`. The field names are part of the file format.

    Attributes:
        path: The volume's path at the MDS when it was attached.
        epoch: The number by which the storage tells this attachment from earlier ones. With 0, the data process
            uses whichever epoch the volume has at the MDS.
        size: The last known size in bytes, or 0 if no data process has reported it yet.
        properties: The volume's properties, such as its sector size. They are stored as the text that the MDS reports,
            so that those which this version does not know are preserved.
        generation: The number of the current data process, starting at 1.
        takeovers: How often a data process was replaced after it died.
        fenced: Whether all I/O fails, because the volume was deleted or attached to another node.
        shared: Whether other nodes may have the volume attached too.
        zone: The zone of this node when the volume was attached, or "" if it was not known.
        loop_number: The N of /dev/loopN, or -1 if no loop device has been bound.
    """

    volume_id: int
    path: str
    epoch: int
    backend: Backend
    read_only: bool
    phase: Phase
    size: int = 0
    properties: dict[str, str] = field(default_factory=dict, hash=False)
    generation: int = 0
    takeovers: int = 0
    fenced: bool = False
    shared: bool = False
    loop_number: int = -1
    # Together with `loop_number`, this identifies one binding of the loop device (see `block.attach.loop`).
    loop_sequence: int = 0
    # The kernel's number for the FUSE connection below that binding (see `fuse_abort`).
    connection: int = 0
    zone: str = ""
    newer: dict[str, Any] = field(default_factory=dict, hash=False)
    """Fields that a newer version added. They are preserved when the state is saved."""

    def body(self) -> dict[str, object]:
        known = asdict(self)
        return {**known.pop("newer"), "version": _VERSION, **known}

    @classmethod
    def from_body(cls, body: dict[str, Any]) -> VolumeState:
        """Parse the JSON object of a state file. Raises ValueError or NewerVersion."""
        version = body.pop("version", None)
        if isinstance(version, int) and version > _VERSION:
            raise NewerVersion(
                f"format {version} of the volume's state is not known to this volume host",
                todo="Run a newer volume host on this node. Until then the volume continues to be served, but "
                "cannot be attached or detached",
            )
        if version != _VERSION:
            raise ValueError("the volume's state file has an unknown version of the format")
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
    """The `volumes` directory, with one subdirectory for each attached volume."""

    def __init__(self, root: Path) -> None:
        self.root = root

    def directory(self, volume_id: int) -> Path:
        return self.root / str(volume_id)

    def mount_point(self, volume_id: int) -> Path:
        return self.directory(volume_id) / "mount"

    def nbd_socket(self, volume_id: int) -> Path:
        return self.directory(volume_id) / "nbd.sock"

    def control_sockets(self, volume_id: int) -> list[Path]:
        return list_control_sockets(self.directory(volume_id))

    def save(self, state: VolumeState) -> None:
        directory = self.directory(state.volume_id)
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        mirrored_file.save(directory / "state.json", state.body(), write_atomic)

    def load(self, volume_id: int) -> VolumeState | None:
        """Load a volume's state, or return None if there is none. A damaged file is repaired from its mirror copy.

        Raises:
            Corruption: Both copies are damaged.
            NewerVersion: The file has a newer format.
        """
        path = self.directory(volume_id) / "state.json"
        try:
            body, repaired = mirrored_file.load(path, write_atomic)
            for message in repaired:
                _log.warning(
                    "repaired a copy of the volume's state file from the intact copy", volume=volume_id, what=message
                )
            state = VolumeState.from_body(body)
            if state.volume_id != volume_id:
                raise ValueError(f"the state file belongs to volume {state.volume_id}, not to the requested volume")
        except NewerVersion as error:
            error.where = str(path)
            raise
        except FileNotFoundError:
            return None
        except ValueError as error:
            raise Corruption(
                f"the volume's state file is invalid: {error}",
                where=str(path),
                todo="Unmount and detach the volume, then remove its state directory",
            ) from error
        return state

    def volume_ids(self) -> Iterator[int]:
        """Yield the ID of every volume directory, whether or not it contains a state file."""
        if self.root.is_dir():
            for directory in sorted(self.root.iterdir()):
                if directory.name.isdecimal():
                    yield int(directory.name)

    def remove(self, volume_id: int) -> None:
        """Delete a volume's directory. Its mount point must already be unmounted."""
        directory = self.directory(volume_id)
        if not directory.is_dir():
            return
        mirrored_file.mirror_path(directory / "state.json").unlink(missing_ok=True)
        (directory / "state.json").unlink(missing_ok=True)
        # The removal is not recursive, so it fails instead of entering a mount point that is still mounted.
        for entry in directory.iterdir():
            if entry.is_dir():
                entry.rmdir()
            else:
                entry.unlink(missing_ok=True)
        directory.rmdir()
        fsync_directory(self.root)


def list_control_sockets(directory: Path) -> list[Path]:
    """Return the control sockets in a directory, newest first, including those of dead processes."""
    return sorted(directory.glob("control.*"), key=lambda path: int(path.suffix[1:] or 0), reverse=True)
