"""The store in etcd: reads by pages, writes only under the leader's guard.

A member of which a key has rotted has one record too few, or one that was deleted long ago, and nothing in what it
answers shows that. So the members' numbers of records are compared with each load; most of them are right.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Iterable, Mapping
from contextlib import suppress

from curve_storage.coordination.etcd import EtcdClient
from curve_storage.coordination.fenced_store import GuardedStore
from curve_storage.errors import Corruption, NoSpace
from curve_storage.mds.state.store import Copy
from curve_storage.telemetry import logs

log = logs.get("mds.records")


class EtcdStore:
    """See store.Store for the contract."""

    def __init__(self, client: EtcdClient, guarded: GuardedStore) -> None:
        self._client = client
        self._guarded = guarded
        self._marked = False

    async def load(self, prefix: str) -> AsyncIterator[tuple[str, bytes]]:
        if not self._marked:
            # Later commits depend on this one: none gets into other data than those that were read.
            with suppress(NoSpace):  # a full etcd is still read
                await self._guarded.commit()
            self._marked = True
        pairs, revision = await self._client.get_prefix(prefix.encode())
        counts = await self._client.count_on_each(prefix.encode(), revision, len(pairs))
        if any(count != len(pairs) for count in counts.values()):
            log.error(
                "members of etcd differ in the number of records", read=len(pairs), counts=counts,
                todo="Remove the member that differs from the others and add it again, empty",
            )  # fmt: skip
            if not most(len(pairs), counts.values()):
                self.turn_away()
                raise Corruption(
                    f"a member of etcd has {len(pairs)} records, others differ",
                    where=", ".join(f"{member}: {count}" for member, count in counts.items()),
                    todo="Remove the member that differs from the others and add it again, empty",
                )
        for pair in pairs:
            yield pair.key.decode(errors="backslashreplace"), pair.value  # a rotten key need not be text

    async def commit(self, puts: Mapping[str, bytes], deletes: Iterable[str]) -> None:
        await self._guarded.commit(
            {key.encode(): value for key, value in puts.items()}, [key.encode() for key in deletes]
        )

    async def copies(self, key: str) -> list[Copy]:
        found = await self._client.get_from_each(key.encode())
        return [Copy(member, pair.mod_revision, pair.value) for member, pair in found]

    def turn_away(self) -> None:
        self._client.leave(self._client.current)


def most(number: int, counts: Collection[int]) -> bool:
    """Whether more than half of the members that answered have this number."""
    return 2 * sum(count == number for count in counts) > len(counts)
