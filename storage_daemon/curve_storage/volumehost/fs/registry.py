"""The registry of all file system mounts on this node.

A mount stays registered until it has been removed completely. One that is already unmounted may still be flushing its
writes, so a path can have several entries. A mount is *defunct* if it has neither a mount point nor a data process, as
after a reboot. Its removal leaves its disk cache for the next mount of the same file system.

The MDS also has a record of each mount, which the data process normally *releases* when it finishes. If it could not,
the registry does that in the background. The removed mount leaves an empty file with the suffix `UNRELEASED`, which
records that duty across restarts.
"""

import asyncio
import secrets
import shutil
from collections.abc import Callable
from pathlib import Path

from curve_storage.aio.repeat import StopRepeating, repeat
from curve_storage.aio.tasks import TaskSet
from curve_storage.clock import Clock
from curve_storage.errors import CurveError, FailedPrecondition, InvalidArgument, NotFound, Unavailable
from curve_storage.proto import filesystems_pb2
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.telemetry import logs
from curve_storage.untrusted import shell_word
from curve_storage.volumehost.config import VolumeHostConfig
from curve_storage.volumehost.fs import mount_state
from curve_storage.volumehost.fs.cache_gc import RetainedCacheCollector
from curve_storage.volumehost.fs.mount import FileMount
from curve_storage.volumehost.fs.mount_state import UNRELEASED, MountState
from curve_storage.volumehost.ipc.client import KeeperClient
from curve_storage.volumehost.supervisor.warm_spare import WarmSpare

_log = logs.get("mounts")
_RETRY_INTERVAL = 5.0
"""Seconds between attempts to release a mount at the MDS."""
_MDS_TIMEOUT = 5.0
_PREDECESSOR_WAIT_SECONDS = 10.0
"""Seconds that a new mount waits for the removal of lost mounts of the same file system."""


class MountRegistry:
    """Creates, resumes and removes the file system mounts of this node.

    The `mds` argument returns the MDS client, and raises CurveError if none is configured.
    """

    def __init__(
        self, config: VolumeHostConfig, keeper: KeeperClient, clock: Clock, mds: Callable[[], MdsClient]
    ) -> None:
        self.by_id: dict[int, FileMount] = {}
        self.spare = WarmSpare(config.root, "curve_storage.volumehost.filesystem_process")
        """The data process that is started in advance for the next mount or restart, once the node has a mount."""
        self._config = config
        self._keeper = keeper
        self._clock = clock
        self._mds = mds
        self._releases = TaskSet()
        self._trimming: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Resume all mounts of the previous volume host, and log each one that fails."""
        self._trimming = asyncio.create_task(
            RetainedCacheCollector(self._config.caches, self._config.file_cache).run(self._clock)
        )
        # The name of a mount's directory, and of its `UNRELEASED` file, is its ID as 16 hex digits.
        for note in self._config.mounts.glob("[0-9a-f]" * 16 + UNRELEASED):
            self._release_in_background(int(note.stem, 16))
        for directory in sorted(self._config.mounts.glob("[0-9a-f]" * 16)):
            try:
                state = mount_state.load(directory)
                if state is None:
                    shutil.rmtree(directory)
                    continue
                mount = self._add(state)
                async with mount.lock:
                    await mount.resume()
            except (CurveError, OSError) as error:
                _log.error(
                    "failed to resume a mount after a restart of the volume host",
                    folder=str(directory),
                    reason=str(error),
                )
        if self.by_id:
            self.spare.start()

    async def stop(self) -> None:
        """Stop supervising the mounts. Their data processes continue to serve I/O."""
        self.spare.close()
        self._releases.cancel()
        if self._trimming is not None:
            self._trimming.cancel()
        for mount in list(self.by_id.values()):
            await mount.stop_supervising()

    async def mount(self, filesystem: str, path: str, *, read_only: bool) -> FileMount:
        """Mount a file system at `path`, or return the identical mount that is already there.

        Raises:
            FailedPrecondition: Another file system, or the same one in another mode, is mounted at `path`.
            CurveError: The data process could not open the file system.
        """
        if (
            not path.startswith("/")
            or Path(path).is_relative_to(self._config.root)
            or self._config.root.is_relative_to(path)
        ):
            raise InvalidArgument(
                f"cannot mount at {path!r}: the path is relative or overlaps the volume host's root directory",
                todo="Choose the absolute path of a directory",
            )
        # A repeated call for a known path skips this check, and therefore works without the MDS.
        if not self._mounts_at(path):
            await self._refuse_to_hide_store(filesystem, path)
        # Wait only if a new mount is certain to be created, because no entry for this path is mounted anywhere.
        # `find_mounts` lists an entry's mount points in the kernel, including bind mounts at other paths.
        if not any(existing.find_mounts() for existing in self._mounts_at(path)):
            await self._wait_for_predecessors(filesystem)
        for existing in self._mounts_at(path):
            async with existing.lock:
                if not any(each.target == Path(path) for each in existing.find_mounts()):
                    # This one is already unmounted from `path`, and is removed automatically when it has finished.
                    continue
                if existing.is_removing:
                    raise Unavailable(
                        "cannot mount at this path: an earlier mount is still being removed",
                        where=path,
                        todo="Try again",
                    )
                if (existing.state.filesystem, existing.state.read_only) != (filesystem, read_only):
                    how = " read-only" if existing.state.read_only else ""
                    raise FailedPrecondition(
                        f"cannot mount at this path: {existing.state.filesystem} is mounted there{how}",
                        where=path,
                        todo=f"Unmount it first: curve fs umount {shell_word(path)}",
                    )
                return existing
        mount = self._add(MountState(secrets.randbits(63) or 1, filesystem, path, read_only))
        async with mount.lock:
            await mount.mount()
        _log.info("mounted a file system", filesystem=filesystem, path=path, mount=mount.state.name)
        return mount

    async def _wait_for_predecessors(self, filesystem: str) -> None:
        """Wait until the file system's defunct mounts on this node are removed, so that a new one can reuse a cache.

        Returns after _PREDECESSOR_WAIT_SECONDS even if some remain.
        """
        until = self._clock.monotonic() + _PREDECESSOR_WAIT_SECONDS
        while self._clock.monotonic() < until and any(
            each.state.filesystem == filesystem and each.is_defunct for each in self.by_id.values()
        ):
            await asyncio.sleep(0.05)

    async def _refuse_to_hide_store(self, filesystem: str, path: str) -> None:
        """Raise InvalidArgument if a mount at `path` would hide the directory that holds the file system's objects.

        The data process would deadlock on its own mount, and block the file system's other mounts on this node too.
        """
        known = await self._mds().filesystems.Get(filesystems_pb2.NameRequest(name=filesystem), timeout=_MDS_TIMEOUT)
        if Path(known.store, known.prefix).is_relative_to(path):
            raise InvalidArgument(
                f"a mount at this path would hide the file system's object store directory, {known.store}",
                where=path,
                todo="Choose another directory",
            )

    async def unmount(self, path: str, *, force: bool) -> None:
        """Unmount all Curve file systems at `path`. Raises NotFound, and the errors of `FileMount.unmount`."""
        if not (found := self._mounts_at(path)):
            raise NotFound("no Curve file system is mounted at this path", where=path, todo="See `curve fs mounts`")
        for mount in reversed(found):
            async with mount.lock:
                # The mount may have been removed while this call was waiting.
                if mount.state.id in self.by_id:
                    await mount.unmount(force=force)

    def _mounts_at(self, path: str) -> list[FileMount]:
        return [each for each in self.by_id.values() if each.state.path == path]

    def _add(self, state: MountState) -> FileMount:
        mount = self.by_id[state.id] = FileMount(
            self._config, self._keeper, self._clock, self.spare, state, self._on_mount_removed
        )
        return mount

    def _on_mount_removed(self, mount: FileMount) -> None:
        self.by_id.pop(mount.state.id, None)
        _log.info("unmounted a file system", filesystem=mount.state.filesystem, path=mount.state.path)
        if not mount.released:
            self._release_in_background(mount.state.id)

    def _release_in_background(self, mount_id: int) -> None:
        self._releases.spawn(self._release(mount_id))

    async def _release(self, mount_id: int) -> None:
        """Unregister a mount at the MDS, because its data process exited without doing so.

        This retries until it succeeds. The maintenance worker then ends the mount's session at the metaservers.
        """

        async def release() -> None:
            await self._mds().filesystems.ReleaseMount(filesystems_pb2.ReleaseRequest(mount_id=mount_id))
            (self._config.mounts / f"{mount_id:016x}{UNRELEASED}").unlink(missing_ok=True)
            raise StopRepeating

        await repeat(
            "mount release",
            release,
            interval=_RETRY_INTERVAL,
            log=_log,
            failure="failed to tell the MDS that a file system was unmounted; retrying",
        )
