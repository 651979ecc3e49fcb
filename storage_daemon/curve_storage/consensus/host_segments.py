"""Segment files of the shared log: written out ahead of their use, and made ready again after it, beside the loop."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable
from functools import partial
from typing import Any

from curve_storage.consensus.disk import DiskFile
from curve_storage.consensus.host_state import HostParts
from curve_storage.errors import CurveError
from curve_storage.telemetry import logs

log = logs.get("consensus.segments")
_RETRY = 1.0
"""Seconds. Each attempt takes for a moment what room is left, which checkpoints need."""


class SegmentSupply:
    def __init__(self, host: HostParts) -> None:
        self._host = host
        self._preparing = False
        self._used: deque[DiskFile] = deque()
        """Oldest first: in any other order a crash would leave a gap between live segments."""
        self.recycling = False
        """Files that were released are on their way back."""
        self._began: list[float] = []
        """When the work that is `watched` just now began, the oldest first."""

    async def watched(self, work: Awaitable[Any]) -> Any:
        """Work of the disk for which a full log waits."""
        now = self._host.clock.monotonic()
        self._began.append(now)
        try:
            return await work
        finally:
            self._began.remove(now)

    def log_wait(self) -> float:
        """Seconds for which the log has waited for the disk: for a write, or for one piece of work that makes room.
        Attempts that fail for lack of space count each by itself."""
        host = self._host
        if host.syncing:
            return host.clock.monotonic() - host.sync_began
        if self._began and host.engine.log.stalled:
            return host.clock.monotonic() - max(host.sync_began, self._began[0])
        return 0.0

    def prepare(self) -> None:
        """Begins one more file, unless one is being written."""
        if not self._preparing:
            self._preparing = True
            self._host.spawn(self._prepare(), "prepare-segment")

    async def _prepare(self) -> None:
        host = self._host
        try:
            await host.in_background(host.engine.log.pool.prepare)
        except CurveError as error:
            log.warning("cannot prepare a log segment", error=str(error))
            await asyncio.sleep(_RETRY)
        finally:
            self._preparing = False
        host.schedule()

    def recycle(self, files: list[DiskFile]) -> None:
        self._used += files
        if not self.recycling:
            self.recycling = True
            self._host.spawn(self._recycle(), "recycle-segments")

    async def _recycle(self) -> None:
        host, used = self._host, self._used
        try:
            while used:
                await host.in_background(partial(host.engine.log.pool.recycle, used.popleft()))
        except CurveError as error:
            host.fatal(error)
            return
        finally:
            self.recycling = False
        host.schedule()
