"""The calls to the Curve cluster that a file system's plan can contain, in addition to Kubernetes actions.

A file system keeps its file data in one or more object stores: S3 buckets, or block volumes that object servers serve.
In every call, `name` is that of the file system, and `reason` is logged when the call is made.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

from curve_operator.model.actions import Plan


@dataclass(frozen=True)
class CreateFilesystem:
    """Create the file system in the MDS, with this number of metadata partitions."""

    name: str
    store: str
    options: Mapping[str, str] = field(repr=False)
    partitions: int
    reason: str
    encrypted: bool = False


@dataclass(frozen=True)
class SetOptions:
    """Change the options (such as S3 credentials) with which a file system accesses its object store."""

    name: str
    options: Mapping[str, str] = field(repr=False)
    reason: str


@dataclass(frozen=True)
class AddStore:
    """Add an object store to the file system, or update its options.

    If `cold_after` is not 0, this is the *cold* store, which receives only files unchanged for that many seconds.
    """

    name: str
    location: str
    options: Mapping[str, str] = field(repr=False)
    cold_after: int
    reason: str


@dataclass(frozen=True)
class DrainStore:
    """Have the maintenance worker move all objects of a store to another one."""

    name: str
    store_id: int
    reason: str


@dataclass(frozen=True)
class SetLimits:
    """Set the file system's quota. Zero means unlimited."""

    name: str
    max_bytes: int
    max_files: int
    reason: str


@dataclass(frozen=True)
class AddPartitions:
    """Add metadata partitions until the file system has `count` of them."""

    name: str
    count: int
    reason: str


@dataclass(frozen=True)
class DeleteFilesystem:
    """Delete the file system. If `force` is set, its mounts are released first.

    Its objects are deleted too, except in the stores whose IDs are in `leave_stores`, or in all with `leave_objects`.
    """

    name: str
    leave_objects: bool
    force: bool
    reason: str
    leave_stores: tuple[int, ...] = ()


@dataclass(frozen=True)
class CreateVolume:
    """Create the object store volume of the file system `name`, with `size` bytes in `pool`."""

    name: str
    size: int
    pool: str
    reason: str


@dataclass(frozen=True)
class ExtendVolume:
    """Extend the object store volume to `size` bytes."""

    name: str
    id: int
    size: int
    reason: str


@dataclass(frozen=True)
class LabelVolume:
    """Label a block volume as the object store of the file system `name`.

    `data` is the ID of the file system whose data the volume holds. It is "deleted" if that is deleted on purpose,
    and "unknown" if a restore of the metadata has lost the label.
    """

    name: str
    id: int
    data: str
    reason: str


@dataclass(frozen=True)
class DeleteVolume:
    """Move the object store volume to the trash, even if it is attached."""

    name: str
    id: int
    reason: str


VolumeCall = CreateVolume | ExtendVolume | LabelVolume | DeleteVolume
Call = CreateFilesystem | SetOptions | AddStore | DrainStore | SetLimits | AddPartitions | DeleteFilesystem | VolumeCall


@dataclass
class FilesystemPlan(Plan):
    """What one reconcile of a CurveFilesystem is going to do: Kubernetes actions, and calls to the Curve cluster.

    Attributes:
        calls: Executed in order after the actions. A failure skips the remaining calls, unless the failed call only
            extends a volume, or adds or drains a store.
        notes: Remarks for the resource's status, such as why a setting has no effect.
    """

    calls: list[Call] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
