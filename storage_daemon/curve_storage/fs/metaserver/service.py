"""The metaserver's data port: commands are proposed to their copyset's Raft log, and the leader answers queries.

A request comes from a mount, a maintenance session or an administrator. The first two have a *session* ID, and a
mount's token is valid only for its own. `Admission` decides which requests are refused for lack of disk space.

Two unrelated leases appear here. A *write lease* lets a mount change inodes locally. During the *Raft lease*, the
leader is certain that no other leader exists.

A *delegation* lets one mount acknowledge writes to a file before it sends them. To *recall* a delegation or a write
lease is to ask its holder to give it up. The leader also keeps two things in memory for each partition:

- `cache_holders` knows which mounts may have cached an inode, or have it open. Each mount keeps a long poll open
  (`WatchInvalidations`), through which it gets *invalidations* of changed inodes and the recalls of its delegations.
- `lock_queues` orders the blocking lock requests. `add_waiters` adds to a command those that it must not overtake.
"""

import asyncio
import errno
from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import msgspec

from curve_storage.clock import Clock
from curve_storage.consensus.api import ConsensusHost
from curve_storage.errors import (
    Corruption,
    CurveError,
    DiskFailed,
    Internal,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    StoreReadOnly,
    Unavailable,
)
from curve_storage.fs.metaserver import state_machine
from curve_storage.fs.metaserver.admission import Admission, Verdict
from curve_storage.fs.metaserver.cache_holders import CacheHolders
from curve_storage.fs.metaserver.lease_recall import LeaseRecalls
from curve_storage.fs.metaserver.member_disks import MemberDisks, notice_of
from curve_storage.fs.metaserver.replica_store import MetaStore
from curve_storage.fs.metaserver.state_machine import MetadataStateMachine
from curve_storage.fs.protocol.model import INO_BITS, MAX_INT64
from curve_storage.fs.protocol.requests.base import (
    META_OP,
    META_READ,
    REQUEST_HEADER,
    SCOPE,
    Reply,
    RequestHeader,
    encode,
)
from curve_storage.fs.protocol.requests.codec import Command, Query, decode_command, decode_query, decode_reply
from curve_storage.fs.protocol.requests.delegations import AcquireDelegation, DelegationReply, RecallDelegation
from curve_storage.fs.protocol.requests.invalidations import WatchInvalidations
from curve_storage.fs.protocol.requests.leases import (
    RecallLease,
    RecallReply,
    WatchLease,
    WatchReply,
)
from curve_storage.fs.protocol.requests.locks import SetLock, TakeLocks, WatchLocks
from curve_storage.fs.protocol.requests.sessions import RenewSession
from curve_storage.fs.protocol.requests.space import GetSpace, GetWriteBudget, RefuseGrowth, WriteBudgetReply
from curve_storage.fs.protocol.requests.traits import Sender
from curve_storage.fs.protocol.requests.trash import ExpireTrash
from curve_storage.telemetry import logs
from curve_storage.wire.messages import MessageType, split_group
from curve_storage.wire.server import Request, Server

log = logs.get("metaserver")


class _Group(msgspec.Struct):
    """The body of a GET_LEADER request: the copyset's Raft group ID."""

    group: int


def _mount_of(request: Request) -> int:
    """Return the mount that a request's token was issued for, or 0 for an administrator or a cluster without tokens."""
    # A mount's token has its session ID in the field `epoch`.
    return 0 if request.identity is None or request.identity.cluster else request.identity.epoch


def _reply(request: Request, holders: CacheHolders, session: int, command: Command, result: bytes) -> None:
    """Send the reply to a command that has been applied, and that the other mounts have acknowledged."""
    # Check again whether the file is open elsewhere. A mount that had only just opened it when the command was proposed
    # has reported that by now, in the poll that acknowledged the invalidation. EBUSY makes the sender return the
    # delegation.
    if isinstance(command, AcquireDelegation) and holders.is_open_elsewhere(command.session, command.ino):
        result = encode(Reply(errno.EBUSY))
    # A mount without open files does not poll. It can still have a delegation, if creating a file has failed halfway.
    # It therefore gets its recalls with the reply to the renewal of its session.
    is_renewal = isinstance(command, RenewSession) and command.open_files_reported
    if is_renewal and (recalled := holders.take_recalls(session)):
        result = encode(msgspec.structs.replace(decode_reply(RenewSession(), result), recalled=recalled))
    request.reply(b"", result)


class MetaService:
    """Authorizes and dispatches metadata requests.

    `clock` is the cluster's clock. While `loading` is set, a missing replica may still be about to load.
    """

    def __init__(
        self, host: ConsensusHost, groups: Mapping[int, MetadataStateMachine], store: MetaStore, clock: Clock
    ) -> None:
        self._host = host
        self._groups = groups
        self._store = store
        self._clock = clock
        # Every Raft message tells its receiver how full this disk is.
        host.notice = lambda: notice_of(store)
        self._disks = MemberDisks(host, store)
        self._admission = Admission(self._disks, store, groups, self._machine, clock)
        self._recalls = LeaseRecalls()
        self.loading = True
        self.answered: Counter[tuple[int, int, str]] = Counter()
        """The number of answered requests, by file system ID, partition number and kind."""

    def register(self, server: Server) -> None:
        server.handle(META_OP, self._handle_command, scope=SCOPE)
        server.handle(META_READ, self._handle_query, scope=SCOPE)
        server.handle(MessageType.GET_LEADER, self._get_leader, scope="any")

    def _handle_command(self, request: Request) -> None:
        """Authorize a command and propose it, unless a full disk forbids it. The reply is sent once it is applied."""
        payload = bytes(request.payload)
        command = decode_command(payload)
        header = self._authorize_command(request, command)
        verdict = self._admission.judge(header, command)
        # Only a replica that is certain to be the leader makes the sender wait. Any other goes on to `submit`, which
        # refers the sender to the leader if that is another replica.
        if verdict is Verdict.RETRY_LATER and self._host.lease_valid(header.group):
            raise StoreReadOnly(
                "a metaserver's disk is full", todo="Free space on the disk; deleting files still works"
            )
        # The command asks for a lease or a delegation, without which the mount can continue. An empty reply refuses it.
        if verdict is Verdict.DECLINE or self._is_refused_delegation(header, command):
            request.reply(b"", encode(Reply()))
            return
        if verdict is Verdict.FAIL:
            # This substitute fails with ENOSPC when it is applied. Going through the log lets the retry of a command
            # that has already been applied get its cached reply instead.
            payload = encode(RefuseGrowth())
        if isinstance(command, ExpireTrash):
            # All replicas must get the same result, so the leader writes the state of the disks into the command.
            payload = encode(
                msgspec.structs.replace(command, disk_nearly_full=self._disks.is_nearly_full(header.group))
            )
        if isinstance(command, SetLock | TakeLocks):
            payload = encode(self._machine(header.group).lock_queues(header).add_waiters(header.session, command))

        def on_done(outcome: Any, error: CurveError | None) -> None:
            if error is not None:
                request.fail(error)
                return
            try:
                machine = self._machine(header.group)
                holders = machine.cache_holders(header)
                machine.lock_queues(header).on_applied(command)
            except CurveError as failure:
                request.fail(Unavailable(f"this replica has failed: {failure.what}", todo="Retry"))
                return
            self.answered[header.filesystem, header.partition, "command"] += 1
            # The reply waits until the other mounts have dropped the changed inodes from their kernels' caches.
            send_reply = partial(_reply, request, holders, header.session, command, outcome.result)
            holders.on_applied(header, command, outcome, send_reply)

        self._host.submit(
            header.group, state_machine.encode_header(bytes(request.meta), self._clock.wall()), payload, on_done
        )

    def _is_refused_delegation(self, header: RequestHeader, command: Command) -> bool:
        """Return whether a command asks for the delegation of a file that another mount has open."""
        if not isinstance(command, AcquireDelegation) or not self._host.lease_valid(header.group):
            return False
        machine = self._machine(header.group)
        if not machine.cache_holders(header).is_open_elsewhere(header.session, command.ino):
            return False
        # If the file is delegated, this may be the retry of a command that has been applied. A plain refusal would hide
        # that from the sender, so the command goes on, and `_reply` tells the sender to return the delegation.
        inode = machine.inspect(header, lambda partition: partition.peek(command.ino))
        return inode is not None and not inode.delegated_to

    def _authorize_command(self, request: Request, command: Command) -> RequestHeader:
        """Return a command's header, after checking that its sender may send this kind of command."""
        sender = command.traits.sender
        # ANY_MOUNT marks the commands that even a read-only mount may send.
        header = self._authorize(request, write=sender is not Sender.ANY_MOUNT)
        needs_session = sender is not Sender.ADMINISTRATOR
        if needs_session != bool(header.session):
            raise InvalidArgument(
                "a mount sent an administrator's command, or an administrator sent a mount's command",
                todo="Upgrade the client",
            )
        if sender is Sender.MAINTENANCE and _mount_of(request):
            raise PermissionDenied("a mount's token does not allow maintenance commands", todo="Use `curve fs`")
        return header

    def _handle_query(self, request: Request) -> None:
        header = self._authorize(request, write=False)
        query = decode_query(request.payload)
        if query.traits.privileged and _mount_of(request):
            raise PermissionDenied(
                f"a mount's token does not allow the query {type(query).__name__}",
                todo="Use `curve fs dump` or `curve fs snapshot`",
            )
        # While its Raft lease is valid, no other leader exists. Otherwise a majority must confirm the leadership first.
        if self._host.lease_valid(header.group):
            self._reply_to_query(request, header, query)
            return
        barrier = asyncio.ensure_future(self._host.read_barrier(header.group))
        barrier.add_done_callback(lambda _: self._reply_to_query(request, header, query, barrier.result))

    def _reply_to_query(
        self, request: Request, header: RequestHeader, query: Query, check_leadership: Callable[[], None] = lambda: None
    ) -> None:
        """Answer a query, or fail the request. `check_leadership` raises if this replica is not the leader."""
        try:
            check_leadership()
            self._answer(request, header, query)
        except Corruption as error:
            log.error(
                "a query found a corrupt replica; it will be taken out of service", group=header.group, error=str(error)
            )
            request.fail(
                Unavailable(f"this replica is corrupt: {error.what}", todo="Retry; another replica will take over")
            )
        except CurveError as error:
            request.fail(error)
            if isinstance(error, DiskFailed):
                self._store.failed(error)
        except Exception as error:
            log.exception("a metadata query failed with an unexpected error", group=header.group)
            request.fail(Internal(f"{type(error).__name__}: {error}", todo="See this daemon's log"))

    def _answer(self, request: Request, header: RequestHeader, query: Query) -> None:
        machine = self._machine(header.group)
        if isinstance(query, GetSpace):
            query.disk_nearly_full = self._disks.is_nearly_full(header.group)
        # The queries named Watch are long polls, which are answered when something happens. For them, this only
        # validates the request.
        reply = machine.query(header, query)
        if isinstance(query, WatchInvalidations):
            # Each mount has at most one poll, and hundreds of them must not make the server look overloaded.
            request.stop_counting()
            machine.cache_holders(header).watch(header.session, query, lambda r: request.reply(b"", encode(r)))
            return
        if isinstance(query, WatchLocks):
            request.stop_counting()
            machine.lock_queues(header).watch(header.session, query, lambda r: request.reply(b"", encode(r)))
            return
        # The mount's kernel may cache this reply, so record that the mount must be told when it changes.
        if header.cached:
            machine.cache_holders(header).on_answered(header, query, reply)
        if isinstance(query, GetWriteBudget) and isinstance(reply, WriteBudgetReply):
            reply = self._admission.restrict_budget(header, query, reply)
        if isinstance(query, WatchLease):
            self._watch(request, header, query)
            return
        if isinstance(query, RecallLease) and isinstance(reply, RecallReply) and reply.still_held:
            self._recalls.recall((header.filesystem, header.partition, query.lease), query.ino)
        if isinstance(query, RecallDelegation) and isinstance(reply, DelegationReply) and reply.still_held:
            machine.cache_holders(header).recall(query.holder, query.ino)
        self.answered[header.filesystem, header.partition, "query"] += 1
        request.reply(b"", encode(reply))

    def _watch(self, request: Request, header: RequestHeader, query: WatchLease) -> None:
        """Answer the long poll in which the holder of a write lease waits for a *recall*, a request to release it."""
        name = header.filesystem, header.partition, query.lease
        if self._admission.must_recall(header, query):
            # No particular inode is needed.
            self._recalls.recall(name, ino=0)
        self._recalls.watch(name, lambda ino: request.reply(b"", encode(WatchReply(recalled_ino=ino))))

    def _get_leader(self, request: Request) -> None:
        group = msgspec.msgpack.decode(request.meta, type=_Group).group
        # This raises if there is no replica of the copyset here.
        self._machine(group)
        status = self._host.status(group)
        request.reply(encode({"leader": status.leader, "term": status.term}))

    def _authorize(self, request: Request, *, write: bool) -> RequestHeader:
        """Decode and validate a request's header, and check that its token allows the access."""
        header = RequestHeader._make(REQUEST_HEADER.unpack(request.meta))
        largest = max(header.session, header.generation, header.number, header.low, header.request_id)
        if not header.filesystem or header.partition > MAX_INT64 >> INO_BITS or largest > MAX_INT64:
            raise InvalidArgument("a number in the request is out of range", todo="Upgrade the client")
        if request.identity is not None:
            request.identity.check(SCOPE, header.filesystem, write=write)
            # A mount may use only its own session. An administrator's token (0) is valid for any, because the holder
            # chooses the ID of its maintenance session itself.
            if _mount_of(request) not in (0, header.session):
                raise PermissionDenied(
                    "the token belongs to another mount", todo="Use the token that the MDS issued for this mount"
                )
        self._machine(header.group)
        return header

    def _machine(self, group: int) -> MetadataStateMachine:
        found = self._groups.get(group)
        if found is None:
            where = "copyset {}/{}".format(*split_group(group))
            if self.loading:
                raise Unavailable("the metaserver is starting", where=where, todo="Retry")
            raise NotFound(
                "this metaserver holds no such copyset",
                where=where,
                todo="Request the copyset's current members from the MDS",
            )
        return found
