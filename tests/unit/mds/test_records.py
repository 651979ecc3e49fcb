"""Tests for the etcd record format, in-memory indexes, ID allocation and locks."""

import asyncio
import gc
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from curve_storage.errors import Corruption
from curve_storage.mds.state.cluster_state import ClusterState
from curve_storage.mds.state.locks import KeyedLocks
from curve_storage.mds.state.records import (
    ChunkServerRecord,
    ClusterRecord,
    CopysetRecord,
    CounterRecord,
    EntryRecord,
    EtcdRecord,
    FreedSegmentRecord,
    LevelRecord,
    PoolRecord,
    SchedulerRecord,
    SegmentRecord,
    SessionRecord,
    decode,
    encode,
    pack_ids,
)
from curve_storage.mds.state.tables import Tables
from curve_storage.model.holder import NodeHolder
from tests.support.memory_store import MemoryStore

RECORDS: list[EtcdRecord] = [
    EntryRecord(id=16, parent=1, name="ä", size=1 << 40, labels={"a": "b"}, epoch=7, holder=NodeHolder("n")),
    EntryRecord(id=17, parent=1, name="d", directory=True),
    SegmentRecord(volume=16, index=3, pool=1, first_chunk=65, copysets=pack_ids([1, 2] * 32)),
    FreedSegmentRecord(volume=16, first_chunk=1, pool=1, copysets=pack_ids([1] * 64)),
    SessionRecord(id="w.1.1.0123456789abcdef", volume=16, write=True, epoch=1, generation=1),
    ChunkServerRecord(id=3, uuid="u", secret="s", address="h:1", server="s1", zone="z", pool="p"),
    PoolRecord(id=1, name="p", replicas=3, copysets=2, scatter_width=2, zones=3),
    CopysetRecord(pool=1, id=2, members=(1, 2, 3), epoch=4, established=True),
    CounterRecord(name="entry", reserved=1000),
    ClusterRecord(cluster_id="c"),
    SchedulerRecord(name="leader", enabled=False),
    LevelRecord(level=2),
]


@pytest.mark.parametrize("record", RECORDS, ids=lambda r: type(r).__name__)
def test_record_survives_encoding_and_decoding(record: EtcdRecord) -> None:
    assert decode(record.key, encode(record)) == record


@pytest.mark.parametrize("record", RECORDS, ids=lambda r: type(r).__name__)
def test_corruption_of_any_byte_is_detected_and_names_the_key(record: EtcdRecord) -> None:
    good = encode(record)
    for position in range(len(good)):
        bad = bytearray(good)
        bad[position] ^= 0x10
        with pytest.raises(Corruption) as caught:
            decode(record.key, bytes(bad))
        assert caught.value.where == record.key


@given(st.binary(max_size=200))
def test_decoding_random_bytes_raises_corruption(value: bytes) -> None:
    with pytest.raises(Corruption):
        decode(RECORDS[0].key, value)


def test_record_stored_under_wrong_key_fails_checksum() -> None:
    with pytest.raises(Corruption, match="checksum"):
        decode(RECORDS[1].key, encode(RECORDS[0]))
    with pytest.raises(Corruption, match="checksum"):
        decode("state/newer/1", encode(RECORDS[0]))


async def test_corrupt_record_fails_load_with_its_key_in_error() -> None:
    pairs = {record.key: encode(record) for record in RECORDS}
    key = RECORDS[3].key
    pairs[key] = pairs[key][:-1]
    state = ClusterState(MemoryStore(pairs), lambda error: None)
    with pytest.raises(Corruption) as caught:
        await state.load()
    assert key in str(caught.value) and "backup" in caught.value.todo


def index_of(tables: Tables) -> dict[str, Any]:
    return {
        "children": tables.children,
        "allocated": {v: tables.allocated(v) for v in tables.segments},
        "chunks": dict(tables.chunks_in),
        "live": {k: v for k, v in tables.live_bytes.items() if v},
        "copysets_of": {k: v for k, v in tables.copysets_of.items() if v},
        "pools": {k: v for k, v in tables.pool_segments.items() if v},
    }


@given(
    st.lists(
        st.tuples(st.integers(0, 5), st.integers(16, 20), st.integers(1, 3), st.booleans(), st.integers(1, 3)),
        max_size=40,
    )
)
def test_incrementally_updated_indexes_match_fresh_load(changes: list[tuple[int, int, int, bool, int]]) -> None:
    """After any sequence of puts and removals, the indexes equal those built by loading the remaining records."""
    tables = Tables()
    for kind, number, other, removed, size in changes:
        record: EtcdRecord
        if kind == 0:
            record = EntryRecord(id=number, parent=other, name=str(number), size=size, pool="p")
        elif kind == 1:
            record = SegmentRecord(
                volume=number, index=size, pool=1, first_chunk=number, copysets=pack_ids([other] * 3)
            )
        elif kind == 2:
            record = CopysetRecord(pool=1, id=number, members=(other, other + 1, size + 10))
        elif kind == 3:
            record = SessionRecord(id=str(other), volume=number, write=True, epoch=1, generation=size)
        elif kind == 4:
            record = FreedSegmentRecord(volume=number, first_chunk=other, pool=1, copysets=b"")
        else:
            record = CounterRecord(name=str(other), reserved=size)
        present = tables.find(record)
        if removed and present is not None:
            tables.remove(present)
        elif not removed:
            tables.put(record)
    fresh = Tables()
    for record in [
        *tables.entries.values(),
        *(s for mine in tables.segments.values() for s in mine.values()),
        *(s for mine in tables.sessions.values() for s in mine.values()),
        *tables.freed.values(),
        *tables.copysets.values(),
    ]:
        fresh.put(record)
    assert index_of(tables) == index_of(fresh)


async def test_allocated_ids_are_never_reused() -> None:
    store = MemoryStore()
    given_out: set[int] = set()
    for _ in range(3):
        state = ClusterState(MemoryStore(store.pairs), lambda error: None)
        await state.load()
        firsts = await asyncio.gather(*(state.reserve("chunk", 64, batch=640) for _ in range(30)))
        ids = {first + i for first in firsts for i in range(64)}
        assert len(ids) == 30 * 64 and not ids & given_out
        given_out |= ids


async def test_cancelled_commit_ends_leader_term() -> None:
    class Slow(MemoryStore):
        async def commit(self, puts: Any, deletes: Any) -> None:
            await asyncio.sleep(60)

    ended: list[Any] = []
    state = ClusterState(Slow(), ended.append)
    task = asyncio.create_task(state.commit(RECORDS[0]))
    await asyncio.sleep(0.01)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert ended and not state.tables.entries


async def test_keyed_locks_are_exclusive_and_removed_when_unused() -> None:
    locks = KeyedLocks()
    inside: dict[int, int] = {}

    async def work(*keys: int) -> None:
        async with locks.hold(*keys):
            for key in set(keys):
                assert inside.get(key, 0) == 0
                inside[key] = 1
            await asyncio.sleep(0)
            for key in set(keys):
                inside[key] = 0

    await asyncio.gather(*(work(n % 3, (n + 1) % 3, n % 5) for n in range(60)))
    blocked = asyncio.create_task(work(1))
    async with locks.hold(1, 2):
        await asyncio.sleep(0)
        blocked.cancel()
        await asyncio.wait([blocked])
    # The traceback of the cancellation refers to the lock.
    del blocked
    await asyncio.sleep(0)
    gc.collect()
    assert not locks._locks
