"""Data of small files travel in a lease's journal, so that `close` does not wait for the store.

The line has them in its records, and so has the mount's copy. They are put into the store at once, and the metaservers
get the line with the objects in their place. What the store refuses, or has not taken in time, goes to the metaservers
as it is: `close` has acknowledged it, and a journal that waited for the store would keep every other mount waiting.
After that, closes wait for the store again, and hear what it says.
"""

from __future__ import annotations

import asyncio
from typing import Final

from curve_storage.clock import Clock
from curve_storage.errors import CurveError
from curve_storage.fs.client.data.object_io import RecordObjects
from curve_storage.fs.protocol.model import INLINE, Record
from curve_storage.fs.protocol.requests import Write
from curve_storage.telemetry import logs
from curve_storage.units import MiB

PATIENCE = 5.0
"""Seconds that the store has."""
REST: Final = 600.0
"""Seconds without cargo after it has not taken some. With the bounds below, that limits what metaservers get of it."""
_MOST_BYTES: Final = 8 * MiB
_MOST_RECORDS: Final = 64
"""On their way to the store: a recall waits for them."""

_log = logs.get("files")


def _of(command: Write) -> list[Record]:
    return [record for record in command.records if record.data and record.offset + record.length > INLINE]


def size_of(command: Write) -> int:
    """Bytes in its records that belong into the store."""
    return sum([record.length for record in _of(command)])


class Cargo:
    """Of one data process."""

    def __init__(self, objects: RecordObjects, clock: Clock) -> None:
        self._objects = objects
        self._clock = clock
        self._bytes = 0
        self._records = 0
        self._rests_until = float("-inf")
        self._tasks: set[asyncio.Task[Write]] = set()

    @property
    def has_room(self) -> bool:
        full = self._bytes >= _MOST_BYTES or self._records >= _MOST_RECORDS
        return not full and self._objects.works and self._clock.monotonic() >= self._rests_until

    def unload(self, command: Write) -> asyncio.Task[Write]:
        """The command for the metaservers. The task does not fail."""
        records = _of(command)
        self._bytes += size_of(command)
        self._records += len(records)
        task = asyncio.get_running_loop().create_task(self._unload(command, records))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _unload(self, command: Write, records: list[Record]) -> Write:
        stored: dict[int, Record] = {}
        try:
            async with asyncio.timeout(PATIENCE):
                # Else a successor would wait anew for each journal, while the leases of the others run out.
                for record in records if self._clock.monotonic() >= self._rests_until else []:
                    stored[record.offset] = await self._objects.store_data(command.node, record)
        except (CurveError, OSError) as error:
            if self._clock.monotonic() >= self._rests_until:
                reason = str(error) or f"no answer within {PATIENCE:g} s"
                _log.warning("the store has not taken files that are closed: the metaservers keep them", reason=reason)
            self._rests_until = self._clock.monotonic() + REST
        finally:
            self._bytes -= size_of(command)
            self._records -= len(records)
        return Write(command.node, [stored.get(record.offset, record) for record in command.records], command.time)

    def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
