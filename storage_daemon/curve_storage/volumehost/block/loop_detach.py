"""Detach a loop device with a timeout, because the kernel blocks the call while the device's I/O is stalled."""

import asyncio
from concurrent.futures import Future, ThreadPoolExecutor

from curve_storage.block.attach import loop
from curve_storage.errors import InUse


class LoopDetacher:
    """Detaches the loop device of one attachment on a dedicated thread.

    A call that times out keeps its thread blocked. With a shared pool, a few retries would use up the threads of all
    volumes on the node.
    """

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1, "unbind")
        self._calls: list[Future[None]] = []

    @property
    def is_pending(self) -> bool:
        """Whether a call that has timed out is still running, and may detach the device at any moment."""
        return not all(call.done() for call in self._calls)

    async def detach(self, device: loop.LoopDevice, *, busy_timeout: float, deadline: float, where: str) -> None:
        """Detach a loop device from its backing file.

        Raises InUse if it stays open for `busy_timeout` seconds or the call blocks for `deadline` seconds.
        """
        call = self._thread.submit(loop.detach, device, timeout=busy_timeout)
        self._calls = [*(each for each in self._calls if not each.done()), call]
        try:
            async with asyncio.timeout(deadline):
                await asyncio.wrap_future(call)
        except TimeoutError:
            todo = "Check `curve status`, or use `curve volume detach --force`, which discards unwritten data"
            raise InUse("cannot detach the loop device: its I/O is stalled", where=where, todo=todo) from None
