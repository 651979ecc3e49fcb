"""Let one tenant do at random whatever its PVCs allow, next to a neighbour in the same small store."""

import errno
import itertools
import os
import random
import secrets
import shutil
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from curve_storage.client.cluster import Cluster
from curve_storage.errors import SnapshotSpaceFull
from curve_storage.fs.admin import quotas
from curve_storage.fs.admin import space as admin_space
from curve_storage.fs.maintenance import trash
from curve_storage.fs.maintenance.session import MaintenanceSession, open_session
from curve_storage.fs.maintenance.view import View
from curve_storage.fs.protocol.model import QuotaUsage, SpaceUsage
from curve_storage.fs.snapshots import capture, catalog, restore
from curve_storage.telemetry.claims import labels_for
from curve_storage.units import KiB, MiB
from tests.integration.fs.cluster import FsPlayground, MountedFilesystem, until, until_data

pytestmark = [pytest.mark.etcd, pytest.mark.root, pytest.mark.timeout(900), pytest.mark.slow]

STORE_SIZE = 96 * MiB
"""The tenant's snapshots and trash would fill this many times over."""
CLAIM_SIZE = 8 * MiB
MAX_CLAIMS = 2
"""The number of PVCs that the tenant's ResourceQuota allows."""
STEPS = 240
ACTIONS = Counter(write=8, snapshot=5, replace=2, job=2, small=1, discard=1, truncate=1, remove=1, forget=1)
MAX_WAIT_SECONDS = 5.0
LARGE_SIZE = 52 * MiB
"""A PVC of this size fills the store if it overwrites all of its data after a snapshot."""
PART_SIZE = 256 * KiB


class Namespace:
    """Creates and deletes the PVCs and snapshots of one namespace, as the CSI driver does."""

    def __init__(self, files: FsPlayground, filesystem: str, name: str, mount: Path) -> None:
        self.mount = mount
        self.claims: list[str] = []
        self.trashed: list[str] = []
        self.deletions = 0
        self._files = files
        self._filesystem = filesystem
        self._name = name
        self._numbers = itertools.count()

    def new_name(self) -> str:
        return f"{self._name}-{next(self._numbers)}"

    def in_session(self, work: Callable[[MaintenanceSession], Awaitable[Any]]) -> Any:
        async def run(cluster: Cluster) -> Any:
            async with open_session(cluster, self._filesystem) as session:
                return await work(session)

        return self._files.on_cluster(run)

    def create(
        self, fill: Callable[[MaintenanceSession, restore.Target], Awaitable[Any]] | None = None, size: int = CLAIM_SIZE
    ) -> Path:
        name = self.new_name()
        if fill is None:
            self._files.on_cluster(lambda cluster: quotas.create(cluster, self._filesystem, name, max_bytes=size))

        async def finish(session: MaintenanceSession) -> None:
            if fill is not None:
                await fill(session, restore.Target(name))
            directory = await quotas.get(session.metadata, self._filesystem, name)
            await quotas.set_labels(session.metadata, directory, labels_for(self._name, name, name))

        self.in_session(finish)
        self.claims.append(name)
        return self.mount / name

    def delete(self, name: str, *, to_trash: bool = True) -> None:
        self._files.on_cluster(lambda cluster: quotas.delete(cluster, self._filesystem, name, to_trash=to_trash))
        self.claims.remove(name)
        self.deletions += 1
        self.trashed += [name] if to_trash else []

    def make_room(self, keep: str) -> None:
        """Delete a PVC if the namespace may not have another one."""
        if len(self.claims) == MAX_CLAIMS:
            self.delete(next(each for each in self.claims if each != keep))


def write(path: Path, data: bytes, offset: int = 0) -> None:
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT)
    try:
        os.pwrite(descriptor, data, offset)
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def try_write(path: Path, data: bytes, offset: int) -> bool:
    """Return whether write(2) accepts the data. If it does, fsync must succeed."""
    with path.open("r+b", buffering=0) as file:
        try:
            os.pwrite(file.fileno(), data, offset)
        except OSError as error:
            assert error.errno == errno.ENOSPC
            return False
        os.fsync(file.fileno())
    return True


def take_step(tenant: Namespace, snapshots: list[str], rng: random.Random) -> None:
    claim = rng.choice(tenant.claims)
    path = tenant.mount / claim / rng.choice("ab")
    match rng.choice(list(ACTIONS.elements())):
        case "write":
            write(path, rng.randbytes(3 * MiB), rng.choice((0, 0, 1, MiB)))
        case "small":
            for number in range(10):
                write(path.with_name(str(number)), rng.randbytes(12 * KiB))
        case "discard" if path.exists():
            subprocess.run(["fallocate", "--punch-hole", "-o", "4096", "-l", str(2 * MiB), path], check=True)
        case "truncate" if path.exists():
            os.truncate(path, rng.choice((0, 1)))
        case "remove":
            path.unlink(missing_ok=True)
        case "snapshot":
            name = tenant.new_name()
            tenant.in_session(lambda session: capture.create(session, name, claim))
            snapshots.append(name)
        case "forget" if snapshots:
            name = snapshots.pop(rng.randrange(len(snapshots)))
            tenant.in_session(lambda session: catalog.delete(session.metadata, name))
        case "job":
            tenant.make_room(keep=claim)
            write(tenant.create() / "a", rng.randbytes(CLAIM_SIZE // 2))
        case "replace":
            tenant.make_room(keep=claim)
            sources = [None, lambda session, target: restore.clone(session, claim, target)]
            if snapshots:
                sources.append(lambda session, target: restore.restore(session, rng.choice(snapshots), target))
            tenant.create(rng.choice(sources))


def overwrite_after_snapshot(
    tenant: Namespace, neighbour: Namespace, rng: random.Random, show_usage: Callable[[], str]
) -> None:
    """Fill a large PVC, take a snapshot, keep overwriting the data while the neighbour works, and delete both."""
    claim = tenant.create(size=LARGE_SIZE)
    contents = {claim / str(number): bytearray(rng.randbytes(MiB)) for number in range(LARGE_SIZE // MiB)}
    for path, data in contents.items():
        write(path, bytes(data))
    tenant.in_session(lambda session: capture.create(session, "large", claim.name))
    # Each part is one request, which is accepted or refused as a whole.
    parts = [(path, offset) for path in contents for offset in range(0, MiB, PART_SIZE)]
    rng.shuffle(parts)

    def overwrite_until_refused() -> bool:
        while True:
            assert parts, "the PVC must not be able to overwrite all of its data"
            path, offset = parts[-1]
            if not try_write(path, data := rng.randbytes(PART_SIZE), offset):
                return True
            contents[path][offset : offset + PART_SIZE] = data
            parts.pop()

    until_data(lambda: overwrite_until_refused() and "Delete some of those snapshots" in show_usage())
    # Between two deletions, the neighbour creates and fills a PVC.
    deletions = neighbour.deletions
    until_data(lambda: overwrite_until_refused() and neighbour.deletions >= deletions + 2, 120)
    assert all(path.read_bytes() == data for path, data in contents.items())
    tenant.in_session(lambda session: catalog.delete(session.metadata, "large"))
    until_data(lambda: try_write(claim / "0", bytes(PART_SIZE), 0))
    tenant.delete(claim.name, to_trash=False)


def work_within_quota(neighbour: Namespace, stop: threading.Event) -> float:
    """Overwrite a file, and create and fill PVCs, until `stop` is set. Return the longest wait in seconds."""
    waits: list[float] = []

    def timed(action: Callable[..., Any], *arguments: Any) -> Any:
        started = time.monotonic()
        result = action(*arguments)
        waits.append(time.monotonic() - started)
        return result

    path = neighbour.create() / "file"
    for number in itertools.takewhile(lambda _: not stop.wait(0.5), itertools.count()):
        timed(write, path, data := os.urandom(MiB))
        assert timed(path.read_bytes) == data
        if not number % 10:
            claim = timed(neighbour.create)
            timed(write, claim / "file", os.urandom(CLAIM_SIZE - MiB))
            # In the trash, these would push the neighbour's older entries out of its share.
            timed(partial(neighbour.delete, claim.name, to_trash=False))
    return max(waits)


async def metaserver_bytes(session: MaintenanceSession) -> int:
    """Return the size of the file system's keys and values."""
    view = View(session.metadata, 0, secrets.randbits(63))
    sizes = [len(key) + len(value) async for pairs in view.read([(b"A", b"~")]) for key, value in pairs]
    await view.close()
    return sum(sizes)


def test_tenant_takes_neither_space_nor_trash_from_its_neighbour(files: FsPlayground) -> None:
    store = files.folder / "tenants-store"
    store.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={STORE_SIZE}", "store", store], check=True)
    try:
        with files.made("tenants", store=str(store)) as mounted:
            run_tenants(files, mounted)
    finally:
        subprocess.run(["umount", "--lazy", store], check=True)


def run_tenants(files: FsPlayground, mounted: MountedFilesystem) -> None:
    comparisons: list[tuple[int, int]] = []

    def report() -> admin_space.SpaceReport:
        return files.on_cluster(lambda cluster: admin_space.report(cluster, mounted.name))

    def charges_are_correct() -> bool:
        found = report()
        used = files.on_cluster(lambda cluster: quotas.usages(cluster, mounted.name))
        owners = [(each.usage, used.get(name, QuotaUsage())) for name, each in found.directories.items()]
        owners += [(kept, directory.usage) for directory, kept in found.deleted]
        charged = sum(kept.allocated_bytes(usage.files) + kept.held_bytes for kept, usage in owners)
        measured = shutil.disk_usage(mounted.objects).used + tenant.in_session(metaserver_bytes)
        comparisons.append((charged, measured))
        return charged == pytest.approx(measured, rel=0.05)

    async def empty_trash(session: MaintenanceSession) -> None:
        await trash.purge(session.metadata, await trash.list_items(session.metadata))

    files.curve("fs", "trash", "enable", mounted.name)
    tenant = Namespace(files, mounted.name, "tenant", mounted.one)
    neighbour = Namespace(files, mounted.name, "neighbour", mounted.other)
    write(thesis := neighbour.create() / "thesis", os.urandom(MiB))
    thesis.unlink()
    write(contracts := neighbour.create() / "contracts", os.urandom(MiB))
    neighbour.delete(contracts.parent.name)
    tenant.create()
    until(lambda: report().limit)

    rng = random.Random(1)
    snapshots = list[str]()
    refusals = Counter[str]()
    stop = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        longest_wait = pool.submit(work_within_quota, neighbour, stop)
        try:
            overwrite_after_snapshot(tenant, neighbour, rng, lambda: files.curve("fs", "usage", mounted.name).stdout)
            for step in range(STEPS):
                try:
                    take_step(tenant, snapshots, rng)
                except SnapshotSpaceFull:
                    refusals["snapshot"] += 1
                except OSError as error:
                    assert error.errno == errno.ENOSPC
                    refusals["write"] += 1
                if not step % 10:
                    # The two figures are read at different moments, while the neighbour and the worker continue.
                    until_data(charges_are_correct, 10)
        finally:
            stop.set()
            print("MiB charged/measured:", *(f"{one / MiB:.1f}/{other / MiB:.1f}" for one, other in comparisons))
    in_trash = {each["path"] for each in files.data("fs", "trash", "list", mounted.name)}
    purged = [name for name in tenant.trashed if f"/{name}" not in in_trash]
    print(f"refusals: {dict(refusals)}; PVCs purged early: {len(purged)}; longest wait: {longest_wait.result():.1f} s")
    assert longest_wait.result() <= MAX_WAIT_SECONDS
    assert refusals["snapshot"] and purged, "the tenant must have reached its limits and run the store short"
    assert {f"/{thesis.parent.name}/thesis", f"/{contracts.parent.name}"} <= in_trash
    shown = files.data("fs", "usage", mounted.name)
    assert shown["held_bytes"] > CLAIM_SIZE and any(each["held_bytes"] for each in shown["deleted_trees"])
    assert "DELETED TREE" in files.curve("fs", "usage", mounted.name).stdout
    files.curve("fs", "quota", mounted.name, "--directory", tenant.claims[0], "--snapshot-space-percent", 0)
    with pytest.raises(SnapshotSpaceFull, match="allows 0"):
        tenant.in_session(lambda session: capture.create(session, "refused", tenant.claims[0]))
    files.curve("fs", "fsck", mounted.name, "--data")

    for name in snapshots:
        tenant.in_session(lambda session, name=name: catalog.delete(session.metadata, name))
    for namespace in (tenant, neighbour):
        for name in list(namespace.claims):
            namespace.delete(name)
    tenant.in_session(empty_trash)
    until_data(lambda: report().usage == SpaceUsage() and not list(mounted.objects.glob("*/*")))
