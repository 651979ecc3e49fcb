"""Test that the tables of a standby MDS equal the contents of etcd when it takes over, whatever happened to etcd."""

import asyncio
import shutil
from collections.abc import AsyncIterator, Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest
from aetcd import rpc
from msgspec.structs import replace

from curve_storage.coordination.etcd import EtcdClient
from curve_storage.coordination.watch import replay
from curve_storage.errors import NotLeader, Unavailable
from curve_storage.mds.state import standby as standby_module
from curve_storage.mds.state.records import EntryRecord, EtcdRecord, RestoreRecord, SegmentRecord, encode, pack_ids
from curve_storage.mds.state.standby import StandbyTables
from curve_storage.mds.state.store import MAX_CHANGES
from curve_storage.mds.state.tables import Tables
from tests.support.etcd_cluster import EtcdCluster

pytestmark = [pytest.mark.etcd, pytest.mark.timeout(120)]

A = EntryRecord(id=16, parent=1, name="a")
B = EntryRecord(id=17, parent=1, name="b")
C = EntryRecord(id=18, parent=1, name="c")


def segment(index: int) -> SegmentRecord:
    return SegmentRecord(volume=A.id, index=index, pool=1, first_chunk=64 * index, copysets=pack_ids([index % 3] * 64))


class Scene:
    """A standby, and a client that changes the records as a leader would."""

    def __init__(self, etcd: EtcdCluster) -> None:
        self.etcd = etcd
        self.client = EtcdClient(etcd.config("cluster/"), deadline=30, attempt=10)
        self.standby = StandbyTables(self.client)

    async def write(self, pairs: Mapping[bytes, bytes]) -> int:
        return (await self.client.txn(puts=pairs, repeatable=True)).revision

    async def put(self, *records: EtcdRecord) -> int:
        return await self.write({each.key.encode(): encode(each) for each in records})

    async def take(self) -> Tables | None:
        return await self.standby.take(self.write)

    async def restart(self, *, copy: tuple[str, str] | None = None) -> None:
        """Restart etcd. While it is down, replace the second directory of `copy` with the first."""
        self.etcd.stop()
        if copy is not None:
            source, target = (self.etcd.directory / name for name in copy)
            shutil.rmtree(target, ignore_errors=True)
            shutil.copytree(source, target)
        self.etcd.start(0)
        await asyncio.to_thread(self.etcd.wait_healthy)


@pytest.fixture
def own_etcd(tmp_path: Path) -> Iterator[EtcdCluster]:
    with EtcdCluster(tmp_path / "etcd", extra=("--election-timeout", "100", "--heartbeat-interval", "10")) as cluster:
        yield cluster


@pytest.fixture
async def scene(own_etcd: EtcdCluster) -> AsyncIterator[Scene]:
    made = Scene(own_etcd)
    await made.put(A, segment(0), segment(1))
    await made.standby.refresh()
    yield made
    await made.client.close()


async def test_takeover_includes_every_change_without_loading(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(standby_module, "read_records")
    await scene.put(B)
    await scene.standby.refresh()
    await scene.restart()
    # The name passes from one volume to another, which works only in this order.
    await scene.put(replace(B, name="old"))
    await scene.put(replace(A, name="b"))
    await scene.client.delete(segment(0).key.encode())
    tables = await scene.take()
    assert tables is not None
    assert tables.children == {1: {"old": B.id, "b": A.id}}
    assert tables.segments[A.id] == {1: segment(1)} and tables.chunks_in == {(1, 1): 64}
    assert await scene.take() is None, "the tables belong to the leader"


@pytest.mark.parametrize("later_changes", [0, 1, 10])
async def test_tables_are_discarded_when_etcd_was_restored(scene: Scene, later_changes: int) -> None:
    """With enough later changes, the restored etcd has the standby's revision again."""
    await scene.restart(copy=("etcd0", "backup"))
    await scene.put(B)
    await scene.standby.refresh()
    await scene.restart(copy=("backup", "etcd0"))
    await scene.put(C)
    for _ in range(later_changes):
        await scene.write({standby_module.MARKER_KEY: b"of another standby"})
    assert await scene.take() is None
    await scene.standby.refresh()
    tables = await scene.take()
    assert tables is not None and set(tables.entries) == {A.id, C.id}


async def test_standby_loads_again_after_compaction(scene: Scene) -> None:
    await scene.put(B)
    revision = await scene.put(C)
    await scene.client.call(lambda stubs: stubs.kv.Compact, rpc.CompactionRequest(revision=revision, physical=True))
    await scene.standby.refresh()
    tables = await scene.take()
    assert tables is not None and set(tables.entries) == {A.id, B.id, C.id}


async def test_broken_watch_is_repeated_and_never_yields_old_tables(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    failures = 0

    async def breaking(*arguments: Any) -> AsyncIterator[Any]:
        nonlocal failures
        async for change in replay(*arguments):
            if failures and change.value == encode(C):
                failures -= 1
                raise Unavailable("the link is broken")
            yield change

    monkeypatch.setattr(standby_module, "replay", breaking)
    await scene.put(B)
    await scene.put(C)
    failures = 4
    await scene.standby.refresh()
    tables = await scene.take()
    assert tables is not None and not failures and set(tables.entries) == {A.id, B.id, C.id}
    await scene.standby.refresh()
    await scene.put(C)
    failures = 3
    assert await scene.take() is None


async def test_partly_loaded_backup_and_corrupt_record_are_left_to_the_leader(scene: Scene) -> None:
    await scene.put(RestoreRecord(id=1, loading=True))
    await scene.standby.refresh()
    assert await scene.take() is None
    await scene.put(RestoreRecord(id=1))
    await scene.standby.refresh()
    await scene.write({B.key.encode(): encode(B)[:-1]})
    assert await scene.take() is None
    await scene.standby.refresh()
    assert await scene.take() is None


async def test_candidate_that_cannot_commit_keeps_its_tables(scene: Scene) -> None:
    async def deposed(pairs: Mapping[bytes, bytes]) -> int:
        raise NotLeader("this process is no longer the leader")

    with pytest.raises(NotLeader):
        await scene.standby.take(deposed)
    assert await scene.take() is not None


@pytest.mark.slow
async def test_loading_many_records_lets_other_tasks_run(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    count = 12_000
    uninterrupted = 0
    longest = 0
    put = Tables.put
    for start in range(0, count, MAX_CHANGES):
        await scene.put(*map(segment, range(start, start + MAX_CHANGES)))

    def reset() -> None:
        nonlocal uninterrupted
        uninterrupted = 0

    def counted(tables: Tables, record: EtcdRecord) -> None:
        nonlocal uninterrupted, longest
        if not uninterrupted:
            asyncio.get_running_loop().call_soon(reset)
        uninterrupted += 1
        longest = max(longest, uninterrupted)
        put(tables, record)

    monkeypatch.setattr(Tables, "put", counted)
    cold = StandbyTables(scene.client)
    await cold.refresh()
    for standby in (scene.standby, cold):
        tables = await standby.take(scene.write)
        assert tables is not None and len(tables.segments[A.id]) == count
    assert longest <= 500
