"""Where the MDS's state lives, as an interface with two implementations that pass the same tests.

Contract. `load` yields every pair of the prefix, in key order, page by page. `commit` applies all puts and deletes or
none, and only while the caller leads; when it returns, the change is durable. It raises NotLeader when the caller
does not lead (nothing was applied), and Unavailable, DeadlineExceeded or Aborted when the outcome is unknown: the
caller must then give up leading and load again, because the change may still arrive. `copies` asks each member of the
store for its own copy of one value, since a bit may have flipped on the disk of one; members that do not answer, or do
not have the key, are left out. `turn_away` makes the next `load` read from another member.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Mapping
from dataclasses import dataclass
from typing import Protocol

from curve_storage.errors import NotLeader

MAX_CHANGES = 100
"""Puts and deletes of one transaction; etcd's default limit is 128 operations."""


@dataclass(frozen=True, slots=True)
class Copy:
    """What one member has under a key. revision: of the key's last change, equal on all members that are whole."""

    member: str
    revision: int
    value: bytes


class Store(Protocol):
    def load(self, prefix: str) -> AsyncIterator[tuple[str, bytes]]: ...

    async def commit(self, puts: Mapping[str, bytes], deletes: Iterable[str]) -> None: ...

    async def copies(self, key: str) -> list[Copy]: ...

    def turn_away(self) -> None: ...


class MemoryStore:
    """Keeps the pairs in a dict that several stores may share, as several MDSs share etcd.

    others: what further members hold of a key, where a test says that it is not what `pairs` has.
    """

    def __init__(self, pairs: dict[str, bytes] | None = None) -> None:
        self.pairs: dict[str, bytes] = {} if pairs is None else pairs
        self.leader = True
        self.commits = 0
        self.others: dict[str, list[Copy]] = {}
        self.turns = 0

    async def load(self, prefix: str) -> AsyncIterator[tuple[str, bytes]]:
        for key in sorted(key for key in self.pairs if key.startswith(prefix)):
            yield key, self.pairs[key]

    async def commit(self, puts: Mapping[str, bytes], deletes: Iterable[str]) -> None:
        if not self.leader:
            raise NotLeader("this MDS is not the leader")
        self.commits += 1
        self.pairs.update(puts)
        for key in puts:
            self.others.pop(key, None)
        for key in deletes:
            self.pairs.pop(key, None)
            self.others.pop(key, None)

    async def copies(self, key: str) -> list[Copy]:
        mine = [Copy("memory", 1, self.pairs[key])] if key in self.pairs else []
        return mine + self.others.get(key, [])

    def turn_away(self) -> None:
        self.turns += 1
