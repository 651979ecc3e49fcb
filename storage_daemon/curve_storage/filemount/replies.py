"""Inodes and entries in the kernel's structures."""

from __future__ import annotations

import stat
from collections.abc import Callable, Iterable
from typing import Final

from curve_storage.files.model import LONGEST_NAME, Inode, Usage
from curve_storage.fuse import abi
from curve_storage.units import BLOCK_SIZE, KiB

VALID: Final = 1
"""Seconds for which the kernel keeps names and attributes. That a name is missing it does not keep."""
_BEST_IO: Final = 128 * KiB
_UNLIMITED_BYTES: Final = 1 << 50
_UNLIMITED_FILES: Final = 1 << 32
ENTRY_SIZE: Final = abi.ENTRY_OUT_HEAD.size + abi.ATTR.size
_SECOND: Final = 10**9


def _attributes(inode: Inode, links: int = 0) -> bytes:
    atime, mtime, ctime = divmod(inode.atime, _SECOND), divmod(inode.mtime, _SECOND), divmod(inode.ctime, _SECOND)
    blocks = -(-inode.used // BLOCK_SIZE) * (BLOCK_SIZE // 512)
    return abi.ATTR.pack(
        inode.node, inode.size, blocks, atime[0], mtime[0], ctime[0], atime[1], mtime[1], ctime[1],
        inode.mode, inode.links + links, inode.uid, inode.gid, inode.device, _BEST_IO, 0,
    )  # fmt: skip


def attributes(inode: Inode, valid: int = VALID) -> bytes:
    return abi.ATTR_OUT_HEAD.pack(valid, 0, 0) + _attributes(inode)


def entry(inode: Inode, links: int = 0, valid: int = VALID) -> bytes:
    """links: so many more than it has. valid: seconds, of its attributes."""
    return abi.ENTRY_OUT_HEAD.pack(inode.node, 0, VALID, valid, 0, 0) + _attributes(inode, links)


def listing(
    entries: Iterable[tuple[bytes, int, int, Inode | None]],
    limit: int,
    *,
    plus: bool,
    valid: Callable[[Inode], int] = lambda _: VALID,
) -> bytes:
    """As many as fit into `limit` bytes. entries: name, position, node, and its inode but for "." and ".."."""
    out = bytearray()
    for name, position, node, inode in entries:
        kind = (stat.S_IFDIR if inode is None else inode.mode) >> 12
        record = abi.DIRENT.pack(node, position, len(name), kind) + name + bytes(-len(name) % 8)
        if plus:
            record = (bytes(ENTRY_SIZE) if inode is None else entry(inode, valid=valid(inode))) + record
        if len(out) + len(record) > limit:
            break
        out += record
    return bytes(out)


def space(usage: Usage) -> bytes:
    """Without a quota there is always much room: what the store has left is not known."""
    blocks = (usage.most_bytes or usage.bytes + _UNLIMITED_BYTES) // BLOCK_SIZE
    free = max(0, blocks - -(-usage.bytes // BLOCK_SIZE))
    files = usage.most_files or usage.files + _UNLIMITED_FILES
    return abi.STATFS_OUT.pack(
        blocks, free, free, files, max(0, files - usage.files), BLOCK_SIZE, LONGEST_NAME, BLOCK_SIZE, 0
    )
