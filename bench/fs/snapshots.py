"""Compare a snapshot and a restore with `cp -a`: `python -m bench.fs.snapshots [--files 10000]`.

It runs on a playground, with a real mount and an object store on a volume. `cp -a` reads from the node's cache, which
favors it. The goal for the time is defined for 10,000 files; the default is smaller so that the run is short.
"""

import argparse
import asyncio
import multiprocessing
import os
import signal
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

from bench.fs.rows import Row, report_rows
from bench.fs.space import time_writes
from bench.harness.provenance import ROOT
from curve_storage.client.cluster import Cluster
from curve_storage.fs.admin import lifecycle, quotas
from curve_storage.fs.maintenance.session import open_session
from curve_storage.fs.snapshots import capture, restore
from curve_storage.objectstore.api import list_pages
from curve_storage.playground import PlaygroundOptions
from curve_storage.playground.layout import PlaygroundLayout
from curve_storage.units import GiB, KiB
from testkit.playground.cluster import benchmark_cluster, progress, workspace
from testkit.playground.fs_cluster import TIMEOUT, cold_mount, on_cluster, volume_store, wait_until

_NAME = "snapshots"
_FILE_SIZE = 64 * KiB
_FILES_PER_DIRECTORY = 100
_IDLE_SECONDS = 0.5


def compare_with_cp(layout: PlaygroundLayout, mount: Path, files: int) -> Iterator[Row]:
    """Fill the source directory, and copy it in both ways."""
    for number in range(files):
        path = Path(str(number // _FILES_PER_DIRECTORY), str(number))
        if not number % _FILES_PER_DIRECTORY:
            (mount / "source" / path.parent).mkdir()
        (mount / "source" / path).write_bytes(os.urandom(_FILE_SIZE))
    subprocess.run(["sync", mount / "source"], check=True)
    before = on_cluster(layout, _stored_bytes)
    started = time.monotonic()
    on_cluster(layout, _snapshot_and_restore)
    seconds = time.monotonic() - started
    yield Row("bytes copied", f"{before:,} in the store before", on_cluster(layout, _stored_bytes) - before, 0)
    subprocess.run(["diff", "-r", mount / "source" / path.parent, mount / "restored" / path.parent], check=True)
    started = time.monotonic()
    subprocess.run(["cp", "-a", mount / "source", mount / "copy"], check=True)
    subprocess.run(["sync", mount / "copy"], check=True)
    yield Row.ratio(f"snapshot and restore / cp -a, {files:,} files", seconds, time.monotonic() - started, "s", 0.1)


def measure_latency(layout: PlaygroundLayout, mount: Path, rounds: int) -> Row:
    """Time synced writes in the source directory while snapshots of it alternate with pauses."""
    path = mount / "source" / "log"
    stop = mount.parent / "stop"
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        writes = pool.submit(time_writes, path, stop)
        try:
            wait_until(path.exists, "the writer to start")
            periods = on_cluster(layout, partial(_take_snapshots, rounds=rounds))
        finally:
            stop.touch()
    during: list[float] = []
    without: list[float] = []
    for start, end in writes.result():
        overlaps = any(start < last and end > first for first, last in periods)
        (during if overlaps else without).append(1e3 * (end - start))
    busy, idle = (sorted(each)[len(each) * 99 // 100] for each in (during, without))
    unit = f"ms, of {len(during)} and {len(without)} writes"
    return Row.ratio("p99 of writes during a snapshot / without", busy, idle, unit, 1.5)


async def _prepare(cluster: Cluster, store: str) -> None:
    await lifecycle.create(cluster, _NAME, store=store, options={})
    for name in ("source", "copy"):
        await quotas.create(cluster, _NAME, name, max_bytes=0)


async def _snapshot_and_restore(cluster: Cluster) -> None:
    async with open_session(cluster, _NAME) as session:
        await capture.create(session, "first", "source")
        await restore.restore(session, "first", restore.Target("restored"))


async def _take_snapshots(cluster: Cluster, rounds: int) -> list[tuple[float, float]]:
    """Return the monotonic start and end time of each snapshot."""
    periods = []
    async with open_session(cluster, _NAME) as session:
        for number in range(rounds):
            started = time.monotonic()
            await capture.create(session, str(number), "source")
            periods.append((started, time.monotonic()))
            await asyncio.sleep(max(_IDLE_SECONDS, time.monotonic() - started))
    return periods


async def _stored_bytes(cluster: Cluster) -> int:
    async with open_session(cluster, _NAME) as session:
        return sum([size async for page in list_pages(session.stores.client(0)) for _, size in page])


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.fs.snapshots", description=__doc__)
    parser.add_argument("--files", type=int, default=2000, help="number of files of 64 KiB")
    parser.add_argument("--rounds", type=int, default=15, help="number of snapshots during which writes are timed")
    parser.add_argument("--dir", type=Path, help="directory on the disk to measure (default: the temporary directory)")
    parser.add_argument("--output", type=Path, default=ROOT / "build" / "fs-snapshots.json")
    options = parser.parse_args()
    if options.files < 1 or options.rounds < 1:
        parser.error("--files and --rounds must be at least 1")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    report = progress()
    store_size = (1 + 3 * options.files * _FILE_SIZE // GiB) * GiB
    with (
        workspace(options.dir, report) as directory,
        benchmark_cluster(directory, report, disk_size=store_size + GiB) as cluster,
    ):
        layout = asyncio.run(cluster.playground.up(PlaygroundOptions(files=True), timeout=TIMEOUT))
        with volume_store(layout, "store", store_size) as store:
            on_cluster(layout, partial(_prepare, store=store))
            with cold_mount(layout, _NAME, directory / "mount") as mount:
                rows = [*compare_with_cp(layout, mount, options.files), measure_latency(layout, mount, options.rounds)]
    report_rows(rows, options.output)


if __name__ == "__main__":
    main()
