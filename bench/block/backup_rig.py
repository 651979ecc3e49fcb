"""A playground with its own snapshotclone processes and a slow S3 bucket, for the benchmarks of backups."""

import asyncio
import random
import re
import secrets
import socket
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import yaml

from bench.block.instant_restore import SlowLink, slow_bucket
from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.backups import BackupClient
from curve_storage.client.cluster import Cluster
from curve_storage.client.config import ClientConfig
from curve_storage.crypto import keyring
from curve_storage.playground import Playground, PlaygroundOptions
from curve_storage.playground.layout import kind_of
from curve_storage.proto import backups_pb2, mds_pb2
from curve_storage.snapshotclone.steps.peers import POLL_SECONDS
from curve_storage.units import GiB, KiB, MiB
from testkit.playground.cluster import UP_TIMEOUT, LogFunction
from testkit.playground.fs_cluster import read_samples_at
from testkit.playground.proc_stats import cpu_seconds

STEP_BYTES = 4 * MiB
_TIMEOUT_SECONDS = 600


def make_content(seed: str, size: int) -> bytes:
    """Return data that is like no other, and that compresses to half its size."""
    data = random.Random(seed).randbytes(size // 2)
    return b"".join(data[at : at + 2 * KiB] + bytes(2 * KiB) for at in range(0, len(data), 2 * KiB))


class BackupRig:
    """A cluster whose snapshotclone instances are started one by one. Create it with `backup_rig`.

    Attributes:
        pids: The process of each instance, beginning with the active one.
    """

    def __init__(self, playground: Playground, directory: Path, link: SlowLink, stack: AsyncExitStack) -> None:
        self.link = link
        self.pids: list[int] = []
        self.layout = layout = playground.layout()
        self._playground = playground
        self._http_addresses: list[str] = []
        self._directory = directory
        self._stack = stack
        self.cluster = Cluster(ClientConfig(mds=layout.mds_addresses, tls=layout.tls))
        self._client = BackupClient(self.cluster.mds, layout.tls, deadline=_TIMEOUT_SECONDS)
        self._keys = directory / "keys.json"
        self._keys.write_text(keyring.with_new_key(None, secrets.token_bytes(keyring.KEY_BYTES)).encode())
        stack.push_async_callback(self.cluster.close)

    async def run_instances(self, count: int) -> None:
        """Start instances with the default settings until there are `count`, and wait until all of them are used."""
        while len(self.pids) < count:
            self._start_instance()
            async with asyncio.timeout(_TIMEOUT_SECONDS):
                while len((await self.cluster.mds.backup_locator.Locate(mds_pb2.Empty())).addresses) < len(self.pids):
                    await asyncio.sleep(0.5)
        await asyncio.sleep(POLL_SECONDS + 1)

    def _start_instance(self) -> None:
        name = f"snapshotclone-{len(self.pids)}"
        with socket.create_server(("127.0.0.1", 0)) as first, socket.create_server(("127.0.0.1", 0)) as second:
            rpc, http = (f"127.0.0.1:{each.getsockname()[1]}" for each in (first, second))
        config: dict[str, Any] = {"name": name, "listen": rpc, "advertise": rpc, "http": http}
        config |= {"mds": self.layout.mds_addresses, "etcd": {"endpoints": [self.layout.address("etcd.client")]}}
        config |= {"store": {"location": "s3://bucket"}, "encryption_keys": str(self._keys), **self.layout.tls_section}
        path = self._directory / f"{name}.yaml"
        path.write_text(yaml.safe_dump(config))
        with path.with_suffix(".log").open("w") as log:
            command = [sys.executable, "-m", "curve_storage.snapshotclone.main", "--config", str(path)]
            process = subprocess.Popen(command, stdout=log, stderr=log)
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)
        self.pids.append(process.pid)
        self._http_addresses.append(http)

    def read_metric(self, name: str) -> float:
        """Return the sum of the active instance's samples with this name."""
        return sum(each.value for each in read_samples_at(self._http_addresses[0]) if each.name == name)

    def read_cpu_seconds(self, kind: str) -> float:
        """Return the CPU time that the playground's daemons of one kind, such as "mds", have used."""
        names = [name for name in self.layout.state.processes if kind_of(name) == kind]
        return sum(cpu_seconds(each.pid) for each in map(self._playground.identity, names) if each)

    def read_peak_memory(self) -> int:
        """Return the most bytes that any instance has had in memory."""
        reports = (Path(f"/proc/{pid}/status").read_text() for pid in self.pids)
        return max(int(re.findall(r"VmHWM:\s+(\d+)", report)[0]) for report in reports) * KiB

    async def create(self, path: str, size: int) -> None:
        """Create a volume that is full of data."""
        await self.cluster.mds.namespace.CreateVolume(mds_pb2.CreateVolumeRequest(path=path, size=size))
        volume = await BlockVolume.open(self.cluster, path=path, timeout=_TIMEOUT_SECONDS)
        for offset in range(0, size, STEP_BYTES):
            await volume.write(offset, make_content(f"{path} {offset}", STEP_BYTES))
        await volume.close()

    async def write(self, path: str, writes: Mapping[int, bytes]) -> None:
        volume = await BlockVolume.open(self.cluster, path=path, timeout=_TIMEOUT_SECONDS)
        for offset, data in writes.items():
            await volume.write(offset, data)
        await volume.close()

    async def discard(self, path: str, ranges: Iterable[range]) -> None:
        volume = await BlockVolume.open(self.cluster, path=path, timeout=_TIMEOUT_SECONDS)
        for each in ranges:
            await volume.discard(each.start, len(each))
        await volume.close()

    async def back_up(self, path: str, name: str, *, full: bool = False) -> float:
        """Back up a volume or FILESYSTEM/DIRECTORY, and return the seconds that this took."""
        started = time.monotonic()
        request = backups_pb2.CreateBackupRequest(name=name, full=full)
        if path.startswith("/"):
            request.volume.path = path
        else:
            request.directory = path
        await self._client.wait((await self._client.rpc.Create(request)).id)
        return time.monotonic() - started

    async def restore(self, backup: str, path: str, *, instant: bool) -> float:
        """Restore a backup completely, and return the seconds that this took."""
        started = time.monotonic()
        request = backups_pb2.RestoreRequest(backup=backup, target=backups_pb2.Target(path=path), instant=instant)
        await self._client.wait((await self._client.rpc.Restore(request)).id)
        return time.monotonic() - started

    async def compare_and_delete(self, path: str, original_path: str) -> None:
        """Delete a restored volume, or exit if it differs from the original."""
        restored = await BlockVolume.open(self.cluster, path=path, read_only=True, timeout=_TIMEOUT_SECONDS)
        original = await BlockVolume.open(self.cluster, path=original_path, read_only=True, timeout=_TIMEOUT_SECONDS)
        for offset in range(0, original.size, STEP_BYTES):
            if bytes(await restored.read(offset, STEP_BYTES)) != bytes(await original.read(offset, STEP_BYTES)):
                sys.exit(f"the restored volume differs in the {STEP_BYTES} bytes from offset {offset}")
        await restored.close()
        await original.close()
        request = mds_pb2.DeleteVolumeRequest(volume=mds_pb2.VolumeRef(path=path), force=True)
        await self.cluster.mds.namespace.DeleteVolume(request)


@asynccontextmanager
async def backup_rig(
    directory: Path, data_bytes: int, latency: float, say: LogFunction, *, files: bool = False
) -> AsyncIterator[BackupRig]:
    """Run a cluster with room for volumes of `data_bytes` and their restores, and a bucket with this latency."""
    async with AsyncExitStack() as stack:
        link = stack.enter_context(slow_bucket(directory))
        link.latency = latency
        playground = Playground(directory / "playground", say)
        stack.push_async_callback(playground.down, delete=True)
        options = PlaygroundOptions(
            chunkservers=1, disk_size=4 * data_bytes + 2 * GiB, sparse=True, volumehost=files, files=files
        )
        await playground.up(options, timeout=UP_TIMEOUT)
        yield BackupRig(playground, directory, link, stack)
