"""The configuration options that the chunkserver and the metaserver have in common."""

from pathlib import Path
from typing import Final

from pydantic import Field, field_validator

from curve_storage.consensus.config import MAX_SEGMENT_SIZE
from curve_storage.model.pool_names import DEFAULT_POOL, POOL_NAME_PATTERN
from curve_storage.startup.config import SOCKET_DIRECTORY, Address, ConfigModel, Size, TlsFiles
from curve_storage.units import GiB, KiB, MiB
from curve_storage.wire.messages import DEFAULT_MAX_META, MAX_PAYLOAD, MessageType

_MAX_WRITE_SIZE: Final = MAX_PAYLOAD[MessageType.CHUNK_WRITE]
MIN_SEGMENT_SIZE: Final = 2 * (_MAX_WRITE_SIZE + DEFAULT_MAX_META)
"""The smallest allowed WAL segment in bytes. The largest write must fit into half of one, or it never succeeds."""


class LogConfig(ConfigModel):
    """The write-ahead log that all copysets share."""

    segment_size: Size = 64 * MiB
    max_size: Size = Field(default=1024 * MiB, ge=4 * MiB)

    @field_validator("segment_size")
    @classmethod
    def _validate_segment_size(cls, value: int) -> int:
        if value < MIN_SEGMENT_SIZE:
            raise ValueError(
                f"a WAL segment of {value} bytes is too small. Choose at least {MIN_SEGMENT_SIZE // KiB}Ki: half a "
                f"segment has to hold a write of {_MAX_WRITE_SIZE // MiB} MiB"
            )
        if value > MAX_SEGMENT_SIZE:
            raise ValueError(f"a WAL segment of {value} bytes is too large. Choose at most {MAX_SEGMENT_SIZE // GiB}Gi")
        return value


class DaemonConfig(ConfigModel):
    """The configuration of a server that hosts replicas on one disk."""

    name: str = ""
    data: Path
    # Data connections arrive at `listen`. `advertise`, if set, is the address that others are told to connect to.
    listen: str = "0.0.0.0:8200"
    advertise: Address = ""
    http: str = "0.0.0.0:8201"
    mds: list[str] = Field(min_length=1)
    # The machine that has this disk. If it is empty, `name` is used.
    server: str = ""
    zone: str = "default"
    pool: str = Field(default=DEFAULT_POOL, pattern=POOL_NAME_PATTERN)
    disk_type: str = "ssd"
    log: LogConfig = LogConfig()
    tls: TlsFiles | None = None
    socket_directory: Path = Field(
        default=SOCKET_DIRECTORY,
        description="if this directory exists and `tls` is set, clients on this node connect through a Unix socket in "
        "it, which needs no encryption. Only its owner may have write permission",
    )
    # The file with the keys that sign access tokens. It is not the keyring that encrypts data.
    keyring: Path | None = None
    heartbeat_interval: float = Field(default=1.0, gt=0)
    full_report_every: int = Field(
        default=60, ge=1, description="send a full report with every n-th heartbeat; the others report only changes"
    )
    election_timeout_ms: int = Field(default=1000, ge=50)
    rebuild_bytes_per_second: Size = Field(
        default=200 * MiB,
        ge=MiB,
        description="limit on the data that this server sends to rebuild or move replicas, for all copysets together",
    )
    # The limit on unanswered requests, for all connections together.
    max_inflight: int = Field(default=4096, ge=1)
    max_connections: int = Field(
        default=16384,
        ge=16,
        description="limit for data connections; each attached volume has one to every chunkserver that it uses",
    )
    trash_retention: float = Field(
        default=300.0, ge=0, description="seconds before a removed replica's space is reused"
    )
    stop_timeout: float = Field(
        default=2.0, ge=0, description="seconds allowed for transferring Raft leaderships after SIGTERM"
    )
    log_level: str = "info"
