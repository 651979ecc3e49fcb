"""POSIX access control lists as Linux keeps them in extended attributes (uapi linux/posix_acl_xattr.h, acl(5)).

The kernel judges access by them. A file system has to keep them in step with the mode, and to pass them on.
"""

from __future__ import annotations

import errno
from struct import Struct
from typing import Final

from curve_storage.fs.metadata.partition import refuse

ACCESS: Final = b"system.posix_acl_access"
DEFAULT: Final = b"system.posix_acl_default"

_HEAD: Final = (2).to_bytes(4, "little")
_ENTRY: Final = Struct("<HHI")  # tag, permissions, id
_OWNER, _GROUP, _MASK, _OTHER = 0x01, 0x04, 0x10, 0x20


def _entries(acl: bytes) -> list[tuple[int, int, int]]:
    if not acl.startswith(_HEAD) or (len(acl) - len(_HEAD)) % _ENTRY.size:
        refuse(errno.EINVAL)
    entries: list[tuple[int, int, int]] = list(_ENTRY.iter_unpack(acl[len(_HEAD) :]))
    if not {_OWNER, _GROUP, _OTHER} <= {tag for tag, _, _ in entries}:
        refuse(errno.EINVAL)
    return entries


def _shifts(entries: list[tuple[int, int, int]]) -> dict[int, int]:
    """The entries that stand for the three parts of the mode, and where each is in it."""
    masked = any(tag == _MASK for tag, _, _ in entries)
    return {_OWNER: 6, _MASK if masked else _GROUP: 3, _OTHER: 0}


def mode_of(acl: bytes) -> int:
    """The nine bits of permission. EINVAL: it is no ACL."""
    entries = _entries(acl)
    shifts = _shifts(entries)
    return sum((permissions & 7) << shifts[tag] for tag, permissions, _ in entries if tag in shifts) & 0o777


def with_mode(acl: bytes, mode: int) -> bytes:
    """After chmod(2)."""
    entries = _entries(acl)
    shifts = _shifts(entries)
    return _HEAD + b"".join(
        _ENTRY.pack(tag, mode >> shifts[tag] & 7 if tag in shifts else permissions, who)
        for tag, permissions, who in entries
    )


def says_more_than_a_mode(acl: bytes) -> bool:
    return len(_entries(acl)) > 3
