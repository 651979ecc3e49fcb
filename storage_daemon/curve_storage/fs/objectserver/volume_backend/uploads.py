"""Keep track of the objects that mounts are writing directly to the chunkservers (see `wire.write_tickets`).

An object server stores objects on a block volume, of which it is the only writer. A *write ticket* lets a mount make
one write to that volume in the server's name, so that the data bypasses the server. The chunkserver answers with a
*receipt*, which proves that the write is durable and has its checksum. An *extent* is a run of blocks, a *namespace*
holds the objects of one file system, and a *footer* describes the object that it ends.

An *upload* reserves the blocks of one object, and has a write ticket for each part of them. The tickets cover only
whole blocks of data. The store itself writes the rest of the data and the footer, when the mount commits the upload.

    From    To          When
    -       open        `begin` has issued the tickets.
    open    complete    `complete` has a receipt for every ticket. The tickets are used, so the data cannot change.
    open    abandoned   The mount sends the object again, or has not committed it in time.

The blocks of an abandoned upload stay reserved until its tickets have been revoked. Uploads exist only in memory. When
another object server takes over the volume, their blocks are free, and the chunkservers refuse their tickets because
the issuer has been fenced.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from crc32c import crc32c

from curve_storage.aio.tasks import gather_all
from curve_storage.errors import CurveError, InvalidArgument, NotFound
from curve_storage.fs.objectserver.volume_backend.allocator import Allocator
from curve_storage.fs.objectserver.volume_backend.device import Device
from curve_storage.fs.objectserver.volume_backend.extent_io import ExtentIO
from curve_storage.fs.objectserver.volume_backend.extents import Extent, slice_extents
from curve_storage.fs.objectserver.volume_backend.index import IndexEntry
from curve_storage.units import BLOCK_SIZE
from curve_storage.wire.messages import MAX_PAYLOAD, ChunkMeta, MessageType
from curve_storage.wire.write_tickets import Receipt

UPLOAD_SECONDS: Final = 30.0
"""Seconds after which an open upload is abandoned."""
MAX_UPLOADS_PER_MOUNT: Final = 16
_MAX_UPLOADS: Final = 512
"""The maximum number of open uploads. Each allocation takes time in proportion to it."""
_MAX_EXTENTS: Final = 8
"""An object with more extents gets no tickets."""
_MAX_BLOCKS: Final = MAX_PAYLOAD[MessageType.TICKET_WRITE] // BLOCK_SIZE


@dataclass(frozen=True)
class _Upload:
    """An open upload.

    Attributes:
        mount: The session ID of the mount, as it appears in the object's name.
        writes: The write that each ticket permits, in the order of the data.
        reservation: Keeps the extents from being allocated again.
        timer: Abandons the upload.
    """

    mount: str
    size: int
    extents: list[Extent]
    writes: list[ChunkMeta]
    reservation: object
    timer: asyncio.TimerHandle


class Uploads:
    """The open uploads of one open store, by namespace and name. Coroutines must run through `Device.start`."""

    def __init__(self, device: Device, allocator: Allocator, io: ExtentIO) -> None:
        self._device = device
        self._allocator = allocator
        self._io = io
        self._open: dict[tuple[int, str], _Upload] = {}

    async def begin(self, namespace: int, name: str, size: int) -> list[tuple[str, ChunkMeta]]:
        """Reserve the blocks of an object, and return the writes that fill them, each with its chunkserver's address.

        The result is empty if the object must be sent to the object server instead. Raises NoSpace.
        """
        await self.abandon(namespace, name)
        extents = await self._allocator.allocate(name, size)
        # Do not await from here on, because the extents are not reserved yet.
        mount = name.partition("/")[0]
        if (namespace, name) in self._open or len(extents) > _MAX_EXTENTS or not self._has_room(mount):
            return []
        # Issue tickets for the object's whole blocks, up to _MAX_BLOCKS. The mount sends the remainder to `complete`.
        issued = self._device.delegate_writes(slice_extents(extents, 0, min(size // BLOCK_SIZE, _MAX_BLOCKS)))
        if issued:
            timer = asyncio.get_running_loop().call_later(UPLOAD_SECONDS, self._on_expired, namespace, name)
            writes = [write for _, write in issued]
            self._open[namespace, name] = _Upload(mount, size, extents, writes, self._io.reserve(extents), timer)
        return issued

    def _has_room(self, mount: str) -> bool:
        of_mount = sum(upload.mount == mount for upload in self._open.values())
        return of_mount < MAX_UPLOADS_PER_MOUNT and len(self._open) < _MAX_UPLOADS

    def complete(self, namespace: int, name: str, receipts: list[Receipt], rest: bytes) -> IndexEntry:
        """End an upload whose tickets have all been used, and return the object's entry for the index.

        `rest` is the data that the tickets do not cover. This ends the reservation of the extents, so the caller
        must reserve them again before it awaits anything, and then write `rest`.

        Raises:
            NotFound: The upload is not open.
            InvalidArgument: The receipts and `rest` do not make up the object. The upload stays open.
        """
        upload = self._open.get((namespace, name))
        if upload is None:
            raise NotFound("cannot commit the upload: it has ended", where=name, todo="Send the object again")
        checksum = _chain_checksums(receipts)
        if checksum is None or not _covers(upload, receipts, rest):
            raise InvalidArgument(
                "cannot commit the upload: the receipts do not match its tickets",
                where=name,
                todo="Send the object again",
            )
        del self._open[namespace, name]
        upload.timer.cancel()
        for write in upload.writes:
            self._device.confirm_delegated(write)
        self._io.release(upload.reservation)
        return IndexEntry(upload.size, crc32c(rest, checksum), upload.extents)

    async def abandon(self, namespace: int, name: str) -> None:
        """Revoke the tickets of this object's upload, if it has one, and free its blocks."""
        if (upload := self._open.pop((namespace, name), None)) is not None:
            upload.timer.cancel()
            await self._free(upload)

    def _on_expired(self, namespace: int, name: str) -> None:
        upload = self._open.pop((namespace, name))
        if self._device.broken is None:
            # Cancelling the future that `start` returns discards its result, and does not stop the work.
            self._device.start(self._free(upload)).cancel()

    async def _free(self, upload: _Upload) -> None:
        # After a failure, a ticket may still work, so the blocks stay reserved until the next writer fences this one.
        with suppress(CurveError):
            await gather_all([self._device.revoke_delegated(write) for write in upload.writes])
            # A ticket may have been used before it was revoked.
            await self._io.erase(upload.extents)
            self._io.release(upload.reservation)

    def close(self) -> None:
        for upload in self._open.values():
            upload.timer.cancel()
        self._open.clear()


def _covers(upload: _Upload, receipts: list[Receipt], rest: bytes) -> bool:
    """Return whether the receipts and `rest` cover the object. A gap could expose another file system's old data."""
    written = sum(write.length for write in upload.writes)
    return [receipt.write for receipt in receipts] == upload.writes and written + len(rest) == upload.size


def _chain_checksums(receipts: list[Receipt]) -> int | None:
    """Return the checksum of all written data, or None if a receipt does not continue that of the one before."""
    checksum = 0
    for receipt in receipts:
        if receipt.checksum_before != checksum:
            return None
        checksum = receipt.checksum_after
    return checksum
