"""Fields of the earlier Go operator, accepted so that its sample resources can be applied unchanged.

`parse_spec` converts them to current settings and explains their effect in `status.notes`.
"""

from __future__ import annotations

from typing import Literal

from pydantic import Field

from curve_operator.api.base import IMAGE, PORT, ApiModel, DaemonConfig


class CurveVersion(ApiModel):
    """Deprecated: use image and imagePullPolicy."""

    image: IMAGE | None = Field(default=None, description="Deprecated alias of spec.image")
    image_pull_policy: Literal["IfNotPresent", "Always", "Never", ""] | None = None


class S3Config(ApiModel):
    """Deprecated: use bucket, endpoint and secretRef of snapShotClone.s3."""

    ak: str | None = Field(default=None, max_length=256, description="Deprecated: use s3.secretRef")
    sk: str | None = Field(default=None, max_length=256, description="Deprecated: use s3.secretRef")
    nos_address: str | None = Field(default=None, max_length=512, description="Deprecated alias of s3.endpoint")
    bucket_name: str | None = Field(default=None, max_length=256, description="Deprecated alias of s3.bucket")


class SnapshotCloneAlias(ApiModel):
    """Deprecated: use snapShotClone."""

    enable: bool = False
    port: PORT | None = None
    dummy_port: PORT | None = None
    proxy_port: PORT | None = None
    s3_config: S3Config | None = None
    s3: S3Config | None = None
    config: dict[str, str] | None = None


class Prometheus(ApiModel):
    """Deprecated and ignored: the operator does not deploy Prometheus."""

    container_image: IMAGE | None = None
    data_dir: str | None = Field(default=None, max_length=512)
    listen_port: PORT | None = None
    retention_time: str | None = Field(default=None, max_length=32)
    retention_size: str | None = Field(default=None, max_length=32)


class Grafana(ApiModel):
    """Deprecated and ignored: the operator does not deploy Grafana."""

    container_image: IMAGE | None = None
    data_dir: str | None = Field(default=None, max_length=512)
    listen_port: PORT | None = None
    user_name: str | None = Field(default=None, max_length=128)
    pass_word: str | None = Field(default=None, max_length=128)


class NodeExporter(ApiModel):
    """Deprecated and ignored: the operator does not deploy the node exporter."""

    container_image: IMAGE | None = None
    listen_port: PORT | None = None


class Monitor(ApiModel):
    """Deprecated and ignored: use the charts' PodMonitors for monitoring."""

    enable: bool = False
    monitor_host: str | None = Field(default=None, max_length=253)
    prometheus: Prometheus | None = None
    grafana: Grafana | None = None
    node_exporter: NodeExporter | None = None


class ChunkserverSection(ApiModel):
    """Deprecated: use storage."""

    port: PORT | None = Field(default=None, description="Deprecated alias of storage.port")
    instances: int | None = Field(
        default=None, ge=1, le=64, description="Number of chunkservers per node, each in its own directory"
    )
    config: DaemonConfig | None = Field(default=None, description="Deprecated alias of storage.config")
