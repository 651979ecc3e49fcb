"""Write back the kernel's cache of an attached volume when the MDS is about to take a snapshot of it.

The MDS cannot call nodes, so the volume host keeps a long poll open. The MDS waits only briefly for a flush, and a
snapshot without one is still crash-consistent.
"""

import asyncio
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from curve_storage.aio.repeat import repeat
from curve_storage.aio.tasks import TaskSet
from curve_storage.block.attach import loop
from curve_storage.errors import CurveError
from curve_storage.proto import snapshots_pb2 as pb
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.telemetry import logs
from curve_storage.volumehost.block.attachment import Attachment

_POLL_TIMEOUT_SECONDS = 20.0
_RETRY_SECONDS = 1.0
_MAX_CONCURRENT_FLUSHES = 32
_log = logs.get("cache-flush")


class CacheFlusher:
    """Writes back the kernel's cache of an attached volume when the MDS is about to take a snapshot of it."""

    def __init__(self, machine_id: str, attachments: Mapping[int, Attachment], mds: Callable[[], MdsClient]) -> None:
        self._machine_id = machine_id
        self._attachments = attachments
        self._mds = mds
        self._tasks = TaskSet()
        self._polling: asyncio.Task[None] | None = None
        # A flush blocks while the cluster is unavailable, so it must not occupy the threads that detach volumes.
        self._threads = ThreadPoolExecutor(_MAX_CONCURRENT_FLUSHES, "flush")

    def ensure_polling(self) -> None:
        """Start polling the MDS for requests to flush a volume before a snapshot, until no volume is attached."""
        if self._polling is None or self._polling.done():
            self._polling = self._tasks.spawn(self._poll())

    def stop(self) -> None:
        self._tasks.cancel()
        self._threads.shutdown(wait=False, cancel_futures=True)

    async def _poll(self) -> None:
        # The requests of the last reply. The MDS lists a request until it ends, but each is flushed only once.
        seen: list[int] = []

        async def poll_once() -> None:
            nonlocal seen
            try:
                poll = pb.PollFlushesRequest(host=self._machine_id, seen=seen)
                reply = await self._mds().snapshots.PollFlushes(poll, timeout=_POLL_TIMEOUT_SECONDS)
            except CurveError:
                # The data processes already report an unreachable MDS.
                await asyncio.sleep(_RETRY_SECONDS)
                return
            for request in reply.requests:
                if request.id not in seen:
                    self._tasks.spawn(self._answer(request))
            seen = [request.id for request in reply.requests]

        await repeat("flush requests", poll_once, interval=0, until=lambda: not self._attachments, log=_log)

    async def _answer(self, request: pb.FlushRequest) -> None:
        result = pb.FlushResult(id=request.id, flushed=await self._flush(request.volume_id))
        with suppress(CurveError):
            await self._mds().snapshots.FinishFlush(result)

    async def _flush(self, volume_id: int) -> bool:
        """Return whether the cache was written back. The cache of an NBD client is out of reach."""
        attachment = self._attachments.get(volume_id)
        try:
            device = await attachment.loop_device() if attachment is not None else None
            if device is None:
                return False
            await asyncio.get_running_loop().run_in_executor(self._threads, loop.flush, device)
        except (CurveError, OSError) as error:
            _log.warning(
                "failed to flush a volume; its snapshot may lack unsynced writes", volume=volume_id, reason=str(error)
            )
            return False
        return True
