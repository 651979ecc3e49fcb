"""POSIX access control lists (ACLs) in the extended attribute format of Linux.

The kernel enforces ACLs. The file system only has to keep them consistent with the mode bits and apply default ACLs to
new inodes. See acl(5) and the kernel header linux/posix_acl_xattr.h.
"""

import errno
from struct import Struct
from typing import Final, NamedTuple

from curve_storage.fs.metadata.partition import fail

ACCESS: Final = b"system.posix_acl_access"
DEFAULT: Final = b"system.posix_acl_default"

_HEADER: Final = (2).to_bytes(4, "little")
_ENTRY: Final = Struct("<HHI")
# The tags of entries.
_OWNER: Final = 0x01
_GROUP: Final = 0x04
_MASK: Final = 0x10
_OTHER: Final = 0x20


class _Entry(NamedTuple):
    """One ACL entry. `qualifier` is the user or group ID, if the tag needs one."""

    tag: int
    permissions: int
    qualifier: int


def _parse_entries(acl: bytes) -> list[_Entry]:
    if not acl.startswith(_HEADER) or (len(acl) - len(_HEADER)) % _ENTRY.size:
        fail(errno.EINVAL)
    entries = [_Entry(*fields) for fields in _ENTRY.iter_unpack(acl[len(_HEADER) :])]
    if not {_OWNER, _GROUP, _OTHER} <= {entry.tag for entry in entries}:
        fail(errno.EINVAL)
    return entries


def _shifts(entries: list[_Entry]) -> dict[int, int]:
    """Map the tags of the entries that mirror the owner, group and other mode bits to their bit offsets."""
    # If the ACL has a mask entry, the mode's group bits show the mask instead of the owning group.
    masked = any(entry.tag == _MASK for entry in entries)
    return {_OWNER: 6, _MASK if masked else _GROUP: 3, _OTHER: 0}


def mode_of(acl: bytes) -> int:
    """Return the nine permission bits that correspond to an ACL. Raises EINVAL if the ACL is malformed."""
    entries = _parse_entries(acl)
    shifts = _shifts(entries)
    return sum((entry.permissions & 7) << shifts[entry.tag] for entry in entries if entry.tag in shifts) & 0o777


def with_mode(acl: bytes, mode: int) -> bytes:
    """Return the ACL updated to match a new mode, as chmod(2) requires."""
    entries = _parse_entries(acl)
    shifts = _shifts(entries)
    packed = [_HEADER]
    for entry in entries:
        permissions = (mode >> shifts[entry.tag]) & 7 if entry.tag in shifts else entry.permissions
        packed.append(_ENTRY.pack(entry.tag, permissions, entry.qualifier))
    return b"".join(packed)


def is_extended(acl: bytes) -> bool:
    """Return whether the ACL has entries that the mode bits alone cannot express."""
    return len(_parse_entries(acl)) > 3
