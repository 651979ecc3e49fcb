"""POSIX access control lists (ACLs) in the extended attribute format of Linux.

The kernel enforces ACLs. The file system only has to keep them consistent with the mode bits and apply default ACLs to
new inodes. See acl(5) and the kernel header linux/posix_acl_xattr.h.
"""

from __future__ import annotations

import errno
from struct import Struct
from typing import Final

from curve_storage.fs.metadata.partition import fail

ACCESS: Final = b"system.posix_acl_access"
DEFAULT: Final = b"system.posix_acl_default"

_HEADER: Final = (2).to_bytes(4, "little")
_ENTRY: Final = Struct("<HHI")
"""One ACL entry: its tag, its permissions and a user or group ID."""
_OWNER = 0x01
_GROUP = 0x04
_MASK = 0x10
_OTHER = 0x20


def _parse_entries(acl: bytes) -> list[tuple[int, int, int]]:
    if not acl.startswith(_HEADER) or (len(acl) - len(_HEADER)) % _ENTRY.size:
        fail(errno.EINVAL)
    entries: list[tuple[int, int, int]] = list(_ENTRY.iter_unpack(acl[len(_HEADER) :]))
    if not {_OWNER, _GROUP, _OTHER} <= {tag for tag, _, _ in entries}:
        fail(errno.EINVAL)
    return entries


def _shifts(entries: list[tuple[int, int, int]]) -> dict[int, int]:
    """Map the tags of the entries that mirror the owner, group and other mode bits to their bit offsets."""
    masked = any(tag == _MASK for tag, _, _ in entries)
    return {_OWNER: 6, _MASK if masked else _GROUP: 3, _OTHER: 0}


def mode_of(acl: bytes) -> int:
    """Return the nine permission bits that correspond to an ACL. Raises EINVAL if the ACL is malformed."""
    entries = _parse_entries(acl)
    shifts = _shifts(entries)
    return sum((permissions & 7) << shifts[tag] for tag, permissions, _ in entries if tag in shifts) & 0o777


def with_mode(acl: bytes, mode: int) -> bytes:
    """Return the ACL updated to match a new mode, as chmod(2) requires."""
    entries = _parse_entries(acl)
    shifts = _shifts(entries)
    return _HEADER + b"".join(
        _ENTRY.pack(tag, mode >> shifts[tag] & 7 if tag in shifts else permissions, who)
        for tag, permissions, who in entries
    )


def is_extended(acl: bytes) -> bool:
    """Return whether the ACL has entries that the mode bits alone cannot express."""
    return len(_parse_entries(acl)) > 3
