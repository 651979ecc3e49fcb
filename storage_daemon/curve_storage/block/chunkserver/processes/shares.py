"""Divide a disk's chunk files among its processes, before they start.

`chunk_files.size` is the size of the whole disk, and a process's *share* is the number of chunk files that it may have.
Shares are equal, unless a process stores too much for that, as the first one does after the number of processes was
increased. It then gets a larger share. The MDS moves replicas to the others, so the next start evens them out.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from curve_storage.block.chunkserver.config import ChunkServerConfig
from curve_storage.block.chunkserver.copyset.chunk_directory import PREFIX
from curve_storage.block.chunkserver.disk import pool_size
from curve_storage.block.chunkserver.disk.chunk_file import FILE_SIZE
from curve_storage.block.chunkserver.disk.free_files import FreeFiles
from curve_storage.block.chunkserver.disk.free_space import FreeSpace
from curve_storage.block.chunkserver.disk.pool_size import PoolSize
from curve_storage.block.chunkserver.disk.released_files import LAYER_PREFIX
from curve_storage.errors import ConfigError
from curve_storage.units import format_size

_STAT_BLOCK_BYTES = 512


class _Holdings(NamedTuple):
    """What one process has on the disk. `used` is in chunk files, and includes the space of its snapshots' layers."""

    used: int
    free: FreeFiles


def divide(total: int, used: Sequence[int]) -> list[int]:
    """Return each process's share of `total` chunk files, given how many it uses.

    Each keeps what it uses, and gets at least half of an equal part of the free files.
    """
    least_free = max(0, total - sum(used)) // (2 * len(used))
    shares = [0] * len(used)
    fullest_first = sorted(range(len(used)), key=lambda index: -used[index])
    for done, index in enumerate(fullest_first):
        equal = (total - sum(shares)) // (len(used) - done)
        shares[index] = max(equal, used[index] + least_free, pool_size.MIN_FILES)
    return shares


def assign(config: ChunkServerConfig, directories: Sequence[Path]) -> list[PoolSize]:
    """Return the share of the process in each data directory, and delete the free chunk files that exceed it.

    The directories must be locked.

    Raises:
        ConfigError: The disk is too small for so many processes.
        OSError: The disk cannot be read or changed.
    """
    holdings = [_find_holdings(each, sparse=config.chunk_files.sparse) for each in directories]
    disk = _size_of_disk(config, files=sum(each.used + _count_free(each.free) for each in holdings))
    if disk.files < pool_size.MIN_FILES * config.processes:
        raise ConfigError(
            f"cannot divide the disk among {config.processes} processes: it has only "
            f"{format_size(max(0, disk.files) * FILE_SIZE)} for chunk files",
            where=str(config.data),
            todo="Increase chunk_files.size, or reduce log.max_size, which each process needs",
        )
    shares = divide(disk.files, [each.used for each in holdings])
    for each, share in zip(holdings, shares, strict=True):
        for _ in range(each.used + _count_free(each.free) - share):
            each.free.delete_one()
    return [replace(disk, files=share) for share in shares]


def _count_free(files: FreeFiles) -> int:
    return files.free_count + files.dirty_count


def _find_holdings(data: Path, *, sparse: bool) -> _Holdings:
    free = FreeFiles(data / "pool", sparse=sparse)
    free.scan()
    chunks = 0
    layer_bytes = 0
    for path in (*data.glob("copysets/*/*"), *data.glob("trash/*/*")):
        if path.name.startswith(PREFIX):
            chunks += 1
        elif path.name.startswith(LAYER_PREFIX):
            layer_bytes += path.stat().st_blocks * _STAT_BLOCK_BYTES
    return _Holdings(used=chunks + layer_bytes // FILE_SIZE, free=free)


def _size_of_disk(config: ChunkServerConfig, *, files: int) -> PoolSize:
    """Return the number of chunk files for all processes together, which have `files` at present."""
    setting = config.chunk_files.size
    if isinstance(setting, int):
        return PoolSize(str(setting), setting // FILE_SIZE, is_shared=False)
    # The stored size is the one for a single process, so it stays valid when processes are added.
    root = config.data / "pool"
    size = pool_size.load(root)
    if size is None or pool_size.is_outdated(root, size, setting):
        space = FreeSpace(root, config.log.max_size)
        space.scan()
        size = pool_size.calculate(
            root, setting, before=size, files=files, log_bytes=space.log_bytes(), log_size=space.log_size
        )
        pool_size.store(root, size)
    further_logs = (config.processes - 1) * config.log.max_size
    return replace(size, files=size.files - further_logs // FILE_SIZE)
