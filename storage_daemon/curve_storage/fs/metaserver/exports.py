"""Serve point-in-time views of a partition, which `curve fs dump` and `curve fs fsck` read page by page."""

from __future__ import annotations

import errno
from typing import Final

from curve_storage.fs.metadata import keys
from curve_storage.fs.metaserver.kv_store import Engine, Frozen
from curve_storage.fs.protocol.requests import Export, ExportReply, Head
from curve_storage.units import KiB

IDLE: Final = 60.0
"""Seconds after which an unused view is closed, because it keeps obsolete table files on the disk."""
_MOST: Final = 8
_PAGE: Final = 128 * KiB
"""The bytes in one page. Reading them blocks the event loop for a few milliseconds."""


class Exports:
    """The open export views of one replica."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._views: dict[int, Frozen] = {}
        self._idle_since: dict[int, float] = {}

    def answer(self, head: Head, query: Export) -> ExportReply:
        """Open, read or close a view, as described in `ExportPage`. Errors of the database are propagated."""
        if query.after is None:
            self._end(query.view)
            return ExportReply()
        if query.view not in self._views:
            if query.after or len(self._views) >= _MOST:
                return ExportReply(errno.ESTALE if query.after else errno.EBUSY)
            self._views[query.view] = self._engine.freeze()
        self._idle_since.pop(query.view, None)
        view, prefix = self._views[query.view], keys.prefix(head.filesystem, head.partition)
        view.seek(prefix + query.after + b"\0")
        return ExportReply(
            pairs=[(key[len(prefix) :], value) for key, value in view.take(_PAGE) if key.startswith(prefix)]
        )

    def expire(self, now: float) -> None:
        """Close idle views. Call it periodically with the monotonic time."""
        for view in list(self._views):
            if now - self._idle_since.setdefault(view, now) >= IDLE:
                self._end(view)

    def _end(self, view: int) -> None:
        self._idle_since.pop(view, None)
        if (frozen := self._views.pop(view, None)) is not None:
            frozen.close()
