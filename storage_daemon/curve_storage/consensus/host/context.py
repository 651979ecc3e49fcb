"""Types that the components of the Raft host share: their view of the host, and pending requests.

The *host* (`RaftHost`) runs all Raft groups of one chunkserver or metaserver, and performs the I/O for their `engine`.
"""

import asyncio
from collections.abc import Callable
from typing import Any, Protocol

from curve_storage.clock import Clock
from curve_storage.consensus.api import CompletionCallback
from curve_storage.consensus.config import ConsensusConfig
from curve_storage.consensus.host.disk_watchdog import DiskWatchdog
from curve_storage.consensus.host.metrics import HostMetrics
from curve_storage.consensus.multiraft.engine import MultiRaftEngine
from curve_storage.consensus.multiraft.group import Group
from curve_storage.errors import CurveError
from curve_storage.wire.channel import Channel


class PendingRequest:
    """A Raft proposal or read that is waiting for its result.

    `size` is the number of bytes that count against the limits on pending proposals, and is 0 for a read.
    """

    __slots__ = ("group", "on_complete", "size")

    def __init__(self, on_complete: CompletionCallback, size: int, group: Group) -> None:
        self.on_complete = on_complete
        self.group = group
        self.size = size


def future_callback(future: asyncio.Future[Any]) -> CompletionCallback:
    """Return a completion callback that resolves `future`, unless it is already done."""

    def ended(result: Any, error: CurveError | None) -> None:
        if future.done():
            return
        if error is not None:
            future.set_exception(error)
        else:
            future.set_result(result)

    return ended


class RaftHostContext(Protocol):
    """The part of the Raft host that its components, such as the checkpointer and snapshot sender, may use."""

    member_id: int
    engine: MultiRaftEngine
    clock: Clock
    config: ConsensusConfig
    metrics: HostMetrics
    disk_watchdog: DiskWatchdog
    syncing: bool
    """Whether a write-ahead log batch is being written."""

    def schedule(self) -> None:
        """Have the Raft engine process its pending input and send its output when the event loop is next free."""
        ...

    def channel(self, member_id: int) -> Channel | None:
        """Return the connection to a peer, or None if its address is unknown."""
        ...

    def fatal(self, error: CurveError) -> None:
        """Stop all Raft groups after an unrecoverable error."""
        ...

    def spawn(self, work: Any, name: str) -> asyncio.Task[None]: ...

    async def in_background(self, action: Callable[[], Any]) -> Any:
        """Run blocking file I/O in the maintenance thread and return its result."""
        ...
