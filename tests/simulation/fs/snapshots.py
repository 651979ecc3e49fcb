"""Take, restore and delete snapshots while each mount numbers its writes across the files of two quota directories.

Every restored snapshot must show a prefix of each mount's writes that includes those completed before it began.
"""

import asyncio
import itertools
import os
import random
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import pytest

from curve_storage.client.cluster import Cluster
from curve_storage.errors import Aborted, CurveError, DeadlineExceeded, Fenced
from curve_storage.fs.admin import lifecycle, paths, quotas, snapshot_list
from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.maintenance import garbage
from curve_storage.fs.maintenance.session import MaintenanceSession, open_session
from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.protocol.model import ROOT_INO
from curve_storage.fs.protocol.requests.attributes import PeekInode
from curve_storage.fs.protocol.requests.base import MAX_PAGE_ITEMS
from curve_storage.fs.protocol.requests.directories import ListDirectory, ListedEntry
from curve_storage.fs.protocol.requests.leases import LEASE_TTL
from curve_storage.fs.protocol.requests.slices import GetSlices
from curve_storage.fs.protocol.requests.snapshots import AddSnapshotPage
from curve_storage.fs.snapshots import capture, catalog, cleanup, restore
from tests.simulation.cluster.checker import LinearizabilityError
from tests.simulation.cluster.world import ClientMachine
from tests.simulation.fs.kernel import Kernel
from tests.simulation.fs.workload import Workload
from tests.simulation.fs.world import FILESYSTEM, FileNode, FilesWorld

_CLAIMS = ("even", "odd")
_FILES = 6
"""Write number N goes to the file N % _FILES, in the quota directory N % 2."""
_LEFTOVERS = (keys.UNNAMED_SNAPSHOT, keys.SNAPSHOT_PAGE, keys.SHARED, keys.CAPTURED, keys.RESTORE, keys.DELETED_DIR)


def _content(number: int) -> bytes:
    """Return the data of a write. Two of the files are small enough to stay inline."""
    return number.to_bytes(8) * (2500 if number % 3 else 250)


@dataclass
class _Observation:
    """One snapshot: when it was taken, each mount's last write before that, and the writes that its restore shows."""

    claims: tuple[str, ...]
    completed: dict[int, int]
    ended: int = 0
    line: int = 0
    found: dict[int, set[int]] = field(default_factory=dict)


class SnapshotWorkload(Workload):
    """Runs a numbering writer in each mount, next to the usual programs."""

    def __init__(self, world: FilesWorld, nodes: int, *, patient: bool, busy: bool) -> None:
        super().__init__(world, nodes, patient=patient, busy=busy)
        self.pace = 0.7
        self._taker = _SnapshotTaker(world)
        # As one of the workers, it is crashed and paused at random steps.
        world.workers.append(self._taker)  # type: ignore[arg-type]
        self._leftovers: dict[int, bool] = {}
        world.ledger.after_command = self._find_leftovers

    def _find_leftovers(self, partition: Partition) -> None:
        if self.world.calm:
            self._leftovers[partition.number] = any(partition.scan_prefix(kind, 1) for kind in _LEFTOVERS)

    async def work(self, node: FileNode) -> None:
        if node is self.world.nodes[0] and 0 not in self.prepared:
            cluster = self._taker.cluster(node.programs)
            await quotas.create(cluster, FILESYSTEM, "script", max_bytes=0)
            async with open_session(cluster, FILESYSTEM) as session:
                await self._force_races(node.kernel, session)
        writer = asyncio.create_task(self._write(node.kernel, node.mount))
        await super().work(node)
        self.verified.discard(node.mount)
        await writer
        while not self._taker.finished or any(self._leftovers.values()):
            await asyncio.sleep(0.5)
        self.verified.add(node.mount)

    async def _force_races(self, kernel: Kernel, session: MaintenanceSession) -> None:
        """Before the faults start, clone a file whose write is still in a journal, and truncate it during the clone."""
        store = self.world.store
        metadata = session.metadata
        execute = session.metadata.execute
        top = (await kernel.lookup(ROOT_INO, b"script")).node
        for number in itertools.count():
            _, handle = await kernel.create(top, b"%d" % number, 0, os.O_RDWR)
            await kernel.write_through(handle, 0, data := number.to_bytes(8) * 2500)
            await kernel.sync(handle)
            if (await metadata.query(top, PeekInode(handle.node))).inode.lease:
                break
            await asyncio.sleep(0.1)
        await kernel.write_through(handle, len(data), data)
        # The journal cannot be sent before its data has been uploaded.
        store.away = True
        self.world.scheduler.later(1.0, lambda: setattr(store, "away", False))
        await kernel.flush(handle)

        async def truncate_first(ino: int, command: Any, **options: Any) -> Any:
            if isinstance(command, AddSnapshotPage):
                await kernel.truncate(handle.node, 0)
                await kernel.sync(handle)
                await garbage.collect(session, early=True)
            return await execute(ino, command, **options)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(metadata, "execute", truncate_first)
            await restore.clone(session, "script", restore.Target("clone"))
        await kernel.release(handle)
        if (await paths.resolve(metadata, f"clone/{number}")).size != 2 * len(data):
            self.world.fail("a clone lacks a write to a file that was closed before")
        # The ledger fails the run if this deletes an object of the clone.
        await cleanup.run(metadata)
        await garbage.collect(session, early=True)

    async def _write(self, kernel: Kernel, mount: int) -> None:
        while not self._taker.has_claims:
            await asyncio.sleep(0.2)
        tops = [await kernel.lookup(ROOT_INO, claim.encode()) for claim in _CLAIMS]
        # A mount that has been cut off may lose its journal, and with it the directories.
        with suppress(OSError):
            directories = [(await kernel.mkdir(top.node, b"%d" % mount, 0)).node for top in tops]
            for directory in directories:
                await kernel.sync_directory(directory)
            for number in itertools.takewhile(lambda _: not self.world.calm, itertools.count()):
                directory = directories[number % 2]
                name = b"%d" % (number % _FILES)
                if in_place := number >= _FILES and self.rng.random() < 0.5:
                    handle = await kernel.open((await kernel.lookup(directory, name)).node, os.O_RDWR)
                else:
                    _, handle = await kernel.create(directory, b"new", 0, os.O_RDWR)
                await kernel.write_through(handle, 0, _content(number))
                await kernel.flush(handle)
                await kernel.release(handle)
                if not in_place:
                    await kernel.rename(directory, b"new", directory, name, 0)
                self._taker.completed[mount] = number
                await asyncio.sleep(self.rng.uniform(0.0, 0.02 if self._taker.is_taking and number % 8 else 1.0))

    def check(self) -> None:
        super().check()
        for seen in self._taker.observations:
            # Such a mount's unsynced changes may have been lost, or applied late, in the file system itself.
            silences = self.world.history.silences
            silent = {each.mount for each in silences if each.start <= seen.ended and each.seconds > LEASE_TTL / 2}
            for mount in sorted((seen.found.keys() | seen.completed.keys()) - silent):
                found = seen.found.get(mount, set())
                last = max([seen.completed.get(mount, -1), *found])
                expected = {n for n in range(max(0, last + 1 - _FILES), last + 1) if _CLAIMS[n % 2] in seen.claims}
                if found != expected:
                    what = f"a snapshot has the writes {sorted(found)} of mount {mount} instead of {sorted(expected)}"
                    raise LinearizabilityError(what, seen.line)
                self.world.counts["prefixes verified"] += bool(found)


class _SnapshotTaker(ClientMachine):
    """Takes snapshots and restores them later. When the faults end, it deletes all that it has made."""

    world: FilesWorld

    def __init__(self, world: FilesWorld) -> None:
        super().__init__(world, "snapshots")
        self.completed: dict[int, int] = {}
        self.observations: list[_Observation] = []
        self.has_claims = self.is_taking = self.finished = False
        self._rng = random.Random(world.rng.getrandbits(64))
        self._names = map(str, itertools.count())
        self._unverified: dict[str, _Observation] = {}

    async def work(self, cluster: Cluster) -> None:
        while not self.finished:
            try:
                await self._step(cluster)
            except CurveError as error:
                if not (error.retryable or isinstance(error, Aborted | DeadlineExceeded | Fenced)):
                    raise
            self.is_taking = False
            await asyncio.sleep(self._rng.uniform(0.1, 2.0))

    async def _step(self, cluster: Cluster) -> None:
        if not self.has_claims:
            for claim in _CLAIMS:
                await quotas.create(cluster, FILESYSTEM, claim, max_bytes=0)
            self.has_claims = True
        elif len(self._unverified) > (0 if self.world.calm else 1):
            await self._verify(cluster, self._rng.choice(list(self._unverified)))
        elif self.world.calm:
            await self._delete_snapshots(cluster)
            await self._delete_copies(cluster)
            self.finished = True
        else:
            await self._take(cluster, next(self._names), self._rng.choice((None, None, *_CLAIMS)))

    async def _take(self, cluster: Cluster, name: str, source: str | None) -> None:
        async with open_session(cluster, FILESYSTEM) as session:
            # The writers now work in bursts. Begin the snapshot during one.
            self.is_taking, before = True, dict(self.completed)
            while self.completed == before and not self.world.calm:
                await asyncio.sleep(0.02)
            seen = _Observation((source,) if source else _CLAIMS, dict(self.completed))
            await capture.create(session, name, source)
            seen.ended, self._unverified[name] = self.world.history.now(), seen
            seen.line = len(self.world.trace)

    async def _verify(self, cluster: Cluster, name: str) -> None:
        seen = self._unverified[name]
        async with open_session(cluster, FILESYSTEM) as session:
            for claim in seen.claims:
                await restore.restore(session, name, restore.Target(f"{name}-{claim}"), tree=claim)
                await self._read(session.metadata, f"{name}-{claim}", seen)
        self.observations.append(self._unverified.pop(name))
        for delete in self._rng.sample([self._delete_snapshots, self._delete_copies], 2):
            await delete(cluster)

    async def _read(self, metadata: MetadataClient, path: str, seen: _Observation) -> None:
        async def entries(ino: int) -> list[ListedEntry]:
            return (await metadata.query(ino, ListDirectory(ino, 0, MAX_PAGE_ITEMS))).entries

        for directory in await entries((await paths.resolve(metadata, path)).ino):
            for ino in [each.inode.ino for each in await entries(directory.inode.ino) if each.name != b"new"]:
                for _, newest in (await metadata.query(ino, GetSlices(ino, 0))).slices[-1:]:
                    data = self.world.content_of(ino, newest)
                    number = int.from_bytes(data[:8])
                    assert data == _content(number)
                    seen.found.setdefault(int(directory.name), set()).add(number)

    async def _delete_snapshots(self, cluster: Cluster) -> None:
        async with lifecycle.admin_access(cluster, FILESYSTEM) as (_, metadata):
            for snapshot in await snapshot_list.list_all(metadata):
                if snapshot.name not in self._unverified:
                    await catalog.delete(metadata, snapshot.name)

    async def _delete_copies(self, cluster: Cluster) -> None:
        for name in await quotas.usages(cluster, FILESYSTEM):
            if name.partition("-")[0] not in (*_CLAIMS, *self._unverified):
                await quotas.delete(cluster, FILESYSTEM, name, to_trash=False)
