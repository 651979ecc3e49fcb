"""Write and read the objects of slices, with checksums or encryption, and with retries during outages.

A *slice* is a written range of a file. Its data is stored as objects of up to OBJECT_SIZE bytes, which are also called
its *blocks*. An *inline* slice contains its data instead of naming objects, and a slice with neither is a hole.

The objects are uploaded first, and become part of the file when the caller commits the slice at the metaserver. Until
then they are *uncommitted*, and the mount reports the oldest of them so that they are not deleted as orphans. A mount
may also record a commit in its local *journal*, and send it to the metaserver later.

A file system can have several stores, and all objects of a slice go to the same one. What is repeated after a failed
upload therefore depends on how many stores are writable:

- With one store, only the failed object is uploaded again.
- With several, the whole slice starts again in the next store. If none is available, that round is repeated.

A coroutine may be started here without an asyncio task. It calls `eager.ensure_task` before it uses a store, because
timeouts need a task.
"""

import asyncio
import errno
import mmap
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from curve_storage.aio import eager
from curve_storage.aio.backoff import Backoff
from curve_storage.client.stall_monitor import StallMonitor
from curve_storage.errors import Corruption, CurveError, InvalidArgument, NoSpace, Unavailable
from curve_storage.fs.client.cipher import MessageCipher
from curve_storage.fs.client.data.read_ahead import Download, ReadAheadCache
from curve_storage.fs.client.data.slice_ranges import read_directly, read_from_store
from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.client.stores import StoreSet
from curve_storage.fs.protocol.checksums import encode_checksums
from curve_storage.fs.protocol.model import OBJECT_COUNTER_BITS, OBJECT_SIZE, Slice, SliceObjects, encrypted_size
from curve_storage.fs.protocol.requests.space import RequestSpace
from curve_storage.objectstore.api import copy_if_small
from curve_storage.units import KiB, MiB

ReadInto = Callable[[int, memoryview], bytes]
"""Fills a buffer with a file's bytes from an offset, and in a plain file system returns their `encode_checksums`."""
_MAX_CONCURRENT_UPLOADS: Final = 6
SPACE_WAIT_SECONDS: Final = 30.0
"""Seconds for which an upload to a full store is retried while the store grows or the worker frees space."""
_MAX_UNBUFFERED_BYTES: Final = MiB
"""Larger objects are read into an upload buffer, in a thread."""
_ENCRYPTION_STEP: Final = 256 * KiB
"""A large object is read and encrypted this many bytes at a time, so that they stay in the processor's cache."""
_BUFFER_BYTES: Final = encrypted_size(OBJECT_SIZE)
_BUFFER_IDLE_SECONDS: Final = 1.0
"""Seconds after the last upload at which the upload buffers are freed."""


async def gather_or_undo[T](
    coroutines: Iterable[Coroutine[Any, Any, T]], undo: Callable[[list[T]], Awaitable[None]]
) -> list[T]:
    """Run all coroutines to completion. If one fails, pass the others' results to `undo` and raise its error."""
    outcomes = await asyncio.gather(*coroutines, return_exceptions=True)
    results = [outcome for outcome in outcomes if not isinstance(outcome, BaseException)]
    for outcome in outcomes:
        if isinstance(outcome, BaseException):
            with suppress(CurveError):
                await undo(results)
            raise outcome
    return results


def object_names(slices: Iterable[tuple[int, Slice]]) -> dict[int, list[str]]:
    """Return the names of all objects of these (inode number, slice) pairs, by the store to which they were written."""
    names: dict[int, list[str]] = {}
    for ino, one in slices:
        if one.objects:
            names.setdefault(one.objects.store, []).extend(one.objects.names(ino, one.length))
    return names


def encode_object(data: bytes, cipher: MessageCipher | None, offset: int) -> tuple[bytes, bytes]:
    """Prepare a part of a slice for upload, and return the object's content and its checksums.

    With a cipher, the data is encrypted for its `offset` in the slice, and there are no checksums.
    """
    return (data, encode_checksums(data)) if cipher is None else (cipher.encrypt(data, offset), b"")


def _read_and_encrypt(
    read_into: ReadInto, start: int, size: int, cipher: MessageCipher, offset: int, output: memoryview
) -> bytes:
    """Fill a buffer with the object for `size` bytes at the file offset `start`, which is `offset` in their slice.

    Returns no bytes, because an encrypted object has no checksums.
    """
    scratch = memoryview(bytearray(_ENCRYPTION_STEP))
    for at in range(0, size, _ENCRYPTION_STEP):
        part = scratch[: size - at]
        read_into(start + at, part)
        cipher.encrypt_into(part, offset + at, output[encrypted_size(at) : encrypted_size(at + len(part))])
    return b""


class SliceStore:
    """The object store client of one data process.

    Object names include `generation`, which grows with each restart of the mount's data process, so they never collide
    with those of earlier processes.

    Attributes:
        healthy: Whether the most recent upload succeeded. Only then may close(2) leave an upload to the background.
        downloads: The ranges that have been requested in advance, which `read` uses.
    """

    def __init__(self, stores: StoreSet, metadata: MetadataClient, stall: StallMonitor, generation: int) -> None:
        self.stores = stores
        self.healthy = False
        self.downloads = ReadAheadCache(self._get)
        self._session = metadata.session
        self._calls = metadata.calls
        self._metadata = metadata
        self._stall = stall
        # The number of the newest slice's objects. The generation is in its high bits.
        self._last_number = generation << OBJECT_COUNTER_BITS
        self._uncommitted: set[int] = set()
        self._uploads = asyncio.Semaphore(_MAX_CONCURRENT_UPLOADS)
        self._buffers: list[memoryview] = []
        self._free_buffers_timer: asyncio.TimerHandle | None = None

    @property
    def oldest_uncommitted(self) -> int:
        """The lowest number of an object that this process may still add to a file. Objects are numbered in order.

        Objects that its existing journal entries refer to do not count, so a mount must send its journals before it
        reports this number.
        """
        return min(self._uncommitted, default=self._last_number + 1)

    def allocate(self, store: int, compaction: int = 0) -> SliceObjects:
        """Return the identity of a new slice's objects, which count as uncommitted until `release` or `delete`.

        `compaction` is 0 unless the maintenance worker is rewriting older slices (see `SliceObjects`).
        """
        self._last_number += 1
        self._uncommitted.add(self._last_number)
        return SliceObjects(self._session, self._last_number, compaction=compaction, store=store)

    def release(self, slices: Iterable[Slice]) -> None:
        """Stop tracking these slices' objects as uncommitted, after they were committed, journaled or given up."""
        self._uncommitted.difference_update([each.objects.number for each in slices if each.objects])

    def inline_slice(self, offset: int, data: bytes) -> Slice:
        """Return a slice that keeps data in the metadata, encrypted if the file system is."""
        if (cipher := self.stores.new_slice_cipher()) is None:
            return Slice(offset, len(data), None, data)
        return Slice(offset, len(data), None, cipher.encrypt(data), cipher.salt)

    def read_inline(self, file_slice: Slice) -> bytes | memoryview:
        """Return the plaintext of a slice that has inline data. Raises Corruption."""
        if (cipher := self.stores.cipher_of(file_slice)) is None:
            return file_slice.data
        if (data := cipher.decrypt(file_slice.data, 0, file_slice.length)) is None:
            raise Corruption(
                "cannot decrypt file data that the metaservers store: it fails authentication, so it is corrupt",
                where=self.stores.filesystem.name,
                todo="Restore the file from a snapshot or a backup",
            )
        return data

    async def write(
        self, ino: int, offset: int, length: int, read: Callable[[int, int], bytes], read_into: ReadInto | None = None
    ) -> Slice:
        """Upload a range of a file and return the slice that refers to it. The caller must `release` or `delete` it.

        `read` returns the file's bytes at an offset. For large objects, `read_into` is called instead, in another
        thread. Their errors are propagated, as is NoSpace. If all stores are full but free space is expected, the
        upload waits for up to SPACE_WAIT_SECONDS.
        """
        attempt = partial(self._write_to_store, ino, offset, length, read, read_into)
        deadline = None
        backoff = Backoff(0.1, 1.0)
        while True:
            with suppress(NoSpace):
                return await self._upload_to_any_store(attempt)
            now = self._metadata.clock.monotonic()
            deadline = deadline or now + SPACE_WAIT_SECONDS
            # Report the full store. The reply says whether space is about to be freed.
            if now >= deadline or not (await self._metadata.execute(ino, RequestSpace(ino))).expected:
                break
            await asyncio.sleep(backoff.next())
        # The worker may have freed the last garbage since the previous attempt.
        return await self._upload_to_any_store(attempt)

    async def _upload_to_any_store(self, attempt: Callable[[int], Awaitable[Slice]]) -> Slice:
        """Run an attempt of `StoreSet.upload` until a store is available. Raises NoSpace or the attempt's error."""

        async def try_stores() -> Slice:
            try:
                return await self.stores.upload(attempt)
            except Unavailable:
                self.healthy = False
                raise

        return await self._with_retries(try_stores)

    async def _write_to_store(
        self,
        ino: int,
        offset: int,
        length: int,
        read: Callable[[int, int], bytes],
        read_into: ReadInto | None,
        store: int,
    ) -> Slice:
        """Upload a range of a file to one store. If any of its objects fails, try to delete the others."""
        cipher = self.stores.new_slice_cipher()
        objects = self.allocate(store)

        async def put(block: int) -> bytes:
            name = objects.name(ino, block)
            start = offset + block * OBJECT_SIZE
            size = min(OBJECT_SIZE, length - block * OBJECT_SIZE)
            async with self._uploads:
                if read_into is not None and size > _MAX_UNBUFFERED_BYTES:
                    if cipher is None:
                        return await self._put_large(store, name, size, partial(read_into, start))
                    fill = partial(_read_and_encrypt, read_into, start, size, cipher, block * OBJECT_SIZE)
                    return await self._put_large(store, name, encrypted_size(size), fill)
                data, checksums = encode_object(read(start, size), cipher, block * OBJECT_SIZE)
                await self._with_retries(lambda: self._put(store, name, data))
                return checksums

        names = objects.names(ino, length)
        try:
            checksums = await gather_or_undo(map(put, range(len(names))), lambda _: self.stores.delete(store, names))
        except BaseException:
            self._uncommitted.discard(objects.number)
            raise
        objects = replace(objects, checksums=b"".join(checksums))
        return Slice(offset, length, objects, salt=cipher.salt if cipher else b"")

    async def upload_inline(self, ino: int, file_slice: Slice) -> Slice:
        """Upload a slice's inline data and return an equivalent slice that refers to the object. Raises NoSpace.

        This is for the data of a small file that close(2) has left in the journal, before that entry is sent.
        """
        return await self._upload_to_any_store(partial(self._write_inline, ino, file_slice))

    async def _write_inline(self, ino: int, file_slice: Slice, store: int) -> Slice:
        # Unlike `allocate`, this does not track the object as uncommitted, because its write is already in a journal.
        self._last_number += 1
        # Data with a salt is already encrypted and authenticated, and is uploaded as it is.
        checksums = b"" if file_slice.salt else encode_checksums(file_slice.data)
        objects = SliceObjects(self._session, self._last_number, checksums, store=store)
        async with self._uploads:
            await self._with_retries(lambda: self._put(store, objects.name(ino, 0), file_slice.data))
        return Slice(file_slice.offset, file_slice.length, objects, salt=file_slice.salt)

    async def _put(self, store: int, name: str, data: bytes | memoryview) -> None:
        try:
            await self.stores.put(store, name, data)
        except InvalidArgument as error:
            self.healthy = False
            raise OSError(errno.EIO, str(error)) from error
        except CurveError:
            self.healthy = False
            raise
        self.healthy = True

    async def _put_large(self, store: int, name: str, size: int, fill: Callable[[memoryview], bytes]) -> bytes:
        """Upload a large block that `fill` writes into a buffer, and return the checksums that it returns.

        Buffers are reused, because allocating costs more than copying.
        """
        buffer = self._buffers.pop() if self._buffers else memoryview(mmap.mmap(-1, _BUFFER_BYTES, mmap.MAP_PRIVATE))
        data = buffer[:size]
        attempts = 0

        def attempt() -> Awaitable[None]:
            nonlocal attempts
            attempts += 1
            return self._put(store, name, data)

        sums = await asyncio.to_thread(fill, data)
        await self._with_retries(attempt)
        # Reuse the buffer only if there was no retry, because an abandoned attempt may still be reading it.
        if attempts == 1:
            self._buffers.append(buffer)
            if self._free_buffers_timer is not None:
                self._free_buffers_timer.cancel()
            self._free_buffers_timer = asyncio.get_running_loop().call_later(_BUFFER_IDLE_SECONDS, self._buffers.clear)
        return sums

    async def delete(self, slices: Iterable[tuple[int, Slice]]) -> None:
        """Delete the objects of these (inode number, slice) pairs, without retrying. Raises Unavailable."""
        slices = list(slices)
        self.release(each for _, each in slices)
        for store, names in object_names(slices).items():
            await eager.ensure_task()
            await self.stores.delete(store, names)

    async def read(self, ino: int, file_slice: Slice, start: int, end: int) -> bytes | memoryview:
        """Return the bytes of a slice between two file offsets. Raises NotFound or Corruption."""
        offset = file_slice.offset
        if file_slice.is_hole:
            return bytes(end - start)
        if file_slice.objects is None:
            return self.read_inline(file_slice)[start - offset : end - offset]
        parts = []
        while start < end:
            block = (start - offset) // OBJECT_SIZE
            stop = min(end, offset + (block + 1) * OBJECT_SIZE)
            download = self.downloads.find(ino, file_slice, start, stop)
            data = None
            if download is not None and download.start <= start:
                stop = min(stop, download.end)
                data = await self._read_downloaded(download, start, stop)
            elif download is not None:
                stop = download.start
            if data is None:
                data = await self._get(ino, file_slice, start - offset, stop - offset)
                self.downloads.on_missed(stop - start)
            parts.append(data)
            start = stop
        return copy_if_small(parts[0]) if len(parts) == 1 else b"".join(parts)

    async def _read_downloaded(self, download: Download, start: int, end: int) -> memoryview | None:
        """Wait for a download, and return its bytes between two file offsets, or None if it was cancelled."""
        self.downloads.on_used(download, end)
        if not download.task.done():
            await asyncio.wait([download.task])
        # The download is cancelled when the file's last handle is closed, but a cache warm-up has no handle.
        if download.task.cancelled():
            return None
        return download.task.result()[start - download.start : end - download.start]

    async def _get(self, ino: int, file_slice: Slice, start: int, end: int) -> memoryview:
        """Download and verify the bytes between two offsets of a slice, which must lie in one object."""
        end = min(end, file_slice.length)
        # Try the chunkservers first, bypassing the object server. None means that this was impossible or has failed.
        # After the mount has ended with a fatal error, nothing is read, and `_with_retries` raises that error.
        data = None if self._calls.fatal_error else await read_directly(self.stores, ino, file_slice, start, end)
        if data is None:
            data = await self._with_retries(lambda: read_from_store(self.stores, ino, file_slice, start, end))
        return data

    async def _with_retries[T](self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Retry an operation with backoff while the object store is unavailable, until the mount ends."""
        await eager.ensure_task()
        key = self._calls.next_key()
        backoff = Backoff(0.05, 2.0)
        try:
            while self._calls.fatal_error is None:
                try:
                    return await attempt()
                except Unavailable as error:
                    self._stall.waiting(key, str(error))
                await asyncio.sleep(backoff.next())
            raise self._calls.fatal_error
        finally:
            self._stall.done(key)

    def stop(self) -> None:
        self.downloads.stop()
