"""File systems that a restore has found have no names: any resource that the MDS does not know may be one. Pure."""

from __future__ import annotations

from curve_operator import names
from curve_operator.controllers.filesystem.observed import Seen
from curve_operator.controllers.filesystem.settings import Wanted


def adoption(wanted: Wanted, seen: Seen) -> str:
    """Why nothing empty may be made for it now, and what to do; '' when it may. Its status may be lost, too."""
    found = seen.answers.found_filesystems
    if not found or seen.answers.record is not None:
        return ""
    return (
        f"a restore has found file systems ({names.some([str(each) for each in found])}), and an empty one must not "
        f"take the name of one. If this is among them: {command(wanted, 'ID')}. It is made anew when each is adopted "
        "under another name (curve metadata status), or given up for good: curve metadata accept ID"
    )


def dedicated_claims(wanted: Wanted, seen: Seen) -> str:
    """Returns the advice for dedicated claims whose file systems the MDS does not know, or '' if there are none."""
    found = seen.answers.found_filesystems
    unknown = sorted(set(seen.dedicated) - {record.name for record in seen.answers.sharing})
    if not found or not unknown:
        return ""
    # A PersistentVolume has the file system's name but not its ID, so only a single pair can be matched.
    number = str(found[0]) if len(found) == len(unknown) == 1 else "ID"
    commands = "; ".join(command(wanted, number, name) for name in unknown[:5])
    return (
        f"{len(unknown)} dedicated claim(s) were made after the backup and must be adopted. Do not run `curve metadata "
        f"accept` for them, which gives up their data. See `curve metadata status`, then run: {commands}"
    )


def command(wanted: Wanted, number: str, name: str = "") -> str:
    prefix = " --prefix PREFIX" if wanted.spec.s3 else ""
    return f"curve metadata adopt-fs {number} {name or wanted.name} --store {wanted.store}{prefix}"
