"""Keep a mount's rejected journals and staged writes on the node, where an administrator can export them.

The files are kept as hard links, so nothing is copied and the mount removes its own names as usual. They are never
applied. See `volumehost.fs.kept_writes` for listing, exporting and deleting them.
"""

from __future__ import annotations

import json
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from curve_storage.system.atomic_file import fsync_directory
from curve_storage.telemetry import logs

ORIGIN: Final = "origin.json"
"""The name of the file that records the file system and mount point from which the kept writes came."""

_log = logs.get("files")


class KeptWriteStore:
    """The directory in which one mount's rejected journals and staging files are saved for an administrator.

    It must be named after the mount, because the checksums of journals cover that name.
    """

    def __init__(self, directory: Path, filesystem: str, mount_point: str) -> None:
        self._directory = directory
        self._origin = json.dumps({"filesystem": filesystem, "path": mount_point})

    def has(self, path: Path) -> bool:
        """Return whether this journal or staging file has already been saved for export. Raises OSError."""
        with suppress(FileNotFoundError):
            return any(path.samefile(each) for each in self._candidates(path))
        return False

    def keep(self, path: Path) -> None:
        """Hard-link a rejected journal or staging file into this directory, so that an administrator can export it.

        A failure is only logged, because a full disk must not block the mount.
        """
        try:
            if not path.exists() or not path.stat().st_size or self.has(path):
                return
            target = self._directory / path.parent.name / path.name
            self._directory.parent.mkdir(mode=0o700, exist_ok=True)
            target.parent.mkdir(parents=True, exist_ok=True)
            if path.parent.name == "staged":
                # A file's staging files are numbered from 1 again after each flush, so the name may be taken.
                numbers = [int(each.suffix[1:]) for each in self._candidates(path)]
                target = target.with_suffix(f".{max(numbers, default=0) + 1}")
            os.link(path, target)
            os.utime(self._directory)
            _log.error("unsynced writes are not applied but kept aside; see `curve fs kept`", path=str(target))
            with suppress(OSError):
                (self._directory / ORIGIN).write_text(self._origin)
            # The mount now removes its own name and syncs that removal. Without this, a power failure could lose both
            # names. Any of the directories may have just been created.
            with suppress(OSError):
                for directory in target.parents[:4]:
                    fsync_directory(directory)
        except OSError as error:
            _log.error("failed to keep rejected writes for export; they are lost", path=str(path), reason=str(error))

    def keep_all(self, mount_directory: Path) -> None:
        """Save all of a mount's journals and staging files for export, because their writes will never be applied.

        They are hard-linked from `mount_directory` into this store, so they outlive the mount's state directory.
        """
        for part in ("journals", "staged"):
            # Sorting by length first puts the staging files of each inode in numerical order.
            for path in sorted(
                mount_directory.glob(f"{part}/[0-9]*.[0-9]*"), key=lambda each: (len(each.name), each.name)
            ):
                self.keep(path)

    def _candidates(self, path: Path) -> list[Path]:
        return list(self._directory.glob(f"{path.parent.name}/{path.stem}.[0-9]*"))
