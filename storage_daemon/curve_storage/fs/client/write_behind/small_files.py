"""Upload the data of small files in the background, so that close() does not wait for the object store.

While a mount holds a lease on a file, close() appends up to 256 KiB of data to the local journal and returns. The
lease's in-memory copy has the data too. This module uploads it and replaces it with object references before the
journal entry is sent to the metaserver.

If the upload fails or takes more than five seconds, the entry is sent with the data inline. It cannot wait, because
close() has already succeeded and other mounts may be waiting for the lease. For the next ten minutes close() uploads
synchronously, so that applications see the object store's errors.
"""

from __future__ import annotations

import asyncio
from typing import Final

from curve_storage.aio.tasks import TaskSet
from curve_storage.clock import Clock
from curve_storage.errors import CurveError
from curve_storage.fs.client.data.object_io import RecordObjects
from curve_storage.fs.protocol.model import INLINE, Record
from curve_storage.fs.protocol.requests import Write
from curve_storage.telemetry import logs
from curve_storage.units import MiB

PATIENCE = 5.0
"""Seconds to wait for the object store before the data is sent inline."""
REST: Final = 600.0
"""Seconds after a failed upload during which no file data is journaled.

Together with the limits below, this bounds the amount of file data that the metaservers can receive.
"""
_MOST_BYTES: Final = 8 * MiB
"""The most bytes that may be uploading at a time."""
_MOST_RECORDS: Final = 64
"""The most slices that may be uploading at a time. A lease recall has to wait for them."""

_log = logs.get("files")


def _of(command: Write) -> list[Record]:
    return [record for record in command.records if record.data and record.offset + record.length > INLINE]


def size_of(command: Write) -> int:
    """Return the bytes of data in a command's slices that belong in the object store."""
    return sum([record.length for record in _of(command)])


class Cargo:
    """Uploads the file data in the journal entries of one data process."""

    def __init__(self, objects: RecordObjects, clock: Clock) -> None:
        self._objects = objects
        self._clock = clock
        self._bytes = 0
        self._records = 0
        self._rests_until = float("-inf")
        self._tasks = TaskSet()

    @property
    def has_room(self) -> bool:
        """Whether another file's data may be journaled now."""
        full = self._bytes >= _MOST_BYTES or self._records >= _MOST_RECORDS
        return not full and self._objects.works and self._clock.monotonic() >= self._rests_until

    def unload(self, command: Write) -> asyncio.Task[Write]:
        """Start the upload and return a task that yields the command to send to the metaserver.

        The task does not fail. Slices that could not be uploaded keep their data inline.
        """
        records = _of(command)
        self._bytes += size_of(command)
        self._records += len(records)
        return self._tasks.spawn(self._unload(command, records))

    async def _unload(self, command: Write, records: list[Record]) -> Write:
        stored: dict[int, Record] = {}
        try:
            async with asyncio.timeout(PATIENCE):
                # Skip the upload during the cooldown. Otherwise a recovering process would wait for the timeout once
                # per journal, while its other leases expire.
                for record in records if self._clock.monotonic() >= self._rests_until else []:
                    stored[record.offset] = await self._objects.store_data(command.node, record)
        except (CurveError, OSError) as error:
            if self._clock.monotonic() >= self._rests_until:
                reason = str(error) or f"no reply within {PATIENCE:g} s"
                _log.warning(
                    "failed to upload small files to the object store; storing their data on the metaservers instead",
                    reason=reason,
                )
            self._rests_until = self._clock.monotonic() + REST
        finally:
            self._bytes -= size_of(command)
            self._records -= len(records)
        return Write(command.node, [stored.get(record.offset, record) for record in command.records], command.time)

    def stop(self) -> None:
        self._tasks.cancel()
