"""Requests that list, restore and purge the trash."""

from __future__ import annotations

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
    """The number of purged trash entries, and whether a lack of space purged them before they expired."""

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
        mtime: The modification time to give a directory, or None to leave it.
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
    """

    disk_nearly_full: bool = False

    traits = maintenance_traits(when_full=WhenFull.RUN)


class ListTrash(BaseQuery[TrashReply], tag=84):
    """Return one page of the trash entries whose ID is greater than `after`.

    Purging deletes an entry's file, but each directory keeps a record of the newest entry that was purged from it. That
    is enough for a restore from the trash to tell that it may be incomplete. With `purged`, return these records
    instead, for the directories whose inode number is greater than `after`.
    """

    after: Number = 0
    purged: bool = False

    traits = QueryTraits(privileged=False, local_copy=False, read_cache=False, kernel_caches=False)
