"""A file system whose claim (a directory with a quota) and object store can be filled by a test."""

import errno
import os
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from curve_storage.units import KiB, MiB
from tests.integration.fs.cluster import FsPlayground, until

STORE_SIZE = 512 * MiB


@dataclass(frozen=True)
class Claim:
    """A directory with a quota.

    `mounts` are the two mount points, `paths` the claim's directory in each, and `store` the tmpfs with the objects.
    """

    files: FsPlayground
    filesystem: str
    mounts: tuple[Path, Path]
    paths: tuple[Path, Path]
    store: Path

    def kill_data_process(self, side: int) -> None:
        self.files.kill(self.files.data_process(self.mounts[side]))

    @contextmanager
    def full(self, what: str, free: int = 64 * KiB) -> Iterator[None]:
        """Leaves only `free` bytes in the "claim" or in the "store" while the block runs."""
        if what == "store":
            done = threading.Event()

            def keep_full() -> None:
                while not done.wait(0.2):
                    self._shrink_store(free)

            self._shrink_store(free)
            # Keep shrinking, because garbage collection frees space in the meantime.
            shrinking = threading.Thread(target=keep_full)
            shrinking.start()
            try:
                yield
            finally:
                done.set()
                shrinking.join()
                self.resize_store(STORE_SIZE, check=True)
            return
        filler = self.paths[0] / "filler"
        with filler.open("wb", buffering=0) as file:
            try:
                while (excess := _free_quota(self.paths[0]) - free) > 0:
                    file.write(os.urandom(min(excess, 4 * MiB)))
                    os.fsync(file.fileno())
            except OSError as error:
                # A running database may take the last bytes first.
                if error.errno != errno.ENOSPC:
                    raise
        try:
            yield
        finally:
            filler.unlink()
        until(lambda: all(_available(path) > free + MiB for path in self.paths))

    def _shrink_store(self, free: int) -> None:
        usage = os.statvfs(self.store)
        # The remount fails if a writer has used more space in the meantime.
        if usage.f_bfree * usage.f_frsize > free:
            self.resize_store((usage.f_blocks - usage.f_bfree) * usage.f_frsize + free, check=False)

    def resize_store(self, size: int, *, check: bool) -> None:
        subprocess.run(["mount", "-o", f"remount,size={size}", self.store], check=check)


def _free_quota(path: Path) -> int:
    """Return the unused bytes of a claim's quota, regardless of the free space in the object store."""
    usage = os.statvfs(path)
    return usage.f_bfree * usage.f_frsize


def _available(path: Path) -> int:
    usage = os.statvfs(path)
    return usage.f_bavail * usage.f_frsize


@contextmanager
def claim(files: FsPlayground, name: str, size: str) -> Iterator[Claim]:
    """Creates the file system `name` with a claim of `size`, such as "4Mi", and mounts it twice."""
    store = files.folder / f"{name}-store"
    store.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={STORE_SIZE}", "store", store], check=True)
    try:
        with files.made(name, store=str(store)) as mounted:
            files.curve("fs", "quota", name, "--directory", "claim", "--size", size)
            mounts = (mounted.one, mounted.other)
            yield Claim(files, name, mounts, (mounted.one / "claim", mounted.other / "claim"), store)
    finally:
        subprocess.run(["umount", "--lazy", store], check=True)
