"""Test that clones of PVCs fit into small pools, with the CSI controller and real storage daemons.

Each chunk gets one small piece of data. That takes 16 MiB of the pool, but little of the real disk.
"""

import asyncio
import os
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from curve_csi.block.backend import BlockBackend
from curve_csi.block.controller import ControllerService
from curve_csi.kube.nodes import FixedNodes
from curve_csi.proto import csi_pb2 as csi
from curve_storage.errors import Aborted, Unavailable
from curve_storage.playground import Playground, PlaygroundOptions
from curve_storage.proto import mds_pb2, snapshots_pb2
from curve_storage.units import CHUNKS_PER_SEGMENT, GiB, MiB
from tests.integration.playground.backup_harness import Site, image, until
from tests.integration.playground.conftest import UP_TIMEOUT
from tests.unit.mds.test_behind_csi import DRIVER, block

CYCLES = int(os.environ.get("CURVE_TEST_ROUNDS", "200"))

pytestmark = [pytest.mark.slow, pytest.mark.etcd, pytest.mark.timeout(900)]


class Claims:
    """Makes the calls that Kubernetes makes for PVCs of the default StorageClass. A PVC's volume is /csi/NAME."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self._controller = ControllerService(BlockBackend(site.mds, DRIVER), FixedNodes({}))
        self._handles: dict[str, str] = {}

    async def create(self, name: str, size: int = GiB, snapshot: str = "") -> str:
        """Create a PVC, and return the path of its volume."""
        request = csi.CreateVolumeRequest(
            name=name, capacity_range=csi.CapacityRange(required_bytes=size), volume_capabilities=[block()]
        )
        if snapshot:
            request.volume_content_source.snapshot.snapshot_id = snapshot
        while name not in self._handles:
            with suppress(Aborted):  # A full copy is under way.
                self._handles[name] = (await self._controller.CreateVolume(request, None)).volume.volume_id
        return f"/csi/{name}"

    async def delete(self, name: str) -> None:
        await self._controller.DeleteVolume(csi.DeleteVolumeRequest(volume_id=self._handles.pop(name)), None)

    async def take_snapshot(self, claim: str, name: str) -> str:
        request = csi.CreateSnapshotRequest(name=name, source_volume_id=self._handles[claim])
        return (await self._controller.CreateSnapshot(request, None)).snapshot.snapshot_id

    async def delete_snapshot(self, snapshot: str) -> None:
        await self._controller.DeleteSnapshot(csi.DeleteSnapshotRequest(snapshot_id=snapshot), None)

    async def used(self) -> list[int]:
        """Return the used bytes of each disk."""
        reply = await self.site.mds.topology.ListChunkServers(mds_pb2.ListChunkServersRequest())
        return [each.used for each in reply.chunkservers]

    async def wait_for_use(self, limit: int) -> None:
        """Purge the trash, and wait until no disk uses more than `limit` bytes."""

        async def is_freed() -> bool:
            return max(await self.used()) <= limit

        await self.site.mds.namespace.PurgeTrash(mds_pb2.PurgeTrashRequest())
        await until(is_freed, 180)


@asynccontextmanager
async def cluster(directory: Path, **options: Any) -> AsyncIterator[Claims]:
    # With one copyset for each segment, an image of 1 GiB is on three disks however large the pool is.
    playground = Playground(directory / "playground", print, {"CURVE_COPYSETS_PER_SEGMENT": "1"})
    try:
        await playground.up(PlaygroundOptions(sparse=True, volumehost=False, **options), timeout=UP_TIMEOUT)
        site = Site(playground, directory)
        try:
            yield Claims(site)
        finally:
            await site.stack.aclose()
            await site.cluster.close()
    finally:
        await playground.down(delete=True)


async def test_claim_of_a_third_of_the_pool_is_cloned_again_and_again(tmp_path: Path) -> None:
    """A backup tool takes a snapshot, clones it, reads the clone and deletes both."""
    async with cluster(tmp_path, disk_size=3 * GiB) as claims:
        site = claims.site
        data = await claims.create("data")
        content = await site.write(data, image(*range(CHUNKS_PER_SEGMENT)))
        for cycle in range(CYCLES):
            snapshot = await claims.take_snapshot("data", f"run{cycle}")
            chunks = [(cycle + step) % CHUNKS_PER_SEGMENT for step in (-1, 0, 20)]
            expected = {chunk: content[chunk] for chunk in chunks}
            content |= await site.write(data, image(chunks[1]))
            await site.check(await claims.create(f"copy{cycle}", snapshot=snapshot), expected)
            await claims.delete(f"copy{cycle}")
            await claims.delete_snapshot(snapshot)
        await claims.create("neighbour")
        await claims.wait_for_use(GiB + 64 * MiB)
        await site.check(data, content)


async def test_claim_of_over_half_of_the_pool_is_restored_from_its_snapshot_repeatedly(tmp_path: Path) -> None:
    async with cluster(tmp_path, disk_size=7 * GiB // 2) as claims:
        site = claims.site
        path = await claims.create("data0", 2 * GiB)
        content = await site.write(path, image(*range(2 * CHUNKS_PER_SEGMENT)))
        for number in range(6):
            snapshot = await claims.take_snapshot(f"data{number}", f"before-upgrade{number}")
            await site.write(path, image(0))
            await claims.delete(f"data{number}")
            path = await claims.create(f"data{number + 1}", 2 * GiB, snapshot)
            await site.check(path, {chunk: content[chunk] for chunk in (0, 1, 100)})
            await claims.delete_snapshot(snapshot)
            if not number:
                await claims.create("neighbour")
                await claims.delete("neighbour")

        async def is_chain_short() -> bool:
            return len((await site.mds.snapshots.List(snapshots_pb2.ListRequest(include_hidden=True))).snapshots) == 2

        await site.mds.namespace.PurgeTrash(mds_pb2.PurgeTrashRequest())
        await until(is_chain_short, 180)
        await claims.wait_for_use(2 * GiB + 64 * MiB)
        await site.check(path, content)


async def test_clones_of_an_image_do_not_fill_its_three_disks(tmp_path: Path) -> None:
    async with cluster(tmp_path, chunkservers=6, disk_size=3 * GiB) as claims:
        site = claims.site
        content = await site.write(await claims.create("image"), image(*range(CHUNKS_PER_SEGMENT)))
        snapshot = await claims.take_snapshot("image", "v1")
        paths = [await claims.create("vm0", snapshot=snapshot)]
        with pytest.raises(Unavailable, match=r"needs 1 GiB on chunkserver .* snapshotclone service"):
            await claims.create("vm1", snapshot=snapshot)
        await site.run_daemon()
        paths.append(await claims.create("vm1", snapshot=snapshot))
        command = ["-m", "curve_storage.cli.main", "volume", "clone", "/csi/image", "/manual"]
        process = await asyncio.create_subprocess_exec(sys.executable, *command, f"--config={site.layout.client_file}")
        assert await process.wait() == 0
        paths.append("/manual")
        await claims.delete_snapshot(snapshot)
        await claims.delete("image")
        await site.mds.namespace.PurgeTrash(mds_pb2.PurgeTrashRequest())
        await asyncio.sleep(5)

        volumes = await site.volumes()
        assert [volumes[path].dependent for path in paths] == [True, False, False]
        used = await claims.used()
        assert sum(used) < 3 * (3 * GiB + 256 * MiB) and max(used) < 2 * GiB + 256 * MiB
        for path in paths:
            await site.check(path, content | await site.write(path, image(CHUNKS_PER_SEGMENT - 1)))
