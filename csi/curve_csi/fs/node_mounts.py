"""Manage a node's single mount of each file system, and the bind mounts that pods get from it.

The volume host creates and serves `<directory>/<file system>/mount`. The kernel's mount table is the only record of who
uses it, so no state is lost if this process or the node restarts. To release the mount, the driver removes it from that
table, which needs neither the volume host nor the cluster. The kernel then closes the FUSE connection, and the data
process flushes its writes and exits.

This module accesses files on a mount only through subprocesses with a timeout, and removes only empty directories.
"""

import asyncio
import os
import stat
import tempfile
from collections import Counter
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from weakref import WeakValueDictionary

from curve_csi.fs.capabilities import FIXED_OPTIONS
from curve_csi.fs.exclusive_volumes import ExclusiveVolumes
from curve_csi.fs.volume_id import VolumeId
from curve_csi.host import mounts
from curve_csi.host.commands import run
from curve_csi.host.volumehost_client import VolumeHostClient
from curve_storage.aio.repeat import repeat
from curve_storage.errors import CurveError, FailedPrecondition, Unavailable
from curve_storage.fuse.mount import SHARED_TYPE
from curve_storage.proto import volumehost_pb2 as host
from curve_storage.system import mountinfo
from curve_storage.system.mountinfo import Mount
from curve_storage.telemetry import logs

SWEEP_INTERVAL = 60.0
"""Seconds between checks for unused mounts."""
_DEAD = (host.HEALTH_FAILED, host.HEALTH_FENCED)
_MOUNT = "mount"
log = logs.get("curve_csi.host.mounts")


def is_mount_of(mount: Mount, volume: VolumeId) -> bool:
    """Return whether a mount table entry is a mount of this volume, even a dead one."""
    return (
        mount.filesystem == SHARED_TYPE
        and mount.source.startswith(f"curve:{volume.filesystem}:")
        # The kernel appends "//deleted" if the directory has been removed.
        and mount.root.removesuffix("//deleted") == f"/{volume.directory}"
    )


class NodeMounts:
    """Manages this node's one FUSE mount of each file system, from which pods get bind mounts.

    `directory` must have the same path here and in the volume host, with bidirectional mount propagation.
    """

    def __init__(self, volumehost: VolumeHostClient, directory: Path, node: str) -> None:
        self._host = volumehost
        self._directory = directory.resolve()
        self._directory.mkdir(parents=True, exist_ok=True)
        # The volumes below this directory are accessible to every user, so the directory itself must not be.
        self._directory.chmod(0o700)
        self.exclusive = ExclusiveVolumes(node, self._directory, _MOUNT)
        # The number of open `using` contexts for each file system, one for each NodePublishVolume call in progress.
        self._publishing: Counter[str] = Counter()
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    def pod_mounts(self, table: Iterable[Mount]) -> list[Mount]:
        """Return the mounts that are outside the driver's own directory, which includes those of pods."""
        return [mount for mount in table if not mount.target.is_relative_to(self._directory)]

    async def host_status(self, mount: Mount) -> host.Mount | None:
        """Return the volume host's status of a FUSE mount or of a bind mount of it, or None if it does not serve it.

        Raises Unavailable if the volume host cannot be reached.
        """
        # The source in the mount table is curve:FILESYSTEM:ID, with the mount's ID in hex.
        return next((each for each in await self._host.mounts() if mount.source.endswith(f":{each.id:016x}")), None)

    @asynccontextmanager
    async def using(self, filesystem: str) -> AsyncIterator[Mount]:
        """Mount the file system on this node if necessary, and yield the mount.

        It is kept while the context is open, and is unmounted afterwards unless a pod uses it. Raises CurveError.
        """
        self._publishing[filesystem] += 1
        try:
            async with self._locks.setdefault(filesystem, asyncio.Lock()):
                mount = await self._mount(filesystem)
            yield mount
        finally:
            # Subtracting a Counter also drops the key when its count reaches zero.
            self._publishing -= Counter([filesystem])
            await self.release(filesystem)

    async def _mount(self, filesystem: str) -> Mount:
        path = str(self._directory / filesystem / _MOUNT)
        if (present := mounts.mount_at(path)) is not None:
            served = await self.host_status(present)
            if served is not None and served.health not in _DEAD:
                return present
            log.warning(
                "the node's mount of a file system is dead; creating a new one for new pods", filesystem=filesystem
            )
            await mounts.detach(path)
        (self._directory / filesystem).mkdir(exist_ok=True)
        with suppress(FileExistsError):
            os.mkdir(path)
        await self._host.mount(filesystem, path)
        if (created := mounts.mount_at(path)) is None:
            raise FailedPrecondition(
                "the volume host has mounted the file system, but the mount is not visible to the CSI plugin",
                where=path,
                todo="Mount this directory in both containers with mountPropagation Bidirectional, from a shared "
                "mount of the node",
            )
        return created

    @asynccontextmanager
    async def open_volume(self, mount: Mount, volume: VolumeId) -> AsyncIterator[Mount]:
        """Bind-mount a volume at a private path while the context is open, and yield that mount. Call it in `using`.

        Pods can replace any directory on the volume's path with a symbolic link at any time. The private path is
        verified to be the volume and cannot be redirected, so use it for every access.

        Raises NotFound, Unavailable or another CurveError.
        """
        await self._require_directory(mount, volume)
        path = tempfile.mkdtemp(prefix="bind-", dir=mount.target.parent)
        try:
            await run(["mount", "--bind"], mount.target / volume.directory, path, deadline=mounts.COMMAND_TIMEOUT)
            if (bound := mounts.mount_at(path)) is None or not is_mount_of(bound, volume):
                raise Unavailable(
                    "the volume's directory was replaced while it was being mounted",
                    where=str(volume),
                    todo="The operation is retried automatically",
                )
            yield bound
        finally:
            # While this bind mount exists, the node keeps its exclusive access to the volume. It is therefore removed
            # here instead of in `release`, which other calls can postpone. If this fails, `release` tries again.
            with suppress(CurveError):
                await mounts.detach(path)
                mounts.remove_mount_point(path)

    async def _require_directory(self, mount: Mount, volume: VolumeId) -> None:
        """Raise NotFound unless every name on the volume's path is a directory, and not a symbolic link to one."""
        path = mount.target
        for name in volume.directory.split("/"):
            path /= name
            found = await run(["env", "LC_ALL=C", "stat", "-c", "%f"], path, deadline=mounts.COMMAND_TIMEOUT, ok=(0, 1))
            if found.code and "No such file" not in found.err:
                raise Unavailable(found.err.strip(), where=str(volume), todo="The operation is retried automatically")
            if found.code or not stat.S_ISDIR(int(found.out, 16)):
                raise volume.not_found_error()

    async def bind(self, intermediate: str, target: str, restrictions: frozenset[str]) -> None:
        """Bind-mount a volume at a pod's `target`, with restrictions such as `ro`. Raises CurveError.

        `intermediate` is the private path of the volume that `open_volume` provides. The target must never expose
        the volume without its restrictions, so they are applied first. A remount does not propagate to the kubelet's
        mount namespace, but a bind of the remounted path does.
        """
        if restrictions:
            options = ",".join(["remount", "bind", *FIXED_OPTIONS, *sorted(restrictions)])
            await run(["mount", "-o", options], intermediate, deadline=mounts.COMMAND_TIMEOUT)
        await run(["mount", "--bind"], intermediate, target, deadline=mounts.COMMAND_TIMEOUT)

    async def release(self, filesystem: str) -> None:
        """Give up what no pod uses: this node's mount of a file system, or else its exclusive access to volumes."""
        await self._unmount_unused(filesystem)
        self.exclusive.release_unused()

    async def _unmount_unused(self, filesystem: str) -> None:
        """Unmount this node's mount of a file system if no pod uses it, and remove leftover temporary bind mounts.

        If a NodePublishVolume call is in progress, do nothing, because it calls this again when it finishes. Failures
        are left to `sweep`.
        """
        if self._publishing[filesystem]:
            return
        directory = self._directory / filesystem
        async with self._locks.setdefault(filesystem, asyncio.Lock()):
            try:
                table = mountinfo.mounts()
                needed = self._needed_paths(directory, table)
                # The FUSE mount goes first. If it stayed without its markers, nothing would release its volumes.
                for name in sorted(os.listdir(directory), key=lambda name: name != _MOUNT):
                    # A NodePublishVolume call may have begun during an earlier await, so check again for each name.
                    if not self._publishing[filesystem] and directory / name not in needed:
                        await mounts.detach(str(directory / name))
                        mounts.remove_mount_point(str(directory / name))
                mounts.remove_mount_point(str(directory))
            except FileNotFoundError:
                return
            except (CurveError, OSError) as error:
                log.warning(
                    "failed to remove an unused mount; retrying later", filesystem=filesystem, reason=str(error)
                )

    def _needed_paths(self, directory: Path, table: list[Mount]) -> set[Path]:
        """Return the mounts in a file system's private directory that must stay while no volume is being published.

        If a pod uses the FUSE mount, these are that mount and its *markers*, the bind mounts by which
        `ExclusiveVolumes` remembers the volumes that only this node may write to. Otherwise nothing stays, and the
        unmount also ends that exclusive access. Anything else in the directory is left over from `open_volume` or from
        a dead mount.
        """
        mount = mountinfo.find_topmost(directory / _MOUNT, table)
        if mount is None or not any(each.device == mount.device for each in self.pod_mounts(table)):
            return set()
        return {each.target for each in [mount, *self.exclusive.markers(table)] if each.device == mount.device}

    async def sweep(self) -> None:
        """Periodically release the unused mounts that an earlier plugin process or a cancelled call left behind."""
        failure = "failed to look for unused mounts; retrying"
        await repeat("unused mounts", self._release_unused, interval=SWEEP_INTERVAL, log=log, failure=failure)

    async def _release_unused(self) -> None:
        for filesystem in os.listdir(self._directory):
            await self.release(filesystem)
