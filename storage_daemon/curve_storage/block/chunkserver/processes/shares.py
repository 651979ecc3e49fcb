"""Count a disk's chunk files before its processes start, and give each its first share (see `disk.share`).

`chunk_files.size` is the size of the whole disk.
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
from curve_storage.block.chunkserver.disk.share import DiskFiles, Share
from curve_storage.errors import ConfigError
from curve_storage.units import format_size

_STAT_BLOCK_BYTES = 512


class _Holdings(NamedTuple):
    """What one process has on the disk. `used` is in chunk files, and includes the space of its snapshots' layers."""

    used: int
    free: FreeFiles


def assign(config: ChunkServerConfig, directories: Sequence[Path]) -> list[Share]:
    """Return the share of the process in each data directory, and delete the free chunk files that exceed it.

    The directories must be locked.

    Raises:
        ConfigError: The disk is too small for so many processes.
        OSError: The disk cannot be read or changed.
    """
    holdings = [_find_holdings(each, sparse=config.chunk_files.sparse) for each in directories]
    existing = [each.used + _count_free(each.free) for each in holdings]
    disk = _size_of_disk(config, files=sum(existing))
    if disk.files < pool_size.MIN_FILES * config.processes:
        raise ConfigError(
            f"cannot divide the disk among {config.processes} processes: it has only "
            f"{format_size(max(0, disk.files) * FILE_SIZE)} for chunk files",
            where=str(config.data),
            todo="Increase chunk_files.size, or reduce log.max_size, which each process needs",
        )
    files = DiskFiles(disk, [each.used for each in holdings], existing)
    shares = [Share(files, index) for index in range(len(holdings))]
    for each, share in zip(holdings, shares, strict=True):
        for _ in range(existing[share.index] - share.files):
            each.free.delete_one()
        share.report_existing(each.used + _count_free(each.free))
    return shares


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
