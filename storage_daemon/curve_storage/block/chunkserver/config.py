"""The chunkserver's configuration. `replica_server.config` defines the keys that it shares with the metaserver.

A *layer* is a file with the blocks of a chunk that were written after a snapshot. To *flatten* a clone is to copy the
data that it shares with its source.
"""

from pydantic import Field, ValidationInfo, field_validator

from curve_storage.model.disk_processes import MAX_PROCESSES
from curve_storage.model.pool_names import is_local_pool
from curve_storage.replica_server.config import DaemonConfig
from curve_storage.startup.config import ConfigModel, Size, as_size
from curve_storage.units import MiB


class ChunkFilesConfig(ConfigModel):
    """The preallocated chunk files."""

    size: str | int = Field(
        default="auto",
        description='Total size: a quantity ("100Gi"), a percentage of the free space at the first start '
        '("75%"), or "auto" (80%, less the log). The last two leave a fifth of a shared file system free',
    )
    first_batch: int = Field(
        default=8, ge=1, description="Number of chunk files that must exist before the chunkserver is ready"
    )
    ready: int = Field(default=32, ge=1, description="Number of free chunk files that are kept ready for immediate use")
    reserve: int | None = Field(
        default=None, ge=0, description="Number of chunk files reserved for applying writes that are already committed"
    )
    sparse: bool = Field(
        default=False,
        description="Allocate disk space only when it is written, or for a whole chunk at its first large write. "
        "Writes are slower and can fill the disk, so use this only for experiments",
    )

    @field_validator("size")
    @classmethod
    def _check(cls, value: str | int) -> str | int:
        if isinstance(value, str) and value != "auto":
            if value.endswith("%"):
                try:
                    percent = float(value[:-1])
                except ValueError:
                    percent = -1.0
                if not 0 < percent <= 95:
                    raise ValueError(f"{value!r}: the percentage must be greater than 0 and at most 95")
                return value
            return int(as_size(value))
        return value


class ScrubConfig(ConfigModel):
    """Background verification of all stored data against its checksums."""

    interval: float = Field(default=7 * 86400, gt=0, description="Seconds within which every chunk is verified once")
    bandwidth: Size = Field(default=20 * MiB, gt=0, description="Bandwidth limit for scrubbing, in bytes per second")
    enabled: bool = True


class ChunkServerConfig(DaemonConfig):
    """The configuration file of `curve-chunkserver`."""

    processes: int = Field(
        default=1,
        ge=1,
        le=MAX_PROCESSES,
        description="Number of processes that serve the disk, each on one core. They listen on consecutive ports from "
        "that of `listen`, except that of `http`, and each has its own write-ahead log. It can only be increased",
    )
    chunk_files: ChunkFilesConfig = ChunkFilesConfig()
    scrub: ScrubConfig = ScrubConfig()
    compaction_bandwidth: Size = Field(
        default=64 * MiB,
        gt=0,
        description="Bandwidth limit for merging the layers of deleted snapshots and flattening clones, in bytes per "
        "second",
    )
    open_chunks: int | None = Field(
        default=None,
        ge=16,
        description="Number of chunk files to keep open; each uses 19 KiB of memory. By default, they get a quarter "
        "of the container's memory limit, or else 1% of the machine's memory. They never get more than a third of the "
        "process's limit of open files",
    )

    @field_validator("processes")
    @classmethod
    def _check_processes(cls, value: int, known: ValidationInfo) -> int:
        if value > 1 and is_local_pool(known.data.get("pool", "")):
            raise ValueError("a disk of a local pool has one process")
        return value
