"""Create, load and remove the copyset replicas on a chunkserver's disk. Each is a directory of chunk files.

The directory of a removed replica goes to the disk's *trash*, which is unrelated to that of deleted volumes. After the
retention period, its files return to the *pool* of spare chunk files.
"""

import os
from collections.abc import Callable
from pathlib import Path

from curve_storage.block.chunkserver.copyset import checkpoint
from curve_storage.block.chunkserver.copyset.checkpoint import CopysetMeta
from curve_storage.block.chunkserver.copyset.chunk_directory import PREFIX
from curve_storage.block.chunkserver.copyset.state_machine import Copyset, CopysetContext
from curve_storage.replica_server.copysets import Copysets
from curve_storage.system.atomic_file import fsync_directory, write_atomic


def create_directory(path: Path, group: int) -> None:
    """Durably create the directory of an empty copyset. Raise OSError on failure."""
    path.mkdir(parents=True, exist_ok=True)
    write_atomic(path / checkpoint.FILE, checkpoint.encode(CopysetMeta(group)))
    fsync_directory(path.parent)


class ChunkReplicas:
    """Creates and destroys the `Copyset` state machines for `replica_server.copysets`.

    The file pool, which has the spare chunk files, must be scanned before any copyset is loaded.
    """

    def __init__(self, context: CopysetContext) -> None:
        self._context = context

    def create(self, path: Path, group: int) -> None:
        create_directory(path, group)

    def load(self, path: Path, group: int) -> Copyset:
        return Copyset(path, group, self._context)

    async def end(self, machine: Copyset, move_directory: Callable[[], None]) -> None:
        """Close a replica and move its directory away, after any running checkpoint has finished."""
        async with machine.checkpoint_lock:
            machine.chunks.remove()
            machine.payloads.on_removed()
            self._context.with_deferred_writes.discard(machine)
            move_directory()

    def discard(self, path: Path) -> None:
        """Schedule the chunk files in a directory for return to the pool."""
        self._context.pool.released.discard(path)


class BlockCopysets(Copysets[Copyset]):
    """The registry of all copyset replicas on this chunkserver's disk."""

    def __init__(self, data: Path, context: CopysetContext, *, trash_retention: float) -> None:
        super().__init__(data, ChunkReplicas(context), trash_retention=trash_retention)
        self._context = context
        self.with_deferred_writes = context.with_deferred_writes
        """The copysets with committed writes that wait in memory for disk space."""

    def _free_spare_space(self) -> None:
        self._context.pool.delete_free_file()

    def count_chunk_files(self) -> int:
        """Count the chunk files in copysets and in the trash. Raise OSError on failure."""
        return sum(
            name.startswith(PREFIX)
            for parent in (self.root, self.trash)
            for directory in parent.iterdir()
            if directory.is_dir()
            for name in os.listdir(directory)
        )

    def groups_with_bad_blocks(self) -> set[int]:
        """Return the IDs of the Raft groups that have a chunk with known bad blocks."""
        # `files` knows the open chunk files. Each copyset remembers the bad blocks of its closed ones.
        closed = {group for group, copyset in self.by_group.items() if copyset.chunks.missing.in_closed_files}
        return self._context.files.groups_with_bad_blocks() | closed
