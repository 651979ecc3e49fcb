"""Requests for exclusive access to a directory, with which the CSI driver enforces ReadWriteOnce.

At most one mount has exclusive access to a directory. It is advisory: a node asks for it before it gives the directory
to a pod. Unlike a file lock, it does not expire, so it never passes on while the former holder can still write.

The CSI driver reaches its mount through the virtual extended attribute `XATTR` of the directory. Only a process with
CAP_SYS_ADMIN on the node can use that, and it is not listed.

- Setting it to the node's name acquires the access, or fails with EBUSY.
- Removing it stores the mount's unsent changes in the cluster, and then releases the access.
- Reading it returns the `ExclusiveHolder` as JSON, or fails with ENODATA.

The kernel locks the directory while it sets or removes an attribute. These calls therefore cannot overtake each other,
even if the calling process is killed or the data process is replaced.
"""

from typing import Annotated, Final

import msgspec

from curve_storage.fs.protocol.model import Number
from curve_storage.fs.protocol.requests.base import BaseCommand, BaseQuery, Reply
from curve_storage.fs.protocol.requests.traits import (
    Changes,
    CommandTraits,
    QueryTraits,
    Sender,
    UnderLease,
    WhenFull,
)

XATTR: Final = b"trusted.curve.exclusive"
MAX_NODE_NAME_BYTES: Final = 253


class ExclusiveHolder(msgspec.Struct, frozen=True):
    """The mount that has exclusive access to a directory.

    Attributes:
        mount: The ID of the mount and of its session.
        node: The name that the mount has given for its node. It is not verified, and serves only for messages.
        alive: Whether the mount has sent a command within SESSION_TTL.
    """

    mount: int
    node: bytes
    alive: bool


class ExclusiveHolderReply(Reply):
    """The reply to `GetExclusiveHolder`."""

    holder: ExclusiveHolder | None = None


class AcquireExclusiveAccess(BaseCommand[Reply], tag=190):
    """Give the mount exclusive access to a directory, or confirm that it has it. Fails with EBUSY if another has."""

    ino: Number
    node: Annotated[bytes, msgspec.Meta(max_length=MAX_NODE_NAME_BYTES)]

    traits = CommandTraits(
        sender=Sender.WRITING_MOUNT,
        changes=Changes.NOTHING,
        under_lease=UnderLease.KEEP_LEASE,
        when_full=WhenFull.RUN,
        kernel_caches=False,
    )


class ReleaseExclusiveAccess(BaseCommand[Reply], tag=191):
    """End the mount's exclusive access to a directory, if it has it."""

    ino: Number

    traits = AcquireExclusiveAccess.traits


class GetExclusiveHolder(BaseQuery[ExclusiveHolderReply], tag=192):
    """Return the mount that has exclusive access to a directory, if there is one."""

    ino: Number

    traits = QueryTraits(privileged=False, local_copy=False, read_cache=False, kernel_caches=False)
