"""A workload in which the mounts alternately open a database that locks like SQLite in WAL mode and LMDB."""

import asyncio
import errno
import fcntl
import os
from collections.abc import Coroutine
from typing import Any, NamedTuple

from curve_storage.fs.protocol.model import ROOT_INO
from curve_storage.fs.protocol.requests.sessions import SESSION_TTL
from tests.simulation.fs.contents import marked, marks
from tests.simulation.fs.kernel import PAGE, Handle
from tests.simulation.fs.workload import Program, Workload
from tests.simulation.fs.world import FileNode

_DATABASE_BYTE = range(128, 129)
_SQLITE_BYTES = range(0x4000_0000, 0x4000_0200)


class Commit(NamedTuple):
    number: int
    mount: int


class Connection:
    """One program's use of the database. Each commit overwrites the first page of the log with a higher number."""

    def __init__(self, load: DatabaseWorkload, program: Program) -> None:
        self._load = load
        self._program = program
        self._kernel = program.kernel
        self._world = program.world
        self._lock_file: Handle | None = None
        self._log: Handle | None = None
        self._database: Handle | None = None

    async def try_lock(self, kind: int, span: range, *, wait: bool = False) -> bool:
        """Request a lock on the lock file, which is opened if necessary, and return whether it was granted."""
        self._lock_file = self._lock_file or await self._open(self._load.lock_file)
        if self._lock_file is None:
            return False
        call = self._program.call("lock", self._lock_file.node, kind, span)
        await self._program.do(call, self._kernel.lock(self._lock_file, kind, span, wait=wait))
        if call.error not in (0, errno.EAGAIN):
            self._world.history.failures.append(call)
        return call.succeeded

    async def try_lock_database(self) -> bool:
        """Lock the database itself, as SQLite does with `locking_mode=EXCLUSIVE`, and return whether that worked."""
        self._database = self._database or await self._open(self._load.database)
        assert self._database is not None
        call = self._program.call("lock", self._database.node, fcntl.F_WRLCK, _SQLITE_BYTES)
        await self._program.do(call, self._kernel.lock(self._database, fcntl.F_WRLCK, _SQLITE_BYTES, wait=False))
        return call.succeeded

    async def open(self) -> bool:
        """Open the database, check that it has the last commit, and return whether it could be opened."""
        load = self._load
        world = self._world
        is_first = await self.try_lock(fcntl.F_WRLCK, _DATABASE_BYTE)
        if not await self.try_lock(fcntl.F_RDLCK, _DATABASE_BYTE, wait=not is_first):
            world.counts["databases refused"] += 1
            return False
        world.counts["databases opened"] += 1
        if others := load.users - world.history.lost.keys():
            world.fail(f"mount {self._program.mount} has opened a database that the mounts {others} have open")
        load.users.add(self._program.mount)
        self._log = await self._open(load.log)
        if self._log is not None:
            await self._check_last_commit(self._log)
        return True

    async def _check_last_commit(self, log: Handle) -> None:
        call = self._program.call("read", log.node)
        await self._program.must(call, self._kernel.read(log, 0, PAGE), marks)
        last = self._load.last_commit
        # Commits are not synced, so an outage of their mount may lose them.
        if call.succeeded and last is not None and not self._world.history.silent(last.mount):
            found = call.result[0] if call.result else 0
            if found < last.number:
                self._world.fail(f"a database lacks {last}: {call}")

    async def commit(self) -> None:
        if self._log is not None:
            number = next(self._load.numbers)
            call = self._program.call("write", self._log.node, number)
            await self._program.must(call, self._kernel.write(self._log, 0, marked(number, PAGE)))
            if call.succeeded:
                self._load.last_commit = Commit(number, self._program.mount)

    async def close_lock_file(self) -> None:
        self._load.users.discard(self._program.mount)
        if self._lock_file is not None:
            await self._program.close(self._lock_file)
            self._lock_file = None

    async def close(self) -> None:
        await self.close_lock_file()
        if self._log is not None:
            await self._program.close(self._log)
            self._log = None
        if self._database is not None:
            await self._program.close(self._database)
            self._database = None

    async def _open(self, node: int) -> Handle | None:
        handle: Handle | None = await self._program.must(
            self._program.call("open", node), self._kernel.open(node, os.O_RDWR)
        )
        return handle


class DatabaseWorkload(Workload):
    """Every mount keeps trying to open one database. A script first disconnects the mount that has it open.

    Attributes:
        database, lock_file, log: The inode numbers of the database's files.
        users: The mounts that have the database open.
    """

    def configure(self) -> None:
        self.database = 0
        self.lock_file = 0
        self.log = 0
        self.users: set[int] = set()
        self.last_commit: Commit | None = None

    def programs(self, program: Program) -> list[Coroutine[Any, Any, None]]:
        return [self._use_database(program), program.run()]

    async def _use_database(self, program: Program) -> None:
        while not self.world.calm:
            connection = Connection(self, program)
            if await connection.open():
                for _ in range(program.rng.randint(1, 3)):
                    await connection.commit()
                    await program.pause(0.01, 0.3)
            await connection.close_lock_file()
            await program.pause(0.01, 1.0)
            await connection.close()

    async def work(self, node: FileNode) -> None:
        if node is self.world.nodes[0] and 0 not in self.prepared:
            while len(self.prepared) < len(self.homes) - 1:
                await asyncio.sleep(0.05)
            program = Program(self, node, 0)
            await self._create_database(program)
            await self._script(node, program, Program(self, self.world.nodes[1], 1))
        await super().work(node)

    async def _create_database(self, program: Program) -> None:
        kernel = program.kernel
        directory = await kernel.mkdir(ROOT_INO, b"database", program._tag("directory"))
        nodes = []
        for name in (b"db", b"db-shm", b"db-wal"):
            seen, handle = await kernel.create(directory.node, name, program._tag("file"), os.O_EXCL)
            await program.close(handle)
            nodes.append(seen.node)
        await kernel.sync_directory(directory.node)
        self.database, self.lock_file, self.log = nodes

    async def _script(self, holder: FileNode, first_program: Program, second_program: Program) -> None:
        world = self.world
        first = Connection(self, first_program)
        second = Connection(self, second_program)
        if not (await first.open() and await first.try_lock_database()):
            world.fail("a database that nobody uses is refused")
        await first.commit()

        links = {(holder.process.name, machine.process.name) for machine in world.metaservers}
        links |= {(target, source) for source, target in links}
        world.network.set_cut(world.network.cut | links)
        await second.open()
        await asyncio.sleep(SESSION_TTL + 10)
        # A request for another lock must not revoke the database lock either.
        if await second.try_lock(fcntl.F_WRLCK, range(200)):
            world.fail("a lock file is taken from a mount that has not been fenced")
        await second.open()
        await self._check_report(holder)
        if await second.try_lock_database():
            world.fail("an SQLite database is taken from a writer that has not been fenced")
        world.network.set_cut(world.network.cut - links)
        await second.close()
        await first.close()

        # The first mount's outage would excuse a lost commit, so the second one hands the database over.
        for user, successor in ((second, first), (first, second)):
            while not await user.open():
                await user.close()
                await asyncio.sleep(0.5)
            await successor.close()
            await user.commit()
            await user.close_lock_file()
        await first.close()

    async def _check_report(self, holder: FileNode) -> None:
        reports = [(each.path, each.holder_node) for each in self.world.term().refusals.current()]
        if reports != [("/database/db-shm", holder.process.name)]:
            self.world.fail(f"the MDS has these reports of a refused database: {reports}")
