"""Inject real faults into a site. Each context manager removes its fault on exit and waits for a healthy cluster."""

import asyncio
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.cluster import Cluster
from curve_storage.proto import mds_pb2
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, MiB
from tests.integration.fs.cluster import TIMEOUT, until
from tests.integration.observability.site import CLAIM_OPTIONS, DISK_SIZE, Site


@contextmanager
def killed(site: Site, *names: str) -> Iterator[None]:
    """Kill processes such as "chunkserver1" or "etcd". Without two chunkservers, every copyset loses its quorum."""
    site.kill(*names)
    try:
        yield
    finally:
        site.heal()


@contextmanager
def dead_disk(site: Site, name: str) -> Iterator[None]:
    """Fail all I/O of a chunkserver's disk, and wait until the chunkserver exits. A volume must be under load.

    The MDS drains a disk that has failed three times, so tests must not all choose the same one.
    """
    site.disks[name].send_command("eio 1 read,write,sync")
    try:
        until(lambda: site.playground.identity(name) is None)
        yield
    finally:
        site.kill(name)
        site.disks[name].repair()
        site.heal()


@contextmanager
def slow_disk(site: Site, name: str, milliseconds: int = 200) -> Iterator[None]:
    """Delay every read, write and sync of a chunkserver's disk."""
    site.disks[name].send_command(f"slow {milliseconds}")
    try:
        yield
    finally:
        site.disks[name].send_command("ok")
        site.heal()


@contextmanager
def full_pool(site: Site) -> Iterator[None]:
    """Use up the pool with the volume /ballast, so that writes to new chunks wait."""

    async def write(volume: BlockVolume) -> None:
        for offset in range(0, DISK_SIZE, CHUNK_SIZE):
            await volume.write(offset, b"x" * BLOCK_SIZE)

    async def is_full(cluster: Cluster) -> bool:
        status = await cluster.mds.admin.GetStatus(mds_pb2.Empty())
        return any(reason.code == "disk_full" for reason in status.reasons)

    async def fill(cluster: Cluster) -> None:
        volume = await BlockVolume.open(cluster, path="/ballast")
        writing = asyncio.create_task(write(volume))
        try:
            async with asyncio.timeout(2 * TIMEOUT):
                while not await is_full(cluster):
                    await asyncio.sleep(0.2)
        finally:
            writing.cancel()
            await volume.close(grace=0)

    site.curve("volume", "create", "/ballast", "--size", DISK_SIZE)
    try:
        site.on_cluster(fill)
        yield
    finally:
        site.delete_volume("/ballast")
        site.heal()


@contextmanager
def full_claim(site: Site) -> Iterator[None]:
    """Mount a small ext4 file system on the volume of the PVC shop/data, and fill it."""
    directory = site.folder / "full"
    directory.mkdir(exist_ok=True)
    with site.attached("/full", *CLAIM_OPTIONS) as device:
        subprocess.run(["mkfs.ext4", "-q", "-m0", device, "16M"], check=True)
        subprocess.run(["mount", device, directory], check=True)
        try:
            # A large write fails while some percent of such a small file system are still free.
            for size in (MiB, BLOCK_SIZE):
                with suppress(OSError), (directory / "file").open("ab", 0) as file:
                    while file.write(os.urandom(size)):
                        os.fsync(file.fileno())
            yield
        finally:
            subprocess.run(["umount", directory], check=True)


@contextmanager
def broken_backup_store(site: Site) -> Iterator[None]:
    """Replace the directory of the backups with a file, so that every request to the store fails."""
    store = site.folder / "backups"
    saved = site.folder / "saved-backups"
    store.rename(saved)
    store.touch()
    try:
        yield
    finally:
        store.unlink()
        saved.rename(store)


@contextmanager
def unreachable_object_store(site: Site) -> Iterator[None]:
    """Stop the S3 server of the file systems from `Site.made_on_s3`."""
    site.stop_s3()
    try:
        yield
    finally:
        site.start_s3()
