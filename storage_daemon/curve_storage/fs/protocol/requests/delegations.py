"""Requests about delegations, under which a mount may delay its writes to a file.

To *delay* a write is to acknowledge it before the metaserver has committed it. One mount at a time holds a file's
delegation, and mounts are identified by their session IDs. A delegation passes through these requests:

    AcquireDelegation   The mount that wants to delay its writes asks for the delegation.
    RecallDelegation    A client whose request the delegation has blocked asks the holder to give it up.
    ReturnDelegation    The holder gives it up, after it has committed its writes.
    RevokeDelegation    The blocked client ends it, if the holder is out of contact or has not returned it in time.

After a revocation, the former holder's delayed writes are accepted until another mount changes the file's content.

See `fs.metadata.ops.delegations` for the rules, and `traits` for how mounts and metaservers treat each request.
"""

import errno
from typing import Final

from curve_storage.fs.protocol.model import Number
from curve_storage.fs.protocol.requests.base import BaseCommand, BaseQuery, InodeReply, Reply
from curve_storage.fs.protocol.requests.traits import Changes, CommandTraits, QueryTraits, Sender, UnderLease, WhenFull

MAX_RECALL_SECONDS: Final = 30.0
"""Seconds after which a delegation is revoked from a mount that is in contact, but has not returned it.

That lets other mounts read the file. Their changes still wait.
"""
CHANGED_SINCE_REVOCATION: Final = errno.ECANCELED
"""The errno with which a delayed `Write` is refused, because it could overwrite newer data of another mount."""


class DelegationReply(Reply):
    """The reply to `RecallDelegation`.

    Attributes:
        still_held: Whether the mount has yet to return the delegation.
        is_abandoned: Whether that mount has ended or is out of contact, so that the delegation can be revoked.
    """

    still_held: bool = False
    is_abandoned: bool = False


class AcquireDelegation(BaseCommand[InodeReply], tag=180):
    """Delegate a file to the sender, whose ID is `session`, or confirm that it still has the delegation.

    A reply without an inode refuses it, normally because another mount has the file open. If the leader has found that
    out only after applying the command, the reply has the errno EBUSY, and the sender must return the delegation.

    A sender that still `has_delayed_writes` is refused too if those are no longer accepted. They would otherwise pass
    for writes under the new delegation.
    """

    ino: Number
    session: Number
    has_delayed_writes: bool = False

    traits = CommandTraits(
        sender=Sender.WRITING_MOUNT,
        changes=Changes.NOTHING,
        under_lease=UnderLease.JOURNAL,
        when_full=WhenFull.RUN,
        kernel_caches=False,
    )


class ReturnDelegation(BaseCommand[InodeReply], tag=181):
    """End the delegation of a file to the sender, whose ID is `session`, if there is one."""

    ino: Number
    session: Number

    traits = CommandTraits(
        sender=Sender.WRITING_MOUNT,
        changes=Changes.NOTHING,
        under_lease=UnderLease.JOURNAL,
        when_full=WhenFull.RUN,
        kernel_caches=False,
    )


class RevokeDelegation(BaseCommand[Reply], tag=182):
    """End the delegation of a file to the mount `holder`, if that has ended or is out of contact, or with `force`."""

    ino: Number
    holder: Number
    force: bool = False

    traits = CommandTraits(
        sender=Sender.ANY_MOUNT,
        changes=Changes.NOTHING,
        under_lease=UnderLease.KEEP_LEASE,
        when_full=WhenFull.RUN,
        kernel_caches=False,
    )


class RecallDelegation(BaseQuery[DelegationReply], tag=183):
    """Ask the mount `holder` to commit its writes to a file and to return the delegation."""

    ino: Number
    holder: Number

    traits = QueryTraits(privileged=False, local_copy=False, read_cache=False, kernel_caches=False)
