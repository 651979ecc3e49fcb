"""Serve point-in-time views of a partition, which `curve fs dump` and `curve fs fsck` read page by page."""

from __future__ import annotations

import errno
from typing import Final

from curve_storage.fs.metadata import keys
from curve_storage.fs.metaserver.kv_store import FrozenView, KvStore
from curve_storage.fs.protocol.requests import ExportPage, ExportReply, RequestHeader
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
        """Open, read or close a view, as described in `ExportPage`. Errors of the database are propagated."""
        if query.after is None:
            self._close(query.view)
            return ExportReply()
        if query.view not in self._views:
            if query.after or len(self._views) >= _MAX_VIEWS:
                return ExportReply(errno.ESTALE if query.after else errno.EBUSY)
            self._views[query.view] = self._kv_store.create_view()
        self._idle_since.pop(query.view, None)
        view, prefix = self._views[query.view], keys.prefix(header.filesystem, header.partition)
        view.seek(prefix + query.after + b"\0")
        return ExportReply(
            pairs=[(key[len(prefix) :], value) for key, value in view.next_batch(_PAGE_BYTES) if key.startswith(prefix)]
        )

    def expire(self, now: float) -> None:
        """Close idle views. Call it periodically with the monotonic time."""
        for view in list(self._views):
            if now - self._idle_since.setdefault(view, now) >= IDLE_TIMEOUT:
                self._close(view)

    def _close(self, view: int) -> None:
        self._idle_since.pop(view, None)
        if (frozen := self._views.pop(view, None)) is not None:
            frozen.close()
