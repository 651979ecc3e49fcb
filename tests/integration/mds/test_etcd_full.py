"""Test the MDS when etcd's quota or a pool's capacity is exhausted: reads continue, and writes resume later."""

import asyncio
import json
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from curve_storage.coordination.etcd import EtcdClient
from curve_storage.errors import CurveError, NoSpace
from curve_storage.proto import mds_pb2 as pb
from curve_storage.units import GiB
from tests.support.etcd_cluster import EtcdCluster
from tests.support.waiting import WaitTimeout

pytestmark = [pytest.mark.etcd, pytest.mark.timeout(240), pytest.mark.slow]

QUOTA = 16 << 20
TTL = 5


@pytest.fixture
def small_etcd(tmp_path: Path) -> Iterator[EtcdCluster]:
    with EtcdCluster(tmp_path / "etcd", extra=("--quota-backend-bytes", str(QUOTA))) as cluster:
        yield cluster


def call_etcd_api(etcd: EtcdCluster, path: str, **body: Any) -> dict[str, Any]:
    """Call etcd's HTTP API, as an administrator would with etcdctl."""
    request = urllib.request.Request(f"http://{etcd.endpoints[0]}/v3/{path}", json.dumps(body).encode())
    with urllib.request.urlopen(request, timeout=60) as reply:
        found: dict[str, Any] = json.load(reply)
    return found


def free(etcd: EtcdCluster) -> None:
    """Compact and defragment etcd, then clear its NOSPACE alarms."""
    revision = call_etcd_api(etcd, "maintenance/status")["header"]["revision"]
    call_etcd_api(etcd, "kv/compaction", revision=revision, physical=True)
    call_etcd_api(etcd, "maintenance/defragment")
    for alarm in call_etcd_api(etcd, "maintenance/alarm", action="GET")["alarms"]:
        call_etcd_api(etcd, "maintenance/alarm", action="DEACTIVATE", alarm="NOSPACE", memberID=alarm["memberID"])


async def test_mds_serves_reads_while_etcd_is_full_and_recovers_when_space_is_freed(
    make_trio: Any, small_etcd: EtcdCluster
) -> None:
    trio = make_trio(small_etcd.endpoints, 2, election_ttl=TTL)
    trio.start()
    mds = trio.client()
    junk = EtcdClient(small_etcd.config("junk/"))
    try:
        await trio.leader(mds)
        await mds.namespace.CreateDirectory(pb.CreateDirectoryRequest(path="/before"), timeout=20)
        with pytest.raises(NoSpace):
            for _ in range(4 * QUOTA >> 20):
                await junk.put(b"filler", bytes(1 << 20))
        with pytest.raises(CurveError) as refused:
            await mds.namespace.CreateDirectory(pb.CreateDirectoryRequest(path="/during"), timeout=20)
        assert refused.value.code == "no_space"
        assert "etcd" in str(refused.value) and "disarm" in refused.value.todo

        async def listed() -> list[str]:
            reply = await mds.namespace.ListDirectory(pb.ListDirectoryRequest(path="/"), timeout=20)
            return sorted(entry.path.strip("/") for entry in reply.entries)

        leader = await trio.leader(mds)
        # Run for two lease periods to show that a full etcd does not cost the leadership.
        end = time.monotonic() + 2 * TTL
        while time.monotonic() < end:
            assert await listed() == ["before"]
            await asyncio.sleep(0.1)
        assert (await trio.leader(mds)).name == leader.name
        # The standby already has its lease and can take over. A restarted MDS needs a new key, so it waits and logs
        # why.
        leader.end()
        leader.start()
        end = time.monotonic() + 60
        while "database is full" not in leader.log.read_text():
            if time.monotonic() >= end:
                raise WaitTimeout(leader.log.read_text()[-2000:])
            await asyncio.sleep(0.2)
        await trio.leader(mds, timeout=60)
        assert await listed() == ["before"]
        await asyncio.to_thread(free, small_etcd)
        await trio.leader(mds, timeout=90)
        assert all(one.process is not None and one.process.poll() is None for one in trio.members)
        assert await listed() == ["before"]
        await mds.namespace.CreateDirectory(pb.CreateDirectoryRequest(path="/during"), timeout=20)
        assert await listed() == ["before", "during"]
    finally:
        await junk.close()
        await mds.close()


async def test_fully_provisioned_pool_rejects_volumes_until_one_is_deleted(client: Any, storage: Any) -> None:
    status = await client.admin.GetStatus(pb.Empty(), timeout=20)
    assert status.health == "healthy", status
    made = 0
    with pytest.raises(CurveError) as refused:
        while made < 200:
            await client.namespace.CreateVolume(
                pb.CreateVolumeRequest(path=f"/v{made}", size=64 * GiB, owner="a"), timeout=20
            )
            made += 1
    assert 0 < made < 200 and refused.value.code == "pool_full", refused.value
    assert refused.value.todo
    volume = pb.VolumeRef(path="/v0")
    await client.namespace.DeleteVolume(pb.DeleteVolumeRequest(volume=volume, force=True), timeout=20)
    await client.namespace.CreateVolume(pb.CreateVolumeRequest(path="/again", size=64 * GiB), timeout=20)
