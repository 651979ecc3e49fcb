"""1 PiB in 5,000 attached volumes: cold start, everyday calls, takeover, backup and restore.

etcd (one member), three MDS instances and the `curve` command are real processes with their default settings. The
metadata is generated, and this process simulates the chunkservers and the writers. The writers run the real client's
session code, and share ten connections.
"""

import argparse
import asyncio
import multiprocessing
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from itertools import islice
from pathlib import Path

import aiohttp
import yaml

from bench.harness.output import subset_of
from bench.scale.generated_cluster import FIRST_VOLUME, GeneratedCluster, SimulatedChunkserver, SimulatedWriter
from bench.scale.report import Report
from curve_storage.aio.tasks import TaskSet
from curve_storage.coordination.election import read_candidates
from curve_storage.coordination.etcd import EtcdClient
from curve_storage.errors import CurveError, NotFound
from curve_storage.mds.daemon import ELECTION_KEY
from curve_storage.mds.state.records import encode
from curve_storage.mds.state.store import MAX_CHANGES
from curve_storage.playground.layout import find_etcd
from curve_storage.playground.processes import MARK
from curve_storage.proto import mds_pb2 as pb
from curve_storage.proto import snapshots_pb2
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.startup.config import EtcdConfig
from curve_storage.system.collector_pauses import limit_pauses
from curve_storage.telemetry import logs
from curve_storage.units import GiB, MiB, TiB
from curve_storage.wire.token import Keyring
from testkit.playground import proc_stats
from testkit.playground.cluster import mark_of, progress, workspace

STEPS = ("calls", "takeover", "restore", "volume")
NAMES = ("mds1", "mds2", "mds3")
_CONNECTIONS = 10
_PATIENCE_SECONDS = 1800.0
_LOST_LEASE = ("the lease could not be renewed in time", "the lease has expired")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--tib", type=int, default=1024, help="allocated data")
    parser.add_argument("--volumes", type=int, default=5000)
    parser.add_argument("--sessions", type=int, default=5000, help="how many of the volumes are attached")
    parser.add_argument("--steps", type=subset_of(STEPS), default=STEPS, help=f"after the start: {','.join(STEPS)}")
    parser.add_argument("--directory", type=Path, help="where etcd's data and the backup are stored")


def free_address() -> str:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{probe.getsockname()[1]}"


def _peak_kib(pid: int) -> int:
    """Return the most memory that a process has had resident, or 0 if it has ended."""
    with suppress(OSError):
        if found := re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text()):
            return int(found[1])
    return 0


async def until(what: str, holds: Callable[[], Awaitable[object]], interval: float = 0.2) -> None:
    """Wait until `holds` returns a true value without an error."""
    deadline = time.monotonic() + _PATIENCE_SECONDS
    while time.monotonic() < deadline:
        with suppress(CurveError, aiohttp.ClientError, TimeoutError):
            if await holds():
                return
        await asyncio.sleep(interval)
    raise SystemExit(f"bench: gave up waiting until {what}")


async def _serves(mds: MdsClient) -> bool:
    return bool(await mds.namespace.GetVolume(pb.GetVolumeRequest(volume=pb.VolumeRef(id=FIRST_VOLUME))))


def _time_takeover(etcd: EtcdConfig, addresses: list[str], leader_pid: int) -> float:
    """Kill the leader, and return the seconds from the end of its lease until another MDS answers a client."""

    async def measure() -> float:
        client = EtcdClient(etcd, deadline=60, attempt=30)
        mds = MdsClient(addresses, deadline=120)
        former = (await read_candidates(client, ELECTION_KEY))[0]

        async def has_lease_ended() -> bool:
            return former not in await read_candidates(client, ELECTION_KEY)

        await until("the leader serves", partial(_serves, mds))
        os.kill(leader_pid, signal.SIGKILL)
        await until("the lease has ended", has_lease_ended, 0.02)
        ended = time.monotonic()
        await until("a standby serves", partial(_serves, mds), 0.02)
        seconds = time.monotonic() - ended
        await asyncio.gather(client.close(), mds.close())
        return seconds

    return asyncio.run(measure())


class Daemons:
    """etcd and the MDS instances, with their files in one directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.addresses = {name: free_address() for name in ("etcd", *NAMES)}
        self.http = {name: free_address() for name in NAMES}
        self.etcd = EtcdConfig(endpoints=[self.addresses["etcd"]])
        self.keyring = Keyring.generate()
        self.keyring.save(directory / "keyring.json")
        (directory / "client.yaml").write_text(yaml.safe_dump({"mds": [self.addresses[name] for name in NAMES]}))

    def client(self) -> MdsClient:
        return MdsClient([self.addresses[name] for name in NAMES], deadline=120)

    def start_etcd(self) -> None:
        client = f"http://{self.addresses['etcd']}"
        peer = f"http://{free_address()}"
        self._start("etcd", [
            find_etcd(), "--data-dir", str(self.directory / "etcd"), "--quota-backend-bytes", str(8 * GiB),
            "--listen-client-urls", client, "--advertise-client-urls", client, "--listen-peer-urls", peer,
            "--initial-advertise-peer-urls", peer, "--initial-cluster", f"default={peer}", "--log-level", "error",
        ])  # fmt: skip

    def start_mds(self, name: str) -> None:
        config = self.directory / f"{name}.yaml"
        address = self.addresses[name]
        settings = {
            "name": name, "listen": address, "advertise": address, "http": self.http[name],
            "etcd": {"endpoints": self.etcd.endpoints}, "keyring": str(self.directory / "keyring.json"),
        }  # fmt: skip
        config.write_text(yaml.safe_dump(settings))
        stalls = str(self.directory / "stalls")
        self._start(name, [sys.executable, "-m", "bench.scale.timed_mds", stalls, "--config", str(config)])

    def _start(self, name: str, command: list[str]) -> None:
        with (self.directory / f"{name}.log").open("ab") as log:
            environment = {**os.environ, MARK: mark_of(self.directory)}
            self.processes[name] = subprocess.Popen(command, stdout=log, stderr=log, env=environment)

    def kill(self, *names: str) -> None:
        for name in names or list(self.processes):
            process = self.processes.pop(name)
            process.kill()
            process.wait()

    def cpu_seconds(self) -> dict[tuple[str, int], float]:
        return {(name, each.pid): proc_stats.read_process(each.pid).cpu for name, each in self.processes.items()}

    def lost_leases(self) -> int:
        logs = "".join(path.read_text() for path in self.directory.glob("mds*.log"))
        return sum("leadership lost" in line and any(map(line.__contains__, _LOST_LEASE)) for line in logs.split("\n"))

    async def page(self, name: str, path: str) -> str:
        async with aiohttp.ClientSession() as session, session.get(f"http://{self.http[name]}{path}") as response:
            return await response.text()

    async def curve(self, *arguments: str) -> float:
        """Run the `curve` command, and return its peak memory in MiB."""
        command = [sys.executable, "-m", "curve_storage.cli.main", *arguments]
        environment = {**os.environ, "CURVE_CLIENT_CONFIG": str(self.directory / "client.yaml")}
        pid = os.posix_spawn(sys.executable, command, environment, file_actions=[(os.POSIX_SPAWN_DUP2, 2, 1)])
        ended = asyncio.create_task(asyncio.to_thread(os.waitpid, pid, 0))
        peak = 0
        # The peak that `wait4` reports would include the memory of this process.
        while not (await asyncio.wait([ended], timeout=0.2))[0]:
            peak = max(peak, _peak_kib(pid))
        if ended.result()[1]:
            raise SystemExit(f"bench: curve {' '.join(arguments)} failed")
        return peak / 1024


class Benchmark:
    """The steps of this case."""

    def __init__(self, cluster: GeneratedCluster, daemons: Daemons, report: Report) -> None:
        self.cluster = cluster
        self.daemons = daemons
        self.report = report
        self.mds = daemons.client()
        self.etcd = EtcdClient(daemons.etcd, deadline=60, attempt=30)
        self.renewed: set[int] = set()

    @asynccontextmanager
    async def step(self, name: str) -> AsyncIterator[None]:
        """Report a step's duration, its CPU time, the longest lag of any MDS, and whether a lease was lost."""
        daemons = self.daemons
        stalls = self.daemons.directory / "stalls"
        stalls.write_text("")
        began = time.monotonic()
        before = daemons.cpu_seconds()
        lost = daemons.lost_leases()
        yield
        self.report.figure(name, time.monotonic() - began, "s")
        spent = {key[0]: seconds - before.get(key, 0) for key, seconds in daemons.cpu_seconds().items()}
        self.report.figure("  CPU time of etcd", spent.pop("etcd"), "s")
        self.report.figure("  CPU time of the busiest MDS", max(spent.values()), "s")
        lags = [[1000 * float(each) for each in line.split()] for line in stalls.read_text().splitlines()]
        self.report.figure("  longest lag of an MDS", max([0, *(lag for lag, _ in lags)]), "ms", at_most=200)
        self.report.figure("  most CPU time in one lag", max([0, *(cpu for _, cpu in lags)]), "ms", at_most=200)
        self.report.check("  no lease was lost", daemons.lost_leases() == lost)

    async def generate(self) -> None:
        await until("etcd runs", self.etcd.revision)
        records = self.cluster.records()
        while batch := {each.key.encode(): encode(each) for each in islice(records, MAX_CHANGES)}:
            await self.etcd.txn(puts=batch, repeatable=True)
        self.report.figure("chunkservers", len(self.cluster.disks))
        self.report.figure("copysets", len(self.cluster.copysets))
        database = self.daemons.directory / "etcd/member/snap/db"
        self.report.figure("etcd's database", database.stat().st_size / MiB, "MiB")

    async def leader(self) -> str:
        return (await read_candidates(self.etcd, ELECTION_KEY))[0].name

    async def all_are_candidates(self) -> bool:
        return len(await read_candidates(self.etcd, ELECTION_KEY)) == len(self.daemons.processes) - 1

    async def sessions_are_renewed(self) -> None:
        async def are_all_renewed() -> bool:
            return len(self.renewed) == len(self.cluster.attached)

        self.renewed.clear()
        await until("all sessions are renewed", are_all_renewed)

    async def cold_start(self) -> None:
        async with self.step("cold start of all MDS instances"):
            for name in NAMES:
                self.daemons.start_mds(name)
            await until("all MDS instances have loaded the metadata", self.all_are_candidates)
            await until("the leader serves", partial(_serves, self.mds))
        self.report_memory()

    def report_memory(self) -> None:
        resident = {name: proc_stats.memory(each.pid)["rss"] / MiB for name, each in self.daemons.processes.items()}
        self.report.figure("  memory of etcd, with its mapped database", resident.pop("etcd"), "MiB")
        self.report.figure("  memory of the largest MDS", max(resident.values()), "MiB")

    async def calls(self) -> None:
        async with self.step("session renewals, with listings, status and metrics"):
            leader = await self.leader()
            await asyncio.gather(
                self.sessions_are_renewed(),
                self.daemons.page(leader, "/metrics"),
                self.mds.admin.GetStatus(pb.Empty()),
                self.mds.admin.ListNodes(pb.ListNodesRequest()),
                self.mds.namespace.ListDirectory(pb.ListDirectoryRequest(path="/", recursive=True)),
                self.mds.topology.ListCopysets(pb.ListCopysetsRequest()),
                self.mds.topology.GetPlacement(pb.Empty()),
            )
        self.report_memory()

    async def takeover(self) -> None:
        daemons = self.daemons
        former = await self.leader()
        loop = asyncio.get_running_loop()
        # In this process, the calls that measure would wait behind those of all simulated peers.
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
            # The new process imports this module before the step begins.
            await loop.run_in_executor(pool, free_address)
            async with self.step("the leader is killed, until all sessions are renewed"):
                addresses = self.mds.addresses
                pid = daemons.processes[former].pid
                takeover = await loop.run_in_executor(pool, _time_takeover, daemons.etcd, addresses, pid)
                daemons.kill(former)
                await self.sessions_are_renewed()
        self.report.figure("  a standby serves after the end of the lease", takeover, "s", at_most=5)

    async def restore(self) -> None:
        daemons = self.daemons
        file = self.daemons.directory / "backup"
        async with self.step("curve metadata backup"):
            memory = await daemons.curve("metadata", "backup", str(file))
        self.report.figure("  memory of the command", memory, "MiB")
        names = [name for name in NAMES if name in daemons.processes]
        daemons.kill()
        shutil.rmtree(daemons.directory / "etcd")
        daemons.start_etcd()
        for name in names:
            daemons.start_mds(name)
        await until("the MDS instances run on an empty etcd", self.all_are_candidates)
        async with self.step("curve metadata restore, into an empty etcd"):
            memory = await daemons.curve("metadata", "restore", str(file))
            await self.sessions_are_renewed()
        self.report.figure("  memory of the command", memory, "MiB")
        self.report_memory()
        listed = await self.mds.namespace.ListDirectory(pb.ListDirectoryRequest(path="/"))
        sizes = {each.id: each.allocated // GiB for each in listed.entries}
        self.report.check(
            "  every volume has its segments", sizes == {each: len(its) for each, its in self.cluster.segments.items()}
        )

    async def volume(self) -> None:
        source = pb.VolumeRef(id=FIRST_VOLUME)
        snapshot = snapshots_pb2.SnapshotRef(volume=source, name="first")

        async def is_removed() -> bool:
            try:
                await self.mds.namespace.GetVolume(pb.GetVolumeRequest(volume=clone))
            except NotFound:
                return True
            return False

        size = len(self.cluster.segments[FIRST_VOLUME]) / 1024
        async with self.step(f"snapshot, clone and deletion of a full volume of {size:g} TiB"):
            await self.mds.snapshots.Create(snapshots_pb2.CreateRequest(volumes=[source], name=snapshot.name))
            request = snapshots_pb2.CloneRequest(source=snapshot, target=pb.CreateVolumeRequest(path="/copy"))
            clone = pb.VolumeRef(id=(await self.mds.snapshots.Clone(request)).volume.id)
            await self.mds.namespace.DeleteVolume(pb.DeleteVolumeRequest(volume=clone, force=True))
            await until("the clone is removed", is_removed)


async def run(arguments: argparse.Namespace, report: Report) -> None:
    logs.configure("error")
    cluster = GeneratedCluster(arguments.tib * TiB, arguments.volumes, arguments.sessions)
    async with AsyncExitStack() as stack:
        # Removing the remains of an earlier run needs an event loop of its own.
        directory = await asyncio.to_thread(stack.enter_context, workspace(arguments.directory, progress()))
        daemons = Daemons(directory)
        stack.callback(daemons.kill)
        daemons.start_etcd()
        benchmark = Benchmark(cluster, daemons, report)
        peers = TaskSet()
        clients = [daemons.client() for _ in range(_CONNECTIONS)]
        stack.push_async_callback(benchmark.etcd.close)
        for client in (benchmark.mds, *clients):
            stack.push_async_callback(client.close)
        chunkservers = [SimulatedChunkserver(cluster, disk, daemons.keyring) for disk in cluster.disks]
        for disk, chunkserver in zip(cluster.disks, chunkservers, strict=True):
            cluster.addresses[disk] = f"127.0.0.1:{await chunkserver.server.start('127.0.0.1', 0)}"
            stack.push_async_callback(chunkserver.server.stop)
        stack.push_async_callback(peers.cancel_and_wait)
        await benchmark.generate()
        for number, chunkserver in enumerate(chunkservers):
            peers.spawn(chunkserver.send_heartbeats(clients[number % _CONNECTIONS]))
        for volume in cluster.attached:
            peers.spawn(SimulatedWriter(volume, clients[volume % _CONNECTIONS], benchmark.renewed).run())
        # A pause of this process would delay all simulated peers at once.
        limit_pauses()
        await benchmark.cold_start()
        await benchmark.sessions_are_renewed()
        for step in STEPS:
            if step in arguments.steps:
                await getattr(benchmark, step)()
