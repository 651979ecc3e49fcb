"""Create file systems, mounts and a volume-backed object store on a playground, and read its daemons' metrics."""

import asyncio
import os
import shutil
import socket
import sys
import time
import urllib.request
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import yaml
from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample

from curve_storage.cli.connect import call_volume_host
from curve_storage.client.cluster import Cluster
from curve_storage.client.config import load_client_config
from curve_storage.objectstore.api import VOLUME_LABEL
from curve_storage.playground.layout import DAEMON_MODULES, PlaygroundLayout
from curve_storage.playground.processes import MARK, kill, spawn
from curve_storage.proto import mds_pb2, volumehost_pb2
from curve_storage.units import BLOCK_SIZE

TIMEOUT = 180.0


def wait_until(condition: Callable[[], object], what: str) -> None:
    """Poll a condition, and raise TimeoutError if it stays false."""
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {TIMEOUT:g} s for {what}")
        time.sleep(0.25)


def is_listening(address: str) -> bool:
    host, _, port = address.rpartition(":")
    with socket.socket() as client:
        return client.connect_ex((host, int(port))) == 0


def read_samples(layout: PlaygroundLayout, daemon: str) -> list[Sample]:
    """Return everything that a daemon serves at /metrics."""
    return read_samples_at(layout.address(f"{daemon}.http"))


def read_samples_at(address: str) -> list[Sample]:
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with direct.open(f"http://{address}/metrics", timeout=TIMEOUT) as reply:
        families = text_string_to_metric_families(reply.read().decode())
    return [sample for family in families for sample in family.samples]


def read_metric(layout: PlaygroundLayout, daemon: str, name: str, **labels: str) -> float:
    """Return the sum of a daemon's samples that have this name and these labels."""
    samples = read_samples(layout, daemon)
    return sum(each.value for each in samples if each.name == name and labels.items() <= each.labels.items())


def on_cluster[T](layout: PlaygroundLayout, work: Callable[[Cluster], Awaitable[T]]) -> T:
    """Run `work` with a new connection to the cluster."""

    async def connected() -> T:
        cluster = Cluster(load_client_config(layout.client_file))
        try:
            return await work(cluster)
        finally:
            await cluster.close()

    return asyncio.run(connected())


@contextmanager
def cold_mount(layout: PlaygroundLayout, filesystem: str, path: Path) -> Iterator[Path]:
    """Mount a file system with an empty cache."""
    shutil.rmtree(layout.host_root / "caches", ignore_errors=True)
    path.mkdir(exist_ok=True)
    mount = volumehost_pb2.MountRequest(filesystem=filesystem, path=str(path))
    call_volume_host(layout.host_socket, lambda host: host.MountFilesystem(mount), TIMEOUT)
    try:
        yield path
    finally:
        unmount = volumehost_pb2.UnmountRequest(path=str(path))
        call_volume_host(layout.host_socket, lambda host: host.UnmountFilesystem(unmount), TIMEOUT)


@contextmanager
def volume_store(
    layout: PlaygroundLayout,
    name: str,
    size: int,
    allocation_unit: int = BLOCK_SIZE,
    on_started: Callable[[int], None] = lambda pid: None,
    http: str = "127.0.0.1:0",
    variables: Mapping[str, str] | None = None,
) -> Iterator[str]:
    """Run one object server on a new volume of `size` bytes that does not grow, and yield the store's location.

    `variables` are added to the server's environment.
    """
    request = mds_pb2.CreateVolumeRequest(path=f"/{name}", size=size, labels={VOLUME_LABEL: name})
    on_cluster(layout, lambda cluster: cluster.mds.namespace.CreateVolume(request))
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    config = {
        "volume": {
            "path": request.path,
            "mds": layout.mds_addresses,
            "service": address,
            "allocation_unit": allocation_unit,
        },
        "listen": address,
        "advertise": address,
        "http": http,
        "keyring": str(layout.keyring),
        **layout.tls_section,
    }
    file = layout.directory / "config" / f"{name}.yaml"
    log = layout.logs / f"{name}.log"
    file.write_text(yaml.safe_dump(config))
    environment = {key: value for key, value in os.environ.items() if not key.startswith("CURVE_")}
    environment.update(variables or {})
    # With the mark, stopping the playground also stops a server that a killed run has left.
    environment[MARK] = layout.state.mark
    server = spawn([sys.executable, "-m", DAEMON_MODULES["objectserver"], "--config", str(file)], log, environment)
    try:
        wait_until(lambda: is_listening(address), f"the object server; see {log}")
        on_started(server.pid)
        yield f"curve://{address}"
    finally:
        kill([server])
