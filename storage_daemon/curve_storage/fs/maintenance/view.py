"""Read key ranges from a point-in-time view of a partition, which `fs.metaserver.exports` serves.

Queries are routed by inode number. Its high bits are the partition, so `partition << INO_BITS` addresses that one.
An `ExportPage` without a position closes the view.
"""

import errno
from collections.abc import AsyncIterator

from curve_storage.aio.repeat import note_progress
from curve_storage.errors import Aborted
from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.keys import KeyRange
from curve_storage.fs.metadata.partition import decode_state
from curve_storage.fs.metadata.state import PartitionState
from curve_storage.fs.protocol.dump_format import Pair
from curve_storage.fs.protocol.model import INO_BITS
from curve_storage.fs.protocol.requests.base import MAX_PAGE_ITEMS
from curve_storage.fs.protocol.requests.partitions import ExportPage
from curve_storage.fs.protocol.requests.snapshots import ReadView, ViewReply


class View:
    """A point-in-time view of one partition on its leader. Methods raise Aborted if the view is lost."""

    def __init__(self, metadata: MetadataClient, partition: int, view_id: int) -> None:
        self.partition = partition
        self._metadata = metadata
        self._id = view_id
        self._applied: int | None = None
        """The index in the Raft log that the view reflects, or None before the first reply."""

    async def open(self) -> PartitionState:
        """Create the view, and return the partition's state in it."""
        reply = await self._query([(keys.STATE, keys.prefix_end(keys.STATE))])
        _, state = reply.pairs[0]
        return decode_state(state)

    async def close(self) -> None:
        await self._metadata.query(self.partition << INO_BITS, ExportPage(self._id, None))

    async def read(self, ranges: list[KeyRange]) -> AsyncIterator[list[Pair]]:
        """Yield the view's keys and values within the given sorted, disjoint key ranges, page by page."""
        while ranges:
            reply = await self._query(ranges[:MAX_PAGE_ITEMS])
            # A long read must not make the caller's periodic loop count as hung.
            note_progress()
            yield reply.pairs
            if reply.has_more:
                # Continue with the smallest key after the last one that was returned.
                last_key, _ = reply.pairs[-1]
                following = last_key + b"\0"
                ranges = [(max(start, following), end) for start, end in ranges if end > following]
            else:
                ranges = ranges[MAX_PAGE_ITEMS:]

    async def _query(self, ranges: list[KeyRange]) -> ViewReply:
        query = ReadView(self._id, ranges, create=self._applied is None)
        reply = await self._metadata.query(self.partition << INO_BITS, query, expected=(errno.ESTALE, errno.EBUSY))
        if reply.errno == errno.EBUSY:
            raise Aborted("too many snapshots and exports are running")
        # A retry of the first query may have created a view with the same ID on another leader, at another time.
        if reply.errno or self._applied not in (None, reply.applied):
            raise Aborted("the metaserver leader changed")
        self._applied = reply.applied
        return reply
