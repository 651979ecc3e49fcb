"""Block-addressed access to the volume, with error translation and a way to fail all operations at once.

The volume is the one on which an object server keeps its objects. *The store* is the object store on top of it.

Clients can bypass the object server and contact the volume's chunkservers directly. A *ticket* permits such a read, and
a *delegated write* is one that a client may send. Each comes with the address of its copyset's leader. The store must
not use the range of a delegated write until it has *confirmed* that the write was applied, or has *revoked* the write.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Protocol

from curve_storage.errors import Corruption, CurveError, DataLost, Fenced, NoSpace, Unavailable
from curve_storage.units import BLOCK_SIZE
from curve_storage.wire.messages import ChunkMeta
from curve_storage.wire.tickets import Ticket


class BlockIO(Protocol):
    """The volume interface that the store needs. `BlockVolume` implements it.

    Offsets and lengths are in bytes, and are multiples of 4 KiB. A write is durable when it returns, and is atomic for
    each block. After another writer has taken the volume, reads and writes raise Fenced.
    """

    @property
    def size(self) -> int:
        """The size in bytes. It may grow at any time."""
        ...

    async def read(self, offset: int, length: int) -> bytes | bytearray | memoryview: ...

    async def write(self, offset: int, data: bytes | memoryview) -> None: ...

    async def discard(self, offset: int, length: int) -> None: ...

    def issue_tickets(self, offset: int, length: int, expires: float) -> list[tuple[str, Ticket]]: ...

    def delegate_writes(self, ranges: list[tuple[int, int]]) -> list[tuple[str, ChunkMeta]]: ...

    def confirm_delegated(self, write: ChunkMeta) -> None: ...

    async def revoke_delegated(self, write: ChunkMeta) -> None: ...


class Device:
    """A volume whose addresses and counts are in blocks.

    Operations raise only Fenced, NoSpace, Corruption and Unavailable. They never raise NotFound, which a client would
    attribute to its object.

    Attributes:
        broken: The error that permanently ended the use of the device, or None.
    """

    def __init__(self, blocks: BlockIO, where: str) -> None:
        self._blocks = blocks
        self.where = where
        self.broken: CurveError | None = None
        self._running: dict[asyncio.Task[Any], asyncio.Future[Any]] = {}

    @property
    def size(self) -> int:
        return self._blocks.size // BLOCK_SIZE

    async def read(self, start: int, count: int) -> memoryview:
        return memoryview(await self._call(lambda: self._blocks.read(start * BLOCK_SIZE, count * BLOCK_SIZE)))

    async def read_around_damage(self, start: int, count: int) -> tuple[memoryview, set[int]]:
        """Read `count` blocks, substituting zeros for corrupt ones.

        Returns the data, and the positions of the corrupt blocks relative to `start`.
        """
        try:
            return await self.read(start, count), set()
        except Corruption:
            if count == 1:
                return memoryview(bytes(BLOCK_SIZE)), {0}
        # Some block in the range is corrupt. Find it by reading each half separately.
        half = count // 2
        left, bad_left = await self.read_around_damage(start, half)
        right, bad_right = await self.read_around_damage(start + half, count - half)
        return memoryview(b"".join((left, right))), bad_left | {half + position for position in bad_right}

    async def write(self, start: int, data: bytes | memoryview) -> None:
        await self._call(lambda: self._blocks.write(start * BLOCK_SIZE, data))

    async def discard(self, start: int, count: int) -> None:
        await self._call(lambda: self._blocks.discard(start * BLOCK_SIZE, count * BLOCK_SIZE))

    def issue_tickets(self, start: int, size: int, expires: float) -> list[tuple[str, Ticket]]:
        """Return signed permissions (tickets) to read `size` bytes at block `start` from the chunkservers."""
        return self._blocks.issue_tickets(start * BLOCK_SIZE, size, expires)

    def delegate_writes(self, extents: list[tuple[int, int]]) -> list[tuple[str, ChunkMeta]]:
        """Return the writes with which a client can fill these extents. See `BlockVolume.delegate_writes`."""
        return self._blocks.delegate_writes([(start * BLOCK_SIZE, count * BLOCK_SIZE) for start, count in extents])

    def confirm_delegated(self, write: ChunkMeta) -> None:
        self._blocks.confirm_delegated(write)

    async def revoke_delegated(self, write: ChunkMeta) -> None:
        await self._call(lambda: self._blocks.revoke_delegated(write))

    async def _call[T](self, call: Callable[[], Awaitable[T]]) -> T:
        self.check()
        try:
            return await call()
        except Fenced as error:
            self.fail(error)
            raise
        except DataLost as error:
            # Clients would retry Unavailable forever.
            raise Corruption(error.what, where=error.where, todo=error.todo) from error
        except NoSpace, Corruption, Unavailable:
            raise
        except Exception as error:
            raise self.unusable(error) from error

    def unusable(self, cause: BaseException) -> Unavailable:
        """Return the error that clients receive for an unexpected failure."""
        return Unavailable(f"the store cannot be used: {cause}", where=self.where, todo="See `curve status`")

    def check(self) -> None:
        """Raise the permanent error if the device has failed."""
        if self.broken is not None:
            raise self.broken.with_traceback(None)

    def start[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Future[T]:
        """Run `work` in a task that continues even if the returned future is cancelled. Only `fail` interrupts it.

        A write must not be abandoned when a client gives up, because it could then still reach the volume after its
        blocks have been given to another object.
        """
        if self.broken is not None:
            work.close()
            self.check()
        loop = asyncio.get_running_loop()
        task = loop.create_task(work)
        result_future = self._running[task] = loop.create_future()
        task.add_done_callback(self._done)
        return result_future

    def _done(self, task: asyncio.Task[Any]) -> None:
        # A lower layer cancelled the task, for example by closing the volume, so it is unknown what was written.
        if task.cancelled():
            self.fail(Unavailable("the volume was closed", where=self.where, todo="Retry in a moment"))
        result_future = self._running.pop(task)
        error = None if task.cancelled() else task.exception()
        if result_future.done():
            return
        if error is None:
            result_future.set_result(task.result())
        else:
            result_future.set_exception(error)

    def fail(self, error: CurveError) -> None:
        """Permanently fail all running and future operations, without waiting. Only the first error is kept."""
        if self.broken is None:
            self.broken = error
            for task, result_future in self._running.items():
                task.cancel()
                if not result_future.done():
                    result_future.set_exception(error)
