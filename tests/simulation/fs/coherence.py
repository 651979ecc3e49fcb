"""Check that a call which starts after a change has returned sees that change, although kernels cache.

Each subject is something that a kernel or a mount caches, with a version that every change raises. One mount at a time
changes it. All mounts look at it just before, to fill their caches, and again as soon as the change returns.
"""

import asyncio
import errno
import fcntl
import itertools
import os
import stat
from collections.abc import Coroutine
from contextlib import suppress
from functools import partial
from typing import Any

from curve_storage.fs.protocol.model import ROOT_INO
from curve_storage.fuse.abi import RENAME_EXCHANGE
from tests.simulation.fs.caching_kernel import CachingKernel
from tests.simulation.fs.contents import marked, marks
from tests.simulation.fs.history import Call
from tests.simulation.fs.kernel import PAGE, Handle
from tests.simulation.fs.workload import Program, Workload
from tests.simulation.fs.world import FileNode, FilesWorld

_NAME = b"it"
_INNER = b"inner"
_XATTR = b"user.mark"
_OPEN_SECONDS = 1.0
"""The seconds for which a descriptor stays open after its use."""
_MAX_WAITING_LOOKS = 12
"""The number of unanswered looks of a mount at which it stops filling its caches."""


class Subject:
    """Something in its own directory that has a version. Subclasses mostly use an inode's group ID as the version."""

    is_unflushed = False
    """Whether a change leaves its data unflushed, so that a long outage of its mount can lose or delay it."""

    def __init__(self, directory: int) -> None:
        self.directory = directory
        self.changes: list[Call] = []
        self.returned: Call | None = None
        """The last change that has returned. Its result is the version."""
        self.is_busy = False
        """Whether a change is in progress. After one with an unknown outcome, the subject is not changed again."""
        self.closing: set[asyncio.Task[None]] = set()
        """The tasks that close the handles which a change or a look has left open."""

    async def prepare(self, kernel: CachingKernel) -> None:
        await self._create(kernel, _NAME, 0)

    async def change(self, kernel: CachingKernel, number: int) -> int:
        """Raise the version and return it. `number` is greater than in all earlier calls."""
        raise NotImplementedError

    async def look(self, kernel: CachingKernel) -> int:
        """Return the version that a program sees. Raises FileNotFoundError if the name is missing."""
        return (await kernel.cached_stat(await kernel.resolve(self.directory, _NAME))).tag

    async def _create(self, kernel: CachingKernel, name: bytes, tag: int) -> int:
        seen, handle = await kernel.create(self.directory, name, tag, os.O_EXCL)
        await kernel.flush(handle)
        await kernel.release(handle)
        return seen.node


class Owner(Subject):
    """chgrp changes a file."""

    async def change(self, kernel: CachingKernel, number: int) -> int:
        await kernel.chgrp(await kernel.resolve(self.directory, _NAME), number)
        return number


class CheckedOwner(Owner):
    """chgrp changes a file, whose ownership the kernel then checks without asking for its attributes."""

    async def look(self, kernel: CachingKernel) -> int:
        return kernel.last_attributes(await kernel.resolve(self.directory, _NAME)).tag


class Permissions(Subject):
    """chmod changes a file, which invalidates its attributes but not its name."""

    async def prepare(self, kernel: CachingKernel) -> None:
        await kernel.chmod(await kernel.stat(await self._create(kernel, _NAME, 0)), 0)

    async def change(self, kernel: CachingKernel, number: int) -> int:
        # `number` would soon exceed the permission bits.
        version = len(self.changes)
        assert version <= 0o777
        await kernel.chmod(kernel.last_attributes(await kernel.resolve(self.directory, _NAME)), version)
        return version

    async def look(self, kernel: CachingKernel) -> int:
        return stat.S_IMODE((await kernel.cached_stat(await kernel.resolve(self.directory, _NAME))).mode)


class DirectoryOwner(Subject):
    """chgrp changes a directory, in which files come and go so that a mount may lease it."""

    async def change(self, kernel: CachingKernel, number: int) -> int:
        await self._create(kernel, b"%d" % number, 0)
        await kernel.remove(self.directory, b"%d" % number, False)
        await kernel.chgrp(self.directory, number)
        return number

    async def look(self, kernel: CachingKernel) -> int:
        return (await kernel.cached_stat(self.directory)).tag


class Size(Subject):
    """A file is extended and closed."""

    async def change(self, kernel: CachingKernel, number: int) -> int:
        handle = await kernel.open(await kernel.resolve(self.directory, _NAME), os.O_WRONLY)
        await kernel.write_through(handle, number - 1, b"x")
        await kernel.flush(handle)
        await kernel.release(handle)
        return number

    async def look(self, kernel: CachingKernel) -> int:
        return (await kernel.cached_stat(await kernel.resolve(self.directory, _NAME))).size


class Links(Subject):
    """A file gets further names, in another directory."""

    async def prepare(self, kernel: CachingKernel) -> None:
        await super().prepare(kernel)
        self._elsewhere = (await kernel.mkdir(self.directory, _INNER, 0)).node

    async def change(self, kernel: CachingKernel, number: int) -> int:
        await kernel.link(await kernel.resolve(self.directory, _NAME), self._elsewhere, b"%d" % number)
        return 1 + len(self.changes)

    async def look(self, kernel: CachingKernel) -> int:
        return (await kernel.cached_stat(await kernel.resolve(self.directory, _NAME))).links


class Replaced(Subject):
    """A new file is renamed over the old one."""

    async def change(self, kernel: CachingKernel, number: int) -> int:
        await self._create(kernel, b"%d" % number, number)
        await kernel.rename(self.directory, b"%d" % number, self.directory, _NAME, 0)
        return number


class Recreated(Subject):
    """A file is removed and created again."""

    async def change(self, kernel: CachingKernel, number: int) -> int:
        await kernel.remove(self.directory, _NAME, False)
        await self._create(kernel, _NAME, number)
        return number


class Xattr(Replaced):
    """A new file, which a listing may have shown without extended attributes, gets one."""

    async def change(self, kernel: CachingKernel, number: int) -> int:
        await super().change(kernel, number)
        await asyncio.sleep(0.2)
        await kernel.set_xattr(await kernel.resolve(self.directory, _NAME), _XATTR, b"")
        return number

    async def look(self, kernel: CachingKernel) -> int:
        node = await kernel.resolve(self.directory, _NAME)
        return (await kernel.cached_stat(node)).tag - (_XATTR not in await kernel.list_xattrs(node))


class Rotated(Subject):
    """The parent directory is moved away, and another one takes its name."""

    async def prepare(self, kernel: CachingKernel) -> None:
        await self._make(kernel, _NAME, 0)

    async def _make(self, kernel: CachingKernel, name: bytes, tag: int) -> None:
        await kernel.symlink((await kernel.mkdir(self.directory, name, 0)).node, _INNER, tag)

    async def change(self, kernel: CachingKernel, number: int) -> int:
        if number % 2:
            await kernel.rename(self.directory, _NAME, self.directory, b"%d" % number, 0)
            await self._make(kernel, _NAME, number)
        else:
            await self._make(kernel, b"%d" % number, number)
            await kernel.rename(self.directory, b"%d" % number, self.directory, _NAME, RENAME_EXCHANGE)
        return number

    async def look(self, kernel: CachingKernel) -> int:
        return (await kernel.cached_stat(await kernel.resolve(self.directory, _NAME, _INNER))).tag


class Listed(Subject):
    """The name of a directory's only entry is its version, which programs find by listing the directory."""

    async def prepare(self, kernel: CachingKernel) -> None:
        await self._create(kernel, b"0", 0)

    async def change(self, kernel: CachingKernel, number: int) -> int:
        await kernel.symlink(self.directory, b"%d" % number, 0)
        await kernel.remove(self.directory, b"%d" % (self.returned.result if self.returned else 0), False)
        return number

    async def look(self, kernel: CachingKernel) -> int:
        return max(map(int, await kernel.listing(self.directory)))


class Content(Subject):
    """The first page of a file is overwritten and closed. Readers open the file each time."""

    async def prepare(self, kernel: CachingKernel) -> None:
        self.node = await self._create(kernel, _NAME, 0)

    async def change(self, kernel: CachingKernel, number: int) -> int:
        handle = await kernel.open(self.node, os.O_RDWR)
        await kernel.write(handle, 0, marked(number, PAGE))
        await self._after_write(kernel, handle)
        return number

    async def _after_write(self, kernel: CachingKernel, handle: Handle) -> None:
        await kernel.flush(handle)
        await kernel.release(handle)

    async def look(self, kernel: CachingKernel) -> int:
        handle = await kernel.open(self.node, os.O_RDONLY)
        try:
            return await self.read(kernel, handle)
        finally:
            self.close_after(0.0, kernel, handle)

    async def read(self, kernel: CachingKernel, handle: Handle) -> int:
        """Return the version as read(2) does, which checks the attributes first."""
        await kernel.cached_stat(self.node)
        return await self.send(kernel, handle)

    async def send(self, kernel: CachingKernel, handle: Handle) -> int:
        """Return the version as sendfile(2) does, which uses the cached pages without any check."""
        return max(marks(await kernel.read(handle, 0, PAGE)) or [0])

    def close_after(self, seconds: float, kernel: CachingKernel, handle: Handle) -> None:
        async def close() -> None:
            await asyncio.sleep(seconds)
            with suppress(OSError):
                await kernel.flush(handle)
            await kernel.release(handle)

        self.closing.add(task := asyncio.create_task(close()))
        task.add_done_callback(self.closing.discard)


class Unflushed(Content):
    """The first page of a file is overwritten through a descriptor that stays open."""

    is_unflushed = True

    async def _after_write(self, kernel: CachingKernel, handle: Handle) -> None:
        self.close_after(_OPEN_SECONDS, kernel, handle)


class UnflushedSize(Unflushed):
    """A file is extended through a descriptor that stays open. Programs find its size in a listing."""

    async def change(self, kernel: CachingKernel, number: int) -> int:
        handle = await kernel.open(self.node, os.O_WRONLY)
        await kernel.write_through(handle, number - 1, b"x")
        await self._after_write(kernel, handle)
        return number

    async def look(self, kernel: CachingKernel) -> int:
        await kernel.listing(self.directory)
        return (await kernel.cached_stat(self.node)).size


class KeptOpen(Unflushed):
    """The first page of a file is overwritten while readers keep the file open."""

    def __init__(self, directory: int) -> None:
        super().__init__(directory)
        self._handles: dict[CachingKernel, Handle] = {}

    async def look(self, kernel: CachingKernel) -> int:
        handle = self._handles.pop(kernel, None) or await kernel.open(self.node, os.O_RDONLY)
        try:
            return await self.read(kernel, handle)
        finally:
            self._keep(kernel, handle)

    def _keep(self, kernel: CachingKernel, handle: Handle) -> None:
        """Leave a handle for the next look, and close it if none has taken it soon."""

        async def close_if_unused() -> None:
            await asyncio.sleep(_OPEN_SECONDS)
            if self._handles.get(kernel) is kept:
                del self._handles[kernel]
                await kernel.release(handle)

        if kernel in self._handles:
            self.close_after(0.0, kernel, handle)
            return
        # The copy tells this turn from a later one with the same handle.
        self._handles[kernel] = kept = Handle(*handle)
        self.closing.add(task := asyncio.create_task(close_if_unused()))
        task.add_done_callback(self.closing.discard)


class Mapped(Unflushed):
    """The first page of a file is changed through a mapping that stays, under a lock."""

    async def prepare(self, kernel: CachingKernel) -> None:
        await super().prepare(kernel)
        await kernel.truncate(self.node, PAGE)

    async def change(self, kernel: CachingKernel, number: int) -> int:
        handle = await kernel.open(self.node, os.O_RDWR)
        try:
            await kernel.lock(handle, fcntl.F_WRLCK, None, wait=True)
            # A page fault waits for a read of the page that is in progress.
            async with kernel.locked(self.node):
                kernel.store(handle, 0, marked(number, PAGE))
            await kernel.lock(handle, fcntl.F_UNLCK, None)
        finally:
            await self._after_write(kernel, handle)
        return number


CONTENT_SUBJECTS = (Content, Unflushed, UnflushedSize, KeptOpen, Mapped)
SUBJECTS = (Owner, Permissions, DirectoryOwner, Size, Links, Replaced, Recreated, Xattr, Rotated, Listed)


def kernel_of(node: FileNode) -> CachingKernel:
    assert isinstance(node.kernel, CachingKernel)
    return node.kernel


class CoherenceWorkload(Workload):
    """One mount at a time changes each test file or directory, while all mounts read it through their kernel caches."""

    kinds: tuple[type[Subject], ...] = SUBJECTS

    def __init__(self, world: FilesWorld, nodes: int, *, patient: bool, busy: bool) -> None:
        super().__init__(world, nodes, patient=patient, busy=busy)
        self.subjects: list[Subject] = []
        self._versions = itertools.count(2)
        self._looks: dict[int, set[asyncio.Task[None]]] = {}
        self._may_lose_changes: set[int] = set()
        self._stale: list[tuple[Subject, Call, str]] = []
        """The looks that have missed a change, which is an error unless that change was lost."""

    def configure(self) -> None:
        """Give the nodes kernels that cache. Some are too old to expire names, and some are short of CPU time."""
        for node in self.world.nodes:
            is_old = self.rng.random() < 0.2
            delays = self.rng.choice(((0.0,), (0.0, 0.003, 0.015), (*[0.0] * 30, 0.05, 0.4)))
            node.make_kernel = partial(CachingKernel, can_expire_names=not is_old, wake_delays=delays)

    async def work(self, node: FileNode) -> None:
        if node.write_behind:
            self._may_lose_changes.add(node.mount)
        if node is self.world.nodes[0] and 0 not in self.prepared:
            await self.prepare()
        await super().work(node)

    async def prepare(self) -> None:
        while len(self.prepared) < len(self.homes) - 1:
            await asyncio.sleep(0.05)
        self.subjects = [await self.add(kind, self.world.nodes[0]) for kind in self.kinds]

    async def add(self, kind: type[Subject], node: FileNode) -> Subject:
        kernel = kernel_of(node)
        subject = kind((await kernel.mkdir(ROOT_INO, b"subject%d" % next(self._versions), 0)).node)
        await subject.prepare(kernel)
        await kernel.sync_directory(subject.directory)
        return subject

    def programs(self, program: Program) -> list[Coroutine[Any, Any, None]]:
        return [self._keep_changing(program), self._keep_changing(program), self._keep_looking(program)]

    async def _keep_changing(self, program: Program) -> None:
        world = self.world
        rng = program.rng
        while not world.calm:
            await asyncio.sleep(rng.uniform(0.0, 1.0))
            subject = rng.choice(self.subjects)
            for _ in range(rng.choice((1, 1, 3))):
                self._look_everywhere(subject, is_optional=True)
                await asyncio.sleep(rng.choice((0.002, 0.05, 1.2)) * rng.random())
                world.counts["pieces of work"] += 1
                if not subject.is_busy and await self.change(subject, world.nodes[program.home]):
                    self._look_everywhere(subject)
            if rng.random() < 0.2:
                await program.sync(0, program.kernel.sync_directory(subject.directory))
        loop = asyncio.get_running_loop()
        while self._looks.get(program.mount) or any(
            task.get_loop() is loop for subject in self.subjects for task in subject.closing
        ):
            await asyncio.sleep(0.1)

    async def _keep_looking(self, program: Program) -> None:
        """Look at the subjects that are being changed, so that replies race with invalidations."""
        node = self.world.nodes[program.home]
        rng = program.rng
        while not self.world.calm:
            await asyncio.sleep(rng.uniform(0.0, 0.2))
            subject = rng.choice([each for each in self.subjects if each.is_busy] or self.subjects)
            if rng.random() < 0.4:
                with suppress(OSError):
                    await node.kernel.listing(subject.directory)
            await self.look(subject, node)

    def _look_everywhere(self, subject: Subject, *, is_optional: bool = False) -> None:
        for node in self.world.nodes:
            looks = self._looks.setdefault(node.mount, set())
            loop = node.programs.loop
            if node.mounted and loop is not None and not (is_optional and len(looks) >= _MAX_WAITING_LOOKS):
                looks.add(task := loop.create_task(self.look(subject, node)))
                task.add_done_callback(looks.discard)

    async def change(self, subject: Subject, node: FileNode) -> bool:
        """Change a subject on a node, and return whether that has succeeded."""
        history = self.world.history
        number = next(self._versions)
        subject.is_busy = True
        subject.changes.append(call := history.begin(node.mount, "change", type(subject).__name__, number))
        try:
            history.end(call, await subject.change(kernel_of(node), number))
        except OSError as error:
            history.end(call, error=error.errno or errno.EIO)
            if not history.excused(call):
                self._suspect(subject, call, "a change fails")
            return False
        subject.returned = call
        subject.is_busy = False
        self.world.counts["coherent changes"] += 1
        return True

    async def look(self, subject: Subject, node: FileNode) -> None:
        """Look at a subject on a node, and require the version of the last change that has returned, or a later one."""
        history = self.world.history
        returned = subject.returned
        call = history.begin(node.mount, "look", type(subject).__name__)
        before = (subject.is_busy, len(subject.changes))
        try:
            history.end(call, await subject.look(kernel_of(node)))
        except OSError as error:
            history.end(call, error=error.errno or errno.EIO)
            is_changing = subject.is_busy or before != (False, len(subject.changes))
            if not (is_changing and call.error in (errno.ENOENT, errno.ESTALE)) and not history.excused(call):
                self._suspect(subject, call, "a look fails")
            return
        if returned is not None and call.result < returned.result and call.time >= kernel_of(node).may_be_stale_until:
            self._suspect(subject, call, f"a call does not see a change that had returned ({returned})")

    def _suspect(self, subject: Subject, call: Call, what: str) -> None:
        may_be_lost = subject.is_unflushed or any(each.mount in self._may_lose_changes for each in subject.changes)
        if may_be_lost and self.ready:
            self._stale.append((subject, call, what))
        else:
            self.world.fail(f"{what}: {call}")

    def check(self) -> None:
        super().check()
        history = self.world.history
        for subject, call, what in self._stale:
            outages = [each for change in subject.changes for each in history.silent(change.mount)]
            if subject.is_unflushed and any(each.start < call.done for each in outages):
                continue
            unsafe = [each for each in subject.changes if each.mount in self._may_lose_changes]
            if not any(loss.start < call.done for each in unsafe for loss in history.losses(each)):
                raise call.broken(what)


class ContentWorkload(CoherenceWorkload):
    """The subjects are the contents of files, which writers and readers keep open."""

    kinds = CONTENT_SUBJECTS
