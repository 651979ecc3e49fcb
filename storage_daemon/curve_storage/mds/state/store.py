"""The interface to the persistent storage of the MDS, and an in-memory implementation for tests.

`MemoryStore` and `etcd_store.EtcdStore` pass the same tests.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Mapping
from dataclasses import dataclass
from typing import Protocol

from curve_storage.errors import NotLeader

MAX_CHANGES = 100
"""The maximum number of puts and deletes in one transaction. etcd's default limit is 128 operations."""


@dataclass(frozen=True, slots=True)
class MemberCopy:
    """One etcd member's copy of a value. `revision` is that of its last change, and is equal on all intact members."""

    member: str
    revision: int
    value: bytes


class Store(Protocol):
    """A replicated key-value store that accepts writes only from the MDS leader."""

    def load(self, prefix: str) -> AsyncIterator[tuple[str, bytes]]:
        """Yield all (key, value) pairs with the prefix, in key order."""

    async def commit(self, puts: Mapping[str, bytes], deletes: Iterable[str]) -> None:
        """Atomically and durably apply all puts and deletes, provided that the caller is the leader.

        NotLeader means that nothing was applied. Unavailable, DeadlineExceeded and Aborted mean that the outcome is
        unknown. The caller must then resign and reload, because the change may still take effect.
        """

    async def copies(self, key: str) -> list[MemberCopy]:
        """Return each member's own copy of a value, omitting members that do not respond or lack the key."""

    def switch_member(self) -> None:
        """Make the next `load` read from a different member."""


class MemoryStore:
    """A `Store` in a dict, which several instances can share just as several MDSs share etcd.

    Attributes:
        others: The copies of a key on further simulated members, for tests in which they differ from `pairs`.
    """

    def __init__(self, pairs: dict[str, bytes] | None = None) -> None:
        self.pairs: dict[str, bytes] = {} if pairs is None else pairs
        self.leader = True
        self.commits = 0
        self.others: dict[str, list[MemberCopy]] = {}
        self.member_switches = 0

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

    async def copies(self, key: str) -> list[MemberCopy]:
        mine = [MemberCopy("memory", 1, self.pairs[key])] if key in self.pairs else []
        return mine + self.others.get(key, [])

    def switch_member(self) -> None:
        self.member_switches += 1
