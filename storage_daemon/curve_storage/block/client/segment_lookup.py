"""Ask the MDS which chunks make up a segment of an open volume, allocating it if necessary, and cache the answer.

Lookups are retried for as long as the volume's I/O would be. The *session* is this client's record at the MDS, and its
*generation* rises each time that it is reopened.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from curve_storage.aio.backoff import Backoff
from curve_storage.block.client.segment_map import Chunks, SegmentMap
from curve_storage.block.client.session import RENEW_TIMEOUT, VolumeSession
from curve_storage.client.cluster import Cluster
from curve_storage.client.copyset_client import CopysetClient
from curve_storage.client.stall_monitor import StallMonitor
from curve_storage.errors import (
    CurveError,
    Fenced,
    NotFound,
    Unauthenticated,
)
from curve_storage.proto import mds_pb2
from curve_storage.units import SEGMENT_SIZE

SEGMENT_TIMEOUT: Final = 5.0
_SESSION_ERRORS: Final = (Fenced, NotFound, Unauthenticated)
"""These may be permanent, or the MDS may only have lost the session, as after a restore. Renewing it shows which."""


class SegmentLookup:
    """Fills the cache `segments`. `calls` is the volume's client, whose timeout and fatal error apply here too.

    `on_loaded` is called with the chunks of each segment that the MDS describes, before any request uses them.
    """

    def __init__(
        self, cluster: Cluster, session: VolumeSession, segments: SegmentMap, calls: CopysetClient, stall: StallMonitor
    ) -> None:
        self._mds = cluster.mds
        self._session = session
        self._segments = segments
        self._calls = calls
        self._stall = stall
        self.on_loaded: Callable[[Chunks], None] = lambda _chunks: None

    async def for_read(self, index: int) -> Chunks | None:
        """Look up a segment that is not cached.

        If the volume is attached to several nodes (`shared_node` is set), another may have written just before this
        read, even if this one still considers itself the writer. Only a lookup that begins now can show that the
        segment is unallocated.
        """
        if self._session.shared_node:
            return await self._load_segment(index, allocate=False)
        return await self.get(index, allocate=False)

    async def get(self, index: int, *, allocate: bool) -> Chunks | None:
        """Return the chunks of a segment, or None if it is unallocated. Concurrent lookups share one MDS request."""
        known = self._segments.get(index)
        if known is not None or (not allocate and self._segments.is_known_unallocated(index)):
            return known
        loading = self._segments.loading
        task = loading.get((index, allocate))
        if task is None:
            task = asyncio.get_running_loop().create_task(self._load_segment(index, allocate))
            loading[index, allocate] = task
            task.add_done_callback(lambda _task: loading.pop((index, allocate), None))
        try:
            # Other requests may wait for the same lookup, so the cancellation of this one must not end it.
            return await asyncio.shield(task)
        except asyncio.CancelledError:
            # If `close` has cancelled the lookup itself, report that the volume is closed. The caller's own task has
            # not been cancelled.
            if task.cancelled() and self._calls.fatal_error is not None:
                raise self._calls.fatal_error from None
            raise

    async def _load_segment(self, index: int, allocate: bool) -> Chunks | None:
        """Fetch or allocate a segment, retrying while the MDS is unavailable."""
        session = self._session
        # The key identifies this wait in the stall monitor, which reports what I/O is waiting for.
        key = self._calls.next_key()
        backoff = Backoff(0.02, 2.0)
        deadline = self._calls.deadline()
        try:
            while True:
                if self._calls.fatal_error is not None:
                    raise self._calls.fatal_error
                generation = session.generation
                try:
                    chunks = self._segments.store(index, await self._ask_mds(index, allocate))
                    if chunks is not None:
                        self.on_loaded(chunks)
                    if chunks is not None or not allocate:
                        return chunks
                    error = CurveError(
                        "the MDS did not allocate the requested segment",
                        where=session.volume.path,
                        todo="See the log of the MDS",
                    )
                except CurveError as failed:
                    if not (failed.retryable or isinstance(failed, _SESSION_ERRORS)):
                        raise
                    error = failed
                if isinstance(error, _SESSION_ERRORS):
                    await self._renew(generation)
                what = f"the MDS to {'allocate' if allocate else 'describe'} a segment: {error}"
                await self._calls.pause(key, backoff.next(), deadline, what, error)
        finally:
            self._stall.done(key)

    async def _renew(self, generation: int) -> None:
        try:
            await self._session.renew_or_reopen(generation, RENEW_TIMEOUT)
        except CurveError as error:
            if not error.retryable:
                raise

    async def _ask_mds(self, index: int, allocate: bool) -> mds_pb2.GetSegmentReply:
        session = self._session
        request = mds_pb2.GetSegmentRequest(
            volume_id=session.volume_id,
            offset=index * SEGMENT_SIZE,
            allocate=allocate,
            session=session.id,
            epoch=session.epoch,
        )
        return await self._mds.namespace.GetSegment(request, timeout=SEGMENT_TIMEOUT)
