"""A large volume that is replicated to a standby site: the cost of a point with few changes, and a failover.

Finding the changes examines every chunk of the volume, however little it holds. The volume therefore gets one block in
each chunk, in sparse files, and costs about as much to examine as a completely written one.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from statistics import median

from bench.scale.report import Report
from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.cluster import Cluster
from curve_storage.client.config import ClientConfig
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, CHUNKS_PER_SEGMENT, GiB
from testkit.databases.replicated_database import NAME, get_status, wait_for
from testkit.playground.cluster import BenchmarkCluster, benchmark_cluster, progress, workspace

_PATH = "/large"
_CHANGED_BLOCKS = 100
_TIMEOUT_SECONDS = 600


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--gib", type=int, default=64, help="the allocated size of the volume")
    parser.add_argument("--points", type=int, default=3, help="the number of points to measure")
    parser.add_argument("--interval", type=int, default=60, help="the interval of the replication, in seconds")
    parser.add_argument("--directory", type=Path, help="where the playgrounds' sparse files are stored")


@asynccontextmanager
async def _open(site: BenchmarkCluster, path: str) -> AsyncIterator[BlockVolume]:
    layout = site.playground.layout()
    cluster = Cluster(ClientConfig(mds=layout.mds_addresses, tls=layout.tls))
    try:
        volume = await BlockVolume.open(cluster, path=path, timeout=_TIMEOUT_SECONDS)
        yield volume
        await volume.close()
    finally:
        await cluster.close()


async def _write(site: BenchmarkCluster, offsets: Sequence[int]) -> dict[int, bytes]:
    """Write a random block at each offset, and return the blocks by offset."""
    blocks = {offset: random.randbytes(BLOCK_SIZE) for offset in offsets}
    async with _open(site, _PATH) as volume:
        for first in range(0, len(offsets), CHUNKS_PER_SEGMENT):
            await gather_or_cancel(volume.write(at, blocks[at]) for at in offsets[first : first + CHUNKS_PER_SEGMENT])
    return blocks


async def _has_blocks(site: BenchmarkCluster, path: str, blocks: Mapping[int, bytes]) -> bool:
    async with _open(site, path) as volume:
        return all([bytes(await volume.read(at, BLOCK_SIZE)) == data for at, data in blocks.items()])


def _wait_for_changes(standby: BenchmarkCluster) -> float:
    """Wait for a point that was taken after this call, and return the seconds that its delivery took."""
    began_ms = time.time() * 1000
    point = wait_for(standby, lambda status: status.last_point.taken_ms > began_ms).last_point
    return time.time() - point.taken_ms / 1000


def measure(
    primary: BenchmarkCluster, standby: BenchmarkCluster, arguments: argparse.Namespace, report: Report
) -> None:
    chunks = range(0, arguments.gib * GiB, CHUNK_SIZE)
    interval = arguments.interval
    primary.curve("volume", "create", _PATH, "--size", f"{arguments.gib}Gi")
    with report.timed(f"write one block to each of {len(chunks):,} chunks"):
        asyncio.run(_write(primary, chunks))
    with report.timed("first copy"):
        standby.curve("replication", "create", NAME, "--standby")
        primary.curve("replication", "create", NAME, _PATH, f"--interval={interval}")
        wait_for(standby, lambda status: status.last_point.snapshot)
    _wait_for_changes(standby)

    changed = dict[int, bytes]()
    deliveries = list[float]()
    began = time.monotonic()
    cpu_before = primary.cpu_seconds()
    for _ in range(arguments.points):
        changed |= asyncio.run(_write(primary, random.sample(chunks, min(len(chunks), _CHANGED_BLOCKS))))
        deliveries.append(_wait_for_changes(standby))
    cores = (primary.cpu_seconds() - cpu_before) / (time.monotonic() - began)
    report.figure(f"delivery of {_CHANGED_BLOCKS} changed blocks, median", median(deliveries), "s")
    report.figure("the same, at worst", max(deliveries), "s", at_most=interval / 2)
    report.figure("CPU of the primary site meanwhile", cores, "cores")

    with report.timed("forced failover", at_most=30):
        standby.curve("replication", "promote", NAME, "--force")
    [copy] = get_status(standby).volumes
    report.check("the standby has all changes", asyncio.run(_has_blocks(standby, copy.path, changed)))


def run(arguments: argparse.Namespace, report: Report) -> None:
    log = progress()
    with ExitStack() as cleanup:
        directory = cleanup.enter_context(workspace(arguments.directory, log))
        primary, standby = (
            cleanup.enter_context(
                benchmark_cluster(
                    directory,
                    log,
                    disk_size=(arguments.gib * 3 // 2 + 8) * GiB,
                    sparse=True,
                    volumehost=False,
                    backup_store=str(directory / "store"),
                    suffix=suffix,
                )
            )
            for suffix in ("", "-standby")
        )
        measure(primary, standby, arguments, report)
