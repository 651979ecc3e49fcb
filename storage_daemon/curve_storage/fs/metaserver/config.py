"""Configuration of a metaserver."""

from pydantic import Field

from curve_storage.model.pool_names import DEFAULT_META_POOL, POOL_NAME_PATTERN
from curve_storage.replica_server.config import DaemonConfig, LogConfig
from curve_storage.startup.config import Size
from curve_storage.units import GiB, MiB


class MetaServerConfig(DaemonConfig):
    """The settings of a metaserver, in addition to those that it shares with the chunkserver."""

    listen: str = "0.0.0.0:6800"
    http: str = "0.0.0.0:6801"
    pool: str = Field(default=DEFAULT_META_POOL, pattern=POOL_NAME_PATTERN)
    log: LogConfig = LogConfig(segment_size=16 * MiB, max_size=256 * MiB)
    cache_size: Size = Field(
        default=256 * MiB, ge=MiB, description="memory for caching metadata that was read from the disk"
    )
    reserve: Size = Field(default=GiB, ge=0, description="free disk space below which requests that add metadata fail")
