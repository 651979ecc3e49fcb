"""Scenarios in which a delegation is recalled or revoked while its holder has delayed writes or local locks."""

import asyncio
import fcntl
import os
import stat
from contextlib import suppress
from typing import Any

from curve_storage.fs.client.local_locks import MIN_REQUESTS
from curve_storage.fs.protocol.requests.delegations import MAX_RECALL_SECONDS
from curve_storage.fs.protocol.requests.directories import CreateInode
from curve_storage.fs.protocol.requests.invalidations import HOLD_SECONDS
from curve_storage.fs.protocol.requests.leases import LEASE_TTL
from tests.simulation.fs import store
from tests.simulation.fs.coherence import Content, kernel_of
from tests.simulation.fs.coherence_races import MAX_DELAY
from tests.simulation.fs.content_races import ContentRaceWorkload
from tests.simulation.fs.contents import marked
from tests.simulation.fs.kernel import PAGE, Handle

_SETTLED = 3.0
"""The seconds after which a mount that is in contact has renewed its session and reported its open files."""


class DelegationRaceWorkload(ContentRaceWorkload):
    """Runs the scenarios before the random faults begin."""

    def configure(self) -> None:
        super().configure()
        self.world.local_lock_settings = {}

    async def _run_scenarios(self) -> None:
        run: Any = self._run
        for scenario in (
            self._closed_reader, self._failed_create, self._local_locks, self._revoked_but_unchanged,
            self._revoked_mapping, self._revoked_writes, self._slow_holder,
        ):  # fmt: skip
            await run(scenario.__name__, scenario, Content)

    async def _overwrite_while_cut_off(self, subject: Content, fault: str) -> None:
        """Let the reader revoke the writer's delegation and sync a newer page, before the writer is back."""
        reconnect = self._cut_off(self.writer)
        if fault == "frozen":
            self._freeze(self.writer, LEASE_TTL + 4 * MAX_DELAY)
        elif fault == "dead":
            self.world.kill(self.writer.process, power=False)
        async with self._opened(self.reader, subject, os.O_RDWR) as handle:
            await self.reader.kernel.lock(handle, fcntl.F_WRLCK, None, wait=True)
            await self.reader.kernel.write(handle, 0, marked(2, PAGE))
            await self.reader.kernel.sync(handle)
        await asyncio.sleep(MAX_DELAY)
        reconnect()
        if fault == "dead":
            self.writer.process.start()

    async def _require_reported_loss(self, subject: Content, late: Handle) -> None:
        with suppress(OSError):
            await self.writer.kernel.sync(late)
            self.world.fail("fsync succeeds for writes that are older than those of another mount")
        for node in (self.reader, self.writer):
            self._require(await self._read_all(node, subject), [2], "a late write has overwritten synced data")

    async def _revoked_writes(self, subject: Content) -> None:
        """The writer's next write asks for a new delegation, which must not cover the one that it had staged."""
        kernel = self.writer.kernel
        for fault in ("cut off", "frozen", "dead"):
            async with self._opened(self.writer, subject, os.O_RDWR) as late:
                await kernel.write(late, 0, marked(1, PAGE))
                await self._overwrite_while_cut_off(subject, fault)
                with suppress(OSError):
                    await kernel.write(late, PAGE, marked(3, PAGE))
                await self._require_reported_loss(subject, late)
            await asyncio.sleep(_SETTLED)

    async def _revoked_mapping(self, subject: Content) -> None:
        """Both mounts change one page under a lock. The first has left the write-back to a recall that never came."""
        kernel = kernel_of(self.writer)
        async with self._opened(self.writer, subject, os.O_RDWR) as late:
            await kernel.write(late, 0, marked(1, PAGE))
            await kernel.lock(late, fcntl.F_WRLCK, None, wait=True)
            kernel.store(late, 0, marked(3, PAGE))
            await kernel.lock(late, fcntl.F_UNLCK, None)
            await self._overwrite_while_cut_off(subject, "cut off")
            await kernel.write_back(subject.node)
            await asyncio.sleep(2 * _SETTLED)
            await self._require_reported_loss(subject, late)

    async def _revoked_but_unchanged(self, subject: Content) -> None:
        """The other mount only reads, so a staged write and a mapped page arrive late, but are not lost."""
        kernel = kernel_of(self.writer)
        async with self._opened(self.writer, subject, os.O_RDWR) as late:
            await kernel.write(late, 0, marked(1, PAGE))
            await kernel.lock(late, fcntl.F_WRLCK, None, wait=True)
            kernel.store(late, 0, marked(2, PAGE))
            await kernel.lock(late, fcntl.F_UNLCK, None)
            await kernel.write(late, PAGE, marked(3, PAGE))
            reconnect = self._cut_off(self.writer)
            self._require(await self._read_all(self.reader, subject), [1], "the writes were not delayed")
            reconnect()
            await asyncio.sleep(3 * _SETTLED)
            self._require(await self._read_all(self.reader, subject), [2, 3], "late writes are missing")
            await kernel.sync(late)

    async def _slow_holder(self, subject: Content) -> None:
        """The writer is in contact, but cannot reach the object store until after its delegation has been revoked."""
        network = self.world.network
        links = {(self.writer.process.name, store.NAME)}
        async with self._opened(self.writer, subject, os.O_RDWR) as slow:
            network.set_cut(network.cut | links)
            self.world.scheduler.later(MAX_RECALL_SECONDS + 20, lambda: network.set_cut(network.cut - links))
            await self.writer.kernel.write_through(slow, 0, marked(1, PAGE) * 32)
            async with self._opened(self.reader, subject, os.O_RDWR) as handle:
                self._require((await self.reader.kernel.stat(subject.node)).size, 0, "the writes were not delayed")
                await self.reader.kernel.write(handle, 0, marked(2, PAGE))
            self._require(await self._read_all(self.reader, subject), [2] + [1] * 31, "a live mount has lost writes")
            await self.writer.kernel.sync(slow)

    async def _local_locks(self, subject: Content) -> None:
        """A recall returns the locks that were granted under the delegation, and a revocation leaves them in force."""
        kernel = self.writer.kernel

        async def is_granted(handle: Handle, span: range) -> bool:
            with suppress(BlockingIOError):
                await self.reader.kernel.lock(handle, fcntl.F_WRLCK, span)
                return True
            return False

        for is_cut_off in (False, True):
            async with self._opened(self.writer, subject, os.O_RDWR) as busy:
                for _ in range(MIN_REQUESTS):
                    await kernel.lock(busy, fcntl.F_WRLCK, range(9, 10))
                    await kernel.lock(busy, fcntl.F_UNLCK, range(9, 10))
                await asyncio.sleep(0.5)
                reconnect = self._cut_off(self.writer)
                await kernel.lock(busy, fcntl.F_WRLCK, range(1))
                if not is_cut_off:
                    reconnect()
                async with self._opened(self.reader, subject, os.O_RDWR) as other:
                    self._require(await is_granted(other, range(1)), False, "a local lock is granted again")
                    if is_cut_off:
                        reconnect()
                        await asyncio.sleep(2 * _SETTLED)
                    self._require(await is_granted(other, range(1, 2)), True, "a free lock is refused")
                    await kernel.write(busy, 0, marked(1, PAGE))
            await asyncio.sleep(_SETTLED)

    async def _failed_create(self, subject: Content) -> None:
        """A file is created and delegated, but its handle cannot be recorded. The mount then has no reason to poll."""
        command = CreateInode(subject.directory, b"new", stat.S_IFREG, 0, 0, 0, 1, delegate_to=self.writer.mount)
        self.writer.send(subject.directory, command)
        await asyncio.sleep(_SETTLED)
        began = self.world.scheduler.time
        await self.reader.kernel.lookup(subject.directory, b"new")
        if self.world.scheduler.time - began > LEASE_TTL:
            self.world.fail("a mount does not return the delegation of a file that it does not have open")

    async def _closed_reader(self, subject: Content) -> None:
        """The poll that reports a close renews the mount's holds, so the mount must go on answering invalidations."""
        for tenths in range(2, 14, 2):
            async with self._opened(self.reader, subject, os.O_RDONLY):
                await asyncio.sleep(HOLD_SECONDS - 0.2)
            await asyncio.sleep(tenths / 10)
            began = self.world.scheduler.time
            await self.writer.kernel.chgrp(subject.node, tenths)
            if (seconds := self.world.scheduler.time - began) > HOLD_SECONDS / 3:
                self.world.fail(f"a healthy mount that has closed a file delays its change for {seconds:.2f} s")
            await asyncio.sleep(_SETTLED)
