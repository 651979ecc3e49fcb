"""The interface to the persistent storage of the MDS. `etcd_store.EtcdStore` implements it."""

from collections.abc import AsyncIterator, Iterable, Mapping
from dataclasses import dataclass
from typing import Protocol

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
        """Yield all (key, value) pairs with the prefix, in key order. Other tasks run between batches of them."""

    async def commit(self, puts: Mapping[str, bytes], deletes: Iterable[str]) -> None:
        """Atomically and durably apply all puts and deletes, provided that the caller is the leader.

        NotLeader means that nothing was applied. Unavailable, DeadlineExceeded and Aborted mean that the outcome is
        unknown. The caller must then resign and reload, because the change may still take effect.
        """

    async def copies(self, key: str) -> list[MemberCopy]:
        """Return each member's own copy of a value, omitting members that do not respond or lack the key."""

    def switch_member(self) -> None:
        """Make the next `load` read from a different member."""
