"""Test snapshots and clones, and their how-to guide, on real mounts."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from curve_storage.client.cluster import Cluster
from curve_storage.errors import InUse
from curve_storage.fs.admin import fsck, lifecycle, partitions, quotas, snapshot_list
from curve_storage.fs.maintenance.session import open_session
from curve_storage.fs.snapshots import capture, catalog, restore
from curve_storage.units import KiB
from tests.integration.fs.cluster import METASERVERS, FsPlayground, MountedFilesystem, until, until_data
from tests.integration.fs.test_maintenance import follow

pytestmark = [pytest.mark.etcd, pytest.mark.root, pytest.mark.timeout(400), pytest.mark.slow]
CLAIMS = ("even", "odd")
FILES = 40


def content(number: int) -> bytes:
    return number.to_bytes(8) * 2500


def write_numbers(mount: Path, completed: list[int], stop: threading.Event) -> None:
    """Write number N to the file N % FILES, by replacing the files in one round and overwriting them in the next."""
    while not stop.is_set():
        number = len(completed)
        path = mount / CLAIMS[number % 2] / str(number % FILES)
        if number // FILES % 2:
            with path.open("r+b", buffering=0) as file:
                file.write(content(number))
        else:
            path.with_name("new").write_bytes(content(number))
            path.with_name("new").rename(path)
        completed.append(number)


def test_every_restored_snapshot_is_a_prefix_and_the_store_ends_empty(
    files: FsPlayground, mounted: MountedFilesystem
) -> None:
    async def prepare(cluster: Cluster) -> None:
        await partitions.grow(cluster, mounted.name, 3)
        for claim in CLAIMS:
            await quotas.create(cluster, mounted.name, claim, max_bytes=0)

    async def take(name: str, source: str | None, cluster: Cluster) -> None:
        async with open_session(cluster, mounted.name) as session:
            await capture.create(session, name, source)

    async def restore_without_the_sources(cluster: Cluster) -> None:
        await delete_directories(cluster)
        async with open_session(cluster, mounted.name) as session:
            for snapshot in await snapshot_list.list_all(session.metadata):
                await restore.restore(session, snapshot.name, restore.Target(snapshot.name))
                await catalog.delete(session.metadata, snapshot.name)
        assert (await fsck.run(cluster, mounted.name)).findings == []

    async def delete_directories(cluster: Cluster) -> None:
        for name in await quotas.usages(cluster, mounted.name):
            await quotas.delete(cluster, mounted.name, name, to_trash=False)

    files.on_cluster(prepare)
    completed = []
    stop = threading.Event()
    taken = []
    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write_numbers, mounted.one, completed, stop)
        try:
            for turn, source in enumerate((None, "even", None, "odd", None, None)):
                awaited = len(completed) + FILES + 7
                until(lambda awaited=awaited: len(completed) > awaited or writer.done())
                if turn == 2:
                    files.kill(METASERVERS[0])
                elif turn == 4:
                    files.kill(files.data_process(mounted.one))
                taken.append((f"s{turn}", source, completed[-1]))
                files.on_cluster(partial(take, f"s{turn}", source))
        finally:
            stop.set()
        writer.result()
    # If the process died while it awaited a commit, its successor has uploaded that data again. The second copy counts
    # as an orphan only once the successor has been replaced too. A listing waits for the takeover of its partition.
    files.kill(files.data_process(mounted.one))
    for claim in CLAIMS:
        assert os.listdir(mounted.one / claim)
    files.on_cluster(restore_without_the_sources)
    for name, source, at_least in taken:
        found = sorted(path.read_bytes() for path in mounted.other.glob(f"{name}*/[0-9]*"))
        last = max(at_least, int.from_bytes(found[-1][:8]))
        assert found == [content(n) for n in range(last + 1 - FILES, last + 1) if source in (None, CLAIMS[n % 2])]
    # The killed data process may have left an orphaned object, which the worker would collect only much later.
    files.curve("fs", "gc", mounted.name)
    files.on_cluster(delete_directories)
    until_data(lambda: not list(mounted.objects.glob("*/*")))


def test_guide_works_as_written_and_snapshots_survive_an_import(
    files: FsPlayground, mounted: MountedFilesystem, tmp_path: Path
) -> None:
    name = mounted.name
    old = os.urandom(100 * KiB)
    new = os.urandom(100 * KiB)
    run = partial(follow, files, name)
    files.on_cluster(lambda cluster: quotas.create(cluster, name, "project", max_bytes=0))
    (mounted.one / "project" / "file").write_bytes(old)
    assert "project-monday created" in run("snapshots", "Snapshot and restore a directory")
    assert (mounted.other / "project-monday" / "file").read_bytes() == old
    for directory in ("project", "project-monday", "."):
        (mounted.one / directory / "file").write_bytes(new)
    run("snapshots", "Clone a directory")
    run("snapshots", "Snapshot a whole file system")
    for directory in ("project-test", "project-old", "old-project", "old"):
        assert (mounted.other / directory / "file").read_bytes() == new
    assert 0 < files.data("fs", "usage", name)["held_bytes"] - len(old) < 16384, "the rest is metadata"

    files.curve("fs", "dump", name, tmp_path / "dump")
    files.curve("fs", "import", "with-snapshots", tmp_path / "dump", "--objects-of", name)
    with files.made("archive") as archive:
        follow(files, "with-snapshots", "snapshots", "Restore into another file system")
        assert (archive.one / "project" / "file").read_bytes() == old
    with pytest.raises(InUse, match="it has snapshots"):
        files.on_cluster(lambda cluster: lifecycle.delete(cluster, "with-snapshots"))
    files.curve("fs", "delete", "with-snapshots", "--yes", "--with-snapshots")

    until(lambda: files.worker_metric("curve_fs_snapshots", filesystem=name) == 2)
    run("snapshots", "Delete snapshots")
    until(lambda: not files.worker_metric("curve_fs_data_bytes", filesystem=name, state="held"))
    assert files.on_cluster(lambda cluster: fsck.run(cluster, name, read_data=True)).findings == []
