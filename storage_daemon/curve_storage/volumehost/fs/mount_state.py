"""What the host knows of each mount of a file system across its own restarts.

Layout of a mount's folder, `mounts/<id, 16 hex>`: `state.json` and its copy, `control.<generation>`, `process.log`, and
what its data processes keep there (`client.files`). `mounts/<id>.unreleased` is there from the end of a
mount until the MDS knows of it. `salvage/<id>` has a state, too, see `salvages`.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

import msgspec

from curve_storage.errors import Corruption, NewerVersion
from curve_storage.system import mirrored_file
from curve_storage.volumehost.state import write_whole

FINISHED: Final = "finished"
"""A file by which the last data process says that nothing is left to do."""
UNRELEASED: Final = ".unreleased"
STATE: Final = "state.json"
_VERSION: Final = 1


class MountState(msgspec.Struct, frozen=True):
    """served: somebody was told that it is mounted. generation: of the present data process, from 1. takeovers:
    replacements after a death."""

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
        """Of its folder."""
        return f"{self.id:016x}"


def save(folder: Path, state: MountState) -> None:
    folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    mirrored_file.save(folder / STATE, msgspec.to_builtins(state), write_whole)


def load(folder: Path) -> MountState | None:
    """None when there is none. Raises Corruption when both copies are damaged, NewerVersion."""
    path = folder / STATE
    try:
        body, _ = mirrored_file.load(path, write_whole)
        if body.get("version") != _VERSION:
            raise NewerVersion("the mount's state is of a newer version", where=str(path), todo="Run that one here")
        return msgspec.convert(body, MountState)
    except FileNotFoundError:
        return None
    except ValueError as error:
        raise Corruption(
            f"not the state of a mount: {error}", where=str(path), todo="Unmount it, then remove its folder"
        ) from error
