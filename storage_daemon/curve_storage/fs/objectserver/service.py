"""The request handlers of the object server, with access control and admission limits.

A token grants access only to the objects of its own file system. A mount may create and delete objects only under its
own session ID. It may not list, prepare or clear the store, or write marker objects.

Each file system has a marker object (`MARKER_NAME`). If it is missing, requests fail with Unavailable rather than
NotFound, because the server may have been started on the wrong disk.

A *session ID* identifies one mount, and is the first part of the names of its objects. When a mount is released, an
administrator stores a further marker for it, whose name ends with RELEASED_SUFFIX. The server then refuses that mount,
although its token has not expired.

If the objects are on a Curve volume, a client can transfer their data directly to and from the chunkservers:

- TICKETS returns signed permissions, called *tickets*, to read the parts of objects.
- BEGIN_UPLOAD reserves space and returns tickets to write to it. A chunkserver answers each write with a signed
  *receipt*. COMMIT_UPLOAD then presents the receipts and any remaining data, and stores the object.

Only the *active* server of a volume, which is the one that holds it, issues tickets. The others are standbys.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Any, Final, Protocol, runtime_checkable
from weakref import WeakValueDictionary

from crc32c import crc32c

from curve_storage.aio.tasks import TaskSet
from curve_storage.errors import (
    Corruption,
    CurveError,
    Internal,
    InvalidArgument,
    NotFound,
    Overloaded,
    PermissionDenied,
    Unavailable,
    Unimplemented,
)
from curve_storage.fs.protocol.requests.base import SCOPE
from curve_storage.model.holder import ObjectServerHolder
from curve_storage.objectstore import protocol
from curve_storage.objectstore.api import (
    MARKER_NAME,
    OBJECT_NAME,
    RELEASED_SUFFIX,
    ObjectStore,
    StoreSpace,
    release_marker,
)
from curve_storage.objectstore.protocol import ObjectPart, ObjectRequest
from curve_storage.telemetry import logs
from curve_storage.units import MiB
from curve_storage.wire import tickets, write_tickets
from curve_storage.wire.messages import ChunkMeta
from curve_storage.wire.server import STRUCTURE_ERRORS, Request, Server
from curve_storage.wire.token import CLUSTER_SCOPE, Keyring
from curve_storage.wire.write_tickets import Receipt, WriteTicket

_MAX_CONCURRENT_WRITES: Final = 96
_MAX_WRITE_BYTES: Final = 112 * MiB
"""The limit on the bytes of writes in progress. A write is a put, or the request that begins or commits an upload.

The write limits are below the server's overall limits, so that reads and deletes continue while writes are blocked, for
example by a full pool.
"""

Handler = Callable[[Request, ObjectRequest, ObjectStore], Awaitable[bytes | memoryview | None]]

log = logs.get("objectserver")


class StorageBackend(Protocol):
    """The storage in which a server keeps its objects: a directory or a volume."""

    def store_for(self, object_request: ObjectRequest) -> AbstractAsyncContextManager[ObjectStore]:
        """Return a context that yields the object store of the request's file system, for one request."""
        ...

    def space(self) -> StoreSpace | None:
        """Return the capacity and free space, or None if this server does not know them."""
        ...


@runtime_checkable
class TicketIssuer(Protocol):
    """An object store whose objects clients can read from and write to the chunkservers directly."""

    async def issue_tickets(self, names: list[str], expires: float) -> list[list[tuple[str, tickets.Ticket]]]:
        """Return the signed permissions (tickets) with which a client reads these objects from the chunkservers.

        Each object's tickets are in the order of its data, and each comes with the address of its chunkserver.
        """
        ...

    async def begin_upload(self, name: str, size: int) -> list[tuple[str, ChunkMeta]]:
        """Reserve space for an object, and return the writes that a client may make to it, with their addresses."""
        ...

    async def commit_upload(self, name: str, receipts: list[Receipt], rest: bytes) -> None:
        """Store an object durably, given the verified receipts of those writes and the data that follows them."""
        ...


class ObjectService:
    """Handles the object requests of a wire `Server`, which limits the total number of requests in progress."""

    def __init__(self, backend: StorageBackend) -> None:
        self._backend = backend
        self._tasks = TaskSet()
        self._put_locks: WeakValueDictionary[tuple[int, str], asyncio.Lock] = WeakValueDictionary()
        self._writes = self._write_bytes = 0

    def register(self, server: Server) -> None:
        routes: dict[int, Handler] = {
            protocol.GET: self._get, protocol.DELETE: _delete, protocol.LIST: _list, protocol.PREPARE: _prepare,
            protocol.CLEAR: _clear, protocol.SPACE: _space, protocol.TICKETS: _tickets,
            protocol.PUT: partial(self._limit_writes, self._put),
            protocol.BEGIN_UPLOAD: partial(self._limit_writes, _begin_upload),
            protocol.COMMIT_UPLOAD: partial(self._limit_writes, _commit_upload),
        }  # fmt: skip
        for kind, work in routes.items():
            server.handle(kind, partial(self._begin, work), scope=SCOPE)
        server.handle(protocol.PING, _ping, scope=SCOPE)

    def register_peers(
        self, server: Server, handler: Callable[[int, ObjectServerHolder], Coroutine[Any, Any, bytes]]
    ) -> None:
        """Route failover requests from other object servers to `handler`.

        It is called with the request type and the active server that the request is about.
        """

        async def handle(kind: int, meta: bytes) -> bytes:
            return await handler(kind, protocol.decode_holder(meta))

        def begin(request: Request) -> None:
            self._start(request, handle(request.type, bytes(request.meta)))

        for kind in (protocol.PROBE, protocol.RELIEVE, protocol.SUPERSEDED):
            server.handle(kind, begin, scope=CLUSTER_SCOPE)

    async def finish(self) -> None:
        """Wait for the requests in progress."""
        await self._tasks.join()

    def _begin(self, work: Handler, request: Request) -> None:
        object_request = protocol.decode_request(request.meta)
        if request.identity is not None:
            request.identity.check(
                SCOPE,
                object_request.filesystem,
                write=request.type not in (protocol.GET, protocol.LIST, protocol.SPACE, protocol.TICKETS),
            )
        self._start(request, self._run_in_store(work, request, object_request))

    async def _run_in_store(
        self, work: Handler, request: Request, object_request: ObjectRequest
    ) -> bytes | memoryview | None:
        async with self._backend.store_for(object_request) as store:
            if session := _session(request):
                await _refuse_released(store, session)
            return await work(request, object_request, store)

    def _start(self, request: Request, work: Awaitable[bytes | memoryview | None]) -> None:
        self._tasks.spawn(_reply(request, work))

    async def _limit_writes(
        self, work: Handler, request: Request, object_request: ObjectRequest, store: ObjectStore
    ) -> bytes | memoryview | None:
        """Run the handler of a write, or raise Overloaded if too many are in progress."""
        size = len(request.payload)
        if self._writes >= _MAX_CONCURRENT_WRITES or self._write_bytes + size > _MAX_WRITE_BYTES:
            raise Overloaded(
                f"the object server is overloaded: {self._writes} objects are waiting to be written",
                todo="If this persists, check `curve status`",
            )
        self._writes += 1
        self._write_bytes += size
        try:
            return await work(request, object_request, store)
        finally:
            self._writes -= 1
            self._write_bytes -= size

    async def _put(self, request: Request, object_request: ObjectRequest, store: ObjectStore) -> None:
        if object_request.name.endswith(RELEASED_SUFFIX):
            _require_administrator(request)
        if object_request.name == MARKER_NAME:
            _require_administrator(request)
            await _refuse_other_marker(store, bytes(request.payload))
        else:
            _check_name(object_request.name)
            _require_owner(request, object_request.name)
            await _check_marker(store)
        _check_transit(object_request, crc32c(request.payload))
        # Serialize puts of the same name. A failed put removes its file, which a concurrent retry may already have
        # acknowledged.
        async with self._put_locks.setdefault((object_request.filesystem, object_request.name), asyncio.Lock()):
            await store.put(object_request.name, request.payload)

    async def _get(self, request: Request, object_request: ObjectRequest, store: ObjectStore) -> bytes | memoryview:
        if object_request.name != MARKER_NAME:
            _check_name(object_request.name)
        request.reserve_reply(object_request.length)
        try:
            return await store.get(object_request.name, object_request.offset, object_request.length)
        except NotFound, Unavailable:
            await _check_marker(store)
            raise


async def _reply(request: Request, work: Awaitable[bytes | memoryview | None]) -> None:
    try:
        result = await work
    except CurveError as error:
        request.fail(error)
    except STRUCTURE_ERRORS as error:
        request.fail(InvalidArgument(f"the object request is malformed: {error}", todo="Upgrade the client"))
    except Exception as error:
        log.exception("object request failed with an unexpected exception", type=request.type)
        request.fail(Internal(f"{type(error).__name__}: {error}", todo="See this daemon's log"))
    else:
        request.reply(b"", result or b"")
        request.flush()


def _ping(request: Request) -> None:
    request.reply(b"", b"")
    request.flush()


async def _delete(request: Request, object_request: ObjectRequest, store: ObjectStore) -> None:
    names = protocol.decode_names(request.payload)
    for name in names:
        _check_name(name)
        _require_owner(request, name)
        if name.endswith(RELEASED_SUFFIX):
            _require_administrator(request)
    await _check_marker(store)
    await store.delete(names)


async def _tickets(request: Request, object_request: ObjectRequest, store: ObjectStore) -> bytes:
    if not isinstance(store, TicketIssuer):
        raise Unimplemented("only the active object server of a volume issues tickets", todo="Read with GET")
    names = protocol.decode_ticket_names(request.payload)
    server = request.connection.server
    for name in names:
        _check_name(name)
    keyring = _keyring(request)
    parts_by_object = [
        [ObjectPart(address, each.length, tickets.sign(each, keyring, request.identity)) for address, each in issued]
        for issued in await store.issue_tickets(names, server.clock.wall() + tickets.LIFETIME)
    ]
    return protocol.encode(parts_by_object)


async def _begin_upload(request: Request, object_request: ObjectRequest, store: ObjectStore) -> bytes:
    name = object_request.name
    _check_name(name)
    _require_owner(request, name)
    if name.endswith(RELEASED_SUFFIX):
        _require_administrator(request)
    if not isinstance(store, TicketIssuer):
        return protocol.encode([])
    await _check_marker(store)
    issued = await store.begin_upload(name, object_request.length)
    expires = request.connection.server.clock.wall() + tickets.LIFETIME
    sign = partial(write_tickets.sign_ticket, keyring=_keyring(request), mount=request.identity)
    return protocol.encode(
        [ObjectPart(address, write.length, sign(WriteTicket(write, expires))) for address, write in issued]
    )


async def _commit_upload(request: Request, object_request: ObjectRequest, store: ObjectStore) -> None:
    _require_owner(request, object_request.name)
    if not isinstance(store, TicketIssuer):
        raise Unimplemented("only the active object server of a volume commits uploads", todo="Write with PUT")
    commit = protocol.decode_commit(request.payload)
    receipts = [write_tickets.verify_receipt(each, _keyring(request), request.identity) for each in commit.receipts]
    # Continue the checksum of the directly written data, from the last receipt, over the remaining data.
    _check_transit(object_request, crc32c(commit.rest, receipts[-1].checksum_after))
    await store.commit_upload(object_request.name, receipts, commit.rest)


def _check_transit(object_request: ObjectRequest, checksum: int) -> None:
    if checksum != object_request.checksum:
        raise Unavailable(
            "an object was corrupted in transit: its checksum does not match",
            where=object_request.name,
            todo="Check the network",
        )


def _keyring(request: Request) -> Keyring | None:
    verifier = request.connection.server.verifier
    return None if verifier is None else verifier.keyring


async def _list(request: Request, object_request: ObjectRequest, store: ObjectStore) -> bytes:
    _require_administrator(request)
    await _check_marker(store)
    return protocol.encode(await store.listing(object_request.name))


async def _space(request: Request, object_request: ObjectRequest, store: ObjectStore) -> bytes:
    await _check_marker(store)
    return protocol.encode(await store.space())


async def _prepare(request: Request, object_request: ObjectRequest, store: ObjectStore) -> None:
    _require_administrator(request)
    await store.prepare()


async def _clear(request: Request, object_request: ObjectRequest, store: ObjectStore) -> None:
    _require_administrator(request)
    await store.clear()


def _session(request: Request) -> int:
    """Return the session ID of the calling mount, or 0 for an administrator or a cluster without tokens."""
    # A mount's token has its session ID in the field `epoch`.
    return 0 if request.identity is None or request.identity.cluster else request.identity.epoch


def _require_administrator(request: Request) -> None:
    if _session(request):
        raise PermissionDenied("this operation needs an administrator's token, not a mount's", todo="Use `curve fs`")


def _require_owner(request: Request, name: str) -> None:
    if (session := _session(request)) and not name.startswith(f"{session:016x}/"):
        raise PermissionDenied("the object name belongs to another mount's session", where=name)


async def _refuse_released(store: ObjectStore, session: int) -> None:
    """Raise PermissionDenied if the mount with this session ID was evicted or released by an administrator.

    That is recorded as a marker object in the store itself, so the refusal survives restarts and does not need the MDS.
    """
    where = f"mount {session:x}"
    try:
        # Reading no bytes only tests whether the object exists.
        await store.get(release_marker(session), 0, 0)
    except NotFound:
        return
    except (Corruption, Unavailable) as error:
        failure = error.what
    else:
        raise PermissionDenied(
            "object request refused: the mount was released, so its session is no longer valid",
            where=where,
            todo="Mount the file system again",
        )
    await _check_marker(store)
    raise Unavailable(f"cannot check whether the mount was released: {failure}", where=where)


async def _refuse_other_marker(store: ObjectStore, content: bytes) -> None:
    """Raise InvalidArgument if a file system tries to use this server as a further store, under a second address.

    The client cannot check that, because a missing marker looks like an outage to it.
    """
    try:
        found = await store.get(MARKER_NAME, 0, len(content))
    except NotFound:
        return
    # Each store of a file system has a different marker. Finding this one, or the start of it from an interrupted
    # write, means that this request is a retry.
    if not content.startswith(found):
        raise InvalidArgument(
            "this object server already is another store of the file system",
            where=store.where,
            todo="Use an object server with its own volume or directory",
        )


def _check_name(name: str) -> None:
    if not OBJECT_NAME.fullmatch(name):
        raise InvalidArgument(f"{name[:200]!r} is not a valid object name", todo="Upgrade the client")


async def _check_marker(store: ObjectStore) -> None:
    """Raise Unavailable if the object that marks the store as this file system's is missing or unreadable.

    The server may then have been started on the wrong disk, so a missing object must not be reported as NotFound.
    """
    try:
        await store.get(MARKER_NAME, 0, 0)
    except (NotFound, Unavailable) as error:
        raise Unavailable(
            f"the object server does not find this file system in {store.where}",
            where=error.where,
            todo="Start the server on the disk or volume on which the file system was created, and check that it "
            "is readable. If a rescue has lost its marker, run "
            "`curve fs rebuild-store VOLUME --force --location curve://HOST:PORT`",
        ) from error
