"""Rebalance a disk's chunk files among its processes while they run.

Several chunkserver processes can serve one disk. Each *preallocates* empty chunk files, and takes one for each new
chunk. A *layer* is a sparse file with a chunk's writes after a snapshot, and is not preallocated.

A process's *share* is the number of chunk files that it may have. Shares are equal, unless a process stores too much
for that. Its share then grows with its data, and the others hand free files over. A process therefore runs out of chunk
files only when the whole disk does, however unevenly the replicas are distributed. The files are renamed, because
another program could take the space of a deleted one.

The processes exchange their counts through shared memory, without a lock. A count that is slightly out of date only
delays the change of a share.
"""

import mmap
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from curve_storage.block.chunkserver.disk.pool_size import MIN_FILES, PoolSize

_COUNTER_BYTES = 8


def divide(total: int, used: Sequence[int]) -> list[int]:
    """Return each process's share of `total` chunk files, given how many it uses.

    Each keeps what it uses, and gets at least half of an equal part of the free files.

    For example, four processes have 400 files, and the first uses 240. An equal part of the 160 free files is 40, so
    the first gets 240 + 20. The other three divide the remaining 140.
    """
    least_free = max(0, total - sum(used)) // (2 * len(used))
    shares = [0] * len(used)
    fullest_first = sorted(range(len(used)), key=lambda index: -used[index])
    for done, index in enumerate(fullest_first):
        equal = (total - sum(shares)) // (len(used) - done)
        shares[index] = max(equal, used[index] + least_free, MIN_FILES)
    return shares


def _shared_counters(values: Sequence[int]) -> memoryview:
    counters = memoryview(mmap.mmap(-1, _COUNTER_BYTES * len(values))).cast("q")
    for index, value in enumerate(values):
        counters[index] = value
    return counters


class DiskFiles:
    """The numbers of chunk files of a disk's processes. Create it before they are forked.

    Attributes:
        planned: The size that the configuration gives the whole disk, without the `log_files`.
        used: The files that each process uses. Here and in `existing`, the space of layers counts as files.
        existing: The files that each process has, used or free. Handing a file over does not change these
            counts, so that their sum includes the files that are on their way.
        preallocated: 1 for each process that has finished preallocating.
        exhausted: 1 for each process that has no files left for clients, so that all processes then
            empty their trash early.

    Args:
        size: The size that a single process would have.
        log_files: The chunk files that are given up to make room for write-ahead logs. `size` allows for only one
            log, but each process has its own.
        is_new: The size has just been calculated. It may shrink during preallocation, and is stored afterwards.
    """

    def __init__(
        self, size: PoolSize, used: Sequence[int], existing: Sequence[int], *, log_files: int, is_new: bool
    ) -> None:
        self.planned = replace(size, files=size.files - log_files)
        self.is_new = is_new
        self._log_files = log_files
        self.preallocated = _shared_counters([0] * len(used))
        self.exhausted = _shared_counters([0] * len(used))
        self.used = _shared_counters(used)
        self.existing = _shared_counters(existing)
        self._at_start = sum(existing)
        # The final number of files of the disk, or 0 while `settle` may still reduce the planned number.
        self._settled = _shared_counters([0 if is_new else self.planned.files])

    @property
    def total(self) -> int:
        """The number of chunk files that all processes may have together."""
        return self._settled[0] or self.planned.files

    @property
    def excess(self) -> int:
        """How many more files exist than the disk may have. It is negative if some are missing."""
        return sum(self.existing) - self.total

    @property
    def size_to_store(self) -> PoolSize:
        """The size for a single process, which stays valid when processes are added."""
        return replace(self.planned, files=self.total + self._log_files)

    def settle(self) -> bool:
        """Limit the disk to the files that exist, unless its size is final already. Return whether it has shrunk.

        A process calls this when it must stop preallocating. Only the first call has an effect; later ones return
        False. The disk keeps as many files as it had at the start, because the MDS has promised them to volumes.
        """
        if self._settled[0]:
            return False
        self._settled[0] = min(self.planned.files, max(self._at_start, sum(self.existing)))
        return self.total < self.planned.files


@dataclass(frozen=True)
class Share:
    """The share of the process with this `index`, from 0. `spare` is the directory for handing files over."""

    disk: DiskFiles
    index: int
    spare: Path

    @property
    def files(self) -> int:
        return divide(self.disk.total, self.disk.used.tolist())[self.index]

    @property
    def equal_part(self) -> int:
        return self.disk.total // len(self.disk.used)

    def report_used(self, files: int) -> None:
        self.disk.used[self.index] = files

    def report_preallocated(self) -> None:
        self.disk.preallocated[self.index] = 1

    def report_exhausted(self, is_exhausted: bool) -> None:
        self.disk.exhausted[self.index] = int(is_exhausted)

    def report_existing(self, files: int) -> None:
        self.disk.existing[self.index] = files
