"""Requests that start, renew and end the sessions of mounts and maintenance workers.

A *staged* write is on the node's disk and not yet in the object store. A *reservation* is quota set aside for such
writes. The *store table* is the versioned list of the file system's object stores.

A *delegation* lets one mount stage its writes to a file. A *lease* lets it change certain inodes locally, and its
*journal* has the changes that it has not sent yet.

A request's `traits` say who may send it and how it is treated. Here, all commands RUN even if a metaserver's disk is
full. KEEP_LEASE lets a command overtake the mount's journal, whereas RELEASE_FIRST sends the journal first.
"""

from typing import Final

import msgspec

from curve_storage.fs.protocol.model import Number
from curve_storage.fs.protocol.requests.base import BaseCommand, BaseQuery, InoList, Reply
from curve_storage.fs.protocol.requests.traits import (
    Changes,
    CommandTraits,
    QueryTraits,
    Sender,
    UnderLease,
    WhenFull,
    administrator_traits,
    maintenance_traits,
)
from curve_storage.fs.protocol.store_table import StoreTable

SESSION_TTL: Final = 30.0
"""Seconds without a command after which other mounts may take over a session's locks."""
CONTACT_LIMIT: Final = 3600.0
"""Seconds without contact after which a mount's unsynced writes are too old to be applied."""


class SessionInfo(msgspec.Struct, array_like=True):
    """A session that has not ended. It is `alive` if it has sent a command within SESSION_TTL."""

    session: int
    alive: bool
    stores_version: int
    is_maintenance: bool = False


class RenewReply(Reply):
    """The reply to `RenewSession` and `RenewMaintenance`.

    `overdue` means that the mount has been out of contact for too long, so its staged writes will not be applied.
    `stores` is set if the partition's store table is newer than the session has acknowledged.
    The leader adds `recalled`, the files whose delegations the mount must return, in case it is not polling for that.
    """

    overdue: bool = False
    stores: StoreTable | None = None
    recalled: list[int] = []


class SessionsReply(Reply):
    """The sessions that have not ended."""

    sessions: list[SessionInfo] = []


class EvictSession(BaseCommand[Reply], tag=34):
    """End a mount's session on behalf of an administrator, which releases its locks, leases and reservations."""

    session: Number

    traits = administrator_traits(when_full=WhenFull.RUN)


class ResumeAfterRescue(BaseCommand[Reply], tag=193):
    """Prepare a partition that may have lost its latest commands for further use.

    This ends all its sessions, and those of `mounts`, which it may not have seen. It also skips the inode numbers that
    the lost commands may have issued, because other partitions and the names of objects can still refer to them.
    """

    mounts: list[Number]

    traits = administrator_traits(when_full=WhenFull.RUN)


class RenewMaintenance(BaseCommand[RenewReply], tag=48):
    """Start a maintenance session or keep it alive.

    The fields are as in `RenewSession`, except that there is no `limit`, and `stores_version` is always recorded.
    """

    stores_version: Number = 0
    oldest_object: Number = 0

    traits = maintenance_traits(when_full=WhenFull.RUN)


class RenewSession(BaseCommand[RenewReply], tag=4):
    """Keep the mount's session alive. The reply says whether the mount was out of contact for too long (overdue).

    Only the mount's registration and its periodic renewals set `limit`. Other renewals have a single purpose and leave
    the remaining fields at their defaults. Without `limit`, `stores_version` and `open_files_reported` are therefore
    not recorded: the default version 0 would replace the one that the mount has acknowledged.

    Garbage collection must spare unlinked files that are still open. A mount reports them in each round like this:

        RenewSession(open_inos=[7, 9])                          keep these; sent once for each batch, if there are any
        RenewSession(limit=..., open_files_reported=True, ...)  the report is complete, so it needs no others

    Attributes:
        open_inos: Unlinked files that the mount still has open. They add to those that it has reported before.
        limit: Milliseconds without contact after which the mount is overdue. 0 leaves the limit unchanged.
        resume: Declares that an overdue mount has given up its staged writes and may write again.
        open_files_reported: Declares that the mount has reported all its open, unlinked files since it last set this.
        stores_version: Declares that the mount uses at least this version of the store table, also for all uploads
            that are in progress. The drain of an object store waits for that.
        oldest_object: Promises that the mount will commit no object with a lower number, not even from a journal.
            A mount numbers the objects that it uploads, and *commits* one by making it part of a file. After a promise
            of 50, its uncommitted objects below 50 may be deleted as orphans. 0 promises nothing.
    """

    open_inos: InoList = []
    limit: Number = 0
    resume: bool = False
    open_files_reported: bool = False
    stores_version: Number = 0
    oldest_object: Number = 0

    traits = CommandTraits(
        sender=Sender.ANY_MOUNT,
        changes=Changes.NOTHING,
        under_lease=UnderLease.KEEP_LEASE,
        when_full=WhenFull.RUN,
        kernel_caches=False,
    )


class EndSession(BaseCommand[Reply], tag=5):
    """End the mount's session, which releases its locks, leases and quota reservations."""

    traits = CommandTraits(
        sender=Sender.ANY_MOUNT,
        changes=Changes.NOTHING,
        under_lease=UnderLease.RELEASE_FIRST,
        when_full=WhenFull.RUN,
        kernel_caches=False,
    )


class ListSessions(BaseQuery[SessionsReply], tag=83):
    """Return the mounts and maintenance sessions that have not ended."""

    traits = QueryTraits(privileged=False, local_copy=False, read_cache=False, kernel_caches=False)
