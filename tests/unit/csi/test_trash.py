"""Test the restore of a deleted PVC, from the CSI controller's record to the plugin's manifests."""

import json
from datetime import UTC, datetime
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from curve_csi.block.controller import ControllerService
from curve_csi.proto import csi_pb2 as csi
from curve_kube.claim_record import NAMESPACE_UID_ANNOTATION, RECORD_ANNOTATION, REPLACED_ANNOTATION
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.storage import PersistentVolume, PersistentVolumeClaim, StorageClass
from curve_kubectl import restore_sources, restore_steps
from curve_kubectl.restore_sources import Source
from curve_storage.cli.output import message_to_dict
from curve_storage.errors import FailedPrecondition, Unavailable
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
REFERENCE = {"namespace": "shop", "name": "data"}


async def delete(read: AsyncMock) -> tuple[mds.Volume, AsyncMock]:
    """Delete a volume of 2 GiB through the controller, and return it as it is in the trash, with the backend."""
    volume = mds.Volume(id=17, size=2 * GiB, labels={PERSISTENT_VOLUME_LABEL: "pv1"}, deleted_ms=1_700_000_000_000)
    backend = AsyncMock()
    backend.get.return_value = volume
    backend.client.namespace.UpdateVolume.side_effect = lambda request, timeout: volume.labels.update(request.labels)
    await ControllerService(backend, Mock(), read).DeleteVolume(csi.DeleteVolumeRequest(volume_id=HANDLE), None)
    return volume, backend


async def list_deleted(forged: dict[str, Any] | None = None, **fields: Any) -> tuple[list[Source], list[str]]:
    """Return what the plugin finds in the trash after a PersistentVolume with these fields has been deleted."""
    volume, _ = await delete(AsyncMock(return_value={"spec": SPEC, **fields}))
    if forged:
        volume.labels[SPEC_LABEL] = json.dumps(SPEC | forged)
    return restore_sources.parse_trash([message_to_dict(volume)], "", DRIVERS, "shop")


class Cluster:
    """Stands for both kubectl in the namespace `shop` and the `curve` command."""

    namespace = "shop"

    def __init__(self, **objects: Any) -> None:
        self.objects = objects
        self.changes: list[Any] = []

    def get(self, kind: Any, name: str) -> Any:
        key = {PersistentVolumeClaim: "pvc", PersistentVolume: "pv", StorageClass: "sc"}[kind]
        return from_manifest(kind, self.objects[key]) if key in self.objects else None

    def create(self, manifest: Any) -> None:
        self.changes.append(manifest)

    def __call__(self, *arguments: str) -> None:
        self.changes.append(arguments)


def build_claim(source: Source) -> dict[str, Any]:
    return restore_sources.build_claim(source, source.claim, "shop", "")


async def test_claim_without_a_record_returns_with_its_class_and_its_present_size() -> None:
    (source,), _ = await list_deleted()
    cluster: Any = Cluster()
    restore_steps.take_back_volume(cluster, cluster, source)
    volume, command = cluster.changes
    assert volume["spec"] == SPEC | {"claimRef": REFERENCE, "capacity": {"storage": "2Gi"}}
    claim = build_claim(source)
    assert claim["metadata"] == REFERENCE and command == ("volume", "recover", "17")
    assert (claim["spec"]["storageClassName"], claim["spec"]["volumeName"]) == ("fast", "pv1")
    assert claim["spec"]["resources"] == {"requests": {"storage": "2Gi"}}


@pytest.mark.parametrize(("requested", "restored"), [("500Mi", "500Mi"), ("3Gi", "2Gi")])
async def test_claim_returns_with_its_labels_and_a_size_that_can_bind(requested: str, restored: str) -> None:
    spec = {"accessModes": ["ReadWriteOnce"], "volumeMode": "Block", "resources": {"requests": {"storage": requested}}}
    metadata = REFERENCE | {"labels": {"app": "shop"}}
    annotations = {RECORD_ANNOTATION: json.dumps({"metadata": metadata, "spec": spec}), NAMESPACE_UID_ANNOTATION: "uid"}
    (source,), _ = await list_deleted(metadata={"annotations": annotations})
    claim = build_claim(source)
    assert (claim["metadata"], claim["spec"]["resources"]["requests"]["storage"]) == (metadata, restored)
    assert source.namespace_uid == "uid"


async def test_retained_volume_that_is_deleted_later_is_as_old_as_its_release_and_stays_set_aside() -> None:
    status = {"phase": "Released", "lastPhaseTransitionTime": "2020-01-01T00:00:00Z"}
    (source,), _ = await list_deleted(status=status, metadata={"annotations": {REPLACED_ANNOTATION: "Delete"}})
    assert (source.taken, source.is_replaced) == (datetime(2020, 1, 1, tzinfo=UTC), True)


@pytest.mark.parametrize(
    "changes", [{"claimRef": {"namespace": "other", "name": "data"}}, {"csi": {"volumeHandle": "of another volume"}}]
)
async def test_volume_of_another_namespace_or_persistent_volume_is_not_listed(changes: dict[str, Any]) -> None:
    assert await list_deleted(spec=SPEC | changes) == ([], [])


@pytest.mark.parametrize(
    "volume",
    [
        {"spec": SPEC, "status": {"phase": "Released"}},
        {"spec": SPEC, "status": {"phase": "Bound"}},
        {"spec": SPEC | {"csi": {"driver": "block", "volumeHandle": "another"}}},
    ],
)
async def test_refused_restore_changes_nothing(volume: dict[str, Any]) -> None:
    (source,), _ = await list_deleted()
    cluster: Any = Cluster(pv=volume)
    with pytest.raises(FailedPrecondition):
        restore_steps.take_back_volume(cluster, cluster, source)
    assert not cluster.changes


async def test_deletion_waits_for_an_api_server_that_is_down_but_needs_no_persistent_volume() -> None:
    with pytest.raises(Unavailable):
        await delete(AsyncMock(side_effect=Unavailable("down")))
    (await delete(AsyncMock(return_value=None)))[1].delete.assert_awaited_once()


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
    found, (warning,) = await list_deleted(changes)
    assert not found and "its record" in warning


@pytest.mark.parametrize(
    ("handle", "is_valid"),
    [("1.c/shared/pvc-1", True), ("1.c/shared/pvc-2", False), ("1.c/other/pvc-1", False), ("/shared", False)],
)
def test_record_of_a_shared_volume_must_name_its_own_directory(handle: str, is_valid: bool) -> None:
    spec = SPEC | {"csi": {"driver": "fs", "volumeHandle": handle}}
    labels = {SPEC_LABEL: json.dumps(spec), PERSISTENT_VOLUME_LABEL: "pvc-1"}
    row = {"id": 7, "deleted": "2020-01-01T00:00:00Z", "size": 1, "quota": GiB, "path": "/pvc-1", "labels": labels}
    found, warnings = restore_sources.parse_trash([row], "shared", DRIVERS, "")
    assert ([each.size for each in found], bool(warnings)) == ([GiB] if is_valid else [], not is_valid)


async def test_only_known_fields_and_the_mount_options_of_the_class_are_restored() -> None:
    changes = {
        "hostPath": {"path": "/"},
        "csi": {**SPEC["csi"], "nodeStageSecretRef": {"namespace": "kube-system", "name": "token"}},
        "claimRef": {"namespace": "shop", "name": "data", "ownerReferences": [{"name": "other"}]},
        "mountOptions": ["noatime", "logdev=/dev/sda"],
    }
    (source,), _ = await list_deleted(changes)
    cluster: Any = Cluster(sc={"mountOptions": ["noatime"]})
    restore_steps.take_back_volume(cluster, cluster, source)
    assert build_claim(source)["metadata"] == REFERENCE
    restored = {"claimRef": REFERENCE, "capacity": {"storage": "2Gi"}, "mountOptions": ["noatime"]}
    assert cluster.changes[0]["spec"] == SPEC | restored


async def test_mkfs_options_are_not_restored() -> None:
    attributes = {"encrypted": "true", "mkfsOptions": "-d /var/lib/kubelet/pods"}
    (source,), _ = await list_deleted({"csi": {**SPEC["csi"], "volumeAttributes": attributes}})
    cluster: Any = Cluster()
    restore_steps.take_back_volume(cluster, cluster, source)
    assert cluster.changes[0]["spec"]["csi"]["volumeAttributes"] == {"encrypted": "true"}
