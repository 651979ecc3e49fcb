"""The models of `spec.etcd.backup` for metadata backups, and of the bucket for volume backups."""

from __future__ import annotations

from pydantic import ConfigDict, Field

from curve_operator.api.base import CRON_SCHEDULE, ApiModel, rule, rules
from curve_operator.api.s3 import S3Connection

_NAME = r"^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$"


class BackupSecret(ApiModel):
    """A reference to a Secret with S3 credentials."""

    name: str = Field(
        max_length=253,
        pattern=_NAME,
        description="Secret in this namespace with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
    )


class BackupS3(S3Connection):
    """An S3 bucket for backups."""

    bucket: str = Field(
        max_length=255, pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]*$", description="Name of an existing bucket"
    )
    path: str | None = Field(default=None, max_length=512, pattern=r"^\S*$", description="Key prefix within the bucket")
    endpoint: str | None = Field(
        default=None,
        max_length=512,
        pattern=r"^https?://\S+$",
        description="URL of the S3 server. Defaults to Amazon S3",
    )
    region: str | None = Field(default=None, max_length=64, description="Region of the bucket")
    secret_ref: BackupSecret | None = Field(
        default=None, description="S3 credentials. If unset, the node's IAM role is used"
    )


class Backup(ApiModel):
    """Scheduled backups of the cluster's metadata."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            rule(
                "has(self.volumeClaim) != has(self.s3)",
                "etcd.backup needs exactly one destination: set either volumeClaim or s3",
            )
        )
    )
    schedule: CRON_SCHEDULE = Field(default="@hourly", description="Backup schedule in CronJob syntax")
    keep: int = Field(default=48, ge=1, le=100000, description="Number of most recent backups to keep")
    volume_claim: str | None = Field(
        default=None,
        max_length=253,
        pattern=_NAME,
        description="Name of a PersistentVolumeClaim in this namespace for the backups. It must not be stored in this "
        "cluster",
    )
    s3: BackupS3 | None = Field(default=None, description="S3 bucket for the backups, as an alternative to volumeClaim")
