"""Configuration of the maintenance worker."""

from pydantic import Field

from curve_storage.fs.maintenance.policy import DEFAULT_THRESHOLD
from curve_storage.startup.config import ConfigModel, Size, TlsFiles
from curve_storage.units import MiB


class WorkerConfig(ConfigModel):
    """The configuration file of `curve-fs-worker`. With TLS, the worker needs an administrator's certificate."""

    name: str = Field(default="", description="Name of this worker in logs")
    mds: list[str] = Field(min_length=1, description="host:port of the MDS members")
    bandwidth: Size = Field(
        default=32 * MiB,
        ge=0,
        description="Bytes per second that compaction may rewrite in all file systems together; 0 means unlimited",
    )
    compaction_threshold: int = Field(
        default=DEFAULT_THRESHOLD, ge=1, le=1000, description="A chunk with more slices than this is compacted"
    )
    idle_seconds: float = Field(
        default=600.0, ge=0, description="Seconds without a write after which a chunk is compacted completely"
    )
    orphan_interval_seconds: float = Field(
        default=86400.0, ge=0, description="Seconds between collections of orphaned objects; 0 turns them off"
    )
    http: str = "0.0.0.0:6951"
    tls: TlsFiles | None = None
    log_level: str = "info"
