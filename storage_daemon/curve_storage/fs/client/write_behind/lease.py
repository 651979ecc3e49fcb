"""The client side of one lease: changes are applied locally, appended to a journal and sent in batches.

A lease ends when another mount needs one of its inodes, after two idle seconds, or when it uses too much memory. See
`fs.metadata.ops.leases` for the server side.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, cast

from msgspec.structs import replace

from curve_storage.aio import eager
from curve_storage.errors import CurveError
from curve_storage.fs.client.meta.client import ANY_ERRNO, Partitions
from curve_storage.fs.client.write_behind import small_files
from curve_storage.fs.client.write_behind.journal import Journal, Line
from curve_storage.fs.client.write_behind.leased_inodes import Held
from curve_storage.fs.client.write_behind.small_files import Cargo
from curve_storage.fs.metadata import keys, queries
from curve_storage.fs.metadata.ops import journaled
from curve_storage.fs.metadata.ops.journaled import UnderLease
from curve_storage.fs.metadata.state import State
from curve_storage.fs.protocol import requests as r
from curve_storage.fs.protocol.model import CARRIED, NODE_BITS
from curve_storage.fs.protocol.requests import LEASE_TTL, MOST_CHANGES, PAGE, ReplyT
from curve_storage.telemetry import logs
from curve_storage.units import KiB

TRUSTED_FOR: Final = LEASE_TTL / 3
"""Seconds for which the mount relies on a lease, counted from when the last acknowledged batch was sent.

The rest of LEASE_TTL is a safety margin for a leader whose clock jumps.
"""
SEND_EVERY: Final = 0.05
"""Seconds between batches while there are unsent entries."""
IDLE_AFTER: Final = 2.0
"""Seconds without a change after which the lease is released."""
_MOST_UNSENT: Final = 640 * KiB
"""The limit for unsent journal bytes, excluding file data that is being uploaded.

Together with the largest command and MAX_JOURNALED_DATA bytes of data, this still fits into one request.
"""
_FOR_THE_STORE: Final = 1.0
"""Seconds for which a batch waits for the upload of its file data.

After that, the entries before the pending upload are sent alone, which renews the lease. The last batch waits for all
uploads, which take at most `small_files.UPLOAD_TIMEOUT`.
"""
_MOST_KEYS: Final = 256
"""A file with more slices and extended attributes than this is no longer written under the lease."""
_NODE_WEIGHT: Final = 700
"""The estimated bytes of memory for each inode in the local copy, in addition to its journal entries."""
_NAME_WEIGHT: Final = 400
"""The estimated bytes of memory for each name that was fetched from the metaserver."""
_RETRY: Final = 1.0

_log = logs.get("files")


class Numbers:
    """The inode numbers of one partition that this process may assign to new inodes."""

    def __init__(self) -> None:
        self._blocks: list[range] = []

    @property
    def next(self) -> int:
        """The next unused inode number, or 0 if none is left."""
        return self._blocks[0].start if self._blocks else 0

    @property
    def scarce(self) -> bool:
        """Whether another range should be requested from the metaserver."""
        return sum(map(len, self._blocks)) < 2 * MOST_CHANGES

    def used(self) -> None:
        self._blocks[0] = self._blocks[0][1:]
        if not self._blocks[0]:
            del self._blocks[0]

    def add(self, grant: r.Grant) -> None:
        if grant.numbers:
            self._blocks.append(range(grant.numbers, grant.numbers + r.NUMBERS))


class Home:
    """What the leases of one mount in one partition share.

    Args:
        partition_ino: Any inode number of the partition.
        on_contention: Called with the directory that another mount needs, or with 0 if it is no particular one.
        on_lost: Called with the inodes whose journaled changes were rejected.
        on_rejected: Called with the path of a journal that was rejected.
    """

    def __init__(
        self,
        remote: Partitions,
        first: int,
        *,
        on_wanted: Callable[[int], None],
        on_lost: Callable[[list[int]], None],
        on_refused: Callable[[Path], None],
    ) -> None:
        self.filesystem = remote.filesystem_id
        self.partition = first >> NODE_BITS
        self.clock = remote.clock
        self.on_wanted = on_wanted
        self.on_lost = on_lost
        self.on_refused = on_refused
        self.numbers = Numbers()
        self.newest = 0
        """The highest lease ID that the partition has granted to this process."""
        self._remote = remote
        self._partition_ino = first

    async def send(self, command: r.BaseCommand[ReplyT]) -> ReplyT:
        """Send a command to the partition. An errno is returned in the reply; other failures raise CurveError."""
        return await self._remote.change(self._partition_ino, command, expected=ANY_ERRNO)

    async def ask(self, query: r.BaseQuery[ReplyT]) -> ReplyT:
        return await self._remote.ask(self._partition_ino, query)

    def is_stopped(self) -> bool:
        return self._remote.calls.dead is not None


class _Unsent:
    """A journal entry that the metaserver has not acknowledged yet.

    Attributes:
        size: The entry's size in bytes, excluding file data that is to be uploaded.
        upload: If the entry has such data, the task that uploads it and yields the command to send.
    """

    def __init__(self, line: Line, size: int, unloading: asyncio.Task[r.Write] | None) -> None:
        self.line = line
        self.size = size
        self.unloading = unloading


class Lease:
    """A lease that this mount holds, with its local copy of the inodes and its journal.

    Attributes:
        leaving: Inodes that have left the lease, each with the number of journal entries that the metaserver must have
            applied before its copy is current.
        ending: Whether the lease is being released. It then serves no more commands or queries.
        finished: Whether the lease has ended and nothing is left to send.
        fetched_names: The number of names that were fetched from the metaserver.
        recalled_for: The directory for which the lease was recalled, or None. See `LeasePolicy.on_contention`.
    """

    def __init__(self, number: int, home: Home, journal: Journal, carried: Cargo | None) -> None:
        self.number = number
        self.held = Held(keys.prefix(home.filesystem, home.partition))
        self.leaving: dict[int, int] = {}
        self.ending = self.over = False
        self.looked_up = 0
        self.wanted: int | None = None
        self.journal = journal
        self._home = home
        self._now = home.clock.monotonic
        self._state = State()
        self._cargo = carried
        self._unsent: list[_Unsent] = []
        self._reached = self._unsent_size = 0
        self._spent_bytes = self._spent_files = 0
        self._grant = r.Grant(number)
        self._renewed, self._used = float("-inf"), self._now()
        self._askers = 0
        """The number of journaled FUSE requests whose reply the kernel may not have received yet."""
        self._abandoned = False
        self._answered: asyncio.Event | None = None
        self._due = asyncio.Event()
        self._waiting: list[asyncio.Future[None]] = []

    def granted(self, grant: r.Grant, asked_at: float) -> None:
        """Record a grant or renewal. Allowances only grow, so replies may arrive in any order."""
        self._grant = r.Grant(self.number, max(grant.bytes, self._grant.bytes), max(grant.files, self._grant.files))
        self._renewed = max(self._renewed, asked_at)
        self._home.numbers.add(grant)

    @property
    def trusted(self) -> bool:
        """Whether the lease is certainly still exclusive, so that no other mount has seen or changed its inodes."""
        return not self.ending and self._now() - self._renewed < TRUSTED_FOR

    @property
    def has_room(self) -> bool:
        return len(self._unsent) < MOST_CHANGES and self._unsent_size < _MOST_UNSENT

    @property
    def behind(self) -> bool:
        return bool(self._unsent)

    @property
    def weight(self) -> int:
        """The estimated bytes of memory that the local copy uses."""
        return self.journal.size + _NODE_WEIGHT * len(self.held.nodes) + _NAME_WEIGHT * self.looked_up

    # ---- Operations that require a valid lease

    def _partition(self) -> UnderLease:
        return UnderLease(self.held, self._home.filesystem, self._home.partition, self._state, self.number)

    def answer(self, query: r.BaseQuery[ReplyT]) -> ReplyT:
        """Answer a query from the local copy. Raises NotCachedError if the copy is insufficient."""
        return cast(ReplyT, queries.answer_in(self._partition(), cast(r.Query, query)))

    def change(self, node: int, request: r.BaseCommand[ReplyT], unique: int) -> ReplyT | None:
        """Apply a `JournaledCommand` to the local copy and append it to the journal. Requires `has_capacity`.

        Returns:
            The reply, or None if the command cannot run under the lease, at least until the next renewal.

        Raises:
            NotCachedError: The command needs an inode or a name that the local copy lacks.
            OSError: The command fails, for example with EEXIST.
        """
        command = cast(r.Journaled, request)
        numbers, holding = self._home.numbers, self.held.nodes[node]
        if isinstance(command, r.Make):
            if command.name is None or not numbers.next:
                return None
            command = replace(command, node=numbers.next)
        elif journaled.of_content(command) and (not holding.complete or len(holding.keys) > _MOST_KEYS):
            return None
        partition = self._partition()
        reply = cast(ReplyT, journaled.change(partition, command))
        inodes, size, files = partition.inodes, partition.more_bytes, partition.more_files
        if reply.errno or (size > 0 and self._spent_bytes + size > self._grant.bytes):
            return None
        if files > 0 and self._spent_files + files > self._grant.files:
            return None
        if not inodes:
            return reply
        line = Line(unique, command, r.encode(reply), list(inodes))
        before = self.journal.size
        try:
            self.journal.append(line)
        except OSError as error:
            _log.warning(
                "failed to write the write-behind journal; sending changes to the metaservers synchronously",
                reason=str(error),
            )
            self._home.on_wanted(0)
            self.end()
            return None
        if isinstance(command, r.Make):
            numbers.used()
        self._spent_bytes += size
        self._spent_files += files
        self.held.take(partition.keys, inodes, holding.directory)
        self._note(line, self.journal.size - before)
        return reply

    def _note(self, line: Line, size: int) -> None:
        self._queue(line, size)
        self._used = self._now()
        for node in line.nodes:
            if node not in self.held.nodes:
                self.leaving[node] = self._reached + len(self._unsent)
        if line.unique:
            self._askers += 1
            eager.when_over(self._asker_over)
        if len(self._unsent) >= MOST_CHANGES // 2 or self._unsent_size >= _MOST_UNSENT // 2:
            self._due.set()

    def _queue(self, line: Line, size: int) -> None:
        command, unloading = line.command, None
        if isinstance(command, r.Write) and (carried := small_files.size_of(command)):
            size -= carried
            if self._cargo is not None:
                unloading = self._cargo.unload(command)
        self._unsent.append(_Unsent(line, size, unloading))
        self._unsent_size += size

    def _asker_over(self, cancelled: bool) -> None:
        self._askers -= 1
        self._abandoned = self._abandoned or cancelled
        if self._answered is not None and not self._askers:
            self._answered.set()

    # ---- Waiting for the metaserver. These methods raise CurveError.

    async def round(self) -> None:
        """Send a batch now and wait for the metaserver's next reply."""
        if not self.over:
            self._waiting.append(future := asyncio.get_running_loop().create_future())
            self._due.set()
            await future

    async def sent(self) -> None:
        """Wait until all changes made so far are durable or have been recorded as lost."""
        goal = self._reached + len(self._unsent)
        while self._reached < goal and not self.over:
            await self.round()

    def end(self) -> None:
        """Start to release the lease, without waiting."""
        self.ending = True
        self._due.set()

    async def ended(self) -> None:
        """Release the lease and wait until its journal has been sent."""
        self.end()
        while not self.over:
            await self.round()

    # ---- Background work

    async def run(self) -> None:
        """Send batches, renew the lease and watch for recalls until the lease has ended."""
        watching = asyncio.create_task(self._watch())
        try:
            while not self.over:
                with suppress(TimeoutError):
                    async with asyncio.timeout(SEND_EVERY):
                        await self._due.wait()
                self.ending |= self._now() - self._used > IDLE_AFTER
                if self._due.is_set() or self._unsent or self.ending or self._now() - self._renewed > TRUSTED_FOR / 3:
                    await self._try_round()
        finally:
            watching.cancel()
            self.journal.close()

    async def _try_round(self) -> None:
        failure = None
        self._due.clear()
        try:
            await self._send()
        except CurveError as error:
            failure = error
        waiting, self._waiting = self._waiting, []
        for future in waiting:
            if not future.done():
                future.set_exception(failure) if failure is not None else future.set_result(None)
        if failure is not None:
            await asyncio.sleep(_RETRY)

    async def _send(self) -> None:
        if busy := [each.unloading for each in self._unsent if each.unloading and not each.unloading.done()]:
            await asyncio.wait(busy, timeout=None if self.ending else _FOR_THE_STORE)
        changes, now = self._batch(), self._now()
        count = len(changes)
        last = self.ending and count == len(self._unsent)
        reply = await self._home.send(r.Replay(self.number, self._reached, changes, last, self._home.numbers.scarce))
        # The journal is also lost if the metaserver no longer has a record of it.
        if reply.errno or (changes and not last and not reply.journal_open):
            return await self._refused()
        self._unsent_size -= sum([each.size for each in self._unsent[:count]])
        del self._unsent[:count]
        self._reached += count
        self.leaving = {node: lines for node, lines in self.leaving.items() if lines > self._reached}
        if last:
            self._finish()
        elif reply.grant is None:
            self.end()
        else:
            self.granted(reply.grant, now)
        return None

    def _batch(self) -> list[r.Journaled]:
        """Return the commands of the oldest unsent entries that are ready and fit into one request."""
        changes: list[r.Journaled] = []
        carried = 0
        for each in self._unsent:
            command = each.line.command
            if each.unloading is not None:
                if not each.unloading.done():
                    break
                command = each.unloading.result()
            if isinstance(command, r.Write) and (carried := carried + small_files.size_of(command)) > CARRIED:
                break
            changes.append(command)
        return changes

    async def _refused(self) -> None:
        """Handle a rejected journal: report the loss, keep the file, invalidate its inodes and end the lease."""
        self.ending = True
        lines = [each.line for each in self._unsent]
        nodes = sorted({node for line in lines for node in line.nodes})
        _log.error(
            "unsynced changes were rejected and are lost: this mount's lease expired, and another mount accessed "
"the same files or the time limit passed",
            changes=len(self._unsent), inos=nodes[:100], names=_names(lines)[:100],
        )  # fmt: skip
        self._home.on_lost(nodes)
        self._home.on_refused(self.journal.path)
        for first in range(0, len(nodes), PAGE):
            await self._home.send(r.Disown(nodes[first : first + PAGE]))
        # Once the lease is given back, the metaservers no longer know how much of the journal they have applied.
        with suppress(OSError):  # A full disk must not block the mount.
            self.journal.mark_refused(self._reached)
        await self._home.send(r.Replay(self.number, self._reached, [], last=True))
        self._finish()

    def _finish(self) -> None:
        self.over = True
        self._unsent.clear()
        self.leaving.clear()
        self.held.nodes.clear()

    async def _watch(self) -> None:
        while not self.ending:
            reply: r.WatchReply | None = None
            with suppress(CurveError):
                reply = await self._home.ask(r.Watch(self.number))
            if reply is None:
                await asyncio.sleep(_RETRY)
            elif reply.recalled_ino is not None:
                holding = self.held.nodes.get(reply.recalled_ino)
                self.wanted = reply.recalled_ino if holding is None else holding.directory
                self._home.on_wanted(self.wanted)
                self.end()

    async def forget(self) -> None:
        """Delete the journal of an ended lease, unless the kernel may still resend one of its requests."""
        if self._askers:
            self._answered = asyncio.Event()
            await self._answered.wait()
        if not self._home.is_stopped() and not self._abandoned:
            self.journal.remove()

    async def recover(self) -> list[Line]:
        """Send the rest of an earlier process's journal, end its lease, and return the entries that took effect."""
        lines = self.journal.read()[: self.journal.applied_before_refusal()]
        reply = await self._home.send(r.Replay(self.number, 0, []))
        self.ending, self._reached = True, reply.applied if reply.journal_open else len(lines)
        for line in lines[self._reached :]:
            self._queue(line, 0)
        while not self.over:
            await self._send()
        return lines[: self._reached]


def _names(lines: list[Line]) -> list[str]:
    names = (getattr(line.command, "name", None) for line in lines)
    return [name.decode(errors="replace") for name in names if name]
