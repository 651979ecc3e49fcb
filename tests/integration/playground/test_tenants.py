"""Let one tenant use its block PVCs at random through the CSI driver, and check that its neighbour notices nothing."""

import asyncio
import itertools
import os
import random
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest

from curve_csi.block.backend import BlockBackend
from curve_csi.block.controller import ControllerService
from curve_csi.kube.nodes import FixedNodes
from curve_csi.proto import csi_pb2 as csi
from curve_storage.aio.tasks import gather_all
from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.cluster import Cluster
from curve_storage.client.config import ClientConfig
from curve_storage.errors import NotFound, SnapshotSpaceFull
from curve_storage.playground import Playground, PlaygroundOptions
from curve_storage.proto import mds_pb2
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, CHUNKS_PER_SEGMENT, GiB, KiB
from tests.integration.playground.backup_harness import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

# What the limits allow the tenant and the neighbour's two PVCs fit, but not together with the tenant's trash.
TIGHT = PlaygroundOptions(disk_size=8 * GiB, sparse=True, volumehost=False)
# The default limit lets three PVCs take 12 GiB, and the snapshots of deleted ones 6 GiB.
DEFAULT = replace(TIGHT, disk_size=22 * GiB)
MAX_CLAIMS = 3
WRITTEN_CHUNKS = 24
STEPS = int(os.environ.get("CURVE_TEST_ROUNDS", "90"))
MAX_WAIT_SECONDS = 5.0


class Tenant:
    """A namespace with PVCs of 1 GiB."""

    def __init__(self, name: str, cluster: Cluster, parameters: dict[str, str]) -> None:
        self._name = name
        self._parameters = parameters
        self._cluster = cluster
        self._driver = ControllerService(BlockBackend(cluster.mds, "block.csi.curve.io"), FixedNodes({}))
        self._numbers = itertools.count()
        self.claims: dict[str, int] = {}
        """The volume ID of each PVC, by its CSI ID."""
        self.snapshots: list[str] = []
        self.volumes: list[int] = []
        """The IDs of all volumes that it has ever had."""

    async def create(self, source: csi.VolumeContentSource | None = None) -> str:
        name = f"{self._name}-{next(self._numbers)}"
        mode = csi.VolumeCapability.AccessMode(mode=csi.VolumeCapability.AccessMode.SINGLE_NODE_WRITER)
        claim = {"pvc/namespace": self._name, "pvc/name": name, "pv/name": name}
        request = csi.CreateVolumeRequest(
            name=name,
            capacity_range=csi.CapacityRange(required_bytes=GiB),
            volume_capabilities=[csi.VolumeCapability(block=csi.VolumeCapability.BlockVolume(), access_mode=mode)],
            parameters={**self._parameters, **{f"csi.storage.k8s.io/{key}": claim[key] for key in claim}},
            volume_content_source=source,
        )
        created = (await self._driver.CreateVolume(request, None)).volume.volume_id
        lookup = mds_pb2.GetVolumeRequest(volume=mds_pb2.VolumeRef(path=f"/csi/{name}"))
        self.claims[created] = (await self._cluster.mds.namespace.GetVolume(lookup)).volume.id
        self.volumes.append(self.claims[created])
        return created

    async def delete(self, claim: str) -> None:
        await self._driver.DeleteVolume(csi.DeleteVolumeRequest(volume_id=claim), None)
        del self.claims[claim]

    async def delete_snapshot(self) -> None:
        await self._driver.DeleteSnapshot(csi.DeleteSnapshotRequest(snapshot_id=self.snapshots.pop(0)), None)

    async def write(self, claim: str, chunks: list[int], data: bytes | None) -> None:
        """Write to the start of each chunk or, without data, discard it."""
        device = await BlockVolume.open(self._cluster, volume_id=self.claims[claim], timeout=60)
        try:
            for offset in (chunk * CHUNK_SIZE for chunk in chunks):
                await (device.write(offset, data) if data else device.discard(offset, CHUNK_SIZE))
        finally:
            await device.close()

    async def act(self, rng: random.Random) -> None:
        """Do one of the things that a ResourceQuota on PVCs allows. The number of snapshots has no quota."""
        action = rng.choice(("create", "restore", "clone", "expire", "discard", *("snapshot", "delete") * 3))
        claim = rng.choice(list(self.claims)) if self.claims else await self.create()
        await self.write(claim, rng.sample(range(WRITTEN_CHUNKS), 16), rng.randbytes(rng.choice((4, 64)) * KiB))
        source = csi.VolumeContentSource()
        if action == "discard":
            await self.write(claim, rng.sample(range(WRITTEN_CHUNKS), 12), None)
        elif action == "delete":
            await self.delete(claim)
        elif action == "snapshot":
            request = csi.CreateSnapshotRequest(source_volume_id=claim, name=f"snapshot-{next(self._numbers)}")
            self.snapshots.append((await self._driver.CreateSnapshot(request, None)).snapshot.snapshot_id)
        elif action == "expire" and self.snapshots:
            await self.delete_snapshot()
        elif len(self.claims) < MAX_CLAIMS:
            if action == "restore" and self.snapshots:
                source.snapshot.snapshot_id = rng.choice(self.snapshots)
            elif action == "clone":
                source.volume.volume_id = claim
            await self.create(source if source.WhichOneof("type") else None)


def bytes_on_disk(data: Path) -> int:
    """Return the space of a chunkserver's files. A chunk file takes all of its size from the pool, even if sparse."""
    total = 0
    for file in (data / "copysets").rglob("*"):
        with suppress(FileNotFoundError):
            if file.name.startswith(("chunk_", "layer_")):
                total += CHUNK_SIZE if file.name.startswith("chunk_") else file.stat().st_blocks * 512
    return total


async def is_accounted_for(cluster: Cluster, volumes: list[int], data: Path) -> bool:
    """Return whether the volumes' figures add up to the files of one replica, and their charges cover them."""
    stored = charged = 0
    for volume in volumes:
        with suppress(NotFound):
            request = mds_pb2.GetVolumeRequest(volume=mds_pb2.VolumeRef(id=volume))
            space = (await cluster.mds.namespace.GetVolume(request)).volume.space
            stored = stored + space.allocated + space.held
            charged = charged + space.charged
    await asyncio.sleep(0.5)
    return abs(stored - bytes_on_disk(data)) <= 0.05 * stored and charged >= stored


@pytest.mark.parametrize(
    ("playground", "parameters"),
    [(TIGHT, {"snapshotSpacePercent": "10"}), (DEFAULT, {})],
    ids=["tight", "default"],
    indirect=["playground"],
)
async def test_tenant_cannot_take_the_space_of_its_neighbour(
    playground: Playground, parameters: dict[str, str]
) -> None:
    # With the tight limit, seed 1 is known to reach the limit and to have the trash purged.
    seed = 1 if parameters else int(os.environ.get("CURVE_TEST_SEED") or random.getrandbits(30))
    print(f"CURVE_TEST_SEED={seed}")
    rng = random.Random(seed)
    layout = playground.layout()
    cluster = Cluster(ClientConfig(mds=layout.mds_addresses), deadline=60.0)
    data = layout.chunkserver_data(1)

    async def unprovisioned() -> int:
        return int((await cluster.mds.topology.ListPools(mds_pb2.Empty())).pools[0].left)

    try:
        await cluster.mds.admin.RaiseFeatureLevel(mds_pb2.Empty())
        tenant, neighbour = Tenant("a", cluster, parameters), Tenant("b", cluster, parameters)
        at_start = await unprovisioned()
        database = await neighbour.create()
        waits, refusals = list[float](), list[str]()

        async def act() -> None:
            try:
                await tenant.act(rng)
            except SnapshotSpaceFull as error:
                refusals.append(error.what)

        async def serve_neighbour(step: int) -> None:
            began = time.monotonic()
            await neighbour.write(database, [step % CHUNKS_PER_SEGMENT], b"x" * BLOCK_SIZE)
            written = time.monotonic()
            await neighbour.delete(await neighbour.create())
            waits.extend((written - began, time.monotonic() - written))

        for step in range(1, STEPS + 1):
            await gather_all([act(), serve_neighbour(step)])
            assert max(waits) <= MAX_WAIT_SECONDS
            # Each comparison has to wait for the MDS's next measurement.
            if step % 10 == 0:
                await until(lambda: is_accounted_for(cluster, tenant.volumes + neighbour.volumes, data), 100)
        print(f"{STEPS} steps, {len(refusals)} refusals for the tenant, longest wait next to it {max(waits):.2f} s")
        trash = {each.id for each in (await cluster.mds.namespace.ListTrash(mds_pb2.ListTrashRequest())).entries}
        assert trash >= set(neighbour.volumes[1:]), "the neighbour's trash is within its share"
        if parameters:
            assert any("deleted volumes" in each for each in refusals), "the tenant reaches its limits"
            assert any("volume_purged_for_space" in log.read_text() for log in playground.directory.glob("logs/mds*"))

        while tenant.snapshots:
            await tenant.delete_snapshot()
        for owner in (tenant, neighbour):
            for claim in list(owner.claims):
                await owner.delete(claim)
        await cluster.mds.namespace.PurgeTrash(mds_pb2.PurgeTrashRequest())
        await until(lambda: not bytes_on_disk(data))
        assert await unprovisioned() == at_start
    finally:
        await cluster.close()
