"""Set up the volume on which the block benchmarks run: a large one that has been written and has had a snapshot.

Filling such a volume would take too long and too much space, so the chunk files are sparse and two sets of blocks are
written. The *small area* is the start of the volume. The *large area* has as many blocks, spread evenly over the whole
volume. With 512 MiB and 32 GiB, for example, it has the first 4 KiB of every 256 KiB. Random jobs use the large area
and sequential jobs the small one, so no job reads a hole, and no job makes the volume grow without limit.
"""

import argparse
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from bench.harness import block_jobs
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, GiB, MiB, parse_size
from testkit.playground.cluster import LOG_SIZE, BenchmarkCluster, passes

VOLUME_SIZE = 32 * GiB
SMALL_AREA = 512 * MiB
_COPY_UNIT = min(CHUNK_SIZE, 4 * MiB)
"""The smallest unit that any system copies after a snapshot: a chunk in Curve, or an object in Ceph."""


@dataclass(frozen=True)
class Areas:
    """The sizes in bytes that the large and the small area span. The first is a multiple of the second."""

    large: int = VOLUME_SIZE
    small: int = SMALL_AREA

    def __post_init__(self) -> None:
        if self.small <= 0 or self.small % MiB or self.large < self.small or self.large % self.small:
            raise ValueError("the volume's size must be a multiple of the area's, and that a multiple of 1 MiB")

    @property
    def stride(self) -> int:
        """The distance in bytes between two blocks of the large area."""
        return self.large // self.small * BLOCK_SIZE


@dataclass(frozen=True)
class UsedVolume:
    """A volume or a file of any storage system. `block_jobs.target_arguments` explains `target` and `place`.

    fio writes its reports to the file `report`.
    """

    target: str
    place: str
    areas: Areas
    report: Path

    def prepare(self, take_snapshot: Callable[[], object], log_size: int = LOG_SIZE) -> None:
        """Write both areas and take a snapshot. Then do the work that only the first writes after it would cause."""
        self._write_one_block_every(self.areas.stride)
        block_jobs.fill(self.target, self.place, size=self.areas.small, report=self.report)
        take_snapshot()
        # A chunk's first write after a snapshot creates a file. A multiple of the stride stays within the large area.
        self._write_one_block_every(self.areas.stride * max(1, _COPY_UNIT // self.areas.stride))
        # The first pass may bypass the WAL. The others fill it, which also forces a checkpoint of the writes above.
        count = 1 + passes(self.areas.small, log_size)
        block_jobs.fill(self.target, self.place, size=self.areas.small, report=self.report, passes=count)

    def run(self, job: block_jobs.Job, runtime: float, *, once: bool = False) -> block_jobs.Result:
        """Run a random job on the large area, or a sequential job on the small one."""
        if not job.is_random:
            return self.run_on_small_area(job, runtime, once=once)
        return self._run(job, self.areas.large, runtime, (f"--blockalign={self.areas.stride}",), once=once)

    def run_on_small_area(self, job: block_jobs.Job, runtime: float, *, once: bool = False) -> block_jobs.Result:
        return self._run(job, self.areas.small, runtime, (), once=once)

    def _run(
        self, job: block_jobs.Job, size: int, runtime: float, extra: tuple[str, ...], *, once: bool
    ) -> block_jobs.Result:
        extra = (*extra, "--norandommap", *block_jobs.NEW_OFFSETS)
        return block_jobs.run(
            job, self.target, self.place, size=size, runtime=runtime, report=self.report, extra=extra, once=once
        )

    def _write_one_block_every(self, distance: int) -> None:
        total = self.areas.large // distance * BLOCK_SIZE
        pattern = (f"--rw=write:{distance - BLOCK_SIZE}", f"--bs={BLOCK_SIZE}", f"--io_size={total}", "--iodepth=64")
        block_jobs.fill(self.target, self.place, size=self.areas.large, report=self.report, pattern=pattern)


def pool_size(allocated: int) -> int:
    """Return the size of a sparse disk that has room for `allocated` bytes of volumes, and for their snapshots."""
    return allocated + allocated // 4 + 8 * GiB


def take_snapshot(cluster: BenchmarkCluster, *paths: str) -> None:
    cluster.curve("snapshot", "create", *(f"{path}@used" for path in paths))


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of a benchmark that runs each fio job once on a used volume."""
    parser.add_argument("--runtime", type=float, default=20.0, help="seconds per job")
    parser.add_argument("--volume-size", type=parse_size, default=VOLUME_SIZE, help="size that random jobs span")
    parser.add_argument("--size", type=parse_size, default=SMALL_AREA, help="size that sequential jobs span")
