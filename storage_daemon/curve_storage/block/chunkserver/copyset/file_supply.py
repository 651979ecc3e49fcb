"""Wait until a chunk file can be opened or created without a sync on the event loop.

A chunkserver can run short of two resources, which all its copysets share:

- Descriptors. A file that has changed cannot be closed before it is synced (see `OpenFiles`).
- *Staged* files, which are the only free chunk files that a new chunk may take. Staging syncs a directory. The pool's
  worker keeps a stock, but a burst of new chunks can use it up.

Correctness does not depend on this wait. If it is skipped or times out, the event loop does those syncs itself, which
delays all other copysets.
"""

import asyncio
from concurrent.futures import Executor
from typing import Final

from curve_storage.block.chunkserver.copyset.open_files import OpenFiles
from curve_storage.block.chunkserver.disk.file_pool import ChunkPool

_POLL_SECONDS: Final = 0.01
_MAX_POLLS: Final = 200


class FileSupply:
    """Tells whether files can be opened and created now, and waits until they can. `io` runs the staging."""

    def __init__(self, pool: ChunkPool, files: OpenFiles, io: Executor) -> None:
        self._pool = pool
        self._files = files
        self._io = io
        self._staging = asyncio.Lock()

    def can_create(self, count: int) -> bool:
        return self._files.has_room(count) and not self._pool.needs_staging(count)

    async def wait_for_descriptors(self, count: int) -> None:
        """Make room for `count` more open files, which may have to wait for checkpoints."""
        files = self._files
        for _ in range(_MAX_POLLS):
            if not files.has_room(count):
                files.make_room(count)
            # If few files are dirty, no checkpoint will come, and clean files can be closed at once.
            if files.has_room(count) or not files.is_crowded:
                return
            await asyncio.sleep(_POLL_SECONDS)

    async def prepare_to_create(self, count: int) -> None:
        """Wait until `count` chunk files can be created."""
        await self.wait_for_descriptors(count)
        async with self._staging:
            # Other copysets may take the staged files, so the number of rounds is limited.
            for _ in range(count):
                if not self._pool.needs_staging(count):
                    return
                await asyncio.get_running_loop().run_in_executor(self._io, self._pool.stage)
