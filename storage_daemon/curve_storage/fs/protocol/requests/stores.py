"""Requests for the table of object stores, and the search for files to move to the cold store."""

from __future__ import annotations

from curve_storage.fs.protocol.model import Number, Time
from curve_storage.fs.protocol.requests.base import BaseCommand, BaseQuery, Reply
from curve_storage.fs.protocol.store_table import StoreTable


class StoresReply(Reply):
    """The partition's store table."""

    stores: StoreTable = StoreTable()


class UnchangedFilesReply(Reply):
    """The files that one page of inodes contains. `next_after` is 0 on the last page."""

    inos: list[int] = []
    next_after: int = 0


class SetStores(BaseCommand[Reply], tag=150):
    """Replace partition 0's store table with its next version, or update the copy in another partition.

    Fails with ESTALE if partition 0's table has changed in another way.
    """

    stores: StoreTable


class GetStores(BaseQuery[StoresReply], tag=151):
    """Return the partition's store table."""


class ListUnchangedFiles(BaseQuery[UnchangedFilesReply], tag=152):
    """Examine one page of the inodes above `after`, and return the files that are not leased and match the limits."""

    modified_before: Time
    min_bytes: Number
    after: Number = 0
