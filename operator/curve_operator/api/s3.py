"""The connection settings that a file system's bucket and a backup's bucket have in common."""

from __future__ import annotations

from typing import Literal

from pydantic import Field

from curve_operator.api.base import ApiModel


class S3Connection(ApiModel):
    """Optional settings for the connection to an S3 server."""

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

    def connection_options(self) -> dict[str, str]:
        """Return these settings as options of the object store."""
        options = {
            "ca_bundle": self.ca_bundle,
            "addressing_style": self.addressing_style,
            "proxy": self.proxy,
            "server_side_encryption": self.server_side_encryption,
            "kms_key_id": self.kms_key_id,
            "timeout": self.timeout_seconds,
        }
        return {key: str(value) for key, value in options.items() if value}
