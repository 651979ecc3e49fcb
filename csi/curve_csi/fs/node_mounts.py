"""The one mount that a node has of each file system, and the binds of it that pods get.

`<folder>/<file system>/mount` is made and served by the volume host. The kernel's mount table alone says who uses it,
so nothing is lost with this process or the node. It is given up by taking it out of that table, which needs neither
volume host nor cluster: the kernel then ends the connection, and the data process stores what is left and ends.

Nothing here touches a file of a mount but through a process with a deadline, and only empty folders are removed.
"""

from __future__ import annotations

import asyncio
import os
import stat
import tempfile
from collections import Counter
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from weakref import WeakValueDictionary

from curve_csi.fs.capabilities import ALWAYS
from curve_csi.fs.volume_id import VolumeId
from curve_csi.host import mounts
from curve_csi.host.commands import run
from curve_csi.host.volumehost_client import VolumeHost
from curve_storage.errors import CurveError, FailedPrecondition, NotFound, Unavailable
from curve_storage.fuse.mount import SHARED_TYPE
from curve_storage.proto import volumehost_pb2 as host
from curve_storage.system import mountinfo
from curve_storage.system.mountinfo import Mount
from curve_storage.telemetry import logs

SWEEP_EVERY = 60.0
_DEAD = (host.HEALTH_FAILED, host.HEALTH_FENCED)
_MOUNT = "mount"
log = logs.get("curve_csi.host.mounts")


def shows(mount: Mount, volume: VolumeId) -> bool:
    """Whether it is a mount of this volume, living or not."""
    return (
        mount.filesystem == SHARED_TYPE
        and mount.source.startswith(f"curve:{volume.filesystem}:")
        and mount.root.removesuffix("//deleted") == f"/{volume.tree}"
    )


class NodeMounts:
    """folder: the same path here and for the volume host, with mounts propagating in both directions."""

    def __init__(self, volumehost: VolumeHost, folder: Path) -> None:
        self._host = volumehost
        self._folder = folder.resolve()
        self._folder.mkdir(parents=True, exist_ok=True)
        self._folder.chmod(0o700)  # the claims below are open to everybody
        self._publishing: Counter[str] = Counter()
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    def of_pods(self, table: Iterable[Mount]) -> list[Mount]:
        return [mount for mount in table if not mount.target.is_relative_to(self._folder)]

    async def served(self, mount: Mount) -> host.Mount | None:
        """What the volume host knows of a mount or a bind of it. Raises Unavailable."""
        return next((each for each in await self._host.mounts() if mount.source.endswith(f":{each.id:016x}")), None)

    @asynccontextmanager
    async def using(self, filesystem: str) -> AsyncIterator[Mount]:
        """Its living mount, which stays at least until the end of the block. Raises CurveError."""
        self._publishing[filesystem] += 1
        try:
            async with self._locks.setdefault(filesystem, asyncio.Lock()):
                mount = await self._mount(filesystem)
            yield mount
        finally:
            self._publishing -= Counter([filesystem])
            await self.release(filesystem)

    async def _mount(self, filesystem: str) -> Mount:
        path = str(self._folder / filesystem / _MOUNT)
        if (present := mounts.at(path)) is not None:
            served = await self.served(present)
            if served is not None and served.health not in _DEAD:
                return present
            log.warning("a mount is dead; new pods get a new one", filesystem=filesystem)
            await mounts.detach(path)
        (self._folder / filesystem).mkdir(exist_ok=True)
        with suppress(FileExistsError):
            os.mkdir(path)
        await self._host.mount(filesystem, path)
        if (made := mounts.at(path)) is None:
            raise FailedPrecondition(
                "the volume host has mounted the file system, but that is not seen here",
                where=path,
                todo="Both need this folder with mountPropagation Bidirectional, on a shared mount of the node",
            )
        return made

    async def directory(self, mount: Mount, volume: VolumeId) -> str:
        """The path of a volume in the mount. Raises NotFound, Unavailable, DeadlineExceeded."""
        path = str(mount.target / volume.tree)
        found = await run(["env", "LC_ALL=C", "stat", "-c", "%f", path], deadline=mounts.DEADLINE, ok=(0, 1))
        if found.code and "No such file" not in found.err:
            raise Unavailable(found.err.strip(), where=str(volume), todo="It is tried again")
        if found.code or not stat.S_ISDIR(int(found.out, 16)):  # a symbolic link would lead out of the file system
            raise NotFound(
                f"file system {volume.filesystem} has no directory {volume.tree}",
                where=str(volume),
                todo="Check volumeHandle of the PersistentVolume",
            )
        return path

    async def bind(self, mount: Mount, volume: VolumeId, target: str, restrictions: frozenset[str]) -> None:
        """Within `using`. `target` never has it without its restrictions, and never anything else. Raises CurveError.

        So it is bound in a place between first: a remount does not propagate to the kubelet's namespace, but a bind of
        what was remounted does."""
        between = tempfile.mkdtemp(prefix="bind-", dir=mount.target.parent)
        await run(["mount", "--bind", str(mount.target / volume.tree), between], deadline=mounts.DEADLINE)
        if (bound := mounts.at(between)) is None or not shows(bound, volume):
            raise Unavailable("its directory has just been replaced", where=str(volume), todo="It is tried again")
        if restrictions:
            options = ",".join(["remount", "bind", *ALWAYS, *sorted(restrictions)])
            await run(["mount", "-o", options, between], deadline=mounts.DEADLINE)
        await run(["mount", "--bind", between, target], deadline=mounts.DEADLINE)

    async def release(self, filesystem: str) -> None:
        """Gives up what no pod uses. Never waits for a publish, which does this when it ends; what fails is left to
        `sweep`."""
        if self._publishing[filesystem]:
            return
        folder = self._folder / filesystem
        async with self._locks.setdefault(filesystem, asyncio.Lock()):
            try:
                table = mountinfo.mounts()
                mount = mountinfo.visible(folder / _MOUNT, table)
                used = mount is not None and any(each.device == mount.device for each in self.of_pods(table))
                for name in sorted(os.listdir(folder)):
                    if not self._publishing[filesystem] and not (used and name == _MOUNT):
                        await mounts.detach(str(folder / name))
                        mounts.remove_folder(str(folder / name))
                mounts.remove_folder(str(folder))
            except FileNotFoundError:
                return
            except (CurveError, OSError) as error:
                log.warning("a mount without users stays for now", filesystem=filesystem, reason=str(error))

    async def sweep(self) -> None:
        """Until cancelled: releases what a plugin before this one, or a call that was given up, has left."""
        while True:
            for filesystem in os.listdir(self._folder):
                await self.release(filesystem)
            await asyncio.sleep(SWEEP_EVERY)
