"""Compare the sources of a restore with what Curve has, to find their *defects*.

A PersistentVolume or a VolumeSnapshot looks the same after its data was lost. Only Curve's own lists show that. Each
is requested when it is first needed, and at most once, however many sources there are.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from curve_kubectl import recorded_volume
from curve_kubectl.client import Curve
from curve_storage.errors import CurveError, FailedPrecondition
from curve_storage.model.lost_ranges import LOST_LABEL
from curve_storage.untrusted import operand

Row = Mapping[str, Any]
"""One entry in the JSON output of a `curve` command."""


@dataclass(frozen=True)
class Defect:
    """A known reason why a source may not have the data that its time suggests. Each is reported to the user.

    Attributes:
        text: What is wrong, as the rest of a sentence whose subject is the source.
        needs_consent: Whether the source is used only if the user names it. No older one is used in its place.
    """

    text: str
    needs_consent: bool = False


MISSING = Defect("no longer exists in Curve", needs_consent=True)
"""Not even the user's consent makes such a source usable."""
LOST_DATA = Defect("may be unreadable, because its volume had data only on lost disks", needs_consent=True)
LOST_FILES = Defect("may lack files, because its file system had data only on lost disks", needs_consent=True)
STUCK = Defect("may be unreadable, because the restore of its volume from a backup is stuck", needs_consent=True)
UNREADABLE = Defect("is in a file system that cannot be read", needs_consent=True)
LOST_BLOCKS = Defect("lacks blocks that could not be read from the volume")
ZEROED_STORE = Defect("may have damaged files, because lost data of its object store was replaced with zeros")
RESCUED = Defect("may have lost writes in a rescue")
_UNADOPTED = {"filesystem_found": "file system", "volume_found": "volume"}
"""The findings of a metadata restore about data whose name is unknown until an administrator *adopts* it."""


def _find_losses(volume: Row) -> Iterator[Defect]:
    """Yield the defects that a block volume shares with its snapshots."""
    if volume.get("has_lost_data"):
        yield LOST_DATA
    if (volume.get("restore") or {}).get("problem"):
        yield STUCK
    if volume["labels"].get(LOST_LABEL):
        yield LOST_BLOCKS


class Inventory:
    """The volumes, snapshots and file systems of a cluster. Every property and method may raise CurveError.

    Attributes:
        unreadable: The error of each file system whose contents could not be listed. It then seems to have none.
    """

    def __init__(self, curve: Curve) -> None:
        self._curve = curve
        self.unreadable: dict[str, CurveError] = {}
        self._directories: dict[str, dict[str, Row]] = {}
        self._snapshot_names: dict[str, set[str]] = {}

    @cached_property
    def volumes(self) -> dict[int, Row]:
        """The block volumes outside the trash, by their IDs."""
        return {int(row["id"]): row for row in self._curve("volume", "list", "--recursive")}

    @cached_property
    def deleted_volumes(self) -> Sequence[Row]:
        """The block volumes in the trash."""
        return list(self._curve("volume", "list", "--deleted"))

    @cached_property
    def filesystems(self) -> dict[str, Row]:
        """The file systems that can have PVCs, by their names."""
        ready = (row for row in self._all_filesystems if row["status"] == "ready")
        return {row["name"]: row for row in ready if recorded_volume.FILESYSTEM.fullmatch(row["name"])}

    @cached_property
    def _all_filesystems(self) -> Sequence[Row]:
        return list(self._curve("fs", "list"))

    @cached_property
    def _metadata_restore(self) -> Row:
        """The progress and the findings of a restore of the cluster's metadata."""
        return dict(self._curve("metadata", "status"))

    @cached_property
    def _deleted_by_id(self) -> dict[int, Row]:
        return {row["id"]: row for row in self.deleted_volumes}

    @cached_property
    def _snapshots(self) -> dict[tuple[int, int], Row]:
        return {(row["volume_id"], row["sn"]): row for row in self._curve("snapshot", "list")}

    def find_unidentified(self) -> dict[str, CurveError]:
        """Return an error for each place whose PVCs are unknown after a restore of the metadata, by its description."""
        status = self._metadata_restore
        found: dict[str, CurveError] = {}
        if status["restoring"]:
            found["the cluster"] = FailedPrecondition("its metadata is being restored")
        for finding in status["findings"]:
            if noun := _UNADOPTED.get(finding["kind"]):
                found[f"the {noun} {finding['id']}"] = FailedPrecondition(
                    "a restore of the metadata has found it, and it is not adopted yet",
                    todo="See `kubectl curve metadata status`. After deleting a volume, run `kubectl curve metadata "
                    "accept` with its ID",
                )
        return found

    def list_directories(self, filesystem: str) -> Mapping[str, Row]:
        """Return the quota directories of a file system outside its trash, by their names."""
        if filesystem not in self._directories:
            usage = self._read_filesystem(filesystem, "usage", operand(filesystem))
            rows = usage["directories"] if usage else ()
            self._directories[filesystem] = {row["name"]: row for row in rows}
        return self._directories[filesystem]

    def list_deleted_directories(self, filesystem: str) -> Sequence[Row]:
        """Return the quota directories in the trash of a file system."""
        return self._read_filesystem(filesystem, "trash", "list", operand(filesystem), "--quota-directories") or ()

    def _list_snapshot_names(self, filesystem: str) -> set[str]:
        if filesystem not in self._snapshot_names:
            rows = self._read_filesystem(filesystem, "snapshot", "list", operand(filesystem)) or ()
            self._snapshot_names[filesystem] = {row["name"] for row in rows}
        return self._snapshot_names[filesystem]

    def _read_filesystem(self, name: str, *words: str) -> Any:
        """Return the output of a `curve fs` command, or None if it or an earlier one for that file system failed."""
        if name not in self.unreadable:
            try:
                return self._curve("fs", *words)
            except CurveError as error:
                self.unreadable[name] = error
        return None

    def find_volume_defects(self, handle: str, *, is_deleted: bool) -> Iterator[Defect]:
        """Yield the defects of the volume with a CSI ID. `is_deleted` means that it was found in the trash."""
        entry = recorded_volume.parse_handle(handle)
        if entry is None:
            return
        if entry.filesystem:
            yield from self._find_filesystem_defects(entry.filesystem)
            must_be_listed = entry.filesystem in self.filesystems and not is_deleted
            if must_be_listed and entry.path.removeprefix("/") not in self.list_directories(entry.filesystem):
                yield self._explain_absence(entry.filesystem)
            return
        row = (self._deleted_by_id if is_deleted else self.volumes).get(entry.id)
        if row is None:
            yield MISSING
            return
        yield from _find_losses(row)
        if row.get("rescued"):
            yield RESCUED

    def find_snapshot_defects(self, handle: str) -> Iterator[Defect]:
        """Yield the defects of the snapshot with a CSI ID."""
        if filesystem := recorded_volume.filesystem_of(handle):
            yield from self._find_filesystem_defects(filesystem)
            if filesystem in self.filesystems and handle.partition("@")[2] not in self._list_snapshot_names(filesystem):
                yield self._explain_absence(filesystem)
            return
        if (key := recorded_volume.parse_block_snapshot(handle)) is None:
            return
        if (row := self._snapshots.get(key)) is None:
            yield MISSING
            return
        # The volume of a snapshot is in neither list once it has been purged.
        if volume := (self._deleted_by_id if row["volume_deleted"] else self.volumes).get(row["volume_id"]):
            yield from _find_losses(volume)
        if row["predates_rescue"]:
            yield RESCUED

    def _find_filesystem_defects(self, name: str) -> Iterator[Defect]:
        if (row := self.filesystems.get(name)) is None:
            yield self._explain_absence(name)
            return
        if row.get("has_lost_data"):
            yield LOST_FILES
        if row.get("has_zeroed_store"):
            yield ZEROED_STORE
        if row.get("rescued"):
            yield RESCUED

    def _explain_absence(self, filesystem: str) -> Defect:
        """Return the defect of a source that was not found in a file system. It is MISSING only if that is certain."""
        status = self._metadata_restore
        # A file system that awaits its adoption has no name yet, so it may be this one.
        may_be_unadopted = status["restoring"] or any(each["kind"] == "filesystem_found" for each in status["findings"])
        # The deletion of a file system cannot be undone, but an unfinished import may still complete.
        is_unfinished = any(row["name"] == filesystem and row["status"] == "creating" for row in self._all_filesystems)
        return UNREADABLE if filesystem in self.unreadable or may_be_unadopted or is_unfinished else MISSING
