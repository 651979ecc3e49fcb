"""Scenarios in which a mount has unsent writes to a file, or its kernel has the file's pages, when another uses it."""

import asyncio
import fcntl
import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

from curve_storage.fs.protocol.requests.leases import LEASE_TTL
from curve_storage.fuse.abi import Opcode
from tests.simulation.fs.coherence import (
    CONTENT_SUBJECTS,
    Content,
    KeptOpen,
    Mapped,
    Unflushed,
    UnflushedSize,
    kernel_of,
)
from tests.simulation.fs.coherence_races import MAX_DELAY, CoherenceRaceWorkload
from tests.simulation.fs.contents import marked, marks
from tests.simulation.fs.kernel import PAGE, Handle
from tests.simulation.fs.world import FileNode

_REPORTED = 3.0
"""The seconds after which the leader knows of an open file only from the polls of its mount."""


class ContentRaceWorkload(CoherenceRaceWorkload):
    """Runs the scenarios before the random faults begin."""

    kinds = CONTENT_SUBJECTS

    async def _run_scenarios(self) -> None:
        run: Any = self._run
        await run("every kind of change", self._plain, *CONTENT_SUBJECTS)
        for scenario in (self._frozen_reader, self._new_leader, self._new_data_process):
            await run(scenario.__name__, scenario, KeptOpen)
        for scenario in (self._crashed_writer, self._writer_and_new_leader, self._read_lease_of_reader):
            await run(scenario.__name__, scenario, Unflushed, UnflushedSize)
        for scenario in (self._crashed_writer, self._writer_and_new_leader):
            await run(scenario.__name__, scenario, Mapped)
        for scenario in (self._sendfile, self._sendfile_just_after_open):
            await run(scenario.__name__, scenario, Content, Unflushed)
        for scenario in (
            self._slow_drop, self._sendfile_after_faults, self._two_writers, self._mapping_under_lock,
            self._revoked_appends, self._resent_append, self._renamed_while_open, self._database_closed,
            self._two_writers_of_one_page, self._renamed_while_mapped,
        ):  # fmt: skip
            await run(scenario.__name__, scenario, Content)

    def _require(self, found: object, expected: object, what: str) -> None:
        if found != expected:
            self.world.fail(f"{what}: {found} instead of {expected}")

    @asynccontextmanager
    async def _opened(self, node: FileNode, subject: Content, flags: int) -> AsyncIterator[Handle]:
        handle = await node.kernel.open(subject.node, flags)
        yield handle
        await node.kernel.flush(handle)
        await node.kernel.release(handle)

    def _cut_off(self, node: FileNode) -> Callable[[], None]:
        """Cut a node's links to the metaservers, and return the function that restores them."""
        network = self.world.network
        name = node.process.name
        links = {
            link for each in self.world.metaservers for link in ((name, each.process.name), (each.process.name, name))
        }
        network.set_cut(network.cut | links)
        return lambda: network.set_cut(network.cut - links)

    async def _read_all(self, node: FileNode, subject: Content) -> list[int] | None:
        async with self._opened(node, subject, os.O_RDONLY) as handle:
            return marks(await node.kernel.read_through(handle, 0, 64 * PAGE))

    # --- unsent writes -----------------------------------------------------------------------------------------------

    async def _crashed_writer(self, subject: Content) -> None:
        """The new data process has the staged write and the delegation of its predecessor."""
        await self.change(subject, self.writer)
        await self._restart(self.writer)
        await self.look(subject, self.reader)

    async def _writer_and_new_leader(self, subject: Content) -> None:
        await self.change(subject, self.writer)
        self.world.transfer_leadership()
        await asyncio.sleep(0.1)
        await self.look(subject, self.reader)

    async def _read_lease_of_reader(self, subject: Content) -> None:
        """A mount gets a read lease while the file is delegated, and must not cache the file under it."""
        async with self._opened(self.writer, subject, os.O_RDWR):
            await self.change(subject, self.writer)
            for _ in range(8):
                await self.leaser.kernel.listing(subject.directory)
                await asyncio.sleep(0.1)
            await self.look(subject, self.leaser)

    async def _renamed_while_open(self, subject: Content) -> None:
        """The node is cut off just after the rename, which must not have replaced the old content with nothing."""
        kernel = self.writer.kernel
        seen, handle = await kernel.create(subject.directory, b"new", 0, os.O_WRONLY)
        await kernel.write(handle, 0, marked(7, PAGE))
        await kernel.rename(subject.directory, b"new", subject.directory, b"it", 0)
        reconnect = self._cut_off(self.writer)
        subject.node = seen.node
        self._require(await self._read_all(self.reader, subject), [7], "a renamed file lacks its data")
        reconnect()
        await kernel.flush(handle)
        await kernel.release(handle)

    async def _renamed_while_mapped(self, subject: Content) -> None:
        kernel = kernel_of(self.writer)
        async with self._opened(self.writer, subject, os.O_RDWR) as handle:
            await kernel.truncate(subject.node, PAGE)
            kernel.store(handle, 0, marked(7, PAGE))
            await kernel.rename(subject.directory, b"it", subject.directory, b"final", 0)
            reconnect = self._cut_off(self.writer)
            self._require(await self._read_all(self.reader, subject), [7], "a renamed file lacks its mapped data")
            reconnect()

    async def _database_closed(self, subject: Content) -> None:
        """The node is cut off just after it has released a database, so no recall could get the data of its log."""
        kernel = self.writer.kernel
        _, lock_file = await kernel.create(subject.directory, b"db-shm", 0, os.O_RDWR)
        await kernel.lock(lock_file, fcntl.F_RDLCK, range(128, 129))
        async with self._opened(self.writer, subject, os.O_RDWR) as log:
            await kernel.write(log, 0, marked(7, PAGE))
            await kernel.flush(lock_file)
            await kernel.release(lock_file)
            reconnect = self._cut_off(self.writer)
            self._require(await self._read_all(self.reader, subject), [7], "a released database lacks a commit")
            reconnect()

    async def _mapping_under_lock(self, subject: Content) -> None:
        """The reader has the file open in the second round, so that the writer gets no delegation."""
        kernel = kernel_of(self.writer)

        async def change_and_read(handle: Handle, number: int) -> None:
            await kernel.lock(handle, fcntl.F_WRLCK, None, wait=True)
            kernel.store(handle, 0, marked(number, PAGE))
            await kernel.lock(handle, fcntl.F_UNLCK, None)
            self._require(await self._read_all(self.reader, subject), [number], "an unlock has left a mapped page")

        async with self._opened(self.writer, subject, os.O_RDWR) as handle:
            await kernel.write(handle, 0, marked(1, PAGE))
            await change_and_read(handle, 2)
            async with self._opened(self.reader, subject, os.O_RDONLY):
                await change_and_read(handle, 3)

    async def _revoked_appends(self, subject: Content) -> None:
        """A mount that is cut off delays others only for a time, and its appends then overwrite nothing."""
        flags = os.O_WRONLY | os.O_APPEND
        async with self._opened(self.writer, subject, flags) as late:
            for number in (1, 3):
                await self.writer.kernel.write_through(late, 0, marked(number, 64))
            reconnect = self._cut_off(self.writer)
            began = self.world.scheduler.time
            async with self._opened(self.reader, subject, flags) as handle:
                await self.reader.kernel.write_through(handle, 0, marked(2, 64))
            if self.world.scheduler.time - began > LEASE_TTL + 2 * MAX_DELAY:
                self.world.fail("a mount that is cut off has kept a delegation for too long")
            reconnect()
        self._require(await self._read_all(self.reader, subject), [1, 2, 3], "late appends are misplaced")

    async def _resent_append(self, subject: Content) -> None:
        """The data process dies after it has staged an append, but before its reply."""
        kernel = self.writer.kernel
        process = self.writer.process

        def crash() -> None:
            self.world.kill(process, power=False)
            self.world.scheduler.later(0.1, process.start)

        async with self._opened(self.writer, subject, os.O_WRONLY | os.O_APPEND) as handle:
            for number in (1, 2, 3):
                if number == 3:
                    kernel.device.traps.append((frozenset({Opcode.WRITE}), crash))
                await kernel.write_through(handle, 0, marked(number, 64))
        self._require(await self._read_all(self.reader, subject), [1, 2, 3], "a resent append is not made once")

    # --- cached pages ------------------------------------------------------------------------------------------------

    async def _require_sent(self, subject: Content, handle: Handle) -> None:
        assert subject.returned is not None
        found = await subject.send(kernel_of(self.reader), handle)
        self._require(found, subject.returned.result, "sendfile does not see a change that had returned")

    async def _sendfile(self, subject: Content) -> None:
        await self.change(subject, self.writer)
        async with self._opened(self.reader, subject, os.O_RDONLY) as handle:
            for _ in range(3):
                await self._require_sent(subject, handle)
                await asyncio.sleep(_REPORTED)
                await self.change(subject, self.writer)
            await self._require_sent(subject, handle)

    async def _sendfile_just_after_open(self, subject: Content) -> None:
        """The writer asks for the delegation before a poll has reported the file as open."""
        await self.change(subject, self.writer)
        await asyncio.sleep(_REPORTED)
        await self.reader.kernel.stat(subject.directory)
        async with self._opened(self.reader, subject, os.O_RDONLY) as handle:
            await self._require_sent(subject, handle)
            await self.change(subject, self.writer)
            await self._require_sent(subject, handle)

    async def _sendfile_after_faults(self, subject: Content) -> None:
        """A mount that has missed an invalidation drops the pages as soon as it is in contact again."""
        await self.change(subject, self.writer)
        async with self._opened(self.reader, subject, os.O_RDONLY) as handle:
            for fault in ("frozen", "dead", "new leader"):
                await self._require_sent(subject, handle)
                await asyncio.sleep(_REPORTED)
                if fault == "dead":
                    self.world.kill(self.reader.process, power=False)
                else:
                    self._freeze(self.reader, _REPORTED)
                if fault == "new leader":
                    self.world.transfer_leadership()
                await asyncio.sleep(MAX_DELAY)
                await self.change(subject, self.writer)
                if fault == "dead":
                    self.reader.process.start()
                await asyncio.sleep(2 * _REPORTED)
            await self._require_sent(subject, handle)

    async def _slow_drop(self, subject: Content) -> None:
        """A page stays locked for so long that the change returns before the pages have been dropped."""
        kernel = kernel_of(self.reader)
        await self.change(subject, self.writer)
        async with self._opened(self.reader, subject, os.O_RDONLY) as handle:
            await self._require_sent(subject, handle)
            with kernel.using_pages(handle):
                await self.change(subject, self.writer)
                reading = asyncio.create_task(subject.read(kernel, handle))
                await asyncio.sleep(0.5)
            assert subject.returned is not None
            self._require(await reading, subject.returned.result, "a read does not see a change that had returned")

    async def _two_writers(self, subject: Content) -> None:
        """Each write has a page locked while it waits for the other mount, which has to drop the pages."""
        returned = {0: 0, PAGE: 0}

        async def keep_writing(node: FileNode, offset: int, other_offset: int) -> None:
            async with self._opened(node, subject, os.O_RDWR) as handle:
                await asyncio.sleep(_REPORTED)
                for number in range(1, 11):
                    await self._write_promptly(node, handle, offset, number)
                    returned[offset] = number
                    expected = returned[other_offset]
                    if max(marks(await node.kernel.read(handle, other_offset, PAGE)) or [0]) < expected:
                        self.world.fail("sendfile does not see a write that has returned during its own mount's")

        await asyncio.gather(keep_writing(self.writer, 0, PAGE), keep_writing(self.reader, PAGE, 0))
        self._require(await self._read_all(self.leaser, subject), [10, 10], "a concurrent write is missing")

    async def _two_writers_of_one_page(self, subject: Content) -> None:
        async def keep_writing(node: FileNode) -> None:
            async with self._opened(node, subject, os.O_RDWR) as handle:
                await asyncio.sleep(_REPORTED)
                for number in range(1, 11):
                    await self._write_promptly(node, handle, 0, number)

        await asyncio.gather(keep_writing(self.writer), keep_writing(self.reader))

    async def _write_promptly(self, node: FileNode, handle: Handle, offset: int, number: int) -> None:
        began = self.world.scheduler.time
        await node.kernel.write(handle, offset, marked(number, PAGE))
        if self.world.scheduler.time - began > MAX_DELAY:
            self.world.fail("two mounts that write to one file wait for each other")
