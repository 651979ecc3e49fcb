"""Run a shared file system from one seed: apply load and faults in two or three mounts, recover, then check.

Some runs use block volumes at the same time.
"""

import asyncio
import random
import zlib
from collections.abc import Awaitable, Callable
from typing import Any

from curve_storage.client.cluster import Cluster
from curve_storage.fs.admin import lifecycle
from curve_storage.fs.client.cipher import FileCipher
from curve_storage.fs.metadata import keys, sessions
from curve_storage.fs.protocol.model import ROOT_INO
from curve_storage.fs.protocol.requests.trash import SetTrashRetention
from curve_storage.fuse.abi import Opcode
from curve_storage.mds.state import key_records
from curve_storage.proto import filesystems_pb2
from curve_storage.proto import mds_pb2 as pb
from curve_storage.units import KiB, MiB
from tests.simulation.cluster import simulation
from tests.simulation.cluster.checker import History, LinearizabilityError
from tests.simulation.cluster.faults import Faults
from tests.simulation.cluster.parameters import FIXED_SEEDS
from tests.simulation.cluster.simulation import ClusterRun
from tests.simulation.cluster.workload import Director
from tests.simulation.cluster.world import StorageMachine
from tests.simulation.fs import store as files_store
from tests.simulation.fs.coherence import CoherenceWorkload, ContentWorkload
from tests.simulation.fs.coherence_races import CoherenceRaceWorkload
from tests.simulation.fs.content_races import ContentRaceWorkload
from tests.simulation.fs.databases import DatabaseWorkload
from tests.simulation.fs.delegation_races import DelegationRaceWorkload
from tests.simulation.fs.exclusive_access import ExclusiveAccessWorkload
from tests.simulation.fs.hostile import HostileClient
from tests.simulation.fs.kernel import Kernel
from tests.simulation.fs.ledger import everything, inconsistency
from tests.simulation.fs.lock_queues import LockQueueWorkload
from tests.simulation.fs.maintenance_races import MaintenanceRaceWorkload
from tests.simulation.fs.object_servers import SERVICE, ObjectServers
from tests.simulation.fs.patches import simulated_files
from tests.simulation.fs.quotas import QuotaWorkload
from tests.simulation.fs.recalled_lease import RecalledLeaseWorkload
from tests.simulation.fs.several_stores import SeveralStores
from tests.simulation.fs.snapshots import SnapshotWorkload
from tests.simulation.fs.space import orphaned_objects
from tests.simulation.fs.stale_lease import StaleLeaseWorkload
from tests.simulation.fs.stale_read_lease import StaleReadLeaseWorkload
from tests.simulation.fs.tree_walks import TreeWalkWorkload
from tests.simulation.fs.workers import WorkerMachine
from tests.simulation.fs.workload import KEEP, RereadingWorkload, Workload
from tests.simulation.fs.world import FILESYSTEM, FileNode, FilesWorld, MetaMachine
from tests.simulation.runtime.loop import Process

EVENTS = 300
"""The number of workload steps that the programs perform in a run."""
OBJECT_SERVERS = "object servers"
"""The focus in which real object servers store the data and are killed and paused."""
_WITHIN = 120.0
_READY_WITHIN = 300.0
"""The seconds for mounting and for a scripted scenario, in which several leases may have to expire."""
_LOAD_WITHIN = 90.0
_MAX_TOTAL = 12
"""The weight of the fault that a run focuses on."""
_OF_CLUSTERS = {
    "crash": 5, "crash in the middle": 6, "power": 1, "pause": 3, "partition": 3, "one-way": 3, "heal": 9, "reset": 4,
    "slow disk": 1, "wall clock": 1, "hang": 1, "lose a disk": 1,
}  # fmt: skip
"""The weights of the faults that are shared with the block storage simulation."""
_WORKLOADS = {
    "coherence": CoherenceWorkload,
    "coherence races": CoherenceRaceWorkload,
    "databases": DatabaseWorkload,
    "lock queues": LockQueueWorkload,
    "exclusive access": ExclusiveAccessWorkload,
    "contents": ContentWorkload,
    "content races": ContentRaceWorkload,
    "delegation races": DelegationRaceWorkload,
    "quotas": QuotaWorkload,
    "read leases": RereadingWorkload,
    "recalled lease": RecalledLeaseWorkload,
    "stale lease": StaleLeaseWorkload,
    "stale read lease": StaleReadLeaseWorkload,
    "maintenance races": MaintenanceRaceWorkload,
    "snapshots": SnapshotWorkload,
    "tree walks": TreeWalkWorkload,
}
_OF_NODES = ("takeover", "node lost", "node cut off")
_CHANGES = frozenset(
    {Opcode.CREATE, Opcode.MKDIR, Opcode.LINK, Opcode.UNLINK, Opcode.RMDIR, Opcode.RENAME, Opcode.RENAME2}
)
_OF_CONTENTS = frozenset({Opcode.WRITE, Opcode.FLUSH, Opcode.SETATTR, Opcode.FALLOCATE, Opcode.SETLK})
_SYNCS = frozenset({Opcode.FSYNC, Opcode.FSYNCDIR})


class Administrator(Director):
    """Creates the file system, then manages the block volumes if the run has any."""

    def __init__(self, world: FilesWorld, history: History, volumes: bool) -> None:
        super().__init__(world, history, floods=0.0)
        self.made = False
        self.trash_seconds = 0
        self._object_servers = world.object_servers
        self.also: Callable[[Cluster], Awaitable[None]] | None = None
        """An additional task that the administrator performs in a run without block volumes."""
        if not volumes:
            self.nodes.clear()

    async def work(self, cluster: Cluster) -> None:
        pool = pb.CreatePoolRequest(name="fs_meta", replicas=3, copysets=1, zones=3, kind=pb.POOL_KIND_META)
        await asyncio.sleep(1.0)
        await self.persist(lambda: cluster.mds.topology.CreatePool(pool, timeout=10))
        store = "/store"
        if self._object_servers is not None:
            await self._object_servers.create(cluster)
            store = f"curve://{SERVICE}"
        encrypted = self.world.master_keys is not None
        await self.persist(
            lambda: lifecycle.create(cluster, FILESYSTEM, store=store, options={}, retention=KEEP, encrypted=encrypted)
        )
        if encrypted:
            request = filesystems_pb2.NameRequest(name=FILESYSTEM, with_key=True)
            access = await self.persist(lambda: cluster.mds.filesystems.Administer(request))
            self.world.cipher = FileCipher(access.data_key)
        if self.trash_seconds:
            await self.persist(lambda: self._enable_trash(cluster))
        self.made = True
        if self.nodes:
            await super().work(cluster)
        else:
            self.ready = self.idle = self.verified = True
            if self.also is not None:
                await self.also(cluster)

    async def _enable_trash(self, cluster: Cluster) -> None:
        async with lifecycle.admin_access(cluster, FILESYSTEM) as (_, metadata):
            await metadata.execute(ROOT_INO, SetTrashRetention(self.trash_seconds))


class FileFaults(Faults):
    """Injects the cluster's faults, and also faults of mounts, client nodes, workers and the object store."""

    world: FilesWorld

    def __init__(self, world: FilesWorld, director: Director, focus: str, busy: bool) -> None:
        super().__init__(world, director, focus)
        self.interval = self.rng.choice((0.3, 0.8, 2.0))
        self.actions |= {
            "takeover": self.takeover, "hand-over": self.hand_over, "node lost": self.lose_node,
            "node cut off": self.cut_off, "store away": self.store_away, "MDS away": self.mds_away,
            OBJECT_SERVERS: self.fail_object_server, "worker": self.fail_worker, "store full": self.fill_store,
            "new leader": world.transfer_leadership,
        }  # fmt: skip
        weights: dict[str, float] = {**_OF_CLUSTERS, "takeover": 8, "hand-over": 2, "store away": 2, "MDS away": 1}
        weights |= {"node lost": self.rng.choice((0, 1)), "node cut off": self.rng.choice((0, 1))}
        weights |= {"worker": 2, "store full": 2 if world.store.headroom else 0}
        if busy:
            weights = {name: weight / 6 if name in _OF_CLUSTERS else weight for name, weight in weights.items()}
            weights |= {"heal": 3, "store away": 0.3, "MDS away": 0.2}
        if any(node.make_kernel is not Kernel for node in world.nodes):
            # These faults take effect before a kernel's cache has timed out.
            weights |= {"new leader": 4, "pause": 4, "reset": 3, "wall clock": 1, "hang": 1, "one-way": 1}
        if focus:
            weights[focus] = 4 if focus == OBJECT_SERVERS else _MAX_TOTAL
        self.names = list(weights)
        self.weights = list(weights.values())
        self._cut_off: set[tuple[str, str]] = set()
        self._flaky = self.rng.choice((0.0, 0.0, 0.2))
        self._chosen_victim: Process | None = None
        self._store_was_full = False

    def start(self) -> None:
        self.world.store.flaky = self._flaky if self.world.storm else 0.0
        self.world.store.on_upload = self._interrupt_compaction
        super().start()

    def processes(self) -> list[Process]:
        return [*super().processes(), *(each.process for each in (*self.world.nodes, *self.world.workers))]

    def _names(self) -> list[str]:
        return [*super()._names(), files_store.NAME]

    def _node(self, process: Process) -> FileNode | None:
        return next((node for node in self.world.nodes if node.process is process), None)

    def _victim(self) -> Process:
        """Choose a process other than a client node, whose power loss is a separate fault."""
        if self._chosen_victim is not None:
            return self._chosen_victim
        if self.rng.random() < 0.7:
            return self.rng.choice(self.world.metaservers).process
        return self.rng.choice(super().processes())

    def restart(self, process: Process) -> None:
        node = self._node(process)
        if node is None:
            super().restart(process)
        elif not node.programs.alive:
            node.boot()
        elif not process.alive:
            self.world.fell(process, power=False)
            self.world.note("fault", f"{process.name} has a new data process")
            process.start()

    def heal(self) -> None:
        if self.network.cut - self._cut_off:
            self.world.note("fault", "the network is whole" + " but for a node" * bool(self._cut_off))
            self.network.set_cut(self.network.cut & self._cut_off)

    def pause(self) -> None:
        if self.rng.random() < 0.6:
            super().pause()
            return
        process = self.rng.choice(self.world.nodes).process
        seconds = self.rng.choice((1.0, 4.0, 15.0)) * self.rng.random()
        self.world.note("fault", f"{process.name} stands still for {seconds:.2f} s")
        process.paused_until = max(process.paused_until, self.world.scheduler.time + seconds)

    def _at_an_answer(self, among: frozenset[int], fault: Callable[[FileNode], None]) -> None:
        """Inject the fault just before a random node next replies to one of these opcodes."""
        node = self.rng.choice(self.world.nodes)
        if len(node.kernel.device.traps) < 2:
            node.kernel.device.traps.append((among, lambda: fault(node) if self.world.storm else None))

    def _after_an_answer(self, among: frozenset[int], fault: Callable[[FileNode], None]) -> None:
        delay = self.rng.choice((0.001, 0.03, 0.3)) * self.rng.random()
        world = self.world
        self._at_an_answer(among, lambda node: world.scheduler.later(delay, lambda: world.storm and fault(node)))

    def takeover(self) -> None:
        """Kill a data process, either between executing a request and replying, or after a random number of steps."""
        if self.rng.random() < 0.5:
            self._at_an_answer(self.rng.choice((_CHANGES, _OF_CONTENTS, _SYNCS)), lambda node: self._kill(node, 1))
        else:
            self._kill(self.rng.choice(self.world.nodes), self.rng.randint(1, self.rng.choice((10, 100, 300))))

    def _kill(self, node: FileNode, steps: int) -> None:
        process = node.process
        if not process.alive or process.crash_after:
            return
        process.crash_after, life = steps, process.lives

        def look() -> None:
            if process.lives == life and process.told != life:
                if not process.alive:
                    self._replace(process)
                elif process.crash_after:
                    self.world.scheduler.later(0.01, look)

        look()

    def _replace(self, process: Process) -> None:
        process.kill()
        self.world.fell(process, power=False)
        self.world.scheduler.later(self.rng.choice((0.01, 0.3, 2.0)) * self.rng.random(), lambda: self.restart(process))

    def hand_over(self) -> None:
        node = self.rng.choice(self.world.nodes)
        self.world.note("fault", f"the data process of {node.process.name} is upgraded")
        node.hand_over(lambda: self._replace(node.process))

    def lose_node(self) -> None:
        self._after_an_answer(self.rng.choice((_CHANGES, _OF_CONTENTS, _SYNCS)), self._lose)

    def _lose(self, node: FileNode) -> None:
        if node.programs.alive:
            self.world.note("fault", f"loss of power of {node.process.name}")
            node.lose()
            self._restart_later(node.process)

    def cut_off(self) -> None:
        self._after_an_answer(self.rng.choice((_CHANGES, _CHANGES, _OF_CONTENTS)), self._cut)

    def _cut(self, node: FileNode) -> None:
        """Partition a node from the cluster, usually for long enough that its leases or locks expire."""
        if self._cut_off:
            return
        name = node.process.name
        seconds = self.rng.choice((7.0, 22.0, 22.0, 40.0))
        self.world.note("fault", f"{name} is cut off for {seconds:g} s")
        self._cut_off = {link for other in self._names() for link in ((name, other), (other, name))}
        self.network.set_cut(self.network.cut | self._cut_off)

        def back() -> None:
            links = self._cut_off
            self._cut_off = set()
            self.world.note("fault", f"{name} is back")
            self.network.set_cut(self.network.cut - links)

        self.world.scheduler.later(seconds, back)

    def store_away(self) -> None:
        store = self.world.store
        seconds = self.rng.choice((0.5, 3.0, 15.0)) * self.rng.random()
        self.world.note("fault", f"the store is away for {seconds:.2f} s")
        store.away = True
        self.world.scheduler.later(seconds, lambda: setattr(store, "away", False))

    def fill_store(self) -> None:
        """Make the store refuse objects until it has grown.

        Uploads must wait for that. They do so only if a worker has reported that the store can grow, and only for a
        limited time, so this happens once in a run.
        """
        store = self.world.store
        if self.world.counts["store reports"] and not self._store_was_full:
            self.world.note("fault", "the store is full")
            store.full = self._store_was_full = True
            self.world.scheduler.later(3.0, lambda: setattr(store, "full", False))

    def fail_worker(self, process: Process | None = None) -> None:
        """Crash or pause a worker, break some of its links or change its clock."""
        self._chosen_victim = process or self.rng.choice(self.world.workers).process
        self.rng.choice((self.crash, self.crash_in_the_middle, super().pause, self.one_way, self.wall_clock))()
        self._chosen_victim = None

    def _interrupt_compaction(self, uploader: Process) -> None:
        """Sometimes inject a fault between a worker's upload and the reply to its commit, which is a short time."""
        world = self.world
        if any(uploader is each.process for each in world.workers) and self.rng.random() < 0.2:
            world.scheduler.later(0.005 * self.rng.random(), lambda: world.storm and self.fail_worker(uploader))

    def fail_object_server(self) -> None:
        assert self.world.object_servers is not None
        process = self.world.object_servers.holder()
        seconds = self.rng.choice((0.5, 3.0, 16.0))
        if self.rng.random() < 0.3:
            self.world.note("fault", f"{process.name} is paused for {seconds} s")
            process.paused_until = max(process.paused_until, self.world.scheduler.time + seconds)
        elif process.alive:
            self.world.note("fault", f"{process.name} is killed")
            self.world.kill(process, power=True)
            self.world.scheduler.later(min(seconds, 3.0), process.start)

    def mds_away(self) -> None:
        self.world.note("fault", "all MDS end")
        for machine in self.world.mds:
            self.world.kill(machine.process, power=False)
            self.world.scheduler.later(self.rng.uniform(1.0, 10.0), lambda each=machine.process: self.restart(each))


class FilesLife(ClusterRun):
    """One simulation run of a shared file system."""

    world: FilesWorld

    def __init__(self, seed: int, events: int, focus: str = "") -> None:
        self.seed = seed
        self.events = events
        self.world = world = FilesWorld(seed)
        rng = random.Random(f"files {seed}")
        if seed > FIXED_SEEDS and seed % 4 == 0:
            world.rotate_key()
        patient = focus == "open files" or (seed % 3 == 2 and not focus)
        quotas = focus == "quotas"
        several_stores = focus == "stores"
        workload = _WORKLOADS.get(focus, Workload)
        scarce = focus == "scarce space" or (seed % 7 in (3, 6) and focus not in (OBJECT_SERVERS, "stores"))
        focus = "node cut off" if several_stores and seed % 2 else "takeover" if several_stores else focus
        focus = "" if patient or focus == "scarce space" or workload is not Workload else focus
        # In a busy run the mounts hold leases, which requires a cluster that works most of the time.
        busy = rng.random() < 0.5 or workload is not Workload or focus in _OF_NODES
        volumes = rng.random() < 0.3 and not busy
        nodes = rng.choice((2, 3))
        world.lease_settings = {
            "MIN_CHANGES_PER_SECOND": rng.choice((1, 1, 3)),
            "INITIAL_BACKOFF": rng.choice((0.1, 0.1, 10.0)),
            "_MAX_BACKOFF": rng.choice((0.5, 320.0)),
            "IDLE_TIMEOUT": rng.choice((2.0, 10.0)),
            "SEND_INTERVAL": rng.choice((0.05, 0.5)),
            "MAX_UNSENT_ENTRIES": rng.choice((4, 512)),
            "MAX_LEASE_MEMORY": rng.choice((20_000, 1 << 20, 1 << 20)),
            "_MAX_UNSENT_BYTES": 30_000,
        }
        if busy:
            world.lease_settings |= {
                "MIN_CHANGES_PER_SECOND": 1,
                "INITIAL_BACKOFF": 0.1,
                "_MAX_BACKOFF": 0.2,
                "IDLE_TIMEOUT": 10.0,
            }
        if workload is MaintenanceRaceWorkload:
            # The script needs leases that outlast a write, and one of its blocks exceeds the lower limit.
            world.lease_settings["MAX_LEASE_MEMORY"] = 1 << 20
        world.unasked_flushes = rng.choice((0.0, 0.01))
        world.paces = (0.3, 1.0)
        world.log_segments = rng.choice(((4,), (4,), (12,)))
        world.checkpoint_seconds = rng.choice((60.0, 3.0))
        world.chunkservers += [MetaMachine(world, number) for number in range(1, rng.choice((4, 4, 5)))]
        world.chunkservers += [StorageMachine(world, number) for number in range(1, 4) if volumes]
        if focus == OBJECT_SERVERS:
            world.chunkservers += [StorageMachine(world, number) for number in range(1, 4) if not volumes]
            world.object_servers = ObjectServers(world)
            volumes = False
        nodes = 3 if issubclass(workload, (CoherenceRaceWorkload, LockQueueWorkload)) else nodes
        self.load = workload(world, nodes, patient=patient, busy=busy)
        world.nodes += [FileNode(world, f"host{number}", self.load.work) for number in range(nodes)]
        # The scripted scenarios need a mount that takes leases.
        world.nodes[0].write_behind |= workload in (StaleLeaseWorkload, MaintenanceRaceWorkload, SnapshotWorkload)
        self._configure_read_leases(random.Random(f"read leases {seed}"))
        world.nodes[0].read_leases |= workload in (StaleReadLeaseWorkload, RereadingWorkload)
        if workload is RereadingWorkload:
            world.read_lease_settings |= {"RETRY_SECONDS": 0.1, "CONTENDED_MS": 300}
        self._configure_local_locks(random.Random(f"delegations {seed}"))
        self.load.configure()
        world.workers += [WorkerMachine(world, f"worker{number}") for number in range(2)]
        if scarce:
            world.store.headroom = 400 * KiB
            world.store.foreign_bytes = rng.choice((0, 100 * MiB))
        self.history = History(world)
        self.director = Administrator(world, self.history, volumes)
        self.director.trash_seconds = rng.choice((3, 10)) if seed % 11 in (4, 7, 9) else 0
        if quotas:
            self.director.also = HostileClient(world, self.director.persist).run
        self.stores = SeveralStores(world, self.director.persist) if several_stores else None
        if self.stores is not None:
            self.director.also = self.stores.run
        if focus == "locks":
            self.load.crowd_locks()
        self.faults = FileFaults(world, self.director, "" if focus == "locks" else focus, busy)

    def _configure_read_leases(self, rng: random.Random) -> None:
        """Let most mounts acquire read leases, after few reads and on small ranges of inode numbers."""
        self.world.read_lease_settings = {
            "MIN_INODES": rng.choice((1, 1, 2)),
            "READ_RANGE_BITS": rng.choice((1, 3, 10)),
            "RETRY_SECONDS": rng.choice((0.1, 1.0)),
            "CONTENDED_MS": rng.choice((300, 2000, 20_000)),
            "MAX_MEMORY": rng.choice((10_000, MiB, MiB)),
        }
        for node in self.world.nodes:
            node.read_leases = rng.random() < 0.8
        self.world.read_lease_settings["MISSES_BEFORE_LISTING"] = rng.choice((1, 3))

    def _configure_local_locks(self, rng: random.Random) -> None:
        """Let a mount take over a file's locks after its first request in most runs."""
        self.world.local_lock_settings = {
            "MIN_REQUESTS": rng.choice((1, 1, 1, 16)),
            "LOCAL_SECONDS": rng.choice((0.1, 1.0, 5.0)),
            "CONTENDED_SECONDS": rng.choice((0.1, 30.0)),
        }

    def clients(self) -> list[Process]:
        servers = self.world.object_servers.machines.values() if self.world.object_servers else ()
        nodes = (each for node in self.world.nodes for each in (node.process, node.programs))
        return [*super().clients(), *nodes, *servers, *(each.process for each in self.world.workers)]

    def live(self) -> None:
        world = self.world
        director = self.director
        for process in (*world.processes(), *super().clients()):
            process.start()
        self._until(lambda: director.made, _WITHIN, "the file system is not made")
        for node in world.nodes:
            node.boot()
        self._until(lambda: director.ready and self.load.ready, _READY_WITHIN, "the file system is not mounted")
        for worker in world.workers:
            worker.process.start()
        self.faults.start()
        self._watch_logs()
        self._watch_replicas()
        if world.master_keys is not None:
            self._rotate_keys()
        deadline = world.scheduler.time + _LOAD_WITHIN
        while world.scheduler.time < deadline and world.counts["pieces of work"] < self.events:
            world.step()
        self._settle()
        try:
            self.history.check()
            self.load.check()
        except LinearizabilityError as broken:
            world.fail(str(broken), broken.upto)
            world.step()

    def _watch_replicas(self) -> None:
        """Fail on any corrupt replica.

        No corruption is injected here, and a rebuild would hide data lost in a crash.
        """
        for machine in self.world.metaservers:
            if machine.serving and machine.server.copysets.damaged:
                self.world.fail(f"a replica of {machine.process.name} is damaged: {machine.server.copysets.damaged}")
        self.world.scheduler.later(0.2, self._watch_replicas)

    def _settle(self) -> None:
        world = self.world
        director = self.director
        load = self.load
        world.store.flaky = 0.0
        self._end_faults()
        world.calm = True
        self._until(lambda: director.idle and self._all_mounts(load.idle), _WITHIN, "calls do not end")
        self._until(lambda: not any(node.unreleased for node in world.nodes), _WITHIN, "a lost mount stays")
        if self.stores is not None:
            self._until(lambda: self.stores.finished, _WITHIN, "a drain does not finish")
        world.counts["verify"] = 1
        self._until(lambda: director.verified and self._all_mounts(load.verified), _WITHIN, "not all can be looked at")
        if load.patient:
            # A complete compaction may need more room than the store has offered so far.
            world.store.headroom = world.store.headroom and 4 * MiB
            self._until(self._swept, _WITHIN, "maintenance does not finish")
        for node in world.nodes:
            node.kernel.device.end()
        self._until(lambda: all(node.unmounted for node in world.nodes), _WITHIN, "a mount does not end")
        self._until(self._has_no_orphans, _WITHIN, "orphaned objects stay")
        self._until(self._is_rotation_complete, _WITHIN, "a key rotation does not finish")
        for worker in world.workers:
            world.kill(worker.process, power=False)
        self._until(self._healthy, _WITHIN, "the copysets do not become healthy")
        self._until(self._equal, _WITHIN, "the replicas do not become equal")
        if wrong := inconsistency(self._partition()):
            world.fail(f"the metadata do not agree: {wrong}")
            world.step()

    def _all_mounts(self, among: set[int]) -> Any:
        waiting = {node.mount: node.kernel.device.waiting() for node in self.world.nodes if node.mount not in among}
        return f"by mount, {waiting}" if waiting else True

    def _partition(self) -> Any:
        """Return the partition of the most up-to-date replica, or None if no replica is available."""
        serving = [each.server.copysets for each in self.world.metaservers if each.serving]
        replicas = [replica for each in serving for replica in each.by_group.values() if not replica.busy.locked()]
        return self.world.ledger.partition(max(replicas, key=lambda each: each.applied)) if replicas else None

    def _swept(self) -> Any:
        if (partition := self._partition()) is None:
            return "no replica serves"
        queues = {"unlinked files": keys.UNLINKED, "removed slices": keys.GARBAGE, "changed chunks": keys.CHANGED_CHUNK}
        if left := [name for name, kind in queues.items() if partition.scan_prefix(kind, 1)]:
            return f"there are {' and '.join(left)}"
        if entries := partition.space().trash_entries:
            return f"{entries} entries are in the trash"
        if inline := partition.space().inline:
            return f"{inline} bytes are still inline"
        count = sum(sessions.load(partition, each).is_maintenance for each in sessions.list_open(partition))
        return count == len(self.world.workers) or f"{count} maintenance sessions are open"

    def _is_rotation_complete(self) -> Any:
        """Check that neither the MDS nor the metaservers need any master key but the active one."""
        if (keyring := self.world.master_keys) is None:
            return True
        if (term := self.world.term()) is None or (partition := self._partition()) is None:
            return "the MDS or the metaservers do not serve"
        key = term.filesystems.find(FILESYSTEM).data_key
        if (key.master, key.previous) != (keyring.active, ""):
            return f"the MDS has {key.master}, and {key.previous or 'no key'} before it"
        stored = key_records.decode(partition.get(keys.KEY_RECORD)).master
        self.world.counts["rotated file systems"] = int(stored != "k1")
        return stored == keyring.active or f"the metaservers have {stored}"

    def _has_no_orphans(self) -> Any:
        if (partition := self._partition()) is None:
            return "no replica serves"
        return ", ".join(orphaned_objects(partition, self.world.store.objects)) or True

    def _replica(self, machine: StorageMachine, group: int) -> tuple[Any, ...] | str:
        if not isinstance(machine, MetaMachine):
            return super()._replica(machine, group)
        replica = machine.server.copysets.by_group.get(group)
        if replica is None or replica.busy.locked():
            return "there is none, or it is busy"
        return replica.applied, zlib.crc32(repr(everything(replica)).encode())


def run(seed: int, events: int = EVENTS, focus: str = "") -> FilesLife:
    """Run the file system simulation for one seed.

    `focus` is the kind of fault to inject most often, or one of these workloads:

    - "coherence": the kernels cache names and attributes, and every change must be seen everywhere at once.
    - "databases": the mounts alternately open a database that only one of them may have open.
    - "lock queues": a script checks the order of lock waiters, and then most lock requests are blocking.
    - "contents": the same for the contents of files that writers and readers keep open.
    - "locks": the mounts compete for locks on a few files.
    - "open files": some unlinked files are held open for a long time.
    - "quotas": a quota directory is kept full while a hostile client attacks.
    - "read leases": the mounts keep reading the same directories, and change them less often.
    - "scarce space": the store has so little free space that garbage is collected early and writes have to wait.
    - "snapshots": snapshots are taken, restored and deleted while the mounts write.
    - "stores": stores are added and drained, and unchanged files move to a cold store.
    - "tree walks": the mounts also change and remove whole trees, and so lease inodes in advance.
    - "recalled lease", "stale lease", "stale read lease", "maintenance races", "coherence races", "exclusive access":
      the scenario in the module of that name runs first. So do those of "content races" and
      "delegation races".

    With every fourth seed above FIXED_SEEDS, the file system is encrypted and its master key is rotated.

    Raises:
        Violation: A check failed. The error includes the seed and the last 100 events.
    """
    return simulation.execute_run(lambda: FilesLife(seed, events, focus), simulated_files)
