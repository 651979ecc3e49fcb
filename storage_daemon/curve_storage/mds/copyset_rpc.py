"""Send requests from the MDS, such as FENCE and DELETE_VOLUME, to the leaders of copysets.

Each request finds the copyset's leader and is retried until its deadline. Requests to different copysets run
concurrently. A `CopysetKey` is (pool ID, copyset ID), and `meta` is a request's encoded arguments. A volume's *epoch*
rises each time it is attached.
"""

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Protocol

import msgspec

from curve_storage.aio.backoff import Backoff
from curve_storage.aio.tasks import gather_all
from curve_storage.clock import Clock
from curve_storage.errors import (
    Corruption,
    CurveError,
    DataLost,
    DeadlineExceeded,
    DiskFailed,
    Internal,
    NotFound,
    NotLeader,
    PermissionDenied,
    Unauthenticated,
    Unavailable,
)
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.wire.messages import MessageType, group_id
from curve_storage.wire.replica_reads import FenceReply

MAX_CONCURRENT_CALLS = 64
ATTEMPT_TIMEOUT = 2.0
INITIAL_BACKOFF = 0.02
MAX_BACKOFF = 0.5
PARTITION_TIMEOUT = 3.0
"""Seconds after which an unresponsive leader that its followers still recognize is assumed to be partitioned."""
OUTAGE_WINDOW = 10.0
"""Unanswered requests that are less than this many seconds apart count as one continuous outage."""
_MEMBER_LOCAL_ERRORS = (NotFound, Unauthenticated, PermissionDenied, DiskFailed, Corruption, Internal)
"""Errors that concern only the responding member, so that another member may succeed."""


Precondition = Callable[[], None]
"""Raises a CurveError if a request must no longer be sent."""


class Transport(Protocol):
    """Sends single requests to the data port of a chunkserver."""

    async def call(self, address: str, type: int, meta: bytes, timeout: float) -> bytes:
        """Send one request and return the payload of the reply.

        Raises:
            CurveError: The error that the chunkserver returned, or Unavailable or DeadlineExceeded.
        """
        ...


@dataclass(frozen=True, slots=True)
class CopysetLocation:
    """Where to reach a copyset.

    Attributes:
        members: The address of each member, or "" if it is unknown.
        leader: The presumed leader, or 0 if it is unknown.
        is_local: It belongs to a local pool.
        is_down: It is local and its replica is known to be out of service, so requests fail without waiting.
        is_given_up: It had no surviving replica, and will never answer again. See `topology.lost_copysets`.
    """

    members: dict[int, str]
    leader: int
    is_local: bool = False
    is_down: bool = False
    is_given_up: bool = False


@dataclass(frozen=True, slots=True)
class _Outage:
    """When a chunkserver stopped responding, and when a request to it last went unanswered, in monotonic seconds."""

    began: float
    last_failure: float


def _likely_leaders_first(location: CopysetLocation, hint: int) -> list[int]:
    """Return a copyset's members: first `hint`, then the leader that heartbeats have reported, and then the others."""
    likely = [member for member in (hint, location.leader) if member in location.members]
    return list(dict.fromkeys([*likely, *location.members]))


class CopysetCaller:
    """Sends requests to copyset leaders, following redirects and retrying until a deadline.

    `locate` returns the current members of a copyset. It is called again for every attempt.

    A copyset that has been given up has nothing left to fence, change or delete, so the methods leave it out. Only
    `request` and `call` raise DataLost for it.
    """

    def __init__(self, transport: Transport, locate: Callable[[CopysetKey], CopysetLocation], clock: Clock) -> None:
        self._transport = transport
        self._locate = locate
        self._clock = clock
        # By the ID of a local pool. All other pools share the key 0.
        self._slots: defaultdict[int, asyncio.Semaphore] = defaultdict(lambda: asyncio.Semaphore(MAX_CONCURRENT_CALLS))
        # Leader transfers have their own limit, so that they never delay fencing.
        self._handovers = asyncio.Semaphore(MAX_CONCURRENT_CALLS)
        # By the address of each unresponsive chunkserver.
        self._outages: dict[str, _Outage] = {}

    def _slot(self, key: CopysetKey) -> asyncio.Semaphore:
        """Return the semaphore that limits concurrent requests to a copyset.

        Each local pool has its own, so that a hung local disk cannot delay requests to other pools.
        """
        return self._slots[key[0] if self._locate(key).is_local else 0]

    async def fence(self, volume: int, epoch: int, copysets: list[CopysetKey], timeout: float) -> None:
        """Do what `send_epoch` does, and wait until the read leases of the volume's earlier writers have expired.

        Until then, such a writer can still read from a follower. This *read lease* is a short permission from the
        copyset's leader, and is unrelated to the leases of file systems.
        """
        if lease_seconds := await self.send_epoch(volume, epoch, copysets, timeout):
            await asyncio.sleep(lease_seconds)

    async def send_epoch(self, volume: int, epoch: int, copysets: list[CopysetKey], timeout: float) -> float:
        """Make each copyset commit the volume's epoch, so that it rejects writers with an older one.

        Return the seconds for which such a writer may still have a read lease.

        Raises:
            Unavailable: A copyset cannot be reached within `timeout` seconds.
        """
        deadline = self._clock.monotonic() + timeout
        results = await asyncio.gather(
            *(self._fence_one(volume, epoch, key, deadline) for key in copysets), return_exceptions=True
        )
        failed = [(key, e) for key, e in zip(copysets, results, strict=True) if isinstance(e, BaseException)]
        if not failed:
            return max((each for each in results if isinstance(each, float)), default=0.0)
        for _, error in failed:
            if not isinstance(error, Unavailable):
                raise error
        (pool, copyset), first = failed[0]
        others = f" and {len(failed) - 1} more" if len(failed) > 1 else ""
        raise Unavailable(
            f"cannot fence the previous writer of volume {volume}: copyset {pool}/{copyset}{others} cannot be "
            f"reached ({first})",
            where=f"copyset {pool}/{copyset}",
            todo="Start the chunkservers that `curve status` reports as down, then retry the request",
        )

    async def _fence_one(self, volume: int, epoch: int, key: CopysetKey, deadline: float) -> float:
        """Fence one copyset, and return the seconds for which the previous writer may still have a read lease on it."""
        meta = msgspec.msgpack.encode({"group": group_id(*key), "volume": volume, "epoch": epoch})
        reply = await self._call_unless_given_up(key, MessageType.FENCE, meta, deadline)
        return msgspec.msgpack.decode(reply, type=FenceReply).lease_seconds if reply else 0.0

    async def delete(self, volume: int, copyset: CopysetKey, chunks: list[int], timeout: float) -> None:
        """Delete these chunks of a removed volume from a copyset."""
        meta = msgspec.msgpack.encode({"group": group_id(*copyset), "volume": volume, "chunks": chunks})
        await self._call_unless_given_up(copyset, MessageType.DELETE_VOLUME, meta, self._clock.monotonic() + timeout)

    async def _call_unless_given_up(
        self, key: CopysetKey, type: int, meta: bytes, deadline: float, check: Precondition | None = None
    ) -> bytes | None:
        async with self._slot(key):
            try:
                return await self.call(key, type, meta, deadline, 0.0, check)
            except DataLost:
                return None

    async def request(self, key: CopysetKey, type: int, meta: bytes, timeout: float, *, work: float = 0.0) -> bytes:
        """Send a request to the copyset's leader, subject to the concurrency limit, and return the reply's payload.

        `work` is how many more seconds than usual the leader may need for it, and extends all timeouts.
        """
        async with self._slot(key):
            return await self.call(key, type, meta, self._clock.monotonic() + timeout + work, work)

    async def request_all(
        self,
        type: int,
        requests: Mapping[CopysetKey, msgspec.Struct],
        timeout: float,
        check: Precondition | None = None,
    ) -> list[bytes]:
        """Send a request to each copyset, and return the payloads. An error is raised only when all have ended.

        `check` is called before every attempt.
        """
        deadline = self._clock.monotonic() + timeout

        async def send(key: CopysetKey) -> bytes | None:
            return await self._call_unless_given_up(key, type, msgspec.msgpack.encode(requests[key]), deadline, check)

        return [reply for reply in await gather_all([send(key) for key in requests]) if reply is not None]

    async def call(
        self,
        key: CopysetKey,
        type: int,
        meta: bytes,
        deadline: float,
        work: float = 0.0,
        check: Precondition | None = None,
    ) -> bytes:
        """Send a request to the copyset's leader, following NotLeader redirects and skipping unresponsive members.

        Each round tries the members in turn, and starts again early if one names a new leader. If the named leader has
        not answered the MDS for `PARTITION_TIMEOUT`, the MDS asks for the leadership to move to a member that it can
        reach. `work` is as in `request`, and `check` as in `request_all`. The concurrency limit does not apply.

        Raises:
            Unavailable: No leader responded before `deadline`, which is in monotonic seconds.
        """
        backoff = Backoff(INITIAL_BACKOFF, MAX_BACKOFF)
        last_error: CurveError | None = None
        # The leader that a member has last named, or 0.
        hint = 0
        while True:
            target = self._locate(key)
            if target.is_given_up:
                raise DataLost(
                    "all replicas were on lost disks", where=f"copyset {key[0]}/{key[1]}", todo="See `curve rescue`"
                )
            if target.is_down:
                raise Unavailable(
                    "the local disk with the only replica is out of service",
                    where=f"copyset {key[0]}/{key[1]}",
                    todo="See `curve status`",
                )
            for member in _likely_leaders_first(target, hint):
                left = deadline - self._clock.monotonic()
                if left <= 0:
                    break
                address = target.members[member]
                if not address:
                    continue
                if check is not None:
                    check()
                began = self._clock.monotonic()
                try:
                    reply = await self._transport.call(address, type, meta, min(left, ATTEMPT_TIMEOUT + work))
                    self._outages.pop(address, None)
                    return reply
                except NotLeader as error:
                    last_error = error
                    self._outages.pop(address, None)
                    named = int(error.leader) if error.leader.isdigit() else 0
                    if self._is_partitioned_from(target.members.get(named, "")):
                        await self._request_reachable_leader(key, target)
                    elif named in target.members and named not in (0, member, hint):
                        # This redirect is news, so start a new round with that member.
                        hint = named
                        break
                except CurveError as error:
                    # A member may reject the token (wrong clock, outdated keyring), have a failed disk or a corrupt
                    # replica, or be crashing. It will soon lose leadership, so keep trying.
                    if not error.retryable and not isinstance(error, _MEMBER_LOCAL_ERRORS):
                        raise
                    last_error = error
                    if isinstance(error, (Unavailable, DeadlineExceeded)):
                        self._record_no_response(address, began)
                    if member == hint:
                        hint = 0
            left = deadline - self._clock.monotonic()
            if left <= 0:
                raise Unavailable(
                    f"no leader responded; last error: {last_error}" if last_error else "no member has a known address",
                    where=f"copyset {key[0]}/{key[1]}",
                    todo="",
                )
            await asyncio.sleep(min(backoff.next(), left))

    def _record_no_response(self, address: str, sent_at: float) -> None:
        since = self._unresponsive_since(address)
        self._outages[address] = _Outage(sent_at if since is None else since, self._clock.monotonic())

    def _is_partitioned_from(self, address: str) -> bool:
        """Return whether a leader that its followers still recognize has not answered the MDS for too long."""
        since = self._unresponsive_since(address)
        return since is not None and self._clock.monotonic() - since >= PARTITION_TIMEOUT

    def _unresponsive_since(self, address: str) -> float | None:
        """Return when the address stopped responding, or None if it responded or has not been tried recently.

        An old observation is ignored, because the chunkserver may have restarted since.
        """
        outage = self._outages.get(address)
        if outage is None or self._clock.monotonic() - outage.last_failure >= OUTAGE_WINDOW:
            return None
        return outage.began

    async def _request_reachable_leader(self, key: CopysetKey, target: CopysetLocation) -> None:
        """Request that a member reachable from the MDS become leader.

        Clients send the same request when they are partitioned from a leader.
        """
        reached = sorted(
            member for member, address in target.members.items() if self._unresponsive_since(address) is None
        )
        await self._send_reachable_members(key, target, reached)

    async def request_leader_transfer(self, key: CopysetKey, successors: list[int]) -> None:
        """Send a single request that one of the given members become leader, ignoring any errors."""
        async with self._handovers:
            target = self._locate(key)
            await self._send_reachable_members(
                key, target, [member for member in successors if target.members.get(member)]
            )

    async def _send_reachable_members(self, key: CopysetKey, target: CopysetLocation, reached: list[int]) -> None:
        """Tell each of the `reached` members that these are the ones that the MDS can reach.

        A follower relays this to its leader, which may then transfer the leadership to one of them.
        """
        meta = msgspec.msgpack.encode({"group": group_id(*key), "client": "mds", "reached": reached})
        for member in reached:
            with contextlib.suppress(CurveError):
                await self._transport.call(target.members[member], MessageType.REACH, meta, ATTEMPT_TIMEOUT)
