"""Encode inodes, directory entries and usage as the structures of the FUSE protocol."""

import stat
from collections.abc import Callable, Iterable
from typing import Final

from curve_storage.fs.protocol.model import MAX_NAME_LENGTH, Inode, QuotaUsage
from curve_storage.fuse import abi
from curve_storage.units import BLOCK_SIZE, KiB

_PREFERRED_IO_SIZE: Final = 128 * KiB
_UNLIMITED_BYTES: Final = 1 << 50
_UNLIMITED_FILES: Final = 1 << 32
ENTRY_SIZE: Final = abi.ENTRY_OUT_HEAD.size + abi.ATTR.size
_NO_ENTRY: Final = bytes(ENTRY_SIZE)
_SECOND: Final = 10**9

ListingEntry = tuple[bytes, int, int, Inode | None]
"""A name, its position, its inode number and its inode. The inode is None for "." and ".."."""


def _attributes(inode: Inode, links: int = 0) -> bytes:
    atime_s, atime_ns = divmod(inode.atime, _SECOND)
    mtime_s, mtime_ns = divmod(inode.mtime, _SECOND)
    ctime_s, ctime_ns = divmod(inode.ctime, _SECOND)
    # `st_blocks` counts units of 512 bytes. Round up to whole blocks first.
    blocks = -(-inode.allocated_bytes // BLOCK_SIZE) * (BLOCK_SIZE // 512)
    return abi.ATTR.pack(
        inode.ino, inode.size, blocks, atime_s, mtime_s, ctime_s, atime_ns, mtime_ns, ctime_ns,
        inode.mode, inode.links + links, inode.uid, inode.gid, inode.device, _PREFERRED_IO_SIZE, 0,
    )  # fmt: skip


def attributes(inode: Inode, timeout: float) -> bytes:
    """Encode attributes that the kernel may cache for `timeout` seconds."""
    return abi.ATTR_OUT_HEAD.pack(int(timeout), int(timeout % 1 * _SECOND), 0) + _attributes(inode)


def entry(inode: Inode, name_timeout: float, timeout: float, links: int = 0) -> bytes:
    """Encode a name and its attributes, each with its timeout in seconds.

    `links` is added to the link count. O_TMPFILE needs 1, because the kernel decrements the count of such a file.
    """
    head = abi.ENTRY_OUT_HEAD.pack(
        inode.ino, 0, int(name_timeout), int(timeout), int(name_timeout % 1 * _SECOND), int(timeout % 1 * _SECOND)
    )
    return head + _attributes(inode, links)


def listing(
    entries: Iterable[ListingEntry], limit: int, *, plus: bool, encode: Callable[[bytes, Inode], bytes] | None
) -> tuple[bytes, int]:
    """Encode as many directory entries as fit into `limit` bytes, and return the reply and their number.

    It is for READDIR or, with `plus`, READDIRPLUS. Without `encode`, the latter leaves the kernel's cache as it is.
    """
    out = bytearray()
    count = 0
    for name, position, ino, inode in entries:
        # The type of an entry is the top four bits of its mode, and a record is padded to a multiple of 8 bytes.
        kind = (stat.S_IFDIR if inode is None else inode.mode) >> 12
        record = abi.DIRENT.pack(ino, position, len(name), kind) + name + bytes(-len(name) % 8)
        if len(out) + len(record) + (ENTRY_SIZE if plus else 0) > limit:
            break
        if plus:
            out += _NO_ENTRY if inode is None or encode is None else encode(name, inode)
        out += record
        count += 1
    return bytes(out), count


def statfs(usage: QuotaUsage, store_free: int | None) -> bytes:
    """Encode a STATFS reply. The available space is what both the quota and the object store have left.

    `store_free` is None for a store of unknown size, which counts as having ample space.
    """
    room = _UNLIMITED_BYTES if store_free is None else store_free
    # A maximum of 0 means no quota. The total is then what is used plus what is left.
    blocks = (usage.max_bytes or usage.bytes + room) // BLOCK_SIZE
    used_blocks = -(-usage.bytes // BLOCK_SIZE)
    free = max(0, blocks - used_blocks)
    available = free if store_free is None else min(free, store_free // BLOCK_SIZE)
    files = usage.max_files or usage.files + _UNLIMITED_FILES
    return abi.STATFS_OUT.pack(
        blocks, free, available, files, max(0, files - usage.files), BLOCK_SIZE, MAX_NAME_LENGTH, BLOCK_SIZE, 0
    )
