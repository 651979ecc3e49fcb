"""Compare the throughput of a file system with two volume-backed stores and with one, and time the free map check.

Every object server has the same CPU limit. It is so low that the servers are the bottleneck even on a small machine,
where they stand in for servers that each have a core. The ratios are meaningful, and the rates are not.
"""

import argparse
import asyncio
import os
import signal
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from pathlib import Path

from bench import cpu_limit
from bench.fs.rows import Row
from bench.harness import output
from bench.harness.provenance import ROOT
from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.client.cluster import Cluster
from curve_storage.fs.admin import lifecycle, stores
from curve_storage.fs.objectserver import maintenance
from curve_storage.fs.objectserver.volume_backend import repair
from curve_storage.playground import PlaygroundOptions
from curve_storage.playground.layout import PlaygroundLayout
from curve_storage.units import GiB, MiB
from testkit.playground.cluster import LogFunction, benchmark_cluster, progress, require, workspace
from testkit.playground.fs_cluster import TIMEOUT, cold_mount, on_cluster, volume_store

_GOAL = 1.7
_FILE_MIB = 4
_THREADS = 6
_CONCURRENT_PUTS = 32


def _measure(
    layout: PlaygroundLayout, mount: Path, servers: dict[str, int], options: argparse.Namespace, report: LogFunction
) -> list[float]:
    """Create a file system in the stores with these server PIDs, and return its write and cold read rates in MiB/s."""

    async def create(cluster: Cluster) -> None:
        first, *others = servers
        await lifecycle.create(cluster, mount.name, store=first, options={})
        for location in others:
            await stores.add(cluster, mount.name, location, {})

    def write(path: Path) -> None:
        with path.open("wb") as file:
            file.write(data)
            file.flush()
            os.fsync(file)

    def read(path: Path) -> None:
        if path.read_bytes() != data:
            raise RuntimeError(f"{path} does not contain what was written")

    def run(work: Callable[[Path], None], paths: Sequence[Path]) -> float:
        with cold_mount(layout, mount.name, mount), ThreadPoolExecutor(_THREADS) as pool:
            # The first files open the connections and grow the servers' buffers.
            list(pool.map(work, paths[:_THREADS]))
            with cpu_limit.limited(servers.values(), options.cores) as limited:
                before = [each.cpu_seconds() for each in limited]
                started = time.monotonic()
                list(pool.map(work, paths[_THREADS:]))
                seconds = time.monotonic() - started
                used = [each.cpu_seconds() - start for each, start in zip(limited, before, strict=True)]
        shares = " and ".join(f"{each / seconds / options.cores:.0%}" for each in used)
        report(f"{mount.name}, {work.__name__}: {seconds:.1f} s; the servers used {shares} of their limits")
        return len(paths[_THREADS:]) * _FILE_MIB / seconds

    data = os.urandom(_FILE_MIB * MiB)
    on_cluster(layout, create)
    files = [mount / str(number) for number in range(_THREADS + options.mib * len(servers) // _FILE_MIB)]
    return [run(write, files), run(read, files)]


async def _check_free_map(cluster: Cluster, filesystem: str, volume: str, objects: int) -> repair.Report:
    """Add small objects to a file system's first store, and check the volume of that store."""
    async with lifecycle.admin_access(cluster, filesystem) as (grant, _):
        store = grant.stores(cluster).client(0)
        numbers = iter(range(objects))

        async def fill() -> None:
            for number in numbers:
                await store.put(f"{0:016x}/{number}", b"x")

        await gather_or_cancel(fill() for _ in range(_CONCURRENT_PUTS))
    async with maintenance.open_exclusively(cluster, volume) as blocks:
        return await repair.check(blocks, volume, data=False)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.fs.stores", description=__doc__)
    parser.add_argument("--cores", type=float, default=0.04, help="CPU limit of each object server")
    parser.add_argument("--mib", type=int, default=128, help="MiB to write and read for each store")
    parser.add_argument("--objects", type=int, default=5000, help="small objects for the check of the free map")
    parser.add_argument("--dir", type=Path, help="directory on the disk to measure (default: the temporary directory)")
    parser.add_argument("--output", type=Path, default=ROOT / "build" / "stores.json")
    options = parser.parse_args()
    if options.cores < 0.01 or not 32 <= options.mib <= 256 or not 0 <= options.objects <= 100_000:
        parser.error("--cores must be at least 0.01, --mib from 32 to 256, and --objects at most 100000")
    require()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    report = progress()
    pids = list[int]()
    with (
        workspace(options.dir, report) as directory,
        benchmark_cluster(directory, report, disk_size=3 * GiB) as cluster,
    ):
        layout = asyncio.run(cluster.playground.up(PlaygroundOptions(files=True), timeout=TIMEOUT))
        with (
            volume_store(layout, "first", GiB, on_started=pids.append) as first,
            volume_store(layout, "second", GiB, on_started=pids.append) as second,
        ):
            one = _measure(layout, directory / "one-store", {first: pids[0]}, options, report)
            two = _measure(layout, directory / "two-stores", {first: pids[0], second: pids[1]}, options, report)
            checked = on_cluster(layout, lambda client: _check_free_map(client, "one-store", "/first", options.objects))
    rows = [
        Row.ratio(f"{what}, two stores / one", with_two, with_one, "MiB/s", _GOAL, at_least=True)
        for what, with_two, with_one in zip(("write", "cold read"), two, one, strict=True)
    ]
    output.write(options.output, [*({**asdict(row), "met": row.met} for row in rows), asdict(checked)])
    for row in rows:
        print("  ".join(row.cells()))
    if checked.index_problems:
        raise SystemExit(f"the store's index is damaged: {checked.index_problems}")
    print(f"the free map of {checked.objects:,} objects was rebuilt and compared in {checked.free_map_seconds:.3f} s")
    sys.exit(not all(row.met for row in rows))


if __name__ == "__main__":
    main()
