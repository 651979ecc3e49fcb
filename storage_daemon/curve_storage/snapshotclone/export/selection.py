"""Find the backups that a name refers to, without I/O. A *series* is the set of backups of one volume."""

from collections import Counter
from dataclasses import dataclass, field
from typing import Final

from curve_storage.errors import CurveError, FailedPrecondition, NotFound
from curve_storage.snapshotclone.store.format import BackupHeader, series_of
from curve_storage.telemetry.claims import claim_of

_MAX_CAUSES: Final = 10
_CLOCK_TOLERANCE_MS: Final = 86_400_000
_CHOOSE_BY_ID: Final = "Omit the file to list these backups, and give the ID of one"


@dataclass
class Listing:
    """The descriptions of the backups in a store, and by ID the reason for each one that cannot be read.

    `vanished` has the descriptions that are still known of the unreadable backups that have vanished.
    """

    headers: list[BackupHeader] = field(default_factory=list)
    unreadable: dict[str, CurveError] = field(default_factory=dict)
    vanished: list[BackupHeader] = field(default_factory=list)

    def describe_unreadable(self) -> list[str]:
        """Return a line for each of the most common causes. One missing key can affect thousands of backups."""
        if not self.unreadable:
            return []
        counts = Counter(error.what for error in self.unreadable.values())
        examples = {error.what: error for error in self.unreadable.values()}
        return [
            f"leaving out {len(self.unreadable)} unreadable backups, which may be newer than the others:",
            *(f"{count} with an error such as: {examples[cause]}" for cause, count in counts.most_common(_MAX_CAUSES)),
        ]


def claim_in(header: BackupHeader) -> tuple[str, str]:
    """Return the namespace and the name of the PVC that was backed up, which are empty if there was none."""
    namespace, name, _ = claim_of(header.volume_labels | header.labels)
    return namespace, name


def select(listing: Listing, reference: str) -> list[BackupHeader]:
    """Return the backups that have this ID, PVC, source or name, or all for an empty `reference`.

    They are ordered by PVC, and then oldest first. Raises NotFound if there are none.
    """
    found = [header for header in listing.headers if not reference or reference in _names_of(header)]
    if not found:
        raise NotFound("no readable backup has this name", where=reference, todo="Omit it to list all backups")
    return sorted(found, key=lambda header: (claim_in(header), header.created_ms, header.id))


def _names_of(header: BackupHeader) -> tuple[str, ...]:
    namespace, claim = claim_in(header)
    return header.id, claim and f"{namespace}/{claim}", header.volume_path, f"{header.volume_path}@{header.name}"


def choose(listing: Listing, reference: str, now_ms: int) -> BackupHeader:
    """Return the newest backup that `select` finds. Raise FailedPrecondition if the user may mean another one."""
    found = select(listing, reference)
    newest = max(found, key=lambda header: header.created_ms)
    vanished = [header for header in listing.vanished if reference in _names_of(header)]
    series = {series_of(header.id) for header in (*found, *vanished)}
    # After a disaster, the newest backup is often that of an empty PVC which has taken the name.
    if len(series) > 1:
        raise FailedPrecondition(
            f"cannot choose a backup: {len(series)} different volumes have had this name",
            where=reference,
            todo=_CHOOSE_BY_ID,
        )
    names_one_backup = reference == f"{newest.volume_path}@{newest.name}"
    if not names_one_backup and any(series_of(each) in series for each in listing.unreadable):
        raise FailedPrecondition(
            "cannot choose the newest backup, because one of this volume is unreadable",
            where=reference,
            todo=_CHOOSE_BY_ID,
        )
    # A backup that was made while a clock was ahead would hide all later ones.
    if len(found) > 1 and newest.created_ms > now_ms + _CLOCK_TOLERANCE_MS:
        raise FailedPrecondition(
            f"cannot choose the newest backup, because {newest.id} is dated in the future",
            where=reference,
            todo=_CHOOSE_BY_ID,
        )
    return newest
