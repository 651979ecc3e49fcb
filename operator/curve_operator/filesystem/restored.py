"""File systems that a restore has found have no names: any resource that the MDS does not know may be one. Pure."""

from __future__ import annotations

from curve_operator import names
from curve_operator.filesystem.seen import Seen
from curve_operator.filesystem.settings import Wanted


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


def command(wanted: Wanted, number: str) -> str:
    prefix = " --prefix PREFIX" if wanted.spec.s3 else ""
    return f"curve metadata adopt-fs {number} {wanted.name} --store {wanted.store}{prefix}"
