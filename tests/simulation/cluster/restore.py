"""Simulate the loss of etcd's data and the restore of a backup, during client writes and other faults.

Before the loss, a volume is created that the backup lacks. The linearizability checker verifies the data. This module
checks that no ID is issued twice, and that the volume comes back as it was.
"""

import asyncio
import random
from typing import Any

from msgspec.structs import replace

from curve_storage.block.client.volume import BlockVolume
from curve_storage.client import metadata_backup
from curve_storage.client.cluster import Cluster
from curve_storage.mds.state.records import (
    PREFIX,
    ChunkServerRecord,
    CounterRecord,
    EntryRecord,
    EtcdRecord,
    SegmentRecord,
    decode,
)
from curve_storage.proto import mds_pb2 as pb
from curve_storage.proto import metadata_pb2
from curve_storage.units import GiB
from tests.simulation.cluster.workload import PER_CHUNK, Director, Volume, WriterSession
from tests.simulation.runtime.loop import RUNNING


def records(state: tuple[Any, ...]) -> dict[str, bytes]:
    """Return the MDS records in a result of `Etcd.backup`."""
    return {key.decode(): pair.value for key, pair in state[1].items() if key.startswith(PREFIX.encode())}


def is_same_volume(lost: EntryRecord, restored: EntryRecord | None) -> bool:
    """Return whether a volume was restored as it was, apart from the progress of a key rotation.

    A restore marks a rotation as unfinished if any copyset has an old key record, even one left by a failed allocation.
    It may undo an unfinished rotation, but not a finished one, whose old master key may have been removed.
    """
    if restored is None or lost.data_key is None or restored.data_key is None:
        return restored == lost
    if restored.key_version == lost.key_version:
        return replace(restored, data_key=replace(restored.data_key, previous=lost.data_key.previous)) == lost
    if restored.key_version < lost.key_version and not lost.data_key.previous:
        return False
    # Another master key wraps the data key, so only the reads that follow the restore can verify it.
    return replace(restored, data_key=lost.data_key, key_version=lost.key_version) == lost


class Restore:
    """A restore that the director runs. `backup` comes from `Etcd.backup`, and `stamp` is its metadata version."""

    def __init__(self, director: Director, backup: tuple[Any, ...], stamp: int) -> None:
        self._director = director
        self._world = director.world
        self._backup = backup
        self._stamp = stamp

    async def __call__(self, cluster: Cluster, rng: random.Random) -> None:
        director = self._director
        world = self._world
        volume = Volume("/late", (0, 64, 65))
        volume.name = f"/late.{world.counts['restores']}"
        identity, session = await director.make(cluster, volume, 3 * GiB)
        for chunk in volume.chunks[:2]:
            await session.write(chunk * PER_CHUNK, 1)
        director.restoring = True
        later = None
        if rng.random() < 0.5:
            await session.handle.close()
        else:
            later = asyncio.ensure_future(self._write_on(session, volume.chunks[2]))
        lost = [decode(key, value) for key, value in records(world.etcd.backup()).items()]
        state = await self._restore(cluster, rng)
        world.counts["restores"] += 1
        self._judge(lost, state, identity)
        if later is not None:
            await later
        await session.handle.close()
        handle = await BlockVolume.open(cluster, volume_id=identity, timeout=None)
        assert RUNNING.process is not None
        reader = WriterSession(world, director.history, RUNNING.process, volume, handle)
        for chunk in volume.chunks:
            await reader.read(chunk * PER_CHUNK, 1)
        await handle.close()
        await self._clear_up(cluster, rng)

    async def _write_on(self, session: WriterSession, chunk: int) -> None:
        """After the restore has queried the copysets, write to a new chunk of a segment that the backup lacks."""
        while not ((term := self._world.term()) and term.restore._inventory.volumes) and self._director.restoring:
            await asyncio.sleep(0.1)
        await session.write(chunk * PER_CHUNK, 1)
        self._world.counts["writers that went on"] += 1

    async def _restore(self, cluster: Cluster, rng: random.Random) -> metadata_pb2.State:
        """Restore the backup into an etcd that is intact, empty or rolled back, and return the MDS's new state."""
        world = self._world
        etcd = self._world.etcd
        director = self._director
        pairs = records(self._backup)
        ways = ["in service"]
        if all(machine.serving for machine in world.chunkservers):
            ways += ["empty", *["set back"] * all(machine.mark > self._stamp for machine in world.chunkservers)]
        way = rng.choice(ways)
        world.note("fault", f"the backup is restored, etcd is {way}")
        if way != "in service":
            world.scheduler.later(0.0, lambda: self._exchange(self._backup if way == "set back" else (1, {}, {})))
            await asyncio.sleep(rng.uniform(0.1, 8.0))
        wanted = {} if way == "set back" else pairs
        while True:
            await director.persist(lambda: metadata_backup.load(cluster.mds, wanted, force=True))  # noqa: B023
            while (state := await self._state(cluster)).restoring and "interrupted" not in state.restoring:
                await asyncio.sleep(0.3)
            if not state.restoring:
                break
            wanted = pairs
        director.restoring = False
        world.note("-", f"restored; etcd is at stamp {etcd.stamp()}")
        return state

    def _exchange(self, state: tuple[Any, ...]) -> None:
        etcd = self._world.etcd
        self._world.kill(etcd.process, power=False)
        etcd.restore(state)
        etcd.process.start()

    async def _state(self, cluster: Cluster) -> metadata_pb2.State:
        return await self._director.persist(lambda: cluster.mds.metadata.GetState(metadata_pb2.Empty(), timeout=5))

    def _judge(self, lost: list[EtcdRecord], state: metadata_pb2.State, late: int) -> None:
        """Fail the run if the restore would reuse an ID, has lost data or has changed the volume `late`.

        `lost` holds the MDS records as they were just before the restore.
        """
        world = self._world
        now = [decode(key, value) for key, value in records(world.etcd.backup()).items()]
        counters = {each.name: each.reserved for each in now if isinstance(each, CounterRecord)}
        places = {(each.volume, each.index): each.first_chunk for each in now if isinstance(each, SegmentRecord)}
        entries = {each.id: each for each in now if isinstance(each, EntryRecord)}
        for each in lost:
            if (
                isinstance(each, CounterRecord)
                and each.name in ("entry", "segment")
                and counters[each.name] < each.reserved
            ):
                world.fail(f"after the restore ids of {each.name} would be given again")
            if isinstance(each, ChunkServerRecord) and counters["chunkserver"] <= each.id:
                world.fail(f"after the restore the id of chunkserver {each.id} would be given again")
            if (
                isinstance(each, SegmentRecord)
                and each.volume == late
                and places.get((late, each.index)) != each.first_chunk
            ):
                world.fail(f"segment {each.index} of a volume that the backup lacks was not found")
            if isinstance(each, EntryRecord) and each.id == late and not is_same_volume(each, entries.get(late)):
                world.fail(f"a volume that the backup lacks was {each}, and came back as {entries.get(late)}")
        if loud := [each.message for each in state.findings if "LACK" in each.message]:
            world.fail(f"the restore has lost data: {loud[0]}")

    async def _clear_up(self, cluster: Cluster, rng: random.Random) -> None:
        """Clean up as an administrator would: delete resurrected volumes, and replace fenced writers."""
        director = self._director
        namespace = cluster.mds.namespace
        every = pb.ListDirectoryRequest(path="/", recursive=True)
        for entry in (await director.persist(lambda: namespace.ListDirectory(every, timeout=5))).entries:
            if not entry.directory and entry.path not in {volume.path for volume in director.volumes}:
                await director.remove(cluster, entry.id)
        for volume in director.volumes:
            request = pb.GetVolumeRequest(volume=pb.VolumeRef(path=volume.path))
            found = await director.persist(lambda: namespace.GetVolume(request, timeout=5))  # noqa: B023
            if found.volume.size < (1 + volume.extended) * GiB:
                self._world.fail(f"the restore has undone an expansion of {volume.path}")
            if found.volume.epoch != volume.epoch:
                await director.attach(
                    cluster, volume, rng.choice([n for n in director.nodes if n is not volume.holder])
                )
        await director.persist(lambda: cluster.mds.metadata.Accept(metadata_pb2.AcceptRequest(), timeout=5))
