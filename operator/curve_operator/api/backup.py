"""`spec.etcd.backup`: when and where the metadata are backed up."""

from __future__ import annotations

from pydantic import ConfigDict, Field

from curve_operator.api.base import ApiModel, rule, rules
from curve_operator.api.s3 import S3Connection

_NAME = r"^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$"
_CRON = r"^(@(hourly|daily|midnight|weekly|monthly|yearly|annually)|([0-9A-Za-z*?,/-]+ +){4}[0-9A-Za-z*?,/-]+)$"


class BackupSecret(ApiModel):
    name: str = Field(
        max_length=253,
        pattern=_NAME,
        description="Secret in this namespace with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
    )


class BackupS3(S3Connection):
    bucket: str = Field(max_length=255, pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]*$", description="It must exist")
    path: str | None = Field(default=None, max_length=512, pattern=r"^\S*$", description="Within the bucket")
    endpoint: str | None = Field(
        default=None, max_length=512, pattern=r"^https?://\S+$", description="URL of the server; Amazon's unless given"
    )
    region: str | None = Field(default=None, max_length=64, description="Of the bucket")
    secret_ref: BackupSecret | None = Field(default=None, description="Without it, the machines' own role is used")


class Backup(ApiModel):
    model_config = ConfigDict(
        json_schema_extra=rules(
            rule("has(self.volumeClaim) != has(self.s3)", "etcd.backup needs one place: give volumeClaim or s3")
        )
    )
    schedule: str = Field(default="@hourly", max_length=128, pattern=_CRON, description="As that of a CronJob")
    keep: int = Field(default=48, ge=1, le=100000, description="The newest so many stay")
    volume_claim: str | None = Field(
        default=None,
        max_length=253,
        pattern=_NAME,
        description="Name of a PersistentVolumeClaim in this namespace, of other storage than this cluster",
    )
    s3: BackupS3 | None = Field(default=None, description="A bucket, in place of a claim")
