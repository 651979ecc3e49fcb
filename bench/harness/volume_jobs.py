"""Workloads for volumes that are attached as loop devices. Like those of `two_mount_jobs`, each yields steps."""

from __future__ import annotations

import itertools
from collections.abc import Collection, Iterator
from functools import partial
from pathlib import Path

from bench.harness import block_jobs, goals
from bench.harness.steps import Step
from curve_storage.units import CHUNK_SIZE, MiB
from testkit.playground.cluster import BenchmarkCluster, passes

JOBS = (*block_jobs.KEYS, "block_unwritten", "block_disk_reads", "ten_volumes")
MDS_SETTINGS = {"CURVE_MIN_VOLUME_SIZE": str(CHUNK_SIZE), "CURVE_VOLUME_GRANULARITY": str(CHUNK_SIZE)}
"""The variables that allow small volumes, so that the preallocated pools of several clusters fit on one disk."""
_FIO_JOBS = {job.key: job for job in block_jobs.JOBS}
_RUNTIME = 0.8
_MAX_RUNTIME = 120.0


def _whole_chunks(size: float) -> int:
    return max(1, round(size / CHUNK_SIZE)) * CHUNK_SIZE


class Volumes:
    """The volumes that the selected `jobs` need for `rounds` rounds. fio writes its reports to the file `report`."""

    def __init__(self, jobs: Collection[str], rounds: int, scale: float, report: Path) -> None:
        self._report = report
        self._area = _whole_chunks(256 * MiB * scale)
        self._portion = _whole_chunks(128 * MiB * scale)
        self._portions = itertools.count()
        self._sizes = {"filled": self._area} if set(jobs) & set(JOBS) else {}
        if "block_unwritten" in jobs:
            self._sizes["unwritten"] = rounds * self._portion
        if "ten_volumes" in jobs:
            self._sizes |= {f"small{number}": CHUNK_SIZE for number in range(10)}
        self._devices: dict[str, str] = {}

    @property
    def size(self) -> int:
        """The size of all volumes together, in bytes."""
        return sum(self._sizes.values())

    def attach(self, cluster: BenchmarkCluster, log_size: int) -> None:
        """Create, attach and fill the volumes."""
        for name, size in self._sizes.items():
            cluster.curve("volume", "create", f"/{name}", "--size", str(size))
            device = self._devices[name] = cluster.curve("volume", "attach", f"/{name}")
            if name != "unwritten":
                # The first pass writes unwritten space, which may bypass the WAL.
                count = 1 + passes(size, log_size) if name == "filled" else 1
                block_jobs.fill("fuse", device, size=size, report=self._report, passes=count)

    def steps(self, job: str) -> Iterator[Step]:
        """Yield the steps of one round of a job."""
        if job == "block_unwritten":
            run = self._fio("write_1m_qd4", self._devices["unwritten"], self._portion, _MAX_RUNTIME, once=True)
            run = partial(run, extra=(f"--offset={next(self._portions) * self._portion}",))
            title = "Block: 1 MiB writes to unwritten space (MiB/s)"
            yield Step(title, 0, run, goals.UNWRITTEN_BLOCK_WRITES, writes_new_data=True)
        elif job == "block_disk_reads":
            for key, runtime in ("read_1m_qd4", _MAX_RUNTIME), ("read_4k_qd1", _RUNTIME / 2):
                run = self._fio(key, self._devices["filled"], self._area, runtime, once=True)
                yield Step(_title(key, ", from disk"), 0, run, from_disk=True)
        elif job == "ten_volumes":
            devices = ":".join(device for name, device in self._devices.items() if name.startswith("small"))
            run = partial(self._fio("mix_4k_qd16", devices, 10 * CHUNK_SIZE), extra=("--iodepth=40",))
            yield Step("Block: ten volumes, 4 KiB, 70% reads, depth 40 (IOPS)", 0, run)
        else:
            if not _FIO_JOBS[job].writes:
                # An earlier job may have left the data on the disk only.
                self._fio("read_1m_qd4", self._devices["filled"], self._area, _MAX_RUNTIME, once=True)()
            goal = goals.SMALL_REQUESTS if job == "write_4k_qd1" else goals.NO_LOSS
            yield Step(_title(job), 0, self._fio(job, self._devices["filled"], self._area), goal)

    def _fio(
        self, key: str, devices: str, size: int, runtime: float = _RUNTIME, *, once: bool = False
    ) -> partial[block_jobs.Result]:
        job = _FIO_JOBS[key]
        return partial(block_jobs.run, job, "fuse", devices, size=size, runtime=runtime, report=self._report, once=once)


def _title(key: str, condition: str = "") -> str:
    return f"Block: {_FIO_JOBS[key].title}{condition} ({_FIO_JOBS[key].unit})"
