"""The directory `<group>.incoming`, in which a replica collects the chunk files of a Raft snapshot until its commit.

The replica keeps running during the transfer. The transfer can therefore be aborted at any `await`, or be overtaken by
log entries from a new leader, and the two `check_` methods detect that.
"""

import asyncio
import os

from curve_storage.block.chunkserver.copyset.chunk_directory import (
    PREFIX,
)
from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.block.chunkserver.disk.chunk_file import (
    FileHandle,
)
from curve_storage.errors import Aborted
from curve_storage.replica_server.snapshot_install import INCOMING

MAX_OPEN_LAYERS = 512
"""The most received layer files that are open at a time. A *layer* has a chunk's writes after a volume's snapshot."""


class IncomingDirectory:
    """The received chunk files of one transfer.

    Attributes:
        index: The snapshot's log index, or 0 until the first piece of a chunk has arrived.
        handles: The received files that are open and not synced yet, by name.
        closed_layers: The names of the received layer files that have been synced and closed.
    """

    def __init__(self, copyset: Copyset) -> None:
        self._copyset = copyset
        self.path = copyset.path.with_name(copyset.path.name + INCOMING)
        # An earlier, unfinished transfer may have left the directory behind.
        self.discard()
        self.path.mkdir(parents=True)
        self.index = 0
        self.handles: dict[str, FileHandle] = {}
        self.closed_layers: set[str] = set()
        self.is_aborted = False

    def discard(self) -> None:
        """Remove the directory. Its chunk files are recycled in the background."""
        self._copyset.context.pool.released.discard(self.path)

    async def close_layers_if_many(self) -> None:
        """Sync and close the received layer files if many are open. Raises OSError.

        Every chunk can have a layer for each snapshot, so a copyset may have more of them than a process can open.
        """
        # PREFIX is the prefix of ordinary chunk files.
        layers = {name: handle for name, handle in self.handles.items() if not name.startswith(PREFIX)}
        if len(layers) >= MAX_OPEN_LAYERS:
            for name, handle in layers.items():
                await asyncio.get_running_loop().run_in_executor(self._copyset.context.io, os.fsync, handle.fd)
                self.check_not_aborted()
                # A handle closes its file with its last reference.
                del self.handles[name]
                self.closed_layers.add(name)

    def check_not_aborted(self) -> None:
        """Raise Aborted if this snapshot was aborted, since a new one may already be using the same directory."""
        if self.is_aborted:
            raise Aborted("the Raft snapshot was aborted", where=self.path.name, todo="Send the snapshot again")

    def check_not_overtaken(self) -> None:
        """Raise Aborted if the replica has applied entries beyond the snapshot's index.

        A new leader with a longer log may have sent the missing entries. The local chunks are then newer than the
        incoming ones.
        """
        if self._copyset.applied > self.index:
            raise Aborted(
                "the Raft snapshot is obsolete: log replication has overtaken it",
                where=self.path.name,
                todo="No action is required",
            )


def chunk_id_of(name: str) -> int:
    """Return the chunk ID in a chunk file's name."""
    return int(name[len(PREFIX) :], 16)
