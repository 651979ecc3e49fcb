"""Advise the administrator on file systems that a metadata restore has found on the metaservers.

They were created after the backup, so the MDS knows their IDs but not their names until an administrator adopts them.
Any CurveFilesystem that the MDS does not know may be one of them.
"""

from curve_operator import names
from curve_operator.controllers.filesystem.observed import ObservedFilesystem
from curve_operator.controllers.filesystem.settings import FilesystemSettings
from curve_storage.untrusted import shell_word


def adoption_advice(desired: FilesystemSettings, observed: ObservedFilesystem) -> str:
    """Return instructions for the administrator if this resource may be a file system that a restore has found.

    No empty file system may be created under its name in that case. Otherwise return "". The resource's status is not
    consulted, because it may have been lost too.
    """
    found = observed.reported.found_filesystems
    if not found or observed.reported.record is not None:
        return ""
    return (
        f"a restore has found unnamed file systems ({names.abbreviate([str(each) for each in found])}), so no empty "
        f"file system is created under this name. If this resource is one of them: {adopt_command(desired, 'ID')}. An "
        "empty one is created once each of them is adopted under another name (curve metadata status) or permanently "
        "discarded: curve metadata accept ID"
    )


def adopt_command(desired: FilesystemSettings, filesystem_id: str) -> str:
    """Return the CLI command that registers a file system found by a restore, with this resource's object store."""
    flags = " --prefix PREFIX" if desired.spec.s3 else ""
    return (
        f"curve metadata adopt-fs {shell_word(filesystem_id)} {shell_word(desired.name)} --store "
        f"{shell_word(desired.store)}{flags}"
    )
