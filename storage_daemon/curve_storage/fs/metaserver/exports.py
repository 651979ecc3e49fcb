"""Serve point-in-time views of a partition, which snapshots, `curve fs dump` and `curve fs fsck` read page by page.

The client chooses the ID of a view. Views exist only in this process, so after a change of the leader the client gets
ESTALE and must start again. `ExportPage` reads a whole partition, and `ReadView` reads chosen key ranges.
"""

import errno
from typing import Final

from curve_storage.fs.metadata import keys
from curve_storage.fs.metaserver.kv_store import FrozenView, KvStore
from curve_storage.fs.protocol.requests.base import RequestHeader
from curve_storage.fs.protocol.requests.partitions import ExportPage, ExportReply
from curve_storage.fs.protocol.requests.snapshots import ReadView, ViewReply
from curve_storage.units import KiB

IDLE_TIMEOUT: Final = 60.0
"""Seconds after which an unused view is closed, because it keeps obsolete table files on the disk."""
_MAX_VIEWS: Final = 8
_PAGE_BYTES: Final = 128 * KiB
"""The bytes in one page. Reading them blocks the event loop for a few milliseconds."""


class ExportViews:
    """The open point-in-time views of one replica's database, from which `curve fs dump` and `fsck` read."""

    def __init__(self, kv_store: KvStore) -> None:
        self._kv_store = kv_store
        self._views: dict[int, FrozenView] = {}
        self._idle_since: dict[int, float] = {}

    def handle(self, header: RequestHeader, query: ExportPage) -> ExportReply:
        """Return the next page of keys and values from a point-in-time view of a partition, or close the view.

        The request for the first page opens the view (see `ExportPage`). Errors of the database are propagated.
        """
        # `after` is the last key that the client has: empty for the first page, and None to close the view.
        if query.after is None:
            self._close(query.view)
            return ExportReply()
        if refusal := self._use(query.view, create=not query.after):
            return ExportReply(refusal)
        view = self._views[query.view]
        prefix = keys.prefix(header.filesystem, header.partition)
        view.seek(prefix + query.after + b"\0")
        return ExportReply(
            pairs=[(key[len(prefix) :], value) for key, value in view.next_batch(_PAGE_BYTES) if key.startswith(prefix)]
        )

    def read(self, header: RequestHeader, query: ReadView) -> ViewReply:
        """Return the first keys and values within the requested key ranges of a point-in-time view of a partition.

        See `ReadView`. Errors of the database are propagated.
        """
        if refusal := self._use(query.view, create=query.create):
            return ViewReply(refusal)
        view = self._views[query.view]
        prefix = keys.prefix(header.filesystem, header.partition)
        # The applied log index lets the client check that all of its pages come from the same instant.
        applied_pairs, _ = view.read_ranges([(keys.APPLIED, keys.prefix_end(keys.APPLIED))], _PAGE_BYTES)
        # This key belongs to the replica itself, so it has no partition's prefix.
        own_keys = dict(applied_pairs)
        pairs, has_more = view.read_ranges([(prefix + start, prefix + end) for start, end in query.ranges], _PAGE_BYTES)
        return ViewReply(
            pairs=[(key[len(prefix) :], value) for key, value in pairs],
            has_more=has_more,
            applied=int.from_bytes(own_keys.get(keys.APPLIED, b"")),
        )

    def _use(self, view: int, *, create: bool) -> int:
        """Keep a view from expiring, or create it if that is allowed. Return 0 or an errno."""
        if view not in self._views:
            if not create or len(self._views) >= _MAX_VIEWS:
                return errno.EBUSY if create else errno.ESTALE
            self._views[view] = self._kv_store.create_view()
        self._idle_since.pop(view, None)
        return 0

    def expire(self, now: float) -> None:
        """Close idle views. Call it periodically with the monotonic time."""
        for view in list(self._views):
            if now - self._idle_since.setdefault(view, now) >= IDLE_TIMEOUT:
                self._close(view)

    def _close(self, view: int) -> None:
        self._idle_since.pop(view, None)
        if (frozen := self._views.pop(view, None)) is not None:
            frozen.close()
