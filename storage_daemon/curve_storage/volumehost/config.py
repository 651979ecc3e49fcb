"""Configuration of the volume host."""

from __future__ import annotations

from pathlib import Path
from typing import Literal

from pydantic import Field

from curve_storage.config import ConfigModel
from curve_storage.fs.protocol.requests import LATE_LIMIT
from curve_storage.replica_server.config import Size
from curve_storage.units import GiB


class FileCacheConfig(ConfigModel):
    size: Size = Field(
        default=10 * GiB,
        ge=0,
        description="Bytes of file contents that each mount keeps below `root`, and all ended ones together; 0: none",
    )
    keep: float = Field(default=7 * 86400.0, ge=0, description="Seconds that the cache of an ended mount is kept")
    free: float = Field(default=0.1, ge=0, le=1, description="Share of that disk which the caches leave free")
    passthrough: Literal["never", "unwritable", "always"] = Field(
        default="unwritable",
        description="Which cached files the kernel reads by itself; unwritable: by their mode, or in a read-only mount",
    )
    entry_timeout: float = Field(
        default=1.0, ge=0, le=1, description="Seconds for which the kernel caches a file name, from 0 to 1"
    )
    attribute_timeout: float = Field(
        default=1.0, ge=0, le=1, description="Seconds for which the kernel caches a file's attributes, from 0 to 1"
    )


class LateWritesConfig(ConfigModel):
    limit: float = Field(
        default=LATE_LIMIT, ge=10, description="Seconds of silence after which a mount's unsynced writes are kept aside"
    )
    keep: float = Field(default=7 * 86400.0, gt=0, description="Seconds until writes that were kept aside are deleted")
    size: Size = Field(default=10 * GiB, ge=0, description="Bytes kept aside beyond which the oldest are deleted")


class VolumeHostConfig(ConfigModel):
    root: Path = Field(default=Path("/var/lib/curve/volumehost"), description="Sockets, mounts and state")
    node: str = Field(min_length=1, description="Name of this node, as the MDS knows it from attach requests")
    client: Path | None = Field(
        default=None, description="Client configuration (addresses of the MDS); also for data processes"
    )
    http: str = Field(default="0.0.0.0:9809", description="host:port of /metrics, /healthz and /readyz")
    log_level: str = "info"
    watchdog: float = Field(
        default=5.0,
        gt=0,
        description="Seconds without an answer until a data process is replaced; waits for a processor do not count",
    )
    hand_over: float = Field(
        default=0.0,
        ge=0,
        description="In containers: seconds that a host which is to stop waits for a second one to take over",
    )
    files_in_step: bool = Field(
        default=False, description="Mounts take no leases: each change and each close waits for the metaservers"
    )
    loop_block_size: int = Field(default=4096, description="Logical block of loop devices in bytes: 512 or 4096")
    open_timeout: float = Field(default=60.0, gt=0, description="Seconds a new attachment may take to open its volume")
    file_cache: FileCacheConfig = Field(default=FileCacheConfig(), description="Of mounts of file systems")
    late_writes: LateWritesConfig = Field(default=LateWritesConfig(), description="Of mounts that were lost or cut off")
    device_files: Path | None = Field(
        default=None, description="Tests and benchmarks only: serve the file <volume id> of this folder, not a volume"
    )
    device_delay: float = Field(default=0.0, ge=0, description="With device_files: seconds each read and write takes")

    @property
    def socket(self) -> Path:
        return self.root / "host.sock"

    @property
    def keeper(self) -> Path:
        return self.root / "keeper.sock"

    @property
    def volumes(self) -> Path:
        return self.root / "volumes"

    @property
    def mounts(self) -> Path:
        return self.root / "mounts"

    @property
    def salvage(self) -> Path:
        return self.root / "salvage"

    @property
    def kept(self) -> Path:
        return self.root / "kept"

    @property
    def caches(self) -> Path:
        return self.root / "caches"
