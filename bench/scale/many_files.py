"""A PVC with 2 million files: snapshot, orphan scan, deletion.

The MDS, three metaservers and the maintenance worker are real. The PVC's metadata is generated in the databases of the
stopped metaservers. Each file has one slice, which is in an object for every tenth file and inline for the others.
During each step, another process creates, looks up and removes files in a second PVC of the same partition, and records
how long each request takes.
"""

import argparse
import asyncio
import multiprocessing
import os
import shutil
import stat
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path

from bench.scale.report import Report
from curve_storage.client.cluster import Cluster
from curve_storage.fs.admin import lifecycle, quotas, snapshot_list
from curve_storage.fs.maintenance import orphans
from curve_storage.fs.maintenance.session import open_session
from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.metaserver.kv_store import KvStore, shared_cache
from curve_storage.fs.metaserver.raft_snapshot import DATABASE
from curve_storage.fs.protocol.model import ROOT_INO
from curve_storage.fs.protocol.requests.directories import CreateInode, Lookup, Remove
from curve_storage.fs.protocol.requests.gc import GetGcWork
from curve_storage.fs.protocol.requests.sessions import EvictSession
from curve_storage.fs.snapshots import capture, catalog
from curve_storage.playground.cluster import Playground, PlaygroundOptions
from curve_storage.playground.layout import PlaygroundLayout
from curve_storage.playground.processes import terminate
from curve_storage.units import GiB, MiB
from testkit.playground.cluster import UP_TIMEOUT, benchmark_cluster, progress, workspace
from testkit.playground.fs_cluster import on_cluster, read_metric, wait_until
from testkit.workloads.generated_files import FILES_PER_SESSION, ORPHANS, generate

_NAME = "scale"
_RETENTION = 86400
"""Seconds for which removed files are kept. It outlasts the run, so that only the large PVC's files become due."""
_PROBE_INTERVAL = 0.02


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--files", type=int, default=2_000_000, help="the number of files in the large PVC")
    parser.add_argument("--dir", type=Path, help="directory on the disk to use (default: the temporary directory)")


async def _create(cluster: Cluster, store: Path, files: int) -> tuple[int, Path]:
    """Create the file system with two empty PVCs, and return its ID and the directory of its objects."""
    store.mkdir()
    await lifecycle.create(cluster, _NAME, store=str(store), options={}, retention=_RETENTION)
    for name in ("other", "large"):
        await quotas.create(cluster, _NAME, name, max_bytes=0)
    async with lifecycle.admin_access(cluster, _NAME) as (grant, metadata):
        for session_id in range(1, 2 + files // FILES_PER_SESSION):
            await metadata.execute(ROOT_INO, EvictSession(session_id))
        return grant.filesystem.id, Path(grant.stores(cluster).client(0).where)


def _fill(playground: Playground, filesystem: int, files: int, objects: Path) -> None:
    """Stop the metaservers, generate the files in one replica, copy it over the others, and start them again."""
    for kind in ("fs-worker", "metaserver"):
        names = [name for name in playground.layout().state.processes if name.startswith(kind)]
        terminate(filter(None, map(playground.identity, names)), timeout=60)
        # Let all replicas apply the worker's last command.
        time.sleep(2)
    cache = shared_cache(64 * MiB)
    applied = {}
    states = set()
    for path in playground.directory.glob(f"metaserver*/copysets/*/{DATABASE}"):
        with closing(KvStore(path, cache)) as database:
            if state := Partition(database, filesystem, 0).get(keys.STATE):
                applied[path] = database.get(keys.APPLIED)
                states.add(state)
    if len(states) != 1:
        raise RuntimeError("the metaservers stopped before they had applied the same commands; run the case again")
    first, *others = applied
    with closing(KvStore(first, cache)) as database:
        generate(database, filesystem, files, objects)
        database.flush()
    for path in others:
        shutil.rmtree(path)
        shutil.copytree(first, path)
        with closing(KvStore(path, cache)) as database:
            database.write({keys.APPLIED: applied[path]})
            database.flush()
    os.sync()
    asyncio.run(playground.up(PlaygroundOptions(volumehost=False), timeout=UP_TIMEOUT))


async def _snapshot(cluster: Cluster, files: int, report: Report) -> None:
    async with open_session(cluster, _NAME) as session:
        snapshot = await capture.create(session, "first", "large")
    report.check("the snapshot has all files", snapshot.trees[0].inodes > files)


async def _scan(cluster: Cluster, report: Report) -> None:
    async with open_session(cluster, _NAME) as session:
        found = await orphans.collect(session)
    # The scan's Bloom filter may hide a few orphans until the next scan.
    report.check("the scan deletes the orphans, and nothing else", 0.9 * ORPHANS <= found.objects <= ORPHANS)


async def _delete(cluster: Cluster) -> None:
    """Delete the large PVC and its snapshot, and wait until the worker has removed their metadata."""
    async with lifecycle.admin_access(cluster, _NAME) as (_, metadata):
        await catalog.delete(metadata, "first")
        while await snapshot_list.list_all(metadata, unnamed=True):
            await asyncio.sleep(0.5)
        await quotas.delete(cluster, _NAME, "large", to_trash=False)
        while (await metadata.query(ROOT_INO, GetGcWork())).inodes_due:
            await asyncio.sleep(0.5)


def _use_other_claim(layout: PlaygroundLayout, running: Path) -> float:
    """Create the file `running`, send requests until it is removed, and return the seconds of the slowest one."""

    async def probe(cluster: Cluster) -> float:
        longest = 0.0
        async with open_session(cluster, _NAME) as session:
            metadata = session.metadata
            top = (await quotas.get(metadata, _NAME, "other")).ino
            requests: list[Callable[[], Awaitable[object]]] = [
                partial(metadata.execute, top, CreateInode(top, b"file", stat.S_IFREG | 0o644, 0, 0, 0, 1)),
                partial(metadata.query, top, Lookup(top, b"file")),
                partial(metadata.execute, top, Remove(top, b"file", False, 1)),
            ]
            running.touch()
            while running.exists():
                for request in requests:
                    began = time.monotonic()
                    await request()
                    longest = max(longest, time.monotonic() - began)
                    await asyncio.sleep(_PROBE_INTERVAL)
        return longest

    return on_cluster(layout, probe)


def run(arguments: argparse.Namespace, report: Report) -> None:
    log = progress()
    files = arguments.files
    with (
        workspace(arguments.dir, log) as directory,
        benchmark_cluster(directory, log, disk_size=GiB, volumehost=False, sparse=True, metaservers=3) as cluster,
        ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool,
    ):
        create = partial(_create, store=directory / "store", files=files)
        filesystem, objects = on_cluster(cluster.playground.layout(), create)
        with report.timed(f"generation of {files:,} files"):
            _fill(cluster.playground, filesystem, files, objects)
        layout = cluster.playground.layout()
        running = directory / "running"
        steps: dict[str, Callable[[Cluster], Awaitable[None]]] = {
            "snapshot": partial(_snapshot, files=files, report=report),
            "orphan scan": partial(_scan, report=report),
            "deletion": _delete,
        }
        for name, step in steps.items():
            longest = pool.submit(_use_other_claim, layout, running)
            try:
                wait_until(running.exists, "the other PVC's client")
                with report.timed(name):
                    on_cluster(layout, step)
            finally:
                running.unlink(missing_ok=True)
            report.figure(f"{name}: slowest request of another PVC", longest.result(), "s", at_most=1)
        for daemon in layout.state.processes:
            if daemon.startswith(("metaserver", "fs-worker")):
                lag = read_metric(layout, daemon, "curve_event_loop_longest_lag_seconds")
                report.figure(f"longest lag of the event loop of {daemon}", lag, "s")
