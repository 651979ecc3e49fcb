"""Let one node at a time write to a ReadWriteOnce or ReadWriteOncePod volume.

Kubernetes enforces that only for volumes that it attaches. Here, the node's mount acquires exclusive access to the
volume's directory at the metaservers instead (see `curve_storage.fs.protocol.requests.exclusive_access`). It keeps the
access until it releases it, is unmounted or is fenced.

The kernel's mount table is the only record on the node, so a restarted plugin continues where the last one stopped. A
*marker* is a private bind mount of a volume. It exists from before the access is requested until after its release, and
is the path through which both are done. The access is released once the volume has no other writable bind mount.

A release waits for the cluster, so it runs in the background, and a pod can always terminate.
"""

import asyncio
import os
import tempfile
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple
from weakref import WeakValueDictionary

import msgspec

from curve_csi.fs import exclusive_xattr
from curve_csi.fs.volume_id import VolumeId
from curve_csi.host import mounts
from curve_csi.host.commands import run
from curve_storage.aio.tasks import TaskSet
from curve_storage.errors import CurveError, FailedPrecondition
from curve_storage.fs.protocol.requests.exclusive_access import XATTR, ExclusiveHolder
from curve_storage.system import mountinfo
from curve_storage.system.mountinfo import Mount
from curve_storage.telemetry import logs
from curve_storage.telemetry.claims import IN_USE_ON_NODE
from curve_storage.untrusted import printable, shell_word

_MARKER_PREFIX = "exclusive-"
log = logs.get("curve_csi.host.mounts")


class _Directory(NamedTuple):
    """A directory of one FUSE mount, which all its bind mounts have in common."""

    device: tuple[int, int]
    root: str


def _directory_of(mount: Mount) -> _Directory:
    return _Directory(mount.device, mount.root)


class ExclusiveVolumes:
    """Acquires and releases this node's exclusive access to volumes.

    Args:
        node: The name of this node.
        private: The directory that has a subdirectory for each file system, with its FUSE mount and its markers.
        mount_name: The name of the FUSE mount in such a subdirectory.
    """

    def __init__(self, node: str, private: Path, mount_name: str) -> None:
        self._node = node
        self._private = private
        self._mount_name = mount_name
        # A lock exists only while an acquisition or a release is in progress or waiting.
        self._locks: WeakValueDictionary[_Directory, asyncio.Lock] = WeakValueDictionary()
        self._releasing: set[Path] = set()
        self._tasks = TaskSet()

    def markers(self, table: Iterable[Mount]) -> list[Mount]:
        """Return the markers in a mount table."""
        return [each for each in table if self._is_private(each) and each.target.name.startswith(_MARKER_PREFIX)]

    def _is_private(self, mount: Mount) -> bool:
        return mount.target.parent.parent == self._private

    async def acquire(self, volume: VolumeId, source: Mount) -> None:
        """Acquire exclusive access to a volume, unless this node has it already.

        `source` is a private, writable bind mount of the volume. It must remain until the pod's mount exists.

        Raises FailedPrecondition if another mount has the access, or another CurveError.
        """
        directory = _directory_of(source)
        async with self._locks.setdefault(directory, asyncio.Lock()):
            if directory not in map(_directory_of, self.markers(mountinfo.mounts())):
                marker = tempfile.mkdtemp(prefix=_MARKER_PREFIX, dir=source.target.parent)
                await run(["mount", "--bind"], source.target, marker, deadline=mounts.COMMAND_TIMEOUT)
            command = exclusive_xattr.command(XATTR, acquire_for=self._node)
            refusal = await run(command, source.target, deadline=mounts.COMMAND_TIMEOUT)
        if refusal.data:
            raise _in_use_error(volume, msgspec.json.decode(refusal.data, type=ExclusiveHolder), self._node)

    def release_unused(self) -> None:
        """Start to release the volumes that no pod of this node writes to. The next call retries a failure."""
        table = mountinfo.mounts()
        written = self._written_directories(table)
        for marker in self.markers(table):
            if _directory_of(marker) not in written and marker.target not in self._releasing:
                self._releasing.add(marker.target)
                self._tasks.spawn(self._release(marker))

    def _written_directories(self, table: list[Mount]) -> set[_Directory]:
        """Return the directories that have a writable bind mount, for a pod or for a call that is publishing them."""
        return {
            _directory_of(each)
            for each in table
            if not each.read_only
            and not (self._is_private(each) and each.target.name.startswith((_MARKER_PREFIX, self._mount_name)))
        }

    async def _release(self, marker: Mount) -> None:
        directory = _directory_of(marker)
        try:
            async with self._locks.setdefault(directory, asyncio.Lock()):
                # The volume may have been published again, or the whole file system unmounted, in the meantime.
                table = mountinfo.mounts()
                if marker not in table or directory in self._written_directories(table):
                    return
                await run(exclusive_xattr.command(XATTR, acquire_for=None), marker.target, deadline=None)
                await mounts.detach(str(marker.target))
                mounts.remove_mount_point(str(marker.target))
        except (CurveError, OSError) as error:
            # If the marker is gone, the file system has been unmounted, which releases the access too.
            if mounts.mount_at(str(marker.target)) is not None:
                log.warning(
                    "failed to release a ReadWriteOnce volume, so no other node can use it yet; retrying later",
                    filesystem=marker.target.parent.name,
                    directory=marker.root,
                    reason=str(error),
                )
        finally:
            self._releasing.discard(marker.target)


def _in_use_error(volume: VolumeId, holder: ExclusiveHolder, this_node: str) -> FailedPrecondition:
    node = printable(os.fsdecode(holder.node))
    cause = f"cannot mount the volume for writing: {IN_USE_ON_NODE} {node}"
    mount_id = f"{holder.mount:016x}"
    fence_now = (
        "To fence that mount now, which discards the unsynced writes of all its pods, run: "
        f"kubectl curve fs release {shell_word(volume.filesystem)} {shell_word(mount_id)}"
    )
    if node == this_node:
        cause += ", by an earlier mount"
        todo = f"Wait, which can take a minute after a reboot, and delete the pods with a dead mount. {fence_now}"
    elif not holder.alive:
        cause += ", which does not respond"
        todo = f"If that node has failed, delete its pods with this PVC with --force, and Curve fences it. {fence_now}"
    else:
        todo = (
            "Wait until its pods on that node have ended. "
            "If a rolling update keeps such a pod, give the Deployment the strategy Recreate. "
            "If none is left, look there for a process that still has a file of this file system open"
        )
    return FailedPrecondition(cause, where=str(volume), todo=todo)
