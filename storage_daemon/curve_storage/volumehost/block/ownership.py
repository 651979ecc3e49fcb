"""Take write ownership of a shared volume without carrying cached data over from before.

A *shared* volume is a block volume that is attached to several nodes. Only one of them, its *owner*, can write.
"""

import asyncio
import os

from curve_storage.block.attach import loop
from curve_storage.volumehost.ipc.messages import (
    Acquire,
)
from curve_storage.volumehost.supervisor.process_handle import DataProcess

_REQUEST_TIMEOUT_SECONDS = 35.0
"""Longer than the time after which the data process gives up."""


async def acquire(process: DataProcess, device: loop.LoopDevice | None) -> None:
    """Make this node the writer of a shared volume, and empty the page cache of its loop device, if there is one.

    Raises:
        InUse: A file system is mounted on the device. It would overwrite the changes of other owners from its cache.
    """
    if device is None:
        await _request(process)
        return
    exclusive = loop.open_exclusively(device)
    try:
        # Flush first, so that the storage rejects any dirty pages that are left from an earlier ownership.
        await asyncio.to_thread(loop.flush, device)
        await _request(process)
        # The previous owner could write until now, so pages that were read in the meantime may be stale.
        await asyncio.to_thread(loop.flush, device)
    finally:
        # The last close of a block device waits for its writes.
        await asyncio.to_thread(os.close, exclusive)


async def _request(process: DataProcess) -> None:
    await process.call(Acquire(), timeout=_REQUEST_TIMEOUT_SECONDS)
