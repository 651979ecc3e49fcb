"""What a mount does beside its requests: signs of life, old writes to the store, and its share of deleting."""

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
"""Seconds after which a write goes to the store unasked."""
RENEW_EVERY: Final = SESSION_TTL / 10
SWEEP_EVERY: Final = 2.0

_log = logs.get("files")


class Chores:
    def __init__(self, filesystem: Filesystem, late_limit: float = LATE_LIMIT) -> None:
        """`late_limit` is the silence, in seconds, after which the mount's unsynced writes are set aside."""
        self._limit = int(late_limit * 1000)
        self._filesystem = filesystem
        self._partitions = filesystem.partitions

    async def begin(self) -> None:
        """From here on nothing takes effect that an earlier process has sent. Raises CurveError."""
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
                    _log.warning("work beside the requests failed, it is repeated", reason=said)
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
            if (await self._partitions.change(first, Renew(limit=self._limit))).more:
                await self._set_aside(first >> NODE_BITS)
                await self._partitions.change(first, Renew(resume=True))

    async def _set_aside(self, partition: int) -> None:
        for node in [node for node in self._filesystem.files if node >> NODE_BITS == partition]:
            with self._filesystem.using(node) as file:
                async with file.flushing:
                    if file.stages:
                        await file.drop(OSError(errno.ETIME, "the mount was silent beyond the time limit"))

    async def _hold(self, nodes: list[int]) -> None:
        for first in range(0, len(nodes), PAGE):
            reply = await self._partitions.ask(nodes[0], GetChores(nodes[first : first + PAGE]))
            if reply.nodes:
                await self._partitions.change(nodes[0], Renew(reply.nodes))
                self._filesystem.open_unlinked.update(reply.nodes)
                for node in reply.nodes:  # it may have been closed in the meantime
                    await self._filesystem.uncharge_if_closed(node)

    async def _sweep(self) -> None:
        for first in self._partitions.firsts:
            while (due := await self._partitions.ask(first, GetChores())).garbage or due.more:
                if error := await delete_batch(self._filesystem.objects.store, self._partitions, first, due.garbage):
                    _log.warning("failed to delete objects; they will be retried later", reason=str(error))
