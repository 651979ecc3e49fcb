"""Segment files of the shared log: written out ahead of their use, and made ready again after it, beside the loop."""

from __future__ import annotations

import asyncio
from collections import deque

from curve_storage.consensus.host.context import HostParts
from curve_storage.consensus.wal.disk import DiskFile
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
                file = used.popleft()
                await host.in_background(lambda file=file: host.engine.log.pool.recycle(file))  # type: ignore[misc]
        except CurveError as error:
            host.fatal(error)
            return
        finally:
            self.recycling = False
        host.schedule()
