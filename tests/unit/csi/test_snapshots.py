"""Tests for snapshot IDs, class parameters and the manifests that restore PVCs."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
import yaml

from curve_csi.block import volume_id
from curve_csi.block.controller import ControllerService
from curve_csi.block.parameters import COPIED
from curve_csi.block.snapshots import ids
from curve_csi.fs.snapshots import ids as fs_ids
from curve_csi.proto import csi_pb2 as csi
from curve_csi.server.status_codes import for_caller
from curve_csi.snapshots import claims, handles, parameters, restore_claims
from curve_csi.spec.labels import CREATOR_LABEL
from curve_csi.spec.validation import MAX_ID_LENGTH
from curve_storage.errors import FailedPrecondition, Internal, InvalidArgument, NotFound
from curve_storage.proto import backups_pb2 as pb
from curve_storage.proto import mds_pb2 as mds
from curve_storage.telemetry.claims import CLAIM_LABEL, NAMESPACE_UID_LABEL
from curve_storage.units import GiB, MiB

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
    ],
)
def test_unsupported_request_for_a_backup_does_not_become_a_local_snapshot(kind: str, raw: dict[str, str]) -> None:
    with pytest.raises(InvalidArgument, match=kind):
        parameters.snapshot_type(raw, kind)


@pytest.mark.parametrize("method", ["CreateSnapshot", "CreateVolumeGroupSnapshot"])
def test_error_that_may_have_left_a_snapshot_is_not_final(method: str) -> None:
    assert for_caller(method, Internal("x")).retryable and not for_caller(method, NotFound("x")).retryable


def backup(namespace: str, second: int, state: int = pb.STATE_DONE) -> pb.Backup:
    annotations = {"meta.helm.sh/release-name": "shop", "pv.kubernetes.io/bind-completed": "yes"}
    claim = {
        "metadata": {
            "name": "db",
            "namespace": namespace,
            "uid": "u",
            "labels": {"a": "b"},
            "annotations": annotations,
        },
        "spec": {"volumeMode": "Block", "storageClassName": "fast", "volumeName": "pv", "dataSourceRef": {"name": "x"}},
    }
    labels = {CREATOR_LABEL: "driver", **claims.labels_of(claim)}
    return pb.Backup(id=f"{namespace}{second}", state=state, created_ms=second * 1000, size=3 * GiB, labels=labels)


@pytest.mark.parametrize(
    ("arguments", "chosen"),
    [([], ["a3", "b2"]), (["--namespace=b"], ["b2"]), (["--before=1970-01-01T00:00:03Z"], ["a1", "b2"])],
)
def test_each_claim_is_restored_from_its_latest_complete_backup(arguments: list[str], chosen: list[str]) -> None:
    manual = pb.Backup(id="manual", state=pb.STATE_DONE)
    backups = [backup("a", 3), backup("a", 1), backup("a", 4, pb.STATE_RUNNING), backup("b", 2), manual]
    contents = list(yaml.safe_load_all(restore_claims.render(backups, restore_claims.parse(arguments))))[::3]
    assert [each["spec"]["source"]["snapshotHandle"] for each in contents] == [f"backup-id.{each}" for each in chosen]


def test_restored_claim_does_not_refer_to_the_lost_volume() -> None:
    content, _, claim = claims.restoring_manifests(backup("a", 1), "driver")
    assert (content["spec"]["deletionPolicy"], content["spec"]["sourceVolumeMode"]) == ("Retain", "Block")
    helm = {"meta.helm.sh/release-name": "shop"}
    assert claim["metadata"] == {"name": "db", "namespace": "a", "labels": {"a": "b"}, "annotations": helm}
    assert claim["spec"].keys() == {"volumeMode", "storageClassName", "resources", "dataSource"}
    assert claim["spec"]["resources"] == {"requests": {"storage": "3Gi"}}


@pytest.mark.parametrize(("quota", "used", "storage"), [(100 * MiB, 1, "100Mi"), (MiB, MiB + 1, "2Mi"), (0, 0, "1Mi")])
def test_shared_claim_is_restored_by_its_own_driver_with_room_for_its_files(
    quota: int, used: int, storage: str
) -> None:
    shared = backup("a", 1)
    shared.filesystem, shared.size, shared.used_bytes = "shared", quota, used
    text = restore_claims.render([shared, backup("b", 1)], restore_claims.parse(["--driver-name=block.example"]))
    documents = list(yaml.safe_load_all(text))
    assert [each["spec"]["driver"] for each in documents[::3]] == ["fs.example", "block.example"]
    assert documents[2]["spec"]["resources"] == {"requests": {"storage": storage}}


def test_bucket_without_matching_backups_is_an_error() -> None:
    with pytest.raises(NotFound, match="none of the 1 backup"):
        restore_claims.render([backup("a", 1)], restore_claims.parse(["--namespace=b"]))


def test_claims_of_an_earlier_namespace_with_the_same_name_are_left_out(capsys: pytest.CaptureFixture[str]) -> None:
    former, current = backup("a", 1), backup("a", 2)
    former.labels.update({CLAIM_LABEL: "a/payroll", NAMESPACE_UID_LABEL: "first"})
    current.labels[NAMESPACE_UID_LABEL] = "second"
    text = restore_claims.render([former, current], restore_claims.parse([]))
    assert "backup-id.a2" in text and "backup-id.a1" not in text and "a/payroll" in capsys.readouterr().err
    assert "backup-id.a1" in restore_claims.render(
        [former, current], restore_claims.parse(["--before=1970-01-01T00:00:02Z"])
    )


def test_backups_of_several_clusters_are_not_mixed() -> None:
    backups = [backup("a", 1), backup("a", 2)]
    backups[0].cluster_id, backups[1].cluster_id = "production", "staging"
    with pytest.raises(InvalidArgument, match=r"production .*00:00:01.*staging .*00:00:02"):
        restore_claims.render(backups, restore_claims.parse([]))
    assert "backup-id.a1" in restore_claims.render(backups, restore_claims.parse(["--cluster-id=production"]))


async def test_backup_is_refused_if_its_volume_snapshot_was_replaced_or_already_had_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    snapshot = {
        "metadata": {"uid": "new"},
        "spec": {"source": {"persistentVolumeClaimName": "db"}},
        "status": {"readyToUse": False},
    }

    async def read(path: str) -> object:
        if path == "/api/v1/namespaces/a":
            return {"metadata": {"uid": "first"}}
        return snapshot if "/volumesnapshots/" in path else {"metadata": {"name": "db", "namespace": "a"}, "spec": {}}

    monkeypatch.setattr(claims.credentials, "in_cluster_or_kubeconfig", lambda: None)
    monkeypatch.setattr(claims, "RestClient", lambda *_, **__: SimpleNamespace(read=read))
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
