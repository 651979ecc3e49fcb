"""Test that the MDS refuses to serve from an outdated etcd backup, and recovers with the current data."""

import asyncio
import shutil
import time

import pytest

from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.cluster import Cluster
from curve_storage.client.config import load_client_config
from curve_storage.errors import CurveError, Unavailable
from curve_storage.playground import Playground, PlaygroundOptions
from curve_storage.playground.processes import kill
from curve_storage.proto import mds_pb2
from curve_storage.replica_server.disk.metadata_version import FILE as MARK
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, GiB

pytestmark = [pytest.mark.etcd, pytest.mark.timeout(600), pytest.mark.slow]

DISK_SIZE = 3 * GiB
UP_TIMEOUT = 180.0


async def fill(cluster: Cluster, path: str, chunk: int) -> bytes:
    await cluster.mds.namespace.CreateVolume(mds_pb2.CreateVolumeRequest(path=path, size=GiB), timeout=30)
    volume = await BlockVolume.open(cluster, path=path)
    data = path.encode().ljust(BLOCK_SIZE, b".")
    await volume.write(chunk * CHUNK_SIZE, data)
    await volume.close()
    return data


async def test_mds_refuses_to_serve_metadata_older_than_chunkserver_data(playground: Playground) -> None:
    etcd, backup, newest = (playground.directory / name for name in ("etcd", "etcd-backup", "etcd-newest"))
    cluster = Cluster(load_client_config(playground.directory / "client.yaml"))
    before = await fill(cluster, "/before", 1)
    kill(playground.processes())
    shutil.copytree(etcd, backup)
    await playground.up(PlaygroundOptions(), timeout=UP_TIMEOUT)
    after = await fill(cluster, "/after", 2)
    changed = time.time()
    layout = playground.layout()
    marks = [layout.chunkserver_data(n) / MARK for n in range(1, layout.state.chunkservers + 1)]
    async with asyncio.timeout(30):
        while not all(mark.exists() and mark.stat().st_mtime > changed for mark in marks):
            await asyncio.sleep(0.1)

    kill(playground.processes())
    etcd.rename(newest)
    backup.rename(etcd)
    playground.start_missing(layout)
    async with asyncio.timeout(90):
        while True:
            try:
                status = await cluster.mds.admin.GetStatus(mds_pb2.Empty(), timeout=3)
                if any(reason.code == "metadata_outdated" for reason in status.reasons):
                    break
            except CurveError:
                pass
            await asyncio.sleep(0.1)
    assert status.health == "unavailable"
    for request in (
        cluster.mds.namespace.CreateVolume(mds_pb2.CreateVolumeRequest(path="/new", size=GiB), timeout=3),
        cluster.mds.namespace.GetVolume(mds_pb2.GetVolumeRequest(volume=mds_pb2.VolumeRef(path="/before")), timeout=3),
    ):
        with pytest.raises(Unavailable, match="older than the data"):
            await request

    kill(playground.processes())
    shutil.rmtree(etcd)
    newest.rename(etcd)
    await playground.up(PlaygroundOptions(), timeout=UP_TIMEOUT)
    for path, chunk, data in (("/before", 1, before), ("/after", 2, after)):
        volume = await BlockVolume.open(cluster, path=path)
        assert bytes(await volume.read(chunk * CHUNK_SIZE, BLOCK_SIZE)) == data
        await volume.close()
    await cluster.close()
