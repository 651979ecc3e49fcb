"""Configuration of a metaserver."""

from __future__ import annotations

from pydantic import Field

from curve_storage.replica_server.config import DaemonConfig, LogConfig, Size
from curve_storage.units import GiB, MiB


class MetaServerConfig(DaemonConfig):
    listen: str = "0.0.0.0:6800"
    http: str = "0.0.0.0:6801"
    log: LogConfig = LogConfig(segment_size=16 * MiB, max_size=256 * MiB)
    cache_size: Size = Field(default=256 * MiB, ge=MiB, description="memory for metadata that were read from the disk")
    reserve: Size = Field(
        default=GiB, ge=0, description="with less free space than this on the disk, what makes anything new waits"
    )
