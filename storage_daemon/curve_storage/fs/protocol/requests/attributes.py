"""Requests for an inode's owner, mode, size, timestamps and extended attributes.

A request's `traits` tell mounts and metaservers how to treat it. They describe the most that it can do, and a comment
names any exception for certain values of its fields.

    sender         Who may send it. WRITING_MOUNT excludes read-only mounts.
    privileged     It needs an administrator's token.
    changes        What it changes in a file. A change of CONTENT fails if the mount has lost a lock on that file.
    under_lease    JOURNAL: a mount with a write lease on the inode applies it locally, and sends it later.
    when_full      Whether it runs or fails while a metaserver's disk is full.
    local_copy     A mount with a write lease on the inode answers it from its own copy.
    read_cache     A mount acquires a read lease for it, and keeps the reply while that lasts.
    kernel_caches  The mount's kernel may cache the reply, so the mount must be told when others change the inode.
"""

from curve_storage.fs.protocol.model import Number, Time, Uint32
from curve_storage.fs.protocol.requests.base import BaseCommand, BaseQuery, InodeReply, Reply
from curve_storage.fs.protocol.requests.traits import (
    Changes,
    CommandTraits,
    QueryTraits,
    Sender,
    UnderLease,
    WhenFull,
)


class XattrReply(Reply):
    """The value of an extended attribute, or the list of names."""

    data: bytes = b""


class SetAttributes(BaseCommand[InodeReply], tag=10):
    """Change an inode's attributes. A field that is None is left unchanged.

    A large file is truncated in several steps: repeat the command while it returns EINPROGRESS. `drop_setid` clears
    setuid and setgid as described in `Inode.mode_without_setid`.
    """

    ino: Number
    time: Time
    mode: Uint32 | None = None
    uid: Uint32 | None = None
    gid: Uint32 | None = None
    size: Number | None = None
    atime: Time | None = None
    mtime: Time | None = None
    drop_setid: bool = False

    # Exception: without `size`, it changes only attributes, and not CONTENT.
    traits = CommandTraits(
        sender=Sender.WRITING_MOUNT,
        changes=Changes.CONTENT,
        under_lease=UnderLease.JOURNAL,
        when_full=WhenFull.RUN,
        kernel_caches=True,
    )


class SetXattr(BaseCommand[InodeReply], tag=11):
    """Set an extended attribute, or remove it if `value` is None.

    `flags` are those of setxattr(2). `drop_setgid` is set when a user outside the file's group sets an ACL.
    """

    ino: Number
    name: bytes
    value: bytes | None
    time: Time
    flags: Uint32 = 0
    drop_setgid: bool = False

    # Exception: a removal frees space, so it runs even while the disk is full. The kernel gets no inode to cache.
    traits = CommandTraits(
        sender=Sender.WRITING_MOUNT,
        changes=Changes.ATTRIBUTES,
        under_lease=UnderLease.JOURNAL,
        when_full=WhenFull.FAIL,
        kernel_caches=False,
    )


class GetInode(BaseQuery[InodeReply], tag=65):
    """Return an inode by its number.

    Attributes:
        uncached: The mount's kernel will not cache the reply.
        no_recall: Return the committed inode, even if another mount has a write lease or a delegation for it. This is
            for a mount that has the file open, and that the other mount may be waiting for.
    """

    ino: Number
    uncached: bool = False
    no_recall: bool = False

    # Exception: `kernel_caches` does not apply with `uncached`.
    traits = QueryTraits(privileged=False, local_copy=True, read_cache=True, kernel_caches=True)


class GetXattr(BaseQuery[XattrReply], tag=67):
    """Return an extended attribute's value or, if `name` is None, all names, each terminated by a zero byte."""

    ino: Number
    name: bytes | None

    traits = QueryTraits(privileged=False, local_copy=True, read_cache=False, kernel_caches=True)


class PeekInode(BaseQuery[InodeReply], tag=82):
    """Return the stored inode, or none if it does not exist. A mount keeps its write lease and unsent changes."""

    ino: Number

    traits = QueryTraits(privileged=False, local_copy=False, read_cache=False, kernel_caches=False)
