"""Flip bits in different records on each real etcd member, and test that the MDS repairs what it reads."""

import asyncio
import re
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from curve_storage.clock import SystemClock
from curve_storage.coordination.election import EtcdElection
from curve_storage.coordination.etcd import EtcdClient
from curve_storage.coordination.fenced_store import FencedStore
from curve_storage.errors import Corruption
from curve_storage.mds.state.cluster_state import ClusterState
from curve_storage.mds.state.etcd_store import EtcdStore
from curve_storage.mds.state.records import (
    ClusterRecord,
    CounterRecord,
    EntryRecord,
    EtcdRecord,
    SchedulerRecord,
    SegmentRecord,
    encode,
    pack_ids,
)
from curve_storage.proto import mds_pb2 as pb
from curve_storage.units import CHUNK_SIZE, SEGMENT_SIZE
from tests.support.etcd_cluster import EtcdCluster
from tests.support.waiting import WaitTimeout

pytestmark = [pytest.mark.etcd, pytest.mark.timeout(300)]

MEMBERS = 3
PREFIX = "rot/"
RECORDS: list[EtcdRecord] = [
    EntryRecord(id=16, parent=1, name="a", size=SEGMENT_SIZE, pool="default"),
    EntryRecord(id=17, parent=1, name="b", size=SEGMENT_SIZE, pool="default"),
    EntryRecord(id=18, parent=1, name="c", size=SEGMENT_SIZE, pool="default"),
    SegmentRecord(volume=16, index=0, pool=1, first_chunk=1, copysets=pack_ids([1] * (SEGMENT_SIZE // CHUNK_SIZE))),
    CounterRecord(name="entry", reserved=1000),
    ClusterRecord(cluster_id="c", segment_size=SEGMENT_SIZE, chunk_size=CHUNK_SIZE),
    SchedulerRecord(name="leader", enabled=False),
]


@pytest.fixture
def etcds(tmp_path: Path) -> Iterator[EtcdCluster]:
    with EtcdCluster(tmp_path / "etcd", MEMBERS) as cluster:
        yield cluster


@asynccontextmanager
async def leading(etcds: EtcdCluster) -> AsyncIterator[tuple[EtcdClient, EtcdStore]]:
    client = EtcdClient(etcds.config(PREFIX))
    election = EtcdElection(client, b"mds/leader", "a", "a", 10.0, SystemClock())
    await election.campaign()
    try:
        yield client, EtcdStore(client, FencedStore(client, election))
    finally:
        await election.resign()
        await client.close()


def flip(etcds: EtcdCluster, member: int, wanted: Sequence[bytes], at: int | None = None, bit: int = 1) -> None:
    """Flip one bit in every occurrence of each value in a member's database, in the middle or at byte `at`.

    etcd does not undo this by replaying its WAL, because the database records the last applied index with each write.
    """
    path = etcds.directory / f"etcd{member}" / "member" / "snap" / "db"
    deadline = time.monotonic() + 60
    while not all(value in path.read_bytes() for value in wanted):
        if time.monotonic() >= deadline:
            raise WaitTimeout("etcd has not written its database")
        time.sleep(0.1)
    etcds.kill(member)
    data = path.read_bytes()
    with path.open("r+b") as file:
        for value in wanted:
            places = [
                match.start() + (len(value) // 2 if at is None else at) for match in re.finditer(re.escape(value), data)
            ]
            assert places
            for place in places:
                file.seek(place)
                file.write(bytes([data[place] ^ bit]))
    etcds.start(member)
    etcds.wait_healthy()


async def damaged(client: EtcdClient) -> set[tuple[str, str]]:
    """Return the (member, key) pairs whose stored value differs from what was written."""
    found = set()
    for record in RECORDS:
        copies = await client.get_from_each(record.key.encode())
        assert len(copies) == MEMBERS
        found |= {(member, record.key) for member, pair in copies if pair.value != encode(record)}
    return found


async def test_mds_repairs_corrupt_etcd_records_from_other_members(etcds: EtcdCluster, make_trio: Any) -> None:
    async with leading(etcds) as (client, store):
        await store.commit({record.key: encode(record) for record in RECORDS}, [])
    for member in range(MEMBERS):
        await asyncio.to_thread(flip, etcds, member, [encode(record) for record in RECORDS[member::MEMBERS]])
    client = EtcdClient(etcds.config(PREFIX))
    rot = await damaged(client)
    assert rot == {(etcds.endpoints[number % MEMBERS], record.key) for number, record in enumerate(RECORDS)}, (
        "the flips are not what the members answer with"
    )

    lonely = make_trio(etcds.endpoints, 1, prefix=PREFIX)
    lonely.start()
    mds = lonely.client()
    leader = await lonely.leader(mds, timeout=60)
    for name in "abc":
        reply = await mds.namespace.GetVolume(pb.GetVolumeRequest(volume=pb.VolumeRef(path=f"/{name}")), timeout=20)
        assert reply.volume.size == SEGMENT_SIZE
    # This key is rewritten at the start of every term, whether or not it is corrupt.
    renewed = "state/cluster/id"
    healed = {each for each in rot - await damaged(client) if each[1] != renewed}
    assert healed and len({member for member, _ in healed}) == 1, "it reads from one member"
    told = [line for line in leader.log.read_text().splitlines() if "repaired it from" in line]
    assert len([line for line in told if renewed not in line]) == len(healed)
    assert all(any(key in line and member in line for line in told) for member, key in healed)
    _, figures = await asyncio.to_thread(leader.page, "/metrics")
    assert f"curve_mds_records_repaired_total {len(told):.1f}" in figures
    await mds.close()
    await client.close()
    lonely.stop()

    async with leading(etcds) as (client, store):
        for member in range(MEMBERS):
            while client.current != member:
                client.fail_over(client.current)
            state = ClusterState(store, lambda error: None)
            loaded = await state.load()
            # The MDS has created further counters; how many depends on timing.
            own = set(state.tables.counters) - {"entry"}
            assert loaded == len(RECORDS) + len(own)
            assert {entry.name for entry in state.tables.entries.values()} == {"a", "b", "c"}
        assert {key for _, key in await damaged(client)} == {renewed}, "changed by the MDS, and read by all above"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("at", "bit"),
    [(1, 1), (len(PREFIX) + 10, 1), (len(PREFIX) + 10, 0x80)],
    ids=["outside the MDS's keys", "among them", "no text any more"],
)
async def test_load_switches_etcd_member_when_a_key_is_corrupt(etcds: EtcdCluster, at: int, bit: int) -> None:
    """On that member the record is missing, and the corrupted key is either unknown or outside the prefix."""
    async with leading(etcds) as (client, store):
        await store.commit({record.key: encode(record) for record in RECORDS}, [])
    await asyncio.to_thread(flip, etcds, 0, [(PREFIX + RECORDS[0].key).encode()], at, bit)
    async with leading(etcds) as (client, store):
        while client.current != 0:
            client.fail_over(client.current)
        with pytest.raises(Corruption):
            await ClusterState(store, lambda error: None).load()
        assert client.current == 1
        state = ClusterState(store, lambda error: None)
        assert await state.load() == len(RECORDS)
        assert len(state.tables.entries) == 3
