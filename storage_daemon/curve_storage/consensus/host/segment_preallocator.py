"""Preallocate and recycle write-ahead log segment files in the maintenance thread.

After each job, `host.schedule` lets the Raft engine run, so that it can use the new file.
"""

import asyncio
from collections import deque

from curve_storage.consensus.host.context import RaftHostContext
from curve_storage.consensus.wal.disk import DiskFile
from curve_storage.errors import CurveError
from curve_storage.telemetry import logs

log = logs.get("consensus.segments")
_RETRY_DELAY_SECONDS = 1.0
"""Seconds to wait after a failed preallocation. Each attempt briefly uses the free space that checkpoints need."""


class SegmentPreallocator:
    """Keeps preallocated WAL segment files ready for use, without blocking the event loop."""

    def __init__(self, host: RaftHostContext) -> None:
        self._host = host
        self._preparing = False
        self._used: deque[DiskFile] = deque()
        """Files to be recycled, oldest first. In any other order, a crash could leave a gap between live segments."""
        self.recycling = False
        """Whether WAL segment files that are no longer needed are being erased and will soon be reusable."""

    def prepare(self) -> None:
        """Start preallocating one segment file, unless one is already being written."""
        if not self._preparing:
            self._preparing = True
            self._host.spawn(self._prepare(), "prepare-segment")

    async def _prepare(self) -> None:
        host = self._host
        try:
            await host.in_background(host.engine.log.pool.prepare)
        except CurveError as error:
            log.warning("failed to preallocate a write-ahead log segment; will retry", error=str(error))
            await asyncio.sleep(_RETRY_DELAY_SECONDS)
        finally:
            self._preparing = False
        host.schedule()

    def recycle(self, files: list[DiskFile]) -> None:
        """Queue released segment files to be erased and returned to the pool."""
        self._used += files
        if not self.recycling:
            self.recycling = True
            self._host.spawn(self._recycle(), "recycle-segments")

    async def _recycle(self) -> None:
        host = self._host
        used = self._used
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
