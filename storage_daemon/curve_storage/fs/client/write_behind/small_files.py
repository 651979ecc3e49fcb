"""Upload the data of small files in the background, so that close() does not wait for the object store.

While a mount holds a lease on a file, close() appends up to 256 KiB of data to the local journal and returns. The
lease's in-memory copy has the data too. This module uploads it and replaces it with object references before the
journal entry is sent to the metaserver.

If the upload fails or takes more than five seconds, the entry is sent with the data inline. It cannot wait, because
close() has already succeeded and other mounts may be waiting for the lease. For the next ten minutes close() uploads
synchronously, so that applications see the object store's errors.

A *lease* lets a mount change an inode locally and send the changes later from its *journal*, a file on the node. When
another mount needs the inode, the lease is *recalled*, and the journal must be sent first. A *slice* is the record of
one written range of a file. It either names objects or is *inline*, that is, contains the data itself. Slices of at
most INLINE_LIMIT bytes are meant to be inline, and are not uploaded.
"""

import asyncio
from typing import Final

from msgspec.structs import replace

from curve_storage.aio.tasks import TaskSet
from curve_storage.clock import Clock
from curve_storage.errors import CurveError
from curve_storage.fs.client.data.object_io import SliceStore
from curve_storage.fs.protocol.model import INLINE_LIMIT, Slice
from curve_storage.fs.protocol.requests.slices import Write
from curve_storage.telemetry import logs
from curve_storage.units import MiB

UPLOAD_TIMEOUT = 5.0
"""Seconds to wait for the object store before the data is sent inline."""
COOLDOWN_SECONDS: Final = 600.0
"""Seconds after a failed upload during which no file data is journaled.

Together with the limits below, this bounds the amount of file data that the metaservers can receive.
"""
_MAX_PENDING_BYTES: Final = 8 * MiB
"""The most bytes that may be uploading at a time."""
_MAX_PENDING_SLICES: Final = 64
"""The most slices that may be uploading at a time. A lease recall has to wait for them."""

_log = logs.get("files")


def _slices_to_upload(command: Write) -> list[Slice]:
    return [file_slice for file_slice in command.slices if file_slice.data and file_slice.length > INLINE_LIMIT]


def upload_size(command: Write) -> int:
    """Return the bytes of data in a command's slices that belong in the object store."""
    return sum([file_slice.length for file_slice in _slices_to_upload(command)])


class SmallFileUploader:
    """Uploads the file data in the journal entries of one data process."""

    def __init__(self, objects: SliceStore, clock: Clock) -> None:
        self._objects = objects
        self._clock = clock
        self._bytes = 0
        self._slices = 0
        self._cooldown_until = float("-inf")
        self._tasks = TaskSet()

    @property
    def has_capacity(self) -> bool:
        """Whether close() may leave the upload of another small file to the background, instead of waiting for it."""
        full = self._bytes >= _MAX_PENDING_BYTES or self._slices >= _MAX_PENDING_SLICES
        return not full and self._objects.healthy and self._clock.monotonic() >= self._cooldown_until

    def upload(self, command: Write) -> asyncio.Task[Write]:
        """Start to upload the file data in a write command, and return a task that yields the rewritten command.

        That command refers to the uploaded objects, and is the one to send to the metaserver. The task does not fail.
        Slices that could not be uploaded keep their data inline.
        """
        slices = _slices_to_upload(command)
        self._bytes += upload_size(command)
        self._slices += len(slices)
        return self._tasks.spawn(self._upload(command, slices))

    async def _upload(self, command: Write, slices: list[Slice]) -> Write:
        uploaded: dict[int, Slice] = {}
        try:
            async with asyncio.timeout(UPLOAD_TIMEOUT):
                # Skip the upload during the cooldown. Otherwise a process that sends the journals of its predecessor
                # would wait for the timeout once per journal, while its other leases expire.
                if self._clock.monotonic() >= self._cooldown_until:
                    for file_slice in slices:
                        uploaded[file_slice.offset] = await self._objects.upload_inline(command.ino, file_slice)
        except (CurveError, OSError) as error:
            if self._clock.monotonic() >= self._cooldown_until:
                reason = str(error) or f"no reply within {UPLOAD_TIMEOUT:g} s"
                _log.warning(
                    "failed to upload small files to the object store; storing their data on the metaservers instead",
                    reason=reason,
                )
            self._cooldown_until = self._clock.monotonic() + COOLDOWN_SECONDS
        finally:
            self._bytes -= upload_size(command)
            self._slices -= len(slices)
        return replace(command, slices=[uploaded.get(file_slice.offset, file_slice) for file_slice in command.slices])

    def stop(self) -> None:
        self._tasks.cancel()
