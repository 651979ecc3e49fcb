"""The base of the gRPC services: each call runs in the current leadership term or fails with NotLeader.

A term is the period during which this instance is the MDS leader. `LeaderTerm` holds the services that
exist for that period. After a change of leader or a restore, etcd may hold outdated metadata, so most calls first wait
until the chunkservers have confirmed that it is current.
"""

from collections.abc import Callable, Coroutine, Iterable
from typing import Any, Protocol

import grpc.aio

from curve_storage.aio.tasks import gather_all
from curve_storage.errors import Unavailable
from curve_storage.mds.leader_term import LeaderTerm
from curve_storage.rpc import caller_identity

Context = grpc.aio.ServicerContext
REPLY_MARGIN = 0.3
"""Seconds of the caller's deadline that are reserved for sending the reply."""
NO_DEADLINE = 60.0
"""The timeout in seconds for calls that have no deadline."""


class Leadership(Protocol):
    """What this process knows about the MDS leader."""

    def term(self) -> LeaderTerm:
        """Return the services of the current leadership term, or raise NotLeader with the leader's address."""
        ...

    def leader(self) -> tuple[str, str]:
        """Return the leader's (name, address), which are empty if it is unknown."""
        ...

    async def members(self) -> list[tuple[str, str]]:
        """Return the (name, address) of every running MDS."""
        ...


def time_left(context: Context[Any, Any]) -> float:
    """Return the seconds that a handler may use before the call's deadline."""
    remaining = context.time_remaining()
    return NO_DEADLINE if remaining is None else max(0.1, remaining - REPLY_MARGIN)


def calling_node() -> str:
    """Return the node named in the caller's certificate, or "" if it is not a node certificate."""
    return caller_identity.current.get().node


async def record_facts(term: LeaderTerm, volumes: Iterable[int], context: Context[Any, Any]) -> None:
    """Copy the metadata (*facts*) of volumes to the chunkservers, so that the latest changes survive a loss of etcd.

    Raises Unavailable if no copyset has committed the copy in time.
    """
    await term.run(gather_all([term.facts.record(volume, time_left(context)) for volume in volumes]))


class Service:
    """The base class of the gRPC servicers, with helpers that wait for a usable leadership term."""

    def __init__(self, leadership: Leadership) -> None:
        self._leadership = leadership

    async def _confirmed_term(self, context: Context[Any, Any]) -> LeaderTerm:
        """Return the leader's services, after waiting for chunkservers to confirm that its metadata is up to date."""
        term = self._leadership.term()
        await term.version_guard.wait_confirmed(time_left(context))
        return term

    async def _term_for_client(self, context: Context[Any, Any]) -> LeaderTerm:
        """Like `_confirmed_term`, for a request from a client that is already using a volume or a file system.

        If there is no pool, etcd must have lost its data. The client then gets a retryable error, so that it waits for
        a restore instead of concluding that its volume was deleted.
        """
        term = await self._confirmed_term(context)
        if not term.context.tables.pools:
            raise Unavailable(
                "the MDS has no pool: either the cluster is new or etcd has lost its data",
                todo="If there were volumes, restore a backup: curve metadata restore FILE",
            )
        return term

    async def _run[T](self, context: Context[Any, Any], work: Callable[[LeaderTerm], Coroutine[Any, Any, T]]) -> T:
        term = await self._confirmed_term(context)
        return await term.run(work(term))
