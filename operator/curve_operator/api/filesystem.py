"""The spec and status of a `CurveFilesystem`, a shared file system in a cluster."""

from typing import Annotated, Any, Literal

from pydantic import ConfigDict, Field

from curve_operator.api.base import POOL_NAME, ApiModel, immutable, rule, rules
from curve_operator.api.cluster_spec import Daemon
from curve_operator.api.cluster_status import Condition
from curve_operator.api.s3 import S3Bucket, SecretRef
from curve_storage.fs.protocol.model import MAX_PARTITIONS

SIZE = Annotated[str, Field(max_length=16, pattern=r"^[1-9][0-9]{0,5}(\.[0-9]+)?[MGT]i?$")]
_INT64: dict[str, Any] = {"format": "int64"}


class S3(S3Bucket):
    """An S3 bucket that stores a file system's data."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            rule(
                immutable("bucket", "path"),
                "s3.bucket and s3.path cannot change because the data is stored there. Revert the change",
            )
        )
    )
    secret_ref: SecretRef | None = Field(
        default=None, description="S3 credentials. If unset, the workload identity or the node's IAM role is used"
    )


class ObjectServer(Daemon):
    """The object servers that store a file system's data when it does not use S3."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            rule(
                "!has(self.config) || self.config.all(k, !k.matches('^(data|volume([.].*)?|advertise|listen|http)$'))",
                "objectServer.config must not set addresses or data locations, which the operator manages. Remove "
                "those keys",
            )
        )
    )
    pool: POOL_NAME | None = Field(
        default=None,
        description="Pool of the volume. Defaults to the one named default. A change applies only to stores that are "
        "added afterwards",
    )
    size: SIZE = Field(
        default="10Gi",
        description="Initial size of the volume. Once the volume exists, it can only be increased",
    )
    max_size: SIZE = Field(
        default="100Gi",
        description="Size up to which the volume grows automatically while its pool has space. A value that does not "
        "exceed size disables the growth",
    )
    stores: int = Field(
        default=1,
        ge=1,
        le=16,
        description="Number of stores, each with its own volume and two object servers. size and maxSize apply to "
        "each. Lowering it moves the data of the newest stores to the others, and then deletes their volumes",
    )
    allocation_unit: Literal["4Ki", "8Ki", "16Ki", "32Ki", "64Ki", "128Ki", "256Ki", "512Ki", "1Mi"] | None = Field(
        default=None,
        description="Each object occupies a multiple of this size on the volume. Defaults to 4Ki. A change applies "
        "only to stores that are added afterwards",
    )


class Tiering(ApiModel):
    """A bucket to which files move when they have not changed for some time."""

    s3: S3
    after_days: int = Field(
        default=30,
        ge=1,
        le=36500,
        description="Days without any change after which a file of 1Mi or more moves",
    )


class Quota(ApiModel):
    """Limits on the contents of a file system."""

    size: SIZE | None = Field(default=None, description="Maximum total size of all files. Unlimited by default")
    files: int | None = Field(
        default=None,
        ge=1,
        le=10**15,
        description="Maximum number of files and directories. Unlimited by default",
        json_schema_extra=_INT64,
    )


class FilesystemSpec(ApiModel):
    """The desired state of a shared file system."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            rule(
                immutable("clusterName"),
                "clusterName cannot change because the file system is stored in that cluster. Revert the change",
            ),
            rule(
                "!has(self.objectServer) || !has(self.objectServer.stores) || self.objectServer.stores == 1 || "
                "!has(self.s3)",
                "objectServer.stores must be 1 if s3 is set, because further stores are volumes of the cluster",
            ),
            rule(
                "(has(self.encrypted) && self.encrypted) == (has(oldSelf.encrypted) && oldSelf.encrypted)",
                "encrypted cannot change. Revert the change, and clone the PVCs into another file system instead",
            ),
            rule(
                "has(self.s3) == has(oldSelf.s3)",
                "a file system cannot move between S3 and its own object store: the data would be left behind. "
                "Revert the change to s3",
            ),
        )
    )
    cluster_name: str = Field(
        default="curve",
        max_length=30,
        pattern=r"^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$",
        description="Name of the CurveCluster in this namespace",
    )
    encrypted: bool = Field(
        default=False,
        description="Encrypt the contents of all files. It needs the cluster's spec.encryption, and cannot change",
    )
    s3: S3 | None = Field(default=None, description="Store the file data in this S3 bucket")
    object_server: ObjectServer = Field(
        default=ObjectServer(), description="The object servers that store the file data if s3 is not set"
    )
    tiering: Tiering | None = Field(default=None, description="Move unchanged files to an S3 bucket")
    metadata_partitions: int | None = Field(
        default=None,
        ge=1,
        le=MAX_PARTITIONS,
        description="Number of metadata partitions over which new PersistentVolumeClaims are spread. Defaults to the "
        "number of metaservers, but at most the number of copysets in their pool. Partitions are never removed",
    )
    quota: Quota | None = Field(
        default=None,
        description="Quota of the whole file system. PersistentVolumeClaims in it also have their own quotas",
    )


def _bytes(description: str) -> Any:
    return Field(default=0, description=description, json_schema_extra=_INT64)


class SpaceStatus(ApiModel):
    """The size of a file system's object store, and what the file system keeps in it."""

    capacity_bytes: int = _bytes("Current capacity of the store. 0 if it is unknown, as for S3")
    free_bytes: int = _bytes("Free space in the store. 0 if the capacity is unknown")
    limit_bytes: int = _bytes("Capacity up to which the store can still grow automatically")
    live_bytes: int = _bytes("Data that applications can read")
    hidden_bytes: int = _bytes("Overwritten data that awaits compaction")
    pending_bytes: int = _bytes("Data that awaits deletion")
    trash_bytes: int = _bytes("Data that can be restored from the trash")
    capacity: str = ""
    free: str = ""


class StoreStatus(ApiModel):
    """One object store of a file system."""

    id: int
    location: str
    phase: str = Field(description="open, draining or moved")
    cold: bool = Field(default=False, description="Whether the store receives only unchanged files")


class FilesystemStatus(ApiModel):
    """The observed state of a shared file system."""

    observed_generation: int = 0
    phase: Literal["Pending", "Creating", "Ready", "Unavailable", "Deleting", "Failed"] = "Pending"
    message: str = ""
    waiting_for: list[str] = Field(default=[], description="What the operator is waiting for")
    notes: list[str] = []
    id: int = Field(
        default=0, description="ID of the file system in the MDS, once it has been created", json_schema_extra=_INT64
    )
    cluster_id: str = Field(default="", description="ID of the cluster in which the file system was created")
    store: str = ""
    stores: list[StoreStatus] = Field(default=[], description="All object stores that may hold data")
    volume_id: int = Field(
        default=0, description="ID of the block volume that holds the data, if any", json_schema_extra=_INT64
    )
    used_bytes: int = Field(default=0, json_schema_extra=_INT64)
    used: str = ""
    files: int = Field(
        default=0, description="Number of files and directories, excluding the root", json_schema_extra=_INT64
    )
    space: SpaceStatus = SpaceStatus()
    metadata_partitions: int = Field(default=0, description="Number of metadata partitions")
    mounts: int = 0
    in_use: str = Field(default="", description="What would be lost if the file system were deleted. Empty if nothing")
    conditions: list[Condition] = Field(
        default=[],
        json_schema_extra={"x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["type"]},
    )
