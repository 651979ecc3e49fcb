"""The long poll through which a mount learns which names and attributes its kernel must stop using."""

from __future__ import annotations

from typing import Final

from curve_storage.fs.protocol.model import Number
from curve_storage.fs.protocol.requests.base import BaseQuery, Reply

CACHE_SECONDS: Final = 1.0
"""Seconds for which a kernel may use a name or attributes, counted from before the mount requested them."""
HOLD_SECONDS: Final = CACHE_SECONDS + 0.25
"""Seconds after which a kernel has stopped using a reply. It starts its timeout only when it processes the reply."""


class InvalidationsReply(Reply):
    """The inodes whose attributes, and those whose names, have changed. `term` and `number` acknowledge them."""

    attributes: list[int] = []
    names: list[int] = []
    term: int = 0
    number: int = 0


class WatchInvalidations(BaseQuery[InvalidationsReply], tag=96):
    """Acknowledge the invalidations of an earlier reply, and wait briefly for further ones."""

    term: Number = 0
    number: Number = 0
