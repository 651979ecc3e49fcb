"""Unbinding a loop device, for which the kernel may wait as long as the device's I/O does."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor

from curve_storage.block.attach import loop
from curve_storage.errors import InUse


class Unbinder:
    """One for each attachment, with a thread of its own: a call that is given up keeps its thread, and a few
    repetitions would take all of those that the volumes of a node share."""

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1, "unbind")

    async def detach(self, device: loop.LoopDevice, *, patience: float, deadline: float, where: str) -> None:
        """Raises InUse as `loop.detach` does, and after `deadline` seconds."""
        try:
            async with asyncio.timeout(deadline):
                await asyncio.wrap_future(self._thread.submit(loop.detach, device, patience=patience))
        except TimeoutError:
            todo = "See `curve status`; or detach with force, which loses what is not written yet"
            raise InUse("the device's I/O waits", where=where, todo=todo) from None
