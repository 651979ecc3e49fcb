"""Manage a metaserver's replica directories, and report the state of its disk in heartbeats.

A metaserver may keep its data on the node's own boot disk, from which the kubelet evicts pods when it gets too full.
The replicas may use such a disk until only the fraction `headroom.MIN_FREE` is free. A healthy node often has less than
that because of unused container images, so the replicas may always grow by a small *allowance*, counted from their size
when the disk last had that much free. Once both are used up, the disk *lacks headroom*.

For example, a node's disk of 100 GiB must keep 17 GiB free, and has an allowance of 1 GiB:

    Free      Replicas   Base    Room for growth
    20 GiB    5 GiB      5 GiB   3 GiB, until 17 GiB are free
    16 GiB    5.4 GiB    5 GiB   0.6 GiB, the rest of the allowance
    15.4 GiB  6 GiB      5 GiB   none, so the disk lacks headroom
"""

import asyncio
import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from curve_storage.clock import Clock
from curve_storage.errors import CurveError
from curve_storage.fs.metadata.ops.store_space import NEARLY_FULL_PERCENT
from curve_storage.fs.metaserver import raft_snapshot
from curve_storage.fs.metaserver import state_machine as machine
from curve_storage.fs.metaserver.state_machine import MetadataStateMachine, ReplicaContext
from curve_storage.fs.protocol.model import MAX_INT64
from curve_storage.proto import mds_pb2
from curve_storage.replica_server.copysets import Copysets
from curve_storage.replica_server.disk.errors import disk_failed
from curve_storage.replica_server.disk.health import DiskHealth
from curve_storage.replica_server.store import DiskUsage
from curve_storage.system import headroom
from curve_storage.system.atomic_file import TEMPORARY, fsync_directory, write_atomic
from curve_storage.units import MiB

_BASE_FILE: Final = "size-with-headroom"
"""Keeps `MetaStore._base`, so that a restart neither renews the allowance for growth nor takes it away."""
_BASE_PRECISION: Final = 16 * MiB
"""That file is rewritten only when the value has changed by more than this many bytes."""


class MetadataReplicaFactory:
    """Creates, opens and removes metadata replicas on behalf of `replica_server.copysets`."""

    def __init__(self, context: ReplicaContext) -> None:
        self._context = context
        self._open: dict[Path, MetadataStateMachine] = {}

    def create(self, path: Path, group: int) -> None:
        path.mkdir()
        fresh = path / (raft_snapshot.DATABASE + TEMPORARY)
        machine.create(fresh, self._context.cache)
        os.rename(fresh, path / raft_snapshot.DATABASE)
        fsync_directory(path)
        fsync_directory(path.parent)

    def load(self, path: Path, group: int) -> MetadataStateMachine:
        self._open[path] = loaded = MetadataStateMachine(path, self._context)
        return loaded

    async def end(self, machine: MetadataStateMachine, move_directory: Callable[[], None]) -> None:
        """Close a replica and move its directory away, once no worker thread uses its database."""
        async with machine.busy:
            self._close(machine.path)
            move_directory()

    def discard(self, path: Path) -> None:
        self._close(path)
        raft_snapshot.discard(path)

    def _close(self, path: Path) -> None:
        if (found := self._open.pop(path, None)) is not None:
            found.close()

    def close(self) -> None:
        """Close all replicas. Call it only after the worker threads have stopped."""
        for path in list(self._open):
            self._close(path)


def _pressure(used: int, capacity: int, allowance: int) -> int:
    """Return the percentage that is used of the disk's *margin*, which is normally the last 15% of its capacity.

    For example, if the margin is 15 GiB and 6 GiB are left, the pressure is 60.
    """
    # A healthy boot disk often has only the allowance left, which can be far less than 15% of large replicas. It must
    # not count as nearly full, so the margin is at most half of the allowance.
    margin = min(capacity * (100 - NEARLY_FULL_PERCENT) // 100, allowance // 2)
    if not margin:
        return 0
    percent_left = 100 * (capacity - used) // margin
    return max(0, 100 - percent_left)


class MetaStore:
    """The capacity and health of a metaserver's disk. Implements the protocol in `replica_server.store`.

    The disk counts as full when fewer than `reserve` bytes are free, or when it lacks headroom.

    Attributes:
        lacks_headroom: Whether the disk is the node's own, and more metadata would bring it near the eviction of pods.
        pressure: 0 unless the disk is nearly full. It then rises to 100 as the remaining space is used. Under
            pressure, the quota directories with the most metadata may no longer grow (see the module `pressure`).
        is_node_disk: Whether the disk is the node's own.
    """

    def __init__(
        self, data: Path, copysets: Copysets[MetadataStateMachine], disk: DiskHealth, reserve: int, clock: Clock
    ) -> None:
        self._data = data
        self._copysets = copysets
        self._disk = disk
        self._reserve = reserve
        self._clock = clock
        self.is_node_disk = headroom.is_node_disk(data)
        self._base = 0
        """The size of the replicas when the node's disk last had `headroom.MIN_FREE`."""
        with suppress(OSError, ValueError):
            self._base = int((data / _BASE_FILE).read_bytes()) if self.is_node_disk else 0
        self._saved_base = self._base
        self._measure()

    def _measure(self) -> None:
        """Update the usage. The disk may be shared, so the capacity is the replicas' size plus usable free space."""
        self.used = sum(each.kv_store.size() for each in self._copysets.by_group.values())
        try:
            free = shutil.disk_usage(self._data).free
            if self.is_node_disk:
                self._update_base()
                room = headroom.room_for_database(self._data, growth=self.used - self._base)
                allowance = headroom.allowance(self._data)
            else:
                # The replicas may take all free space, and no allowance limits the margin in `_pressure`.
                room = free
                allowance = MAX_INT64
        except OSError as error:
            raise disk_failed(error, self._data) from error
        self.lacks_headroom = self.is_node_disk and not room
        self.full = free < self._reserve or self.lacks_headroom
        self.capacity = self.used + max(0, min(room, free - self._reserve))
        self.pressure = _pressure(self.used, self.capacity, allowance)

    def _update_base(self) -> None:
        """Let the base follow the replicas' size while the disk has enough free, so the whole allowance is left."""
        # `used` is 0 until the replicas have been loaded, which must not replace the base from before the restart.
        if self.used and headroom.spare_bytes(self._data, headroom.MIN_FREE) > 0:
            self._base = self.used

    def usage(self) -> DiskUsage:
        state, message = self._disk.state()
        if self.full and state == mds_pb2.DISK_STATE_NORMAL:
            limit = f"{headroom.MIN_FREE:.0%} of the node's disk" if self.lacks_headroom else "the reserve"
            state = mds_pb2.DISK_STATE_FULL
            message = f"free space is below {limit}; requests that add metadata are refused"
        # Round the capacity to 64 MiB, so that small fluctuations do not prevent unchanged heartbeats from being
        # skipped.
        return DiskUsage(state, message, self.capacity - self.capacity % (64 * MiB), self.used)

    async def housekeeping(self) -> None:
        self._measure()
        if abs(self._base - self._saved_base) > _BASE_PRECISION:
            with suppress(OSError):
                await asyncio.to_thread(write_atomic, self._data / _BASE_FILE, b"%d" % self._base)
                self._saved_base = self._base
        # Close the idle point-in-time views of the databases, from which dumps and checks of a file system read.
        for each in self._copysets.by_group.values():
            each.exports.expire(self._clock.monotonic())
        if any(self._copysets.trash.iterdir()):
            # Deleting the table files of a large replica takes seconds.
            await asyncio.to_thread(self._copysets.empty_trash, self._clock.monotonic(), urgent=self.full)

    def failed(self, error: CurveError) -> None:
        self._disk.failed(error)
