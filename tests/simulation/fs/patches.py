"""Extend `runtime.patches` for metaservers and mounts: RocksDB, the object store, /dev/fuse and more disk calls."""

import errno
import io
import mmap
import os
import shutil
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest

from curve_storage.consensus.api import CheckpointPolicy
from curve_storage.fs.client import local_locks
from curve_storage.fs.client.cache import cached_file, disk_cache
from curve_storage.fs.client.data import slice_ranges
from curve_storage.fs.client.meta import access_grant
from curve_storage.fs.client.read_cache import cache as read_cache
from curve_storage.fs.client.read_cache import lease as read_lease
from curve_storage.fs.client.read_cache import policy as read_policy
from curve_storage.fs.client.write_behind import (
    acquisition,
    client,
    entry_fetching,
    lease,
    lease_policy,
    lease_table,
    tree_walks,
)
from curve_storage.fs.metadata.ops import read_leases
from curve_storage.fs.metaserver import (
    daemon,  # noqa: F401  # Only modules that are already loaded get patched.
    kv_store,
    state_machine,
)
from curve_storage.fs.mount import mount  # noqa: F401
from curve_storage.fs.protocol.requests import read_leases as read_requests
from curve_storage.fuse import threads
from curve_storage.objectstore import direct_writer
from curve_storage.system import headroom
from curve_storage.units import BLOCK_SIZE
from tests.simulation.fs import database
from tests.simulation.fs.history import NEVER
from tests.simulation.fs.object_servers import patch_servers
from tests.simulation.fs.store import RecordedDirectWriter, RecordedRemoteStore
from tests.simulation.fs.workers import patch_maintenance
from tests.simulation.runtime.disk import MOUNTS, PAGE, Directory, File, SimPath, close
from tests.simulation.runtime.loop import RUNNING, OneThread
from tests.simulation.runtime.operating_system import SimOs
from tests.simulation.runtime.patches import simulated

_JIFFY = 4_000_000
"""The resolution of file timestamps, in nanoseconds."""


class NodeOs(SimOs):
    """A simulated `os` that also supports file times and the FUSE devices in `world.devices`."""

    SIMULATED = (
        "pwrite", "pwritev", "write", "writev", "readv", "fstat", "ftruncate", "utime", "open", "stat", "scandir",
    )  # fmt: skip

    def __init__(self, world: Any) -> None:
        super().__init__(world.rng)
        self._devices = world.devices
        self._times: dict[File, int] = {}

    def pwrite(self, fd: int, data: Any, offset: int) -> int:
        done = super().pwrite(fd, data, offset)
        assert RUNNING.process is not None
        self._times[self._open(fd)] = int(RUNNING.process.wall() * 1e9) // _JIFFY * _JIFFY
        return done

    def write(self, fd: int, data: Any) -> int:
        return self._devices[fd].write(bytes(data)) if fd in self._devices else super().write(fd, data)

    def writev(self, fd: int, buffers: Any) -> int:
        # This call comes from `FuseSession.extend_size`. The simulated kernel caches no sizes, so it only returns the
        # expected error.
        if isinstance(buffers[-1], mmap.mmap):
            raise OSError(errno.EFAULT, os.strerror(errno.EFAULT))
        return self.write(fd, b"".join(buffers))

    def readv(self, fd: int, buffers: Any) -> int:
        return self._devices[fd].read(buffers)

    def fstat(self, fd: int) -> Any:
        file = self._file(fd)
        time = self._times.get(file, 0)
        return SimpleNamespace(st_size=file.size, st_blocks=8 * len(file.pages), st_mtime_ns=time, st_mtime=time / 1e9)

    def utime(self, fd: int, times: tuple[float, float] | None = None, ns: tuple[int, int] = (0, 0)) -> None:
        self._times[self._file(fd)] = ns[1] if times is None else int(times[1] * 1e9)

    def ftruncate(self, fd: int, size: int) -> None:
        file = self._file(fd)
        if size < file.size:
            last = file.read(size - size % PAGE, size % PAGE)
            file.pages = {number: page for number, page in file.pages.items() if number < size // PAGE}
            file.write(size - size % PAGE, last)
        file.size = size

    def open(self, path: Any, flags: int, mode: int = 0o777) -> int:
        return super().open(SimPath(path), flags, mode)

    def stat(self, path: Any) -> Any:
        path = SimPath(path)
        return SimpleNamespace(st_blocks=8 * len(getattr(MOUNTS[path.parts[1]].get(path), "pages", ())))

    def scandir(self, path: SimPath) -> Any:
        entries = [SimpleNamespace(name=each.name, path=each, stat=partial(self.stat, each)) for each in path.iterdir()]
        return nullcontext(iter(entries))

    def _open(self, fd: int) -> File:
        assert RUNNING.process is not None
        return MOUNTS[RUNNING.process.name].handles[fd]  # type: ignore[return-value]


def _remove_tree(path: SimPath, ignore_errors: bool = False) -> None:
    if ignore_errors and not path.exists():
        return
    for each in list(path.iterdir()):
        _remove_tree(each) if isinstance(MOUNTS[path.parts[1]].get(each), Directory) else each.unlink()
    path.rmdir()


def _opened(for_writing: Any) -> Any:
    return lambda path, mode="r", **_: io.BytesIO(path.read_bytes()) if mode == "rb" else for_writing(path, mode)


def _disk_usage(path: SimPath) -> Any:
    found = os.statvfs(path)
    return SimpleNamespace(free=found.f_bavail * found.f_frsize, total=found.f_blocks * found.f_frsize)


@contextmanager
def simulated_files(world: Any) -> Iterator[None]:
    """Run metaservers and mounts on the simulated machines of `world`, and pass each applied command to its ledger."""
    # This patch is never undone, like that of `os.close`, because files may be garbage-collected after the run.
    cached_file.CachedFile.__del__.__defaults__ = (close,)
    apply = state_machine.MetadataStateMachine.apply

    def watched(self: Any, index: int, term: int, header: bytes, payload: memoryview) -> Any:
        result = apply(self, index, term, header, payload)
        world.ledger.applied(self, index, header, payload, getattr(result, "result", result))
        return result

    install = state_machine.MetadataStateMachine._install

    async def counted(self: Any, incoming: SimPath) -> None:
        await install(self, incoming)
        world.counts["dumps installed"] += 1

    answer = read_cache.ReadCache.answer

    def answered(self: Any, ino: int, query: Any) -> Any:
        reply = answer(self, ino, query)
        world.counts["cached replies"] += reply is not None
        return reply

    prefetch_listings = read_cache.ReadCache._prefetch_listings

    async def prefetched_listings(self: Any, directory: int) -> bool:
        has_fetched = await prefetch_listings(self, directory)
        world.counts["prefetched listings"] += has_fetched
        return has_fetched

    on_lease_reply = acquisition.LeaseAcquirer._on_reply

    def counted_lease_reply(self: Any, context: Any, reply: Any, *more: Any) -> bool:
        world.counts["inodes leased in advance"] += len(reply.ahead)
        return on_lease_reply(self, context, reply, *more)

    save_locks = local_locks._save

    def saved_locks(table: Any, held: Any) -> bool:
        world.counts["delegated lock requests"] += 1
        return save_locks(table, held)

    take_locks = local_locks.LocalLocks._take_and_return

    def taken_locks(self: Any, request: Any, table: Any) -> Any:
        world.history.local_locks.append(world.history.begin(self._metadata.session, "local locks", request.ino))
        return take_locks(self, request, table)

    remove_saved_locks = local_locks.LocalLocks._remove_file

    def removed_saved_locks(self: Any, ino: int) -> None:
        for period in world.history.local_locks:
            if (period.mount, period.arguments, period.done) == (self._metadata.session, (ino,), NEVER):
                period.done = world.history.now()
        remove_saved_locks(self, ino)

    def cpu_time_if_runnable(thread: int) -> float | None:
        return 0.0 if any(device.is_runnable(thread) for device in world.devices.values()) else None

    with simulated(world), pytest.MonkeyPatch.context() as patch, warnings.catch_warnings():
        # Killed processes leave coroutines behind that never started.
        warnings.filterwarnings("ignore", "coroutine .* was never awaited")
        disk = NodeOs(world)
        for name in disk.SIMULATED:
            patch.setattr(os, name, _inside(getattr(disk, name), getattr(os, name)))
        patch.setattr(SimPath, "open", _opened(SimPath.open))
        patch.setattr(shutil, "rmtree", _remove_tree)
        patch.setattr(shutil, "disk_usage", _disk_usage)
        patch.setattr(headroom, "is_node_disk", lambda path: False)
        patch.setattr(threads, "cpu_time_if_runnable", cpu_time_if_runnable)
        patch.setattr(kv_store, "Rdict", database.Database)
        patch.setattr(kv_store, "WriteBatch", database.Batch)
        patch.setattr(kv_store, "ReadOptions", database.Bounds)
        patch.setattr(
            state_machine, "_PACE", CheckpointPolicy(after_bytes=1 << 20, after_seconds=world.checkpoint_seconds)
        )
        patch.setattr(state_machine.MetadataStateMachine, "apply", watched)
        patch.setattr(state_machine.MetadataStateMachine, "_install", counted)
        patch.setattr(disk_cache, "ThreadPoolExecutor", OneThread)
        patch.setattr(access_grant, "open_store", lambda location, *_: world.open_store(location))
        patch.setattr(access_grant, "ObjectServerClient", RecordedRemoteStore)
        patch.setattr(access_grant, "DirectWriter", RecordedDirectWriter)
        patch.setattr(RecordedRemoteStore, "_record", world.store, raising=False)
        # The simulated files are small.
        patch.setattr(slice_ranges, "MIN_DIRECT_LENGTH", 0)
        patch.setattr(direct_writer, "MIN_DIRECT_SIZE", BLOCK_SIZE)
        patch_servers(patch)
        patch_maintenance(patch, world)
        lease_modules = acquisition, client, entry_fetching, lease, lease_policy, lease_table, tree_walks
        _override(patch, world.lease_settings, *lease_modules)
        _override(patch, world.read_lease_settings, read_cache, read_lease, read_policy, read_leases, read_requests)
        _override(patch, world.local_lock_settings, local_locks)
        patch.setattr(local_locks, "_save", saved_locks)
        patch.setattr(local_locks.LocalLocks, "_take_and_return", taken_locks)
        patch.setattr(local_locks.LocalLocks, "_remove_file", removed_saved_locks)
        patch.setattr(acquisition.LeaseAcquirer, "_on_reply", counted_lease_reply)
        patch.setattr(read_cache.ReadCache, "answer", answered)
        patch.setattr(read_cache.ReadCache, "_prefetch_listings", prefetched_listings)
        yield


def _override(patch: pytest.MonkeyPatch, settings: dict[str, float], *modules: ModuleType) -> None:
    """Override each named constant in every one of the given modules that defines it."""
    unknown = settings.keys() - {name for module in modules for name in vars(module)}
    assert not unknown, f"these lease settings do not exist in the product: {unknown}"
    for module in modules:
        for name in settings.keys() & vars(module).keys():
            patch.setattr(module, name, settings[name])


def _inside(simulated: Any, other: Any) -> Any:
    """Use the simulated function only inside a simulated process.

    Python needs the real one, for example for tracebacks.
    """
    return lambda *given, **named: (other if RUNNING.process is None else simulated)(*given, **named)
