"""The machines of a simulated cluster, which run the real MDS, chunkserver and client code in one thread."""

import asyncio
import gc
import random
import sys
from collections import Counter
from collections.abc import Coroutine
from pathlib import Path
from typing import Any

from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.block.chunkserver.daemon import ChunkServer
from curve_storage.block.chunkserver.disk.chunk_file import FILE_SIZE
from curve_storage.client.cluster import Cluster
from curve_storage.client.config import ClientConfig
from curve_storage.consensus.host.raft_host import RaftHost
from curve_storage.crypto.keyring import Keyring
from curve_storage.errors import Corruption, CurveError, DiskFailed
from curve_storage.mds.daemon import MdsDaemon
from curve_storage.mds.health import CopysetCounts
from curve_storage.mds.leader_term import LeaderTerm
from curve_storage.replica_server.disk.errors import disk_failed
from curve_storage.units import CHUNKS_PER_SEGMENT, KiB, MiB
from tests.simulation.runtime.disk import MOUNTS, Directory, Disk, SimPath
from tests.simulation.runtime.etcd import ADDRESS as ETCD
from tests.simulation.runtime.etcd import Etcd
from tests.simulation.runtime.loop import Killed, Process, Scheduler
from tests.simulation.runtime.network import Network
from tests.simulation.runtime.rpc import Rpc
from tests.support.builds import build_module

MDS = ("mds1:6700", "mds2:6700")
KEYRING = Path("/keyring")
_MOMENT = 0.01
SEGMENT = 256 * KiB
SMALL_FILES = SEGMENT // 2
"""An amount of free space, in bytes, that is enough for checkpoints but not for another WAL segment."""
LOG_MARGIN = 4 * SEGMENT
"""The number of bytes by which the WAL may exceed its limit, so that uncommitted entries can be resolved."""


class Violation(AssertionError):
    """A failed check. `what` is the message, and `trace` lists the last events."""

    def __init__(self, what: str, trace: list[str] | None = None) -> None:
        self.what = what
        self.trace = trace or []
        super().__init__("\n".join([what, *self.trace]))


class World:
    """The simulated machines, their network and the trace of events."""

    def __init__(self, seed: int, scheduler: Scheduler | None = None) -> None:
        self.seed = seed
        self.rng = random.Random(seed)
        self.scheduler = scheduler or Scheduler()
        self.events = 0
        self.calm = False
        """Whether the faults have ended and the clients have been told to stop."""
        self.storm = True
        """Whether random faults are being injected."""
        self.bulk = 0.0
        """The share of client operations that are large writes."""
        self.min_external_bytes = 256 * KiB
        """The size from which writes to unwritten blocks bypass the WAL."""
        self.paces: tuple[float, ...] = (0.01, 0.05, 0.2)
        """The choices for a client's mean interval between operations, in seconds."""
        self.pool_files = 40
        """The number of chunk files in each disk's file pool."""
        self.spare_files: tuple[int, ...] = (1000,)
        """The choices for how many more chunk files fit on a disk."""
        self.log_segments: tuple[int, ...] = (6, 12)
        """The choices for the maximum number of WAL segments of a chunkserver."""
        self.mixed_builds = False
        """Whether machines may run the previous build."""
        self.pool_grows = False
        """Whether the pool has one copyset for each disk, instead of a fixed number."""
        self.nearest_reads = False
        """Whether each node of the random workload reads from the chunkserver that has the same number."""
        self.master_keys: Keyring | None = None
        """The contents of the keyring's file. If it is set before the start, the clients encrypt their volumes."""
        self.mds_settings: dict[str, Any] = {}
        """Further fields of the MDS's configuration."""
        self.counts: Counter[str] = Counter()
        self.trace: list[str] = []
        self.violation: Violation | None = None
        self.network = Network(self)
        self.rpc = Rpc(self)
        self.etcd = Etcd(self)
        self.mds = [MdsMachine(self, address) for address in MDS]
        self.chunkservers: list[StorageMachine] = []

    # --- the record --------------------------------------------------------------------------------------------------

    def note(self, who: str, what: str, level: str = "info") -> None:
        self.trace.append(f"{self.scheduler.time:9.4f} {who}: {what}")

    def fail(self, what: str, upto: int | None = None) -> None:
        """Record a violation whose trace ends at line `upto`. Only the first violation is kept."""
        if self.violation is None:
            end = len(self.trace) if upto is None else upto
            self.violation = Violation(what, self.trace[max(0, end - 100) : end])

    def unforeseen(self, process: Process, message: str, error: BaseException | None) -> None:
        """Fail the run for an unexpected exception in a callback or task of a running process."""
        if error is None or isinstance(error, (asyncio.CancelledError, CurveError)):
            return
        self.fail(f"{process.name}: {message}: {type(error).__name__}: {error}")

    def ended(self, process: Process, error: BaseException) -> None:
        """Restart a daemon that exited with an expected error. Any other exit fails the run."""
        self.note(process.name, f"ends: {type(error).__name__}: {error}")
        if isinstance(error, (DiskFailed, OSError)) and process.name in MOUNTS and MOUNTS[process.name].errors:
            next(each for each in self.chunkservers if each.process is process).report_disk_failure(error)
            self.ended_by_its_disk(process)
            return
        if (
            not isinstance(error, CurveError)
            or isinstance(error, (DiskFailed, Corruption))
            or process not in self.daemons()
        ):
            self.fail(f"{process.name} ends: {type(error).__name__}: {error}")
            return
        self.kill(process, power=False)
        self.scheduler.later(1.0, lambda: None if process.alive else process.start())

    def ended_by_its_disk(self, process: Process) -> None:
        """Restart a process after a disk error, as kubelet or systemd would: without repair, keeping the page cache."""
        self.counts["ended by disk errors"] += 1
        self.kill(process, power=False)
        self.scheduler.later(self.rng.uniform(0.1, 3.0), lambda: None if process.alive else process.start())

    def rotate_key(self) -> None:
        """Add a new active key to the keyring, which is created if there is none. The keys are k1, k2 and so on."""
        old = self.master_keys or Keyring("", {})
        name = f"k{max((int(each[1:]) for each in old.keys if each[1:].isdigit()), default=0) + 1}"
        self.master_keys = Keyring(name, old.keys | {name: self.rng.randbytes(32)}, old.lost)
        self.note("-", f"the active key is {self.master_keys.active}")

    def daemons(self) -> list[Process]:
        return [*(each.process for each in self.mds), *(each.process for each in self.chunkservers)]

    # --- time --------------------------------------------------------------------------------------------------------

    def step(self) -> None:
        """Advance virtual time by one short step, and raise the first recorded Violation."""
        self.scheduler.run(_MOMENT)
        if self.violation is not None:
            raise self.violation

    def kill(self, process: Process, *, power: bool, silent: float = 0.0) -> None:
        """Kill a process. With `power`, unsynced writes are lost. Peers notice after `silent` seconds."""
        if not process.alive:
            return
        process.kill()
        self.fell(process, power=power, silent=silent)

    def fell(self, process: Process, *, power: bool, silent: float = 0.0) -> None:
        """Apply the effects of a process's death to the network and, with `power`, to its disk."""
        process.told = process.lives
        self.network.process_died(process.name, silent=silent)
        if process is self.etcd.process:
            self.etcd.killed()
        disk = MOUNTS.get(process.name)
        if power and disk is not None:
            disk.lose_power(self.rng)

    def processes(self) -> list[Process]:
        return [self.etcd.process, *self.daemons()]

    def dispose(self, clients: list[Process]) -> None:
        """Free all processes, without letting the `finally` blocks of their coroutines have any effect."""
        hook = sys.unraisablehook
        sys.unraisablehook = lambda _: None
        try:
            for process in [*self.processes(), *clients]:
                process.dispose()
            MOUNTS.clear()
            self.mds.clear()
            self.chunkservers.clear()
            gc.collect()
        finally:
            sys.unraisablehook = hook

    def thin_chunks(self) -> set[tuple[int, int]]:
        """Return the (group, chunk) pairs that two or more running members have not stored for lack of space.

        Learners count, but former members do not, because the group does not rely on them. Chunks whose deletion has
        yet to be replayed after a restart do not count either.
        """
        replicas: dict[int, dict[int, Copyset]] = {}
        for machine in self.chunkservers:
            if machine.process.alive and machine.server is not None and hasattr(machine.server, "copysets"):
                for group, copyset in machine.server.copysets.by_group.items():
                    replicas.setdefault(group, {})[machine.host.member_id] = copyset
        found = set()
        for group, copysets in replicas.items():
            known = [copyset.membership for copyset in copysets.values()]
            present = max(known, key=lambda each: (each.epoch, bool(each.outgoing)))
            for members in ({*present.voters, *present.learners}, set(present.outgoing)):
                left: Counter[int] = Counter()
                for node in members & set(copysets):
                    chunks = copysets[node].chunks
                    left.update(chunk for chunk in chunks.missing_chunks if chunks.missing.recorded_index(chunk))
                found |= {(group, chunk) for chunk, count in left.items() if count > 1}
        return found

    def copysets(self) -> CopysetCounts | None:
        """Return the MDS leader's CopysetCounts, or None if there is no leader."""
        term = self.term()
        if term is None:
            return None
        return term.health.count_copysets()

    def term(self) -> LeaderTerm | None:
        """Return the MDS leader's term object, or None if there is no leader."""
        for machine in self.mds:
            daemon = machine.daemon
            leading = machine.process.alive and daemon is not None and daemon._term is not None
            if leading and daemon is not None and daemon._election.is_leader():
                return daemon._term
        return None


class MdsMachine:
    """The machine of one MDS."""

    def __init__(self, world: World, address: str) -> None:
        self.process = Process(world, address.partition(":")[0], self._boot)
        self.daemon: MdsDaemon | None = None
        """The MDS daemon, of whichever build is running."""
        self.previous_build = False
        """Whether to run the previous build from the next start."""
        self._address = address

    def _boot(self, process: Process) -> Coroutine[Any, Any, None]:
        model = build_module("mds.config", previous=self.previous_build)
        config = model.MdsConfig(
            name=process.name,
            listen=self._address,
            advertise=self._address,
            http=f"{process.name}:6701",
            etcd=build_module("startup.config", previous=self.previous_build).EtcdConfig(endpoints=[ETCD]),
            keyring=KEYRING,
            **({"encryption_keys": Path("/master-keys")} if process.world.master_keys else {}),
            heartbeat=model.HeartbeatConfig(unhealthy_after=2.5, offline_after=8.0, grace=3.0),
            session_ttl=6.0,
            trash_retention=5.0,
            over_provisioning=1000.0,
            fence_timeout=8.0,
            copysets_per_segment=CHUNKS_PER_SEGMENT,
            copysets_per_chunkserver=3,
            schedulers=model.SchedulersConfig(interval=1.0, transfer_timeout=5.0, change_timeout=40.0, cooling=2.0),
            **process.world.mds_settings,
        )
        self.daemon = build_module("mds.daemon", previous=self.previous_build).MdsDaemon(config, process)
        return self.daemon.run()  # type: ignore[no-any-return]


class StorageMachine:
    """A chunkserver and its disk."""

    def __init__(self, world: World, number: int, prefix: str = "cs", **settings: str) -> None:
        self.world = world
        self.process = process = Process(world, f"{prefix}{number}", self._boot)
        self.disk = Disk(process)
        self.server: ChunkServer | None = None
        """The ChunkServer, of whichever build is running."""
        self.previous_build = False
        """Whether to run the previous build from the next start."""
        self._more_files = 0
        name = process.name
        self._log_size = SEGMENT * world.rng.choice(world.log_segments)
        self.scrub_interval = world.rng.choice((4.0, 20.0))
        self._settings = {
            "name": name,
            "listen": f"{name}:8200",
            "advertise": f"{name}:8200",
            "http": f"{name}:8201",
            "mds": list(MDS),
            "server": name,
            "zone": f"zone{number}",
            "keyring": KEYRING,
            "heartbeat_interval": 0.5,
            "full_report_every": 5,
            "open_chunks": 16,
            "trash_retention": 3.0,
            **settings,
        }
        files = world.pool_files + 1 + random.Random(world.seed + number).choice(world.spare_files)
        self.disk.capacity = files * FILE_SIZE + self._log_size + 4 * MiB

    def _boot(self, process: Process) -> Coroutine[Any, Any, None]:
        model = build_module("block.chunkserver.config", previous=self.previous_build)
        files = self.world.pool_files + self._more_files
        config = model.ChunkServerConfig(
            data=Path("/unused"),
            chunk_files=model.ChunkFilesConfig(size=files * FILE_SIZE, first_batch=2, ready=4, reserve=2),
            scrub=model.ScrubConfig(interval=self.scrub_interval, bandwidth=1 << 30),
            **self._settings,
        )
        log = type(config.log).model_construct(segment_size=SEGMENT, max_size=self._log_size)
        config = config.model_copy(update={"data": SimPath(f"/{process.name}/data"), "log": log})
        server = self.server = build_module("block.chunkserver.daemon", previous=self.previous_build).ChunkServer(
            config, clock=process, on_failed=self._failed
        )

        async def run() -> None:
            await server.start()

        return run()

    def _failed(self, error: CurveError) -> None:
        """Exit the process immediately after a disk failure, as the real `main` does."""
        if "declared lost" in error.what:
            self.world.note(self.process.name, f"stops for good: {error}")
            self.world.kill(self.process, power=False)
            raise Killed
        if not self.disk.errors:
            self.world.fail(f"{self.process.name} gives up: {error}")
            return
        self.world.note(self.process.name, f"gives up: {error}")
        self.report_disk_failure(error)
        self.world.ended_by_its_disk(self.process)
        raise Killed

    def report_disk_failure(self, error: BaseException) -> None:
        if self.server is not None:
            failure = error if isinstance(error, CurveError) else disk_failed(error, Path("/data"))
            self.server.daemon.report_disk_failure(failure)

    @property
    def host(self) -> RaftHost:
        """The Raft host, or None if the process is not running."""
        if not self.process.alive or self.server is None:
            return None
        return self.server.daemon.host

    @property
    def serving(self) -> bool:
        return self.host is not None and not self.server.daemon.status

    @property
    def mark(self) -> int:
        """The newest metadata version that this disk has recorded."""
        return int(self.server.daemon.mark.stored.stamp)

    def _log_bytes(self) -> int:
        log = self.disk.find(SimPath(f"/{self.process.name}/data/log"))
        files = self.disk.files(log) if isinstance(log, Directory) else ()
        return sum(file.size for _, file in files)

    def log_excess(self) -> int:
        """Return the bytes by which the WAL exceeds its limit plus LOG_MARGIN."""
        return max(0, self._log_bytes() - self._log_size - LOG_MARGIN)

    def log_is_stuck(self) -> bool:
        """Return whether this chunkserver is serving but its WAL has stalled because it is full."""
        return self.serving and self.host.engine.log.stalled

    def enlarge(self, files: int) -> None:
        """Enlarge the disk and `chunk_files.size` by that many chunk files, and restart the chunkserver."""
        self.world.note("-", f"{self.process.name} gets room for {files} more chunks")
        self.disk.capacity += files * FILE_SIZE
        self._more_files += files
        self.world.kill(self.process, power=False)
        self.process.start()

    def format(self) -> None:
        """Replace the disk with an empty one."""
        self.disk.wipe()


class ClientMachine:
    """A process connected to the cluster, which runs `work` after each start."""

    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.process = Process(world, name, self._boot)

    def cluster(self, process: Process) -> Cluster:
        return Cluster(ClientConfig(mds=list(MDS)), clock=process, deadline=5.0)

    def _boot(self, process: Process) -> Coroutine[Any, Any, None]:
        async def run() -> None:
            await self.work(self.cluster(process))

        return run()

    async def work(self, cluster: Cluster) -> None:
        raise NotImplementedError
