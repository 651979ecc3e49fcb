"""The programs that run in the simulated mounts.

Each node has one directory for namespace operations and one with long-lived files. Its programs work mostly there, and
in other nodes' directories with a probability that the seed determines.
"""

import asyncio
import errno
import itertools
import os
import random
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from curve_storage.fs.protocol.model import ROOT_INO
from curve_storage.fuse.abi import RENAME_EXCHANGE, RENAME_NOREPLACE
from tests.simulation.fs.contents import Log, SharedFile, marked, marks
from tests.simulation.fs.editor import Editor
from tests.simulation.fs.history import Call
from tests.simulation.fs.kernel import PAGE, Handle, Seen
from tests.simulation.fs.names import Names
from tests.simulation.fs.world import FileNode, FilesWorld

KEEP = 20
"""The retention period of unlinked files, in seconds."""
_FILES = (b"a", b"b", b"c")
_DIRECTORIES = (b"x", b"y")
_SIZES = (64, 5000, 20000, 20000)
"""The sizes of single writes, in bytes. The largest is too big to be stored inline, so it creates an object."""
_MADE_WITH = (0o644, 0o755, 0o777)


class Workload:
    """The shared settings and checkers of the programs in all mounts.

    Attributes:
        strangers: The share of operations in other nodes' directories.
        syncs: The share of changes that are followed by an fsync.
        patient: Whether the run lasts until unlinked files are collected, with some held open for longer than that.
    """

    def __init__(self, world: FilesWorld, nodes: int, *, patient: bool, busy: bool) -> None:
        self.world = world
        self.patient = patient
        self.rng = rng = random.Random(world.rng.getrandbits(64))
        self.homes = range(nodes)
        self.strangers = rng.choice((0.02, 0.1, 0.6))
        self.syncs = rng.choice((0.02, 0.2))
        self.pace = rng.choice((0.1, 0.4, 1.0))
        self.share_of_names = rng.choice((0.2, 0.6, 0.9))
        if busy:
            self.pace = 0.3
            self.share_of_names = 0.85
            self.strangers = rng.choice((0.03, 0.15))
        self.share_of_locks = 0.35
        self.share_of_waits = 0.2
        self.names = Names(world.history)
        self.files = {(home, name): SharedFile(world.history) for home in self.homes for name in (b"f", b"g")}
        self.logs = {home: Log(world.history) for home in self.homes}
        self.numbers = itertools.count(1)
        self.nodes: dict[int, int] = {}
        """The inode number of each tag."""
        self.prepared: set[int] = set()
        self.idle: set[int] = set()
        self.verified: set[int] = set()
        """The IDs of the mounts that have finished their final verification."""

    def configure(self) -> None:
        """Adapt the nodes to the workload, before they start."""

    def crowd_locks(self) -> None:
        """Make all mounts compete for the same few files, always under a lock."""
        self.pace = 0.1
        self.share_of_names = 0.05
        self.strangers = 0.6
        self.share_of_locks = 1.0

    @property
    def ready(self) -> bool:
        return len(self.prepared) == len(self.homes)

    def programs(self, program: Program) -> list[Coroutine[Any, Any, None]]:
        """Return the programs that run concurrently in one mount until the faults end."""
        return [program.watch(), *(program.run() for _ in range(3))]

    async def work(self, node: FileNode) -> None:
        world = self.world
        home = self.world.nodes.index(node)
        program = Program(self, node, home)
        if home not in self.prepared:
            await program.prepare()
            self.prepared.add(home)
        while not self.ready:
            await asyncio.sleep(0.05)
        await program.find_homes()
        await asyncio.gather(*self.programs(program))
        await program.rest()
        self.idle.add(node.mount)
        while not world.counts["verify"]:
            await asyncio.sleep(0.1)
        await program.verify()
        self.verified.add(node.mount)

    def check(self) -> None:
        """Run all checkers, and raise LinearizabilityError for the first violation."""
        for judge in (self.world.history, *self.logs.values(), *self.files.values(), self.names):
            judge.check()


class RereadingWorkload(Workload):
    """Every mount also keeps reading the directories of all mounts, so that it often answers from a read lease."""

    def programs(self, program: Program) -> list[Coroutine[Any, Any, None]]:
        return [program.reread(), program.run()]


class Program:
    """The programs that run in one mount."""

    def __init__(self, load: Workload, node: FileNode, home: int) -> None:
        self.load = load
        self.world = load.world
        self.history = load.world.history
        self.rng = random.Random(load.rng.getrandbits(64))
        self.kernel = node.kernel
        self.mount = node.mount
        self.home = home
        self._tops: list[Seen] = []
        self._kept: list[Seen] = []
        self._made: list[Seen] = []
        self._beside: list[asyncio.Task[None]] = []

    async def prepare(self) -> None:
        kernel = self.kernel
        model = self.load.names.model
        model.tops.add((await kernel.mkdir(ROOT_INO, b"names%d" % self.home, self._tag("directory"))).tag)
        kept = await kernel.mkdir(ROOT_INO, b"kept%d" % self.home, self._tag("directory"))
        for name in (b"f", b"g", b"log"):
            _, handle = await kernel.create(kept.node, name, self._tag("file"), os.O_EXCL)
            await kernel.flush(handle)
            await kernel.release(handle)
        await kernel.sync_directory(kept.node)

    async def find_homes(self) -> None:
        for home in self.load.homes:
            self._tops.append(await self.kernel.lookup(ROOT_INO, b"names%d" % home))
            self._kept.append(await self.kernel.lookup(ROOT_INO, b"kept%d" % home))

    async def run(self) -> None:
        rng = self.rng
        load = self.load
        of_names = (
            self._create, self._create, self._create, self._mkdir, self._symlink, self._link, self._remove,
            self._remove, self._rename, self._rename, self._chmod, self._stat, self._list, self._read, self._read,
        )  # fmt: skip
        while not self.world.calm:
            await asyncio.sleep(rng.expovariate(1 / load.pace))
            for _ in range(rng.choice((1, 1, 4))):
                self.world.counts["pieces of work"] += 1
                if rng.random() < load.share_of_names:
                    await rng.choice(of_names)(await self._directory())
                else:
                    await rng.choice((self._edit, self._edit, self._edit, self._append, self._borrow))(
                        self._some_home()
                    )

    async def watch(self) -> None:
        """Keep checking the most recently created inodes, even while all other programs are blocked."""
        while not self.world.calm:
            await asyncio.sleep(self.rng.uniform(0.5, 2.0))
            for seen in self._made[-2:]:
                await self._stat(seen, seen)

    async def reread(self) -> None:
        """Keep listing the top directories and looking up names in them, whether those exist or not."""
        while not self.world.calm:
            top = self.rng.choice(self._tops)
            for _ in range(6):
                await asyncio.sleep(self.rng.uniform(0.0, 0.3))
                await self._list(top)
                await self._lookup(top, self._name(_FILES))

    async def walk_trees(self) -> None:
        """Keep changing the modes of whole trees, and sometimes remove a tree instead."""
        while not self.world.calm:
            await asyncio.sleep(self.rng.uniform(0.5, 2.0))
            await self._walk(self._tops[self._some_home()], remove=self.rng.random() < 0.2)

    async def _walk(self, directory: Seen, *, remove: bool) -> None:
        entries = list((await self._list(directory)).items())
        for name, seen in self.rng.choice((entries, entries[::-1])):
            if seen.is_directory:
                await self._walk(seen, remove=remove)
            if remove:
                call = self._named("remove", directory.tag, name, seen.is_directory)
                await self.do(call, self.kernel.remove(directory.node, name, seen.is_directory))
            elif self.load.names.model.kinds[seen.tag] != "link":
                mode = 0o700 + self.rng.randrange(32)
                await self.do(self._named("chmod", seen.tag, mode), self.kernel.chmod(seen, mode))

    async def rest(self) -> None:
        while self._beside:
            await self._beside.pop()
        await self.sync(self._tops[self.home].tag, self.kernel.sync_directory(self._tops[self.home].node))

    # --- calls -------------------------------------------------------------------------------------------------------

    def _tag(self, kind: str) -> int:
        tag = next(self.load.numbers)
        self.load.names.model.kinds[tag] = kind
        return tag

    def _some_home(self) -> int:
        return self.rng.choice(self.load.homes) if self.rng.random() < self.load.strangers else self.home

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        self._beside.append(asyncio.create_task(work))

    async def do(self, call: Call, work: Awaitable[Any], result: Callable[[Any], Any] = lambda _: None) -> Any:
        """Run and record a call. Return its result, or None if it failed."""
        try:
            found = await work
        except OSError as error:
            self.history.end(call, error=error.errno or errno.EIO)
            return None
        self.history.end(call, result(found))
        return found

    async def must(self, call: Call, work: Awaitable[Any], result: Callable[[Any], Any] = lambda _: None) -> Any:
        """Run and record a call that is expected to succeed."""
        found = await self.do(call, work, result)
        if call.error:
            self.history.failures.append(call)
            if self.world.counts["verify"] and not self.history.tells_old_loss(call):
                self.world.fail(f"without faults a call fails: {call}")
        return found

    def call(self, kind: str, *arguments: Any) -> Call:
        return self.history.begin(self.mount, kind, *arguments)

    def _named(self, kind: str, *arguments: Any) -> Call:
        self.load.names.calls.append(self.call(kind, *arguments))
        return self.load.names.calls[-1]

    def _tag_of(self, seen: Seen) -> int:
        if self.load.nodes.setdefault(seen.tag, seen.node) != seen.node:
            self.world.fail(f"{seen} was made twice: it is node {self.load.nodes[seen.tag]}, too")
        return seen.tag

    async def sync(self, tag: int, work: Awaitable[None]) -> Call:
        self.history.syncs.append(call := self.call("sync", tag))
        await self.must(call, work)
        return call

    async def close(self, handle: Handle, then: Callable[[], None] = lambda: None) -> Call:
        """Close a handle. `then` runs after the kernel's asynchronous RELEASE."""

        async def release() -> None:
            await self.must(self.call("release", handle.node), self.kernel.release(handle))
            then()

        await self.must(call := self.call("close", handle.node), self.kernel.flush(handle))
        self._start(release())
        return call

    async def pause(self, *seconds: float) -> None:
        end = self.world.scheduler.time + self.rng.choice(seconds) * self.rng.random()
        while (left := end - self.world.scheduler.time) > 0.001 and not self.world.calm:
            await asyncio.sleep(min(left, 1.0))

    # --- names -------------------------------------------------------------------------------------------------------

    def _name(self, usual: tuple[bytes, ...]) -> bytes:
        return self.rng.choice(usual if self.rng.random() < 0.9 else _FILES + _DIRECTORIES)

    async def _lookup(self, parent: Seen, name: bytes) -> Seen | None:
        return await self.do(
            self._named("lookup", parent.tag, name), self.kernel.lookup(parent.node, name), self._tag_of
        )

    async def _directory(self) -> Seen:
        found = self._tops[self._some_home()]
        while self.rng.random() < 0.4:
            child = await self._lookup(found, self.rng.choice(_DIRECTORIES))
            if child is None or not child.is_directory:
                break
            found = child
        return found

    async def _changed(self, parent: Seen) -> None:
        if self.rng.random() < self.load.syncs:
            await self.sync(parent.tag, self.kernel.sync_directory(parent.node))

    async def _create(self, parent: Seen) -> None:
        name = self._name(_FILES)
        tag = self._tag("file")
        or_open = self.rng.random() < 0.3
        work = self.kernel.create(parent.node, name, tag, os.O_RDWR | (0 if or_open else os.O_EXCL))
        made = await self.do(self._named("make", parent.tag, name, tag, or_open), work, lambda m: self._tag_of(m[0]))
        if made is None:
            return
        seen, handle = made
        if seen.tag != tag:
            await self.close(handle)
            return
        self._made.append(seen)
        fill = self._named("fill", tag)
        synced = self.rng.random() < self.load.syncs
        write = self.call("write", tag)
        await self.must(write, self.kernel.write_through(handle, 0, marked(tag, self.rng.choice(_SIZES))))
        if synced:
            sync = await self.sync(tag, self.kernel.sync(handle))
            self.history.end(fill, error=write.error or sync.error)
            fill.synced = fill.succeeded
        close = await self.close(handle)
        if not synced:
            self.history.end(fill, error=write.error or close.error)

    async def _mkdir(self, parent: Seen) -> None:
        name = self._name(_DIRECTORIES)
        tag = self._tag("directory")
        call = self._named("make", parent.tag, name, tag, False)
        await self.do(call, self.kernel.mkdir(parent.node, name, tag), self._tag_of)
        await self._changed(parent)

    async def _symlink(self, parent: Seen) -> None:
        name = self._name(_FILES)
        tag = self._tag("link")
        call = self._named("make", parent.tag, name, tag, False)
        await self.do(call, self.kernel.symlink(parent.node, name, tag), self._tag_of)

    async def _link(self, parent: Seen) -> None:
        if (file := await self._lookup(parent, self._name(_FILES))) and not file.is_directory:
            target = await self._directory()
            name = self._name(_FILES)
            await self.do(
                self._named("link", file.tag, target.tag, name), self.kernel.link(file.node, target.node, name)
            )
            await self._changed(target)

    async def _remove(self, parent: Seen) -> None:
        directory = self.rng.random() < 0.25
        name = self._name(_DIRECTORIES if directory else _FILES)
        await self.do(
            self._named("remove", parent.tag, name, directory), self.kernel.remove(parent.node, name, directory)
        )
        await self._changed(parent)

    async def _rename(self, parent: Seen) -> None:
        rng = self.rng
        target = parent if rng.random() < 0.5 else await self._directory()
        usual = rng.choice((_FILES, _FILES, _DIRECTORIES))
        name = self._name(usual)
        new_name = self._name(usual)
        flags = rng.choice((0, 0, 0, RENAME_NOREPLACE, RENAME_EXCHANGE))
        if (parent.node, name) != (target.node, new_name):
            call = self._named("rename", parent.tag, name, target.tag, new_name, flags)
            await self.do(call, self.kernel.rename(parent.node, name, target.node, new_name, flags))
            await self._changed(target)

    async def _chmod(self, parent: Seen) -> None:
        seen = await self._lookup(parent, self._name(_FILES))
        mode = 0o700 + self.rng.randrange(32)
        if seen is not None and self.load.names.model.kinds[seen.tag] != "link":
            await self.do(self._named("chmod", seen.tag, mode), self.kernel.chmod(seen, mode))

    async def _stat(self, parent: Seen, seen: Seen | None = None) -> None:
        def facts(found: Seen) -> tuple[int, int]:
            return found.links, 0 if found.mode & 0o777 in _MADE_WITH else found.mode & 0o777

        seen = seen or await self._lookup(parent, self._name(_FILES)) or parent
        await self.do(self._named("stat", seen.tag), self.kernel.stat(seen.node), facts)

    async def _list(self, parent: Seen) -> dict[bytes, Seen]:
        def tags(found: dict[bytes, Seen]) -> dict[bytes, int]:
            return {name: self._tag_of(seen) for name, seen in found.items()}

        return await self.do(self._named("list", parent.tag), self.kernel.listing(parent.node), tags) or {}

    async def _read(self, parent: Seen) -> None:
        seen = await self._lookup(parent, self._name(_FILES))
        if seen is not None and self.load.names.model.kinds[seen.tag] == "file":
            self._start(self._read_whole(seen, self.rng.choice((0.0, 0.0, 1.0, 1.5 * KEEP * self.load.patient))))

    async def _read_whole(self, seen: Seen, pause: float) -> None:
        """Read a whole file, which must stay readable while it is open, even if it is unlinked."""
        call = self._named("read", seen.tag)
        try:
            handle = await self.kernel.open(seen.node, os.O_RDONLY)
        except OSError as error:
            self.history.end(call, error=error.errno or errno.EIO)
            return
        opened = self.history.now()
        await asyncio.sleep(pause)
        read = self.call("read of an open file", seen.tag)
        data = await self.must(read, self.kernel.read_through(handle, 0, 8 * PAGE), marks)
        if data is None:
            self.load.names.calls.remove(call)
        elif read.result not in ([], [seen.tag]):
            self.world.fail(f"a file has what was not written to it: {read}")
        else:
            self.history.end(call, bool(data))
            # A file that is empty now was also empty when it was opened, so the call can be ordered earlier.
            call.done = call.done if data else opened
        await self.close(handle)

    # --- long-lived files --------------------------------------------------------------------------------------------

    async def _open(self, home: int, name: bytes, flags: int) -> Handle | None:
        async def open_() -> Handle:
            return await self.kernel.open((await self.kernel.lookup(self._kept[home].node, name)).node, flags)

        return await self.must(self.call("open", home, name, oct(flags)), open_(), lambda handle: handle.node)

    async def _borrow(self, home: int) -> None:
        """Create a temporary hard link, which brings a long-lived file under a lease."""
        parent = self._kept[home].node
        name = b"%d" % next(self.load.numbers)

        async def borrow() -> None:
            await self.kernel.link(
                (await self.kernel.lookup(parent, self.rng.choice((b"f", b"log")))).node, parent, name
            )
            await self.kernel.remove(parent, name, directory=False)

        call = self.call("second name", home)
        await self.do(call, borrow())
        if call.error and not self.history.losses(call):
            self.history.failures.append(call)

    async def _append(self, home: int) -> None:
        if self.rng.random() < 0.3:
            await self._read_log(home)
        elif handle := await self._open(home, b"log", os.O_WRONLY | os.O_APPEND):
            log = self.load.logs[home]
            calls = []
            for _ in range(self.rng.randint(1, 4)):
                calls.append(call := self.call("append", next(self.load.numbers)))
                log.appends.append(call)
                data = marked(call.arguments[0], self.rng.choice(_SIZES[:3]))
                await self.must(call, self.kernel.write_through(handle, 0, data))
                await self.pause(0.0, 0.0, 0.0, 0.5)
            if (close := await self.close(handle)).succeeded:
                log.closed.update(dict.fromkeys(calls, close.done))

    async def _read_log(self, home: int) -> None:
        self.load.logs[home].reads.append(call := self.call("read of a log", home))
        if handle := await self._open(home, b"log", os.O_RDONLY):
            await self.must(call, self.kernel.read_through(handle, 0, 1 << 20), marks)
            await self.close(handle)

    async def _edit(self, home: int) -> None:
        rng = self.rng
        name = self.rng.choice((b"f", b"f", b"g"))
        flags = rng.choice(
            (os.O_RDONLY, os.O_RDWR, os.O_RDWR, os.O_RDWR, os.O_RDWR | os.O_DSYNC, os.O_RDWR | os.O_DIRECT)
        )
        since = self.history.now()
        if handle := await self._open(home, name, flags):
            editor = Editor(self, self.load.files[home, name], handle, since)
            if rng.random() < 0.15:
                self._start(editor.run((0.0, 3.0, 20.0)))
            else:
                await editor.run((0.0, 0.0, 0.2))

    # --- final verification ------------------------------------------------------------------------------------------

    async def verify(self) -> None:
        """Inspect every file and acquire every lock. Locks of lost nodes must be released eventually."""
        directories = list(self._tops)
        for directory in directories:
            for seen in (await self._list(directory)).values():
                await self._stat(directory, seen)
                if seen.is_directory:
                    directories.append(seen)
                elif self.load.names.model.kinds[seen.tag] == "file":
                    await self._read_whole(seen, 0.0)
        for home in self.load.homes:
            await self._read_log(home)
        for (home, name), file in self.load.files.items():
            since = self.history.now()
            if handle := await self._open(home, name, os.O_RDWR):
                await Editor(self, file, handle, since).verify()
        await self.rest()
