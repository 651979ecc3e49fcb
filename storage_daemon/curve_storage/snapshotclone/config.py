"""The configuration file of the snapshotclone service."""

from pathlib import Path
from typing import Literal

from pydantic import Field, model_validator

from curve_storage.crypto import keyring
from curve_storage.crypto.encryption import Sealer
from curve_storage.errors import ConfigError, InvalidArgument
from curve_storage.objectstore import location, s3_options
from curve_storage.startup.config import Address, ConfigModel, EtcdConfig, Size, TlsFiles
from curve_storage.units import GiB, MiB


class StoreConfig(ConfigModel):
    """The object store that holds the backups."""

    location: str = Field(description="s3://BUCKET[/PATH], or an existing directory that all instances share")
    options: dict[str, str] = Field(default={}, description="S3 options, such as `endpoint` and `region`")
    credentials: Path | None = Field(
        default=None,
        description="Directory with the files AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, which may change at any "
        "time. By default, the environment or the machine's role supplies the credentials",
    )
    timeout: float = Field(default=300.0, gt=0, description="Seconds after which a transfer of one object is retried")

    @model_validator(mode="after")
    def _valid(self) -> StoreConfig:
        try:
            location.check(self.location)
            s3_options.validate(self.options)
        except InvalidArgument as error:
            raise ValueError(str(error)) from error
        return self

    def read_options(self) -> dict[str, str]:
        """Return the S3 options with the current credentials. Raise ConfigError if those cannot be read."""
        if self.credentials is None:
            return dict(self.options)
        files = {option: self.credentials / name for option, name in s3_options.CREDENTIALS.items()}
        try:
            return self.options | {
                option: file.read_text().strip()
                for option, file in files.items()
                if option != "session_token" or file.exists()
            }
        except OSError as error:
            raise ConfigError(
                f"cannot read the S3 credentials: {error.strerror}",
                where=str(error.filename),
                todo="Provide this file; on Kubernetes, it is a key of the Secret in backup.s3.secretRef",
            ) from error


class MetadataConfig(ConfigModel):
    """The backups of the cluster's metadata, which the service makes if it has a store."""

    interval: float = Field(default=3600.0, gt=0, description="Seconds between two backups")
    keep: int = Field(default=48, ge=1, description="Number of most recent backups to keep")


class RestConfig(ConfigModel):
    """The REST interface that is compatible with the original Curve. It uses HTTPS if `tls` is set."""

    listen: str = "0.0.0.0:5555"
    users: Path = Field(
        description="Directory with a file for each user, which holds a password of at least 16 characters"
    )


class SnapshotCloneConfig(ConfigModel):
    """The configuration of one instance of the snapshotclone service.

    The *collector* is its background task that deletes unused backup data and verifies the rest.
    """

    name: str = Field(min_length=1)
    listen: str = "0.0.0.0:5556"
    advertise: Address = Field(min_length=3, description="The host:port at which clients reach this instance")
    http: str = "0.0.0.0:5557"
    mds: list[str] = Field(min_length=1, description="Addresses of the MDS members")
    etcd: EtcdConfig = Field(description="The same etcd and prefix as the MDS uses")
    tls: TlsFiles | None = Field(default=None, description="A server certificate with the administrator role")
    store: StoreConfig | None = Field(default=None, description="Without a store, the service makes only copies")
    encryption_keys: Path | None = Field(
        default=None,
        description="File with the keyring that encrypts and authenticates backups, which may change at any time. "
        "Required with `store`",
    )
    collector_interval: float = Field(
        default=86400.0,
        gt=0,
        description="Seconds between two passes of the collector. Backup data is deleted when two have found it unused",
    )
    verified_bytes_per_day: Size = Field(
        default=100 * GiB, ge=MiB, description="Limit on the backup data that each pass of the collector verifies"
    )
    namespace_limit: float = Field(
        default=10.0,
        ge=0,
        description="A namespace whose backups take more than this many times the size of its PVCs gets only one "
        "backup of each PVC a day; 0 for no limit",
    )
    metadata: MetadataConfig = Field(default=MetadataConfig(), description="The backups of the cluster's metadata")
    rest: RestConfig | None = None
    bytes_per_second: Size = Field(
        default=128 * MiB, ge=0, description="Limit on the data that each instance transfers for tasks; 0 for none"
    )
    parallel_chunks: int = Field(
        default=4, ge=1, le=64, description="Number of chunks, of up to 16 MiB, that each instance transfers at a time"
    )
    task_deadline: float = Field(
        default=21600.0,
        gt=0,
        description="Seconds without progress after which a task fails; a restore gets 4 times that",
    )
    task_retention: float = Field(default=3600.0, gt=0, description="Seconds for which a finished task is remembered")
    election_ttl: float = Field(default=5.0, ge=1)
    log_level: Literal["debug", "info", "warning", "error"] = "info"

    @model_validator(mode="after")
    def _check_keyring(self) -> SnapshotCloneConfig:
        if self.store is not None and self.encryption_keys is None:
            raise ValueError(
                "`store` requires `encryption_keys`, because all backups are encrypted. Create a keyring with "
                "`curve key generate FILE`"
            )
        return self

    def read_sealer(self) -> Sealer:
        """Load the keyring of a service that has a store. Raise ConfigError if it is missing or invalid."""
        assert self.encryption_keys is not None
        return Sealer(keyring.load(self.encryption_keys))
