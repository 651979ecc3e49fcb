"""Start a storage system in a sandbox, and provide a volume, a directory for databases, or two mounts on it."""

import math
import os
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from bench.harness import block_jobs, used_volume
from bench.peers import ceph, gluster
from curve_storage.playground.layout import LOG_SEGMENT
from curve_storage.units import GiB, MiB
from testkit import sandbox
from testkit.databases.xfs import mount_xfs
from testkit.playground.cluster import LOG_SIZE, BenchmarkCluster, benchmark_cluster, passes
from testkit.playground.fs_cluster import volume_store

PROBE_SIZE = 16 * MiB
"""How much of the image for the databases a probe may write."""
_DATABASE_VOLUME_SIZE = 2 * GiB
_STORE_SIZE = 2 * GiB
_POOL_RESERVE = 400 * MiB
_KEEP_SECONDS = 10
"""How long the data of deleted files stays in the store. With the default, the store would have to hold all rounds."""


@dataclass(frozen=True)
class Host:
    """The place of one system: its directory, the stack that stops it, and the scale of the run."""

    directory: Path
    cleanup: ExitStack
    scale: float

    @property
    def fio_report(self) -> Path:
        return self.directory / "fio.json"


class Curve:
    """Curve in its default configuration on Kubernetes: mutual TLS, loop devices, and file data on a volume."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._log_size = max(4, round(LOG_SIZE * host.scale / LOG_SEGMENT)) * LOG_SEGMENT
        self.cluster: BenchmarkCluster

    def _start(self, disk_size: int, *, sparse: bool = False, metaservers: int = 0) -> None:
        starting = benchmark_cluster(
            self._host.directory,
            lambda _text: None,
            disk_size=disk_size,
            sparse=sparse,
            metaservers=metaservers,
            log_size=self._log_size,
        )
        self.cluster = self._host.cleanup.enter_context(starting)

    def create_volume(self, areas: used_volume.Areas) -> used_volume.UsedVolume:
        # The pool has room for ten more volumes of 1 GiB.
        self._start(used_volume.pool_size(areas.large + 10 * GiB), sparse=True)
        device = self.cluster.attach("fuse", math.ceil(areas.large / GiB), "/bench")
        volume = used_volume.UsedVolume("fuse", device, areas, self._host.fio_report)
        volume.prepare(partial(used_volume.take_snapshot, self.cluster, "/bench"), self._log_size)
        return volume

    def create_database_directory(self) -> Path:
        self._start(2 * _DATABASE_VOLUME_SIZE)
        device = self.cluster.attach("fuse", 1, "/warm-up")
        size = 64 * MiB
        # The first pass bypasses the WAL.
        count = 1 + passes(size, self._log_size)
        block_jobs.fill("fuse", device, size=size, report=self._host.fio_report, passes=count)
        device = self.cluster.attach("fuse", _DATABASE_VOLUME_SIZE // GiB)
        return mount_xfs(device, self._host.directory, self._host.cleanup)

    def mount_twice(self) -> tuple[Path, Path]:
        store_size = math.ceil(_STORE_SIZE * self._host.scale / GiB) * GiB
        self._start(store_size + _POOL_RESERVE, metaservers=3)
        store = self._host.cleanup.enter_context(volume_store(self.cluster.playground.layout(), "store", store_size))
        self.cluster.curve("fs", "create", "bench", "--keep", str(_KEEP_SECONDS), "--store", store)
        mounts = self._host.directory / "first", self._host.directory / "second"
        for mount in mounts:
            self.cluster.curve("fs", "mount", "bench", str(mount))
            self._host.cleanup.callback(self.cluster.curve, "fs", "umount", "--force", str(mount))
        return mounts


class Ceph:
    """Runs a Ceph cluster, and reaches its RBD images and CephFS through the clients in user space."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._cluster = ceph.Ceph(host.directory, prewritten=host.scale)
        host.cleanup.callback(self._cluster.down)

    def create_volume(self, areas: used_volume.Areas) -> used_volume.UsedVolume:
        volume = used_volume.UsedVolume("rbd", self._cluster.up(areas.large), areas, self._host.fio_report)
        volume.prepare(self._cluster.snapshot, log_size=0)
        return volume

    def create_database_directory(self, probe: Callable[[str, str], None] | None = None) -> Path:
        """Mount an image through a loop device. Before that, `probe` gets the fio target and place of both."""
        image = self._cluster.up(_DATABASE_VOLUME_SIZE)
        if probe:
            probe("rbd", image)
        # These are the settings of Curve's loop devices. Smaller sectors would make BlueStore read before it writes.
        losetup = ["losetup", "--find", "--show", "--direct-io=on", "--sector-size=4096"]
        device = sandbox.command([*losetup, str(self._cluster.as_file())]).strip()
        # Detaching an open device makes it disappear with its last user, even if the benchmark is killed.
        with open(device, "r+b", buffering=0) as opened:
            sandbox.command(["losetup", "--detach", device])
            if probe:
                probe("fuse", device)
            # Only a blank device is formatted.
            opened.write(bytes(PROBE_SIZE))
            os.fsync(opened)
            return mount_xfs(device, self._host.directory, self._host.cleanup)

    def mount_twice(self) -> tuple[Path, Path]:
        return self._cluster.mounted(), self._cluster.add_mount("second")


class Local:
    """The local disk. Its volume is a sparse file, which has no snapshots."""

    def __init__(self, host: Host) -> None:
        self._host = host

    def create_volume(self, areas: used_volume.Areas) -> used_volume.UsedVolume:
        file = self.create_database_directory() / "volume"
        with file.open("wb") as opened:
            opened.truncate(areas.large)
        volume = used_volume.UsedVolume("file", str(file), areas, self._host.fio_report)
        volume.prepare(lambda: None, log_size=0)
        return volume

    def create_database_directory(self) -> Path:
        return self._host.directory


class Gluster(Local):
    """GlusterFS, whose mount takes the place of the local disk."""

    def create_database_directory(self) -> Path:
        return self._create_cluster({}).mounted()

    def mount_twice(self) -> tuple[Path, Path]:
        cluster = self._create_cluster(gluster.METADATA_CACHE)
        return cluster.mounted(), cluster.add_mount("second")

    def _create_cluster(self, options: dict[str, str]) -> gluster.Gluster:
        cluster = gluster.Gluster(self._host.directory, options)
        self._host.cleanup.callback(cluster.down)
        return cluster


type System = Curve | Ceph | Gluster | Local
BY_NAME: dict[str, type[System]] = {"curve": Curve, "ceph": Ceph, "gluster": Gluster, "local": Local}
