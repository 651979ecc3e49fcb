"""Requests for the table of object stores, and the search for files to move to the cold store.

The *store table* lists a file system's object stores. Partition 0 has the original, and the others have copies. The
*cold store* takes large files that have not changed for a long time.
"""

from curve_storage.fs.protocol.model import Number, Time
from curve_storage.fs.protocol.requests.base import BaseCommand, BaseQuery, Reply
from curve_storage.fs.protocol.requests.traits import (
    QueryTraits,
    WhenFull,
    administrator_traits,
)
from curve_storage.fs.protocol.store_table import StoreTable


class StoresReply(Reply):
    """The partition's store table."""

    stores: StoreTable = StoreTable()


class UnchangedFilesReply(Reply):
    """The large, long unchanged files that were found in one page of inodes. `next_after` is 0 on the last page."""

    inos: list[int] = []
    next_after: int = 0


class SetStores(BaseCommand[Reply], tag=150):
    """Replace partition 0's store table with its next version, or update the copy in another partition.

    Fails with ESTALE if partition 0's table has changed in another way.
    """

    stores: StoreTable

    traits = administrator_traits(when_full=WhenFull.RUN)


class GetStores(BaseQuery[StoresReply], tag=151):
    """Return the partition's store table."""

    traits = QueryTraits(privileged=False, local_copy=False, read_cache=False, kernel_caches=False)


class ListUnchangedFiles(BaseQuery[UnchangedFilesReply], tag=152):
    """Find candidates for the cold store in one page of the inodes above `after`.

    They are the files that are not leased, have at least `min_bytes`, and last changed before `modified_before`.
    """

    modified_before: Time
    min_bytes: Number
    after: Number = 0

    traits = QueryTraits(privileged=False, local_copy=False, read_cache=False, kernel_caches=False)
