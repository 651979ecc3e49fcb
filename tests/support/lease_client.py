"""A write-behind client connected to the real metaserver logic through a link that tests can pause or break."""

import asyncio
import itertools
import stat
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from curve_storage.errors import CurveError
from curve_storage.fs.client.write_behind.client import WriteBehindClient
from curve_storage.fs.client.write_behind.lease_policy import MIN_CHANGES_PER_SECOND
from curve_storage.fs.client.write_behind.small_files import SmallFileUploader
from curve_storage.fs.metaserver.lease_recall import LeaseRecalls
from curve_storage.fs.protocol.model import ROOT_INO, Slice
from curve_storage.fs.protocol.requests.attributes import GetInode
from curve_storage.fs.protocol.requests.base import (
    MAX_PAGE_ITEMS,
    META_OP,
    REQUEST_HEADER,
    Reply,
    RequestHeader,
    encode,
)
from curve_storage.fs.protocol.requests.codec import Command, Query, decode_command, decode_query
from curve_storage.fs.protocol.requests.directories import CreateInode, ListDirectory
from curve_storage.fs.protocol.requests.leases import RecallLease, WatchLease, WatchReply
from curve_storage.fs.protocol.requests.slices import Write

FILE = stat.S_IFREG | 0o644
DIRECTORY = stat.S_IFDIR | 0o755


async def recover(
    client: WriteBehindClient, directory: Path, uploader: SmallFileUploader | None = None, *, take_leases: bool = True
) -> None:
    """Enable write-behind, and wait until the journals of all partitions have been sent."""
    client.open_journals(directory, uploader, take_leases=take_leases)
    await asyncio.gather(*[client.start_recovery(each) for each in client.partition_inos])


class Link:
    """A fake copyset client. Calls block while the `up` event is clear.

    `commands` and `queries` list the requests that were delivered, except for the long polls for recalls.
    """

    def __init__(self, world: Any, recalls: LeaseRecalls, generation: int) -> None:
        self.fatal_error: CurveError | None = None
        self.up = asyncio.Event()
        self.up.set()
        self.commands: list[tuple[RequestHeader, Command]] = []
        self.queries: list[Query] = []
        self.next_key = itertools.count(1).__next__
        self._world = world
        self._recalls = recalls
        self._generation = generation

    def start(self) -> None: ...

    def deadline(self) -> None: ...

    def fail_all(self, error: CurveError) -> None:
        self.fatal_error = error

    async def pause(self, key: int, delay: float, *_: Any) -> None:
        await asyncio.sleep(delay)

    async def call(self, kind: int, group: int, pack: Any, payload: bytes, *, length: int) -> Any:
        await asyncio.sleep(0)
        await self.up.wait()
        head = RequestHeader._make(REQUEST_HEADER.unpack(pack(self._generation, None)))
        if kind == META_OP:
            self.commands.append((head, decode_command(payload)))
            result = self._world.apply(*self.commands[-1])
        else:
            result = encode(await self._answer(head, decode_query(payload)))
        await asyncio.sleep(0)
        return SimpleNamespace(payload=result)

    async def _answer(self, head: RequestHeader, query: Query) -> Reply:
        if isinstance(query, RecallLease):
            self._recalls.recall((1, head.partition, query.lease), query.ino)
        if not isinstance(query, WatchLease):
            self.queries.append(query)
            return self._world.query(head, query)
        told: asyncio.Future[int | None] = asyncio.get_running_loop().create_future()
        self._recalls.watch((1, head.partition, query.lease), lambda node: told.done() or told.set_result(node))
        node = await told
        await self.up.wait()
        return WatchReply(recalled_ino=node)


class Client:
    """File operations on top of a write-behind client, for use in tests."""

    def __init__(self, behind: WriteBehindClient, world: Any) -> None:
        self.behind = behind
        self.link = behind.calls
        self._numbers = world.numbers

    async def do(self, node: int, command: Command, unique: int = 0) -> Reply:
        return await asyncio.create_task(self.behind.execute(node, command, unique or next(self._numbers)))

    async def make(self, parent: int, name: bytes, mode: int = FILE) -> int:
        return (await self.do(parent, CreateInode(parent, name, mode, 0, 0, 0, 1))).inode.ino

    async def write(self, node: int, data: bytes) -> Reply:
        return await self.do(node, Write(node, [Slice(0, len(data), data=data)], 1))

    async def names(self, node: int) -> list[bytes]:
        return sorted(
            each.name for each in (await self.behind.query(node, ListDirectory(node, 0, MAX_PAGE_ITEMS))).entries
        )

    async def busy_in(self, name: bytes, parent: int = ROOT_INO) -> int:
        """Create enough files to acquire a lease, and return a new, fully synced directory that it covers.

        `parent` must not be leased.
        """
        for number in range(MIN_CHANGES_PER_SECOND - 2):
            await self.make(parent, b"%s%d" % (name, number))
        outer = await self.make(parent, name, DIRECTORY)
        node = await self.make(outer, b"work", DIRECTORY)
        await self.behind.sync(node)
        assert (await self.behind.query(node, GetInode(node))).inode.lease
        return node


Mount = Callable[..., Any]
