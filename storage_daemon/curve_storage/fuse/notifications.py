"""Tell the kernel that something in its caches of a FUSE mount is outdated.

Each function takes the mount's descriptor of /dev/fuse, and raises OSError on failure. "Another thread" means one other
than the thread that answers the kernel's requests.
"""

import errno
import mmap
import os
from typing import Final

from curve_storage.fuse import abi

_out_header: Final = abi.OUT_HEADER.pack


def invalidate_inode(descriptor: int, inode: int, *, offset: int, length: int) -> None:
    """Invalidate the cached attributes of an inode, and the pages of a range of its data.

    A negative offset means no pages, and the length 0 all pages from the offset on.
    """
    body = abi.NOTIFY_INVAL_INODE.pack(inode, offset, length)
    head = _out_header(abi.OUT_HEADER.size + len(body), abi.Notify.INVAL_INODE, 0)
    try:
        os.writev(descriptor, (head, body))
    # The inode is not in the kernel's cache.
    except FileNotFoundError:
        return


def extend_size(descriptor: int, inode: int, size: int) -> None:
    """Raise the file size that the kernel has cached to at least `size` bytes, without changing any page.

    The kernel discards a reply with attributes if the inode was invalidated while the request was in progress, and
    then goes on with the old size. FUSE_NOTIFY_STORE sets the size unconditionally, before it copies its data into
    the page cache. The one byte that is passed here is unreadable, so the copy fails with EFAULT and cannot
    overwrite a concurrent write. Call it only from another thread, because it locks the last page.
    """
    body = abi.NOTIFY_STORE.pack(inode, size - 1, 1, 0)
    head = _out_header(abi.OUT_HEADER.size + len(body) + 1, abi.Notify.STORE, 0)
    with mmap.mmap(-1, 1, prot=0) as unreadable:
        try:
            os.writev(descriptor, (head, body, unreadable))
        except OSError as error:
            if error.errno not in (errno.EFAULT, errno.ENOENT):
                raise


def expire_names(descriptor: int, names: list[tuple[int, bytes]]) -> None:
    """Make the kernel look up these (parent inode, name) entries again before it uses them.

    The kernel must have granted HAS_EXPIRE_ONLY. Call this only from another thread: it waits for directory locks,
    whose holders wait for replies.
    """
    for parent, name in names:
        body = abi.EXPIRE_ENTRY.pack(parent, len(name), abi.EXPIRE_ONLY) + name + b"\0"
        head = _out_header(abi.OUT_HEADER.size + len(body), abi.Notify.INVAL_ENTRY, 0)
        try:
            os.writev(descriptor, (head, body))
        # The kernel has already dropped the name.
        except FileNotFoundError:
            continue
