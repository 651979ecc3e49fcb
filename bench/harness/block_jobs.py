"""Define and run the fio jobs of the block benchmarks, and parse their reports."""

import json
import os
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Any


@dataclass(frozen=True)
class Job:
    """A fio job. `unit` is IOPS or MiB/s, and `writes` is true if the job writes."""

    key: str
    arguments: tuple[str, ...]
    unit: str = "IOPS"
    writes: bool = False

    @property
    def depth(self) -> int:
        """The number of requests in flight."""
        return int(self.key.rpartition("qd")[2])

    @property
    def is_random(self) -> bool:
        return any(argument.startswith("--rw=rand") for argument in self.arguments)

    @property
    def title(self) -> str:
        """A description such as "4 KiB writes, depth 32"."""
        kind, size, _ = self.key.split("_")
        requests = {"mix": "reads and writes", "read": "reads", "write": "writes"}[kind]
        synced = "synced " if "--fsync=1" in self.arguments else ""
        return f"{synced}{'4 KiB' if size == '4k' else '1 MiB'} {requests}, depth {self.depth}"


JOBS: tuple[Job, ...] = (
    # Flushing after each write makes it durable on every target, whatever an acknowledgment means there.
    Job("write_4k_qd1", ("--rw=randwrite", "--bs=4k", "--iodepth=1", "--fsync=1"), writes=True),
    Job("write_4k_qd16", ("--rw=randwrite", "--bs=4k", "--iodepth=16"), writes=True),
    Job("write_4k_qd32", ("--rw=randwrite", "--bs=4k", "--iodepth=32"), writes=True),
    Job("read_4k_qd1", ("--rw=randread", "--bs=4k", "--iodepth=1")),
    Job("read_4k_qd32", ("--rw=randread", "--bs=4k", "--iodepth=32")),
    Job("mix_4k_qd16", ("--rw=randrw", "--rwmixread=70", "--bs=4k", "--iodepth=16"), writes=True),
    Job("write_1m_qd4", ("--rw=write", "--bs=1M", "--iodepth=4", "--end_fsync=1"), unit="MiB/s", writes=True),
    Job("read_1m_qd4", ("--rw=read", "--bs=1M", "--iodepth=4"), unit="MiB/s"),
)
KEYS = tuple(job.key for job in JOBS)
NEW_OFFSETS = ("--randrepeat=0",)
"""The fio options that make each run of a random job use other offsets."""
SEQUENTIAL_WRITES = ("--rw=write", "--bs=1M", "--iodepth=4")
_HUGE_PAGE_ALIGNMENT = f"--iomem_align={2 * 2**20}"
_HUGE_PAGE_VARIABLES = {"GLIBC_TUNABLES": "glibc.malloc.hugetlb=1"}
"""With the alignment, this puts fio's buffers into transparent huge pages, if the kernel has them.

A loop device takes at most 128 pieces of memory in one request. With ordinary pages, it therefore passes on a request
of 1 MiB whole or in halves, depending on how fragmented the memory is, and two runs would not do the same work.
"""


@dataclass(frozen=True)
class Result:
    """The result of one fio run. Latencies are in microseconds.

    Attributes:
        value: IOPS or MiB/s, for reads and writes together.
        operations: The total number of requests.
        load_us: The CPU time of fio itself per request.
    """

    value: float
    operations: int
    seconds: float
    mean_us: float
    p99_us: float
    max_us: float
    load_us: float = 0.0


def target_arguments(target: str, place: str) -> list[str]:
    """Return the fio options for a target.

    `place` is a Unix socket for nbd, bare and unsynced, "pool/image" for rbd, and otherwise a file or block device.
    """
    if target in ("nbd", "bare", "unsynced"):
        return ["--ioengine=nbd", f"--uri=nbd+unix:///?socket={place}"]
    if target == "rbd":
        pool, _, image = place.partition("/")
        return ["--ioengine=rbd", "--clientname=admin", f"--pool={pool}", f"--rbdname={image}"]
    return ["--ioengine=libaio", "--direct=1", f"--filename={place}"]


def run(
    job: Job,
    target: str,
    place: str,
    *,
    size: int,
    runtime: float,
    report: Path,
    extra: tuple[str, ...] = (),
    once: bool = False,
) -> Result:
    """Run a fio job and return its result, or raise RuntimeError with fio's error message.

    The job runs for `runtime` seconds. With `once`, it ends earlier when it has accessed every block once.
    """
    argv = [
        "fio", f"--name={job.key}", f"--size={size}", "--randrepeat=1", "--refill_buffers", "--group_reporting",
        "--numjobs=1", "--lat_percentiles=1", "--clat_percentiles=0", "--output-format=json", f"--output={report}",
        f"--runtime={runtime * 1000:.0f}ms", *([] if once else ["--time_based"]), *target_arguments(target, place),
        _HUGE_PAGE_ALIGNMENT, *job.arguments, *extra,
    ]  # fmt: skip
    done = subprocess.run(
        argv, capture_output=True, text=True, timeout=runtime + 180, env=os.environ | _HUGE_PAGE_VARIABLES
    )
    text = report.read_text() if report.exists() else ""
    if done.returncode or "{" not in text:
        raise RuntimeError(f"fio {job.key} on {target} failed: {done.stderr.strip() or text[:500]}")
    return parse(json.loads(text[text.index("{") :]), job)


def fill(
    target: str, place: str, *, size: int, report: Path, passes: int = 1, pattern: tuple[str, ...] = SEQUENTIAL_WRITES
) -> None:
    """Write `size` bytes `passes` times, so that every job finds data (see `cluster.passes`).

    `pattern` has the fio options that say which of these bytes are written, and with which requests.
    """
    argv = [
        "fio", "--name=fill", f"--size={size}", f"--loops={passes}", *pattern, "--refill_buffers", "--end_fsync=1",
        "--output-format=json", f"--output={report}", *target_arguments(target, place),
    ]  # fmt: skip
    done = subprocess.run(argv, capture_output=True, text=True, timeout=1800)
    if done.returncode:
        raise RuntimeError(f"filling {target} failed: {done.stderr.strip()}")


def parse(report: dict[str, Any], job: Job) -> Result:
    data = report["jobs"][0]
    if data.get("error"):
        raise RuntimeError(f"fio {job.key}: I/O error {data['error']}")
    sides = [data[side] for side in ("read", "write") if data[side]["total_ios"]]
    operations = sum(side["total_ios"] for side in sides)
    if not operations:
        raise RuntimeError(f"fio {job.key}: nothing was done")
    value = (
        sum(side["iops"] for side in sides) if job.unit == "IOPS" else sum(side["bw_bytes"] for side in sides) / 2**20
    )
    weighted = sum(side["lat_ns"]["mean"] * side["total_ios"] for side in sides) / operations
    return Result(
        value=value,
        operations=operations,
        seconds=max(side["runtime"] for side in sides) / 1000,
        mean_us=weighted / 1000,
        p99_us=max(_percentile(side) for side in sides) / 1000,
        max_us=max(side["lat_ns"]["max"] for side in sides) / 1000,
        load_us=(data.get("usr_cpu", 0.0) + data.get("sys_cpu", 0.0)) * data.get("job_runtime", 0) * 10 / operations,
    )


def _percentile(side: dict[str, Any]) -> float:
    found = side["lat_ns"].get("percentile") or side.get("clat_ns", {}).get("percentile") or {}
    return float(found.get("99.000000", 0.0))
