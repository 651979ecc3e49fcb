"""The state of a file system mount that survives restarts of the volume host.

Each mount has a directory `mounts/<id as 16 hex digits>`. It contains `state.json` and its mirror copy, the control
sockets `control.<generation>`, `process.log`, and the files that the data process keeps there (see `fs.client`).

The marker `mounts/<id>.unreleased` exists from the removal of a mount until the MDS has released it.
"""

from pathlib import Path
from typing import Final

import msgspec

from curve_storage.errors import Corruption, NewerVersion
from curve_storage.system import mirrored_file
from curve_storage.system.atomic_file import write_atomic

FINISHED: Final = "finished"
"""The marker file that a data process creates when it has flushed everything and needs no successor."""
UNRELEASED: Final = ".unreleased"
"""The suffix of the empty file which records that a removed mount is still registered at the MDS."""
STATE: Final = "state.json"
_VERSION: Final = 1


class MountState(msgspec.Struct, frozen=True):
    """The content of a mount's `state.json`. The field names are part of the file format.

    Attributes:
        served: Whether the mount operation has completed, so that applications may be using the mount.
        generation: The number of the current data process, starting at 1.
        takeovers: How often a data process was replaced after it died.
    """

    id: int
    filesystem: str
    path: str
    read_only: bool = False
    served: bool = False
    generation: int = 0
    takeovers: int = 0
    version: int = _VERSION

    @property
    def name(self) -> str:
        """The name of the mount's directory."""
        return f"{self.id:016x}"


def save(directory: Path, state: MountState) -> None:
    directory.mkdir(parents=True, exist_ok=True, mode=0o700)
    mirrored_file.save(directory / STATE, msgspec.to_builtins(state), write_atomic)


def load(directory: Path) -> MountState | None:
    """Load the state from a mount's directory, or return None if there is none.

    Raises:
        Corruption: Both copies of the file are damaged.
        NewerVersion: The file has an unknown format version.
    """
    path = directory / STATE
    try:
        body, _ = mirrored_file.load(path, write_atomic)
        if body.get("version") != _VERSION:
            raise NewerVersion(
                "the mount's state file was written by a newer version",
                where=str(path),
                todo="Run that version of the volume host on this node",
            )
        return msgspec.convert(body, MountState)
    except FileNotFoundError:
        return None
    except ValueError as error:
        raise Corruption(
            f"the mount's state file is invalid: {error}",
            where=str(path),
            todo="Unmount the file system, then remove the mount's state directory",
        ) from error
