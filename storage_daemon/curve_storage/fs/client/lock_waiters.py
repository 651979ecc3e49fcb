"""Keep the places of a mount's blocking lock requests in the metaservers' queues, and learn when it is their turn.

A *waiter* is a blocking request that has found its lock taken. `locks` calls `add` for it, and waits for its *turn*,
when the metaserver sees no more conflict. The turn does not grant the lock. `locks` must request it again, and calls
`wait_again` if that fails.

A *partition* is a part of the file system's metadata, and is identified here by one inode number, `partition_ino`. The
mount lists all its waiters in a partition in one long poll, whose reply names those whose turn it is. Whenever the list
changes, the mount sends a new poll, which ends the previous one. `fs.metaserver.lock_queues` is the server side.
"""

import asyncio
import errno
import itertools
import os
from collections import defaultdict
from dataclasses import dataclass, field
from typing import Final

from curve_storage.errors import CurveError
from curve_storage.fs.client.filesystem import Filesystem
from curve_storage.fs.protocol.model import FileLock, partition_ino_of
from curve_storage.fs.protocol.requests.locks import LockWaiter, WatchLocks

MAX_WAITERS_PER_QUOTA_DIR: Final = 1024
"""Limits the work that the programs of one PVC on one node can cause for a metaserver."""
_MAX_POLLS_IN_FLIGHT: Final = 2
"""One poll that is open at the leader, and the one that replaces it."""


@dataclass(eq=False)
class Waiter:
    """A blocking lock request that began at the monotonic time `started`.

    Attributes:
        turn: Set when the lock should be requested again, or when the wait has failed with `error`.
    """

    id: int
    ino: int
    quota_dir: int
    lock: FileLock
    started: float
    turn: asyncio.Event = field(default_factory=asyncio.Event)
    error: Exception | None = None

    async def wait_for_turn(self) -> None:
        """Wait until the lock should be requested again. Raises OSError or CurveError if the poll has failed."""
        await self.turn.wait()
        if self.error is not None:
            raise self.error


@dataclass
class _PartitionState:
    """The waiters in one partition, by ID. `has_changed` says that the present list has not been sent yet."""

    waiters: dict[int, Waiter] = field(default_factory=dict)
    polls_in_flight: int = 0
    has_changed: bool = False


class LockWaiters:
    """The lock waiters of one mount."""

    def __init__(self, filesystem: Filesystem) -> None:
        self._filesystem = filesystem
        self._ids = itertools.count(1)
        self._partitions: defaultdict[int, _PartitionState] = defaultdict(_PartitionState)

    def add(self, ino: int, lock: FileLock, started: float) -> Waiter:
        """Queue a request that began at the monotonic time `started`. The caller must `remove` it afterwards.

        Raises ENOLCK if the file's quota directory has too many waiters.
        """
        with self._filesystem.using(ino) as file:
            quota_dir = 0 if file.content.inode is None else file.content.inode.quota_dir
        waiters = self._partitions[partition_ino_of(ino)].waiters
        if sum(each.quota_dir == quota_dir for each in waiters.values()) >= MAX_WAITERS_PER_QUOTA_DIR:
            raise OSError(errno.ENOLCK, os.strerror(errno.ENOLCK))
        waiter = Waiter(next(self._ids), ino, quota_dir, lock, started)
        waiters[waiter.id] = waiter
        self._on_changed(waiter)
        return waiter

    def wait_again(self, waiter: Waiter) -> None:
        """Record that a waiter has not got its lock in its turn. It keeps its place."""
        waiter.turn.clear()
        self._on_changed(waiter)

    def remove(self, waiter: Waiter) -> None:
        """Take a waiter out of the queue, because it has its lock, has failed or was cancelled."""
        del self._partitions[partition_ino_of(waiter.ino)].waiters[waiter.id]
        self._on_changed(waiter)

    def _on_changed(self, waiter: Waiter) -> None:
        partition_ino = partition_ino_of(waiter.ino)
        self._partitions[partition_ino].has_changed = True
        self._start_poll_if_needed(partition_ino)

    def _start_poll_if_needed(self, partition_ino: int) -> None:
        state = self._partitions[partition_ino]
        lacks_poll = bool(state.waiters) and not state.polls_in_flight
        if lacks_poll or (state.has_changed and state.polls_in_flight < _MAX_POLLS_IN_FLIGHT):
            state.has_changed = False
            state.polls_in_flight += 1
            self._filesystem.start(self._poll(partition_ino, state))

    async def _poll(self, partition_ino: int, state: _PartitionState) -> None:
        """Send the list of waiters, wake those whose turn it is, and start the next poll."""
        now = self._filesystem.clock.monotonic()
        # The last two fields are the milliseconds waited so far, and whether the waiter already knows of its turn.
        listed = [
            LockWaiter(each.id, each.ino, each.lock, int((now - each.started) * 1000), each.turn.is_set())
            for each in state.waiters.values()
        ]
        try:
            reply = await self._filesystem.metadata.query_partition(partition_ino, WatchLocks(listed))
        except (OSError, CurveError) as error:
            # The client has already retried whatever can be retried. The waiters end, and remove themselves.
            for waiter in state.waiters.values():
                waiter.error = error
                waiter.turn.set()
            return
        finally:
            state.polls_in_flight -= 1
        for waiter_id in reply.turns:
            if waiter_id in state.waiters:
                state.waiters[waiter_id].turn.set()
        self._start_poll_if_needed(partition_ino)
