"""Test the disk cache of a real mount."""

import os
import random
import subprocess
from pathlib import Path

import pytest

from curve_storage.units import MiB
from tests.integration.fs.cluster import FsPlayground, MountedFilesystem, until

pytestmark = [pytest.mark.etcd, pytest.mark.root, pytest.mark.timeout(400)]

DATA = random.Random(1).randbytes(MiB + 12345)


def folder_of(files: FsPlayground, mount: Path) -> Path:
    states = (files.playground.layout().host_root / "mounts").glob("*/state.json")
    return next(state.parent for state in states if f'"{mount}"' in state.read_text())


def read_uncached(path: Path) -> bytes:
    file = os.open(path, os.O_DIRECT)
    try:
        return os.pread(file, 8 * MiB, 0)
    finally:
        os.close(file)


def test_full_cache_disk_causes_misses_but_never_wrong_data(files: FsPlayground, mounted: MountedFilesystem) -> None:
    disk = folder_of(files, mounted.one) / "cache"
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4m", "cache", disk], check=True)
    try:
        *paths, last = (mounted.one / f"cached{number}" for number in range(6))
        for path in paths:
            path.write_bytes(DATA)
        assert not (disk / str(paths[0].stat().st_ino)).exists() and os.statvfs(disk).f_bavail * 4096 > 0.09 * 4 * MiB
        (mounted.other / paths[-1].name).write_bytes(DATA * 5)
        assert paths.pop().read_bytes() == DATA * 5

        def crowded_out() -> bool:
            """Fill the cache disk. This needs repeating, because evictions may free enough space to cache a file."""
            subprocess.run(["dd", "if=/dev/zero", f"of={disk}/other", "oflag=append", "conv=notrunc", "status=none"])
            return os.listdir(disk) == ["other"] and not os.statvfs(disk).f_bavail

        until(crowded_out)
        last.write_bytes(DATA)
        assert all(read_uncached(path) == DATA for path in [*paths, last])
    finally:
        subprocess.run(["umount", "--lazy", disk], check=True)
