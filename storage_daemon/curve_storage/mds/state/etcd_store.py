"""The `Store` implementation for etcd: paginated reads, and writes that succeed only for the elected leader.

If a key is corrupt on one etcd member, that member lacks a record or returns one that was deleted long ago, and its
responses show no error. Each load therefore compares the number of records on all members and trusts the majority.
"""

from collections.abc import AsyncIterator, Collection, Iterable, Mapping
from contextlib import suppress

from curve_storage.coordination.etcd import EtcdClient
from curve_storage.coordination.fenced_store import FencedStore
from curve_storage.errors import Corruption, NoSpace
from curve_storage.mds.state.store import MemberCopy
from curve_storage.telemetry import logs

log = logs.get("mds.records")


class EtcdStore:
    """Stores the records of the MDS in etcd. See `store.Store` for the contract."""

    def __init__(self, client: EtcdClient, guarded: FencedStore) -> None:
        self._client = client
        # It commits only while this MDS leads, and while its last acknowledged commit is still in etcd. The latter
        # detects an etcd that was rolled back.
        self._guarded = guarded
        self._marked = False

    async def load(self, prefix: str) -> AsyncIterator[tuple[str, bytes]]:
        if not self._marked:
            # Start with an empty commit. All later commits are conditional on this one, so none of them can be applied
            # to data other than what is loaded here. Ignore NoSpace, because an etcd that is out of space can still be
            # read.
            with suppress(NoSpace):
                await self._guarded.commit()
            self._marked = True
        async for pairs in read_records(self._client, prefix, await self._client.revision()):
            for pair in pairs:
                yield pair

    async def commit(self, puts: Mapping[str, bytes], deletes: Iterable[str]) -> None:
        await self._guarded.commit(
            {key.encode(): value for key, value in puts.items()}, [key.encode() for key in deletes]
        )

    async def copies(self, key: str) -> list[MemberCopy]:
        found = await self._client.get_from_each(key.encode())
        return [MemberCopy(member, pair.mod_revision, pair.value) for member, pair in found]

    def switch_member(self) -> None:
        self._client.fail_over(self._client.current)


async def read_records(client: EtcdClient, prefix: str, revision: int) -> AsyncIterator[list[tuple[str, bytes]]]:
    """Yield the (key, value) pairs with the prefix at `revision`, in batches between which other tasks run.

    Raises:
        Corruption: The member that was read disagrees with the majority. This is raised after the last batch.
    """
    total = 0
    async for pairs in client.scan(prefix.encode(), revision):
        total += len(pairs)
        # A corrupt key may not be valid UTF-8.
        yield [(key.decode(errors="backslashreplace"), value) for key, value in pairs]
    counts = await client.count_on_each(prefix.encode(), revision, total)
    if all(count == total for count in counts.values()):
        return
    remedy = "Remove the etcd member that differs from the others and add it again with an empty data directory"
    log.error(
        "etcd members disagree on the number of metadata records; one of them may be corrupt",
        read=total,
        counts=counts,
        hint=remedy,
    )
    if not is_majority(total, counts.values()):
        client.fail_over(client.current)
        raise Corruption(
            f"cannot load the metadata: the etcd member that was read has {total} records, but the others have a "
            "different number",
            where=", ".join(f"{member}: {count}" for member, count in counts.items()),
            todo=remedy,
        )


def is_majority(number: int, counts: Collection[int]) -> bool:
    """Return whether more than half of the responding members reported this number of records."""
    return 2 * sum(count == number for count in counts) > len(counts)
