"""The long poll through which a mount learns which names, attributes and pages its kernel must stop using."""

from typing import Final

import msgspec

from curve_storage.fs.protocol.model import Number
from curve_storage.fs.protocol.requests.base import BaseQuery, Reply
from curve_storage.fs.protocol.requests.traits import (
    QueryTraits,
)

CACHE_SECONDS: Final = 1.0
"""Seconds for which a kernel may use a name or attributes, counted from before the mount requested them."""
HOLD_SECONDS: Final = CACHE_SECONDS + 0.25
"""Seconds after which a kernel has stopped using a reply. It starts its timeout only when it processes the reply."""
MAX_WAIT_SECONDS: Final = 30.0
"""Seconds for which a change waits for a mount that keeps reporting an unfinished invalidation."""


class ChangedRange(msgspec.Struct, array_like=True, frozen=True):
    """The bytes of a file, from the offset `start` up to `end`, that include all that a command has changed."""

    ino: int
    start: int
    end: int


class InvalidationsReply(Reply):
    """The inodes that a mount must invalidate in its kernel's cache.

    Attributes:
        attributes: The inodes whose attributes have changed.
        names: The inodes whose names must be looked up again.
        term, number: What the mount sends in its next poll to acknowledge this reply. `number` is 0 if it is empty.
        open_list: The number that the leader has given to the mount's list of open files, or 0 if it has no such list.
        has_gap: Whether the mount may have missed a change of an open file since its previous poll.
        recalled: The files whose delegations other mounts are waiting for.
        ranges: Where the content of the files in `attributes` has changed.
    """

    attributes: list[int] = []
    names: list[int] = []
    term: int = 0
    number: int = 0
    open_list: int = 0
    has_gap: bool = False
    recalled: list[int] = []
    ranges: list[ChangedRange] = []


class WatchInvalidations(BaseQuery[InvalidationsReply], tag=96):
    """Acknowledge invalidations, and wait briefly for further ones.

    Attributes:
        term, number: The last invalidation that the mount has received: the Raft term of the leader that sent it, and
            its serial number within that term.
        unfinished: The inodes that it is still invalidating, whichever leader has asked for that.
        late: Inodes that it may cache for another HOLD_SECONDS, because its kernel was late to process a reply.
        open_list: The number that the last reply has given to the mount's list of open files, or 0. The mount gets an
            invalidation for every change of these files, for as long as it keeps polling.
        open_inos: The new content of that list, or None if it is unchanged.
    """

    term: Number = 0
    number: Number = 0
    unfinished: list[Number] = []
    late: list[Number] = []
    open_list: Number = 0
    open_inos: list[Number] | None = None

    # Every mount may send it. It is never answered locally, and neither the mount nor its kernel caches the reply.
    traits = QueryTraits(privileged=False, local_copy=False, read_cache=False, kernel_caches=False)
