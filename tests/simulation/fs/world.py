"""The machines of a shared file system: metaservers, and nodes with a kernel, a data process and programs."""

import asyncio
import itertools
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

from curve_storage.client.cluster import Cluster
from curve_storage.client.config import ClientConfig
from curve_storage.errors import CurveError
from curve_storage.fs.client.cache import retained
from curve_storage.fs.client.cache.cache_directory import CacheLimits
from curve_storage.fs.client.cipher import SLICE, FileCipher
from curve_storage.fs.client.read_cache.cache import ReadCache
from curve_storage.fs.metaserver.config import MetaServerConfig
from curve_storage.fs.metaserver.daemon import MetaServer
from curve_storage.fs.mount.mount import FilesystemMount
from curve_storage.fs.protocol.model import Slice
from curve_storage.fs.protocol.requests.codec import Command
from curve_storage.fuse.handshake import SessionParameters
from curve_storage.fuse.session import FuseSession
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.units import KiB, MiB
from tests.simulation.cluster.world import MDS, SEGMENT, StorageMachine, World
from tests.simulation.fs.history import NEVER, FileHistory, Silence
from tests.simulation.fs.kernel import Device, Kernel
from tests.simulation.fs.ledger import Ledger
from tests.simulation.fs.object_servers import ObjectServers
from tests.simulation.fs.store import Store
from tests.simulation.fs.workers import WorkerMachine
from tests.simulation.runtime.disk import FIRST_HANDLE, Disk, SimPath
from tests.simulation.runtime.loop import Process

FILESYSTEM = "shared"


class FilesWorld(World):
    """A simulated cluster with a file system. Metaservers are listed in `chunkservers`, as they are in the MDS."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.store = Store(self)
        self.open_store: Callable[[str], Store] = lambda _location: self.store
        self.object_servers: ObjectServers | None = None
        """The real object servers, if the run has any.

        They store the data, and `store` only records what they acknowledge.
        """
        self.history = FileHistory(self)
        self.ledger = Ledger(self, self.history)
        self.devices: dict[int, Device] = {}
        self.nodes: list[FileNode] = []
        self.workers: list[WorkerMachine] = []
        self.mounts = itertools.count(1)
        self.checkpoint_seconds = 60.0
        self.lease_settings: dict[str, float] = {}
        """Overrides for write-behind constants, by name, because a run is too short to reach the real limits."""
        self.read_lease_settings: dict[str, float] = {}
        """Overrides for the constants of read leases, by name, because a run has too few files to get one otherwise."""
        self.local_lock_settings: dict[str, float] = {}
        """Overrides for the constants of local locks, by name, because programs make few lock requests."""
        self.unasked_flushes = 0.0
        """The share of writes after which a database flushes spontaneously."""
        self.cipher: FileCipher | None = None
        """The data key of an encrypted file system, for the checks that look into the metadata and the store."""

    def content_of(self, ino: int, file_slice: Slice) -> bytes:
        """Return the plaintext of a slice, or nothing for a hole."""
        names = file_slice.objects.names(ino, file_slice.length) if file_slice.objects else ()
        data = file_slice.data or b"".join(self.store.objects[name] for name in names)
        if self.cipher is None or not data:
            return data
        plain = self.cipher.existing_message(file_slice.salt, SLICE).decrypt(data, 0, file_slice.length)
        assert plain is not None, f"a slice of inode {ino} fails authentication"
        return bytes(plain)

    def note(self, who: str, what: str, level: str = "info") -> None:
        super().note(who, what, level)
        # A worker survives unexpected exceptions and unreadable data, and only logs them.
        if level in ("error", "exception") and what.startswith("fs-worker:"):
            self.fail(f"{who} logs an error: {what}")

    @property
    def metaservers(self) -> list[MetaMachine]:
        return [each for each in self.chunkservers if isinstance(each, MetaMachine)]

    def transfer_leadership(self) -> None:
        """Make each leader among the metaservers hand over to another voter, which is faster than an election."""
        for machine in self.metaservers:
            for group in machine.host.engine.groups if machine.serving else ():
                status = machine.host.status(group)
                others = sorted(set(status.membership.voters) - {machine.host.member_id})
                if status.role.value == "leader" and others and machine.process.loop is not None:
                    self.note("fault", f"{machine.process.name} transfers its leadership")
                    machine.process.loop.call_soon(machine.host.transfer_leader, group, self.rng.choice(others))


class MetaMachine(StorageMachine):
    """A metaserver and its disk."""

    def __init__(self, world: World, number: int) -> None:
        super().__init__(world, number, "ms")
        del self._settings["open_chunks"]

    def _boot(self, process: Process) -> Coroutine[Any, Any, None]:
        config = MetaServerConfig(data=Path("/unused"), reserve=0, **self._settings)
        log = type(config.log).model_construct(segment_size=SEGMENT // 2, max_size=self._log_size // 2)
        config = config.model_copy(update={"data": SimPath(f"/{process.name}/data"), "log": log})
        self.server = MetaServer(config, clock=process, on_failed=self._failed)
        return self.server.start()


class FileNode:
    """A client node. It plays the volume host, while its data process does what `curve-fs` does.

    Attributes:
        process: The data process.
        programs: All other processes, which die only with the node. `work` runs there after each mount.
        unreleased: The lost mounts that the node has yet to release at the MDS.
    """

    def __init__(self, world: FilesWorld, name: str, work: Callable[[FileNode], Coroutine[Any, Any, None]]) -> None:
        self.world = world
        self.may_be_fenced = False
        self.process = Process(world, name, self._serve)
        self.programs = Process(world, f"{name}-programs", self._run)
        self.disk = Disk(self.process)
        self.mount = 0
        self.mounted = self.unmounted = False
        self.unreleased: list[int] = []
        self._work = work
        self._cache = CacheLimits(world.rng.choice((0, 300 * KiB, 256 * MiB)), 0.1)
        self.write_behind = world.rng.random() >= 0.1
        self.read_leases = True
        self.make_kernel: Callable[[Process], Kernel] = Kernel

    @property
    def read_cache(self) -> ReadCache:
        """The metadata cache of the current data process."""
        return self._served._metadata.read_cache

    def send(self, ino: int, command: Command) -> None:
        """Make the data process send a command, as for a request that fails before it has used the reply."""
        loop = self.process.loop
        assert loop is not None
        loop.call_soon(lambda: loop.create_task(self._served._metadata.execute(ino, command)))

    def boot(self) -> None:
        """Start the node with a new mount."""
        self.mount = next(self.world.mounts)
        self.kernel = self.make_kernel(self.process)
        self.mounted = False
        self._descriptor = FIRST_HANDLE - self.mount
        self._facts: SessionParameters | None = None
        self._session: FuseSession | None = None
        self._generation = 0
        self.world.devices[self._descriptor] = self.kernel.device
        self.world.note(self.process.name, f"has mount {self.mount}")
        self.process.start()
        self.programs.start()

    def lose(self) -> None:
        """Lose the mount, through power loss or the death of its keeper and data process."""
        world = self.world
        history = self.world.history
        history.lost[self.mount] = now = history.now()
        history.silences.append(Silence(self.mount, now, NEVER, NEVER))
        # Usually the lost mount is released later. Otherwise the run behaves as if its node had never returned.
        if world.rng.random() < 0.8:
            self.unreleased.append(self.mount)
        self.programs.kill()
        # The threads of the next mount get the same IDs.
        self.kernel.device.runnable.clear()
        self.process.kill()
        if world.rng.random() < 0.7:
            self.disk.age(world.rng)
        world.fell(self.process, power=world.rng.random() < 0.7, silent=3.0)

    async def _run(self, process: Process) -> None:
        await self.kernel.begin()
        self.mounted = True
        await self._work(self)

    def _folder(self, mount: int) -> SimPath:
        directory = SimPath(f"/{self.process.name}/mounts/{mount}")
        directory.mkdir(parents=True, exist_ok=True)
        return directory

    async def _open(self, cluster: Cluster, mount: int, generation: int, *, again: bool) -> FilesystemMount:
        wish = pb.Mount(id=mount, node=self.process.name, path="/mnt")
        while True:
            try:
                return await FilesystemMount.open(cluster, FILESYSTEM, wish, generation, again=again)
            except CurveError as error:
                if not error.retryable:
                    raise
            await asyncio.sleep(0.5)

    async def _release(self, cluster: Cluster, lost: int) -> None:
        while lost in self.unreleased:
            try:
                await cluster.mds.filesystems.ReleaseMount(pb.ReleaseRequest(mount_id=lost))
                self.unreleased.remove(lost)
            except CurveError:
                await asyncio.sleep(0.5)
        self.world.note(self.process.name, f"has released mount {lost}")
        self.world.counts["lost mounts released"] += 1

    async def _serve(self, process: Process) -> None:
        cluster = Cluster(ClientConfig(mds=list(MDS)), clock=process, deadline=5.0)
        caches = SimPath(f"/{process.name}/caches")
        for lost in self.unreleased:
            retained.retain(caches, self._folder(lost) / retained.CACHE_DIRECTORY, lost, process.wall())
        releases = [asyncio.create_task(self._release(cluster, lost)) for lost in self.unreleased]
        await asyncio.gather(self._serve_mount(process, cluster, caches), *releases)

    async def _serve_mount(self, process: Process, cluster: Cluster, caches: SimPath) -> None:
        self._generation += 1
        self._session = None
        self._served = mount = await self._open(cluster, self.mount, self._generation, again=self._facts is not None)
        directory = self._folder(self.mount)
        requests = await mount.take_over(
            directory, caches, self._cache,
            write_behind=self.write_behind, read_leases=self.read_leases,
        )  # fmt: skip
        ended = asyncio.Event()

        def negotiated(facts: SessionParameters) -> None:
            self._facts = facts
            requests.on_negotiated(facts.flags)

        self._session = session = FuseSession(
            self._descriptor,
            requests,
            clock=process,
            parameters=self._facts,
            on_negotiated=negotiated,
            on_end=ended.set,
            slabs=2,
        )
        session.start(takeover=self._generation > 1)
        if self._facts is not None:
            negotiated(self._facts)

        def fenced(error: CurveError) -> None:
            if not ended.is_set() and not self.may_be_fenced:
                self.world.fail(f"{process.name} is fenced by nobody: {error}")

        mount.attach_session(session, fenced)
        await ended.wait()
        await mount.finish()
        self.unmounted = True

    def hand_over(self, then: Callable[[], None]) -> None:
        """Stop the data process gracefully, as for an upgrade, and call `then` when it has exited."""
        loop = self.process.loop
        session = self._session
        if loop is None or session is None:
            return
        self._session = None

        async def stop() -> None:
            session.stop_reading()
            await session.drain(0.5)
            await self._served.release_leases()
            session.abandon()
            self._served.stop()
            await asyncio.sleep(0.05)
            self.world.scheduler.later(0.0, lambda: then() if loop.alive else None)

        loop.call_soon(lambda: loop.create_task(stop()))
