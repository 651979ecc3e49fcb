"""Record that a mount has dropped acknowledged writes to a file, so that every mount can act on it.

The errno stays in the inode until an fsync has reported it, or the file is emptied. Meanwhile the file gets no new
name. An index lists these files by quota directory, so that a mount rarely has to search a directory that it renames.
"""

from typing import Final

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.partition import Partition, fail
from curve_storage.fs.protocol.model import Inode
from curve_storage.fs.protocol.requests.base import InodeReply
from curve_storage.fs.protocol.requests.slices import SetWriteError

_MAX_EXAMINED_FILES: Final = 256


def set_error(partition: Partition, request: SetWriteError) -> InodeReply:
    """Store in an inode the errno with which a mount has dropped writes to the file, or clear it with 0."""
    inode = partition.inode(request.ino)
    # Another mount that has written the file since a revocation has lost nothing, so its fsync must not fail.
    if not request.delayed or inode.accepts_delayed_writes(partition.session):
        if request.errno:
            inode.write_error = request.errno
            partition.put(_index_key(inode), b"")
        else:
            clear(partition, inode)
        partition.mark_changed(inode)
    return InodeReply(inode=inode)


def clear(partition: Partition, inode: Inode) -> None:
    """Remove an inode's error, if it has one. The caller must mark the inode as changed, or delete it."""
    if inode.write_error:
        inode.write_error = 0
        partition.delete(_index_key(inode))


def check_publishable(inode: Inode) -> None:
    """Fail with a file's error, because a new name could put the incomplete file in the place of an intact one."""
    if inode.write_error:
        fail(inode.write_error)


def may_exist_in(partition: Partition, quota_dir: int) -> bool:
    """Return whether a file that has a name in a quota directory may have an error."""
    found = partition.scan_prefix(keys.key(keys.WRITE_ERROR, quota_dir), _MAX_EXAMINED_FILES)
    # A deleted file stays in the index until it is removed, because it can come back from the trash.
    for key, _ in found:
        _, ino = keys.unpack(key, 2)
        if (inode := partition.peek(ino)) is not None and inode.links:
            return True
    return len(found) == _MAX_EXAMINED_FILES


def _index_key(inode: Inode) -> bytes:
    return keys.key(keys.WRITE_ERROR, inode.quota_dir, inode.ino)
