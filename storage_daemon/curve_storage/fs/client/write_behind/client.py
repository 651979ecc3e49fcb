"""A metadata client that serves requests for leased inodes locally and sends the changes in the background.

A command that has to go to the metaservers first waits until all journals have been sent. Within a quota directory, the
metaservers therefore always have a prefix of the mount's changes, without gaps.
"""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import Container
from contextlib import suppress
from pathlib import Path
from typing import Final, cast, get_args

from curve_storage.aio import eager
from curve_storage.aio.tasks import TaskSet
from curve_storage.fs.client.meta.client import MetadataClient, Partitions, checked
from curve_storage.fs.client.write_behind.journal import Journal
from curve_storage.fs.client.write_behind.lease import Home, Lease
from curve_storage.fs.client.write_behind.lease_policy import LeasePolicy
from curve_storage.fs.client.write_behind.leased_inodes import Unknown
from curve_storage.fs.client.write_behind.small_files import Cargo
from curve_storage.fs.metadata.partition import decode_inode
from curve_storage.fs.protocol import requests as r
from curve_storage.fs.protocol.model import INLINE, NODE_BITS, Inode
from curve_storage.fs.protocol.requests import BaseCommand, BaseQuery, Reply, ReplyT
from curve_storage.units import MiB

MOST_LEASES: Final = 16
"""The maximum number of leases that one mount holds at a time."""
MOST_WEIGHT: Final = 40 * MiB
"""The memory limit, in bytes, for the local copies of all leases. Beyond it, the largest lease is released."""
_MOST_ACQUIRED: Final = 3
"""The maximum number of inodes that are leased in order to run one command locally."""
_NAMES_FOR_A_QUESTION: Final = 64
"""Fetching this many names in a batch costs about as much as looking up one.

A directory is fetched completely once its single lookups have cost as much as that would.
"""
_MOST_NAMES: Final = 40_000
"""Directories with more entries than this are never fetched completely."""
_JOURNALED: Final = frozenset(get_args(r.Journaled))
_OF_NAMES: Final = frozenset({r.Make, r.Remove, r.Rename, r.Link})
_OF_NO_NODE: Final = frozenset({r.Renew, r.Sweep, r.CloseLocks, r.Reserve})
_LOCAL: Final = frozenset({r.Lookup, r.GetInode, r.GetXattr, r.GetRecords, r.NextChunk})
_AFTER_JOURNALS: Final = frozenset({r.List, r.GetUsage})


class WriteBehind(MetadataClient):
    """A metadata client that applies changes locally while the mount holds a lease.

    Operations on leased inodes are applied to an in-memory copy, appended to a journal and sent to the metaserver in
    batches. All other operations are passed to `remote`, which must not be used for commands directly.

    Call `recover` before the first request. Until then the client acquires no leases, and every operation is
    synchronous.
    """

    def __init__(self, remote: Partitions) -> None:
        self.session = remote.session
        self.clock = remote.clock
        self.calls = remote.calls
        self.remote = remote
        remote.on_own_lease = self._resolve_own_lease
        self._leases: tuple[Lease, ...] = ()
        self._takes_leases = False
        self._cargo: Cargo | None = None
        self._policy = LeasePolicy()
        self._acquiring = asyncio.Lock()
        self._tasks = TaskSet()
        self._homes = {first >> NODE_BITS: self._home(first) for first in self.firsts}
        self._lost: set[int] = set()
        self._inherited: list[Journal] = []
        self._answers: dict[int, bytes] = {}
        """The encoded replies in the journals of earlier data processes, by request ID."""

    @property
    def firsts(self) -> list[int]:
        return self.remote.firsts

    async def recover(
        self, folder: Path, cargo: Cargo | None = None, *, take_leases: bool = True, but: Container[str] = ()
    ) -> None:
        """Send the journals that earlier data processes have left, release their leases, and enable write-behind.

        Call it before the first request, after the earlier processes have been fenced. Raises CurveError or OSError.

        Args:
            directory: The mount's state directory.
            uploader: Uploads journaled file data. Without it, only inline data is journaled.
            take_leases: Whether to acquire leases from now on.
            exclude: The names of journals to treat as missing.
        """
        self._cargo = cargo
        self._journals, self._lost_folder = folder / "journals", folder / "lost"
        for each in (self._journals, self._lost_folder):
            each.mkdir(mode=0o700, exist_ok=True)
        self._lost = set(map(int, os.listdir(self._lost_folder)))
        names = [name for name in os.listdir(self._journals) if name not in but]
        for partition, number in sorted(tuple(map(int, name.split("."))) for name in names):
            lease = self._lease(self._homes[partition], number)
            self._answers |= {line.unique: line.reply for line in await lease.recover() if line.unique}
            self._inherited.append(lease.journal)
        for first in self.firsts:
            await self.remote.change(first, r.GiveBack())
        self._takes_leases = take_leases

    def _home(self, first: int) -> Home:
        return Home(self.remote, first, on_wanted=self._on_contention, on_lost=self._lose, on_refused=self.keep_aside)

    def _on_contention(self, directory: int) -> None:
        self._policy.wanted(directory, self.clock.monotonic())

    def _lease(self, home: Home, number: int) -> Lease:
        return Lease(number, home, Journal(self._journals / f"{home.partition}.{number}"), self._cargo)

    def _holder(self, node: int) -> Lease | None:
        for lease in self._leases:
            if node in lease.held.nodes:
                return lease
        return None

    async def _trusted_holder(self, node: int) -> Lease | None:
        """Return the lease that covers an inode, or None. Waits while the lease needs renewal or is ending."""
        while (lease := self._holder(node)) is not None and not lease.trusted:
            await lease.round()
        if self.calls.dead is not None:
            raise self.calls.dead
        return lease

    # ---- Queries

    async def ask(self, node: int, query: BaseQuery[ReplyT], *, expected: Container[int] = ()) -> ReplyT:
        if type(query) in _AFTER_JOURNALS:
            await self._sent()
        while type(query) in _LOCAL and (lease := await self._trusted_holder(node)) is not None:
            try:
                return checked(lease.answer(query), expected)
            except Unknown as unknown:
                missing, name = unknown.node, unknown.name
            if name is not None:
                await self._look_up(lease, node, name)
            elif missing != node:
                # Only `Lookup` reads a second inode, and it has the same reply type as `GetInode`.
                return cast(ReplyT, await self.ask(missing, r.GetInode(missing), expected=expected))
            else:
                # The file had slices before it was leased, and only the metaserver knows them.
                break
        if any(node in lease.leaving for lease in self._leases):
            await self._sent()
        while True:
            reply = await self.remote.ask(node, query, expected=expected)
            if self._brought_up_to_date(reply, with_records=type(query) is r.GetRecords):
                return reply
            await self._sent()
            async with self._acquiring:
                lease = self._holder(node) if type(query) in _LOCAL else None
            # The inode was leased while the query was in flight.
            if lease is not None and lease.held.nodes[node].complete:
                return await self.ask(node, query, expected=expected)

    def _brought_up_to_date(self, reply: Reply, *, with_records: bool) -> bool:
        """Replace leased inodes in a metaserver's reply with their newer local copies.

        The metaserver does not have the changes that are still in the journal. Returns False if the reply cannot be
        corrected, in which case the query must be repeated.
        """
        if not isinstance(reply, r.InodeReply):
            return True
        places: list[r.InodeReply | r.Listed] = [reply]
        if isinstance(reply, r.ListReply):
            places += reply.entries
        for place in places:
            inode = place.inode
            if inode is None or not inode.lease:
                continue
            lease = self._holder(inode.node)
            if lease is None or lease.number != inode.lease:
                return False
            newest: Inode = decode_inode(lease.held.nodes[inode.node].inode)
            if with_records and newest.version != inode.version:
                return False
            place.inode = newest
        return True

    async def _look_up(self, lease: Lease, directory: int, name: bytes) -> None:
        """Fetch one name, or the whole directory, into a lease's local copy.

        The metaserver's entries are still correct for all names that have not been changed under the lease.
        """
        holding = lease.held.nodes[directory]
        holding.missed += 1
        if decode_inode(holding.inode).entries <= min(holding.missed * _NAMES_FOR_A_QUESTION, _MOST_NAMES):
            holding.missed, after, more = 0, b"", True
            while more:
                reply = await self.remote.ask(directory, r.GetEntries(directory, after))
                for after, entry in reply.entries:
                    holding.learn(after, entry)
                lease.looked_up += len(reply.entries)
                more = reply.has_more
            holding.complete = True
        else:
            found = (await self.remote.ask(directory, r.GetEntry(directory, name))).entry
            holding.learn(name, None if found is None else r.encode(found))
            lease.looked_up += 1
        self._bound_memory()

    # ---- Commands

    async def change(
        self, node: int, command: BaseCommand[ReplyT], unique: int = 0, *, expected: Container[int] = ()
    ) -> ReplyT:
        kind = type(command)
        if kind in _JOURNALED:
            if self._answers and unique in self._answers:
                return r.decode_reply(command, self._answers[unique])
            if (reply := await self._behind(node, command, unique)) is not None:
                return reply
        if kind not in _OF_NO_NODE:
            await self._let_go(node)
        elif kind is r.Renew:
            self._forget_inherited()
        return await self.remote.change(node, command, unique, expected=expected)

    def carries(self, node: int, end: int) -> bool:
        lease = self._holder(node)
        if lease is None or not (lease.trusted and lease.has_room) or self.calls.dead is not None:
            return False
        return end <= INLINE or (self._cargo is not None and self._cargo.has_room)

    def carry(self, command: r.Write, unique: int) -> r.InodeReply | None:
        lease = self._holder(command.node)
        assert lease is not None
        reply = lease.change(command.node, command, unique)
        self._bound_memory()
        return reply

    async def _behind(self, node: int, command: BaseCommand[ReplyT], unique: int) -> ReplyT | None:
        """Try to run a command under a lease, acquiring one if useful. Return None if the metaserver must run it."""
        of_names, acquired, waited = type(command) in _OF_NAMES, 0, False
        if of_names and self._takes_leases:
            self._policy.changed(self.clock.monotonic())
        while True:
            missing = node
            if (lease := await self._trusted_holder(node)) is not None:
                if not lease.has_room:
                    await lease.round()
                    continue
                try:
                    reply = lease.change(node, command, unique)
                except Unknown as unknown:
                    missing, name = unknown.node, unknown.name
                else:
                    # The lease may have run out of quota or inode numbers. The reply to its pending entries can grant
                    # more.
                    if reply is None and lease.behind and not waited:
                        # Wait for one reply only. With concurrent writers there are always pending entries.
                        waited = True
                        await lease.round()
                        continue
                    self._bound_memory()
                    return reply
                if name is not None:
                    await self._look_up(lease, missing, name)
                    continue
            acquired += 1
            if not of_names or acquired > _MOST_ACQUIRED or not await self._acquire(missing, node):
                return None

    def _bound_memory(self) -> None:
        if sum([lease.weight for lease in self._leases if not lease.ending]) > MOST_WEIGHT:
            max((lease for lease in self._leases if not lease.ending), key=lambda lease: lease.weight).end()

    async def _acquire(self, node: int, directory: int) -> bool:
        """Try to lease an inode, and return whether it is leased now.

        No lease is acquired while the kernel may still resend requests of an earlier data process, because only the
        metaservers can recognize those as duplicates.
        """
        asks = all(self._policy.asks(each, self.clock.monotonic()) for each in (node, directory))
        if not (self._takes_leases and asks and self.remote.settled()):
            return False
        home = self._homes.get(node >> NODE_BITS)
        async with self._acquiring:
            if self._holder(node) is not None:
                return True
            if home is None or len(self._leases) >= MOST_LEASES or any(node in each.leaving for each in self._leases):
                return False
            now = self.clock.monotonic()
            reply = await home.send(r.Acquire(node, home.numbers.scarce))
            if reply.grant is None or reply.inode is None:
                (self._policy.wanted if reply.errno == errno.EBUSY else self._policy.of_no_use)(directory, now)
                return False
            if reply.grant.lease > home.newest:
                home.newest = reply.grant.lease
                self._begin(self._lease(home, home.newest))
            lease = self._numbered(node, reply.grant.lease)
            if lease is None or lease.ending:
                return False
            lease.granted(reply.grant, now)
            lease.held.add(reply.inode, reply.xattrs, directory)
            return True

    def _numbered(self, node: int, number: int) -> Lease | None:
        name = f"{node >> NODE_BITS}.{number}"
        return next((lease for lease in self._leases if lease.journal.path.name == name), None)

    def _begin(self, lease: Lease) -> None:
        """Start the background task that sends a new lease's journal until the lease ends."""

        async def live() -> None:
            await lease.run()
            if lease.wanted is not None:
                self._policy.make_way(lease.wanted, self.clock.monotonic())
            self._leases = tuple(each for each in self._leases if each is not lease)
            await lease.forget()

        self._leases += (lease,)
        self._tasks.spawn(live())

    async def _let_go(self, node: int) -> None:
        """Remove an inode from this mount's leases, and wait until the metaservers have all earlier changes."""
        while (lease := await self._trusted_holder(node)) is not None:
            if lease.held.nodes[node].directory == node:
                self._policy.of_no_use(node, self.clock.monotonic())
            if not lease.has_room or lease.change(node, r.Yield(node), 0) is None:
                await lease.round()
        await self._sent()

    async def _resolve_own_lease(self, node: int, leased: r.Leased) -> None:
        """Release the inode or the lease of this mount that has blocked one of its own remote requests."""
        async with self._acquiring:
            lease = self._numbered(node, leased.lease)
            # The lease has just ended, or the reply that granted it never arrived.
            if lease is None:
                await self._homes[node >> NODE_BITS].send(r.Replay(leased.lease, 0, [], last=True))
                return
        if leased.node in lease.held.nodes or leased.node in lease.leaving:
            await self._let_go(leased.node)
        else:
            if not leased.node:
                self._policy.wanted(0, self.clock.monotonic())
            await lease.ended()

    # ---- Durability

    async def _sent(self) -> None:
        for lease in self._leases:
            await lease.sent()

    async def sync(self, node: int) -> None:
        await self._sent()
        self.tell_loss(node)

    def tell_loss(self, node: int) -> None:
        def answered(cancelled: bool) -> None:
            if self.calls.dead is None and not cancelled and node not in self._lost:
                (self._lost_folder / str(node)).unlink(missing_ok=True)

        if node in self._lost:
            self._lost.discard(node)
            # Keep the marker until the kernel has the reply, because it may resend the request to the next process.
            eager.when_over(answered)
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    def _lose(self, nodes: list[int]) -> None:
        """Record that journaled changes of these inodes were rejected, so that fsync or close reports EIO."""
        self._lost.update(nodes)
        # If the disk is full, the loss is recorded only in this process's memory.
        with suppress(OSError):
            for node in nodes:
                (self._lost_folder / str(node)).touch()

    async def give_back(self) -> None:
        """Release all leases and stop acquiring new ones. Raises CurveError."""
        self._takes_leases = False
        async with self._acquiring:
            for lease in self._leases:
                await lease.ended()

    def _forget_inherited(self) -> None:
        """Delete the journals of earlier data processes once the kernel can no longer resend their requests."""
        if self._inherited and self.remote.settled() and self.calls.dead is None:
            self._answers.clear()
            while self._inherited:
                self._inherited.pop().remove()

    def stop(self) -> None:
        self.remote.stop()
        if self._cargo is not None:
            self._cargo.stop()
        self._tasks.cancel()
