"""Workloads for volumes that are attached as loop devices. Like those of `two_mount_jobs`, each yields steps.

Most run on one large volume with a snapshot. `used_volume` explains its large and its small area. Two regions follow
the large area, and each round writes another *portion* of them: one was written before the snapshot, and one never.
"""

import itertools
import math
from collections.abc import Collection, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from bench.harness import block_jobs, database_jobs, used_volume
from bench.harness.steps import Step, Transactions
from curve_storage.consensus.config import ConsensusConfig
from curve_storage.playground.layout import LOG_SEGMENT
from curve_storage.units import CHUNK_SIZE, GiB, MiB
from testkit.databases.xfs import mount_xfs
from testkit.playground.cluster import LOG_SIZE, BenchmarkCluster, passes

PHASES = (
    ("read_4k_qd1", "read_4k_qd32", "small_area_reads", "read_1m_qd4"),
    ("write_1m_qd4", "writes_after_snapshot", "ten_volumes", "pgbench"),
    ("small_area_writes",),
    ("write_4k_qd1", "write_4k_qd16", "write_4k_qd32", "mix_4k_qd16"),
    ("block_disk_reads",),
    ("large_area_writes",),
)
"""The jobs in groups, each of which finishes all its rounds before the next one starts.

Reads come first, while the servers have the data in memory. Random writes to the large area come late, because their
checkpoints can start a minute after them and would slow down other jobs.
"""
JOBS = tuple(itertools.chain(*PHASES))
SUSTAINED_JOBS = ("small_area_writes", "large_area_writes")
"""The jobs whose rounds must follow each other without a pause, so that they pay for their own checkpoints."""

NEW_WRITES = "Block: 1 MiB writes to unwritten space (MiB/s)"
FIRST_OVERWRITES = "Block: 1 MiB writes over a snapshot's data (MiB/s)"
SMALL_AREA_READS = "Block: 4 KiB reads, depth 32, small area (IOPS)"
SMALL_AREA_WRITES = "Block: sustained 4 KiB writes, small area (IOPS)"
LARGE_AREA_WRITES = "Block: sustained 4 KiB writes, large area (IOPS)"
PGBENCH = "pgbench, one client (transactions/s)"
TEN_VOLUME_KEYS = ("read_4k_qd32", "read_1m_qd4", "write_4k_qd32", "write_1m_qd4")
MDS_SETTINGS = {"CURVE_OVER_PROVISIONING": "2"}
"""The variables that let the volumes be larger than the disks, because the database writes little of its volume."""

_FIO_JOBS = {job.key: job for job in block_jobs.JOBS}
_OWN_VOLUMES = ("ten_volumes", "pgbench")
_VOLUME_SIZE = 64 * GiB
_MAX_RUNTIME = 120.0
_CHECKPOINT_SECONDS = ConsensusConfig().checkpoint_interval


def title(key: str, condition: str = "") -> str:
    """Return the title of the step that runs a fio job, such as "Block: 1 MiB reads, depth 4, from disk (MiB/s)"."""
    return f"Block: {_FIO_JOBS[key].title}{condition and ', '}{condition} ({_FIO_JOBS[key].unit})"


@dataclass(frozen=True)
class Plan:
    """What to run, and at which sizes.

    Attributes:
        runtime: The seconds for which a fio job runs in each round, unless it is sustained or writes a portion.
        scale: A factor for all sizes, including the WAL's, and for the duration of the sustained jobs.
    """

    jobs: Collection[str]
    rounds: int
    runtime: float
    scale: float

    def scaled(self, size: int) -> int:
        """Return `size` times the scale, in whole chunks."""
        return max(1, round(size * self.scale / CHUNK_SIZE)) * CHUNK_SIZE

    @property
    def areas(self) -> used_volume.Areas:
        small = self.scaled(used_volume.SMALL_AREA)
        return used_volume.Areas(large=small * (_VOLUME_SIZE // used_volume.SMALL_AREA), small=small)

    @property
    def portion(self) -> int:
        return self.scaled(96 * MiB)

    @property
    def log_size(self) -> int:
        return max(4 * LOG_SEGMENT, self.scaled(LOG_SIZE))

    @property
    def large_volume_size(self) -> int:
        return math.ceil((self.areas.large + 2 * self.rounds * self.portion) / GiB) * GiB

    @property
    def disk_size(self) -> int:
        """The size of each chunkserver's sparse disk."""
        # The ten volumes and the database allocate only the few segments that they write.
        return used_volume.pool_size(self.large_volume_size + 20 * GiB)


class Volumes:
    """The volumes that the jobs of a plan need on one cluster. `directory` is for fio's reports and a mount point."""

    def __init__(self, plan: Plan, cluster: BenchmarkCluster, directory: Path) -> None:
        self._plan = plan
        self._cluster = cluster
        self._directory = directory
        self._report = directory / "fio.json"
        self._portion_numbers = itertools.count()
        self._ten_area = plan.scaled(32 * MiB)
        # `prepare` sets those of these that the jobs need.
        self._large: used_volume.UsedVolume
        self._ten_devices: list[str]
        self._pgbench: database_jobs.Job

    def prepare(self, cleanup: ExitStack) -> None:
        """Create, attach and write the volumes, and take their snapshots."""
        if "ten_volumes" in self._plan.jobs:
            self._prepare_ten_volumes()
        if "pgbench" in self._plan.jobs:
            self._prepare_database(cleanup)
        if any(job not in _OWN_VOLUMES for job in self._plan.jobs):
            self._prepare_large_volume()
        else:
            self._fill_wal()

    def _prepare_large_volume(self) -> None:
        plan = self._plan
        device = self._cluster.attach("fuse", plan.large_volume_size // GiB, "/large")
        if "writes_after_snapshot" in plan.jobs:
            pattern = (*block_jobs.SEQUENTIAL_WRITES, f"--offset={plan.areas.large}")
            block_jobs.fill("fuse", device, size=plan.rounds * plan.portion, report=self._report, pattern=pattern)
        self._large = used_volume.UsedVolume("fuse", device, plan.areas, self._report)
        self._large.prepare(partial(used_volume.take_snapshot, self._cluster, "/large"), plan.log_size)
        # Large writes may have bypassed the servers' page cache.
        self._large.run(_FIO_JOBS["read_1m_qd4"], _MAX_RUNTIME, once=True)

    def _fill_wal(self) -> None:
        size = self._plan.scaled(128 * MiB)
        device = self._cluster.attach("fuse", math.ceil(size / GiB), "/warm-up")
        block_jobs.fill("fuse", device, size=size, report=self._report, passes=1 + passes(size, self._plan.log_size))

    def _prepare_ten_volumes(self) -> None:
        paths = [f"/small{number}" for number in range(10)]
        self._ten_devices = [self._cluster.attach("fuse", 1, path) for path in paths]
        used_volume.take_snapshot(self._cluster, *paths)
        block_jobs.fill("fuse", ":".join(self._ten_devices), size=10 * self._ten_area, report=self._report)

    def _prepare_database(self, cleanup: ExitStack) -> None:
        device = self._cluster.attach("fuse", used_volume.VOLUME_SIZE // GiB, "/database")
        data = mount_xfs(device, self._directory, cleanup) / "data"
        database_jobs.create_pgbench_database(data, scale=math.ceil(4 * self._plan.scale))
        used_volume.take_snapshot(self._cluster, "/database")
        self._pgbench = cleanup.enter_context(database_jobs.pgbench(data))

    def steps(self, job: str) -> Iterator[Step]:
        """Yield the steps of one round of a job."""
        runtime = self._plan.runtime
        interval = _CHECKPOINT_SECONDS * self._plan.scale
        match job:
            case "writes_after_snapshot":
                yield from self._writes_after_snapshot()
            case "ten_volumes":
                yield from self._ten_volumes()
            case "pgbench":
                seconds = math.ceil(2 * runtime)
                yield Step(PGBENCH, 0, lambda: Transactions(rate=self._pgbench(1, seconds), seconds=seconds))
            case "small_area_reads":
                yield Step(
                    SMALL_AREA_READS, 0, partial(self._large.run_on_small_area, _FIO_JOBS["read_4k_qd32"], runtime)
                )
            case "small_area_writes":
                # These rounds can be shorter. One without a checkpoint only makes the large area's goal harder to meet.
                run = partial(self._large.run_on_small_area, _FIO_JOBS["write_4k_qd32"], interval / 5)
                yield Step(SMALL_AREA_WRITES, 0, run)
            case "large_area_writes":
                yield Step(LARGE_AREA_WRITES, 0, partial(self._large.run, _FIO_JOBS["write_4k_qd32"], interval))
            case "block_disk_reads":
                for key in "read_1m_qd4", "read_4k_qd32":
                    run = partial(self._large.run, _FIO_JOBS[key], runtime, once=True)
                    yield Step(title(key, "from disk"), 0, run, from_disk=True)
            case _:
                yield Step(title(job), 0, partial(self._large.run, _FIO_JOBS[job], runtime))

    def _writes_after_snapshot(self) -> Iterator[Step]:
        plan = self._plan
        written = plan.areas.large + next(self._portion_numbers) * plan.portion
        unwritten = written + plan.rounds * plan.portion
        for name, offset in (NEW_WRITES, unwritten), (FIRST_OVERWRITES, written):
            run = self._fio("write_1m_qd4", self._large.place, plan.portion, _MAX_RUNTIME)
            yield Step(name, 0, partial(run, extra=(f"--offset={offset}",), once=True), writes_new_data=True)

    def _ten_volumes(self) -> Iterator[Step]:
        """Load all ten volumes and then one of them, with the same queue depth for each volume."""
        # The last round's large writes may have left the data on the disk only.
        self._fio("read_1m_qd4", ":".join(self._ten_devices), 10 * self._ten_area, _MAX_RUNTIME)(once=True)
        for key in TEN_VOLUME_KEYS:
            for condition, devices in ("ten volumes", self._ten_devices), ("one of ten", self._ten_devices[:1]):
                run = self._fio(key, ":".join(devices), len(devices) * self._ten_area, self._plan.runtime)
                depth = _FIO_JOBS[key].depth * len(devices)
                yield Step(title(key, condition), 0, partial(run, extra=(f"--iodepth={depth}",)))

    def _fio(self, key: str, devices: str, size: int, runtime: float) -> partial[block_jobs.Result]:
        return partial(block_jobs.run, _FIO_JOBS[key], "fuse", devices, size=size, runtime=runtime, report=self._report)
