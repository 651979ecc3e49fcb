"""The recorded results of the published benchmark, with everything that is needed to interpret them."""

from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path

from pydantic import TypeAdapter

from bench.harness.provenance import ROOT, Machine

PUBLISHED = ROOT / "bench" / "results.json"

type Rates = dict[str, list[float]]
"""The rate in each round, by the title of the step."""


class Part(StrEnum):
    """A group of jobs. Each system gets a new cluster for each part."""

    VOLUMES = "volumes"
    DATABASES = "databases"
    FILES = "files"


SYSTEMS = {
    Part.VOLUMES: ("curve", "ceph", "gluster", "local"),
    Part.DATABASES: ("curve", "ceph", "gluster", "local"),
    Part.FILES: ("curve", "ceph", "gluster"),
}
"""The systems that run each part. `local` is the disk that stores the replicas of the others."""

CEPH_DIRECT = "Synced 4 KiB writes through librbd (IOPS)"
CEPH_LOOP = "Synced 4 KiB writes through the loop device (IOPS)"
"""With `CEPH_DIRECT`, this shows the cost of the loop device on which Ceph's databases run."""


@dataclass(frozen=True)
class Settings:
    """How much is measured. `scale` is a factor for all sizes, numbers of files and durations."""

    rounds: int = 3
    scale: float = 1.0


@dataclass
class Results:
    """One run of the benchmark.

    Attributes:
        is_modified: Whether the daemons' sources differed from `commit`.
        rates: The measurements by part and system.
        seconds: How long each "part/system" took, including its setup. One that failed has no entry.
    """

    commit: str
    is_modified: bool
    is_compiled: bool
    date: str
    machine: Machine
    versions: dict[str, str]
    settings: Settings
    rates: dict[Part, dict[str, Rates]] = field(default_factory=dict)
    seconds: dict[str, int] = field(default_factory=dict)

    def find_incomplete(self) -> list[str]:
        """Return each "part/system" that has failed or has not run."""
        names = [f"{part}/{system}" for part, systems in SYSTEMS.items() for system in systems]
        return [name for name in names if name not in self.seconds]


def read(file: Path) -> Results:
    return TypeAdapter(Results).validate_json(file.read_bytes())


def write(file: Path, results: Results) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(TypeAdapter(Results).dump_json(results, indent=1) + b"\n")
