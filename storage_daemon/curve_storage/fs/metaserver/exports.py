"""Partitions as they were at one moment, for who reads them page by page while commands go on."""

from __future__ import annotations

import errno
from typing import Final

from curve_storage.fs.metadata import keys
from curve_storage.fs.metaserver.kv_store import Engine, Frozen
from curve_storage.fs.protocol.requests import Export, Head, Reply
from curve_storage.units import KiB

IDLE: Final = 60.0
"""Seconds after which a view that nobody reads ends: it keeps old tables on the disk."""
_MOST: Final = 8
_PAGE: Final = 128 * KiB
"""Bytes in one turn of the event loop: a few milliseconds."""


class Exports:
    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._views: dict[int, Frozen] = {}
        self._idle_since: dict[int, float] = {}

    def answer(self, head: Head, query: Export) -> Reply:
        """Raises what the engine raises."""
        if query.after is None:
            self._end(query.view)
            return Reply()
        if query.view not in self._views:
            if query.after or len(self._views) >= _MOST:
                return Reply(errno.ESTALE if query.after else errno.EBUSY)
            self._views[query.view] = self._engine.freeze()
        self._idle_since.pop(query.view, None)
        view, prefix = self._views[query.view], keys.prefix(head.filesystem, head.partition)
        view.seek(prefix + query.after + b"\0")
        return Reply(pairs=[(key[len(prefix) :], value) for key, value in view.take(_PAGE) if key.startswith(prefix)])

    def expire(self, now: float) -> None:
        """Now and then. now: monotonic seconds."""
        for view in list(self._views):
            if now - self._idle_since.setdefault(view, now) >= IDLE:
                self._end(view)

    def _end(self, view: int) -> None:
        self._idle_since.pop(view, None)
        if (frozen := self._views.pop(view, None)) is not None:
            frozen.close()
