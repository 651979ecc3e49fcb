"""Configuration of the volume host."""

from pathlib import Path

from pydantic import Field

from curve_storage.startup.config import ConfigModel, Size
from curve_storage.system.headroom import KEEP_FREE
from curve_storage.units import GiB


class FileCacheConfig(ConfigModel):
    """The cache of file contents that each mount keeps on the node's disk."""

    size: Size = Field(
        default=10 * GiB,
        ge=0,
        description="Size limit in bytes of each mount's cache below `root`, and of all retained caches together; 0 "
        "disables caching",
    )
    keep: float = Field(
        default=7 * 86400.0, ge=0, description="Seconds for which a cache is retained after its unmount"
    )
    free: float = Field(default=KEEP_FREE, ge=0, le=1, description="Fraction of the disk that the caches leave free")


class VolumeHostConfig(ConfigModel):
    """The configuration file of `curve-volumehost`."""

    root: Path = Field(
        default=Path("/var/lib/curve/volumehost"), description="Directory for sockets, mount points and state files"
    )
    node: str = Field(
        min_length=1, description="Name of this node; it must match the node name in attach requests to the MDS"
    )
    client: Path | None = Field(
        default=None, description="Path of the client configuration with the MDS addresses; data processes use it too"
    )
    http: str = Field(default="0.0.0.0:9809", description="host:port of /metrics, /healthz and /readyz")
    log_level: str = "info"
    watchdog: float = Field(
        default=5.0,
        gt=0,
        description="Seconds without a reply after which a data process is replaced; time spent waiting for a CPU does "
        "not count",
    )
    hand_over: float = Field(
        default=0.0,
        ge=0,
        description="Seconds that a stopping volume host waits for its successor to take over the data processes; "
        "needed in containers",
    )
    memory_request: Size = Field(
        default=0,
        ge=0,
        description="Bytes of memory that are reserved for the volume host and its data processes. It is not a limit: "
        "using more only causes a warning, unless this is 0",
    )
    write_behind: bool = Field(
        default=True,
        description="Let mounts apply changes locally under a lease; if false, every change and close waits for the "
        "metaservers",
    )
    read_leases: bool = Field(
        default=True,
        description="Let mounts cache metadata under a lease; if false, every open asks the metaservers",
    )
    open_timeout: float = Field(
        default=60.0, gt=0, description="Timeout in seconds for opening a volume or file system"
    )
    file_cache: FileCacheConfig = Field(
        default=FileCacheConfig(), description="Cache of file contents for file system mounts"
    )

    @property
    def socket(self) -> Path:
        """The gRPC socket of the volume host."""
        return self.root / "host.sock"

    @property
    def keeper(self) -> Path:
        """The socket of the keeper."""
        return self.root / "keeper.sock"

    @property
    def volumes(self) -> Path:
        """The directory with one subdirectory for each attached volume."""
        return self.root / "volumes"

    @property
    def mounts(self) -> Path:
        """The directory with one subdirectory for each file system mount."""
        return self.root / "mounts"

    @property
    def caches(self) -> Path:
        """The directory with the retained caches of earlier mounts."""
        return self.root / "caches"
