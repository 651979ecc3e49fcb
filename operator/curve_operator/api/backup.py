"""The model of `spec.etcd.backup`, for metadata backups."""

from __future__ import annotations

from pydantic import ConfigDict, Field

from curve_operator.api.base import CRON_SCHEDULE, ApiModel, rule, rules
from curve_operator.api.s3 import S3Bucket

_NAME = r"^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$"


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
    s3: S3Bucket | None = Field(default=None, description="S3 bucket for the backups, as an alternative to volumeClaim")
