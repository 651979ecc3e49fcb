"""What is there of one file system: its cluster, its store's objects, the MDS's record. Plain data."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from curve_operator import names
from curve_operator.observed import Manifest, OfResource
from curve_operator.settings import Settings
from curve_storage.files.model import Usage

DELETED = "deleted"
"""In the place of a file system's id on its store's claim, before the operator has the MDS forget it."""


def made_for(claim: Manifest | None) -> str:
    """The id of the cluster whose data a store's claim has; '' when it does not tell, as one made by hand."""
    annotations = (claim["metadata"].get("annotations") if claim else None) or {}
    return str(annotations.get(names.ANNOTATION_CLUSTER_ID, ""))


def data_of(claim: Manifest) -> str:
    """The id of the file system whose data a store's claim has, or DELETED; '' when it does not tell."""
    return str((claim["metadata"].get("annotations") or {}).get(names.ANNOTATION_FILESYSTEM_ID, ""))


@dataclass(frozen=True)
class Record:
    """A file system as the MDS has it. state: creating, ready or deleting; mounts: node:path of each."""

    name: str
    id: int
    store: str
    state: str = "ready"
    mounts: tuple[str, ...] = ()


@dataclass(frozen=True)
class Answers:
    """Of MDS, metaservers and store; each `…error` says why there are none.

    record: of this name, whatever its store. sharing: those in its store that are no CurveFilesystem themselves.
    options: of its store, as the MDS has them."""

    error: str = ""
    cluster_id: str = ""
    record: Record | None = None
    sharing: tuple[Record, ...] = ()
    options: Mapping[str, str] = field(default_factory=dict, repr=False)
    usage: Usage | None = None
    usage_error: str = ""
    store_error: str = ""


@dataclass(frozen=True)
class Seen(OfResource):
    """cluster_resource None: there is none of that name; cluster None: or it cannot be read.

    objects: of the store by (kind, name), its claim too. options: that the store shall have; None: `options_error`.
    persistent_volumes: that lie in this file system (deletion only)."""

    cluster_resource: Manifest | None
    cluster: Settings | None
    answers: Answers
    objects: Mapping[tuple[str, str], Manifest] = field(default_factory=dict)
    pods: Sequence[Manifest] = ()
    options: Mapping[str, str] | None = field(default_factory=dict, repr=False)
    options_error: str = ""
    persistent_volumes: tuple[str, ...] = ()

    @property
    def cluster_status(self) -> dict[str, Any]:
        return dict((self.cluster_resource or {}).get("status") or {})

    @property
    def elsewhere(self) -> bool:
        """It was made in another cluster than the one that has this name now."""
        return not self.answers.error and self.status.get("clusterId", "") not in ("", self.answers.cluster_id)

    @property
    def cluster_id(self) -> str:
        """Of the cluster that it was or will be made in; '' when nobody knows."""
        return str(self.status.get("clusterId") or self.answers.cluster_id)

    @property
    def claim(self) -> Manifest | None:
        """Of its store, unless that is being deleted or is another cluster's."""
        claim = self.get("PersistentVolumeClaim", names.store_claim(self.resource["metadata"]["name"]))
        if claim is None or claim["metadata"].get("deletionTimestamp") or made_for(claim) not in ("", self.cluster_id):
            return None
        return claim

    @property
    def forgotten(self) -> bool:
        """Its claim has data that the MDS knows nothing of, and not by the operator's doing: etcd may be an old one."""
        record = self.answers.record
        if self.claim is None or self.answers.error or self.elsewhere or (record and record.state != "creating"):
            return False
        return (data_of(self.claim) or self.status.get("id") or DELETED) != DELETED

    def get(self, kind: str, name: str) -> Manifest | None:
        return self.objects.get((kind, name))

    def own(self, store: str) -> Record | None:
        """The record, unless it is somebody else's: one with another store, or of another cluster."""
        record = self.answers.record
        return record if record is not None and record.store == store and not self.elsewhere else None
