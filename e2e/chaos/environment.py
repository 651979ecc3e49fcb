"""Manage the system under test: network namespaces, faulty disks, the playground cluster and its supervisor."""

import asyncio
import contextlib
import os
import signal
import socket
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from pathlib import Path

from grpc.aio import AioRpcError

from curve_storage.crypto import keyring
from curve_storage.errors import CurveError, Unavailable
from curve_storage.playground import Place, Playground, PlaygroundOptions
from curve_storage.playground.layout import PlaygroundLayout
from curve_storage.playground.processes import ProcessIdentity, identity, is_alive, send
from curve_storage.playground.readiness import last_lines
from curve_storage.proto import mds_pb2, volumehost_pb2, volumehost_pb2_grpc
from curve_storage.rpc.channel import unix_channel
from curve_storage.rpc.errors import from_rpc_error
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.units import GiB
from curve_storage.volumehost.ipc import packet
from testkit.disks.faulty_disk import SIZE, Disk
from testkit.playground import network

CHUNKSERVERS = ("chunkserver1", "chunkserver2", "chunkserver3")
METADATA = ("etcd", "mds1", "mds2", "mds3")
METASERVERS = ("metaserver1", "metaserver2", "metaserver3")
SERVICES = ("snapshotclone", "fs-worker")
NODE_PROCESSES = ("keeper", "volumehost")
FILESYSTEM = "encrypted"
"""The name of the file system that a run with encryption has."""
DISK_SIZE = 16 * GiB
# Seconds between the supervisor's checks for exited processes.
_SUPERVISOR_INTERVAL = 0.5
_STARTUP_TIMEOUT = 240.0
_PROBE_TIMEOUT = 2.0

LogFunction = Callable[[str], None]


class ChaosEnvironment:
    """The cluster of a chaos run, with a supervisor that restarts processes that exit.

    Attributes:
        keys: The file with the keyring, if the run has encrypted volumes and an encrypted file system.
        standby: A second site with the same keyring and backup target, if the run uses all features. It has no faults.
        held: Names of the processes that a fault currently keeps from being restarted.
        unexpected: A message for each process that exited without being killed by a fault.
    """

    def __init__(self, directory: Path, seed: int, report: LogFunction, *, encrypted: bool, all_features: bool) -> None:
        self.directory = directory
        self.keys = directory / "keys.json" if encrypted else None
        self.log = report
        self.playground = Playground(directory / "pg", lambda text: report(f"  {text}"))
        self.standby = Playground(directory / "standby") if all_features else None
        self.mount_point = directory / FILESYSTEM
        self.disks = {
            name: Disk(name, directory / "disks" / name, SIZE, seed + n) for n, name in enumerate(CHUNKSERVERS)
        }
        self.held: set[str] = set()
        self.unexpected: list[str] = []
        self._expected: set[str] = set()
        self.endpoints: dict[str, network.Endpoint] = {}
        self.layout: PlaygroundLayout
        self.mds: MdsClient
        self._supervisor: asyncio.Task[None] | None = None
        self._starting = asyncio.Lock()

    # Startup and shutdown

    async def up(self) -> None:
        """Start the cluster and wait until it is healthy. The caller must have private network and mount namespaces."""
        network.create_bridge()
        services = SERVICES if self.standby else ()
        names = [*METADATA, *CHUNKSERVERS, "node", *services]
        self.endpoints = network.create_endpoints(names, self.directory / "net")
        for disk in self.disks.values():
            await asyncio.to_thread(disk.create)
        places = {name: self._place(name) for name in (*METADATA, *CHUNKSERVERS, *NODE_PROCESSES, *services)}
        # Each metaserver shares the network faults of a chunkserver, as it does on a node.
        for number, name in enumerate(CHUNKSERVERS if self.keys else (), 1):
            places[f"metaserver{number}"] = Place(address=places[name].address, namespace=places[name].namespace)
        options = PlaygroundOptions(
            chunkservers=len(CHUNKSERVERS),
            disk_size=DISK_SIZE,
            volumehost=True,
            places=places,
            encryption_keys=self.keys,
            files=self.keys is not None,
            backup_store=str(self.directory / "backups") if self.standby else None,
        )
        if self.keys:
            self.keys.write_text(keyring.with_new_key(None, os.urandom(keyring.KEY_BYTES)).encode())
        self.layout = await self.playground.up(options, timeout=_STARTUP_TIMEOUT)
        self.mds = MdsClient(self.layout.mds_addresses, deadline=5.0)
        self._supervisor = asyncio.create_task(self._supervise())
        if self.standby:
            small = replace(options, chunkservers=1, sparse=True, volumehost=False, places=None, files=False)
            await self.standby.up(small, timeout=_STARTUP_TIMEOUT)

    def _place(self, name: str) -> Place:
        seat = self.endpoints["node" if name in NODE_PROCESSES else name]
        data = str(self.disks[name].data) if name in self.disks else ""
        return Place(address=seat.address, namespace=str(seat.file), data=data)

    async def down(self) -> list[str]:
        problems = []
        await self.stop_supervisor()
        for seat in self.endpoints.values():
            with contextlib.suppress(CurveError):
                network.heal(seat)
        if hasattr(self, "mds"):
            await self.mds.close()
        if self.playground.exists:
            for known in self.playground.processes():
                send(known, signal.SIGCONT)
            problems += await self.playground.down()
        if self.standby and self.standby.exists:
            problems += await self.standby.down()
        for disk in self.disks.values():
            problems += await asyncio.to_thread(disk.remove)
        for seat in self.endpoints.values():
            try:
                network.remove(seat)
            except CurveError as error:
                problems.append(str(error))
        return problems

    async def stop_supervisor(self) -> None:
        if self._supervisor is not None:
            self._supervisor.cancel()
            await asyncio.gather(self._supervisor, return_exceptions=True)
            self._supervisor = None

    # Processes

    async def _supervise(self) -> None:
        """Restart exited processes, as systemd or a kubelet would, unless a fault holds them down."""
        while True:
            await asyncio.sleep(_SUPERVISOR_INTERVAL)
            try:
                await self._start_missing()
            except CurveError as error:
                self.log(f"  not started: {error}")

    async def _start_missing(self) -> None:
        async with self._starting:
            started = await asyncio.to_thread(self.playground.start_missing, self.layout, frozenset(self.held))
        for name in started:
            if name in self._expected:
                self._expected.discard(name)
            else:
                lines = last_lines(self.layout.logs / f"{name}.log", 5)
                self.unexpected.append(f"{name} exited unexpectedly; last lines of its log:\n{lines}")
                self.log(self.unexpected[-1])

    @contextlib.asynccontextmanager
    async def hold(self, *names: str) -> AsyncIterator[None]:
        """Keep the supervisor from restarting these processes, and treat their exit as expected."""
        async with self._starting:
            self.held.update(names)
            self._expected.update(names)
        try:
            yield
        finally:
            self.held.difference_update(names)

    def process(self, name: str) -> ProcessIdentity:
        """Return the identity of the named process, or raise Unavailable if it is not running."""
        known = self.layout.state.identity(name)
        if known is None or not is_alive(known):
            raise Unavailable("the process is not running", where=name)
        return known

    def daemons(self) -> dict[ProcessIdentity, str]:
        """Return the running processes of both sites, with their names."""
        found = {}
        for site in filter(None, (self.playground, self.standby)):
            state = site.layout().state
            names = {state.identity(name): name for name in state.processes}
            for known in site.processes():
                found[known] = "standby " * (site is self.standby) + names.get(known, f"data process {known.pid}")
        return found

    def find_crashes(self) -> list[str]:
        """Return a message for each daemon that has exited without a fault, at either site."""
        processes = self.standby.status() if self.standby and self.standby.exists else []
        stopped = [each.name for each in processes if not each.running]
        return [*self.unexpected, *(f"{name} of the standby site exited unexpectedly" for name in stopped)]

    def signal(self, names: tuple[str, ...], number: int) -> None:
        for name in names:
            known = self.layout.state.identity(name)
            if known is not None:
                send(known, number)

    async def wait_for_exit(self, name: str, seconds: float) -> bool:
        """Return whether the named process exits within `seconds`."""
        deadline = time.monotonic() + seconds
        while is_alive(self.layout.state.identity(name)):
            if time.monotonic() > deadline:
                return False
            await asyncio.sleep(0.05)
        return True

    # Health checks

    async def wait_until(self, what: str, seconds: float, check: Callable[[], Awaitable[str | None]]) -> None:
        """Poll `check` until it returns None, or raise Unavailable with its last result after `seconds`."""
        deadline = time.monotonic() + seconds
        while True:
            try:
                reason = await check()
            except CurveError as error:
                reason = str(error)
            if reason is None:
                return
            if time.monotonic() > deadline:
                raise Unavailable(f"{what}: not within {seconds:.0f} s: {reason}")
            await asyncio.sleep(0.1)

    async def replicas_ready(self) -> str | None:
        """Return None if all chunkservers and metaservers are ready, or else a message about one that is not."""
        return await self._ready(*CHUNKSERVERS, *(METASERVERS if self.keys else ()))

    async def services_ready(self) -> str | None:
        return await self._ready(*SERVICES)

    async def _ready(self, *names: str) -> str | None:
        for name in names:
            url = f"http://{self.layout.address(f'{name}.http')}/readyz"
            try:
                status = await asyncio.to_thread(_status, url)
            except OSError as error:
                return f"{name}: {error}"
            if status != 200:
                return f"{name}: not ready ({status})"
        return None

    async def metadata_ready(self) -> str | None:
        status = await self.mds.admin.GetStatus(mds_pb2.Empty(), timeout=_PROBE_TIMEOUT)
        return None if status.health != "unavailable" else "; ".join(reason.message for reason in status.reasons)

    async def node_ready(self) -> str | None:
        """Return None if the client node is ready, or else the reason why not.

        The node is ready when the volume host responds, every volume has a data process, and the keeper holds the file
        descriptor of every loop-backed volume.
        """
        kept = await asyncio.to_thread(_list_keeper_descriptors, self.layout.host_root / "keeper.sock")
        if kept is None:
            return "the keeper does not answer"
        for one in await self.attachments():
            if not one.pid or one.health in (volumehost_pb2.HEALTH_FAILED, volumehost_pb2.HEALTH_FENCED):
                return f"{one.path}: {one.message or 'no data process'}"
            if one.backend == volumehost_pb2.BACKEND_LOOP and f"volume-{one.volume_id}" not in kept:
                return f"{one.path}: the keeper does not hold the volume's file descriptor"
        for mount in await self.mounts():
            if not mount.pid or f"mount-{mount.id:016x}" not in kept:
                return f"{mount.filesystem}: {mount.message or 'no data process, or the keeper does not hold it'}"
        return None

    async def activate_disks(self) -> None:
        """Declare all disks healthy, as `curve chunkserver activate` does."""
        reply = await self.mds.topology.ListChunkServers(mds_pb2.ListChunkServersRequest(), timeout=_STARTUP_TIMEOUT)
        for server in reply.chunkservers:
            request = mds_pb2.SetChunkServerStateRequest(chunkserver_id=server.id, admin=mds_pb2.ADMIN_STATE_READWRITE)
            await self.mds.topology.SetChunkServerState(request, timeout=_STARTUP_TIMEOUT)

    async def healthy(self) -> str | None:
        status = await self.mds.admin.GetStatus(mds_pb2.Empty(), timeout=_PROBE_TIMEOUT)
        if status.reasons:
            return "; ".join(reason.message for reason in status.reasons)
        return await self.replicas_ready() or await self.node_ready()

    async def attachments(self) -> list[volumehost_pb2.Attachment]:
        async with unix_channel(self.layout.host_socket) as channel:
            stub = volumehost_pb2_grpc.VolumeHostStub(channel)
            try:
                return list((await stub.List(volumehost_pb2.ListRequest(), timeout=_PROBE_TIMEOUT)).attachments)
            except AioRpcError as error:
                raise from_rpc_error(error, where="volume host") from None

    async def mounts(self) -> list[volumehost_pb2.Mount]:
        async with unix_channel(self.layout.host_socket) as channel:
            stub = volumehost_pb2_grpc.VolumeHostStub(channel)
            try:
                return list((await stub.ListMounts(volumehost_pb2.ListRequest(), timeout=_PROBE_TIMEOUT)).mounts)
            except AioRpcError as error:
                raise from_rpc_error(error, where="volume host") from None

    async def data_process(self, volume: str) -> ProcessIdentity:
        if volume == FILESYSTEM:
            pids = [one.pid for one in await self.mounts()]
        else:
            pids = [one.pid for one in await self.attachments() if one.path == volume]
        for pid in filter(None, pids):
            if (known := identity(pid)) is not None:
                return known
        raise Unavailable("has no data process", where=volume)

    async def rotate_key(self, *, remove_unused: bool) -> None:
        """Add a new active key. With `remove_unused`, remove the older ones that the MDS reports as unused."""
        assert self.keys is not None
        old = keyring.load(self.keys)
        unused = set[str]()
        with contextlib.suppress(CurveError):
            uses = (await self.mds.admin.ListKeys(mds_pb2.Empty(), timeout=1.0)).keys
            # An MDS that has not read the latest keyring yet may still move volumes to an earlier key.
            if remove_unused and any(each.active and each.key == old.active for each in uses):
                unused = {
                    each.key
                    for each in uses
                    if not (each.active or each.volumes or each.deleted_volumes or each.filesystems)
                }
        kept = keyring.Keyring(old.active, {name: key for name, key in old.keys.items() if name not in unused})
        new = keyring.with_new_key(kept, os.urandom(keyring.KEY_BYTES))
        self.keys.with_suffix(".new").write_text(new.encode())
        self.keys.with_suffix(".new").replace(self.keys)
        self.log(f"the keyring has {len(new.keys)} keys, and {new.active} is active")

    # CLI commands

    async def curve(self, *arguments: str, site: Playground | None = None, timeout: float = 150.0) -> str:
        """Run the `curve` CLI and return its standard output, or raise Unavailable if it fails."""
        return await asyncio.to_thread(self._curve, site or self.playground, arguments, timeout)

    def _curve(self, site: Playground, arguments: tuple[str, ...], timeout: float) -> str:
        environment = {
            **os.environ,
            "CURVE_CLIENT_CONFIG": str(site.directory / "config" / "client.yaml"),
            "CURVE_VOLUMEHOST": str(self.layout.host_socket),
        }
        command = [sys.executable, "-m", "curve_storage.cli.main", *arguments]
        try:
            done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=timeout)
        except subprocess.TimeoutExpired:
            raise Unavailable(f"not done in {timeout:.0f} s", where=f"curve {' '.join(arguments)}") from None
        if done.returncode:
            output = (done.stderr + done.stdout).strip()[-2000:]
            raise Unavailable(f"exit status {done.returncode}: {output}", where=f"curve {' '.join(arguments)}")
        return done.stdout


def _status(url: str) -> int:
    try:
        with urllib.request.urlopen(url, timeout=_PROBE_TIMEOUT) as answer:
            return int(answer.status)
    except urllib.error.HTTPError as error:
        return error.code


def _list_keeper_descriptors(path: Path) -> list[str] | None:
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
            connection.settimeout(_PROBE_TIMEOUT)
            connection.connect(str(path))
            packet.send(connection, {"version": packet.VERSION, "op": "list"})
            received = packet.receive(connection)
            return list(received[0]["names"]) if received is not None else None
    except OSError, ValueError, KeyError:
        return None
