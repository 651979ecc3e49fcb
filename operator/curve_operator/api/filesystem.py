"""`CurveFilesystem`: a shared file system of a cluster, and where its data lie."""

from __future__ import annotations

from typing import Annotated, Any, Literal

from pydantic import ConfigDict, Field

from curve_operator.api.base import ApiModel, fixed, rule, rules
from curve_operator.api.cluster_spec import Daemon
from curve_operator.api.cluster_status import Condition
from curve_operator.api.s3 import S3Connection

SIZE = Annotated[str, Field(max_length=16, pattern=r"^[1-9][0-9]{0,5}(\.[0-9]+)?[MGT]i?$")]
_INT64: dict[str, Any] = {"format": "int64"}


class SecretRef(ApiModel):
    name: str = Field(
        min_length=1,
        max_length=253,
        pattern=r"^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$",
        description="Secret in this namespace with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and optionally "
        "AWS_SESSION_TOKEN",
    )


class S3(S3Connection):
    model_config = ConfigDict(
        json_schema_extra=rules(
            rule(fixed("bucket", "path"), "s3.bucket and s3.path cannot change: the data lie there. Set them back")
        )
    )
    bucket: str = Field(max_length=255, pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]*$", description="It must exist")
    path: str | None = Field(default=None, max_length=512, pattern=r"^\S*$", description="Within the bucket")
    endpoint: str | None = Field(
        default=None, max_length=512, pattern=r"^https?://\S+$", description="URL of the server; Amazon's unless given"
    )
    region: str | None = Field(default=None, max_length=64)
    secret_ref: SecretRef | None = Field(
        default=None, description="Without it, the workload identity or the node's role is used"
    )


class ObjectServer(Daemon):
    model_config = ConfigDict(
        json_schema_extra=rules(
            rule(
                "!has(self.config) || self.config.all(k, !k.matches('^(data|volume([.].*)?|advertise|listen|http)$'))",
                "objectServer.config: its addresses and where its data lie are the operator's to set. Leave them out",
            )
        )
    )
    storage_class_name: str | None = Field(
        default=None,
        min_length=1,
        max_length=253,
        description="One pod on a claim of this class, in place of two on a volume of the cluster",
    )
    size: SIZE = Field(
        default="10Gi", description="Of its volume or claim: all that the file system can hold. It can only grow"
    )


class Quota(ApiModel):
    size: SIZE | None = Field(default=None, description="Of all data; no limit unless given")
    files: int | None = Field(
        default=None,
        ge=1,
        le=10**15,
        description="Files and directories; no limit unless given",
        json_schema_extra=_INT64,
    )


class FilesystemSpec(ApiModel):
    model_config = ConfigDict(
        json_schema_extra=rules(
            rule(fixed("clusterName"), "clusterName cannot change: the file system lies in that cluster. Set it back"),
            rule(
                "has(self.s3) == has(oldSelf.s3)",
                "a file system cannot move between S3 and its own store: the data would be left behind. Set s3 back",
            ),
            rule(
                f"has(self.s3) || {fixed('storageClassName', within='objectServer.')}",
                "objectServer.storageClassName cannot change, come or go: the data would be left behind. Set it back "
                "to what kubectl get shows (curve-block was once the default); "
                "a file system without data can be deleted and made again",
            ),
        )
    )
    cluster_name: str = Field(
        default="curve",
        max_length=30,
        pattern=r"^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$",
        description="CurveCluster or Curvefs in this namespace",
    )
    s3: S3 | None = Field(default=None, description="Keep the data in this bucket")
    object_server: ObjectServer = Field(
        default=ObjectServer(), description="Without s3: the pods that keep the data, and where"
    )
    quota: Quota | None = Field(default=None, description="Of the whole file system; claims have their own besides")


class FilesystemStatus(ApiModel):
    observed_generation: int = 0
    phase: Literal["Pending", "Creating", "Ready", "Unavailable", "Deleting", "Failed"] = "Pending"
    message: str = ""
    waiting_for: list[str] = Field(default=[], description="What the operator is waiting for")
    notes: list[str] = []
    id: int = Field(default=0, description="At the MDS, from its creation on", json_schema_extra=_INT64)
    cluster_id: str = Field(default="", description="Of the cluster that it was made in")
    store: str = ""
    volume_id: int = Field(default=0, description="Of the volume with its data, if any", json_schema_extra=_INT64)
    used_bytes: int = Field(default=0, json_schema_extra=_INT64)
    used: str = ""
    files: int = Field(default=0, description="And directories, without its root", json_schema_extra=_INT64)
    mounts: int = 0
    in_use: str = Field(default="", description="What its deletion would lose; empty: nothing")
    conditions: list[Condition] = Field(
        default=[],
        json_schema_extra={"x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["type"]},
    )
