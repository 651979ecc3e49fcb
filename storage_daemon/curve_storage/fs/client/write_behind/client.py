"""A metadata client that serves requests for leased inodes locally and sends the changes in the background.

A *lease* gives this mount exclusive access to some inodes of one quota directory. The mount applies their changes to a
*local copy* in memory, and appends them to the lease's *journal*, a file on the node's disk that is sent in batches. An
inode is *leaving* if it has been removed from the local copy, but the entry that removed it is still unsent. Read
leases, which `read_cache` manages, are separate.

A *command* changes metadata. If it has to go to the metaservers, it first waits until the journals of its partition
have been sent, unless it does not depend on them. Within a quota directory, the metaservers therefore always have a
prefix of the mount's changes, without gaps. A *query* only reads, and waits only if the metaserver's reply cannot be
corrected from the local copies.

A *walk* is a program, such as `rm -r` or `chown -R`, that changes one file after another. When a command is part of a
walk, the lease is also requested for the neighbors of the entry that the command changes (`walked`).

Before the first request to a partition, the journals that an earlier data process has left for it are *recovered*. No
request waits for another partition. `ino >> INO_BITS` is the number of an inode's partition.
"""

import asyncio
from collections.abc import Callable, Container
from pathlib import Path
from typing import Final, cast

from curve_storage.aio.tasks import TaskSet, gather_or_cancel
from curve_storage.fs.client.meta.client import MetadataClient, RemoteMetadataClient, check_errno
from curve_storage.fs.client.read_cache.cache import ReadCache
from curve_storage.fs.client.write_behind.acquisition import LeaseAcquirer
from curve_storage.fs.client.write_behind.entry_fetching import fetch_entry
from curve_storage.fs.client.write_behind.lease import HeldLease
from curve_storage.fs.client.write_behind.lease_table import LeaseTable
from curve_storage.fs.client.write_behind.leased_inodes import NotCachedError
from curve_storage.fs.client.write_behind.lost_changes import LostChanges
from curve_storage.fs.client.write_behind.recovery import JournalRecovery
from curve_storage.fs.client.write_behind.small_files import SmallFileUploader
from curve_storage.fs.protocol.model import INLINE_LIMIT, INO_BITS
from curve_storage.fs.protocol.requests.attributes import GetInode
from curve_storage.fs.protocol.requests.base import (
    BaseCommand,
    BaseQuery,
    InodeReply,
    LeaseConflict,
    Reply,
)
from curve_storage.fs.protocol.requests.codec import commands_where, decode_reply, queries_where
from curve_storage.fs.protocol.requests.directories import (
    ListDirectory,
)
from curve_storage.fs.protocol.requests.leases import (
    EntryName,
    ReleaseInode,
    ReplayJournal,
)
from curve_storage.fs.protocol.requests.quotas import GetUsage
from curve_storage.fs.protocol.requests.sessions import RenewSession
from curve_storage.fs.protocol.requests.slices import GetSlices, Write
from curve_storage.fs.protocol.requests.traits import Changes, UnderLease

_MAX_ACQUISITIONS_PER_COMMAND: Final = 3
"""The maximum number of inodes that are leased in order to run one command locally."""
_JOURNALED: Final = commands_where(lambda traits: traits.under_lease is UnderLease.JOURNAL)
"""The commands that can be applied to a local copy and journaled."""
_NAMESPACE_COMMANDS: Final = commands_where(lambda traits: traits.changes is Changes.NAMES)
"""The commands that create or remove names. They acquire leases. Changes of attributes do so only during a walk."""
_LEASE_INDEPENDENT_COMMANDS: Final = commands_where(lambda traits: traits.under_lease is UnderLease.KEEP_LEASE)
"""The commands that may overtake the journals, because they do not depend on the state of an inode."""
_LOCAL_QUERIES: Final = queries_where(lambda traits: traits.local_copy)
"""The queries that a local copy can answer. Listings are not among them."""


class _Missing:
    """What a command needs and the local copy lacks: the inode `ino` or, with `name`, that entry of the directory."""

    def __init__(self, ino: int, name: bytes | None) -> None:
        self.ino = ino
        self.name = name


class _RetryLimits:
    """The remaining retries for running one command locally. Without any, the metaserver runs the command."""

    def __init__(self, acquisitions: int) -> None:
        self.acquisitions = acquisitions
        self.may_wait_for_grant = True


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
        self._tasks = TaskSet()
        self._leases = LeaseTable(remote)
        self._lost = LostChanges(remote)
        self._acquirer = LeaseAcquirer(remote, self._leases, self._tasks, self._lost.record)
        self._recovery = JournalRecovery(remote, self._acquirer, self._tasks)

    @property
    def partition_inos(self) -> list[int]:
        return self.remote.partition_inos

    @property
    def used_partition_inos(self) -> list[int]:
        return self.remote.used_partition_inos

    def watch_partition(self, ino: int) -> None:
        self.remote.watch_partition(ino)

    def open_journals(self, directory: Path, uploader: SmallFileUploader | None, *, take_leases: bool) -> None:
        """Enable write-behind. From now on, the requests to each partition wait for its `start_recovery`.

        Call it after the earlier data processes have stopped. Raises OSError.

        Args:
            directory: The mount's state directory.
            uploader: Uploads journaled file data. Without it, only inline data is journaled.
            take_leases: Whether to acquire leases from now on.
        """
        journal_directory = directory / "journals"
        journal_directory.mkdir(mode=0o700, exist_ok=True)
        self._acquirer.configure(journal_directory, uploader)
        self._lost.load(directory / "lost")
        self._recovery.find_journals(journal_directory)
        self._acquirer.is_enabled = take_leases

    def use_names(self, find_name: Callable[[int], EntryName | None]) -> None:
        """Set the function that returns the name by which applications have just reached an inode.

        A command that changes attributes names only an inode. Without its directory, no neighbors can be leased.
        """
        self._acquirer.walks.find_name = find_name

    def start_recovery(self, ino: int) -> asyncio.Task[None]:
        """Start to send the journals that earlier data processes have left for a partition, and release their leases.

        This happens once for each partition. If the task fails with CurveError or OSError, the next call retries.
        """
        return self._recovery.start(ino)

    def _is_recovered(self, ino: int) -> bool:
        return ino >> INO_BITS in self._recovery.recovered

    # ---- Queries

    async def query_partition[ReplyT: Reply](
        self, ino: int, query: BaseQuery[ReplyT], *, expected: Container[int] = ()
    ) -> ReplyT:
        """Answer a query from the read cache, the local copy or the metaserver, including the unsent changes."""
        if (cached_reply := self._query_read_cache(ino, query)) is not None:
            return check_errno(cached_reply, expected)
        if not self._is_recovered(ino):
            await self._recovery.wait(ino)
        # Only the metaserver can compute the usage or list a directory, so it needs the journaled changes first.
        if type(query) is GetUsage or (type(query) is ListDirectory and self._must_flush_before_listing(ino)):
            await self.flush_journals(ino)
        if type(query) in _LOCAL_QUERIES:
            local_reply = await self._query_local_copy(ino, query, expected)
            if local_reply is not None:
                return local_reply
        return await self._query_metaserver(ino, query, expected)

    def _query_read_cache[ReplyT: Reply](self, ino: int, query: BaseQuery[ReplyT]) -> ReplyT | None:
        # Once a write lease has expired, a read lease can cover its inodes although their journal is still unsent.
        if self._leases.may_have_unsent_changes(ino):
            return None
        reply = self.read_cache.answer(ino, query)
        if reply is None or not self._leases.all:
            return reply
        # Even if `ino` is unchanged, the reply to a lookup or listing can contain other inodes that are leased.
        return reply if self._leases.correct_reply(reply, with_slices=False) else None

    def _must_flush_before_listing(self, directory: int) -> bool:
        """Return whether the metaserver's listing of a leased directory may lack changes that are in the journal."""
        lease = self._leases.find(directory)
        return lease is not None and (not lease.is_valid or directory in lease.unsent_inos())

    async def _query_local_copy[ReplyT: Reply](
        self, ino: int, query: BaseQuery[ReplyT], expected: Container[int]
    ) -> ReplyT | None:
        """Answer a query from the lease that has `ino`. Return None if the metaserver must answer it."""
        while (lease := await self._leases.find_valid(ino)) is not None:
            try:
                return check_errno(lease.query(query), expected)
            except NotCachedError as missing:
                missing_ino = missing.ino
                missing_name = missing.name
            if missing_name is not None:
                await self._fetch_entry(lease, ino, missing_name)
            elif missing_ino != ino:
                # A `Lookup` has found the name, but its inode is not in this lease. `GetInode` has the same reply type.
                return cast(ReplyT, await self.query(missing_ino, GetInode(missing_ino), expected=expected))
            else:
                # The file is older than the lease, and only the metaserver knows where its content is stored.
                break
        return None

    async def _query_metaserver[ReplyT: Reply](
        self, ino: int, query: BaseQuery[ReplyT], expected: Container[int]
    ) -> ReplyT:
        """Ask the metaserver, and repeat that until its reply can be corrected from the local copies.

        Two things can prevent the correction: unsent changes, and a lease whose grant is still on its way here. A
        failed round waits for both, so the next one succeeds unless concurrent requests have caused new ones.
        """
        # A leaving inode has no local copy to correct the reply with.
        if self._leases.is_leaving(ino):
            await self.flush_journals(ino)
        while True:
            # Note these before the query, because its reply may predate changes that are acknowledged meanwhile.
            unsent = self._leases.unsent_inos()
            reply = await self.read_cache.fetch(ino, query, expected)
            if self._leases.correct_reply(reply, with_slices=type(query) is GetSlices, unsent=unsent):
                return reply
            await self.flush_journals(ino)
            # This lock is held while a lease is being acquired.
            async with self._acquirer.context_of(ino).acquiring:
                lease = self._leases.find(ino) if type(query) in _LOCAL_QUERIES else None
            # Start again if the inode has been leased meanwhile, and its local copy has all that a query can need.
            if lease is not None and lease.inodes.by_ino[ino].complete:
                return await self.query_partition(ino, query, expected=expected)

    async def _fetch_entry(self, lease: HeldLease, directory: int, name: bytes) -> None:
        await fetch_entry(self.remote, lease, directory, name)
        self._leases.limit_memory()

    # ---- Commands

    async def execute[ReplyT: Reply](
        self, ino: int, command: BaseCommand[ReplyT], request_id: int = 0, *, expected: Container[int] = ()
    ) -> ReplyT:
        if not self._is_recovered(ino):
            await self._recovery.wait(ino)
        kind = type(command)
        self.read_cache.on_command(ino)
        if kind in _JOURNALED:
            # The kernel has resent a request that an earlier data process had already journaled.
            if self._recovery.replies and request_id in self._recovery.replies:
                return decode_reply(command, self._recovery.replies[request_id])
            if (reply := await self._execute_under_lease(ino, command, request_id)) is not None:
                self._acquirer.on_executed(command, reply)
                return reply
        if kind not in _LEASE_INDEPENDENT_COMMANDS:
            await self._release_inode(ino)
        elif kind is RenewSession:
            # The session is renewed every few seconds, which serves as the timer for this cleanup.
            self._recovery.remove_journals_if_settled()
        remote_reply = await self.remote.execute(ino, command, request_id, expected=expected)
        self._acquirer.on_executed(command, remote_reply)
        return remote_reply

    def can_journal_data(self, ino: int, length: int) -> bool:
        lease = self._leases.find(ino)
        if lease is None or not (lease.is_valid and lease.has_capacity) or self.calls.fatal_error is not None:
            return False
        uploader = self._acquirer.uploader
        return length <= INLINE_LIMIT or (uploader is not None and uploader.has_capacity)

    def journal_with_data(self, command: Write, request_id: int) -> InodeReply | None:
        lease = self._leases.find(command.ino)
        assert lease is not None
        reply = lease.execute(command.ino, command, request_id)
        self._leases.limit_memory()
        return reply

    async def _execute_under_lease[ReplyT: Reply](
        self, ino: int, command: BaseCommand[ReplyT], request_id: int
    ) -> ReplyT | None:
        """Try to run a command under a lease, acquiring one if useful. Return None if the metaserver must run it.

        Each round runs the command, or removes one obstacle and starts again, because the lease may end during any
        wait. For example, removing d/f can take four rounds: lease the directory d, fetch its entry f, lease the inode
        of f, and remove it.
        """
        changes_namespace = type(command) in _NAMESPACE_COMMANDS
        walked = self._acquirer.find_walked_entry(command)
        # Leasing a single file to change its attributes would cost more commands than it saves.
        may_acquire = changes_namespace or walked is not None
        if may_acquire:
            self._acquirer.on_change()
        limits = _RetryLimits(_MAX_ACQUISITIONS_PER_COMMAND if may_acquire else 0)
        directory = ino if walked is None else walked.directory
        while True:
            lease = await self._leases.find_valid(ino)
            if lease is None:
                if await self._lease_inode(ino, directory, walked, limits):
                    continue
                return None

            # Too many of the lease's changes are unsent.
            if not lease.has_capacity:
                await lease.wait_for_reply()
                continue

            outcome = self._apply_locally(lease, ino, command, request_id)
            if isinstance(outcome, _Missing):
                if outcome.name is not None:
                    await self._fetch_entry(lease, outcome.ino, outcome.name)
                    continue
                if await self._lease_inode(outcome.ino, directory, walked, limits):
                    continue
                return None

            # The lease may have run out of quota or inode numbers, and the reply to its pending journal entries can
            # grant more. Wait only once, because with concurrent writers there are always pending entries.
            if outcome is None and limits.may_wait_for_grant and lease.has_pending_entries:
                limits.may_wait_for_grant = False
                await lease.wait_for_reply()
                continue

            self._leases.limit_memory()
            return outcome

    def _apply_locally[ReplyT: Reply](
        self, lease: HeldLease, ino: int, command: BaseCommand[ReplyT], request_id: int
    ) -> ReplyT | _Missing | None:
        """Return a command's reply, or what the local copy lacks for it, or None if the lease does not allow it."""
        try:
            return lease.execute(ino, command, request_id)
        except NotCachedError as error:
            return _Missing(error.ino, error.name)

    async def _lease_inode(self, ino: int, directory: int, walked: EntryName | None, limits: _RetryLimits) -> bool:
        """Try to lease an inode for a command that works in `directory`. Return whether another round is worthwhile."""
        if not limits.acquisitions:
            return False
        if not await self._acquirer.acquire_or_wait(ino, directory, walked):
            return False
        # A mere wait for another lease does not count, because the command would wait at the metaserver too.
        if self._leases.find(ino) is not None:
            limits.acquisitions -= 1
        return True

    async def _release_inode(self, ino: int) -> None:
        """Remove an inode from this mount's leases, and wait until the metaservers have all earlier changes."""
        while (lease := await self._leases.find_valid(ino)) is not None:
            if lease.inodes.by_ino[ino].directory == ino:
                # The inode is a directory, because only a directory has itself as its `directory`. A command that
                # cannot be journaled needs it, so tell the policy that leasing it again at once would not help.
                self._acquirer.policy.on_ineffective(ino, self.clock.monotonic())
            # The release is itself a journal entry, so it takes effect after the inode's earlier changes.
            if not lease.has_capacity or lease.execute(ino, ReleaseInode(ino), 0) is None:
                await lease.wait_for_reply()
        await self.flush_journals(ino)

    async def _resolve_own_lease(self, ino: int, conflict: LeaseConflict) -> None:
        """Unblock a request to the metaserver that conflicts with one of this mount's own leases.

        Only the conflicting inode is released if the lease has it, and otherwise the whole lease.
        """
        # A shared lease is a read lease.
        if conflict.shared:
            await self.read_cache.resolve_conflict(ino, conflict)
            return
        async with self._acquirer.context_of(ino).acquiring:
            lease = self._leases.find_by_id(ino >> INO_BITS, conflict.lease)
            # The lease has just ended, or the reply that granted it never arrived. An empty last batch releases it.
            if lease is None:
                await self._acquirer.context_of(ino).send(ReplayJournal(conflict.lease, 0, [], last=True))
                return
        if conflict.ino in lease.inodes.by_ino or conflict.ino in lease.leaving:
            await self._release_inode(conflict.ino)
        else:
            # A conflict that names no inode is about the share of the quota that is set aside for the lease. Reporting
            # the directory 0 pauses all leasing, because a new lease would get such a share again.
            if not conflict.ino:
                self._acquirer.policy.on_contention(0, self.clock.monotonic())
            await lease.release()

    # ---- Durability

    async def flush_journals(self, ino: int) -> None:
        for lease in self._leases.all:
            if lease.partition == ino >> INO_BITS:
                await lease.flush()

    async def sync(self, ino: int) -> None:
        if not self._is_recovered(ino):
            await self._recovery.wait(ino)
        await self.flush_journals(ino)
        self.report_loss(ino)

    def report_loss(self, ino: int) -> None:
        self._lost.report(ino)

    def list_losses(self) -> set[int]:
        return self._lost.list_inodes()

    async def release_leases(self) -> None:
        """Release all leases and stop acquiring new ones. Raises CurveError."""
        self._acquirer.is_enabled = False
        releases = [self._release_leases_in(each) for each in self.used_partition_inos]
        await gather_or_cancel([self.read_cache.release_all(), *releases])

    async def _release_leases_in(self, ino: int) -> None:
        if not self._is_recovered(ino):
            await self._recovery.wait(ino)
        context = self._acquirer.context_of(ino)
        async with context.acquiring:
            for lease in self._leases.all:
                if lease.partition == context.partition:
                    await lease.release()

    def stop(self) -> None:
        self.remote.stop()
        self.read_cache.stop()
        if self._acquirer.uploader is not None:
            self._acquirer.uploader.stop()
        self._tasks.cancel()
