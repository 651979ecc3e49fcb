"""Test a file system whose data is stored on one block volume by two object servers."""

import asyncio
import os
import random
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
import yaml

from curve_storage.client.cluster import Cluster
from curve_storage.client.config import load_client_config
from curve_storage.errors import NotFound, NotLeader, Unavailable
from curve_storage.fs.objectserver import maintenance
from curve_storage.objectstore import protocol
from curve_storage.objectstore.api import MARKER_NAME, VOLUME_LABEL
from curve_storage.objectstore.objectserver_client import ObjectServerClient
from curve_storage.proto import mds_pb2 as pb
from curve_storage.replica_server.cluster_token import ClusterToken
from curve_storage.rpc import holder_messages
from curve_storage.units import GiB, MiB
from curve_storage.wire.token import Keyring
from testkit.playground.fs_cluster import read_metric
from tests.integration.fs.cluster import FsPlayground, until
from tests.integration.fs.test_crashes import load
from tests.integration.fs.test_disk_cache import folder_of
from tests.support.ports import free_ports

pytestmark = [
    pytest.mark.etcd,
    pytest.mark.root,
    pytest.mark.timeout(600),
    pytest.mark.slow,
]


# Each test creates a volume that is as large as a disk, and none is deleted.
MDS = {"over_provisioning": 100}


@pytest.fixture
def files(own_files: FsPlayground) -> FsPlayground:
    return own_files


class Service:
    """A TCP proxy that, like a Kubernetes Service, sends each connection to a random listening server."""

    def __init__(self) -> None:
        self.servers: list[str] = []
        self._socket = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._socket.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                near = self._socket.accept()[0]
                far = next(filter(None, map(_connected, random.sample(self.servers, len(self.servers)))), None)
                if far is None:
                    near.close()
                    continue
                near.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                for ends in ((near, far), (far, near)):
                    threading.Thread(target=_copy, args=ends, daemon=True).start()

    def close(self) -> None:
        self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()


def _connected(address: str) -> socket.socket | None:
    try:
        made = socket.create_connection(("127.0.0.1", int(address.rpartition(":")[2])))
    except OSError:
        return None
    made.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return made


def _listens(address: str) -> bool:
    if made := _connected(address):
        made.close()
    return made is not None


def _copy(source: socket.socket, target: socket.socket) -> None:
    with source:
        with suppress(OSError):
            while data := source.recv(1 << 20):
                target.sendall(data)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)


class Servers:
    """Object server processes, keyed by address in `running`. Like a pod, each new one gets a new address."""

    def __init__(self, files: FsPlayground, directory: Path) -> None:
        self.service = Service()
        self.running = dict[str, subprocess.Popen[bytes]]()
        self._files = files
        self._folder = directory
        self._path = f"/{directory.name}"
        self.volume = pb.VolumeRef(path=self._path)
        self.like = yaml.safe_load(next(files.playground.directory.rglob("metaserver1*.yaml")).read_text())
        request = pb.CreateVolumeRequest(path=self._path, size=GiB, labels={VOLUME_LABEL: "test"})
        files.on_cluster(lambda cluster: cluster.mds.namespace.CreateVolume(request))

    def start(self) -> str:
        address = f"127.0.0.1:{free_ports(1)[0]}"
        file = self._folder / "objectserver.yaml"
        mds = load_client_config(self._files.playground.layout().client_file).mds
        volume = {"path": self._path, "mds": mds, "service": self.service.address}
        config = {"volume": volume, "listen": address, "advertise": address, "http": "127.0.0.1:0"}
        file.write_text(yaml.safe_dump(config | {key: self.like.get(key) for key in ("tls", "keyring")}))
        self.running[address] = process = subprocess.Popen(
            [sys.executable, "-m", "curve_storage.fs.objectserver.main", "--config", str(file)]
        )
        until(lambda: _listens(address) or process.poll() is not None)
        assert process.poll() is None
        self.service.servers = [*self.service.servers, address]
        return address

    def holder(self) -> str:
        """Return the address of the object server to which the volume is attached."""
        request = pb.GetVolumeRequest(volume=self.volume)
        found = self._files.on_cluster(lambda cluster: cluster.mds.namespace.GetVolume(request))
        return str(found.volume.holder.address)

    def tell(self, address: str, number: signal.Signals) -> None:
        """Remove the server from the Service and send it a signal."""
        self.service.servers = [each for each in self.service.servers if each != address]
        self.running[address].send_signal(number)

    def end(self, address: str, number: signal.Signals) -> int:
        self.tell(address, number)
        return self.running.pop(address).wait(60)


@pytest.fixture
def servers(files: FsPlayground, tmp_path: Path) -> Iterator[Servers]:
    made = Servers(files, tmp_path)
    try:
        made.start()
        made.start()
        yield made
    finally:
        for address in list(made.running):
            made.end(address, signal.SIGKILL)
        made.service.close()


def test_workload_is_unaffected_by_object_server_restarts_and_failover(
    files: FsPlayground, servers: Servers, tmp_path: Path
) -> None:
    with files.made("on-volume", f"curve://{servers.service.address}") as mounted:
        with load(mounted, tmp_path, "object servers ended and killed") as running:
            running.goes_on()
            (other,) = set(servers.running) - {servers.holder()}
            assert servers.end(servers.holder(), signal.SIGTERM) == 0
            assert servers.holder() == other
            for victims in (1, 1, 2):
                servers.start()
                running.goes_on()
                for address in sorted(servers.running, key=servers.holder().__ne__)[:victims]:
                    servers.end(address, signal.SIGKILL)
            servers.start()
            running.goes_on()
        files.curve("fs", "fsck", "on-volume", "--data")
    nodes = files.on_cluster(lambda cluster: cluster.mds.admin.ListNodes(pb.Empty())).nodes
    assert servers.holder() not in str(nodes), "the CSI controller would take it for a node that was deleted"
    files.curve("fs", "delete", "on-volume", "--yes")


def test_large_file_is_written_and_read_directly_and_not_cached(files: FsPlayground, servers: Servers) -> None:
    data = random.Random(0).randbytes(20 * MiB + 123)

    def metric(name: str) -> float:
        return read_metric(files.playground.layout(), "volumehost", name, filesystem="direct")

    with files.made("direct", f"curve://{servers.service.address}") as mounted:
        (mounted.one / "file").write_bytes(data)
        until(lambda: metric("curve_fs_direct_write_bytes_total") > 0)
        for _ in range(2):
            before = metric("curve_fs_direct_read_bytes_total")

            def has_read_directly(before: float = before) -> bool:
                with (mounted.other / "file").open("rb", buffering=0) as file:
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                    for offset in random.Random(1).sample(range(len(data)), 50):
                        assert os.pread(file.fileno(), 100, offset) == data[offset : offset + 100]
                    assert file.readall() == data
                return metric("curve_fs_direct_read_bytes_total") > before + len(data)

            until(has_read_directly)
            servers.end(servers.holder(), signal.SIGKILL)
            servers.start()
            # A standby takes over only when it gets a request. Direct reads may send none, so force one with a write.
            with (mounted.one / "after-failure").open("wb", buffering=0) as file:
                file.write(data[:MiB])
                os.fsync(file.fileno())
            assert servers.holder() in servers.running
        assert not list((folder_of(files, mounted.other) / "cache").glob("*.sums"))
    files.curve("fs", "delete", "direct", "--yes")


def test_a_damaged_index_is_found_and_rebuilt_while_the_file_system_is_mounted(
    files: FsPlayground, servers: Servers
) -> None:
    path = servers.volume.path
    data = random.Random(0).randbytes(5_000_000)

    async def damage(cluster: Cluster) -> None:
        async with maintenance.open_exclusively(cluster, path) as volume:
            await volume.write(0, b"x" * 4096)

    with files.made("rebuilt", f"curve://{servers.service.address}") as mounted:
        with open(mounted.one / "file", "wb") as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        assert "index is consistent" in files.curve("fs", "rebuild-store", path, status=5).stderr
        files.on_cluster(damage)
        assert "curve fs rebuild-store" in files.curve("fs", "check-store", path, status=8).stderr
        assert files.data("fs", "rebuild-store", path)["objects"] >= 3
        assert not files.data("fs", "check-store", path, "--data")["damaged"]
        assert (mounted.other / "file").read_bytes() == data
        files.curve("fs", "fsck", "rebuilt", "--data")
    files.curve("fs", "delete", "rebuilt", "--yes")


def test_standby_takes_volume_only_on_suspected_failure_and_old_holder_serves_no_stale_data(
    files: FsPlayground, servers: Servers
) -> None:
    first, second = servers.running
    old, new = (f"{5:016x}/{name}" for name in ("old", "new"))

    async def work(cluster: Cluster) -> None:
        keyring = servers.like.get("keyring")
        channels = cluster.channels(ClusterToken(Keyring.load(Path(keyring)), cluster.clock) if keyring else bytes)
        one, other = (ObjectServerClient(address, 1, channels, lambda: asyncio.sleep(0)) for address in (first, second))

        async def ask_second(ask: protocol.ObjectRequest) -> bytes:
            return bytes((await channels.channel(second).call(protocol.GET, protocol.encode(ask), timeout=60)).payload)

        await one.prepare()
        await one.put(MARKER_NAME, b"mark")
        await other.put(old, b"old")
        for doubt in (False, True):
            with pytest.raises(NotLeader) as sent_on:
                await ask_second(protocol.ObjectRequest(1, old, 0, 9, suspect_holder=doubt))
            assert sent_on.value.leader == first
        active = protocol.get_redirect_target(sent_on.value)
        with pytest.raises(NotLeader, match="addressed to a different object server"):
            await ask_second(protocol.ObjectRequest(1, old, 0, 9, holder=active, suspect_holder=True))

        servers.tell(first, signal.SIGSTOP)
        with pytest.raises(NotLeader):
            await ask_second(protocol.ObjectRequest(1, old, 0, 9))
        assert await ask_second(protocol.ObjectRequest(1, old, 0, 9, suspect_holder=True)) == b"old"
        fresh = ObjectServerClient(second, 1, channels, lambda: asyncio.sleep(0))
        await fresh.delete([old])
        await fresh.put(new, b"new")
        servers.tell(first, signal.SIGCONT)
        assert await one.get(new, 0, 9) == b"new", "an acknowledged object is missing"
        with pytest.raises(NotFound):
            await other.get(old, 0, 9)

        await cluster.mds.namespace.AttachVolume(
            pb.AttachVolumeRequest(volume=servers.volume, holder=holder_messages.for_node("n"), force=True)
        )
        with pytest.raises(Unavailable, match="attached to node n"):
            await fresh.get(new, 0, 9)
        await cluster.mds.namespace.ReleaseVolume(pb.ReleaseVolumeRequest(volume=servers.volume))
        await cluster.mds.namespace.DeleteVolume(pb.DeleteVolumeRequest(volume=servers.volume))
        with pytest.raises(Unavailable, match="cannot be taken"):
            await fresh.get(new, 0, 9)
        await channels.close()

    files.on_cluster(work)
