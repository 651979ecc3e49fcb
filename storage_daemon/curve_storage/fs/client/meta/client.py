"""The interface to a file system's metadata, and the client that sends every request to the metaservers.

Commands are numbered so that retries are applied exactly once. See `fs.metadata.sessions`.

A file system's metadata is divided into partitions, and the high bits of an inode number (`ino >> INO_BITS`) are the
number of its partition. A *referral* is an entry of the root directory that leads to another partition.

A *query* only reads, and a *command* changes the metadata through Raft. Either can be blocked by a *lease*, with which
a mount has exclusive or shared use of some inodes. The reply then has `leased` set and nothing has changed, so the
client asks the holder to release the lease, and sends the request again. A file's *delegation* blocks requests in
the same way.

A mount with an exclusive lease changes the inodes locally, and appends the changes to a *journal* that it sends later
(*write-behind*). An *invalidation* tells a mount that an inode which its kernel has cached was changed by another. The
*grant* is what the MDS has given this client: the list of partitions, the object stores and an access token.

Leases expire on the *partition's clock*, which advances only when the partition applies a command.
"""

import asyncio
import errno
import os
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Awaitable, Callable, Container
from typing import Final

from curve_storage.aio import eager
from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.client.cluster import Cluster
from curve_storage.client.copyset_client import ANY_LENGTH, CopysetClient
from curve_storage.client.sequence import RetryNumbering, SequenceAllocator
from curve_storage.client.stall_monitor import StallMonitor
from curve_storage.clock import Clock
from curve_storage.errors import Cancelled, CurveError, Unavailable
from curve_storage.fs.client.meta.access_grant import AccessGrant
from curve_storage.fs.protocol.model import INO_BITS, ROOT_INO, partition_ino_of
from curve_storage.fs.protocol.requests.attributes import GetInode
from curve_storage.fs.protocol.requests.base import (
    META_OP,
    META_READ,
    BaseCommand,
    BaseQuery,
    InodeReply,
    LeaseConflict,
    Reply,
    RequestHeader,
    encode,
)
from curve_storage.fs.protocol.requests.codec import commands_where, decode_reply, queries_where
from curve_storage.fs.protocol.requests.delegations import MAX_RECALL_SECONDS, RecallDelegation, RevokeDelegation
from curve_storage.fs.protocol.requests.directories import (
    ListDirectory,
    ListedEntry,
    ListReply,
    Lookup,
)
from curve_storage.fs.protocol.requests.leases import LEASE_TTL, RecallLease
from curve_storage.fs.protocol.requests.quotas import SetQuota
from curve_storage.fs.protocol.requests.reservations import RecallReservations
from curve_storage.fs.protocol.requests.sessions import RenewReply, RenewSession
from curve_storage.fs.protocol.requests.slices import Write
from curve_storage.fs.protocol.requests.traits import Sender
from curve_storage.telemetry import logs
from curve_storage.wire.messages import group_id

ANY_ERRNO: Final = range(4096)
"""A value for `expected` with which no errno is raised."""
_RESERVATION_POLL_SECONDS: Final = 0.05
_MDS_RETRY_SECONDS: Final = 0.5
_ADMIN_COMMANDS: Final = commands_where(lambda traits: traits.sender is Sender.ADMINISTRATOR)
_CACHED_COMMANDS: Final = commands_where(lambda traits: traits.kernel_caches)
_CACHED_REQUESTS: Final = _CACHED_COMMANDS | queries_where(lambda traits: traits.kernel_caches)
"""The requests whose replies the kernel may cache. The metaserver tells the mount when others change their inodes."""
_OPERATION_NAMES: Final = {META_OP: "metadata command", META_READ: "metadata query"}

_log = logs.get("files")


class MetadataClient(ABC):
    """Runs queries and commands on the metadata of one file system.

    `RemoteMetadataClient` sends each request to the metaservers. `WriteBehindClient` wraps it and serves requests for
    leased inodes locally. The methods about journals default to the behaviour of a client that has none.

    A request raises OSError if its reply has an errno that is not in `expected`, and CurveError if it gets no reply.

    Attributes:
        session: The mount's ID, or 0 for an administrator.
        calls: The transport to the metaservers. It also records the error that has stopped the client.
    """

    session: int
    clock: Clock
    calls: CopysetClient

    @property
    @abstractmethod
    def partition_inos(self) -> list[int]:
        """One inode number from each partition of the file system, with which to route a request to it."""

    @property
    @abstractmethod
    def used_partition_inos(self) -> list[int]:
        """One inode number from each partition to which this client has sent a request, for routing to it."""

    async def query[ReplyT: Reply](
        self, ino: int, query: BaseQuery[ReplyT], *, expected: Container[int] = ()
    ) -> ReplyT:
        """Run a query. `ino` is the inode that it concerns, or otherwise any inode of the partition.

        Referrals from the root directory to other partitions are followed.
        """
        reply = await self.query_partition(ino, query, expected=expected)
        if reply.referral:
            return await self.query_partition(reply.referral, query, expected=expected)
        if ino == ROOT_INO and isinstance(reply, ListReply):
            reply.entries = await self._resolve_root_entries(reply.entries)
        return reply

    @abstractmethod
    async def query_partition[ReplyT: Reply](
        self, ino: int, query: BaseQuery[ReplyT], *, expected: Container[int] = ()
    ) -> ReplyT:
        """Run a query in the partition of `ino`, without following referrals."""

    async def _resolve_root_entries(self, entries: list[ListedEntry]) -> list[ListedEntry]:
        """Replace the referrals in one page of the root directory with their quota directories, if those exist.

        The root is in partition 0, so an entry whose inode is in any other partition is a referral. A referral is
        created before its directory and removed after it, so it may lead nowhere, and is then left out.
        """
        while any(each.inode.ino >> INO_BITS for each in entries):
            resolved = await gather_or_cancel([self._resolve_root_entry(each) for each in entries])
            existing = [entry for entry in resolved if entry is not None]
            if existing:
                return existing
            # Every entry was left out. An empty page would end the listing, so use the next page instead.
            following = ListDirectory(ROOT_INO, entries[-1].position, len(entries))
            entries = (await self.query_partition(ROOT_INO, following)).entries
        return entries

    async def _resolve_root_entry(self, entry: ListedEntry) -> ListedEntry | None:
        if not entry.inode.ino >> INO_BITS:
            return entry
        reply = await self.query_partition(entry.inode.ino, Lookup(ROOT_INO, entry.name), expected=(errno.ENOENT,))
        return None if reply.inode is None else ListedEntry(entry.name, entry.position, reply.inode)

    @abstractmethod
    async def execute[ReplyT: Reply](
        self, ino: int, command: BaseCommand[ReplyT], request_id: int = 0, *, expected: Container[int] = ()
    ) -> ReplyT:
        """Run a command exactly once.

        `request_id` identifies the FUSE request that the calling coroutine serves, or is 0. The reply stays cached
        under that ID until the coroutine has finished, so that the next data process gets the same reply.
        """

    @abstractmethod
    def stop(self) -> None:
        """Stop sending requests to the metaservers.

        They keep the replies that the kernel has not received yet, for the mount's next data process.
        """

    @abstractmethod
    def watch_partition(self, ino: int) -> None:
        """Make sure that the mount polls the partition of an inode for invalidations, if it has a kernel."""

    def can_journal_data(self, ino: int, length: int) -> bool:
        """Return whether a write with slices of up to `length` bytes can go into the local journal with its data.

        If so, the caller may use `journal_with_data` instead of uploading the data first.
        """
        return False

    def journal_with_data(self, command: Write, request_id: int) -> InodeReply | None:
        """Append a write and its data to the local write-behind journal, instead of waiting for an upload.

        The slices must contain their data, up to MAX_JOURNALED_DATA bytes. Returns None if nothing was done. The caller
        must then upload the data and use `execute`.
        """
        return None

    async def flush_journals(self, ino: int) -> None:
        """Wait until the journal entries that exist in the inode's partition have been applied or rejected."""
        return None

    async def sync(self, ino: int) -> None:
        """Wait until all changes in the inode's partition are durable. Raises EIO if changes of the inode were lost."""
        return None

    def report_loss(self, ino: int) -> None:
        """Raise EIO if the metaserver has rejected journaled changes of this inode. Each loss is reported only once."""
        return None

    def list_losses(self) -> set[int]:
        """Return the inodes for which `report_loss` would raise an error."""
        return set()


class _NumberedCommand:
    """The sequence number of one command, from its first attempt until its reply is no longer needed.

    The metaserver recognizes a retry by its number, and answers it from a cache. Each header also has `low`, the lowest
    number that has not ended, below which the metaserver drops its cached replies.
    """

    def __init__(
        self, client: RemoteMetadataClient, sequence: SequenceAllocator, header: RequestHeader, request_id: int
    ) -> None:
        self._client = client
        self._sequence = sequence
        self._header = header
        self._request_id = request_id
        self._first_number = self._current_number = sequence.begin()
        self._retries: RetryNumbering | None = None

    def pack_header(self, generation: int, failed: CurveError | None) -> bytes:
        """Return the header of one attempt. `failed` is the error of the previous attempt, if there was one.

        `generation` grows with each restart of the data process, so that the metaserver can refuse a replaced one.
        """
        # A retry normally keeps its number. After a refusal for lack of disk space it may get a new one, so that a long
        # wait for space does not hold `low` back.
        if failed is not None:
            if self._retries is None:
                self._retries = RetryNumbering(self._sequence, self._first_number)
            self._current_number = self._retries.next_after(failed)
        return self._header._replace(
            generation=generation,
            number=self._current_number,
            low=self._sequence.low,
            request_id=self._request_id,
            settled=self._client.settled(),
        ).pack()

    def end(self) -> None:
        """Let the metaserver drop its cached reply."""
        self._sequence.end(self._first_number)


class RemoteMetadataClient(MetadataClient):
    """Sends each request to the leader of its partition, and retries until it is answered.

    `timeout` limits each request, in seconds; None retries forever.

    Attributes:
        settled: Returns whether the replies to the mount's earlier data processes are no longer needed. After a crash
            or an upgrade, the kernel resends its unanswered requests, and each must get its original reply. The
            metaservers keep those replies until a command reports that this process has dealt with all such requests.
        registration: An idempotent command that starts the session in a partition. It precedes the first request
            there, so that the session does not depend on partitions that it does not use.
    """

    on_own_lease: Callable[[int, LeaseConflict], Awaitable[None]] | None = None
    """Resolves a conflict with a lease of this very mount, given an inode of the partition and the conflict."""
    before_command: Callable[[object], Awaitable[None]] | None = None
    """Called with each command of `execute`, which it can prevent by raising an exception."""
    watch_invalidations: Callable[[int], None] | None = None
    """Makes the mount poll a partition for invalidations for a while. It is None unless a kernel caches the replies.

    It is called both before and after each request that the kernel may cache, because a request can outlast that time.
    """

    def __init__(
        self, cluster: Cluster, grant: AccessGrant, stall: StallMonitor, *, session: int = 0, timeout: float | None
    ) -> None:
        self.session = session
        self.settled: Callable[[], bool] = lambda: False
        self.clock = cluster.clock
        self._grant = grant
        self._stall = stall
        self.registration: BaseCommand[RenewReply] | None = None
        self._used: set[int] = set()
        self._groups: dict[int, int] = {}
        """The Raft group of each partition in which the session has started, by partition number."""
        self._sequences: defaultdict[int, SequenceAllocator] = defaultdict(SequenceAllocator)
        self.calls = CopysetClient(
            cluster, grant, stall, timeout=timeout, operation_names=_OPERATION_NAMES, server_kind="metaserver"
        )
        self.calls.start()
        grant.on_lost = self.calls.fail_all

    @property
    def partition_inos(self) -> list[int]:
        return [each.number << INO_BITS | ROOT_INO for each in self._grant.filesystem.partitions]

    @property
    def used_partition_inos(self) -> list[int]:
        return sorted(self._used)

    @property
    def filesystem_id(self) -> int:
        return self._grant.filesystem.id

    async def query_partition[ReplyT: Reply](
        self, ino: int, query: BaseQuery[ReplyT], *, expected: Container[int] = ()
    ) -> ReplyT:
        # A FUSE handler starts without an asyncio task, and gets one only when it has to wait (see `aio.eager`).
        await eager.ensure_task()
        if ino >> INO_BITS not in self._groups:
            await self._start_session(ino)
        header = self._header(ino, query)
        packed = header.pack()
        payload = encode(query)

        def pack(generation: int, failed: CurveError | None) -> bytes:
            return packed

        while True:
            self._watch_if_cached(header)
            response = await self.calls.call(META_READ, header.group, pack, payload, length=ANY_LENGTH)
            self._watch_if_cached(header)
            if (reply := decode_reply(query, response.payload)).leased is None:
                return check_errno(reply, expected)
            await self.wait_for_lease(ino, reply.leased)

    async def try_execute[ReplyT: Reply](self, ino: int, command: BaseCommand[ReplyT]) -> ReplyT:
        """Send a mount's command once. An errno or a lease conflict is returned in the reply."""
        await eager.ensure_task()
        if ino >> INO_BITS not in self._groups:
            await self._start_session(ino)
        return await self._send_command(self._header(ino, command), command, request_id=0)

    async def execute[ReplyT: Reply](
        self, ino: int, command: BaseCommand[ReplyT], request_id: int = 0, *, expected: Container[int] = ()
    ) -> ReplyT:
        await eager.ensure_task()
        if ino >> INO_BITS not in self._groups:
            await self._start_session(ino)
        if self.before_command is not None:
            await self.before_command(command)
        header = self._header(ino, command)
        # An administrator's command belongs to no session, even if this client has one. It is idempotent instead.
        if type(command) in _ADMIN_COMMANDS:
            header = header._replace(session=0)
        while (reply := await self._send_command(header, command, request_id)).leased is not None:
            if reply.leased.lease or reply.leased.delegated:
                await self.wait_for_lease(ino, reply.leased)
            else:
                # Without a lease ID, the conflict is with quota that mounts have reserved in this quota directory.
                await self._send_command(self._header(ino), RecallReservations(reply.leased.ino), request_id=0)
                await asyncio.sleep(_RESERVATION_POLL_SECONDS)
        return check_errno(reply, expected)

    async def _send_command[ReplyT: Reply](
        self, header: RequestHeader, command: BaseCommand[ReplyT], request_id: int
    ) -> ReplyT:
        """Send a command under a new sequence number until it is answered, and return the reply.

        If it serves a FUSE request, the metaserver must keep the reply until the kernel has been answered, which is
        when the running coroutine ends. After a crash before then, the next data process needs the same reply.
        """
        numbered = _NumberedCommand(self, self._sequences[header.partition], header, request_id)
        is_blocked = False
        try:
            self._watch_if_cached(header)
            response = await self.calls.call(
                META_OP, header.group, numbered.pack_header, encode(command), length=ANY_LENGTH
            )
            self._watch_if_cached(header)
            reply = decode_reply(command, response.payload)
            # A command that a lease has blocked is sent again under a new number, so this reply need not be kept.
            is_blocked = reply.leased is not None
            return reply
        finally:
            if request_id and not is_blocked:
                eager.add_done_callback(lambda _: numbered.end())
            else:
                numbered.end()

    async def wait_for_lease(self, ino: int, leased: LeaseConflict) -> None:
        """Ask the mount whose lease or delegation has blocked a request to release it, and wait until it has ended.

        `ino` is any inode number of the lease's partition.
        """
        if leased.session == self.session and self.on_own_lease is not None:
            await self.on_own_lease(ino, leased)
            return
        key = self.calls.next_key()
        deadline = self.calls.deadline()
        clock_advanced_at = self.clock.monotonic()
        if leased.delegated:
            reason = f"mount {leased.session:016x} to commit its writes to a file"
        else:
            reason = f"mount {leased.session:016x} to release its lease, for at most {LEASE_TTL:g} s"
        delay = 0.002
        # Only the pauses count, so that an outage of the metaservers does not use up the holder's time.
        waited = 0.0
        try:
            while await self._recall(ino, leased, is_overdue=waited >= MAX_RECALL_SECONDS):
                await self.calls.pause(key, delay, deadline, reason, Unavailable(reason))
                waited += delay
                delay = min(1.5 * delay, 0.1)
                if self.clock.monotonic() - clock_advanced_at >= 1.0:
                    clock_advanced_at = self.clock.monotonic()
                    await self._advance_partition_clock(ino)
        finally:
            self._stall.done(key)

    async def _recall(self, ino: int, leased: LeaseConflict, *, is_overdue: bool) -> bool:
        """Recall a lease or a delegation, and return whether it is still held. An overdue delegation is revoked."""
        if not leased.delegated:
            return (await self.query(ino, RecallLease(leased.lease, leased.ino))).still_held
        reply = await self.query(ino, RecallDelegation(leased.ino, leased.session))
        if reply.still_held and (reply.is_abandoned or is_overdue):
            _log.warning(
                "revoking a file's delegation; the writes that its holder has not committed are not visible",
                ino=leased.ino, holder=f"{leased.session:016x}", is_holder_in_contact=not reply.is_abandoned,
            )  # fmt: skip
            await self.execute(ino, RevokeDelegation(leased.ino, leased.session, force=is_overdue))
            return False
        return reply.still_held

    async def _advance_partition_clock(self, ino: int) -> None:
        """Send a command that changes nothing. If no mount is active, a failed mount's lease expires only this way."""
        if self.session:
            await self.execute(ino, RenewSession())
        else:
            # An administrator has no session to renew, and changes the quota without giving new limits instead.
            await self.execute(ino, SetQuota(None, None))

    async def _start_session(self, ino: int) -> None:
        """Prepare for requests to the partition of an inode. Raises ESTALE if the file system has no such partition."""
        number = ino >> INO_BITS
        if not self._find_group(number):
            await self._reload_partitions()
        group = self._find_group(number)
        if not group:
            raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))
        self._used.add(partition_ino_of(ino))
        if self.registration is not None:
            header = RequestHeader(group, self.filesystem_id, number, self.session)
            reply = check_errno(await self._send_command(header, self.registration, request_id=0), ())
            # Learn the current object stores before the first upload. The drain of a store waits only for the sessions
            # that existed when it began, so a later one must never write to that store.
            if reply.stores is not None:
                self._grant.update_store_table(reply.stores)
        self._groups[number] = group

    def _find_group(self, number: int) -> int:
        """Return the Raft group ID of a partition, or 0 if the MDS has not reported that partition."""
        filesystem = self._grant.filesystem
        for each in [*filesystem.partitions, *filesystem.pending_partitions]:
            if each.number == number:
                return group_id(each.pool_id, each.copyset_id)
        return 0

    async def _reload_partitions(self) -> None:
        """Ask the MDS for the partitions that have been added, and wait for as long as for any other request."""
        key = self.calls.next_key()
        deadline = self.calls.deadline()
        try:
            while self.calls.fatal_error is None:
                try:
                    await self._grant.renew_or_reopen(self._grant.generation)
                    return
                except CurveError as error:
                    failure = error
                await self.calls.pause(key, _MDS_RETRY_SECONDS, deadline, "the MDS to report a new partition", failure)
        finally:
            self._stall.done(key)
        raise self.calls.fatal_error

    def _header(self, ino: int, request: object = None) -> RequestHeader:
        partition = ino >> INO_BITS
        is_cacheable = type(request) in _CACHED_REQUESTS and not (isinstance(request, GetInode) and request.uncached)
        cached = is_cacheable and self.watch_invalidations is not None
        return RequestHeader(self._groups[partition], self._grant.filesystem.id, partition, self.session, cached=cached)

    def watch_partition(self, ino: int) -> None:
        if self.watch_invalidations is not None:
            self.watch_invalidations(partition_ino_of(ino))

    def _watch_if_cached(self, header: RequestHeader) -> None:
        if header.cached and self.watch_invalidations is not None:
            self.watch_invalidations(header.partition << INO_BITS | ROOT_INO)

    def stop(self) -> None:
        self.calls.fail_all(Cancelled("the file system is closed", where=self._grant.where))

    async def close(self) -> None:
        await self.calls.close(Cancelled("the file system is closed", where=self._grant.where))


def check_errno[ReplyT: Reply](reply: ReplyT, expected: Container[int]) -> ReplyT:
    """Return the reply, or raise its errno as OSError unless that is in `expected`."""
    if reply.errno and reply.errno not in expected:
        raise OSError(reply.errno, os.strerror(reply.errno))
    return reply
