"""The model of an S3 bucket, for file systems and for backups."""

from typing import Literal

from pydantic import Field

from curve_operator.api.base import ApiModel


class SecretRef(ApiModel):
    """A reference to a Secret with S3 credentials."""

    name: str = Field(
        max_length=253,
        pattern=r"^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$",
        description="Secret in this namespace with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. A file system also "
        "uses AWS_SESSION_TOKEN if it is present",
    )


class S3Bucket(ApiModel):
    """An S3 bucket, and the settings for the connection to its server."""

    ca_bundle: str | None = Field(
        default=None, max_length=65536, description="CA certificates of the server in PEM format, if its CA is private"
    )
    addressing_style: Literal["virtual", "path"] | None = Field(
        default=None, description="Whether the bucket is named in the host name or in the path (the default)"
    )
    proxy: str | None = Field(
        default=None, max_length=512, pattern=r"^https?://\S+$", description="URL of an HTTP proxy"
    )
    server_side_encryption: Literal["AES256", "aws:kms"] | None = Field(
        default=None, description="The encryption to request for every upload"
    )
    kms_key_id: str | None = Field(default=None, max_length=2048, description="The key for aws:kms")
    timeout_seconds: int | None = Field(default=None, ge=1, le=9999, description="Request timeout; the default is 30")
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
    secret_ref: SecretRef | None = Field(
        default=None, description="S3 credentials. If unset, the node's IAM role is used"
    )

    def connection_options(self) -> dict[str, str]:
        """Return the connection settings as options of the object store."""
        options = {
            "ca_bundle": self.ca_bundle,
            "addressing_style": self.addressing_style,
            "proxy": self.proxy,
            "server_side_encryption": self.server_side_encryption,
            "kms_key_id": self.kms_key_id,
            "timeout": self.timeout_seconds,
        }
        return {key: str(value) for key, value in options.items() if value}
