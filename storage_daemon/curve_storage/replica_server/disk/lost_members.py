"""The IDs of the members that an administrator has declared lost, as far as this disk has learned of them.

They are stored on disk, so that they are ignored after a restart even if no MDS is available, and so that an MDS with
metadata from an older backup learns of them again. A disk that finds its own ID here never serves again.
"""

from collections.abc import Iterable
from pathlib import Path

from curve_storage.errors import FailedPrecondition
from curve_storage.system import mirrored_file
from curve_storage.system.atomic_file import write_atomic
from curve_storage.telemetry import logs

FILE = "lost.json"

log = logs.get("lost_members")


def declared_lost_error(member_id: int, directory: Path) -> FailedPrecondition:
    return FailedPrecondition(
        f"disk {member_id} was declared lost with `curve rescue`, and the cluster has continued without it",
        where=str(directory),
        todo="Empty its data directory to use it as a new disk",
    )


class LostMembers:
    """The set of lost members in a data directory. It only grows."""

    def __init__(self, directory: Path) -> None:
        """Load the set. A damaged file counts as empty, because the MDS and the other disks have the IDs too."""
        self._path = directory / FILE
        self.ids: frozenset[int] = frozenset()
        try:
            self.ids = frozenset(map(int, mirrored_file.decode(self._path.read_bytes())["members"]))
        except FileNotFoundError:
            pass
        except (ValueError, KeyError, TypeError) as error:
            log.warning("the stored lost members are unreadable; waiting for the MDS to send them", error=str(error))
        self._stored = self.ids

    def add(self, members: Iterable[int]) -> bool:
        """Add members, and return whether any is new. If the set cannot be stored, the next call tries again."""
        before = self.ids
        self.ids = before.union(members)
        if self.ids != self._stored:
            try:
                write_atomic(self._path, mirrored_file.encode({"members": sorted(self.ids)}))
                self._stored = self.ids
            except OSError as error:
                if self.ids != before:
                    log.warning("failed to store the lost members; will retry", error=str(error))
        return self.ids != before
