"""What all gRPC services share: every call runs on the present term of leadership or fails with NotLeader."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, Protocol, TypeVar

import grpc.aio

from curve_storage.errors import Unavailable
from curve_storage.mds.leader_term import Term
from curve_storage.rpc import caller_identity

T = TypeVar("T")
Context = grpc.aio.ServicerContext
REPLY_MARGIN = 0.3
"""Seconds kept for the answer to travel, of the time that the caller gives."""
NO_DEADLINE = 60.0


class Leadership(Protocol):
    """Who leads, as far as this process knows."""

    def term(self) -> Term:
        """The present term; raises NotLeader with the leader's address."""
        ...

    def leader(self) -> tuple[str, str]:
        """(name, address) of the leader, empty when unknown."""
        ...

    async def members(self) -> list[tuple[str, str]]:
        """(name, address) of every MDS that runs."""
        ...


def time_left(context: Context[Any, Any]) -> float:
    remaining = context.time_remaining()
    return NO_DEADLINE if remaining is None else max(0.1, remaining - REPLY_MARGIN)


def calling_node() -> str:
    """Empty unless the call is made with a node's certificate."""
    return caller_identity.current.get().node


class Service:
    def __init__(self, leadership: Leadership) -> None:
        self._leadership = leadership

    async def _confirmed(self, context: Context[Any, Any]) -> Term:
        """The present term, once it is known that its metadata are the newest."""
        term = self._leadership.term()
        await term.lineage.confirmed(time_left(context))
        return term

    async def _in_use(self, context: Context[Any, Any]) -> Term:
        """The same for who uses a volume. Without any pool there was none, so that etcd has lost its data: the
        user has to wait, not to hear that the volume is gone."""
        term = await self._confirmed(context)
        if not term.core.tables.pools:
            raise Unavailable(
                "no chunkserver has ever registered at this MDS, or there is no pool",
                todo="If there were volumes, restore a backup: curve metadata restore FILE",
            )
        return term

    async def _run(self, context: Context[Any, Any], work: Callable[[Term], Coroutine[Any, Any, T]]) -> T:
        term = await self._confirmed(context)
        return await term.run(work(term))
