"""Requests that list, restore and purge the trash.

An *entry* of the trash stands for one removed name, or for one deleted quota directory. To *purge* an entry is to
delete it permanently. It *expires*, and is purged, when it has been in the trash for the retention time.

A request's `traits` say who sends it and whether mounts cache its reply. With `WhenFull.RUN`, a command runs even while
a metaserver's disk is full. `tag` identifies the request's type in its encoding.
"""

from typing import Annotated

from msgspec import Meta

from curve_storage.fs.protocol.model import Number, Time, TrashEntry, Uint32
from curve_storage.fs.protocol.requests.base import MAX_PAGE_ITEMS, BaseCommand, BaseQuery, Reply
from curve_storage.fs.protocol.requests.traits import (
    QueryTraits,
    WhenFull,
    administrator_traits,
    maintenance_traits,
)


class TrashReply(Reply):
    """One page of the trash, oldest first. An empty page marks the end.

    Attributes:
        retention_seconds: How long removed files are kept, or 0 if they bypass the trash.
    """

    entries: list[TrashEntry] = []
    retention_seconds: int = 0


class ExpireTrashReply(Reply):
    """The number of entries that were purged, and whether that happened `early`, because their space was needed."""

    purged: int = 0
    early: bool = False


class SetTrashRetention(BaseCommand[Reply], tag=30):
    """Set the seconds for which removed files stay in the trash, including those already there. 0 turns that off."""

    seconds: Uint32

    traits = administrator_traits(when_full=WhenFull.RUN)


class PurgeTrash(BaseCommand[Reply], tag=31):
    """Permanently delete trash entries. IDs that do not exist are ignored."""

    ids: Annotated[list[Number], Meta(max_length=MAX_PAGE_ITEMS)]

    traits = administrator_traits(when_full=WhenFull.RUN)


class RestoreTrash(BaseCommand[Reply], tag=53):
    """Give the inode of a trash entry a name again.

    Fails with ESTALE if the entry no longer exists, and otherwise as link(2) does.

    Attributes:
        id: The ID of the entry.
        parent, name: The directory and the name that the inode gets.
        time: The present time.
        mtime: If the inode is a directory, the modification time to give it, or None to leave that.
        keep_parent_mtime: Leave the parent's modification time, because the parent has just been restored too.
    """

    id: Number
    parent: Number
    name: bytes
    time: Time
    mtime: Time | None = None
    keep_parent_mtime: bool = False

    traits = maintenance_traits(when_full=WhenFull.RUN)


class ExpireTrash(BaseCommand[ExpireTrashReply], tag=54):
    """Purge one batch of the trash entries that have expired or whose space is needed.

    Attributes:
        disk_nearly_full: Whether a metaserver's disk is nearly full. The leader sets this.
        history: The file system's `history`, which changes with each rescue. A new value restarts the retention time
            of all entries, because it may have ended while the rescue awaited its acceptance.
    """

    disk_nearly_full: bool = False
    history: Number = 0

    traits = maintenance_traits(when_full=WhenFull.RUN)


class ListTrash(BaseQuery[TrashReply], tag=84):
    """Return one page of the trash, or of the list of directories that have lost files from it.

    A restore of a directory needs the second list to warn that it may be incomplete. For this purpose, each directory
    remembers the last of its entries that was purged. That file itself is gone.

        `purged`   Entries in the reply                        `after`
        False      those that can be restored                  the last entry ID of the previous page
        True       the last purged entry of each directory     the last directory (`parent`) of the previous page
    """

    after: Number = 0
    purged: bool = False

    traits = QueryTraits(privileged=False, local_copy=False, read_cache=False, kernel_caches=False)
