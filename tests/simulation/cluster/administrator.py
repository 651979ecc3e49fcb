"""Run a scenario of snapshot and clone operations as a client of a small simulated cluster."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, aclosing, suppress
from typing import Any

from curve_storage.block.chunkserver.copyset.external_payloads import MIN_BYTES
from curve_storage.block.chunkserver.disk.released_files import LAYER_PREFIX
from curve_storage.block.client.snapshot_reader import SnapshotReader
from curve_storage.block.client.volume import BlockVolume
from curve_storage.cli.connect import snapshot_ref, volume_ref
from curve_storage.client import metadata_backup
from curve_storage.client.cluster import Cluster
from curve_storage.errors import DeadlineExceeded, NotFound, Unavailable
from curve_storage.mds.state.records import DELETING
from curve_storage.proto import mds_pb2, metadata_pb2
from curve_storage.proto import snapshots_pb2 as pb
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, GiB
from tests.simulation.cluster.restore import records
from tests.simulation.cluster.steady_load import retry_until_ready
from tests.simulation.cluster.world import ClientMachine, StorageMachine, World
from tests.simulation.runtime.disk import SimPath
from tests.simulation.runtime.loop import Process
from tests.simulation.runtime.patches import simulated

OFFSETS = (0, BLOCK_SIZE, CHUNK_SIZE, GiB)
"""The blocks that scenarios use: two in one chunk, one in another copyset, and one in another segment."""
_PATIENCE_SECONDS = 90


class Administrator(ClientMachine):
    """Performs operations, and repeats them after failures as CSI would.

    Contents are written as one character for each of `OFFSETS`. A dot is a block that is not written, or reads as
    zeros. Volumes and snapshots are named as on the command line.
    """

    def __init__(self, world: World, scenario: Callable[[Administrator], Awaitable[None]], copysets: int = 2) -> None:
        super().__init__(world, "administrator")
        self._pool_copysets = copysets
        self._scenario = scenario
        self.outcome: list[Exception | None] = []
        self.nodes: list[ClientMachine] = []
        """Further clients that the scenario has started."""

    async def work(self, cluster: Cluster) -> None:
        self.connection = cluster
        self.mds = cluster.mds
        await self.prepare()
        try:
            await self._scenario(self)
        except Exception as error:
            self.outcome.append(error)
        else:
            self.outcome.append(None)

    async def prepare(self) -> None:
        pool = mds_pb2.CreatePoolRequest(name="default", copysets=self._pool_copysets)
        await retry_until_ready(lambda: self.mds.topology.CreatePool(pool, timeout=10))

    async def call(self, method: Any, request: Any) -> Any:
        for _ in range(5):
            with suppress(Unavailable, DeadlineExceeded):
                return await method(request, timeout=10)
        return await method(request, timeout=10)

    async def until(self, what: str, condition: Callable[[], object]) -> None:
        for _ in range(_PATIENCE_SECONDS * 5):
            if self.world.term() is not None and condition():
                return
            await asyncio.sleep(0.2)
        raise AssertionError("\n".join([f"timed out waiting until {what}", *self.world.trace[-30:]]))

    @property
    def tables(self) -> Any:
        return self.world.term().context.tables

    # ---- Data

    async def create(self, path: str, contents: str, pool: str = "") -> None:
        request = mds_pb2.CreateVolumeRequest(
            path=path, size=2 * GiB, pool=pool, encrypted=bool(self.world.master_keys)
        )
        await self.call(self.mds.namespace.CreateVolume, request)
        await self.write(path, contents)

    async def open(self, volume: str, *, read_only: bool = False) -> BlockVolume:
        ref = volume_ref(volume)
        return await BlockVolume.open(
            self.connection, path=ref.path, volume_id=ref.id, read_only=read_only, timeout=_PATIENCE_SECONDS
        )

    async def write(self, volume: str, contents: str) -> None:
        device = await self.open(volume)
        for offset, character in zip(OFFSETS, contents, strict=True):
            if character != ".":
                await device.write(offset, character.encode() * BLOCK_SIZE)
        await device.close()

    async def read(self, name: str) -> str:
        source = await (self.reader(name) if "@" in name else self.open(name, read_only=True))
        blocks = [bytes(await source.read(offset, BLOCK_SIZE)) for offset in OFFSETS]
        await source.close()
        assert all(block == block[:1] * BLOCK_SIZE for block in blocks), f"{name} has a torn block"
        return "".join(chr(block[0]) if block[0] else "." for block in blocks)

    async def expect(self, contents: dict[str, str]) -> None:
        found = {name: await self.read(name) for name in contents}
        assert found == contents, f"found {found} instead of {contents}"

    async def reader(self, name: str) -> SnapshotReader:
        return await SnapshotReader.open(self.connection, snapshot_ref(name))

    async def extents(self, name: str, base_sn: int = 0, offset: int = 0) -> list[tuple[int, int]]:
        async with aclosing(await self.reader(name)) as reader:
            return [each async for each in reader.extents(base_sn, offset)]

    # ---- Operations

    async def snapshot(self, *names: str) -> pb.Snapshot:
        refs = [snapshot_ref(name) for name in names]
        request = pb.CreateRequest(volumes=[ref.volume for ref in refs], name=refs[0].name)
        return (await self.call(self.mds.snapshots.Create, request)).snapshots[0]

    async def snapshots(self) -> list[str]:
        reply = await self.call(self.mds.snapshots.List, pb.ListRequest())
        return [f"{each.volume_path}@{each.name}" for each in reply.snapshots]

    async def clone(self, source: str, path: str) -> mds_pb2.Volume:
        ref = snapshot_ref(source) if "@" in source else pb.SnapshotRef(volume=volume_ref(source))
        request = pb.CloneRequest(source=ref, target=mds_pb2.CreateVolumeRequest(path=path))
        return (await self.call(self.mds.snapshots.Clone, request)).volume

    async def flatten(self, volume: str) -> None:
        await self.call(self.mds.snapshots.Flatten, volume_ref(volume))
        await self.settle()

    async def rollback(self, name: str) -> None:
        request = pb.RollbackRequest(snapshot=snapshot_ref(name), request_id=str(self.world.scheduler.time))
        await self.call(self.mds.snapshots.Rollback, request)

    async def delete(self, name: str, *, keep_snapshots: bool = False) -> None:
        with suppress(NotFound):
            if "@" in name:
                await self.call(self.mds.snapshots.Delete, pb.DeleteRequest(snapshot=snapshot_ref(name)))
            else:
                request = mds_pb2.DeleteVolumeRequest(
                    volume=volume_ref(name), force=True, keep_snapshots=keep_snapshots
                )
                await self.call(self.mds.namespace.DeleteVolume, request)

    async def settle(self) -> None:
        """Wait until the MDS has no background work left."""

        def is_settled() -> bool:
            tables = self.tables
            return not any(
                entry.pending_clone
                or entry.flattening
                or (entry.status == DELETING and not entry.retired)
                or entry.cut_version != entry.sent_cut_version
                or tables.is_removable(entry)
                or any(
                    each.hidden and (each.readable or not tables.dependants_of(each))
                    for each in tables.snapshots_of(entry.id)
                )
                or any(not each.retired for each in tables.held.get(entry.id, {}).values())
                for entry in tables.entries.values()
            )

        await self.until("the background work is done", is_settled)

    def chunk_files(self) -> list[str]:
        """Return the names of the chunk and layer files on all disks."""
        paths = (
            str(path)
            for each in self.world.chunkservers
            for path, _ in each.disk.files(each.disk.find(SimPath(f"/{each.process.name}/data")))
        )
        return [name for path in paths if (name := path.rpartition("/")[2]).startswith(("chunk_", LAYER_PREFIX))]

    def count_layers(self) -> int:
        return sum(name.startswith(LAYER_PREFIX) for name in self.chunk_files())

    async def delete_everything(self) -> None:
        """Delete all snapshots and volumes, and check that no record of them remains."""
        for name in await self.snapshots():
            await self.delete(name)
        for entry in [each for each in self.tables.entries.values() if not each.directory]:
            await self.delete(str(entry.id), keep_snapshots=True)
        await self.until("all volumes are removed", lambda: all(e.directory for e in self.tables.entries.values()))
        tables = self.tables
        assert not (tables.snapshots or tables.held or tables.segments or tables.freed or tables.dependants)
        await self.until("all facts are removed", lambda: not self.tables.homes)

    async def check_nothing_leaks(self) -> None:
        """Delete everything, and check that no chunk or layer file remains either."""
        await self.delete_everything()
        await self.until("all files are removed", lambda: not self.chunk_files())

    # ---- Faults

    def crash(self, process: Process) -> None:
        """Cut the power of a machine, and start it again a little later."""
        self.world.kill(process, power=True)
        self.world.scheduler.later(1.5, process.start)

    async def crash_during_request(self, victim: str) -> None:
        """Crash a daemon so that the caller's next request is interrupted.

        `victim` is the name of a chunkserver, or "mds" for the MDS leader.
        """
        if victim == "mds":
            term = self.world.term()
            process = next(each.process for each in self.world.mds if each.daemon._term is term)
            # The delay lets concurrent requests arrive first.
            self.world.scheduler.later(0.05, lambda: self.crash(process))
            await asyncio.sleep(0.1)
        else:
            process = next(each for each in self.world.daemons() if each.name == victim)
            self.world.scheduler.later(0.001, lambda: self.crash(process))
            await asyncio.sleep(0)

    async def revert_etcd(self, state: tuple[Any, ...]) -> None:
        """Give etcd an earlier `world.etcd.backup()`. Unlike a restore alone, this loses the counters too."""
        self.world.kill(self.world.etcd.process, power=False)
        self.world.etcd.restore(state)
        self.world.etcd.process.start()
        await asyncio.sleep(10)

    def back_up_metadata(self) -> dict[str, bytes]:
        return records(self.world.etcd.backup())

    async def restore_metadata(self, backup: dict[str, bytes]) -> set[str]:
        """Restore a backup, and return the kinds of its findings."""
        await retry_until_ready(lambda: metadata_backup.load(self.mds, backup, force=True))
        while (state := await self.call(self.mds.metadata.GetState, metadata_pb2.Empty())).restoring:
            assert "error" not in state.restoring, state.restoring
            await asyncio.sleep(0.5)
        await self.call(self.mds.metadata.Accept, metadata_pb2.AcceptRequest())
        return {each.kind for each in state.findings}


def run_scenario(
    scenario: Callable[[Administrator], Awaitable[None]],
    *,
    pool_files: int = 40,
    encrypted: bool = False,
    copysets: int = 2,
    min_external_bytes: int = MIN_BYTES,
    seed: int = 5,
) -> None:
    """Run a scenario on a new cluster of three chunkservers, and raise its exception."""
    world = World(seed)
    world.storm = False
    world.pool_files = pool_files
    world.min_external_bytes = min_external_bytes
    if encrypted:
        world.rotate_key()
    world.chunkservers += [StorageMachine(world, number + 1) for number in range(3)]
    run_to_end(Administrator(world, scenario, copysets), simulated(world))


def run_to_end(administrator: Administrator, patches: AbstractContextManager[None], *others: Process) -> None:
    """Start the administrator's cluster, and raise the scenario's exception. The scenario may start `others`."""
    world = administrator.world
    with patches:
        try:
            for process in [*world.processes(), administrator.process]:
                process.start()
            while not administrator.outcome:
                assert world.scheduler.time < 5000, "the scenario does not end"
                world.step()
        finally:
            world.dispose([*(each.process for each in (administrator, *administrator.nodes)), *others])
    if (error := administrator.outcome[0]) is not None:
        raise error
