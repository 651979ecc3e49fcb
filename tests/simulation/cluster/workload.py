"""Simulated clients that read, write and discard while volumes are reattached, expanded and deleted."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from typing import Any

from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.cluster import Cluster
from curve_storage.client.config import ClientConfig
from curve_storage.errors import (
    CurveError,
    FailedPrecondition,
    Fenced,
    NotFound,
    OutOfRange,
    ResourceExhausted,
)
from curve_storage.proto import mds_pb2 as pb
from curve_storage.rpc import holder_messages
from curve_storage.units import CHUNK_SIZE, SEGMENT_SIZE, GiB
from tests.simulation.cluster.checker import BLOCK, SECTOR, History, Operation, Unit, Writer, pattern
from tests.simulation.cluster.world import MDS, ClientMachine, World
from tests.simulation.runtime.loop import RUNNING, Process

PER_CHUNK = CHUNK_SIZE // BLOCK
BULK = 64
HOT = (0, 1, 2, 3, BULK)
"""The blocks of each chunk that are used, in addition to the last block of the preceding chunk.

Block 3 is written in sectors, and large writes start at BULK.
"""
_MAX_BACKGROUND_OPERATIONS = 30
_RECOVERY_INTERVAL = 0.2
"""The minimum mean interval between operations, in seconds, when no random faults are being injected."""


class Volume:
    """A volume of the workload: the chunks that writers may use, and the node that it is attached to."""

    def __init__(self, path: str, chunks: tuple[int, ...]) -> None:
        self.path = path
        self.name = path
        self.chunks = chunks
        self.extended = False
        self.epoch = 0
        self.holder: Node | None = None
        self.writers = 0

    def blocks(self) -> list[int]:
        chunks = [*self.chunks, GiB // CHUNK_SIZE] if self.extended else list(self.chunks)
        found = {chunk * PER_CHUNK + block for chunk in chunks for block in HOT}
        return sorted(found | {chunk * PER_CHUNK - 1 for chunk in self.chunks if chunk})


def sectored(block: int) -> bool:
    return block % PER_CHUNK == 3


def units_of(name: str, block: int) -> list[Unit]:
    return [(name, block, sector) for sector in range(8)] if sectored(block) else [(name, block, -1)]


class WriterSession:
    """An open volume that issues concurrent operations until it is fenced or the load ends."""

    def __init__(self, world: World, history: History, process: Process, volume: Volume, handle: BlockVolume) -> None:
        volume.writers += 1
        self.world = world
        self.history = history
        self.name = process.name
        self.volume = volume
        self.handle = handle
        self.writer: Writer = (handle.epoch, volume.writers)
        self.rng = random.Random(world.rng.getrandbits(64))
        self.pace = self.rng.choice(world.paces)
        self._late: set[asyncio.Task[None]] = set()

    async def run(self) -> None:
        await asyncio.gather(*(self._worker() for _ in range(self.rng.choice((1, 3, 5)))))

    async def _worker(self) -> None:
        rng = self.rng
        while not self.world.calm and not self.handle.fenced:
            try:
                await (self.once() if self.world.storm else self._one_of_many())
            except Fenced:
                self.history.refused(self.writer, self.volume.name)
                return
            except OutOfRange:
                await self.handle.refresh()
            pace = self.pace if self.world.storm else max(self.pace, _RECOVERY_INTERVAL)
            await asyncio.sleep(rng.expovariate(1 / pace))

    async def _one_of_many(self) -> None:
        """Run one operation, leaving it in the background if it is slow, like a program with a deep I/O queue."""
        task = asyncio.get_running_loop().create_task(self.once())
        done, _ = await asyncio.wait({task}, timeout=1.0)
        if done:
            task.result()
            return
        self._late.add(task)
        task.add_done_callback(self._late_done)
        if len(self._late) >= _MAX_BACKGROUND_OPERATIONS:
            await asyncio.wait(self._late, return_when=asyncio.FIRST_COMPLETED)

    def _late_done(self, task: asyncio.Task[None]) -> None:
        self._late.discard(task)
        if not task.cancelled() and isinstance(task.exception(), Fenced):
            self.history.refused(self.writer, self.volume.name)

    async def once(self) -> None:
        rng = self.rng
        blocks = self.volume.blocks()
        first = rng.choice(blocks)
        count = 1
        while count < 4 and first + count in blocks and rng.random() < 0.4:
            count += 1
        action = rng.random()
        if self.world.bulk and rng.random() < self.world.bulk:
            await self.write_bulk(first // PER_CHUNK * PER_CHUNK + BULK)
        elif action < 0.45:
            await self.read(first, count)
        elif action < 0.85:
            if sectored(first) and rng.random() < 0.7:
                await self.write_sectors(first)
            else:
                await self.write(first, count)
        elif action < 0.98:
            await self.discard(first, count)
        else:
            await self.discard_chunk(first // PER_CHUNK)

    async def read(self, first: int, count: int) -> Operation:
        units = [unit for block in range(first, first + count) for unit in units_of(self.volume.name, block)]
        what = f"read {self.volume.name}[{first}+{count}]"
        operation = self.history.begin(self.name, what, self.writer, units, reading=True)
        data = await self._small(first * BLOCK, count * BLOCK, None)
        if data is None:
            data = await self.handle.read(first * BLOCK, count * BLOCK)
        if self._answered_unasked(operation, first):
            return operation
        self.history.decode(operation, bytes(data), first)
        self.history.end(self.name, operation)
        return operation

    def _answered_unasked(self, operation: Operation, block: int) -> bool:
        """Return whether a fenced client completed the operation locally, so that it must not be checked.

        Reads and discards of an unallocated segment reach no chunkserver, so nothing can reject a stale writer.
        """
        absent = self.handle._segments.is_known_unallocated(block * BLOCK // SEGMENT_SIZE)
        if not absent or self.history.fences.get(self.volume.name, 0) <= self.handle.epoch:
            return False
        self.world.note(self.name, f"#{operation.number} is not judged")
        return True

    async def write(self, first: int, count: int) -> None:
        units = [unit for block in range(first, first + count) for unit in units_of(self.volume.name, block)]
        operation = self.history.begin(self.name, f"write {self.volume.name}[{first}+{count}]", self.writer, units)
        data = b"".join(pattern(operation.number, unit) for unit in units)
        if await self._small(first * BLOCK, len(data), data) is None:
            await self.handle.write(first * BLOCK, data)
        self.history.end(self.name, operation)

    async def write_bulk(self, first: int) -> None:
        """Issue a large write to fill the WAL. Only its first block is read back."""
        unit = (self.volume.name, first, -1)
        operation = self.history.begin(self.name, f"write {self.volume.name}[{first}+…]", self.writer, [unit])
        await self.handle.write(first * BLOCK, pattern(operation.number, unit) * self.rng.choice((8, 24)))
        self.history.end(self.name, operation)

    async def _small(self, offset: int, length: int, data: bytes | None) -> Any:
        """Send half of the requests through the fast path that block devices use. Return None if it was not used."""
        if self.rng.random() < 0.5:
            return None
        future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()

        def done(found: Any, error: BaseException | None) -> None:
            # The future is already done if the writer's process has exited.
            if not future.done():
                future.set_exception(error) if error is not None else future.set_result(found)

        begun = (
            self.handle.start_read(offset, length, done)
            if data is None
            else self.handle.start_write(offset, data, done)
        )
        if not begun:
            return None
        # Batch this request with others started in the same iteration of the event loop.
        asyncio.get_running_loop().call_soon(self.handle.submit)
        return await future

    async def write_sectors(self, block: int) -> None:
        first = self.rng.randrange(8)
        count = self.rng.randint(1, 8 - first)
        units = [(self.volume.name, block, sector) for sector in range(first, first + count)]
        what = f"write {self.volume.name}[{block}:{first}+{count} sectors]"
        operation = self.history.begin(self.name, what, self.writer, units)
        data = b"".join(pattern(operation.number, unit) for unit in units)
        await self.handle.write(block * BLOCK + first * SECTOR, data)
        self.history.end(self.name, operation)

    async def discard(self, first: int, count: int) -> None:
        units = [unit for block in range(first, first + count) for unit in units_of(self.volume.name, block)]
        what = f"discard {self.volume.name}[{first}+{count}]"
        operation = self.history.begin(self.name, what, self.writer, units, zeros=True)
        await self.handle.discard(first * BLOCK, count * BLOCK)
        if not self._answered_unasked(operation, first):
            self.history.end(self.name, operation)

    async def discard_chunk(self, chunk: int) -> None:
        blocks = [block for block in self.volume.blocks() if block // PER_CHUNK == chunk]
        units = [unit for block in blocks for unit in units_of(self.volume.name, block)]
        what = f"discard {self.volume.name} chunk {chunk}"
        operation = self.history.begin(self.name, what, self.writer, units, zeros=True)
        await self.handle.discard(chunk * CHUNK_SIZE, CHUNK_SIZE)
        if not self._answered_unasked(operation, chunk * PER_CHUNK):
            self.history.end(self.name, operation)


class Node(ClientMachine):
    """A client machine that opens the volumes attached to it, and reopens them after each crash."""

    def __init__(self, world: World, name: str, history: History, volumes: list[Volume]) -> None:
        super().__init__(world, name)
        self.history = history
        self.volumes = volumes
        self._news = asyncio.Event()

    def cluster(self, process: Process) -> Cluster:
        node = process.name.replace("node", "cs") if self.world.nearest_reads else ""
        return Cluster(ClientConfig(mds=list(MDS)), clock=process, deadline=5.0, host=node, node=node)

    def tell(self) -> None:
        """Notify the node that another volume was attached to it."""
        if self.process.loop is not None:
            self.process.loop.later(self.world.rng.uniform(0.0, 0.05), self._news.set)

    async def work(self, cluster: Cluster) -> None:
        begun: set[tuple[str, int]] = set()
        tasks = set()
        self._news = news = asyncio.Event()
        while True:
            news.clear()
            for volume in self.volumes:
                key = volume.path, volume.epoch
                if volume.holder is self and key not in begun:
                    begun.add(key)
                    task = asyncio.get_running_loop().create_task(self._hold(cluster, volume, volume.epoch))
                    tasks.add(task)
                    task.add_done_callback(tasks.discard)
            await news.wait()

    async def _hold(self, cluster: Cluster, volume: Volume, epoch: int) -> None:
        process = RUNNING.process
        assert process is not None
        try:
            handle = await BlockVolume.open(cluster, path=volume.path, epoch=epoch, timeout=None)
        except Fenced:
            return
        await WriterSession(self.world, self.history, process, volume, handle).run()


class Director(ClientMachine):
    """The administrator, which creates the pool and manages volumes. Its requests can fail, but it never crashes.

    `floods` is the share of its actions that create a volume which writes to more chunks than the file pools hold.
    """

    def __init__(self, world: World, history: History, floods: float) -> None:
        super().__init__(world, "director")
        self.history = history
        self.volumes = [Volume("/a", (0, 1, 2)), Volume("/b", (0, 5))]
        self.nodes = [Node(world, f"node{number}", history, self.volumes) for number in (1, 2, 3)]
        self.ready = False
        self.attaching: float | None = None
        """The start time of the attachment in progress, if any."""
        self.longest_attachment = 0.0
        """The duration of the slowest attachment, in seconds."""
        self.mending = False
        """Whether the faults have ended and the cluster is recovering."""
        self.wanted: Callable[[Cluster, random.Random], Awaitable[None]] | None = None
        """The next action to run, set by a fault that needs an administrator."""
        self.restoring = False
        self.idle = False
        self.verified = False
        self._serial = 0
        self._floods = floods

    async def persist[T](self, call: Callable[[], Awaitable[T]]) -> T:
        """Retry a call until it no longer fails with a transient error."""
        said = ""
        while True:
            try:
                return await call()
            except CurveError as error:
                early = isinstance(error, FailedPrecondition) and not self.ready
                if not (error.retryable or early or isinstance(error, ResourceExhausted)):
                    raise
                if str(error) != said:
                    said = str(error)
                    self.world.note("director", f"waits: {said}")
            await asyncio.sleep(0.2)

    async def work(self, cluster: Cluster) -> None:
        mds = cluster.mds
        rng = random.Random(self.world.rng.getrandbits(64))
        pool = pb.CreatePoolRequest(name="default", replicas=3, copysets=0 if self.world.pool_grows else 3, zones=3)
        await asyncio.sleep(1.0)
        await self.persist(lambda: mds.topology.CreatePool(pool, timeout=10))
        for volume in self.volumes:
            await self.persist(
                lambda path=volume.path: mds.namespace.CreateVolume(  # type: ignore[misc]
                    pb.CreateVolumeRequest(path=path, size=GiB, encrypted=bool(self.world.master_keys)), timeout=5
                )
            )
            await self.attach(cluster, volume, rng.choice(self.nodes))
        self.ready = True
        self.world.note("director", "the cluster is ready")
        asyncio.get_running_loop().create_task(self._administer(cluster))
        while not self.world.calm:
            await asyncio.sleep(rng.expovariate(1 / 2.5))
            if not self.world.calm:
                self.world.events += 1
                await self._change(cluster, rng)
        await self._activate_disks(cluster)
        self.idle = True
        while not self.world.counts["verify"]:
            await asyncio.sleep(0.1)
        await self._verify(cluster)

    async def _change(self, cluster: Cluster, rng: random.Random) -> None:
        if self.wanted is not None:
            await self.wanted(cluster, rng)
            self.wanted = None
            return
        # Flood only while faults are injected, because the rebuilds that follow need the space.
        if self._floods and self.world.storm and rng.random() < self._floods:
            await self._flood(cluster, rng)
            return
        if self.world.counts["ended by disk errors"] and rng.random() < 0.2:
            await self._activate_disks(cluster)
            return
        volume = rng.choice(self.volumes)
        action = rng.random()
        if action < 0.4:
            await self.attach(cluster, volume, rng.choice([node for node in self.nodes if node is not volume.holder]))
        elif action < 0.6 and self.world.storm:
            request = pb.ExtendVolumeRequest(volume=pb.VolumeRef(path=volume.path), size=2 * GiB)
            await self.persist(lambda: cluster.mds.namespace.ExtendVolume(request, timeout=5))
            volume.extended = True
            self.world.counts["extended"] += 1
        elif action < 0.7:
            self.world.counts["rapid"] += 1
            await self.persist(lambda: cluster.mds.schedule.RapidLeader(pb.RapidLeaderRequest(), timeout=5))
        else:
            await self._short_lived(cluster, rng)

    async def _administer(self, cluster: Cluster) -> None:
        """Reactivate disks in the background, because the current action may be waiting for one of them."""
        while True:
            await asyncio.sleep(10.0)
            if self.mending and self.world.counts["ended by disk errors"]:
                await self._activate_disks(cluster)

    async def _activate_disks(self, cluster: Cluster) -> None:
        """Reactivate the disks that were drained automatically after repeated failures."""
        topology = cluster.mds.topology
        request = pb.ListChunkServersRequest()
        found = await self.persist(lambda: topology.ListChunkServers(request, timeout=5))
        for server in found.chunkservers:
            if server.admin == pb.ADMIN_STATE_PENDING:
                state = pb.SetChunkServerStateRequest(chunkserver_id=server.id, admin=pb.ADMIN_STATE_READWRITE)
                await self.persist(lambda state=state: topology.SetChunkServerState(state, timeout=5))  # type: ignore[misc]
                self.world.counts["disks activated"] += 1

    async def attach(self, cluster: Cluster, volume: Volume, node: Node) -> None:
        request = pb.AttachVolumeRequest(
            volume=pb.VolumeRef(path=volume.path), holder=holder_messages.for_node(node.process.name), force=True
        )
        self.world.note("director", f"attaches {volume.path} to {node.process.name}")
        unaware = self.world.storm and self.world.rng.random() < 0.6
        if volume.holder is not None and not self.world.calm and unaware:
            self._keep_unaware(volume.holder)
        self.attaching = self.world.scheduler.time
        reply = await self.persist(lambda: cluster.mds.namespace.AttachVolume(request, timeout=10))
        self.longest_attachment = max(self.longest_attachment, self.world.scheduler.time - self.attaching)
        self.attaching = None
        if reply.epoch < volume.epoch:
            self.world.fail(f"{volume.path} was at epoch {volume.epoch}, is attached at {reply.epoch}")
        self.world.counts["attached"] += 1
        self.history.fence(volume.name, reply.epoch)
        volume.epoch = reply.epoch
        volume.holder = node
        node.tell()

    def _keep_unaware(self, node: Node) -> None:
        """Cut the old writer off from the MDS for a while, so that it keeps writing and must be fenced."""
        network = self.world.network
        name = node.process.name
        links = {link for mds in self.world.mds for link in ((name, mds.process.name), (mds.process.name, name))}
        self.world.note("fault", f"{name} and the MDSs do not hear each other")
        network.set_cut(network.cut | links)
        self.world.scheduler.later(6.0, lambda: network.set_cut(network.cut - links))

    async def _short_lived(self, cluster: Cluster, rng: random.Random) -> None:
        """Create a volume, check that it is empty, write to it and delete it permanently."""
        self._serial += 1
        volume = Volume("/short", (0, 1))
        volume.name = f"/short.{self._serial}"
        identity, session = await self.make(cluster, volume)
        blocks = volume.blocks()
        await session.read(blocks[0], 3)
        for _ in range(rng.randint(1, 6)):
            await session.write(rng.choice(blocks), 1)
        for block in blocks:
            await session.read(block, 1)
        await session.handle.close()
        await self.remove(cluster, identity)

    async def _flood(self, cluster: Cluster, rng: random.Random) -> None:
        """Write to more chunks concurrently than the file pools hold, then delete the volume.

        Acknowledged writes must be readable. The others wait, and other volumes resume after the deletion.
        """
        self._serial += 1
        volume = Volume("/flood", tuple(range(GiB // CHUNK_SIZE)))
        volume.name = f"/flood.{self._serial}"
        identity, session = await self.make(cluster, volume)
        events = self.world.events
        loop = asyncio.get_running_loop()
        writes = {loop.create_task(session.write(chunk * PER_CHUNK, 1)): chunk for chunk in volume.chunks}
        done, waiting = await asyncio.wait(writes, timeout=rng.choice((1.0, 4.0)))
        for task in sorted(done, key=lambda task: writes[task]):
            task.result()
            await session.read(writes[task] * PER_CHUNK, 1)
        if thin := self.world.thin_chunks():
            self.world.fail(f"one lost disk may lose what was acknowledged: {sorted(thin)[:3]}")
        for task in waiting:
            task.cancel()
        self.world.events = events + 1
        self.world.counts["floods"] += 1
        self.world.counts["writes without space"] += len(waiting)
        await session.handle.close()
        await self.remove(cluster, identity)

    async def make(self, cluster: Cluster, volume: Volume, size: int = GiB) -> tuple[int, WriterSession]:
        create = pb.CreateVolumeRequest(path=volume.path, size=size, encrypted=bool(self.world.master_keys))
        made = await self.persist(lambda: cluster.mds.namespace.CreateVolume(create, timeout=5))
        handle = await BlockVolume.open(cluster, volume_id=made.volume.id, timeout=None)
        assert RUNNING.process is not None
        return made.volume.id, WriterSession(self.world, self.history, RUNNING.process, volume, handle)

    async def remove(self, cluster: Cluster, identity: int, keep_snapshots: bool = False) -> None:
        delete = pb.DeleteVolumeRequest(volume=pb.VolumeRef(id=identity), force=True, keep_snapshots=keep_snapshots)

        async def remove() -> None:
            try:
                await cluster.mds.namespace.DeleteVolume(delete, timeout=5)
            except NotFound:
                # An earlier attempt has already deleted the volume.
                pass

        while True:
            try:
                await self.persist(remove)
                break
            # The writer's session has not expired yet.
            except FailedPrecondition:
                await asyncio.sleep(0.5)
        self.world.counts["deleted"] += 1

    async def _verify(self, cluster: Cluster) -> None:
        """Attach each volume to a new writer and read every used block once more."""
        for volume in self.volumes:
            request = pb.AttachVolumeRequest(
                volume=pb.VolumeRef(path=volume.path), holder=holder_messages.for_node("director"), force=True
            )
            reply: Any = await self.persist(
                lambda request=request: cluster.mds.namespace.AttachVolume(request, timeout=10)
            )  # type: ignore[misc]
            self.history.fence(volume.name, reply.epoch)
            handle = await BlockVolume.open(cluster, path=volume.path, epoch=reply.epoch, timeout=None)
            assert RUNNING.process is not None
            session = WriterSession(self.world, self.history, RUNNING.process, volume, handle)
            for block in volume.blocks():
                await session.read(block, 1)
            await handle.close()
        self.verified = True
