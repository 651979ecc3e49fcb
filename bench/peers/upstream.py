"""The fio jobs that the original Curve's talks report, with their figures and hardware.

The figures of release 1.1 are from the talk on the chunkserver, and its hardware is from that release's changelog.
Those of release 1.2.4 are from the introductory talk of 2022, which does not give the queue depth or the number of
volumes in its runs with several. The rates that the talk calls MB/s are MiB/s, as their latencies at this depth show.
"""

from dataclasses import dataclass

from bench.harness.block_jobs import Job

DEPTH = 128
"""The requests in flight on each volume."""
HARDWARE = {
    "1.1": "6 servers, each with 20 SATA SSDs, two Xeon E5-2660 v4 and 251 GB",
    "1.2.4": "3 servers, each with 8 NVMe disks, Xeon Gold 5318Y and 256 GB",
}


@dataclass(frozen=True)
class Workload:
    """A job on a number of volumes, with the rate that each upstream release reached, in the job's unit."""

    description: str
    job: Job
    volumes: int
    rates: dict[str, float]

    @property
    def title(self) -> str:
        volumes = "1 volume" if self.volumes == 1 else f"{self.volumes} volumes"
        return f"{self.description}, {volumes} ({self.job.unit})"


_DEPTH = f"--iodepth={DEPTH}"
_SMALL_READS = Job(f"read_4k_qd{DEPTH}", ("--rw=randread", "--bs=4k", _DEPTH))
_SMALL_WRITES = Job(f"write_4k_qd{DEPTH}", ("--rw=randwrite", "--bs=4k", _DEPTH), writes=True)
_LARGE_READS = Job(f"read_512k_qd{DEPTH}", ("--rw=read", "--bs=512k", _DEPTH), unit="MiB/s")
_LARGE_WRITES = Job(f"write_512k_qd{DEPTH}", ("--rw=write", "--bs=512k", _DEPTH), unit="MiB/s", writes=True)

WORKLOADS = (
    Workload("4 KiB random reads", _SMALL_READS, 1, {"1.1": 128_000, "1.2.4": 346_000}),
    Workload("4 KiB random reads", _SMALL_READS, 10, {"1.1": 497_000, "1.2.4": 524_000}),
    Workload("512 KiB reads", _LARGE_READS, 1, {"1.1": 995}),
    Workload("512 KiB reads", _LARGE_READS, 10, {"1.1": 3241}),
    Workload("512 KiB writes", _LARGE_WRITES, 1, {"1.1": 204}),
    Workload("512 KiB writes", _LARGE_WRITES, 10, {"1.1": 1122}),
    Workload("4 KiB random writes", _SMALL_WRITES, 1, {"1.1": 109_000, "1.2.4": 207_000}),
    Workload("4 KiB random writes", _SMALL_WRITES, 10, {"1.1": 262_000, "1.2.4": 300_000}),
)
