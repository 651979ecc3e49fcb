"""Wait for the blocks that a read needs from a volume that is still being restored (see `wire.restores`)."""

from __future__ import annotations

import asyncio

from curve_storage.aio.backoff import Backoff
from curve_storage.block.client.session import VolumeSession
from curve_storage.client.copyset_client import CopysetClient
from curve_storage.client.stall_monitor import StallMonitor
from curve_storage.errors import Corruption, CurveError, NotRestored
from curve_storage.proto import backups_pb2
from curve_storage.rpc.mds_client import MdsClient

MAX_CONCURRENT_FETCHES = 16
_FETCH_TIMEOUT = 10.0


class RestoreWaiter:
    """Asks for blocks through the MDS, so that a node needs access to neither the backup store nor its service."""

    def __init__(self, mds: MdsClient, session: VolumeSession, calls: CopysetClient, stall: StallMonitor) -> None:
        self._mds = mds
        self._session = session
        self._calls = calls
        self._stall = stall
        self._slots = asyncio.Semaphore(MAX_CONCURRENT_FETCHES)

    async def wait(self, chunk: int, offset: int, length: int, earlier: CurveError | None) -> CurveError:
        """Wait until a range of a chunk should be read again, and return the error for a read that still fails.

        The lost part of a piece may have been overwritten, so only a further read shows whether damage matters.
        `earlier` is the previous result for the same read. If there is one, it is raised.
        """
        if earlier is not None:
            raise earlier
        calls, backoff = self._calls, Backoff(0.05, 1.0)
        key, deadline = calls.next_key(), calls.deadline()
        request = backups_pb2.FetchRequest(volume_id=self._session.volume_id, chunk=chunk, offset=offset, length=length)
        try:
            while (problem := await self._fetch(request)) is not None:
                if isinstance(problem, Corruption):
                    return problem
                await calls.pause(key, backoff.next(), deadline, f"data from the backup: {problem}", problem)
        finally:
            self._stall.done(key)
        return Corruption("the restored data is missing", where=self._session.where, todo="See `curve backup tasks`")

    async def _fetch(self, request: backups_pb2.FetchRequest) -> CurveError | None:
        """Ask once, and return why the blocks are not there. A session that has ended for good is a fatal error."""
        async with self._slots:
            if self._calls.fatal_error is not None:
                raise self._calls.fatal_error
            try:
                reply = await self._mds.restores.Fetch(request, timeout=_FETCH_TIMEOUT)
            except CurveError as error:
                return error
        return NotRestored(reply.waiting_for) if reply.waiting_for else None
