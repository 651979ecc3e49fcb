"""Scenarios in which a kernel still has a name or attributes cached when a fault keeps its mount from being told."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from curve_storage.fs.protocol.model import ROOT_INO
from curve_storage.fs.protocol.requests.leases import LEASE_TTL
from tests.simulation.fs.caching_kernel import CachingKernel
from tests.simulation.fs.coherence import (
    SUBJECTS,
    CheckedOwner,
    CoherenceWorkload,
    DirectoryOwner,
    Permissions,
    Recreated,
    Replaced,
    Subject,
    Xattr,
    kernel_of,
)
from tests.simulation.fs.world import FileNode

MAX_DELAY = 2.0
"""The seconds for which a dead or frozen mount without a lease may delay the changes of others."""
_TIMED_OUT = 1.5
"""The seconds after which kernels and leaders have forgotten a look."""
_MAX_ATTEMPTS = 120


class CoherenceRaceWorkload(CoherenceWorkload):
    """Runs the scenarios before the random faults begin. Of the three mounts, only `leaser` takes leases."""

    def configure(self) -> None:
        self.leaser, self.writer, self.reader = self.world.nodes
        for node in self.world.nodes:
            node.write_behind = node.read_leases = node is self.leaser
            node.make_kernel = partial(CachingKernel, can_expire_names=self.world.seed % 4 != 0)
        self.world.read_lease_settings |= {"MIN_INODES": 1, "RETRY_SECONDS": 0.1, "CONTENDED_MS": 300}
        self.world.lease_settings |= {"IDLE_TIMEOUT": 10.0}

    async def prepare(self) -> None:
        await super().prepare()
        network = self.world.network
        usual = (network.jitter, network.duplicates)
        network.jitter = 0.0
        network.duplicates = 0.0
        await self._run_scenarios()
        network.jitter, network.duplicates = usual

    async def _run_scenarios(self) -> None:
        await self._run("every kind of change", self._plain, *SUBJECTS)
        await self._run("a slow thread", self._slow_thread, Permissions, Recreated)
        for scenario in (self._slow_thread_and_new_leader, self._slow_thread_elsewhere):
            await self._run(scenario.__name__, scenario, Permissions)
        await self._run("a listing without extended attributes", self._listed, Xattr)
        for scenario in (
            self._frozen_reader, self._new_leader, self._retried_command, self._slow_reply, self._new_data_process,
            self._locked_directory, self._released_read_lease, self._expired_read_lease,
        ):  # fmt: skip
            await self._run(scenario.__name__, scenario, Permissions, Replaced)
        # The kernel discards the attributes of a lookup that overlaps an invalidation. The page on POSIX compatibility
        # lists that limit, so these are only the scenarios in which the invalidation arrives before the change returns.
        for scenario in (self._plain, self._slow_thread, self._locked_directory, self._released_read_lease):
            await self._run(scenario.__name__, scenario, CheckedOwner)
        for scenario in (self._new_write_lease, self._released_write_lease, self._expired_write_lease):
            await self._run(scenario.__name__, scenario, DirectoryOwner, Replaced)
        await self._run("a crash with a read lease", self._crash_with_read_lease, Replaced)
        await self._run("a crash with a write lease", self._crash_with_write_lease, Replaced)
        await self._run("two changes", self._overlapping_changes, Permissions)
        await self._run("a dead mount", self._dead_reader, Permissions)

    async def _run(self, name: str, scenario: Callable[[Subject], Awaitable[None]], *kinds: type[Subject]) -> None:
        for kind in kinds:
            self.world.note("scenario", f"{name}: {kind.__doc__}")
            subject = await self.add(kind, self.writer)
            if scenario != self._plain:
                await asyncio.sleep(_TIMED_OUT)
            await scenario(subject)

    async def _change_and_look(self, subject: Subject, writer: FileNode, reader: FileNode) -> None:
        began = self.world.scheduler.time
        await self.change(subject, writer)
        if reader is self.reader and (seconds := self.world.scheduler.time - began) > MAX_DELAY:
            self.world.fail(f"a mount without a lease has delayed a change for {seconds:.1f} s")
        await self.look(subject, reader)

    def _freeze(self, node: FileNode, seconds: float) -> None:
        node.process.paused_until = self.world.scheduler.time + seconds

    async def _restart(self, node: FileNode) -> None:
        self.world.kill(node.process, power=False)
        node.process.start()
        await asyncio.sleep(0.3)

    def _reset_connections(self, node: FileNode) -> None:
        for connection in list(self.world.network.connections):
            if connection.ends[0].loop.process is node.process:
                self.world.network.reset(connection)

    # --- mounts without leases ---------------------------------------------------------------------------------------

    async def _plain(self, subject: Subject) -> None:
        for _ in range(2):
            await self.look(subject, self.reader)
            await self._change_and_look(subject, self.writer, self.reader)

    async def _listed(self, subject: Subject) -> None:
        changing = asyncio.create_task(self.change(subject, self.writer))
        while not changing.done():
            await self.reader.kernel.listing(subject.directory)
            await asyncio.wait([changing], timeout=0.05)
        await self.look(subject, self.reader)

    async def _frozen_reader(self, subject: Subject) -> None:
        await self.look(subject, self.reader)
        self._freeze(self.reader, MAX_DELAY + 1)
        await self._change_and_look(subject, self.writer, self.reader)

    async def _overlapping_changes(self, subject: Subject) -> None:
        """A third mount changes the subject again while the reply to the first change is held."""
        await self.look(subject, self.reader)
        self._freeze(self.reader, _TIMED_OUT)
        first = asyncio.create_task(self.change(subject, self.writer))
        await asyncio.sleep(0.15)
        await self._change_and_look(subject, self.leaser, self.reader)
        await first

    async def _dead_reader(self, subject: Subject) -> None:
        """All changes together are delayed only once, although the mount's connections stay open."""
        await self.look(subject, self.reader)
        self.world.kill(self.reader.process, power=False, silent=10.0)
        began = self.world.scheduler.time
        for _ in range(5):
            await self.change(subject, self.writer)
        if (seconds := self.world.scheduler.time - began) > MAX_DELAY:
            self.world.fail(f"a dead mount without a lease has delayed changes for {seconds:.1f} s")
        self.reader.process.start()
        await self.look(subject, self.reader)

    async def _new_leader(self, subject: Subject) -> None:
        """The new leader does not know what its predecessor has sent."""
        await self.look(subject, self.reader)
        self._freeze(self.reader, _TIMED_OUT)
        self.world.transfer_leadership()
        await asyncio.sleep(0.1)
        await self._change_and_look(subject, self.writer, self.reader)

    async def _retried_command(self, subject: Subject) -> None:
        """The writer's connection breaks while the reply is held, so that the leader gets the command again."""
        await self.look(subject, self.reader)
        self._freeze(self.reader, _TIMED_OUT)
        self.world.scheduler.later(0.15, partial(self._reset_connections, self.writer))
        await self._change_and_look(subject, self.writer, self.reader)

    async def _slow_reply(self, subject: Subject) -> None:
        """A reply reaches the kernel so late that the leader has forgotten it before a full timeout would end."""
        network = self.world.network
        name = self.reader.process.name
        links = {(each.process.name, name) for each in self.world.metaservers}
        network.set_cut(network.cut | links)
        self.world.scheduler.later(0.7, lambda: network.set_cut(network.cut - links))
        await self.look(subject, self.reader)
        await asyncio.sleep(0.6)
        await self._change_and_look(subject, self.writer, self.reader)

    async def _new_data_process(self, subject: Subject) -> None:
        """The new process does not know what its predecessor has given to the kernel."""
        await self.look(subject, self.reader)
        await self._restart(self.reader)
        # The process polls for invalidations only after a request.
        await self.reader.kernel.stat(ROOT_INO)
        await self._change_and_look(subject, self.writer, self.reader)

    async def _locked_directory(self, subject: Subject) -> None:
        """The kernel cannot expire a name, because a call that takes long holds the lock of its directory."""
        await self.look(subject, self.reader)
        async with self.reader.kernel.locked(subject.directory):
            began = self.world.scheduler.time
            await self.change(subject, self.writer)
            if self.world.scheduler.time - began > MAX_DELAY:
                self.world.fail("a locked directory has delayed a change on another mount for too long")
            looking = asyncio.create_task(self.look(subject, self.reader))
            await asyncio.sleep(0.01)
        await looking

    async def _slow_thread(self, subject: Subject) -> None:
        """A thread applies its reply only after the invalidation, first for a new name and then for an expired one."""
        kernel = kernel_of(self.reader)
        # The last change comes when the leader would have forgotten the reply.
        for delay, change_after in ((2.0, 0.002), (0.1, 0.002), (2.0, 0.002), (0.9, 1.5), (3.0, 2.9)):
            kernel.wake_delays = (delay,)
            looking = asyncio.create_task(self.look(subject, self.reader))
            await asyncio.sleep(change_after)
            kernel.wake_delays = (0.0,)
            await self.change(subject, self.writer)
            await looking
            await self.look(subject, self.reader)
            await asyncio.sleep(_TIMED_OUT)

    async def _look_slowly(self, subject: Subject, delay: float) -> asyncio.Task[None]:
        """Start a look on `reader`, whose thread applies its first reply only after `delay` seconds."""
        kernel = kernel_of(self.reader)
        kernel.wake_delays = (delay,)
        task = asyncio.create_task(self.look(subject, self.reader))
        await asyncio.sleep(0.05)
        kernel.wake_delays = (0.0,)
        return task

    async def _slow_thread_and_new_leader(self, subject: Subject) -> None:
        """The invalidation for the former leader still waits for the thread when the new leader sends another."""
        looking = await self._look_slowly(subject, 4.0)
        self.world.scheduler.later(0.3, self.world.transfer_leadership)
        for _ in range(2):
            await self.change(subject, self.writer)
        await looking
        await self.look(subject, self.reader)

    async def _slow_thread_elsewhere(self, subject: Subject) -> None:
        """One poll brings two invalidations. Only one of them has to wait for a thread."""
        other = await self.add(Permissions, self.writer)
        await self.look(subject, self.reader)
        await self.reader.kernel.stat(subject.directory)
        looking = await self._look_slowly(other, 2 * MAX_DELAY)
        self._freeze(self.reader, 0.15)
        # This ends the poll that the mount has sent before it froze.
        first = asyncio.create_task(kernel_of(self.writer).chgrp(subject.directory, 1))
        await asyncio.gather(self.change(other, self.writer), self._change_and_look(subject, self.writer, self.reader))
        await asyncio.gather(first, looking)

    # --- mounts with leases ------------------------------------------------------------------------------------------

    async def _acquire_read_lease(self, subject: Subject) -> None:
        """Make `leaser` answer from a read lease, for so long that the leader has not sent it the subject lately."""
        cache = self.leaser.read_cache
        kernel = self.leaser.kernel
        for _ in range(_MAX_ATTEMPTS):
            await kernel.listing(subject.directory)
            await asyncio.sleep(_TIMED_OUT)
            hits = cache.hits
            misses = cache.misses
            await self.look(subject, self.leaser)
            if cache.hits > hits and cache.misses == misses:
                return
        self.world.fail("a mount that keeps reading a directory does not get a read lease")

    async def _acquire_write_lease(self, subject: Subject, reader: FileNode | None = None) -> None:
        """Make the mount `leaser` acquire a write lease on the file under test, by changing its directory repeatedly.

        If `reader` is given, that mount reads `subject` before and after each attempt.
        """
        counts = self.world.counts
        for _ in range(_MAX_ATTEMPTS):
            behind = counts["changes behind"]
            if reader is not None:
                await self.look(subject, reader)
            # These changes do not touch the subject, so that only the lease can invalidate it.
            for _ in range(3):
                await self.leaser.kernel.mkdir(subject.directory, b"scratch", 0)
                await self.leaser.kernel.remove(subject.directory, b"scratch", True)
            await self.change(subject, self.leaser)
            if reader is not None:
                await self.look(subject, reader)
            await self.leaser.kernel.sync_directory(subject.directory)
            if counts["changes behind"] > behind:
                return
            await asyncio.sleep(0.1)
        self.world.fail("a mount that keeps changing a directory does not get a lease")

    async def _change_while_cut_off(self, subject: Subject) -> None:
        """Cut off `leaser`, which keeps filling its kernel's cache from its lease until the lease has expired."""
        network = self.world.network
        name = self.leaser.process.name
        links = {
            link for each in self.world.metaservers for link in ((name, each.process.name), (each.process.name, name))
        }
        network.set_cut(network.cut | links)
        looks = []
        changing = asyncio.create_task(self.change(subject, self.writer))
        while not changing.done():
            looks.append(asyncio.create_task(self.leaser.kernel.listing(subject.directory)))
            looks.append(asyncio.create_task(self.leaser.kernel.stat(subject.directory)))
            await asyncio.wait([changing], timeout=0.25)
            if len(looks) > 8 * (LEASE_TTL + MAX_DELAY):
                self.world.fail("a mount that is cut off has delayed a change for longer than its lease lasts")
        self.world.scheduler.later(0.1, lambda: network.set_cut(network.cut - links))
        await self.look(subject, self.leaser)
        await asyncio.gather(*looks)

    async def _released_read_lease(self, subject: Subject) -> None:
        await self._acquire_read_lease(subject)
        await self._change_and_look(subject, self.writer, self.leaser)

    async def _expired_read_lease(self, subject: Subject) -> None:
        await self._acquire_read_lease(subject)
        await self._change_while_cut_off(subject)

    async def _new_write_lease(self, subject: Subject) -> None:
        await self._acquire_write_lease(subject, self.reader)

    async def _released_write_lease(self, subject: Subject) -> None:
        await self._acquire_write_lease(subject)
        await asyncio.sleep(_TIMED_OUT)
        await self.look(subject, self.leaser)
        await self._change_and_look(subject, self.writer, self.leaser)

    async def _expired_write_lease(self, subject: Subject) -> None:
        await self._acquire_write_lease(subject)
        await self._change_while_cut_off(subject)

    async def _crash_with_read_lease(self, subject: Subject) -> None:
        """The new data process releases the lease from which its predecessor has just answered the kernel."""
        await self._acquire_read_lease(subject)
        await self._restart(self.leaser)
        await self._change_and_look(subject, self.writer, self.leaser)

    async def _crash_with_write_lease(self, subject: Subject) -> None:
        await self._acquire_write_lease(subject)
        # Only a lease on everything that is looked at keeps the leader from hearing of it.
        await asyncio.sleep(2 * _TIMED_OUT)
        await self.look(subject, self.leaser)
        await self._restart(self.leaser)
        await self._change_and_look(subject, self.writer, self.leaser)
