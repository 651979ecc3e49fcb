"""A volume of 16 TiB: create, mkfs, mount, snapshot and delete.

The volume is attached to this machine from a playground, with the mkfs command of the CSI driver. It is thinly
provisioned; `large_metadata` measures the MDS with a completely written one.
"""

import argparse
import json
import os
import subprocess
import time
from pathlib import Path
from unittest.mock import patch

from bench.scale.report import Report
from curve_csi.block import mkfs
from curve_storage.playground.layout import PlaygroundLayout
from curve_storage.units import GiB, MiB
from testkit.playground.cluster import BenchmarkCluster, benchmark_cluster, progress, require, workspace

_PATH = "/large"
_REMOVAL_SECONDS = 600


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--tib", type=int, default=16, help="the size of the volume")
    parser.add_argument("--filesystem", choices=("ext4", "xfs"), default="ext4")
    parser.add_argument("--directory", type=Path, help="where the playground's sparse files are stored")


def measure(cluster: BenchmarkCluster, arguments: argparse.Namespace, mountpoint: Path, report: Report) -> None:
    data = os.urandom(8 * MiB)
    with report.timed("create and attach"):
        device = cluster.attach("fuse", arguments.tib * 1024, _PATH)
    with report.timed(f"mkfs.{arguments.filesystem}"):
        subprocess.run([*mkfs.command(arguments.filesystem, []), device], check=True)
    with report.timed("mount"):
        subprocess.run(["mount", device, mountpoint], check=True)
    try:
        with report.timed("write and sync a file"), (mountpoint / "file").open("wb", buffering=0) as file:
            file.write(data)
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        with report.timed("snapshot"):
            cluster.curve("snapshot", "create", f"{_PATH}@first")
        report.check("the file reads back", (mountpoint / "file").read_bytes() == data)
    finally:
        with report.timed("unmount"):
            subprocess.run(["umount", mountpoint], check=True)
    allocated = json.loads(cluster.curve("volume", "show", _PATH, "-o", "json"))["allocated"]
    report.figure("allocated segments", int(allocated) // GiB, at_most=200)
    with report.timed("detach, and delete the snapshot and the volume"):
        cluster.curve("snapshot", "delete", f"{_PATH}@first")
        cluster.remove("fuse", _PATH)
        deadline = time.monotonic() + _REMOVAL_SECONDS
        while (
            left := json.loads(cluster.curve("volume", "list", "--deleted", "-o", "json"))
        ) and time.monotonic() < deadline:
            time.sleep(1)
    report.check("the volume is removed", not left)


def run(arguments: argparse.Namespace, report: Report) -> None:
    require(f"mkfs.{arguments.filesystem}")
    log = progress()
    usual = PlaygroundLayout._mds
    with (
        patch.object(PlaygroundLayout, "_mds", lambda layout, n: usual(layout, n) | {"over_provisioning": 10_000}),
        workspace(arguments.directory, log) as directory,
        benchmark_cluster(directory, log, disk_size=8 * GiB, sparse=True) as cluster,
    ):
        (mountpoint := directory / "mount").mkdir()
        measure(cluster, arguments, mountpoint, report)
