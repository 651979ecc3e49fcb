"""The cluster simulation with a client that takes, clones and deletes snapshots during the usual load and faults.

The client changes two volumes one block at a time, each change after the previous one is acknowledged. A snapshot or a
group of snapshots is consistent if it equals the state after one of these changes. It must then never change.
"""

import asyncio
import itertools
import random
from contextlib import aclosing, suppress
from typing import Any

from curve_storage.block.client.snapshot_reader import SnapshotReader
from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.cluster import Cluster
from curve_storage.errors import FullCopyRequired, InUse, NotFound
from curve_storage.proto import mds_pb2 as pb
from curve_storage.proto import snapshots_pb2
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, GiB
from tests.simulation.cluster.simulation import ClusterRun, execute_run
from tests.simulation.cluster.workload import Director
from tests.simulation.cluster.world import ClientMachine, StorageMachine, World
from tests.simulation.crash.model import content
from tests.simulation.runtime.loop import Process
from tests.simulation.runtime.patches import simulated

CHUNKS = 2
BLOCKS = 4
"""The number of blocks that are used in each chunk."""
EVENTS = 700
_FINISH_WITHIN = 180.0

Image = tuple[int, ...]
"""The number of the write in each used block of a volume, or 0 for zeros."""


class SnapshotClient(ClientMachine):
    """Takes and checks snapshots until the cluster is calm, then checks and deletes everything that it has created."""

    def __init__(self, world: World, director: Director) -> None:
        super().__init__(world, "snapshots")
        self.finished = False
        self._director = director
        self._rng = random.Random(world.seed)
        self._numbers = itertools.count(1)
        # The images of both volumes after each change. The last change may not be acknowledged yet.
        self._history: list[dict[int, Image]] = []
        self._acknowledged = 0
        self._snapshots: dict[tuple[int, int], Image] = {}
        self._clones: dict[int, Image] = {}
        self._cutting = asyncio.Event()

    async def work(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._service = cluster.mds.snapshots
        requests = [
            pb.CreateVolumeRequest(path=path, size=GiB, encrypted=bool(self.world.master_keys))
            for path in ("/data", "/wal")
        ]
        while not self._director.ready:
            await asyncio.sleep(0.1)
        volumes = [(await self._call(cluster.mds.namespace.CreateVolume, each)).volume.id for each in requests]
        self._history.append(dict.fromkeys(volumes, (0,) * CHUNKS * BLOCKS))
        await asyncio.gather(self._write(volumes), self._manage(volumes))
        for clone in list(self._clones):
            await self._delete_clone(clone)
        for key in list(self._snapshots):
            await self._delete_snapshot(key)
        self.finished = True

    async def _call(self, method: Any, request: Any) -> Any:
        return await self._director.persist(lambda: method(request, timeout=10))

    def _count(self, kind: str, subject: object) -> None:
        self.world.counts[kind] += 1
        self.world.note("snapshots", f"{kind}: {subject}")

    # --- reading and writing ------------------------------

    async def _open(self, volume: int) -> BlockVolume:
        while True:
            with suppress(InUse):  # If closing the volume has failed, its last session must expire first.
                return await BlockVolume.open(self._cluster, volume_id=volume)
            await asyncio.sleep(0.5)

    async def _read(self, source: BlockVolume | SnapshotReader) -> Image:
        parts = [bytes(await source.read(chunk * CHUNK_SIZE, BLOCKS * BLOCK_SIZE)) for chunk in range(CHUNKS)]
        image = tuple(memoryview(b"".join(parts)).cast("Q")[:: BLOCK_SIZE // 8])
        assert b"".join(parts) == b"".join(map(content, image)), "a block holds a mixture of writes"
        return image

    async def _read_snapshot(self, key: tuple[int, int]) -> Image:
        async def read() -> Image:
            async with aclosing(await SnapshotReader.open(self._cluster, _ref(key), timeout=600.0)) as reader:
                return await self._read(reader)

        return await self._director.persist(read)

    async def _check(self, device: BlockVolume, image: Image) -> None:
        found = await self._read(device)
        assert found == image, f"{device.path} holds {found} instead of {image}"

    def _change(self, device: BlockVolume, image: Image) -> tuple[Image, Any]:
        """Choose a write or a discard, and return the resulting image and the coroutine that performs it."""
        at = self._rng.randrange(len(image))
        kind = self._rng.random()
        blocks = list(image)
        chunk, block = divmod(at, BLOCKS)
        offset = chunk * CHUNK_SIZE + block * BLOCK_SIZE
        if kind < 0.03:
            blocks[chunk * BLOCKS : (chunk + 1) * BLOCKS] = [0] * BLOCKS
            return tuple(blocks), device.discard(chunk * CHUNK_SIZE, CHUNK_SIZE)
        blocks[at] = number = 0 if kind < 0.12 else next(self._numbers)
        return tuple(blocks), device.write(offset, content(number)) if number else device.discard(offset, BLOCK_SIZE)

    async def _write(self, volumes: list[int]) -> None:
        devices = {volume: await self._open(volume) for volume in volumes}
        while not self.world.calm:
            # Write in a burst when a snapshot begins, because only writes during the cut can make it inconsistent.
            with suppress(TimeoutError):
                await asyncio.wait_for(self._cutting.wait(), 0.2)
            count = 20 if self._cutting.is_set() else 1
            self._cutting.clear()
            for volume in self._rng.choices(volumes, k=count):
                image, change = self._change(devices[volume], self._history[-1][volume])
                self._history.append({**self._history[-1], volume: image})
                await change
                self._acknowledged += 1
            await self._check(devices[volume], image)

    # --- snapshots and clones ------------------------------

    async def _manage(self, volumes: list[int]) -> None:
        rng = self._rng
        while not self.world.calm:
            await asyncio.sleep(rng.expovariate(1 / 0.2))
            kind = rng.random()
            if kind < 0.4 or not self._snapshots:
                await self._take(volumes if rng.random() < 0.6 else [rng.choice(volumes)])
            elif kind < 0.75:
                await self._delete_snapshot(rng.choice(list(self._snapshots)))
            elif len(self._clones) < 2:
                await self._clone(rng.choice(list(self._snapshots)))
            else:
                await self._delete_clone(rng.choice(list(self._clones)))

    async def _create(self, volumes: list[int]) -> list[tuple[int, int]]:
        refs = [pb.VolumeRef(id=volume) for volume in volumes]
        request = snapshots_pb2.CreateRequest(volumes=refs, name=f"s{next(self._numbers)}", skip_flush=True)
        return [(each.volume_id, each.sn) for each in (await self._call(self._service.Create, request)).snapshots]

    async def _take(self, volumes: list[int]) -> None:
        first = self._acknowledged
        self._cutting.set()
        keys = await self._create(volumes)
        possible = self._history[first:]
        images = {key: await self._read_snapshot(key) for key in keys}
        assert any(all(state[key[0]] == image for key, image in images.items()) for state in possible), (
            f"the snapshots {images} match no instant at which they were being taken"
        )
        self._snapshots |= images
        self._count("groups" if len(keys) > 1 else "snapshots", keys)

    async def _delete_snapshot(self, key: tuple[int, int]) -> None:
        image = self._snapshots.pop(key)
        found = await self._read_snapshot(key)
        assert found == image, f"snapshot {key} has changed from {image} to {found}"
        with suppress(NotFound):  # An earlier attempt may have succeeded.
            await self._call(self._service.Delete, snapshots_pb2.DeleteRequest(snapshot=_ref(key)))
        self._count("snapshots deleted", key)

    async def _clone(self, key: tuple[int, int]) -> None:
        """Clone a snapshot and write to the clone. Then flatten it, or give it a snapshot to be cloned in turn."""
        target = pb.CreateVolumeRequest(path=f"/clone{next(self._numbers)}")
        try:
            reply = await self._call(self._service.Clone, snapshots_pb2.CloneRequest(source=_ref(key), target=target))
        except FullCopyRequired as error:
            # The workload sometimes fills the disks. Any other reason to refuse the clone is a fault.
            if "which has room for" not in str(error):
                raise
            return
        clone = reply.volume.id
        image = self._snapshots[key]
        device = await self._open(clone)
        for _ in range(3):
            await self._check(device, image)
            image, change = self._change(device, image)
            await change
            if (kind := self._rng.random()) < 0.2:
                self._snapshots |= dict.fromkeys(await self._create([clone]), image)
            elif kind < 0.4:
                await self._call(self._service.Flatten, pb.VolumeRef(id=clone))
        await device.close()
        self._clones[clone] = image
        self._count("clones", f"{clone} from {key}")

    async def _delete_clone(self, clone: int) -> None:
        device = await self._open(clone)
        await self._check(device, self._clones.pop(clone))
        await device.close()
        await self._director.remove(self._cluster, clone, keep_snapshots=True)


def _ref(key: tuple[int, int]) -> snapshots_pb2.SnapshotRef:
    return snapshots_pb2.SnapshotRef(volume=pb.VolumeRef(id=key[0]), sn=key[1])


class SnapshotRun(ClusterRun):
    """A cluster run with a `SnapshotClient`, at the end of which all layers must be gone."""

    def __init__(self, seed: int, events: int) -> None:
        super().__init__(seed, events, "snapshots")
        self.client = SnapshotClient(self.world, self.director)

    def clients(self) -> list[Process]:
        return [*super().clients(), self.client.process]

    def live(self) -> None:
        self.client.process.start()
        super().live()
        self._until(lambda: self.client.finished, _FINISH_WITHIN, "the snapshots cannot be read and deleted")
        self._until(self._has_no_layers, _FINISH_WITHIN, "the space of deleted snapshots does not come back")
        self._until(self._equal, _FINISH_WITHIN, "the replicas do not become equal")

    def _has_no_layers(self) -> Any:
        for machine in self.world.chunkservers:
            for name, _ in machine.disk.files(machine.disk.root):
                if "/layer_" in name:
                    return f"{machine.process.name} still has {name}"
        return True

    def _replica(self, machine: StorageMachine, group: int) -> tuple[Any, ...] | str:
        state = super()._replica(machine, group)
        if isinstance(state, str):
            return state
        return *state, *machine.server.copysets.by_group[group].layers.dump().get("stacks", ())


def run(seed: int, events: int = EVENTS) -> SnapshotRun:
    """Run the simulation for one seed. Raises Violation if a check fails."""
    return execute_run(lambda: SnapshotRun(seed, events), simulated)
