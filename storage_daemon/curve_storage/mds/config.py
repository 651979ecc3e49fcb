"""The configuration file of the MDS."""

from pathlib import Path
from typing import Literal

from pydantic import Field, model_validator

from curve_storage.startup.config import Address, ConfigModel, EtcdConfig, Size, TlsFiles
from curve_storage.units import CHUNKS_PER_SEGMENT, MAX_SEGMENTS, SEGMENT_SIZE, GiB, MiB
from curve_storage.wire.token import MAX_LIFETIME_SECONDS


class HeartbeatConfig(ConfigModel):
    """Timeouts for chunkserver heartbeats, in seconds.

    A chunkserver without heartbeats gets no new replicas or leaders after `unhealthy_after`, and its replicas are
    rebuilt elsewhere after `offline_after`. A new leader waits for `grace` before it reports any as missing.
    """

    unhealthy_after: float = Field(default=5.0, gt=0)
    offline_after: float = Field(default=600.0, gt=0)
    grace: float = Field(default=10.0, ge=0)

    @model_validator(mode="after")
    def _ordered(self) -> HeartbeatConfig:
        if not self.unhealthy_after < self.offline_after:
            raise ValueError("unhealthy_after must be less than offline_after")
        return self


class SchedulersConfig(ConfigModel):
    """The schedulers that repair and balance copysets.

    `interval` is the number of seconds between scheduler runs. A leader transfer is abandoned after `transfer_timeout`
    seconds, and a membership change after `change_timeout` seconds without progress.
    """

    interval: float = Field(default=2.0, gt=0)
    recover: bool = True  # Replaces the replicas of lost or failed chunkservers.
    replica: bool = True  # Adds missing replicas and removes surplus ones.
    copyset: bool = True  # Adds copysets, balances data, and empties draining chunkservers.
    leader: bool = True  # Balances leaders.
    level: bool = Field(
        default=True, description="Raise the feature level automatically when all daemons support a higher one"
    )
    per_chunkserver: int = Field(
        default=1, ge=1, description="Maximum number of replicas that are copied to one chunkserver at a time"
    )
    leader_transfers: int = Field(
        default=8, ge=1, description="Maximum number of concurrent leader transfers in a pool"
    )
    transfer_timeout: float = Field(default=10.0, gt=0)
    change_timeout: float = Field(default=1800.0, gt=0)
    cooling: float = Field(
        default=10.0, ge=0, description="Seconds for which a chunkserver must be online before it is given leaders"
    )
    balance_tolerance: float = Field(
        default=0.05,
        ge=0,
        description="Fraction of its capacity by which a disk may be fuller or emptier than the average before "
        "replicas are moved. It also applies to the number of copysets per disk",
    )


class MdsConfig(ConfigModel):
    """The configuration of one MDS process. Durations are in seconds."""

    name: str = Field(min_length=1)
    cluster_id: str = Field(
        default="", description="ID of the cluster. If empty, it is generated once and stored in etcd"
    )
    listen: str = "0.0.0.0:6700"
    advertise: Address = Field(
        min_length=3, description="The host:port at which clients and other daemons reach this MDS"
    )
    http: str = "0.0.0.0:6701"
    etcd: EtcdConfig
    tls: TlsFiles | None = None
    require_role: bool = Field(
        default=False,
        description="Requires `tls`. Do not treat a certificate without a role as an administrator's. If it is a "
        "server certificate, it may register, send heartbeats and use the volumes of object servers; any other is "
        "denied",
    )
    keyring: Path = Field(description="JSON file with the keys that sign access tokens, shared with the chunkservers")
    encryption_keys: Path | None = Field(
        default=None, description="File with the keyring for encryption at rest, which may change at any time"
    )
    election_ttl: float = Field(default=3.0, ge=1)
    heartbeat: HeartbeatConfig = HeartbeatConfig()
    # How long the session of an open volume lasts without a renewal.
    session_ttl: float = Field(default=30.0, gt=0)
    token_ttl: float = Field(default=3600.0, gt=0, le=MAX_LIFETIME_SECONDS)
    trash_retention: float = Field(default=86400.0, ge=0)
    # The maximum total size of a pool's volumes, as a multiple of its usable space.
    over_provisioning: float = Field(default=1.0, ge=1.0)
    min_volume_size: Size = Field(default=MiB, gt=0)
    max_volume_size: Size = Field(default=64 * 1024 * GiB, gt=0, le=MAX_SEGMENTS * SEGMENT_SIZE)
    # Backups divide a volume into whole pieces of 256 KiB.
    volume_granularity: Size = Field(default=MiB, ge=MiB)
    copysets_per_chunkserver: int = Field(
        default=24,
        ge=1,
        description="Average number of copysets per chunkserver. A pool gets more copysets as chunkservers are added, "
        "unless it was created with a fixed number",
    )
    copysets_per_segment: int | None = Field(
        default=None,
        ge=1,
        le=CHUNKS_PER_SEGMENT,
        description="Number of copysets over which each 1 GiB of a volume is spread. More copysets spread a small, "
        "busy volume over more disks, but each write costs more, because only writes to the same copyset share "
        "log records. By default it is 4, but 2 or 1 in a pool with fewer chunkservers than these copysets have "
        "replicas, and 1 in a local pool",
    )
    feature_level_delay: float = Field(
        default=86400.0,
        gt=0,
        description="Seconds for which all daemons must support a higher feature level before the cluster is raised to "
        "it. A rollback to the previous release is possible until then. To postpone it: curve scheduler "
        "disable level",
    )
    file_store: str = Field(
        default="", description="Default object store for new file systems: s3://bucket[/path], or a directory"
    )
    pool_wait: float = Field(
        default=10.0, ge=0, description="Seconds that pool creation waits for the new copysets to elect leaders"
    )
    # How long an operation waits for a volume's copysets, such as an attach for them to fence the old writer.
    fence_timeout: float = Field(default=8.0, gt=0)
    schedulers: SchedulersConfig = SchedulersConfig()
    log_level: Literal["debug", "info", "warning", "error"] = "info"

    @model_validator(mode="after")
    def _sizes(self) -> MdsConfig:
        if self.volume_granularity % SEGMENT_SIZE and SEGMENT_SIZE % self.volume_granularity:
            raise ValueError("volume_granularity must divide 1 GiB or be a multiple of it")
        if self.require_role and self.tls is None:
            raise ValueError("require_role needs tls, because roles are read from certificates")
        if self.min_volume_size % self.volume_granularity:
            raise ValueError("min_volume_size must be a multiple of volume_granularity")
        return self
