"""The periodic tasks of a mount: renewing its session and reservations, flushing, and collecting garbage."""

from __future__ import annotations

import asyncio
import errno
import itertools
from collections.abc import Awaitable, Callable
from typing import Final

from curve_storage.errors import CurveError
from curve_storage.fs.client.admission import RENEW_INTERVAL
from curve_storage.fs.client.data.gc import delete_batch
from curve_storage.fs.client.filesystem import Filesystem
from curve_storage.fs.protocol.model import NODE_BITS
from curve_storage.fs.protocol.requests import LATE_LIMIT, PAGE, SESSION_TTL, GetChores, Renew
from curve_storage.telemetry import logs

STAGED_FOR: Final = 5.0
"""Seconds after which staged writes are flushed even without close or fsync."""
RENEW_EVERY: Final = SESSION_TTL / 10
SWEEP_EVERY: Final = 2.0

_log = logs.get("files")


class Chores:
    """Runs the periodic tasks of one mount until its file system is stopped."""

    def __init__(self, filesystem: Filesystem, late_limit: float = LATE_LIMIT) -> None:
        """Create the tasks. After `late_limit` seconds without contact, the mount's unsynced writes are set aside."""
        self._limit = int(late_limit * 1000)
        self._filesystem = filesystem
        self._partitions = filesystem.partitions

    async def begin(self) -> None:
        """Register this data process with every partition, which fences all earlier ones. Raises CurveError."""
        for first in self._partitions.firsts:
            await self._partitions.change(first, Renew(limit=self._limit))

    def start(self, *, read_only: bool) -> None:
        self._filesystem.start(self._rounds(RENEW_EVERY, self._renew))
        if not read_only:
            self._filesystem.start(self._rounds(1.0, self._flush_old))
            self._filesystem.start(self._rounds(RENEW_INTERVAL, self._filesystem.admission.renew))
            self._filesystem.start(self._rounds(SWEEP_EVERY, self._sweep))

    async def _rounds(self, interval: float, work: Callable[[], Awaitable[None]]) -> None:
        said = ""
        while self._partitions.calls.dead is None:
            try:
                await work()
                said = ""
            except (CurveError, OSError) as error:
                if said != (said := str(error)):
                    _log.warning("a background task of the mount failed; it will be retried", reason=said)
            await asyncio.sleep(interval)

    async def _flush_old(self) -> None:
        filesystem = self._filesystem
        now = filesystem.clock.monotonic()
        for file in list(filesystem.files.values()):
            if file.stages and now - file.since >= STAGED_FOR and not file.flushing.locked():
                file.since = now
                filesystem.flush_beside(file)

    async def _renew(self) -> None:
        """Renew the session, and keep and charge the open files that have been unlinked, perhaps by another mount."""
        nodes = sorted(self._filesystem.handles.of)
        for _, group in itertools.groupby(nodes, lambda node: node >> NODE_BITS):
            await self._hold(list(group))
        for first in self._partitions.firsts:
            if (await self._partitions.change(first, Renew(limit=self._limit))).overdue:
                await self._set_aside(first >> NODE_BITS)
                await self._partitions.change(first, Renew(resume=True))

    async def _set_aside(self, partition: int) -> None:
        """Drop and keep for export the staged writes in a partition that has declared this mount overdue."""
        for node in [node for node in self._filesystem.files if node >> NODE_BITS == partition]:
            with self._filesystem.using(node) as file:
                async with file.flushing:
                    if file.stages:
                        await file.drop(OSError(errno.ETIME, "the mount was out of contact beyond the time limit"))

    async def _hold(self, nodes: list[int]) -> None:
        """Find out which of these open files are unlinked, and keep those from being garbage collected."""
        for first in range(0, len(nodes), PAGE):
            reply = await self._partitions.ask(nodes[0], GetChores(nodes[first : first + PAGE]))
            if reply.unlinked:
                await self._partitions.change(nodes[0], Renew(reply.unlinked))
                self._filesystem.open_unlinked.update(reply.unlinked)
                # The file may have been closed while the requests were in flight.
                for node in reply.unlinked:
                    await self._filesystem.uncharge_if_closed(node)

    async def _sweep(self) -> None:
        for first in self._partitions.firsts:
            while (due := await self._partitions.ask(first, GetChores())).garbage or due.inodes_due:
                if error := await delete_batch(self._filesystem.objects.store, self._partitions, first, due.garbage):
                    _log.warning("failed to delete objects; they will be retried later", reason=str(error))
