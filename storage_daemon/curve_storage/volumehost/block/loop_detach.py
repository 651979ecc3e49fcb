"""Detach a loop device with a timeout, because the kernel blocks the call while the device's I/O is stalled."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor

from curve_storage.block.attach import loop
from curve_storage.errors import InUse


class LoopDetacher:
    """Detaches the loop device of one attachment on a dedicated thread.

    A call that times out keeps its thread blocked. With a shared pool, a few retries would use up the threads of all
    volumes on the node.
    """

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1, "unbind")

    async def detach(self, device: loop.LoopDevice, *, busy_timeout: float, deadline: float, where: str) -> None:
        """Detach a loop device from its backing file.

        Raises InUse if it stays open for `busy_timeout` seconds or the call blocks for `deadline` seconds.
        """
        try:
            async with asyncio.timeout(deadline):
                await asyncio.wrap_future(self._thread.submit(loop.detach, device, timeout=busy_timeout))
        except TimeoutError:
            todo = "Check `curve status`, or use `curve volume detach --force`, which discards unwritten data"
            raise InUse("cannot detach the loop device: its I/O is stalled", where=where, todo=todo) from None
