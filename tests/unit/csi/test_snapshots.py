"""Tests for snapshot IDs, class parameters and the labels of backups."""

from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from curve_csi.block import volume_id
from curve_csi.block.controller import ControllerService
from curve_csi.block.parameters import COPIED
from curve_csi.block.snapshots import ids
from curve_csi.fs.snapshots import ids as fs_ids
from curve_csi.proto import csi_pb2 as csi
from curve_csi.server.status_codes import for_caller
from curve_csi.snapshots import claims, handles, parameters
from curve_csi.spec.validation import MAX_ID_LENGTH
from curve_kube.client import KubeClient
from curve_kube.objects.core import Namespace
from curve_kube.objects.snapshots import VolumeSnapshot
from curve_kube.objects.storage import PersistentVolumeClaim
from curve_storage.errors import FailedPrecondition, Internal, InvalidArgument, NotFound
from curve_storage.proto import mds_pb2 as mds
from curve_storage.telemetry.claims import CLAIM_LABEL, NAMESPACE_UID_LABEL
from curve_storage.units import GiB
from tests.support.fake_api_server import FakeApiServer

CLUSTER = "c" * 32


def test_longest_ids_fit_the_specification_and_parse() -> None:
    snapshot = ids.SnapshotId(volume_id.create(CLUSTER, "p" * 48, 2**64 - 1), 2**32 - 1)
    assert len(str(snapshot)) <= MAX_ID_LENGTH and ids.parse_snapshot(str(snapshot), CLUSTER) == snapshot
    for name in (handles.stored_name("n" * length) for length in range(1, 129)):
        group = ids.group_id(CLUSTER, name)
        assert len(group) <= MAX_ID_LENGTH and ids.parse_group(group, CLUSTER) == name


def test_snapshot_ids_of_shared_volumes_fit_the_specification_and_name_their_cluster() -> None:
    filesystem = "f" * 46
    for length in range(1, 129):
        snapshot = fs_ids.create(CLUSTER, filesystem, "n" * length)
        assert len(str(snapshot)) <= MAX_ID_LENGTH and fs_ids.parse(str(snapshot), CLUSTER) == snapshot
    with pytest.raises(NotFound):
        fs_ids.parse(str(snapshot), "other")


@pytest.mark.parametrize("text", ["x", "1.other.p.1.5", "1.c.p.1", "1.c.p.1.0", "1.c.p.1.100000000", "group.c."])
def test_malformed_or_foreign_id_names_nothing(text: str) -> None:
    for parse in (ids.parse_snapshot, ids.parse_group, fs_ids.parse):
        with pytest.raises(NotFound):
            parse(text, "c")


@pytest.mark.parametrize(
    ("kind", "raw"),
    [
        ("VolumeSnapshotClass", {"Type": "backup"}),
        ("VolumeSnapshotClass", {"type": "s3"}),
        ("VolumeGroupSnapshotClass", {"type": "backup"}),
        ("VolumeGroupSnapshotClass", {"deletionPolicy": "Retain", "type": "backup"}),
    ],
)
def test_unsupported_request_for_a_backup_does_not_become_a_local_snapshot(kind: str, raw: dict[str, str]) -> None:
    with pytest.raises(InvalidArgument, match=kind):
        parameters.snapshot_type(raw, kind)


@pytest.mark.parametrize("policy", ["Delete", "Retain"])
def test_group_class_may_repeat_its_deletion_policy_as_a_parameter(policy: str) -> None:
    assert parameters.snapshot_type({"deletionPolicy": policy}, "VolumeGroupSnapshotClass") == "local"


@pytest.mark.parametrize("method", ["CreateSnapshot", "CreateVolumeGroupSnapshot"])
def test_error_that_may_have_left_a_snapshot_is_not_final(method: str) -> None:
    assert for_caller(method, Internal("x")).retryable and not for_caller(method, NotFound("x")).retryable


async def test_backup_is_refused_if_its_volume_snapshot_was_replaced_or_already_had_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    snapshot = {
        "metadata": {"name": "a", "namespace": "a", "uid": "new"},
        "spec": {"source": {"persistentVolumeClaimName": "db"}},
        "status": {"readyToUse": False},
    }

    api = FakeApiServer()
    api.add(VolumeSnapshot, snapshot)
    api.add(Namespace, {"metadata": {"name": "a", "uid": "first"}})
    api.add(PersistentVolumeClaim, {"metadata": {"name": "db", "namespace": "a"}})
    monkeypatch.setattr(claims, "_connect", lambda: KubeClient(api))
    request = {f"csi.storage.k8s.io/volumesnapshot/{key}": "a" for key in ("namespace", "name")}
    request["csi.storage.k8s.io/volumesnapshotcontent/name"] = "snapcontent-old"
    with pytest.raises(FailedPrecondition, match="a/a was deleted"):
        await claims.labels_for_backup(request)
    request["csi.storage.k8s.io/volumesnapshotcontent/name"] = "snapcontent-new"
    labels = await claims.labels_for_backup(request)
    assert (labels[CLAIM_LABEL], labels[NAMESPACE_UID_LABEL]) == ("a/db", "first")
    snapshot["status"]["creationTime"] = "2027-01-01T00:00:00Z"
    with pytest.raises(FailedPrecondition, match="2027-01-01"):
        await claims.labels_for_backup(request)


@pytest.mark.parametrize("source", [None, {"snapshot": {"snapshot_id": "backup.nightly"}}])
async def test_only_a_volume_with_a_source_may_hold_another_file_system(source: dict[str, Any] | None) -> None:
    volume = mds.Volume(id=1, size=GiB)
    backend = AsyncMock(describe_new=Mock(), **{"create.return_value": volume, "id_of.return_value": "id"})
    controller = ControllerService(backend, Mock())
    controller._sources = backend
    capability = {"mount": {"fs_type": "ext4"}, "access_mode": {"mode": "SINGLE_NODE_WRITER"}}
    request = csi.CreateVolumeRequest(name="v", volume_capabilities=[capability], volume_content_source=source)
    assert (COPIED in (await controller.CreateVolume(request, None)).volume.volume_context) == bool(source)
