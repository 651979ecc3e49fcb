"""Wait for the blocks that a read needs from a volume that is still being restored (see `wire.restores`).

Such a volume is usable before its data has been copied from the backup. A chunkserver fails a read of blocks that have
not arrived with NotRestored. The reader then calls `RestoreWaiter.wait` and repeats the read, once. If that fails in
the same way, waiting longer cannot help, so the reader raises the error that `wait` has returned.
"""

import asyncio
from typing import Protocol

from curve_storage.aio.backoff import Backoff
from curve_storage.client.copyset_client import CopysetClient
from curve_storage.client.stall_monitor import StallMonitor
from curve_storage.errors import Corruption, CurveError, NotRestored
from curve_storage.proto import backups_pb2
from curve_storage.rpc.mds_client import MdsClient

MAX_CONCURRENT_FETCHES = 16
_FETCH_TIMEOUT = 10.0


class ReadSource(Protocol):
    """An open volume or snapshot."""

    @property
    def volume_id(self) -> int: ...

    @property
    def where(self) -> str: ...


class RestoreWaiter:
    """Requests and waits for the blocks that a read needs while its volume is still being restored from a backup.

    It asks through the MDS, so that a node needs access to neither the backup store nor its service.
    """

    def __init__(self, mds: MdsClient, session: ReadSource, calls: CopysetClient, stall: StallMonitor) -> None:
        self._mds = mds
        self._session = session
        self._calls = calls
        self._stall = stall
        self._slots = asyncio.Semaphore(MAX_CONCURRENT_FETCHES)

    async def wait(self, chunk: int, offset: int, length: int) -> CurveError:
        """Wait until a range of a chunk is restored or known to be lost. The caller must then repeat its read.

        Even a loss may not matter, because the lost blocks may have been overwritten since.

        Returns:
            The error to raise if the repeated read fails with NotRestored too.

        Raises:
            CurveError: The error that has ended the session or the wait.
        """
        calls = self._calls
        backoff = Backoff(0.05, 1.0)
        # `pause` reports this wait to the stall monitor under `key`, until `done` withdraws it.
        key = calls.next_key()
        deadline = calls.deadline()
        request = backups_pb2.FetchRequest(volume_id=self._session.volume_id, chunk=chunk, offset=offset, length=length)
        try:
            while (problem := await self._fetch(request)) is not None:
                # The backup's copy of the blocks is lost. Any other problem is retried.
                if isinstance(problem, Corruption):
                    return problem
                await calls.pause(key, backoff.next(), deadline, f"data from the backup: {problem}", problem)
        finally:
            self._stall.done(key)
        return Corruption(
            "cannot read blocks that the restore reports as copied",
            where=self._session.where,
            todo="See `curve backup tasks`",
        )

    async def _fetch(self, request: backups_pb2.FetchRequest) -> CurveError | None:
        """Ask the snapshotclone service once to copy blocks from the backup into the volume.

        Returns None on success, or else the reason for the delay. Raises the session's error if that has ended.
        """
        async with self._slots:
            if self._calls.fatal_error is not None:
                raise self._calls.fatal_error
            try:
                reply = await self._mds.restores.Fetch(request, timeout=_FETCH_TIMEOUT)
            except CurveError as error:
                return error
        return NotRestored(reply.waiting_for) if reply.waiting_for else None
