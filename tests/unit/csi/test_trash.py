"""Test the restore of a deleted block PVC, from the CSI controller's record to the plugin's manifests."""

from __future__ import annotations

import json
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from curve_csi.block.controller import ControllerService
from curve_csi.proto import csi_pb2 as csi
from curve_kube.claim_record import RECORD_ANNOTATION
from curve_kube.objects.core import Namespace
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.storage import PersistentVolume, PersistentVolumeClaim, StorageClass
from curve_kubectl import trash
from curve_storage.cli.output import message_to_dict
from curve_storage.errors import AlreadyExists, FailedPrecondition, NotFound, Unavailable
from curve_storage.proto import mds_pb2 as mds
from curve_storage.telemetry.claims import PERSISTENT_VOLUME_LABEL, SPEC_LABEL
from curve_storage.units import GiB

HANDLE = "1.c.default.11"
DRIVERS = {"block": False, "fs": True}
SPEC = {
    "accessModes": ["ReadWriteOnce"],
    "capacity": {"storage": "1Gi"},
    "claimRef": {"namespace": "shop", "name": "data", "uid": "old"},
    "csi": {"driver": "block", "volumeHandle": HANDLE, "fsType": "xfs"},
    "storageClassName": "fast",
    "volumeMode": "Filesystem",
}


async def delete(read: AsyncMock) -> tuple[mds.Volume, AsyncMock]:
    """Delete a volume of 2 GiB through the controller, and return it as it is in the trash, with the backend."""
    volume = mds.Volume(id=17, size=2 * GiB, labels={PERSISTENT_VOLUME_LABEL: "pv1"})
    backend = AsyncMock()
    volume.created_ms = 1_800_000_000_000
    backend.get.return_value = volume
    backend.client.namespace.UpdateVolume.side_effect = lambda request, timeout: volume.labels.update(request.labels)
    await ControllerService(backend, Mock(), read).DeleteVolume(csi.DeleteVolumeRequest(volume_id=HANDLE), None)
    return volume, backend


class Cluster:
    """Stands for both kubectl in the namespace `shop` and the `curve` command."""

    namespace = "shop"

    def __init__(self, volume: mds.Volume, **objects: Any) -> None:
        self.volume = volume
        self.objects = objects
        self.changes: list[Any] = []

    def get(self, kind: Any, name: str) -> Any:
        key = {PersistentVolumeClaim: "pvc", PersistentVolume: "pv", Namespace: "namespace", StorageClass: "sc"}[kind]
        return from_manifest(kind, self.objects[key]) if key in self.objects else None

    def get_manifest(self, kind: Any, name: str) -> None:
        return None

    def create(self, manifest: Any, manager: str = "") -> None:
        self.changes.append(manifest)

    def __call__(self, *arguments: str) -> Any:
        return [message_to_dict(self.volume)] if "list" in arguments else self.changes.append(arguments)


async def test_claim_returns_with_its_class_and_its_present_size() -> None:
    cluster: Any = Cluster((await delete(AsyncMock(return_value={"spec": SPEC})))[0])
    assert trash.restore(cluster, cluster, DRIVERS, "pvc/data") == "data"
    claim, volume, command = cluster.changes
    reference = {"namespace": "shop", "name": "data"}
    assert volume["spec"] == SPEC | {"claimRef": reference, "capacity": {"storage": "2Gi"}}
    assert claim["metadata"] == reference and command == ("volume", "recover", "17")
    assert (claim["spec"]["storageClassName"], claim["spec"]["volumeName"]) == ("fast", "pv1")


async def test_claim_returns_with_its_labels_and_its_requested_size() -> None:
    spec = {"accessModes": ["ReadWriteOnce"], "volumeMode": "Block", "resources": {"requests": {"storage": "500Mi"}}}
    metadata = {"namespace": "shop", "name": "data", "labels": {"app": "shop"}}
    annotations = {RECORD_ANNOTATION: json.dumps({"metadata": metadata, "spec": spec})}
    read = AsyncMock(return_value={"metadata": {"annotations": annotations}, "spec": SPEC})
    cluster: Any = Cluster((await delete(read))[0])
    trash.restore(cluster, cluster, DRIVERS, "pvc/data")
    assert (cluster.changes[0]["metadata"], cluster.changes[0]["spec"]["resources"]) == (metadata, spec["resources"])


@pytest.mark.parametrize(
    ("spec", "objects", "error"),
    [
        (SPEC | {"claimRef": {"namespace": "other", "name": "data"}}, {}, NotFound),
        (SPEC | {"csi": {"volumeHandle": "of another volume"}}, {}, NotFound),
        (SPEC, {"pvc": {"spec": {"volumeName": "pv2"}}}, AlreadyExists),
        (SPEC, {"pv": {"metadata": {}, "spec": SPEC, "status": {"phase": "Released"}}}, Unavailable),
    ],
)
async def test_refused_restore_changes_nothing(spec: Any, objects: Any, error: type[Exception]) -> None:
    cluster: Any = Cluster((await delete(AsyncMock(return_value={"spec": spec})))[0], **objects)
    with pytest.raises(error):
        trash.restore(cluster, cluster, DRIVERS, "pvc/data")
    assert not cluster.changes


async def test_deletion_waits_for_an_api_server_that_is_down_but_needs_no_persistent_volume() -> None:
    with pytest.raises(Unavailable):
        await delete(AsyncMock(side_effect=Unavailable("down")))
    (await delete(AsyncMock(return_value=None)))[1].delete.assert_awaited_once()


async def test_claim_of_an_earlier_namespace_must_be_named_by_its_persistent_volume() -> None:
    volume = (await delete(AsyncMock(return_value={"spec": SPEC})))[0]
    same: Any = Cluster(volume, namespace={"metadata": {"creationTimestamp": "2027-01-15T08:00:00Z"}})
    later: Any = Cluster(volume, namespace={"metadata": {"creationTimestamp": "2027-01-15T08:00:01Z"}})
    with pytest.raises(FailedPrecondition, match="restore pv/pv1"):
        trash.restore(later, later, DRIVERS, "pvc/data")
    assert not later.changes
    assert trash.restore(later, later, DRIVERS, "pv/pv1") == trash.restore(same, same, DRIVERS, "pvc/data") == "data"


async def with_forged_record(changes: dict[str, Any], **objects: Any) -> Any:
    volume, _ = await delete(AsyncMock(return_value={"spec": SPEC}))
    volume.labels[SPEC_LABEL] = json.dumps(SPEC | changes)
    return Cluster(volume, **objects)


@pytest.mark.parametrize(
    "changes",
    [
        {"csi": None, "hostPath": {"path": "/"}},
        {"csi": {"driver": "hostpath.example.com", "volumeHandle": HANDLE}},
        {"csi": {"driver": "fs", "volumeHandle": HANDLE}},
        {"csi": {"driver": "block", "volumeHandle": "1.c.default.12"}},
        {"persistentVolumeReclaimPolicy": "Recycle"},
    ],
)
async def test_record_of_other_storage_is_refused(changes: dict[str, Any]) -> None:
    cluster = await with_forged_record(changes)
    with pytest.raises(FailedPrecondition, match="its record"):
        trash.restore(cluster, cluster, DRIVERS, "pvc/data")
    assert not cluster.changes


async def test_only_known_fields_and_the_mount_options_of_the_class_are_restored() -> None:
    changes = {
        "hostPath": {"path": "/"},
        "csi": {**SPEC["csi"], "nodeStageSecretRef": {"namespace": "kube-system", "name": "token"}},
        "claimRef": {"namespace": "shop", "name": "data", "ownerReferences": [{"name": "other"}]},
        "mountOptions": ["noatime", "logdev=/dev/sda"],
    }
    cluster = await with_forged_record(changes, sc={"mountOptions": ["noatime"]})
    trash.restore(cluster, cluster, DRIVERS, "pvc/data")
    claim, volume, _ = cluster.changes
    assert claim["metadata"] == {"namespace": "shop", "name": "data"}
    restored = {"claimRef": claim["metadata"], "capacity": {"storage": "2Gi"}, "mountOptions": ["noatime"]}
    assert volume["spec"] == SPEC | restored
