"""What a file system's plan may ask of the cluster, beside what it asks of Kubernetes. Each carries its reason."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from curve_operator.model.actions import Plan


@dataclass(frozen=True)
class Create:
    name: str
    store: str
    options: Mapping[str, str] = field(repr=False)
    reason: str


@dataclass(frozen=True)
class SetOptions:
    """followers: file systems that take them too, if they have the same ones now."""

    name: str
    options: Mapping[str, str] = field(repr=False)
    followers: tuple[str, ...]
    reason: str


@dataclass(frozen=True)
class SetLimits:
    name: str
    most_bytes: int
    most_files: int
    reason: str


@dataclass(frozen=True)
class Remove:
    """force: its mounts are released first."""

    name: str
    leave_objects: bool
    force: bool
    reason: str


@dataclass(frozen=True)
class MakeVolume:
    """Of the store of file system `name`, as the next ones. size: bytes."""

    name: str
    size: int
    reason: str


@dataclass(frozen=True)
class GrowVolume:
    name: str
    id: int
    size: int
    reason: str


@dataclass(frozen=True)
class MarkVolume:
    """Label it as this store's. data: as in `seen.Volume`."""

    name: str
    id: int
    data: str
    reason: str


@dataclass(frozen=True)
class RemoveVolume:
    """Into the recycle bin, whoever holds it."""

    name: str
    id: int
    reason: str


VolumeCall = MakeVolume | GrowVolume | MarkVolume | RemoveVolume
Call = Create | SetOptions | SetLimits | Remove | VolumeCall


@dataclass
class FilesystemPlan(Plan):
    """calls: after the actions, in order, up to the first that fails; nothing waits for a volume to grow."""

    calls: list[Call] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
