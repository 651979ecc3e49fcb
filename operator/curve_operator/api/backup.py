"""The models of `spec.backup`, the target of all backups, and of `spec.encryption`, the keyring."""

from pydantic import Field

from curve_operator.api.base import CRON_SCHEDULE, ApiModel
from curve_operator.api.s3 import S3Bucket
from curve_operator.api.snapshot_schedule import DEFAULT_KEEP_DELETED_DAYS

BACKUP_NEEDS_KEYRING = (
    "backup requires encryption.secretName, because all backups are encrypted. Name the Secret with the keyring there"
)


class MetadataBackups(ApiModel):
    """The periodic backups of the cluster's metadata."""

    interval_seconds: int = Field(default=3600, ge=10, le=86400, description="Time between two backups")
    keep: int = Field(default=48, ge=1, le=1000, description="Number of most recent backups to keep")


class DefaultSchedule(ApiModel):
    """The backups of the PVCs that no CurveSnapshotSchedule of a tenant backs up, and that have not opted out."""

    enabled: bool = Field(default=True, description="Whether such PVCs are backed up")
    schedule: CRON_SCHEDULE = Field(default="0 2 * * *", description="Five cron fields, or a name such as @daily")
    time_zone: str = Field(
        default="UTC", min_length=1, max_length=64, description="Time zone of the schedule, such as Europe/Berlin"
    )
    keep: int = Field(default=14, ge=1, le=10000, description="Number of backups to keep for each PVC")
    keep_deleted_days: int = Field(
        default=DEFAULT_KEEP_DELETED_DAYS,
        ge=1,
        le=36500,
        description="Days for which the backups of a PVC are kept after it is deleted or has opted out",
    )


class RestoreFrom(ApiModel):
    """A former cluster. Each new PVC is filled once from that cluster's newest backup of its namespace and name."""

    cluster_id: str = Field(
        max_length=100,
        pattern=r"^[A-Za-z0-9_-]+$",
        description="The status.clusterId of the former cluster. It has no effect in the cluster that has this ID",
    )
    at: str | None = Field(
        default=None,
        max_length=25,
        pattern=r"^[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9]{2}:[0-9]{2}(:[0-9]{2})?(Z|[+-][0-9]{2}:[0-9]{2})$",
        description="Ignore the backups after this time, such as 2027-01-31T12:00Z",
    )


class Backup(ApiModel):
    """The target for the backups of volumes, shared files and the cluster's metadata."""

    s3: S3Bucket = Field(description="S3 bucket outside this cluster")
    metadata: MetadataBackups = MetadataBackups()
    default_schedule: DefaultSchedule = DefaultSchedule()
    restore_from: RestoreFrom | None = None


class Encryption(ApiModel):
    """The keyring for encrypted volumes and file systems, which also encrypts and authenticates all backups."""

    secret_name: str = Field(
        min_length=1,
        max_length=253,
        description="Existing Secret whose key keys.json holds a keyring from `curve key generate`. Keep a copy of it "
        "outside the cluster",
    )
