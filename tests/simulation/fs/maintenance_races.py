"""A scenario that forces the races between maintenance and mounts that random runs reach only rarely.

The script plays the worker with the real compactor and collectors. The ledger checks each of its commands.
"""

import asyncio
import itertools
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import pytest

from curve_storage.client.cluster import Cluster
from curve_storage.client.config import ClientConfig
from curve_storage.client.token_bucket import TokenBucket
from curve_storage.fs.client.background import SESSION_RENEW_INTERVAL
from curve_storage.fs.maintenance import garbage, orphans, plans, policy
from curve_storage.fs.maintenance.compactor import Compactor, load_chunk
from curve_storage.fs.maintenance.session import MaintenanceSession, open_session
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.metaserver import state_machine
from curve_storage.fs.protocol.model import MAX_JOURNALED_DATA, ROOT_INO
from curve_storage.fs.protocol.requests.attributes import PeekInode
from curve_storage.fs.protocol.requests.leases import LEASE_TTL
from tests.simulation.cluster.world import MDS
from tests.simulation.fs.kernel import PAGE, Handle, Kernel
from tests.simulation.fs.workload import Workload
from tests.simulation.fs.world import FILESYSTEM, FileNode, FilesWorld
from tests.simulation.runtime.disk import Disk

_BLOCK = 5 * PAGE
"""The unit of the script's offsets and lengths, in bytes. It is too large to be stored inline."""
_OVERLAPPING = ((0, 2), (1, 3))


class MaintenanceRaceWorkload(Workload):
    """Runs the script before the workers and the random faults start."""

    async def work(self, node: FileNode) -> None:
        if node is self.world.nodes[0] and 0 not in self.prepared:
            while len(self.prepared) < len(self.homes) - 1:
                await asyncio.sleep(0.05)
            Disk(node.programs)
            cluster = Cluster(ClientConfig(mds=list(MDS)), clock=node.programs, deadline=5.0)
            async with open_session(cluster, FILESYSTEM) as session:
                await _Script(self.world, session).run()
        await super().work(node)


class _Script:
    def __init__(self, world: FilesWorld, session: MaintenanceSession) -> None:
        self._world = world
        self._session = session
        self._compactor = Compactor(session, TokenBucket(0, 0.0))
        self._kernel, self._other = world.nodes[0].kernel, world.nodes[1].kernel
        self._numbers = itertools.count(1)

    async def run(self) -> None:
        await self._truncate_during_compaction()
        await self._close_while_the_store_is_away()
        await self._upload_slowly()
        await self._compact_concurrently()
        await self._compact_above_a_hole()
        await self._compact_more_than_a_window()
        await self._read_after_collection()
        await self._cancel_during_commit()
        await self._reuse_a_sequence_number()
        await self._maintain_while_a_mount_is_cut_off()

    async def _create(self, kernel: Kernel, name: bytes, *ranges: tuple[int, int]) -> Handle:
        _, handle = await kernel.create(ROOT_INO, name, 0, os.O_RDWR)
        await self._write(kernel, handle, *ranges)
        return handle

    async def _write(self, kernel: Kernel, handle: Handle, *ranges: tuple[int, int]) -> None:
        """Add one slice with distinct data for each (start, end) range of blocks."""
        for start, end in ranges:
            await kernel.write_through(handle, start * _BLOCK, bytes([next(self._numbers)]) * (end - start) * _BLOCK)
            await kernel.sync(handle)

    async def _plan(self, handle: Handle, *, idle: bool = True, window: int = 100) -> Callable[[], Awaitable[bool]]:
        """Plan a compaction of the file as it is now, and return the function that carries it out."""
        chunk = await load_chunk(self._session.metadata, handle.node, 0)
        assert chunk is not None
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(plans, "_USUAL_WINDOW", window)
            patch.setattr(policy, "_BYTES_PER_REMOVED_SLICE", 2 * _BLOCK)
            plan = policy.choose(chunk.slices, policy.Conditions(threshold=1, idle=idle))
        assert plan is not None
        return partial(self._compactor.execute, chunk, plan)

    async def _compact(self, handle: Handle, *, idle: bool = True, window: int = 100) -> None:
        compact = await self._plan(handle, idle=idle, window=window)
        assert await compact(), "a compaction without a conflict was refused"

    async def _truncate_during_compaction(self) -> None:
        handle = await self._create(self._kernel, b"truncated", *_OVERLAPPING)
        compact = await self._plan(handle)
        await self._kernel.truncate(handle.node, 0)
        await compact()

    async def _close_while_the_store_is_away(self) -> None:
        """A journal must not overtake its upload. Random runs store most small writes inline, so they rarely try."""
        kernel = self._kernel
        store = self._world.store
        while not await self._is_leased(handle := await self._create(kernel, b"%d" % next(self._numbers), (0, 1))):
            await asyncio.sleep(0.1)
        await kernel.write_through(handle, _BLOCK, bytes(_BLOCK))
        store.away = True
        self._world.scheduler.later(2.0, lambda: setattr(store, "away", False))
        await kernel.flush(handle)
        await kernel.sync(handle)
        while store.away:
            await asyncio.sleep(0.1)

    async def _upload_slowly(self) -> None:
        """The mount reports its oldest object while an upload waits, first for a journal and then for a close."""
        kernel = self._kernel
        store = self._world.store
        while not await self._is_leased(handle := await self._create(kernel, b"%d" % next(self._numbers), (0, 1))):
            await asyncio.sleep(0.1)
        for blocks in (1, MAX_JOURNALED_DATA // _BLOCK + 1):
            for block in range(1, blocks + 1):
                await kernel.write_through(handle, block * _BLOCK, bytes(_BLOCK))
            store.away = True
            self._world.scheduler.later(SESSION_RENEW_INTERVAL + 0.2, lambda: setattr(store, "away", False))
            await self._expect_success("close after a slow upload", kernel.flush(handle))
            await self._expect_success("fsync after a slow upload", kernel.sync(handle))
        await kernel.truncate(handle.node, 0)

    async def _compact_concurrently(self) -> None:
        """The faster compaction moves a separate range to a sequence number that the slower one removes."""
        handle = await self._create(self._kernel, b"contested", (5, 6), (6, 7), (0, 1), (1, 2))
        slower = await self._plan(handle, window=2)
        await self._compact(handle)
        await slower()

    async def _compact_above_a_hole(self) -> None:
        """The oldest slice is too large to be rewritten, so the hole in it must remain."""
        handle = await self._create(self._kernel, b"punched", (0, 6), (6, 12), (12, 18))
        await self._compact(handle)
        await self._kernel.punch(handle, 0, _BLOCK)
        await self._write(self._kernel, handle, (1, 2), (2, 3))
        await self._compact(handle, idle=False)

    async def _compact_more_than_a_window(self) -> None:
        """The window ends within a group of overlapping slices, whose newest one must stay on top."""
        handle = await self._create(self._kernel, b"fragmented", (5, 7), (6, 8), (7, 9), *_OVERLAPPING)
        await self._compact(handle, window=4)
        handle = await self._create(self._kernel, b"bridged", *_OVERLAPPING, (4, 5), (6, 7), (2, 7), (9, 10), (10, 11))
        await self._compact(handle, window=4)

    async def _read_after_collection(self) -> None:
        """A reader has cached slices whose objects are deleted."""
        handle = await self._create(self._kernel, b"read", (0, 6), (20, 22), (21, 23))
        reader = await self._other.open(handle.node, os.O_RDONLY)
        await self._other.read_through(reader, 15 * _BLOCK, PAGE)
        expected = await self._kernel.read_through(handle, 21 * _BLOCK, PAGE)
        await self._compact(handle)
        await garbage.collect(self._session, early=True)
        assert await self._other.read_through(reader, 21 * _BLOCK, PAGE) == expected

    async def _cancel_during_commit(self) -> None:
        """The compactor is stopped after its command has been applied, and before the reply arrives."""
        compact = await self._plan(await self._create(self._kernel, b"cancelled", *_OVERLAPPING))
        counts = self._world.counts
        task = asyncio.ensure_future(compact())
        before = counts["compactions"]

        def cancel(_: Partition) -> None:
            if counts["compactions"] > before:
                self._world.ledger.after_command = lambda _: None
                task.cancel()

        self._world.ledger.after_command = cancel
        with suppress(asyncio.CancelledError):
            await task
        assert task.cancelled()

    async def _reuse_a_sequence_number(self) -> None:
        """Two slices with the same sequence number become garbage in the same millisecond."""
        handle = await self._create(self._kernel, b"reused", *_OVERLAPPING)
        compact = await self._plan(handle)
        encode_header = state_machine.encode_header
        now = self._world.mds[0].process.wall()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(state_machine, "encode_header", lambda header, _: encode_header(header, now))
            assert await compact()
            await self._kernel.truncate(handle.node, 0)

    async def _is_leased(self, handle: Handle) -> bool:
        inode = (await self._session.metadata.query(handle.node, PeekInode(handle.node))).inode
        return inode is not None and bool(inode.lease)

    async def _maintain_while_a_mount_is_cut_off(self) -> None:
        """A mount returns with a late journal, an uncommitted object, and an open file that was deleted meanwhile."""
        world = self._world
        kernel = self._kernel
        deleted = await self._create(self._other, b"deleted", (0, 1))
        await self._other.release(deleted)
        deleted = await kernel.open(deleted.node, os.O_RDONLY)
        uncommitted = await self._create(self._other, b"uncommitted", (0, 1))
        # A write is staged only if the leader knows that no other mount has the file open.
        await self._other.release(uncommitted)
        await asyncio.sleep(1.0)
        uncommitted = await kernel.open(uncommitted.node, os.O_RDWR)
        directory = (await kernel.mkdir(ROOT_INO, b"links", 0)).node
        leased = await self._create(kernel, b"leased", *_OVERLAPPING)
        compact = await self._plan(leased)
        # This recalls any lease on the root directory, so that the late journal does not conflict with the deletion.
        await self._other.stat(ROOT_INO)
        await kernel.write_through(uncommitted, 0, bytes(_BLOCK))
        while not await self._is_leased(leased):
            await asyncio.sleep(0.1)
            await kernel.link(leased.node, directory, b"%d" % next(self._numbers))
        await kernel.sync_directory(directory)
        links = {(world.nodes[0].process.name, machine.process.name) for machine in world.metaservers}
        world.network.set_cut(links | {(target, source) for source, target in links})
        await kernel.chmod(await kernel.stat(leased.node), 0o600)
        syncing = asyncio.create_task(kernel.sync(uncommitted))
        await asyncio.sleep(LEASE_TTL / 2)
        await self._other.remove(ROOT_INO, b"deleted", directory=False)
        while await self._is_leased(leased):
            await asyncio.sleep(0.5)
        assert await compact()
        await garbage.collect(self._session, early=True)
        report = await orphans.collect(self._session)
        assert report.objects + report.kept_objects, "the mount has no uncommitted object"
        world.network.set_cut(set())
        await syncing
        await self._expect_success("fsync of a file with a late journal", kernel.sync(leased))
        await self._expect_success("reading an open, deleted file", kernel.read_through(deleted, 0, PAGE))
        await kernel.release(deleted)

    async def _expect_success(self, what: str, call: Awaitable[object]) -> None:
        try:
            await call
        except OSError as error:
            self._world.fail(f"{what} fails after maintenance: {error}")
