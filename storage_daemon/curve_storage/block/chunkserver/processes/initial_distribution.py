"""Count a disk's chunk files and distribute the free ones, before its processes start.

`chunk_files.size` is the size of the whole disk. `disk.share` decides how many files each process gets, here and while
the processes run.

Each process has its own data directory with preallocated files. A file is *used* if it holds a chunk, even one of a
deleted replica in the trash. The others are free, and are *dirty* until the header of their former chunk is zeroed. A
process's *share* is the number of used and free files that it may have. Free files pass from one process to another
through the common directory `spare`. A *layer* is a sparse file with a chunk's writes after a snapshot.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from curve_storage.block.chunkserver.config import ChunkServerConfig
from curve_storage.block.chunkserver.copyset.chunk_directory import PREFIX
from curve_storage.block.chunkserver.disk import pool_size
from curve_storage.block.chunkserver.disk.chunk_file import FILE_SIZE
from curve_storage.block.chunkserver.disk.free_files import SPARE, FreeFiles, delete_spare, keep_if_complete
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


def distribute_chunk_files(config: ChunkServerConfig, directories: Sequence[Path]) -> list[Share]:
    """Distribute the free chunk files among the processes' data directories, and return the share of each.

    The directories must be locked.

    Raises:
        ConfigError: The disk is too small for so many processes.
        OSError: The disk cannot be read or changed.
    """
    holdings = [_find_holdings(each, sparse=config.chunk_files.sparse) for each in directories]
    spare = config.data / "pool" / SPARE
    spare.mkdir(exist_ok=True)
    # An earlier run may have left files there. Give them to the first process, so that they are counted.
    holdings[0].free.take_over(spare)
    existing = [each.used + _count_free(each.free) for each in holdings]
    disk = _plan_disk(config, directories, [each.used for each in holdings], existing)
    if disk.total < pool_size.MIN_FILES * config.processes:
        raise ConfigError(
            f"cannot divide the disk among {config.processes} processes: it has only "
            f"{format_size(max(0, disk.total) * FILE_SIZE)} for chunk files",
            where=str(config.data),
            todo="Increase chunk_files.size, or reduce log.max_size, which each process needs",
        )
    shares = [Share(disk, index, spare) for index in range(len(holdings))]
    # All processes first move their surplus to `spare`, and then take what they lack. What is left there is deleted.
    for each, share in zip(holdings, shares, strict=True):
        _hand_over_surplus(each, share)
    for each, share in zip(holdings, shares, strict=True):
        each.free.take_over(spare, share.files - each.used - _count_free(each.free))
        share.report_existing(each.used + _count_free(each.free))
    delete_spare(spare)
    return shares


def _hand_over_surplus(holdings: _Holdings, share: Share) -> None:
    free = holdings.free
    allowed = share.files - holdings.used
    while _count_free(free) > allowed:
        # A dirty file cannot be handed over, so clean some when no other is left.
        if not (free.hand_over(share.spare) or free.clean_batch(keep_if_complete)):
            return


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


def _plan_disk(
    config: ChunkServerConfig, directories: Sequence[Path], used: Sequence[int], existing: Sequence[int]
) -> DiskFiles:
    """Decide how many chunk files all processes have together."""
    setting = config.chunk_files.size
    if isinstance(setting, int):
        fixed = PoolSize(str(setting), setting // FILE_SIZE, is_shared=False)
        return DiskFiles(fixed, used, existing, log_files=0, is_new=False)
    # The setting is a percentage. Its size is calculated and stored as if the disk had a single process, and the
    # write-ahead logs of the other processes are then subtracted.
    log_size = config.log.max_size
    log_files = (config.processes - 1) * log_size // FILE_SIZE
    root = config.data / "pool"
    stored = pool_size.load(root)
    if stored is not None and not pool_size.is_outdated(root, stored, setting):
        return DiskFiles(stored, used, existing, log_files=log_files, is_new=False)
    first_log, *further_logs = (_log_bytes(each, log_size) for each in directories)
    # For that calculation, the space that the other logs take already counts as existing chunk files.
    files = sum(existing) + sum(further_logs) // FILE_SIZE
    size = pool_size.calculate(root, setting, before=stored, files=files, log_bytes=first_log, log_size=log_size)
    return DiskFiles(size, used, existing, log_files=log_files, is_new=True)


def _log_bytes(data: Path, log_size: int) -> int:
    space = FreeSpace(data / "pool", log_size)
    space.scan()
    return space.log_bytes()
