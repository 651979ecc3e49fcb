"""A PVC with 2 million files: snapshot, orphan scan, deletion.

The MDS, three metaservers and the maintenance worker are real. The PVC is filled with the commands of a restore. Each
file has one slice, which is in an object for every tenth file and inline for the others. Meanwhile another process
creates, looks up and removes files in a second PVC of the same partition, and records how long each request takes.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import multiprocessing
import stat
import time
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

from bench.harness.cluster import benchmark_cluster, progress, workspace
from bench.harness.fs_cluster import on_cluster, read_metric, wait_until
from bench.scale.report import Report
from curve_storage.client.cluster import Cluster
from curve_storage.fs.admin import lifecycle, quotas
from curve_storage.fs.maintenance import orphans
from curve_storage.fs.maintenance.session import open_session
from curve_storage.fs.protocol.checksums import encode_checksums
from curve_storage.fs.protocol.model import ROOT_INO, Slice, SliceObjects
from curve_storage.fs.protocol.requests.directories import CreateInode, Lookup, Remove
from curve_storage.fs.protocol.requests.gc import GetGcWork
from curve_storage.fs.protocol.requests.restores import AddRestoredItems, BeginRestore, FinishRestore
from curve_storage.fs.protocol.requests.sessions import EvictSession
from curve_storage.fs.protocol.snapshots import TreeInode, TreeItem, TreeSlice
from curve_storage.fs.snapshots import capture, catalog
from curve_storage.fs.snapshots.tree_reader import ITEMS_PER_PAGE
from curve_storage.playground.layout import PlaygroundLayout
from curve_storage.units import GiB

_NAME = "scale"
_FILES_PER_DIRECTORY = 1000
_FILES_PER_OBJECT = 10
_FILES_PER_SESSION = 100_000
_DATA = b"0123456789abcdef"
_ORPHANS = 100
_RETENTION = 86400
"""Seconds for which removed files are kept. It outlasts the run, so that only the large PVC's files become due."""
_PROBE_INTERVAL = 0.02


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--files", type=int, default=2_000_000, help="the number of files in the large PVC")
    parser.add_argument("--dir", type=Path, help="directory on the disk to use (default: the temporary directory)")


def _generate(top: int, files: int, objects: Path) -> Iterator[TreeItem]:
    """Yield the items of the large PVC, and write their objects to the store's directory."""
    indexes, parent, checksums = itertools.count(1), 0, encode_checksums(_DATA)
    yield TreeInode(0, 0, b"", stat.S_IFDIR | 0o777, 0, 0, 1, 1, 1, 0)
    for number in range(files):
        if not number % _FILES_PER_DIRECTORY:
            parent = next(indexes)
            yield TreeInode(parent, 0, b"%d" % number, stat.S_IFDIR | 0o755, 0, 0, 1, 1, 1, 0)
        index, name = next(indexes), b"file-%08x" % (number * 0x9E3779B1 % (1 << 32))
        yield TreeInode(index, parent, name, stat.S_IFREG | 0o644, 0, 0, 1, 1, 1, len(_DATA))
        if number % _FILES_PER_OBJECT:
            yield TreeSlice(index, top + index, Slice(0, len(_DATA), data=_DATA))
            continue
        stored = SliceObjects(1 + number // _FILES_PER_SESSION, number, checksums)
        path = objects / stored.name(top + index, 0)
        if not number % _FILES_PER_SESSION:
            path.parent.mkdir()
        path.write_bytes(_DATA)
        yield TreeSlice(index, top + index, Slice(0, len(_DATA), stored))


async def _create(cluster: Cluster, store: Path) -> None:
    store.mkdir()
    await lifecycle.create(cluster, _NAME, store=str(store), options={}, retention=_RETENTION)
    await quotas.create(cluster, _NAME, "other", max_bytes=0)


async def _fill(cluster: Cluster, files: int) -> None:
    async with open_session(cluster, _NAME) as session:
        metadata, objects = session.metadata, Path(session.stores.client(0).where)
        inodes = 1 + files + -(-files // _FILES_PER_DIRECTORY)
        (top,) = (await metadata.execute(ROOT_INO, BeginRestore(inodes))).inos
        items = _generate(top, files, objects)
        while page := list(itertools.islice(items, ITEMS_PER_PAGE)):
            await metadata.execute(top, AddRestoredItems(top, page, borrow=False))
        await metadata.execute(top, FinishRestore(top, b"large", time.time_ns(), 0, 0, ""))
        for number in range(_ORPHANS):
            (objects / SliceObjects(1, files + number).name(top, 0)).write_bytes(_DATA)
    async with lifecycle.admin_access(cluster, _NAME) as (_, metadata):
        for session_id in range(1, 2 + files // _FILES_PER_SESSION):
            await metadata.execute(ROOT_INO, EvictSession(session_id))


async def _snapshot(cluster: Cluster, files: int, report: Report) -> None:
    async with open_session(cluster, _NAME) as session:
        snapshot = await capture.create(session, "first", "large")
    report.check("the snapshot has all files", snapshot.trees[0].inodes > files)


async def _scan(cluster: Cluster, report: Report) -> None:
    async with open_session(cluster, _NAME) as session:
        found = await orphans.collect(session)
    # The scan's Bloom filter may hide a few orphans until the next scan.
    report.check("the scan deletes the orphans, and nothing else", 0.9 * _ORPHANS <= found.objects <= _ORPHANS)


async def _delete(cluster: Cluster) -> None:
    """Delete the large PVC and its snapshot, and wait until the worker has removed their metadata."""
    async with lifecycle.admin_access(cluster, _NAME) as (_, metadata):
        await catalog.delete(metadata, "first")
        while await catalog.list_all(metadata, unnamed=True):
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
    log, files = progress(), arguments.files
    with (
        workspace(arguments.dir, log) as directory,
        benchmark_cluster(directory, log, pool_size=GiB, volumehost=False, sparse=True, metaservers=3) as cluster,
        ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool,
    ):
        layout, running = cluster.playground.layout(), directory / "running"
        on_cluster(layout, partial(_create, store=directory / "store"))
        steps: dict[str, Callable[[Cluster], Awaitable[None]]] = {
            f"restore of {files:,} files": partial(_fill, files=files),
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
