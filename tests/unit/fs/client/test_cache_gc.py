"""Test the cache that an unmounted mount leaves behind: its reuse, validation and eviction."""

import itertools
import os
import random
import shutil
from pathlib import Path
from typing import Any

import pytest

from curve_storage.fs.client.cache import cached_file, retained
from curve_storage.fs.client.cache.cache_directory import CacheLimits
from curve_storage.fs.client.cache.cached_file import CachedFile, CacheOwner, ContentStamp
from curve_storage.fs.client.cache.disk_cache import DiskCache
from curve_storage.fs.protocol.model import PIECE_SIZE, Inode
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.units import KiB, MiB
from curve_storage.volumehost.config import FileCacheConfig
from curve_storage.volumehost.fs.cache_gc import RetainedCacheCollector

DATA = random.Random(1).randbytes(5 * PIECE_SIZE + 77)
LIMITS = CacheLimits(64 * MiB, 0)
DAY = 86400


def inherit(world: Any, ended: int, session: int) -> Any:
    (directory := world.folder / f"mount{session}").mkdir()
    (world.folder / f"mount{ended}" / "cache").rename(directory / "cache")
    return world.mount(session)


def version(number: int, size: int) -> Inode:
    return Inode(7, 0, 0, 0, 1, 0, 0, 0, size, version=number, last_slice_seq=number, stored_bytes=size)


async def test_next_mount_reads_and_updates_retained_cache(world: Any) -> None:
    world.cache_size = LIMITS.size
    await world.mount(1).write(DATA, flags=os.O_DSYNC)
    second = inherit(world, 1, 2)
    await second.open()
    await second.write(b"new", 5, flags=os.O_DSYNC)
    third = inherit(world, 2, 3)
    for each in world.store.glob("*/*"):
        each.unlink()
    assert await third.read() == DATA[:5] + b"new" + DATA[8:]


@pytest.mark.parametrize("seed", range(4))
async def test_cache_with_torn_pages_after_power_loss_never_returns_wrong_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """Each piece, checksum, header and file size comes from a random moment.

    Any version may be the current one, because a journal may have been lost.
    """
    monkeypatch.setattr(cached_file, "_PAGE", 8)
    rng = random.Random(seed)
    directory = tmp_path / "cache"
    first = DiskCache(directory, LIMITS, CacheOwner("one", 1))
    contents = [b""]
    moments = [(b"", b"")]

    async def write(cache: DiskCache, number: int, start: int, data: bytes) -> bytes:
        new = contents[number][:start].ljust(start, b"\0") + data + contents[number][start + len(data) :]
        before, after = version(number, len(contents[number])), version(number + 1, len(new))
        await cache.on_written(before, after, [(start, start + len(data))], lambda at, size: new[at : at + size])
        return new

    for number, (start, size) in enumerate(
        [(0, 2 * PIECE_SIZE), (0, PIECE_SIZE), (PIECE_SIZE, 9), (2 * PIECE_SIZE, PIECE_SIZE + 5)]
    ):
        contents.append(await write(first, number, start, rng.randbytes(size)))
        moments.append(((directory / "7").read_bytes(), (directory / "7.sums").read_bytes()))
    first.stop()
    hits = 0
    for mount in range(2, 100):
        number = rng.randrange(1, len(moments))
        for kind, name, cuts in (
            (0, "7", range(0, 5 * PIECE_SIZE, PIECE_SIZE)),
            (1, "7.sums", (0, 56, 60, 64, 68, 72)),
        ):
            found = [moments[number if rng.random() < 0.8 else rng.randrange(len(moments))][kind] for _ in cuts]
            parts = [each[a:b].ljust(b - a, b"\0") for each, (a, b) in zip(found, itertools.pairwise(cuts))]  # noqa: B905
            (directory / name).write_bytes(b"".join(parts)[: len(found[-1])])
        cache = DiskCache(directory, LIMITS, CacheOwner("one", mount))
        content = contents[number]
        if rng.random() < 0.3:
            content = await write(cache, number, len(content) + 3, b"behind a hole")
            number = number + 1
        inode = version(number, len(content))
        for start in range(0, len(content), PIECE_SIZE) if rng.random() < 0.5 else ():
            piece = await cache.read(inode, start, min(start + PIECE_SIZE, len(content)))
            assert piece is None or piece == content[start : start + PIECE_SIZE]
        whole = await cache.read(inode, 0, inode.size)
        assert whole is None or whole == content
        hits += whole is not None
        cache.stop()
    assert 5 < hits < 90


async def test_stale_cache_data_past_end_of_file_does_not_appear_in_hole(tmp_path: Path) -> None:
    old, new = version(1, PIECE_SIZE), version(2, PIECE_SIZE + 9)
    await DiskCache(tmp_path, LIMITS, CacheOwner("one", 1)).on_written(
        None, old, [(0, PIECE_SIZE)], lambda _, size: DATA[:size]
    )
    (tmp_path / "7").write_bytes(DATA)
    cache = DiskCache(tmp_path, LIMITS, CacheOwner("one", 2))
    await cache.on_written(old, new, [(PIECE_SIZE + 8, PIECE_SIZE + 9)], lambda *_: b"x")
    assert await cache.read(new, 0, new.size) == DATA[:PIECE_SIZE] + bytes(8) + b"x"


@pytest.mark.parametrize("writes_first", [False, True])
async def test_cached_version_from_lost_journal_is_not_confused_with_another_mounts(
    world: Any, mount: Any, writes_first: bool
) -> None:
    lost = await mount(1)
    node = await lost.make(await lost.busy_in(b"busy"), b"file")
    await lost.behind.sync(node)
    lost.link.up.clear()
    mine = (await lost.write(node, b"mine")).inode
    lost.behind.stop()
    world.wait(20)
    other = await mount(2, take_leases=False)
    theirs = (await other.write(node, b"them")).inode
    assert ContentStamp.of(mine)[:4] == ContentStamp.of(theirs)[:4]
    # Pretend that the files are large enough to be cached.
    mine.size = theirs.size = len(DATA)
    directory = world.folder / "cache"
    await DiskCache(directory, LIMITS, CacheOwner("one", 1)).on_written(
        None, mine, [(0, len(DATA))], lambda a, n: DATA[a : a + n]
    )
    cache = DiskCache(directory, LIMITS, CacheOwner("one", 3))
    if writes_first:
        before = theirs
        theirs = (await other.write(node, b"more")).inode
        theirs.size = len(DATA)
        await cache.on_written(before, theirs, [(0, 4)], lambda *_: b"more")
    assert await cache.read(theirs, PIECE_SIZE, 2 * PIECE_SIZE) is None


@pytest.mark.parametrize("knows_before", [False, True])
async def test_mount_does_not_update_cached_version_from_its_own_lost_journal(
    tmp_path: Path, knows_before: bool
) -> None:
    """This happens when a restarted data process finds the journal damaged."""
    lost = version(1, len(DATA))
    real = version(1, len(DATA))
    after = version(2, len(DATA))
    lost.version_lease = 5
    await DiskCache(tmp_path, LIMITS, CacheOwner("one", 1)).on_written(
        None, lost, [(0, len(DATA))], lambda a, n: DATA[a : a + n]
    )
    cache = DiskCache(tmp_path, LIMITS, CacheOwner("one", 1))
    await cache.on_written(real if knows_before else None, after, [(0, 4)], lambda *_: b"more")
    assert await cache.read(after, PIECE_SIZE, 2 * PIECE_SIZE) is None


def leave(tmp_path: Path, filesystem: str, mount: int, wall: int, files: int = 1) -> Path:
    retained.claim(tmp_path / "nothing", filesystem, cache := tmp_path / "cache")
    for node in range(files):
        (cache / str(node)).write_bytes(b"%d" % (mount % 10) * 96 * KiB)
        (cache / f"{node}.sums").write_bytes(bytes(4 * KiB))
        for name in (str(node), f"{node}.sums"):
            os.utime(cache / name, (node, node))
    retained.retain(tmp_path / "shelf", cache, mount, wall)
    shutil.rmtree(cache, ignore_errors=True)
    return tmp_path / "shelf" / f"{wall}-{mount:016x}"


def test_retained_cache_goes_to_one_mount_of_identical_file_system(tmp_path: Path) -> None:
    this = retained.filesystem_identity(pb.Filesystem(id=1, name="shared", prefix="shared-01"))
    namesake = retained.filesystem_identity(pb.Filesystem(id=1, name="shared", prefix="shared-02"))
    leave(tmp_path, this, 1, 999)
    leave(tmp_path, this, 2, 1000)
    leave(tmp_path, this, 3, 1001, files=0)
    got = []
    for name, filesystem in (("a", namesake), ("b", this), ("b", this), ("c", this), ("d", this)):
        retained.claim(tmp_path / "shelf", filesystem, tmp_path / name)
        got.append((tmp_path / name / "0").exists() and (tmp_path / name / "0").read_bytes()[:1])
    assert got == [False, b"2", b"2", b"1", False]


async def test_file_that_is_read_at_once_is_counted_and_reused_by_the_next_mount(tmp_path: Path) -> None:
    inode = version(1, len(DATA))
    cache = DiskCache(tmp_path, LIMITS, CacheOwner("one", 1))
    await cache.fill_and_wait(inode, 0, DATA)
    assert cache.used == sum(512 * each.stat().st_blocks for each in tmp_path.iterdir())
    assert await DiskCache(tmp_path, LIMITS, CacheOwner("one", 2)).read(inode, 0, inode.size) == DATA


def test_new_file_ignores_checksums_that_a_power_loss_has_left_without_data(tmp_path: Path) -> None:
    (tmp_path / f"7{cached_file.CHECKSUM_SUFFIX}").write_bytes(b"\xff" * 5000)
    assert CachedFile(tmp_path / "7", CacheOwner(), new=True).count_cached(0, len(DATA)) == 0


async def test_cache_files_of_another_file_system_are_ignored(tmp_path: Path) -> None:
    inode = version(1, len(DATA))
    await DiskCache(tmp_path, LIMITS, CacheOwner("one", 1)).on_written(
        None, inode, [(0, len(DATA))], lambda a, n: DATA[a : a + n]
    )
    shutil.copytree(tmp_path, tmp_path / "copy")
    assert await DiskCache(tmp_path, LIMITS, CacheOwner("one", 2)).read(inode, 0, 9) == DATA[:9]
    assert await DiskCache(tmp_path / "copy", LIMITS, CacheOwner("other", 2)).read(inode, 0, 9) is None


@pytest.mark.parametrize(
    ("limits", "left"),
    [
        ({}, ["0", "1", "2", "0", "1", "2"]),
        ({"keep": 2 * DAY}, ["0", "1", "2"]),
        ({"size": 450 * KiB}, ["2", "0", "1", "2"]),
        ({"size": 250 * KiB}, ["1", "2"]),
        ({"free": 1.0}, []),
    ],
)
def test_retained_caches_are_evicted_by_age_size_and_free_space(tmp_path: Path, limits: Any, left: list[str]) -> None:
    caches = [leave(tmp_path, "one", 1, DAY, 3), leave(tmp_path, "other", 2, 3 * DAY, 3)]
    RetainedCacheCollector(tmp_path / "shelf", FileCacheConfig(**{"free": 0, **limits})).trim(4 * DAY)
    assert [each.name for cache in caches for each in sorted(cache.glob("?"))] == left
    assert len(retained.list_caches(tmp_path / "shelf")) == -(-len(left) // 3)
