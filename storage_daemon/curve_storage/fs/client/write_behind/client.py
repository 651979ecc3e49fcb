"""A metadata client that serves requests for leased inodes locally and sends the changes in the background.

A *lease* gives this mount exclusive access to some inodes of one quota directory. The mount applies their changes to a
*local copy* in memory, and appends them to the lease's *journal*, a file on the node's disk that is sent in batches. An
inode is *leaving* if it has been removed from the local copy, but the entry that removed it is still unsent. A lease
ends when it is idle or when another mount *recalls* it. It *expires* at the metaserver if it is not renewed, in which
case its journal may be rejected. Read leases, which `read_cache` manages, are separate.

A command that has to go to the metaservers first waits until the journals of its partition have been sent, unless it
does not depend on them. Within a quota directory, the metaservers therefore always have a prefix of the mount's
changes, without gaps. A query waits only if the metaserver's reply cannot be corrected from the local copies. No
request waits for another partition. `ino >> INO_BITS` is the number of an inode's partition.

The lock `LeaseContext.acquiring` of a partition is held from the request for a lease until its reply has been
processed. Taking that lock therefore waits for any lease that the metaserver has granted, but this client does not know
of yet.

After a crash or an upgrade, the next data process *recovers* each partition before it uses it: it sends the rest of the
journals that it has *inherited*. They also have the replies to requests that the kernel may resend, so the process
keeps them until it is *settled*, which means that it has dealt with all requests that its predecessor had received.

`calls.fatal_error` is set once the client is fenced or closed. From then on, it answers nothing from its local copies,
and keeps the files that a next data process may need.
"""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import Container
from contextlib import suppress
from pathlib import Path
from typing import Final, cast

from curve_storage.aio import eager
from curve_storage.aio.tasks import TaskSet, gather_or_cancel, ignore_exception
from curve_storage.fs.client.meta.client import MetadataClient, RemoteMetadataClient, check_errno
from curve_storage.fs.client.read_cache.cache import ReadCache
from curve_storage.fs.client.write_behind.journal import Journal
from curve_storage.fs.client.write_behind.lease import HeldLease, LeaseContext
from curve_storage.fs.client.write_behind.lease_policy import LeasePolicy
from curve_storage.fs.client.write_behind.leased_inodes import NotCachedError
from curve_storage.fs.client.write_behind.removals import RemovalPredictor
from curve_storage.fs.client.write_behind.small_files import SmallFileUploader
from curve_storage.fs.metadata.partition import decode_inode
from curve_storage.fs.protocol.model import INLINE_LIMIT, INO_BITS, DirEntry, Inode, partition_ino_of
from curve_storage.fs.protocol.requests.attributes import GetInode
from curve_storage.fs.protocol.requests.base import (
    BaseCommand,
    BaseQuery,
    InodeReply,
    LeaseConflict,
    Reply,
    ReplyT,
    encode,
)
from curve_storage.fs.protocol.requests.codec import commands_where, decode_reply, queries_where
from curve_storage.fs.protocol.requests.directories import (
    GetEntries,
    GetEntry,
    ListDirectory,
    ListedEntry,
    ListReply,
    Remove,
)
from curve_storage.fs.protocol.requests.leases import (
    AcquireLease,
    AcquireReply,
    LeaseAhead,
    ReleaseInode,
    ReleaseLeases,
    ReplayJournal,
)
from curve_storage.fs.protocol.requests.quotas import GetUsage
from curve_storage.fs.protocol.requests.sessions import RenewSession
from curve_storage.fs.protocol.requests.slices import GetSlices, Write
from curve_storage.fs.protocol.requests.traits import Changes, UnderLease
from curve_storage.units import MiB

MAX_LEASES: Final = 16
"""The maximum number of leases that one mount holds at a time."""
MAX_LEASE_MEMORY: Final = 40 * MiB
"""The memory limit, in bytes, for the local copies of all leases. Beyond it, the largest lease is released."""
_MAX_ACQUISITIONS_PER_COMMAND: Final = 3
"""The maximum number of inodes that are leased in order to run one command locally."""
_NAMES_PER_LOOKUP: Final = 64
"""Fetching this many names in a batch costs about as much as looking up one.

A directory is fetched completely once its single lookups have cost as much as that would.
"""
_MAX_PREFETCHED_NAMES: Final = 40_000
"""Directories with more entries than this are never fetched completely."""
_JOURNALED: Final = commands_where(lambda traits: traits.under_lease is UnderLease.JOURNAL)
"""The commands that can be applied to a local copy and journaled."""
_NAMESPACE_COMMANDS: Final = commands_where(lambda traits: traits.changes is Changes.NAMES)
"""The commands that create or remove names. Only they acquire leases; the others use those that already exist."""
_LEASE_INDEPENDENT_COMMANDS: Final = commands_where(lambda traits: traits.under_lease is UnderLease.KEEP_LEASE)
"""The commands that may overtake the journals, because they do not depend on the state of an inode."""
_LOCAL_QUERIES: Final = queries_where(lambda traits: traits.local_copy)
"""The queries that a local copy can answer. Listings are not among them."""


class WriteBehindClient(MetadataClient):
    """A metadata client that applies changes locally while the mount holds a lease.

    Operations on leased inodes are applied to an in-memory copy, appended to a journal and sent to the metaserver in
    batches. Other queries go through `read_cache`, and other commands are passed to `remote`, which must not be used
    for commands directly.

    Call `open_journals` before the first request. Until then the client acquires no leases, and every operation is
    synchronous.
    """

    def __init__(self, remote: RemoteMetadataClient) -> None:
        self.session = remote.session
        self.clock = remote.clock
        self.calls = remote.calls
        self.remote = remote
        self.read_cache = ReadCache(remote)
        remote.on_own_lease = self._resolve_own_lease
        self._leases: tuple[HeldLease, ...] = ()
        self._takes_leases = False
        self._uploader: SmallFileUploader | None = None
        self._policy = LeasePolicy()
        self._removals = RemovalPredictor()
        self._tasks = TaskSet()
        self._contexts: dict[int, LeaseContext] = {}
        self._unrecovered: list[tuple[int, ...]] | None = None
        """The partition and lease numbers of the journals that `open_journals` has found, or None before it has run."""
        self._recoveries: dict[int, asyncio.Task[None]] = {}
        self._recovered: set[int] = set()
        """The partitions whose journals from earlier data processes have been sent."""
        self._lost: set[int] = set()
        """The inodes whose journaled changes were rejected, until fsync or close has reported that."""
        self._inherited: list[Journal] = []
        self._inherited_replies: dict[int, bytes] = {}
        """The encoded replies in the journals of earlier data processes, by request ID."""

    @property
    def partition_inos(self) -> list[int]:
        return self.remote.partition_inos

    @property
    def used_partition_inos(self) -> list[int]:
        return self.remote.used_partition_inos

    def open_journals(self, directory: Path, uploader: SmallFileUploader | None, *, take_leases: bool) -> None:
        """Enable write-behind. From now on, the requests to each partition wait for its `start_recovery`.

        Call it after the earlier data processes have stopped. Raises OSError.

        Args:
            directory: The mount's state directory.
            uploader: Uploads journaled file data. Without it, only inline data is journaled.
            take_leases: Whether to acquire leases from now on.
        """
        self._uploader = uploader
        self._journals = directory / "journals"
        self._lost_directory = directory / "lost"
        for each in (self._journals, self._lost_directory):
            each.mkdir(mode=0o700, exist_ok=True)
        self._lost = set(map(int, os.listdir(self._lost_directory)))
        self._unrecovered = sorted([tuple(map(int, name.split("."))) for name in os.listdir(self._journals)])
        self._takes_leases = take_leases

    def start_recovery(self, ino: int) -> asyncio.Task[None]:
        """Start to send the journals that earlier data processes have left for a partition, and release their leases.

        This happens once for each partition. If the task fails with CurveError or OSError, the next call retries.
        """
        partition = ino >> INO_BITS
        task = self._recoveries.get(partition)
        if task is None or (task.done() and partition not in self._recovered):
            task = self._recoveries[partition] = self._tasks.spawn(self._recover_partition(ino))
            task.add_done_callback(ignore_exception)
        return task

    async def _wait_for_recovery(self, ino: int) -> None:
        if self._unrecovered is None:
            return
        task = self.start_recovery(ino)
        await asyncio.wait([task])
        if self.calls.fatal_error is not None:
            raise self.calls.fatal_error
        task.result()

    async def _recover_partition(self, ino: int) -> None:
        context = self._context_of(ino)
        numbers = [number for partition, number in self._unrecovered or [] if partition == context.partition]
        leases = [self._create_lease(context, number) for number in numbers]
        # Send the journals concurrently, as their process did. A journal may have to wait until the read lease of a
        # failed mount expires, and the metaserver protects its inodes meanwhile. Those of a journal that has not been
        # sent yet are unprotected, and it would be rejected if another mount accessed them.
        for entries in await gather_or_cancel([lease.recover() for lease in leases]):
            self._inherited_replies.update({each.request_id: each.reply for each in entries if each.request_id})
        # The session outlives its data processes, so it may still have leases for which no journal was created.
        await self.remote.execute(ino, ReleaseLeases())
        self._inherited += [lease.journal for lease in leases]
        self._recovered.add(context.partition)

    def _context_of(self, ino: int) -> LeaseContext:
        context = self._contexts.get(ino >> INO_BITS)
        if context is None:
            context = self._contexts[ino >> INO_BITS] = LeaseContext(
                self.remote,
                partition_ino_of(ino),
                on_contention=self._on_contention,
                on_lost=self._record_loss,
            )
        return context

    def _on_contention(self, directory: int) -> None:
        self._policy.on_contention(directory, self.clock.monotonic())
        self._removals.on_recalled()

    def _create_lease(self, context: LeaseContext, number: int) -> HeldLease:
        return HeldLease(number, context, Journal(self._journals / f"{context.partition}.{number}"), self._uploader)

    def _lease_of(self, ino: int) -> HeldLease | None:
        """Return the lease whose local copy has the inode, even if that lease is not valid at present."""
        for lease in self._leases:
            if ino in lease.inodes.by_ino:
                return lease
        return None

    def _may_have_unsent_changes(self, ino: int) -> bool:
        return any(ino in lease.inodes.by_ino or ino in lease.leaving for lease in self._leases)

    async def _valid_lease_of(self, ino: int) -> HeldLease | None:
        """Return the lease that covers an inode, or None. Waits while the lease needs renewal or is ending."""
        while (lease := self._lease_of(ino)) is not None and not lease.is_valid:
            await lease.wait_for_reply()
        if self.calls.fatal_error is not None:
            raise self.calls.fatal_error
        return lease

    # ---- Queries

    async def query_partition(self, ino: int, query: BaseQuery[ReplyT], *, expected: Container[int] = ()) -> ReplyT:
        """Answer a query from the first source that can, so that the reply includes this mount's unsent changes.

        1. The read cache.
        2. The local copy, if `ino` is leased.
        3. The metaserver.

        A reply from 1 or 3 lacks the unsent changes, so `_merge_local_inodes` must correct it.
        """
        if type(query) is ListDirectory:
            self._removals.on_listing(ino, self.clock.monotonic())
        # 1. The read cache. Skip it if the inode may have unsent changes: once a write lease has expired, a read lease
        # can cover its inodes although their journal is still unsent.
        cached = None if self._may_have_unsent_changes(ino) else self.read_cache.answer(ino, query)
        # Even if `ino` is unchanged, the reply to a lookup or listing can contain other inodes that are leased.
        if cached is not None and (not self._leases or self._merge_local_inodes(cached, with_slices=False)):
            return check_errno(cached, expected)
        if ino >> INO_BITS not in self._recovered:
            await self._wait_for_recovery(ino)
        # Only the metaserver can compute the usage or list a directory, so it needs the journaled changes first.
        if type(query) is GetUsage or (type(query) is ListDirectory and self._must_flush_before_listing(ino)):
            await self.flush_journals(ino)
        # 2. The local copy. The loop repeats only after it has fetched a directory entry that the copy lacked.
        while type(query) in _LOCAL_QUERIES and (lease := await self._valid_lease_of(ino)) is not None:
            try:
                return check_errno(lease.query(query), expected)
            except NotCachedError as unknown:
                missing = unknown.ino
                name = unknown.name
            if name is not None:
                await self._fetch_entry(lease, ino, name)
            elif missing != ino:
                # A `Lookup` has found the name, but its inode is not in this lease. `GetInode` has the same reply type.
                return cast(ReplyT, await self.query(missing, GetInode(missing), expected=expected))
            else:
                # The file had slices before it was leased, and only the metaserver knows them.
                break
        # 3. The metaserver. A leaving inode has no local copy to correct the reply with, so send its changes first.
        if any(ino in lease.leaving for lease in self._leases):
            await self.flush_journals(ino)
        # Unsent changes or a grant in flight can make a reply impossible to correct. A failed round waits for both, so
        # the next one normally succeeds. The number of rounds has no fixed limit.
        while True:
            unsent = {each for held in self._leases for each in held.unsent_inos()}
            reply = await self.read_cache.fetch(ino, query, expected)
            if self._merge_local_inodes(reply, with_slices=type(query) is GetSlices, unsent=unsent):
                return reply
            await self.flush_journals(ino)
            # The reply may have named a lease whose grant is still on its way here, so wait for that.
            async with self._context_of(ino).acquiring:
                lease = self._lease_of(ino) if type(query) in _LOCAL_QUERIES else None
            # If the local copy now has all the inode's entries or slices, start again, so that step 2 answers.
            if lease is not None and lease.inodes.by_ino[ino].complete:
                return await self.query_partition(ino, query, expected=expected)

    def _must_flush_before_listing(self, directory: int) -> bool:
        """Return whether the metaserver's listing of a leased directory may lack changes that are in the journal."""
        lease = self._lease_of(directory)
        return lease is not None and (not lease.is_valid or directory in lease.unsent_inos())

    def _merge_local_inodes(self, reply: Reply, *, with_slices: bool, unsent: Container[int] = ()) -> bool:
        """Replace leased inodes in a metaserver's reply with their newer local copies.

        Returns False if the reply cannot be corrected, in which case the query must be repeated.

        The metaserver's view of each inode is `inode.lease`, a lease ID or 0. This mount's view is `lease`, the lease
        whose local copy has the inode. The first row that matches applies:

            Case  Metaserver  This mount                       Current inode
            A     no lease    the inode is in `unsent`         unknown: the reply may predate those changes
            B     any         the inode is leaving             unknown: its last changes are only in the journal
            C     no lease    no lease, or no pending entries  the metaserver's
            D     no lease    a lease with pending entries     unknown: the lease has expired with an unsent journal
            E     a lease     no lease, or another one         unknown: the grant may still be in flight
            F     a lease     the same lease                   the local copy

        Args:
            with_slices: The reply also has slices of the file, which are not replaced.
            unsent: The inodes that had unsent changes when the query was sent, even if those have been applied since.
        """
        if not isinstance(reply, InodeReply):
            return True
        places: list[InodeReply | ListedEntry] = [reply]
        if isinstance(reply, ListReply):
            places += reply.entries
        for place in places:
            inode = place.inode
            if inode is None:
                continue
            lease = self._lease_of(inode.ino)
            if not inode.lease and inode.ino in unsent:  # Case A.
                return False
            if lease is None and self._may_have_unsent_changes(inode.ino):  # Case B.
                return False
            if not inode.lease and (lease is None or not lease.has_pending_entries):  # Case C.
                continue
            if lease is None or lease.id != inode.lease:  # Cases D and E.
                return False
            newest: Inode = decode_inode(lease.inodes.by_ino[inode.ino].inode)  # Case F.
            # The slices of an older version of the content must not be returned with the newer inode.
            if with_slices and newest.version != inode.version:
                return False
            place.inode = newest
        return True

    async def _fetch_entry(self, lease: HeldLease, directory: int, name: bytes) -> None:
        """Fetch a directory entry from the metaserver into a lease's local copy, or all entries if that is cheaper.

        The metaserver's entries are still correct for all names that have not been changed under the lease.
        """
        leased_inode = lease.inodes.by_ino[directory]
        leased_inode.missed += 1
        # For example, a directory with 640 entries is fetched completely on its tenth miss.
        affordable_names = min(leased_inode.missed * _NAMES_PER_LOOKUP, _MAX_PREFETCHED_NAMES)
        if decode_inode(leased_inode.inode).entries <= affordable_names:
            leased_inode.missed = 0
            after = b""
            more = True
            while more:
                reply = await self.remote.query(directory, GetEntries(directory, after))
                # The loop leaves the last name in `after`, where the next page starts.
                for after, entry in reply.entries:
                    leased_inode.cache_entry(after, entry)
                lease.fetched_names += len(reply.entries)
                more = reply.has_more
            leased_inode.complete = True
        else:
            found = (await self.remote.query(directory, GetEntry(directory, name))).entry
            leased_inode.cache_entry(name, None if found is None else encode(found))
            lease.fetched_names += 1
        self._bound_memory()

    # ---- Commands

    async def execute(
        self, ino: int, command: BaseCommand[ReplyT], request_id: int = 0, *, expected: Container[int] = ()
    ) -> ReplyT:
        if ino >> INO_BITS not in self._recovered:
            await self._wait_for_recovery(ino)
        kind = type(command)
        self.read_cache.on_command(ino)
        if kind in _JOURNALED:
            # The kernel has resent a request that an earlier data process had already journaled.
            if self._inherited_replies and request_id in self._inherited_replies:
                return decode_reply(command, self._inherited_replies[request_id])
            if (reply := await self._execute_under_lease(ino, command, request_id)) is not None:
                return reply
        if kind not in _LEASE_INDEPENDENT_COMMANDS:
            await self._release_inode(ino)
        elif kind is RenewSession:
            # The session is renewed every few seconds, which serves as the timer for this cleanup.
            self._remove_inherited_journals()
        return await self.remote.execute(ino, command, request_id, expected=expected)

    def can_journal_data(self, ino: int, length: int) -> bool:
        lease = self._lease_of(ino)
        if lease is None or not (lease.is_valid and lease.has_capacity) or self.calls.fatal_error is not None:
            return False
        return length <= INLINE_LIMIT or (self._uploader is not None and self._uploader.has_capacity)

    def journal_with_data(self, command: Write, request_id: int) -> InodeReply | None:
        lease = self._lease_of(command.ino)
        assert lease is not None
        reply = lease.execute(command.ino, command, request_id)
        self._bound_memory()
        return reply

    async def _execute_under_lease(self, ino: int, command: BaseCommand[ReplyT], request_id: int) -> ReplyT | None:
        """Try to run a command under a lease, acquiring one if useful. Return None if the metaserver must run it."""
        changes_namespace = type(command) in _NAMESPACE_COMMANDS
        acquired = 0
        waited = False
        if changes_namespace and self._takes_leases:
            now = self.clock.monotonic()
            self._policy.on_change(now)
            self._removals.on_change(now, is_removal=type(command) is Remove)
        # Each round runs the command, or obtains one thing that it lacks: room in the journal, a name or an inode.
        while True:
            # `missing` is the inode to lease next: the command's own, or another one that it turns out to need.
            missing = ino
            if (lease := await self._valid_lease_of(ino)) is not None:
                if not lease.has_capacity:
                    await lease.wait_for_reply()
                    continue
                if isinstance(command, Remove) and command.directory:
                    self._removals.on_rmdir(ino, lease.inodes.by_ino[ino].position_of(command.name))
                try:
                    reply = lease.execute(ino, command, request_id)
                except NotCachedError as unknown:
                    missing = unknown.ino
                    name = unknown.name
                else:
                    # None means that the command cannot run under the lease, perhaps because the lease has run out of
                    # quota or inode numbers. The reply to its pending entries can grant more.
                    if reply is None and lease.has_pending_entries and not waited:
                        # Wait for one reply only. With concurrent writers there are always pending entries.
                        waited = True
                        await lease.wait_for_reply()
                        continue
                    self._bound_memory()
                    return reply
                if name is not None:
                    await self._fetch_entry(lease, missing, name)
                    continue
            if (
                not changes_namespace
                or acquired >= _MAX_ACQUISITIONS_PER_COMMAND
                or not await self._acquire(missing, ino, self._predict_removals(lease, command))
            ):
                return None
            # `_acquire` has either leased the inode, or only waited for a conflicting lease to end. The wait does not
            # count towards the limit, because the command would have to wait at the metaserver too.
            if self._lease_of(missing) is not None:
                acquired += 1

    def _predict_removals(self, lease: HeldLease | None, command: BaseCommand[ReplyT]) -> LeaseAhead | None:
        """Return the entries that are likely to be removed after this command, if it is a removal."""
        if not isinstance(command, Remove):
            return None
        position = 0 if lease is None else lease.inodes.by_ino[command.parent].position_of(command.name)
        return self._removals.predict(command.parent, position)

    def _bound_memory(self) -> None:
        """Start to release the largest lease if the local copies of all leases use more than MAX_LEASE_MEMORY."""
        if sum([lease.memory_estimate for lease in self._leases if not lease.ending]) > MAX_LEASE_MEMORY:
            max((lease for lease in self._leases if not lease.ending), key=lambda lease: lease.memory_estimate).end()

    async def _acquire(self, ino: int, directory: int, ahead: LeaseAhead | None) -> bool:
        """Try to lease an inode and those in `ahead`, and return False if the command must run without a lease.

        True means that the caller should try again: the inode is now leased, or a conflicting lease has ended.
        `directory` is the directory in which the command works. A refusal makes the policy avoid it for a while.

        No lease is acquired while the kernel may still resend requests of an earlier data process, because only the
        metaservers can recognize those as duplicates.
        """
        should_acquire = all(self._policy.should_acquire(each, self.clock.monotonic()) for each in (ino, directory))
        if not (self._takes_leases and should_acquire and self.remote.settled()):
            return False
        context = self._context_of(ino)
        async with context.acquiring:
            if self._lease_of(ino) is not None:
                return True
            if len(self._leases) >= MAX_LEASES or any(ino in each.leaving for each in self._leases):
                return False
            now = self.clock.monotonic()
            reply = await self.remote.try_execute(ino, AcquireLease(ino, context.ino_pool.is_low, ahead))
            if reply.leased is None:
                return self._on_acquire_reply(context, reply, directory, now)
        # `reply.leased` names a lease that blocks the request. Wait for its end without the lock, because the holder of
        # a read lease may be down and other PVCs need the lock too.
        await self.remote.wait_for_lease(ino, reply.leased)
        return True

    def _on_acquire_reply(self, context: LeaseContext, reply: AcquireReply, directory: int, sent_at: float) -> bool:
        """Add the granted inodes to their lease, and return whether there were any."""
        if reply.grant is None or reply.inode is None:
            # EBUSY means that another mount holds the inode. Any other refusal causes only a short pause.
            on_refusal = self._policy.on_contention if reply.errno == errno.EBUSY else self._policy.on_ineffective
            on_refusal(directory, sent_at)
            return False
        # Lease IDs only grow, so a higher one is a new lease. Otherwise the inode joins a lease that may have ended.
        if reply.grant.lease > context.newest_lease_id:
            context.newest_lease_id = reply.grant.lease
            self._start_lease(self._create_lease(context, context.newest_lease_id))
        lease = self._lease_by_id(reply.inode.ino, reply.grant.lease)
        if lease is None or lease.ending:
            return False
        lease.on_granted(reply.grant, sent_at)
        lease.inodes.add(reply.inode, reply.xattrs, directory)
        for entry in reply.ahead:
            lease.inodes.add(entry.inode, {}, entry.directory)
            # The directory may have left the lease while the request was in flight.
            if (parent := lease.inodes.by_ino.get(entry.directory)) is not None:
                parent.cache_entry(entry.name, encode(DirEntry(entry.inode.ino, entry.position)))
        lease.fetched_names += len(reply.ahead)
        return True

    def _lease_by_id(self, ino: int, number: int) -> HeldLease | None:
        """Return the lease with this ID in the partition of `ino`, or None. Its journal is named after both numbers."""
        name = f"{ino >> INO_BITS}.{number}"
        return next((lease for lease in self._leases if lease.journal.path.name == name), None)

    def _start_lease(self, lease: HeldLease) -> None:
        """Start the background task that sends a new lease's journal until the lease ends."""

        async def live() -> None:
            await lease.run()
            # The other mount can proceed only now that the lease has ended, so give it time before leasing again.
            if lease.recalled_for is not None:
                self._policy.pause(lease.recalled_for, self.clock.monotonic())
            self._leases = tuple(each for each in self._leases if each is not lease)
            await lease.remove_journal()

        self._leases += (lease,)
        self._tasks.spawn(live())

    async def _release_inode(self, ino: int) -> None:
        """Remove an inode from this mount's leases, and wait until the metaservers have all earlier changes."""
        while (lease := await self._valid_lease_of(ino)) is not None:
            if lease.inodes.by_ino[ino].directory == ino:
                # Only a directory has itself as its `directory`. It is needed by commands that cannot be journaled, so
                # leasing it again at once would not help.
                self._policy.on_ineffective(ino, self.clock.monotonic())
            # The release is itself a journal entry, so it takes effect after the inode's earlier changes.
            if not lease.has_capacity or lease.execute(ino, ReleaseInode(ino), 0) is None:
                await lease.wait_for_reply()
        await self.flush_journals(ino)

    async def _resolve_own_lease(self, ino: int, leased: LeaseConflict) -> None:
        """Unblock a request to the metaserver that conflicts with one of this mount's own leases.

        Only the conflicting inode is released if the lease has it, and otherwise the whole lease.
        """
        # A shared lease is a read lease.
        if leased.shared:
            await self.read_cache.resolve_conflict(ino, leased)
            return
        async with self._context_of(ino).acquiring:
            lease = self._lease_by_id(ino, leased.lease)
            # The lease has just ended, or the reply that granted it never arrived. An empty last batch releases it.
            if lease is None:
                await self._context_of(ino).send(ReplayJournal(leased.lease, 0, [], last=True))
                return
        if leased.ino in lease.inodes.by_ino or leased.ino in lease.leaving:
            await self._release_inode(leased.ino)
        else:
            # A conflict that names no inode is about the share of the quota that is set aside for the lease. Reporting
            # the directory 0 pauses all leasing, because a new lease would get such a share again.
            if not leased.ino:
                self._policy.on_contention(0, self.clock.monotonic())
            await lease.release()

    # ---- Durability

    async def flush_journals(self, ino: int) -> None:
        for lease in self._leases:
            if lease.partition == ino >> INO_BITS:
                await lease.flush()

    async def sync(self, ino: int) -> None:
        if ino >> INO_BITS not in self._recovered:
            await self._wait_for_recovery(ino)
        await self.flush_journals(ino)
        self.report_loss(ino)

    def report_loss(self, ino: int) -> None:
        def on_replied(cancelled: bool) -> None:
            # If the inode is in `_lost` again, the file now records a newer loss, which has not been reported.
            if self.calls.fatal_error is None and not cancelled and ino not in self._lost:
                (self._lost_directory / str(ino)).unlink(missing_ok=True)

        if ino in self._lost:
            self._lost.discard(ino)
            # Keep the file that records the loss until the kernel has the reply, because the kernel may resend the
            # request to the next data process.
            eager.add_done_callback(on_replied)
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    def _record_loss(self, inos: list[int]) -> None:
        """Record that journaled changes of these inodes were rejected, so that fsync or close reports EIO."""
        self._lost.update(inos)
        # If the disk is full, the loss is recorded only in this process's memory.
        with suppress(OSError):
            for ino in inos:
                (self._lost_directory / str(ino)).touch()

    async def release_leases(self) -> None:
        """Release all leases and stop acquiring new ones. Raises CurveError."""
        self._takes_leases = False
        releases = [self._release_leases_in(each) for each in self.used_partition_inos]
        await gather_or_cancel([self.read_cache.release_all(), *releases])

    async def _release_leases_in(self, ino: int) -> None:
        if ino >> INO_BITS not in self._recovered:
            await self._wait_for_recovery(ino)
        context = self._context_of(ino)
        async with context.acquiring:
            for lease in self._leases:
                if lease.partition == context.partition:
                    await lease.release()

    def _remove_inherited_journals(self) -> None:
        """Delete the journals of earlier data processes once the kernel can no longer resend their requests."""
        if self._inherited and self.remote.settled() and self.calls.fatal_error is None:
            self._inherited_replies.clear()
            while self._inherited:
                self._inherited.pop().remove()

    def stop(self) -> None:
        self.remote.stop()
        self.read_cache.stop()
        if self._uploader is not None:
            self._uploader.stop()
        self._tasks.cancel()
