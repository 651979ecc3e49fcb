"""The metaserver's data port: commands are proposed to their copyset's Raft log, and the leader answers queries.

A request comes from a mount, a maintenance session or an administrator. The first two have a *session* ID, and a
mount's token is valid only for its own.

Only the leader can refuse a command for lack of disk space, because a committed one must be applied by all replicas. It
considers the disks of all members (see `pressure`), and distinguishes two cases: a disk is *full*, or it is nearly full
and the command's quota directory *exceeds its limit*. The command's `WhenFull` trait then decides:

    Trait     A disk is full                       The directory exceeds its limit
    RUN       It runs.                             It runs.
    WAIT      StoreReadOnly; the sender retries.   It fails with ENOSPC.
    FAIL      It fails with ENOSPC.                It fails with ENOSPC.
    DECLINE   It gets an empty reply.              It gets an empty reply.

A *write lease* lets a mount change inodes locally and send its *journal* later. It is unrelated to the Raft lease,
during which the leader is certain that no other leader exists. A *write budget* is the number of bytes that a mount may
write before it asks again.

A metaserver on its node's boot disk tells the others how full that is, in a number called its *notice*. One with a disk
of its own reports nothing: as a follower it just pauses when the disk is full, and the others continue without it.
*Pressure* is 0 until a disk is nearly full, and then rises to 100. A boot disk *lacks headroom* if more metadata would
bring the kubelet close to evicting pods, which counts as full here.
"""

from __future__ import annotations

import asyncio
import errno
import os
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
from curve_storage.fs.metaserver import pressure, state_machine
from curve_storage.fs.metaserver.lease_recall import LeaseRecalls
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
from curve_storage.fs.protocol.requests.codec import Query, decode_command, decode_query
from curve_storage.fs.protocol.requests.invalidations import WatchInvalidations
from curve_storage.fs.protocol.requests.leases import (
    RecallLease,
    RecallReply,
    WatchLease,
    WatchReply,
)
from curve_storage.fs.protocol.requests.space import GetSpace, GetWriteBudget, RefuseGrowth, WriteBudgetReply
from curve_storage.fs.protocol.requests.traits import Sender, WhenFull
from curve_storage.fs.protocol.requests.trash import ExpireTrash
from curve_storage.telemetry import logs
from curve_storage.telemetry.claims import CLAIM_LABEL
from curve_storage.telemetry.scraped import printable
from curve_storage.wire.messages import MessageType, split_group
from curve_storage.wire.server import Request, Server

_WARNING_INTERVAL = 600.0
"""The seconds between two warnings that the same quota directory may not add metadata."""

log = logs.get("metaserver")


class _Group(msgspec.Struct):
    group: int


def _mount_of(request: Request) -> int:
    """Return the mount that a request's token was issued for, or 0 for an administrator or a cluster without tokens."""
    # A mount's token has its session ID in the field `epoch`.
    return 0 if request.identity is None or request.identity.cluster else request.identity.epoch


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
        host.notice = lambda: pressure.notice_of(store)
        self._warned: set[tuple[int, int]] = set()
        self._warned_at = clock.monotonic()
        self._recalls = LeaseRecalls()
        self.loading = True
        self.answered: Counter[tuple[int, int, str]] = Counter()
        """The number of answered requests, by file system ID, partition number and kind."""

    def register(self, server: Server) -> None:
        server.handle(META_OP, self._handle_command, scope=SCOPE)
        server.handle(META_READ, self._handle_query, scope=SCOPE)
        server.handle(MessageType.GET_LEADER, self._get_leader, scope="any")

    def _is_full(self, group: int) -> bool:
        """Return whether this disk is full, or another member's lacks headroom.

        The leader must refuse commands on that member's behalf, because a follower cannot refuse a log entry.
        """
        return self._store.full or pressure.LACKS_HEADROOM in self._notices(group)

    def _notices(self, group: int) -> list[int]:
        """Return how full the members of a group have reported their disks to be. See `pressure.notice_of`."""
        notices = self._host.notices
        return [notices.get(member, 0) for member in self._host.status(group).membership.members] if notices else []

    def _pressure(self, group: int) -> int:
        return pressure.highest(self._store, self._notices(group)) if self._host.notices else self._store.pressure

    def _is_nearly_full(self, group: int) -> bool:
        """Return whether the trash must give way to keep the disks of a group from becoming or staying full."""
        return self._is_full(group) or self._pressure(group) > 0

    def _exceeds_limit(self, header: RequestHeader, request: pressure.GrowingRequest) -> bool:
        """Return whether a request would add to a quota directory that takes too much of a nearly full disk."""
        if not (highest := self._pressure(header.group)):
            return False
        limit = pressure.directory_limit(self._store.used, highest)
        found = self._machine(header.group).inspect(header, lambda each: pressure.find_exceeding(each, request, limit))
        stores = (each.kv_store for each in self._groups.values())
        # The limit protects other quota directories, so it does not apply if there are none.
        if found is None or not pressure.has_neighbours(stores, header.filesystem, found.ino):
            return False
        if self._clock.monotonic() - self._warned_at > _WARNING_INTERVAL:
            self._warned = set()
            self._warned_at = self._clock.monotonic()
        if (header.filesystem, found.ino) not in self._warned:
            self._warned.add((header.filesystem, found.ino))
            log.warning(
                "refusing new files, attributes and snapshots in a quota directory, because it takes a large part of "
                "a metaserver's disk that is nearly full",
                filesystem=header.filesystem,
                directory=printable(os.fsdecode(found.name)),
                claim=found.labels.get(CLAIM_LABEL, ""),
                hint="Delete some of its files or snapshots, or free space on the disks of the metaservers",
            )
        return True

    def _restrict_budget(self, header: RequestHeader, query: GetWriteBudget, reply: WriteBudgetReply) -> Reply:
        """Reduce or refuse a write budget if the disks of the metaservers are short of space."""
        refusal = WriteBudgetReply(errno.ENOSPC, small_files=False)
        if self._is_full(header.group):
            return refusal
        if self._exceeds_limit(header, query):
            limit = pressure.directory_limit(self._store.used, self._pressure(header.group))
            machine = self._machine(header.group)
            # Every write adds a record, even if its data goes to the object store. Refuse writes only if those records
            # alone exceed the limit.
            if machine.inspect(header, lambda each: pressure.is_fragmented(each, query.quota_dir, limit)):
                return refusal
            # Its files stay writable, but their data must go to the object store. Small files and writes could
            # otherwise be stored *inline*, in the metadata, and so on the metaservers' disks.
            reply.small_files = False
            reply.inline_bytes = 0
        return reply

    def _handle_command(self, request: Request) -> None:
        """Authorize a command and propose it, unless a full disk forbids it. The reply is sent once it is applied."""
        payload = bytes(request.payload)
        command = decode_command(payload)
        sender = command.traits.sender
        # ANY_MOUNT marks the commands that even a read-only mount may send.
        header = self._authorize(request, write=sender is not Sender.ANY_MOUNT)
        # Only the commands of administrators have no session.
        if (sender is Sender.ADMINISTRATOR) == bool(header.session):
            raise InvalidArgument(
                "a mount sent an administrator's command, or an administrator sent a mount's command",
                todo="Upgrade the client",
            )
        if sender is Sender.MAINTENANCE and _mount_of(request):
            raise PermissionDenied("a mount's token does not allow maintenance commands", todo="Use `curve fs`")
        is_full = self._is_full(header.group)
        if is_full or self._exceeds_limit(header, command):
            when_full = pressure.when_full(command)
            # Only a replica that is certain to be the leader makes the sender wait. Any other goes on to `submit`,
            # which refers the sender to the leader if that is another replica.
            if is_full and when_full is WhenFull.WAIT and self._host.lease_valid(header.group):
                raise StoreReadOnly(
                    "a metaserver's disk is full", todo="Free space on the disk; deleting files still works"
                )
            # Such a command asks for a lease, without which the mount can continue.
            if when_full is WhenFull.DECLINE:
                request.reply(b"", encode(Reply()))
                return
            # `not is_full` means that the directory exceeds its limit, which `_exceeds_limit` never reports for a RUN
            # command. That state may be permanent, so even a WAIT command fails. RefuseGrowth replaces the command and
            # fails with ENOSPC when it is applied. Going through the log lets the retry of a command that has already
            # been applied get its cached reply instead.
            if when_full is WhenFull.FAIL or not is_full:
                payload = encode(RefuseGrowth())
        if isinstance(command, ExpireTrash):
            # All replicas must get the same result, so the leader writes the state of the disks into the command.
            payload = encode(ExpireTrash(self._is_nearly_full(header.group)))

        def on_done(outcome: Any, error: CurveError | None) -> None:
            if error is not None:
                request.fail(error)
                return
            try:
                holders = self._machine(header.group).cache_holders(header)
            except CurveError as failure:
                request.fail(Unavailable(f"this replica has failed: {failure.what}", todo="Retry"))
                return
            self.answered[header.filesystem, header.partition, "command"] += 1
            # The reply waits until the other mounts have dropped the changed inodes from their kernels' caches.
            holders.on_applied(header, command, outcome, partial(request.reply, b"", outcome.result))

        self._host.submit(
            header.group, state_machine.encode_header(bytes(request.meta), self._clock.wall()), payload, on_done
        )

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
        self, request: Request, header: RequestHeader, query: Query, allowed: Callable[[], None] = lambda: None
    ) -> None:
        """Answer a query. `allowed` raises if the read barrier has failed."""
        try:
            allowed()
            machine = self._machine(header.group)
            if isinstance(query, GetSpace):
                query.disk_nearly_full = self._is_nearly_full(header.group)
            # WatchInvalidations and WatchLease are long polls, which are answered when something happens. For them,
            # this only validates the request.
            reply = machine.query(header, query)
            if isinstance(query, WatchInvalidations):
                # Each mount has at most one poll, and hundreds of them must not make the server look overloaded.
                request.stop_counting()
                machine.cache_holders(header).watch(header.session, query, lambda r: request.reply(b"", encode(r)))
                return
            # The mount's kernel may cache this reply, so record that the mount must be told when it changes.
            if header.cached:
                machine.cache_holders(header).on_answered(header, query, reply)
            if isinstance(query, GetWriteBudget) and isinstance(reply, WriteBudgetReply):
                reply = self._restrict_budget(header, query, reply)
            if isinstance(query, WatchLease):
                self._watch(request, header, query)
                return
            if isinstance(query, RecallLease) and isinstance(reply, RecallReply) and reply.still_held:
                self._recalls.recall((header.filesystem, header.partition, query.lease), query.ino)
            self.answered[header.filesystem, header.partition, "query"] += 1
            request.reply(b"", encode(reply))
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

    def _watch(self, request: Request, header: RequestHeader, query: WatchLease) -> None:
        """Answer the long poll in which the holder of a write lease waits for a *recall*, a request to release it."""
        name = header.filesystem, header.partition, query.lease
        # The changes in a journal have been acknowledged to applications, and cannot be rejected for lack of space. So
        # recall the lease to keep the journal from growing. The 0 means that no particular inode is needed.
        if self._is_full(header.group) or self._exceeds_limit(header, query):
            self._recalls.recall(name, 0)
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
