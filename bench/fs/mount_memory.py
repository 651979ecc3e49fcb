"""Measure the memory of a mount that reads a large tree: `python -m bench.fs.mount_memory [--files 1000000]`.

The tree is made by cloning a directory of small files. One file in a hundred is large enough to need an object and the
disk cache. A new mount then lists every directory, and opens and reads every file.
"""

import argparse
import asyncio
import os
import re
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from curve_storage.client.cluster import Cluster
from curve_storage.fs.admin import lifecycle, quotas
from curve_storage.fs.maintenance.session import open_session
from curve_storage.fs.snapshots import capture, restore
from curve_storage.playground import PlaygroundOptions
from curve_storage.playground.layout import PlaygroundLayout
from curve_storage.proto import volumehost_pb2
from curve_storage.rpc.volumehost_client import volume_host_stub
from curve_storage.units import GiB, KiB
from testkit.playground.cluster import benchmark_cluster, progress, workspace
from testkit.playground.fs_cluster import TIMEOUT, cold_mount, on_cluster

GOAL_MIB = 200
_NAME = "memory"
_DIRECTORIES = _FILES_PER_DIRECTORY = 100
_FILES_PER_CLONE = _DIRECTORIES * _FILES_PER_DIRECTORY
_READERS = 4


def _content(name: str) -> bytes:
    return name.encode() * (32 * KiB if name == "0" else 50)


async def _prepare(cluster: Cluster) -> None:
    await lifecycle.create(cluster, _NAME, store="", options={})
    await quotas.create(cluster, _NAME, "source", max_bytes=0)


def _fill(source: Path) -> None:
    for directory in map(str, range(_DIRECTORIES)):
        (source / directory).mkdir()
        for name in map(str, range(_FILES_PER_DIRECTORY)):
            (source / directory / name).write_bytes(_content(name))


async def _clone(cluster: Cluster, count: int) -> None:
    async with open_session(cluster, _NAME) as session:
        await capture.create(session, "snapshot", "source")
        for number in range(count):
            await restore.restore(session, "snapshot", restore.Target(f"clone-{number}"))


def _read(tree: Path) -> int:
    """Read and verify all files below a directory, and return their number."""
    count = 0
    for directory, _, names in os.walk(tree):
        for name in names:
            descriptor = os.open(f"{directory}/{name}", os.O_RDONLY)
            expected = _content(name)
            found = os.read(descriptor, len(expected))
            os.close(descriptor)
            if found != expected:
                raise RuntimeError(f"{directory}/{name} does not have the data that was written")
        count += len(names)
    return count


async def _data_process(layout: PlaygroundLayout) -> int:
    (mount,) = (await volume_host_stub(layout.host_socket, TIMEOUT).ListMounts(volumehost_pb2.ListRequest())).mounts
    return int(mount.pid)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.fs.mount_memory", description=__doc__)
    parser.add_argument("--files", type=int, default=1_000_000, help=f"a multiple of {_FILES_PER_CLONE}")
    parser.add_argument("--dir", type=Path, help="directory on the disk to use (default: the temporary directory)")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    say = progress()
    with workspace(options.dir, say) as directory, benchmark_cluster(directory, say, disk_size=2 * GiB) as cluster:
        layout = asyncio.run(cluster.playground.up(PlaygroundOptions(files=True), timeout=TIMEOUT))
        on_cluster(layout, _prepare)
        with cold_mount(layout, _NAME, directory / "mount") as mount:
            _fill(mount / "source")
        say("cloning")
        on_cluster(layout, partial(_clone, count=options.files // _FILES_PER_CLONE - 1))
        with cold_mount(layout, _NAME, directory / "mount") as mount, ThreadPoolExecutor(_READERS) as pool:
            status = Path(f"/proc/{asyncio.run(_data_process(layout))}/status")
            total = 0
            for count in pool.map(_read, mount.iterdir()):
                total += count
                peak, now = (int(size) // KiB for size in re.findall(r"Vm(?:HWM|RSS):\s+(\d+)", status.read_text()))
                say(f"{total:,} files read: {now} MiB resident, {peak} MiB at the peak (goal: under {GOAL_MIB})")
    if peak >= GOAL_MIB:
        sys.exit("bench: a goal was missed")


if __name__ == "__main__":
    main()
