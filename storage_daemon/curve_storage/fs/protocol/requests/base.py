"""The header of a request from a mount or a tool to a metaserver, and the base classes of all requests and replies.

A file system's metadata is divided into *partitions*, each stored by one copyset. A request's *traits* say who may send
it, and how mounts and metaservers treat it.

A request can be blocked by what another mount holds:

- A *write lease* lets that mount change certain inodes in a local copy. It has a *share* of the quota set aside.
- A *read lease* lets it answer queries about an inode from memory.
- A *delegation* of a file lets it acknowledge writes while they are only on its node's disk.
"""

from abc import abstractmethod
from struct import Struct
from typing import Annotated, Final, NamedTuple

import msgspec
from msgspec import Meta

from curve_storage.fs.protocol.model import MAX_PARTITIONS, Inode, Number
from curve_storage.fs.protocol.requests.traits import CommandTraits, QueryTraits
from curve_storage.units import MiB
from curve_storage.wire import frame

# The message types of a command and of a query.
META_OP: Final = 64
META_READ: Final = 65
SCOPE: Final = "filesystem"
"""The scope of the access tokens that authorize these requests."""
MAX_PAGE_ITEMS: Final = 1000
"""The maximum number of items in one request or reply."""

# Register the two types with the wire protocol, each with the maximum size of its payload.
frame.declare(META_OP, payload=MiB)
frame.declare(META_READ, payload=4 * MiB)


class RequestHeader(NamedTuple):
    """Routing and deduplication fields of a request. See `fs.metadata.sessions`.

    Attributes:
        group: The Raft group ID of the partition's copyset.
        session: The mount's ID, or 0 for an administrator, whose commands are all idempotent.
        generation: The generation of the mount's data process, which grows with every restart.
        number: The sequence number of this command within that process.
        low: The lowest sequence number whose reply the process may still need.
        request_id: The ID of the FUSE request that the command serves, or 0. If the kernel resends that request to the
            next data process, the process gets the same reply.
        settled: Whether all requests that an earlier data process had received have been dealt with.
        cached: Whether the mount's kernel may cache the reply. See `fs.metaserver.cache_holders`.
    """

    group: int
    filesystem: int
    partition: int
    session: int = 0
    generation: int = 0
    number: int = 0
    low: int = 0
    request_id: int = 0
    settled: bool = False
    cached: bool = False

    def pack(self) -> bytes:
        return REQUEST_HEADER.pack(*self)


REQUEST_HEADER: Final = Struct("<QIIQIQQQ??")

PartitionNumber = Annotated[int, Meta(ge=0, lt=MAX_PARTITIONS)]
InoList = Annotated[list[Number], Meta(max_length=MAX_PAGE_ITEMS)]


class LeaseConflict(msgspec.Struct, array_like=True):
    """Describes the lease that blocked a request. Nothing was changed; retry when the lease has ended.

    `ino` is the leased inode, or 0 if the request needs the lease's share of a quota. If `lease` is 0, the request
    needs quota that mounts have reserved, and `ino` is the quota directory. See `RecallReservations`. `shared` is set
    for a read lease. `delegated` is set if there is no lease, but the file `ino` is delegated to the mount `session`.
    """

    lease: int
    session: int
    ino: int
    shared: bool = False
    delegated: bool = False


class Reply(msgspec.Struct, omit_defaults=True):
    """The base class of all replies, and the reply to a command that has no result.

    Replies are encoded by field name, and all fields have defaults. A failed request's reply therefore decodes as the
    reply type of any request.

    Attributes:
        errno: The POSIX error with which the request failed, or 0.
        leased: Set if a lease or a quota reservation blocked the request.
        referral: An inode number of the partition that is responsible for the requested name, if that is another one.
            See `fs.metadata.ops.referrals`.
    """

    errno: int = 0
    leased: LeaseConflict | None = None
    referral: int = 0


class InodeReply(Reply):
    """The inode that a request has found or changed.

    `is_leased_elsewhere` means that its write lease is another mount's. Only a query with `no_recall` returns those.
    """

    inode: Inode | None = None
    is_leased_elsewhere: bool = False


class Request[ReplyT: Reply](msgspec.Struct, array_like=True):
    """The base class of all requests. The type argument is the request's reply type."""


class BaseCommand[ReplyT: Reply](Request[ReplyT]):
    """A request that changes state and goes through the Raft log."""

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        _require_own_traits(cls, CommandTraits)

    @property
    @abstractmethod
    def traits(self) -> CommandTraits:
        """The command's traits, which each subclass sets as a class attribute."""


class BaseQuery[ReplyT: Reply](Request[ReplyT]):
    """A request that only reads, and is answered by the leader."""

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        _require_own_traits(cls, QueryTraits)

    @property
    @abstractmethod
    def traits(self) -> QueryTraits:
        """The query's traits, which each subclass sets as a class attribute."""


def _require_own_traits(request: type, kind: type) -> None:
    """Raise TypeError unless a request declares its traits itself. Those of a similar request may be wrong for it."""
    if not isinstance(vars(request).get("traits"), kind):
        raise TypeError(
            f"the request {request.__name__} does not declare its traits. Add `traits = {kind.__name__}(...)` below "
            f"its fields, as described in {kind.__module__}"
        )


encode: Final = msgspec.msgpack.Encoder().encode
