"""Tests for the space that pools take on real ext4, which must stay away from the kubelet's eviction thresholds."""

import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from curve_storage.block.chunkserver.config import ChunkFilesConfig
from curve_storage.block.chunkserver.disk.chunk_file import FILE_SIZE, ChunkFile
from curve_storage.block.chunkserver.disk.file_pool import ChunkPool
from curve_storage.block.chunkserver.disk.released_files import CHUNK_PREFIX, LAYER_PREFIX
from curve_storage.errors import ConfigError, NoSpace
from curve_storage.system import headroom
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, GiB, MiB

LOG_SIZE = 512 * MiB


@pytest.fixture
def disk(tmp_path: Path, real: SimpleNamespace) -> Iterator[Path]:
    """Provide an empty file system of 10 GiB. Its image stays sparse, because files are only allocated."""
    if not real.root:
        pytest.fail("this test mounts a file system: run it as root", pytrace=False)
    image = tmp_path / "image"
    root = tmp_path / "disk"
    root.mkdir()
    subprocess.run(["mkfs.ext4", "-q", "-m0", "-O", "^has_journal", image, "10G"], check=True, capture_output=True)
    subprocess.run(["mount", "-o", "loop,noinit_itable,nobarrier", image, root], check=True)
    yield root
    subprocess.run(["umount", root], check=True)
    image.unlink()


def available(disk: Path) -> float:
    """Return the fraction that the kubelet compares with its thresholds."""
    status = os.statvfs(disk)
    return status.f_bavail / status.f_blocks


def allocate(path: Path, size: int) -> None:
    path.parent.mkdir(exist_ok=True)
    with open(path, "ab") as file:
        os.posix_fallocate(file.fileno(), file.tell(), size)


def fill(disk: Path, left: float) -> None:
    """Take space as another program would, until the fraction `left` is available."""
    allocate(disk / "images", headroom.spare_bytes(disk, left))


def open_pool(disk: Path, size: str, name: str = "disk0") -> ChunkPool:
    config = ChunkFilesConfig(size=size, ready=1)
    pool = ChunkPool(disk / name / "pool", config, lambda error: None, log_size=LOG_SIZE)
    pool.scan(0)
    return pool


def settle(*pools: ChunkPool) -> None:
    while any([pool.step() for pool in pools]):
        pass


def grow_log(disk: Path, pool: ChunkPool, name: str = "disk0") -> None:
    for number in range(8):
        allocate(disk / name / "log" / str(number), LOG_SIZE // 8)
        settle(pool)


def test_percentage_refers_to_the_free_space_at_the_first_start(disk: Path) -> None:
    fill(disk, 0.8)
    expected = headroom.spare_bytes(disk, 0) // 2 // FILE_SIZE
    open_pool(disk, "50%").step()
    settle(pool := open_pool(disk, "50%"))
    assert pool.status().total == pool.status().target == pytest.approx(expected, abs=1)
    fill(disk, 0.16)
    assert open_pool(disk, "50%").status().usable == pool.status().usable
    (disk / "images").unlink()
    assert open_pool(disk, "50%").status().usable == pool.status().usable
    assert open_pool(disk, "51%").status().usable > 1.2 * pool.status().usable


@pytest.mark.parametrize("left", [0.5, 0.21])
def test_pool_grows_but_never_shrinks_when_the_file_system_is_enlarged(tmp_path: Path, disk: Path, left: float) -> None:
    fill(disk, 0.5)
    settle(pool := open_pool(disk, "50%"))
    before = pool.status().usable
    subprocess.run(["umount", disk], check=True)
    subprocess.run(["resize2fs", "-f", tmp_path / "image", "20G"], check=True, capture_output=True)
    subprocess.run(["mount", "-o", "loop,noinit_itable,nobarrier", tmp_path / "image", disk], check=True)
    fill(disk, left)
    settle(pool := open_pool(disk, "50%"))
    after = pool.status().usable
    assert after > 2 * before if left == 0.5 else after == before
    assert available(disk) > 0.2
    (disk / "images").unlink()
    assert open_pool(disk, "50%").status().usable == after


@pytest.mark.parametrize(("left", "size"), [(0.65, "50%"), (0.45, "50%"), (0.8, "95%"), (0.8, "auto")])
def test_pool_and_log_leave_a_fifth_of_a_shared_disk(disk: Path, left: float, size: str) -> None:
    fill(disk, left)
    pool = open_pool(disk, size)
    promised = pool.status().usable
    settle(pool)
    grow_log(disk, pool)
    assert pool.status().usable == pytest.approx(promised, abs=1) and not pool.status().message
    assert 0 < headroom.spare_bytes(disk, 0.2) < GiB + 2 * FILE_SIZE


def test_several_pools_share_the_space_and_report_what_they_got(disk: Path) -> None:
    fill(disk, 0.8)
    pools = {name: open_pool(disk, "50%", name) for name in "abc"}
    settle(*pools.values())
    for name, pool in pools.items():
        grow_log(disk, pool, name)
        status = pool.status()
        assert status.free == status.target == open_pool(disk, "50%", name).status().target > 50
    assert headroom.spare_bytes(disk, 0.2) > GiB - 2 * FILE_SIZE


def test_nearly_full_disk_is_refused(disk: Path) -> None:
    fill(disk, 0.25)
    with pytest.raises(ConfigError, match="20% must stay free"):
        open_pool(disk, "50%")


def test_growth_beyond_the_pool_stops_before_eviction(disk: Path) -> None:
    fill(disk, 0.4)
    settle(pool := open_pool(disk, "50%"))
    fill(disk, 0.19)
    size = pool.status().total
    with pytest.raises(NoSpace):
        for number in range(1000):
            pool.take_or_allocate(disk / f"chunk{number}")
    assert pool.status().total > size and available(disk) > 0.165
    assert not pool.reserve_for_layer(MiB)


def test_pool_regains_the_space_of_layers_on_a_disk_that_others_have_filled(disk: Path) -> None:
    fill(disk, 0.4)
    settle(pool := open_pool(disk, "50%"))
    before = pool.status().usable
    fill(disk, 0.16)
    for layers in (10 * FILE_SIZE, 0):
        pool.set_layer_bytes(layers)
        settle(pool)
    assert pool.status().usable == before and available(disk) > 0.159


def test_dedicated_disk_is_used_in_full_unless_it_is_the_nodes_own(disk: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(headroom, "_SYSTEM_FILES", (str(disk),))
        assert open_pool(disk, "95%").status().target * FILE_SIZE < 7 * GiB
    settle(open_pool(disk, "95%"))
    assert available(disk) < 0.06


def allocatable_bytes(disk: Path) -> int:
    """Return the free space according to ext4's allocator. Unlike `statvfs`, it omits what is set aside for files."""
    device = os.stat(disk).st_dev
    name = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}").resolve().name
    groups = Path("/proc/fs/ext4", name, "mb_groups").read_text()
    return BLOCK_SIZE * sum(int(free) for free in re.findall(r"^#\d+\s*: (\d+)", groups, re.MULTILINE))


@pytest.mark.parametrize("prefix", [LAYER_PREFIX, CHUNK_PREFIX])
def test_open_sparse_files_take_only_the_space_of_their_blocks(disk: Path, prefix: str) -> None:
    """Otherwise, scattered writes to a large volume exhaust a nearly empty disk, and a checkpoint's sync fails."""
    pool = ChunkPool(disk / "pool", ChunkFilesConfig(size=GiB, sparse=True), lambda error: None)
    pool.scan(0)
    settle(pool)
    before = allocatable_bytes(disk)
    files = []
    for chunk in range(16):
        path = disk / f"{prefix}{chunk:016x}"
        pool.take(path)
        file = ChunkFile(path, 1, chunk)
        files.append(file)
        for offset in range(0, CHUNK_SIZE, MiB):
            assert file.write(offset, b"x" * BLOCK_SIZE)
        # The kernel may write the pages back before the checkpoint.
        os.fdatasync(file.fd)
        os.fdatasync(file.flush().handle.fd)
    taken = before - allocatable_bytes(disk)
    # A failed assertion would keep the files open, and the file system could not be unmounted.
    del file, files
    assert taken < 4 * MiB
