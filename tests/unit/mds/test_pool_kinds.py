"""Tests for block pools and pools of other kinds that share machines."""

from typing import Any

import msgspec
import pytest

from curve_storage.errors import AlreadyExists, FailedPrecondition
from curve_storage.mds.api import convert
from curve_storage.mds.state import records
from curve_storage.mds.state.records import BLOCK
from curve_storage.proto import mds_pb2
from curve_storage.units import GiB

META = mds_pb2.POOL_KIND_META


def test_records_without_kind_field_decode_as_block_kind(monkeypatch: pytest.MonkeyPatch) -> None:
    pool = records.PoolRecord(id=1, name="p", replicas=3, copysets=2, scatter_width=2, zones=3)
    server = records.ChunkServerRecord(id=3, uuid="u", secret="s", address="h:1", server="s1", zone="z", pool="p")
    plain = msgspec.msgpack.Encoder().encode

    class Old:
        def encode(self, record: Any) -> bytes:
            fields = msgspec.structs.asdict(record)
            del fields["kind"], fields["newer"]
            return plain(fields)

    monkeypatch.setattr(records, "_encoder", Old())
    for record in (pool, server):
        assert records.decode(record.key, records.encode(record)) == record
        assert record.kind == BLOCK


async def test_pools_use_only_disks_of_their_kind(cluster: Any) -> None:
    await cluster.add_disks(4)
    await cluster.add_disks(4, capacity=900 * GiB, kind=META)
    assert len({disk.id for disk in cluster.disks}) == 8, "ids are raft's node ids: one counter"
    blocks, metas = ({d.id for d in cluster.disks if d.kind == kind} for kind in (BLOCK, META))
    core = cluster.term.context
    creation = cluster.term.pool_creation

    await creation.create_pool("fs_meta", copysets=4, kind=META)
    with pytest.raises(FailedPrecondition, match="no pool"):
        cluster.term.space.unprovisioned_bytes("default")
    assert [pool.left for pool in convert.pools(cluster.term)] == [0]
    await creation.create_pool("default", copysets=6)
    with pytest.raises(AlreadyExists, match="kind"):
        await creation.create_pool("fs_meta", copysets=4)
    await cluster.beats(3)
    pools = {pool.name: pool for pool in core.tables.pools.values()}
    assert set(core.members_of_pool(pools["default"])) <= blocks
    assert set(core.members_of_pool(pools["fs_meta"])) <= metas
    assert (
        cluster.term.space.unprovisioned_bytes("default")
        == cluster.term.space.pool_capacity(pools["default"])
        < 400 * GiB
    )
    assert [pool.kind for pool in convert.pools(cluster.term)] == [META, BLOCK]

    # Lose one disk of each kind permanently. Its replicas must move to disks of the same kind, even if disks of the
    # other kind have more free space.
    for kind in (BLOCK, META):
        next(d for d in cluster.disks if d.kind == kind and core.tables.copysets_of.get(d.id)).up = False
    down = {disk.id for disk in cluster.disks if not disk.up}
    for key, (epoch, members, _) in list(cluster.groups.items()):
        cluster.groups[key] = epoch, members, next(member for member in members if member not in down)
    cluster.sync()
    cluster.clock.advance(cluster.config.heartbeat.offline_after + 1)
    for _ in range(40):
        await cluster.beats()
        cluster.term.scheduler_loop.run_once()
    for key, record in core.tables.copysets.items():
        assert set(record.members) <= (blocks if key[0] == pools["default"].id else metas), key
        assert not down & set(record.members), key


async def test_disk_cannot_change_its_kind(cluster: Any) -> None:
    await cluster.add_disks(1)
    disk = cluster.disks[0]
    disk.kind = META
    with pytest.raises(FailedPrecondition, match="kind"):
        await disk.register()
    with pytest.raises(FailedPrecondition, match="both chunkservers and metaservers"):
        await cluster.add_disks(1, kind=META, pool="default")
