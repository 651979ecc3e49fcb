"""Run a file system with several metadata partitions from one seed.

1. Two mounts write while the cluster grows from three metaservers and one partition to six of each.
2. One partition loses its majority for longer than a session lasts, and a data process is replaced meanwhile. The
   partitions that keep their majority must go on serving, keep their locks and have their garbage collected.
3. Under random faults, two administrators create and delete the same quota directories and are killed in the middle.

No synced file may be lost, and after every command each quota directory must be reachable from the root.
"""

import asyncio
import fcntl
import itertools
import os
from collections import Counter
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any

from curve_storage.client.cluster import Cluster
from curve_storage.errors import CurveError
from curve_storage.fs.admin import lifecycle, partitions, quotas
from curve_storage.fs.metadata import consistency, keys
from curve_storage.fs.metaserver.inventory import iter_partitions
from curve_storage.fs.protocol.model import INO_BITS, ROOT_INO
from curve_storage.fs.protocol.requests.sessions import SESSION_TTL
from curve_storage.fuse.abi import Opcode
from curve_storage.proto import mds_pb2 as pb
from curve_storage.units import MiB
from tests.simulation.cluster import simulation
from tests.simulation.cluster.checker import History
from tests.simulation.cluster.world import ClientMachine
from tests.simulation.fs.kernel import Handle, Kernel
from tests.simulation.fs.ledger import Ledger
from tests.simulation.fs.patches import simulated_files
from tests.simulation.fs.simulation import Administrator, FileFaults, FilesLife
from tests.simulation.fs.workers import WorkerMachine
from tests.simulation.fs.workload import KEEP
from tests.simulation.fs.world import FILESYSTEM, FileNode, FilesWorld, MetaMachine
from tests.simulation.runtime.loop import Process

COUNT = 6
_WITHIN = 180.0
_PAUSE = 2.0
"""Seconds between two files of one program."""
_FAULTS = ("crash", "crash in the middle", "partition", "heal", "heal", "reset", "takeover", "MDS away", "worker")


class _NameLedger(Ledger):
    """Checks after each command that the root refers to every quota directory in another partition."""

    def __init__(self, world: FilesWorld) -> None:
        super().__init__(world, world.history)
        self.referred: set[tuple[int, bytes]] = set()
        self.existing: set[tuple[int, bytes]] = set()
        self.deleted_objects: Counter[int] = Counter()
        self.used_bytes: dict[int, int] = {}
        """The usage of the whole file system, as each partition sees it."""
        self._newest: Counter[str] = Counter()

    def applied(self, machine: Any, index: int, header: bytes, payload: memoryview, result: Any) -> None:
        if index <= self._newest[machine.path.name]:
            return
        self._newest[machine.path.name] = index
        for partition in iter_partitions(machine.kv_store):
            self.used_bytes[partition.number] = partition.state.usage.bytes
            entries = partition.scan_prefix(keys.key(keys.POSITION, ROOT_INO))
            names = {(int.from_bytes(value[:8]) >> INO_BITS, value[8:]) for _, value in entries}
            self.existing = {each for each in self.existing if each[0] != partition.number}
            self.existing |= {each for each in names if each[0] == partition.number}
            if not partition.number:
                self.referred = names
        if lost := self.existing - self.referred:
            self.world.fail(f"the root does not lead to these (partition, name): {lost}")

    def _deleted(self, name: str) -> None:
        self.deleted_objects[int(name.rpartition("/")[2].partition("_")[0]) >> INO_BITS] += 1


class _Owner(Administrator):
    """Creates the file system with one partition, and keeps its connection for the later steps."""

    async def work(self, cluster: Cluster) -> None:
        self.connection = cluster
        pool = pb.CreatePoolRequest(name="fs_meta", replicas=3, zones=3, kind=pb.POOL_KIND_META)
        await self.persist(lambda: cluster.mds.topology.CreatePool(pool, timeout=10))
        await self.persist(lambda: lifecycle.create(cluster, FILESYSTEM, store="/store", options={}, retention=KEEP))
        await self.create("claim0")
        self.made = True

    async def create(self, name: str) -> None:
        await self.persist(lambda: quotas.create(self.connection, FILESYSTEM, name, max_bytes=100 * MiB))


class _Provisioner(ClientMachine):
    """Creates and deletes quota directories, and dies at random steps."""

    async def work(self, cluster: Cluster) -> None:
        world = self.world
        rng = self.world.rng
        while world.storm:
            name = rng.choice("xy")
            if rng.random() < 0.4:
                self.process.crash_after = rng.randint(1, 30)
            with suppress(CurveError):
                await quotas.create(cluster, FILESYSTEM, name, max_bytes=0, partition=rng.randrange(3))
                await quotas.delete(cluster, FILESYSTEM, rng.choice("xy"), to_trash=False)
                world.counts["directories provisioned"] += 1
            await asyncio.sleep(0.2)


class PartitionsLife(FilesLife):
    """One run. Even seeds take the majority from partition 0, and odd seeds from partition 1."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.world = world = FilesWorld(seed)
        world.ledger = self._ledger = _NameLedger(world)
        world.lease_settings = {"MIN_CHANGES_PER_SECOND": 1, "SEND_INTERVAL": 0.5}
        world.log_segments = (12,)
        world.chunkservers += [MetaMachine(world, number) for number in range(1, COUNT + 1)]
        world.nodes += [FileNode(world, f"host{number}", lambda _: asyncio.sleep(0)) for number in range(2)]
        world.nodes[0].write_behind = True
        world.workers.append(WorkerMachine(world, "worker"))
        self.director = self._owner = _Owner(world, History(world), False)
        self.faults = FileFaults(world, self.director, "", False)
        self.faults.names = list(_FAULTS)
        self.faults.weights = [1.0] * len(_FAULTS)
        self.faults.interval = 2.0
        world.network.jitter = 0.0  # Slow links would count as delays in step 2.
        self._provisioners = [_Provisioner(world, f"provisioner{number}").process for number in range(2)]
        self._claims: dict[int, int] = {}
        """The inode number of the quota directory in which the programs work, by partition."""
        self._writers: list[asyncio.Task[Any]] = []
        self._synced: dict[int, bytes] = {}
        self._progress: dict[tuple[int, int], float] = {}
        """The time at which a program last finished a file, by partition and mount."""

    def clients(self) -> list[Process]:
        return [*super().clients(), *self._provisioners]

    def live(self) -> None:
        self._scale_out()
        self._lose_majority(self.seed % 2)
        self._provision_under_faults()
        self._verify()

    # ---- Steps

    def _scale_out(self) -> None:
        world = self.world
        owner = self._owner
        added = [each.process for each in world.metaservers[3:]]
        for process in (*world.processes(), owner.process, world.workers[0].process):
            if process not in added:
                process.start()
        self._until(lambda: owner.made, _WITHIN, "the file system is not made")
        for node in world.nodes:
            node.boot()
        self._until(lambda: all(node.mounted for node in world.nodes), _WITHIN, "the file system is not mounted")
        self._start_writers(b"claim0")
        for process in added:
            process.start()
        self._call(owner.process, owner.persist(lambda: partitions.grow(owner.connection, FILESYSTEM, COUNT)))
        for number in range(1, COUNT):
            self._call(owner.process, owner.create(f"claim{number}"))
            self._start_writers(b"claim%d" % number)
        assert len(self._claims) == COUNT, "some partitions have no claim"
        self._until(self._is_balanced, _WITHIN, "the metaservers do not lead one partition each")

    def _is_balanced(self) -> Any:
        context = self.world.term().context
        now = context.clock.monotonic()
        leaders = [context.monitor.leader(key, now) for key in self._copysets()]
        return (len(set(leaders) - {0}) == COUNT and not context.operations.steps()) or f"the leaders are {leaders}"

    def _copysets(self) -> tuple[tuple[int, int], ...]:
        (record,) = self.world.term().context.tables.filesystems.values()
        return record.partitions

    def _lose_majority(self, lost: int) -> None:
        world, (holder, rival) = self.world, self.world.nodes
        members = [set(world.term().context.tables.copysets[key].members) for key in self._copysets()]
        victims = set(sorted(members[lost])[:2])
        healthy = [number for number in range(COUNT) if not victims <= members[number]]
        self._call(holder.programs, self._lock(holder.kernel, healthy[0]))
        large = [self._call(rival.programs, self._open(rival.kernel, lost, b"large%d" % each)) for each in range(4)]
        stopped = [each.process for each in world.metaservers if each.host.member_id in victims]
        for process in stopped:
            world.kill(process, power=False)
        # These writes occupy all request buffers of the mount.
        for handle in large:
            work = rival.kernel.write_through(handle._replace(flags=os.O_RDWR | os.O_DSYNC), 0, bytes(MiB))
            self._writers.append(self._spawn(rival.programs, work))
        self._wait(8.0)  # The other copysets may need elections.
        self._require_progress(healthy, 6.0)
        world.kill(holder.process, power=False)
        holder.process.start()
        self._wait(3.0)
        deleted = self._ledger.deleted_objects.copy()
        self._require_progress(healthy, SESSION_TTL + 5)
        assert world.scheduler.time - self._progress[lost, rival.mount] > SESSION_TTL, "the partition was available"
        assert (self._ledger.deleted_objects - deleted).keys() >= set(healthy), "garbage was not collected"
        with suppress(BlockingIOError):
            self._call(rival.programs, self._lock(rival.kernel, healthy[0]))
            world.fail("a lock in an available partition has expired")
        if 0 in healthy:
            self._call(self._owner.process, self._owner.create("during the outage"), 5.0)
        for process in stopped:
            process.start()

    def _require_progress(self, healthy: list[int], seconds: float) -> None:
        for _ in range(int(seconds)):
            self._wait(1.0)
            for (number, mount), time in self._progress.items():
                if number in healthy and self.world.scheduler.time - time > 2 * _PAUSE:
                    self.world.fail(f"mount {mount} is delayed in partition {number}, which has a majority")

    def _provision_under_faults(self) -> None:
        self._until(self._healthy, _WITHIN, "the copysets do not become healthy")
        self.world.network.jitter = 0.02
        self.faults.start()
        for _ in range(60):
            for process in self._provisioners:
                if not process.alive:
                    self.world.counts["provisioners started"] += 1
                    self.world.fell(process, power=False)
                    process.start()
            self._wait(0.25)
        self._end_faults()

    def _verify(self) -> None:
        world = self.world
        ledger = self._ledger
        reader = self.world.nodes[1]
        world.store.flaky = 0.0
        world.calm = True
        self._until(lambda: all(each.done() for each in self._writers), _WITHIN, "calls do not end")
        for each in self._writers:
            each.result()
        self._call(reader.programs, self._read_synced(reader.kernel))
        self._until(lambda: ledger.referred == ledger.existing, _WITHIN, "unused referrals stay")
        used = 4 * MiB + sum(map(len, self._synced.values()))
        self._until(lambda: set(ledger.used_bytes.values()) == {used}, _WITHIN, "the partitions disagree on the usage")
        for node in world.nodes:
            node.kernel.device.end()
        self._until(lambda: all(node.unmounted for node in world.nodes), _WITHIN, "a mount does not end")
        world.kill(world.workers[0].process, power=False)
        self._until(self._equal, _WITHIN, "the replicas do not become equal")
        for machine in world.metaservers:
            for replica in machine.server.copysets.by_group.values() if machine.serving else ():
                for partition in iter_partitions(replica.kv_store):
                    assert not list(consistency.find_problems(partition))

    # ---- Programs

    def _start_writers(self, name: bytes) -> None:
        for node in self.world.nodes:
            claim = self._call(node.programs, node.kernel.lookup(ROOT_INO, name)).node
            self._claims[claim >> INO_BITS] = claim
            self._writers.append(self._spawn(node.programs, self._write_files(node, claim)))

    async def _write_files(self, node: FileNode, claim: int) -> None:
        kernel = node.kernel
        previous = 0
        home = (await kernel.mkdir(claim, b"home%d" % node.mount, 0)).node
        for number in itertools.takewhile(lambda _: not self.world.calm, itertools.count()):
            data = self.world.rng.randbytes(20_000)
            _, handle = await kernel.create(home, b"%d" % number, 0, os.O_RDWR)
            await kernel.write_through(handle, 0, data)
            await kernel.sync(handle)
            self._synced[handle.node] = data
            await kernel.release(handle)
            await kernel.device.request(Opcode.STATFS, home, b"")
            if number % 4:
                del self._synced[previous]
                await kernel.remove(home, b"%d" % (number - 1), False)
            previous = handle.node
            self._progress[claim >> INO_BITS, node.mount] = self.world.scheduler.time
            await asyncio.sleep(_PAUSE)

    async def _open(self, kernel: Kernel, partition: int, name: bytes) -> Handle:
        return (await kernel.create(self._claims[partition], name, 0, os.O_RDWR))[1]

    async def _lock(self, kernel: Kernel, partition: int) -> None:
        await kernel.lock(await self._open(kernel, partition, b"lock"), fcntl.F_WRLCK, None)

    async def _read_synced(self, kernel: Kernel) -> None:
        for ino, data in self._synced.items():
            handle = await kernel.open(ino, os.O_RDONLY)
            assert await kernel.read_through(handle, 0, len(data)) == data, f"inode {ino} has lost its data"
            await kernel.release(handle)

    # ---- Running coroutines in simulated processes

    def _spawn(self, process: Process, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        assert process.loop is not None
        return process.loop.create_task(work)

    def _call(self, process: Process, work: Coroutine[Any, Any, Any], seconds: float = _WITHIN) -> Any:
        task = self._spawn(process, work)
        self._until(task.done, seconds, f"{work.__qualname__} does not return")
        return task.result()

    def _wait(self, seconds: float) -> None:
        end = self.world.scheduler.time + seconds
        while self.world.scheduler.time < end:
            self.world.step()


def run(seed: int) -> PartitionsLife:
    """Run the scenario for one seed. Raises Violation if a check fails."""
    return simulation.execute_run(lambda: PartitionsLife(seed), simulated_files)
