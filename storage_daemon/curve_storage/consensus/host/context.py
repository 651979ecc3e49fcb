"""What the parts of the host share: the engine, the loop's turn, and what waits for results."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Protocol

from curve_storage.clock import Clock
from curve_storage.consensus.api import Ended
from curve_storage.consensus.config import ConsensusConfig
from curve_storage.consensus.host.disk_watchdog import DiskWait
from curve_storage.consensus.host.metrics import HostMetrics
from curve_storage.consensus.multiraft.engine import Engine
from curve_storage.consensus.multiraft.group import Group
from curve_storage.errors import CurveError
from curve_storage.feature_level import FeatureLevel
from curve_storage.wire.channel import Channel


class Waiting:
    """A proposal (`size` > 0 bytes count against the bounds) or a read (0)."""

    __slots__ = ("_ended", "_group", "size")

    def __init__(self, ended: Ended, size: int, group: Group) -> None:
        self._ended = ended
        self._group = group
        self.size = size

    def end(self, result: Any, error: CurveError | None) -> None:
        self._group.waiting_bytes -= self.size
        self._ended(result, error)


def settle_future(future: asyncio.Future[Any]) -> Ended:
    """Gives the future what `ended` is told."""

    def ended(result: Any, error: CurveError | None) -> None:
        if future.done():
            return
        if error is not None:
            future.set_exception(error)
        else:
            future.set_result(result)

    return ended


class HostParts(Protocol):
    """The host as its own parts (snapshots, checkpoints) see it."""

    node_id: int
    engine: Engine
    clock: Clock
    config: ConsensusConfig
    metrics: HostMetrics
    disk_wait: DiskWait
    syncing: bool
    """A batch is on its way to the disk."""
    level: FeatureLevel

    def schedule(self) -> None:
        """Asks for a flush in this turn of the loop."""
        ...

    def channel(self, node: int) -> Channel | None: ...

    def fatal(self, error: CurveError) -> None: ...

    def spawn(self, work: Any, name: str) -> asyncio.Task[None]: ...

    async def in_background(self, action: Callable[[], Any]) -> Any:
        """Runs file work in the maintenance thread."""
        ...
