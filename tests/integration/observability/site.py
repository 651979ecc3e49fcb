"""A playground with every daemon, fault-injecting disks and an S3 server, and light workloads for it."""

import asyncio
import itertools
import mmap
import os
import shutil
import subprocess
import tempfile
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from curve_storage.errors import InUse
from curve_storage.playground import Place, Playground, PlaygroundOptions
from curve_storage.proto import mds_pb2
from curve_storage.telemetry import claims
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, GiB, KiB
from testkit.disks.faulty_disk import Disk
from tests.integration.fs.cluster import KEYS, LOG_SIZE, TIMEOUT, FsPlayground, MountedFilesystem, until
from tests.integration.playground.conftest import UP_TIMEOUT, log_tails
from tests.support.ports import free_ports
from tests.support.s3_server import s3_server

DISK_SIZE = GiB
"""The size of each chunkserver. It is small, so that a test can fill it quickly."""
CHUNKSERVERS = ("chunkserver1", "chunkserver2", "chunkserver3")
LOADED_CHUNKS = 6
CLAIM_LABELS = claims.labels_for("shop", "data", "pv-data")
CLAIM_OPTIONS = [f"--label={key}={value}" for key, value in CLAIM_LABELS.items()]
"""The options with which `Site.attached` creates the volume of the PVC shop/data."""


class Site(FsPlayground):
    """A running playground. Its methods are synchronous, so an asynchronous test must call them in a thread."""

    def __init__(self, directory: Path) -> None:
        super().__init__(Playground(directory / "pg"), directory)
        self.disks = {name: Disk(name, directory / name, 2 * DISK_SIZE, seed=0) for name in CHUNKSERVERS}
        self._s3 = ExitStack()
        (self._s3_port,) = free_ports(1)

    def start_s3(self) -> None:
        self._s3.enter_context(s3_server(self.folder / "s3", self._s3_port))

    def stop_s3(self) -> None:
        self._s3.close()

    def metrics_addresses(self) -> dict[str, str]:
        """Return the host:port at which each Curve daemon serves /metrics, by process name."""
        layout = self.playground.layout()
        return {port.removesuffix(".http"): layout.address(port) for port in layout.state.ports if ".http" in port}

    def disk_id(self, name: str) -> int:
        """Return the ID that the MDS gave to a process such as "chunkserver1"."""
        address = self.playground.layout().address(f"{name}.data")
        reply = self.on_cluster(lambda c: c.mds.topology.ListChunkServers(mds_pb2.ListChunkServersRequest()))
        return next(each.id for each in reply.chunkservers if each.address == address)

    @contextmanager
    def attached(self, path: str, *options: str) -> Iterator[Path]:
        """Create a volume with these options of `curve volume create`, yield its device, and delete it on exit."""
        self.curve("volume", "create", path, "--size", "1Gi", *options)
        try:
            yield Path(self.curve("volume", "attach", path).stdout.strip())
        finally:
            self.curve("volume", "detach", path)
            self.delete_volume(path)

    def delete_volume(self, path: str) -> None:
        request = mds_pb2.DeleteVolumeRequest(volume=mds_pb2.VolumeRef(path=path), force=True)

        def is_deleted() -> bool:
            # The session of a killed client takes a while to expire.
            with suppress(InUse):
                self.on_cluster(lambda c: c.mds.namespace.DeleteVolume(request, timeout=60))
                return True
            return False

        until(is_deleted)

    @contextmanager
    def made_on_s3(self, name: str) -> Iterator[MountedFilesystem]:
        """Create a file system that keeps its data on the S3 server, and mount it twice."""
        options = {"endpoint": f"http://127.0.0.1:{self._s3_port}", **{k.lower(): v for k, v in KEYS.items()}}
        with self.made(name, f"s3://bucket/{name}", options) as made:
            yield made


@contextmanager
def running_site() -> Iterator[Site]:
    """Start a site, and remove it completely on exit. The caller should have a private mount namespace."""
    site = Site(Path(tempfile.mkdtemp(prefix="co")))
    try:
        for disk in site.disks.values():
            disk.create()
        site.start_s3()
        options = PlaygroundOptions(
            disk_size=DISK_SIZE,
            log_size=LOG_SIZE,
            sparse=True,
            files=True,
            backup_store=str(site.folder / "backups"),
            places={name: Place(data=str(disk.data)) for name, disk in site.disks.items()},
        )
        asyncio.run(site.playground.up(options, timeout=UP_TIMEOUT))
        yield site
    finally:
        print(log_tails(site.playground.directory))
        problems = asyncio.run(site.playground.down(delete=True))
        site.stop_s3()
        problems += [problem for disk in site.disks.values() for problem in disk.remove()]
        assert not problems
        shutil.rmtree(site.folder)


@contextmanager
def repeated(step: Callable[[int], None], pause: float) -> Iterator[None]:
    """Call `step` with 0, 1, 2 and so on in a thread until the context ends, and then raise its error, if any."""
    stop = threading.Event()

    def repeat() -> None:
        for number in itertools.count():
            step(number)
            if stop.wait(pause):
                return

    pool = ThreadPoolExecutor(1)
    running = pool.submit(repeat)
    pool.shutdown(wait=False)
    try:
        yield
    finally:
        stop.set()
        # A step that is blocked in I/O ends only when the cleanup has removed its mount.
        running.result(TIMEOUT)


@contextmanager
def block_load(device: Path, pause: float = 0.2) -> Iterator[None]:
    """Write and read one block of a device after each pause of so many seconds. Remove faults before this ends."""
    with open(os.open(device, os.O_RDWR | os.O_DIRECT), "r+b", 0) as file, mmap.mmap(-1, BLOCK_SIZE) as block:
        block.write(os.urandom(BLOCK_SIZE))

        def step(number: int) -> None:
            offset = number % LOADED_CHUNKS * CHUNK_SIZE
            os.pwritev(file.fileno(), [block], offset)
            os.preadv(file.fileno(), [block], offset)

        with repeated(step, pause):
            yield


@contextmanager
def writing(device: Path, chunk: int, size: int) -> Iterator[None]:
    """Keep rewriting the start of one chunk without a pause."""
    with open(os.open(device, os.O_RDWR | os.O_DIRECT), "r+b", 0) as file, mmap.mmap(-1, size) as data:
        data.write(os.urandom(size))
        with repeated(lambda _: os.pwritev(file.fileno(), [data], chunk * CHUNK_SIZE), 0):
            yield


@contextmanager
def file_load(writer: Path, reader: Path, pause: float = 1.0) -> Iterator[None]:
    """Write a file to the object store in one mount and read it in another after each pause of so many seconds."""

    def step(_number: int) -> None:
        # If this process had the file open, each new child would block in closing it while the store is down.
        options = ["if=/dev/urandom", f"bs={256 * KiB}", "count=1", "conv=fsync", "status=none"]
        subprocess.run(["dd", f"of={writer}/load", *options], check=True)
        (reader / "load").read_bytes()

    with repeated(step, pause):
        yield
