"""Configuration of a chunkserver (YAML, see docs/architecture.md for the keys common to all daemons)."""

from __future__ import annotations

from pydantic import Field, field_validator

from curve_storage.config import ConfigModel
from curve_storage.replica_server.config import DaemonConfig, Size, as_size
from curve_storage.units import MiB


class PoolConfig(ConfigModel):
    """Pre-allocated chunk files."""

    size: str | int = Field(default="auto", description='"auto" (80 % of the file system), "75%" or bytes ("100Gi")')
    first_batch: int = Field(default=8, ge=1, description="chunk files that must exist before service starts")
    ready: int = Field(default=32, ge=1, description="files kept physically written ahead of use")
    reserve: int | None = Field(
        default=None, ge=0, description="files kept for applying what the group has already committed"
    )
    bandwidth: Size = Field(default=256 * MiB, gt=0, description="bytes per second of writing files ahead of use")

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
                    raise ValueError(f"{value!r}: a percentage lies between 0 and 95")
                return value
            return int(as_size(value))
        return value


class ScrubConfig(ConfigModel):
    interval: float = Field(default=7 * 86400, gt=0, description="seconds within which every chunk is read once")
    bandwidth: Size = Field(default=20 * MiB, gt=0, description="bytes per second at most")
    enabled: bool = True


class ChunkServerConfig(DaemonConfig):
    pool: PoolConfig = PoolConfig()
    scrub: ScrubConfig = ScrubConfig()
    open_chunks: int = Field(default=4096, ge=16, description="chunks kept open, 18 KiB of memory each")
