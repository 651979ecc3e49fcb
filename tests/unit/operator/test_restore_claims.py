"""Test which sources `kubectl curve restore` chooses, and what it builds from them."""

import json
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from curve_csi.snapshots import claims, handles
from curve_kube.claim_record import NAMESPACE_UID_ANNOTATION, RECORD_ANNOTATION, REPLACED_ANNOTATION
from curve_kube.objects.core import Namespace
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.meta import ObjectMeta
from curve_kube.objects.pods import Pod
from curve_kube.objects.snapshots import VolumeSnapshot, VolumeSnapshotContent
from curve_kube.objects.storage import PersistentVolume, PersistentVolumeClaim, StorageClass
from curve_kubectl import restore, restore_search, restore_sources
from curve_kubectl.migrate.state import key_of
from curve_kubectl.restore_inventory import UNREADABLE
from curve_kubectl.restore_search import Findings
from curve_kubectl.restore_sources import ORIGIN_ANNOTATION, Kind
from curve_operator.names import MIGRATION_KEY
from curve_storage.cli.output import message_to_dict
from curve_storage.errors import Corruption, DataLost, FailedPrecondition, InvalidArgument, NotFound, Unavailable
from curve_storage.model.holder import ReplicationHolder
from curve_storage.model.lost_ranges import LOST_LABEL
from curve_storage.model.standby_content import Empty
from curve_storage.proto import backups_pb2 as pb
from curve_storage.proto import mds_pb2 as mds
from curve_storage.proto import metadata_pb2, snapshots_pb2
from curve_storage.rpc import holder_messages
from curve_storage.telemetry.claims import CLAIM_LABEL, MANIFEST_LABEL, NAMESPACE_UID_LABEL, SPEC_LABEL, labels_for
from curve_storage.units import GiB, MiB


def backup(claim: str, second: int, *, uid: str = "uid", **fields: Any) -> dict[str, Any]:
    """Return the row of `curve backup list` for a backup that the CSI driver has made of the PVC NAMESPACE/NAME."""
    namespace, name = claim.split("/")
    helm = {"meta.helm.sh/release-name": "shop", "meta.helm.sh/release-namespace": namespace}
    manifest = {
        "metadata": {"name": name, "namespace": namespace, "labels": {"a": "b"}, "annotations": {**helm, "c": "d"}},
        "spec": {
            "accessModes": ["ReadWriteOnce"],
            "volumeMode": "Block",
            "storageClassName": "fast",
            "volumeName": "pv",
        },
    }
    defaults = {"state": pb.STATE_DONE, "size": 3 * GiB, "cluster_id": "c", "volume_path": f"/{claim}", "name": "n"}
    labels = {**claims.labels_of(from_manifest(PersistentVolumeClaim, manifest)), NAMESPACE_UID_LABEL: uid}
    fields = {"id": f"{namespace}-{name}{second}", "created_ms": second * 1000 + 500, **defaults, **fields}
    return message_to_dict(pb.Backup(labels=labels, **fields))


def manual_backup(claim: str, second: int, **fields: Any) -> dict[str, Any]:
    """Return the row for a backup that `curve backup create` has made of the volume of a PVC."""
    return backup(claim, second, volume_labels={CLAIM_LABEL: claim}, **fields) | {"labels": {}}


def live_volume(number: int, claim: str = "", path: str = "/csi/pvc-live", **fields: Any) -> dict[str, Any]:
    """Return a row of `curve volume list`."""
    labels = {CLAIM_LABEL: claim} | fields.pop("labels", {})
    return message_to_dict(mds.Volume(id=number, path=path, size=GiB, labels=labels, **fields))


def trash_labels(number: int) -> dict[str, str]:
    """Return the labels that the block volume with this ID has in the trash, as pv/db of the PVC a/db."""
    spec = {
        "csi": {"driver": "block", "volumeHandle": f"1.c.default.{number:x}"},
        "claimRef": {"namespace": "a", "name": "db"},
        "accessModes": ["ReadWriteOnce"],
        "volumeMode": "Block",
        "storageClassName": "fast",
    }
    return labels_for("a", "db", "db") | {SPEC_LABEL: json.dumps(spec), NAMESPACE_UID_LABEL: "uid"}


def deleted_volume(**fields: Any) -> dict[str, Any]:
    """Return the row of `curve volume list --deleted` for the PVC a/db, which was deleted in second 9."""
    return live_volume(9, labels=trash_labels(9), deleted_ms=9000, **fields)


def snapshot_row(**fields: Any) -> dict[str, Any]:
    """Return the row of `curve snapshot list` for the result of `snapshot`."""
    return message_to_dict(snapshots_pb2.Snapshot(volume_id=9, sn=1, **fields))


def usage(directory: str, claim: str = "") -> dict[str, Any]:
    """Return the output of `curve fs usage` for a file system with one quota directory."""
    return {"directories": [{"name": directory, "claim": claim, "max_bytes": GiB}]}


def metadata_status(*kinds: str, restoring: str = "") -> dict[str, Any]:
    """Return the output of `curve metadata status` with findings of these kinds."""
    findings = [metadata_pb2.Finding(kind=kind, id=7) for kind in kinds]
    return message_to_dict(metadata_pb2.State(restoring=restoring, findings=findings))


def answering(rows: list[dict[str, Any]], store: str | None = "bucket", **others: Any) -> Any:
    """Return a `curve` function for a cluster with these backups and an empty trash."""
    replies = {"status": {"cluster_id": "c", "backups": {"store": store}}, "backup": rows, "volume": [], "fs": []}
    replies |= {"--recursive": [live_volume(1)], "snapshot": [snapshot_row()], "metadata": metadata_status()} | others

    def curve(*words: str) -> Any:
        if "trash" in words:
            return []
        if words[:2] == ("fs", "snapshot"):
            return replies.get("shared_snapshots", [{"name": "daily"}])
        if "usage" in words:
            return replies.get(words[-1], {"directories": []})
        return replies["--recursive" if "--recursive" in words else words[0]]

    return curve


def kubernetes(*objects: Any) -> Any:
    return kubernetes_with(list(objects))


def kubernetes_with(objects: list[Any]) -> Any:
    """Return a `Kubectl` that can only read these objects, which the test may change."""

    def list_kind(kind: Any, namespace: str = "", **_: Any) -> list[Any]:
        return [each for each in objects if isinstance(each, kind)]

    kubectl = SimpleNamespace(namespace="curve", list=list_kind, list_optional=list_kind, get=lambda *_: None)
    kubectl.in_namespace = lambda _: kubectl
    return kubectl


def found(rows: list[dict[str, Any]]) -> Findings:
    return restore_search.search(kubernetes(), answering(rows), {}, "", {Kind.BACKUP})


def chosen(rows: list[dict[str, Any]], namespace: str = "a", **request: Any) -> list[str]:
    return [each.source.id for each in restore.select(found(rows), restore.Request(namespace, **request))]


def built(row: dict[str, Any]) -> list[dict[str, Any]]:
    (source,) = found([row]).sources
    claim = restore_sources.build_claim(source, source.claim, "copy", "class")
    return [*restore_sources.build_helpers(source, "copy", "driver"), claim]


def at(second: int) -> datetime:
    return datetime.fromtimestamp(second, UTC)


def test_repeated_command_waits_for_its_claim_although_there_is_a_later_backup() -> None:
    rows = [backup("a/db", 1), backup("a/db", 2)]
    request = restore.Request("a", to="copy")
    pending = built(rows[0])[-1] | {"status": {"phase": "Pending"}}
    kubectl = kubernetes(FAST, from_manifest(PersistentVolumeClaim, pending))
    (only,) = restore.run(kubectl, answering(rows), {"block": False}, request, 0, dry_run=True)
    assert (only.result, only.source.id) == ("pending", "a-db1")


def test_each_claim_is_restored_from_its_latest_complete_backup(capsys: pytest.CaptureFixture[str]) -> None:
    manual = message_to_dict(pb.Backup(id="manual", name="manual", state=pb.STATE_DONE))
    rows = [backup("a/db", 3), backup("a/db", 1), backup("a/db", 4, state=pb.STATE_RUNNING), backup("b/db", 2), manual]
    assert (chosen(rows), chosen(rows, ""), chosen(rows, at=at(1))) == (["a-db3"], ["a-db3", "b-db2"], ["a-db1"])
    assert not capsys.readouterr().err
    for request in ({"namespace": "c"}, {"names": ["db", "log"]}, {"at": at(0)}):
        with pytest.raises(NotFound, match="or complete backup"):
            chosen(rows, **request)


@pytest.mark.parametrize(
    ("rows", "expected", "warning"),
    [
        (
            [backup("a/db", 1, volume_path="/old"), backup("a/db", 2)],
            ["a-db2"],
            "volume, use --at 1970-01-01T00:00:01Z",
        ),
        ([backup("a/db", 1), backup("a/log", 1), backup("a/log", 2)], ["a-db1", "a-log2"], "--at 1970-01-01T00:00:01Z"),
        ([backup("a/db", 1), backup("a/log", 1, created_ms=1501)], ["a-db1", "a-log1"], "different instants"),
        ([backup("a/payroll", 1, uid="former"), backup("a/db", 2)], ["a-db2"], "leaving out a/payroll"),
        ([backup("a/db", 1), backup("a/db", 2, lost_ranges="0-4095")], ["a-db2"], "lacks blocks"),
        ([manual_backup("a/db", 1)], ["a-db1"], "has no record of the PVC"),
        ([backup("a/db", 1), backup("a/db", 2**35)], ["a-db1"], "dated in the future"),
        ([backup("a/db", 1), backup("a/db", 2, name="", state=pb.STATE_FAILED)], ["a-db1"], "a-db2 is unreadable"),
    ],
)
def test_doubtful_choice_is_explained(
    rows: list[dict[str, Any]], expected: list[str], warning: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert chosen(rows) == expected and warning in capsys.readouterr().err


@pytest.mark.parametrize(
    ("uids", "live", "names", "result", "is_warned"),
    [
        (["former", "present"], "present", [], "failed", True),
        (["former", "present"], "", [], "failed", True),
        (["former", "present"], "present", ["db"], "planned", True),
        (["former", "former"], "present", [], "planned", True),
        (["former", "former"], "", [], "planned", False),
        (["present", "present"], "present", [], "planned", False),
    ],
)
def test_backup_of_an_earlier_namespace_is_never_chosen_silently(
    uids: list[str], live: str, names: list[str], result: str, is_warned: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    rows = [backup("a/db", second, uid=uid) for second, uid in enumerate(uids, 1)]
    (only,) = restore.select(found(rows), restore.Request("a", names=names, at=at(1)), lambda _: live)
    assert only.result == result
    assert ("another tenant's data" in capsys.readouterr().err) == is_warned


def test_manual_backup_is_used_with_the_record_of_its_claim(capsys: pytest.CaptureFixture[str]) -> None:
    (only,) = restore.select(found([backup("a/db", 1), manual_backup("a/db", 2)]), restore.Request("a"))
    assert (only.source.id, only.source.claim, only.result) == ("a-db2", only.history[0].claim, "planned")
    assert not capsys.readouterr().err


@pytest.mark.parametrize(("second", "result"), [(1, "failed"), (3, "planned")])
def test_manual_backup_from_before_the_present_namespace_may_be_another_tenants(second: int, result: str) -> None:
    restores = restore.select(found([manual_backup("a/db", second), backup("a/log", 2)]), restore.Request("a"))
    assert restores[0].result == result


def test_backups_of_several_clusters_are_not_mixed() -> None:
    rows = [backup("a/db", 1, cluster_id="production"), backup("a/db", 2, cluster_id="staging")]
    with pytest.raises(InvalidArgument, match=r"production .*00:00:01.*staging .*00:00:02"):
        chosen(rows)
    assert chosen(rows, cluster="production") == ["a-db1"]


def test_restored_claim_moves_to_its_new_namespace_and_does_not_refer_to_the_lost_volume() -> None:
    content, snapshot, claim = built(backup("a/db", 1))
    assert (content["spec"]["deletionPolicy"], content["spec"]["sourceVolumeMode"]) == ("Retain", "Block")
    assert content["spec"]["source"] == {"snapshotHandle": handles.BACKUP_BY_UUID + "a-db1"}
    helm = {"meta.helm.sh/release-name": "shop", "meta.helm.sh/release-namespace": "copy"}
    assert claim["metadata"] == {"name": "db", "namespace": "copy", "labels": {"a": "b"}, "annotations": helm}
    assert claim["spec"].keys() == {"accessModes", "volumeMode", "storageClassName", "resources", "dataSource"}
    assert claim["spec"]["resources"] == {"requests": {"storage": "3Gi"}}
    assert claim["spec"]["dataSource"]["name"] == snapshot["metadata"]["name"]


@pytest.mark.parametrize(("quota", "used", "storage"), [(100 * MiB, 1, "100Mi"), (MiB, MiB + 1, "2Mi"), (0, 0, "1Mi")])
def test_shared_claim_has_room_for_its_files(quota: int, used: int, storage: str) -> None:
    claim = built(backup("a/files", 1, filesystem="shared", size=quota, used_bytes=used))[2]
    assert claim["spec"]["resources"] == {"requests": {"storage": storage}}


def test_stored_manifest_cannot_add_a_kind_or_a_field() -> None:
    row = backup("a/db", 1)
    expected = built(row)
    manifest = json.loads(row["labels"][MANIFEST_LABEL])
    manifest.update(kind="ClusterRoleBinding", apiVersion="rbac.authorization.k8s.io/v1", roleRef={"name": "admin"})
    manifest["metadata"].update(finalizers=["x"], ownerReferences=[{}])
    manifest["metadata"]["labels"]["pod-security.kubernetes.io/enforce"] = "privileged"
    manifest["metadata"]["annotations"]["volume.beta.kubernetes.io/storage-class"] = "host"
    manifest["spec"].update(volumeName="of-another-tenant", selector={}, dataSourceRef={"namespace": "other"})
    row["labels"].update({MANIFEST_LABEL: json.dumps(manifest), "csi.claim": "a/db\n---\nkind: ClusterRoleBinding"})
    assert built(row) == expected


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ('"name":"db"', '"name":"db\\n"'),
        ('"name":"db"', '"name":"--all"'),
        ('"namespace":"a"', '"namespace":"a/../b"'),
        ('"a":"b"', '"a":"\\u001b[2J"'),
        ('"Block"', "7"),
        ('"fast"', '"[red]"'),
        ('{"metadata"', "[" * 100_000),
    ],
    ids=lambda each: each[:20],
)
def test_invalid_backup_affects_only_itself(old: str, new: str, capsys: pytest.CaptureFixture[str]) -> None:
    forged = backup("a/db", 2)
    forged["labels"][MANIFEST_LABEL] = forged["labels"][MANIFEST_LABEL].replace(old, new)
    assert chosen([backup("a/db", 1), forged, backup("a/log", 1) | {"id": "\x1b[2J"}], "") == ["a-db1"]
    warnings = capsys.readouterr().err
    assert "a-db2 is ignored" in warnings and "\x1b" not in warnings


@pytest.mark.parametrize(
    ("arguments", "drivers"),
    [
        (["--driver-name=b", "--fs-driver-name=f"], {"b": False, "f": True}),
        (["--driver-name=f", "--kind=fs"], {"f": True}),
    ],
)
def test_drivers_are_taken_from_the_installation(arguments: list[str], drivers: dict[str, bool]) -> None:
    assert restore.find_drivers([from_manifest(Pod, {"spec": {"containers": [{"args": arguments}, {}]}})]) == drivers


@pytest.mark.parametrize("phase", ["Pending", "Bound"])
def test_repeated_command_warns_before_it_mixes_two_runs(phase: str, capsys: Any) -> None:
    rows = [backup(claim, second) for second in (1, 2) for claim in ("a/db", "a/log")]
    claim = from_manifest(PersistentVolumeClaim, built(rows[0])[-1] | {"status": {"phase": phase}})
    kubectl = kubernetes(FAST, claim)
    for time, is_mixed in ((None, True), (at(1), False)):
        restore.run(kubectl, answering(rows), {"block": False}, restore.Request("a", "copy", at=time), 0, dry_run=True)
        assert ("--at 1970-01-01T00:00:01Z" in capsys.readouterr().err) == is_mixed


@pytest.mark.parametrize(
    ("parameters", "is_plain"),
    [({}, True), ({"encrypted": "true"}, False), ({"filesystem": "open"}, True), ({"filesystem": "secret"}, False)],
)
def test_encrypted_claim_is_restored_into_a_plain_class_only_on_request(
    parameters: dict[str, str], is_plain: bool, capsys: Any
) -> None:
    shared = "filesystem" in parameters
    rows = [backup("a/db", 1, source_encrypted=True, filesystem="old" if shared else "")]
    filesystems = [{"name": name, "status": "ready", "encrypted": name == "secret"} for name in ("open", "secret")]
    fast = StorageClass(ObjectMeta(name="fast"), provisioner="curve", parameters=parameters)
    kubectl = kubernetes(fast)
    for classes, result in (({}, "failed" if is_plain else "planned"), ({"fast": "fast"}, "planned")):
        request = restore.Request("a", classes=classes)
        (only,) = restore.run(kubectl, answering(rows, fs=filesystems), {"curve": shared}, request, 0, dry_run=True)
        assert (only.result, "was encrypted" in capsys.readouterr().err) == (result, is_plain)


FAST = StorageClass(ObjectMeta(name="fast"), provisioner="block")


def volume(name: str, second: int, phase: str = "Released", *, policy: str = "Retain", **fields: Any) -> Any:
    """Return a PersistentVolume of the PVC a/db, which has been in its phase since that second."""
    spec = {
        "csi": {"driver": "block", "volumeHandle": fields.get("handle", f"1.c.default.{second}")},
        "claimRef": {"namespace": "a", "name": "db", "uid": fields.get("uid", "gone")},
        "accessModes": ["ReadWriteOnce"],
        "volumeMode": "Block",
        "storageClassName": "fast",
        "capacity": {"storage": "1Gi"},
        "persistentVolumeReclaimPolicy": policy,
    }
    metadata = {"name": name, "annotations": {NAMESPACE_UID_ANNOTATION: "uid", **fields.get("annotations", {})}}
    metadata["labels"] = fields.get("labels", {})
    status = {"phase": phase, "lastPhaseTransitionTime": at(second).isoformat()}
    return from_manifest(PersistentVolume, {"metadata": metadata, "spec": spec, "status": status})


def bound_claim(volume_name: str) -> PersistentVolumeClaim:
    spec = {"volumeName": volume_name, "volumeMode": "Block", "storageClassName": "fast"}
    manifest = {"metadata": {"name": "db", "namespace": "a", "uid": "live"}, "spec": spec, "status": {"phase": "Bound"}}
    return from_manifest(PersistentVolumeClaim, manifest)


def snapshot(second: int, *, owner: str = "own", handle: str = "1.c.default.9.1") -> list[Any]:
    """Return a VolumeSnapshot of the PVC a/db, and a content that belongs to the one with the UID `owner`."""
    taken = {
        "metadata": {"name": "daily", "namespace": "a", "uid": "own"},
        "spec": {"source": {"persistentVolumeClaimName": "db"}},
    }
    status = {"snapshotHandle": handle, "creationTime": second * 10**9, "readyToUse": True}
    spec = {"driver": "block", "volumeSnapshotRef": {"uid": owner}, "sourceVolumeMode": "Block"}
    spec["source"] = {"volumeHandle": "1.c.default.9"}
    return [
        from_manifest(VolumeSnapshot, taken | {"status": {"boundVolumeSnapshotContentName": "content"}}),
        from_manifest(VolumeSnapshotContent, {"metadata": {"name": "content"}, "spec": spec, "status": status}),
    ]


def plan(*objects: Any, curve: Any = None, **request: Any) -> restore.Restore:
    """Return the plan for the PVC a/db, which has a backup of second 5. By default, no PV has lost its volume."""
    kubectl = kubernetes(FAST, *objects)
    kubectl.get = lambda *_: Namespace(ObjectMeta(uid="uid"))
    handles = [each.handle for each in objects if isinstance(each, PersistentVolume)]
    live = [live_volume(int(each.rpartition(".")[2], 16)) for each in handles if each.startswith("1.c.")]
    curve = curve or with_live(*live)
    (only,) = restore.run(kubectl, curve, {"block": False}, restore.Request("a", **request), 0, dry_run=True)
    return only


SET_ASIDE = volume("old", 9, annotations={REPLACED_ANNOTATION: "Delete"})
TAKEN_BACK = {ORIGIN_ANNOTATION: "trash 1970-01-01T00:00:09Z"}


@pytest.mark.parametrize(
    ("objects", "arguments", "source", "result"),
    [
        ([volume("old", 9), *snapshot(7)], {}, "retained/old", "planned"),
        ([volume("old", 5)], {}, "retained/old", "planned"),
        ([volume("old", 3), *snapshot(7)], {}, "snapshot/daily", "planned"),
        ([volume("old", 9), *snapshot(7)], {"sources": ["backup"]}, "backup/a-db5", "planned"),
        ([volume("old", 9), *snapshot(7)], {"at": at(8)}, "snapshot/daily", "planned"),
        (snapshot(7, owner="another tenant"), {}, "backup/a-db5", "planned"),
        # A test in another namespace leaves the volume where it is.
        ([volume("old", 9)], {"to": "copy"}, "backup/a-db5", "planned"),
        ([volume("old", 9, handle="1.lost.default.1")], {}, "backup/a-db5", "planned"),
        ([SET_ASIDE], {}, "backup/a-db5", "planned"),
        ([SET_ASIDE], {"sources": ["retained/old"]}, "retained/old", "planned"),
        # A volume that is on its way to the trash is not passed over.
        ([volume("old", 9, policy="Delete")], {}, "retained/old", "planned"),
        ([volume("other", 9, "Available", uid="")], {}, "backup/a-db5", "failed"),
        ([volume("old", 1, "Available", uid="", annotations=TAKEN_BACK)], {}, "trash/old", "planned"),
        ([bound_claim("empty"), volume("old", 9)], {}, "retained/old", "exists"),
        ([bound_claim("empty"), volume("old", 9)], {"replace": True}, "retained/old", "planned"),
        # A repeated command does not replace what it has restored with an older source.
        (
            [bound_claim("old"), volume("old", 1, "Bound", uid="live", annotations=TAKEN_BACK)],
            {"replace": True},
            "trash/old",
            "restored",
        ),
    ],
)
def test_newest_usable_source_is_chosen(
    objects: list[Any], arguments: dict[str, Any], source: str, result: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(restore_search, "RELEASE_SECONDS", 0)
    planned = plan(*objects, **arguments)
    assert (planned.source.reference, planned.result) == (source, result)


@pytest.mark.parametrize(
    "objects",
    [
        [volume("old", 2, "Available", uid="", annotations=TAKEN_BACK)],
        [volume("old", 2, "Bound", uid="live", annotations=TAKEN_BACK), bound_claim("old")],
    ],
    ids=["reserved", "bound"],
)
def test_volume_that_was_purged_after_a_failed_recovery_is_not_reported_as_restored(
    objects: list[Any], capsys: pytest.CaptureFixture[str]
) -> None:
    assert plan(*objects, curve=with_live()).result == "failed" and "delete pv/old" in capsys.readouterr().err


def with_live(*rows: dict[str, Any], **others: Any) -> Any:
    """Return a `curve` function for a cluster with these volumes, and a backup of the PVC a/db of second 5."""
    return answering([backup("a/db", 5)], **{"--recursive": list(rows)}, **others)


RETAINED = [volume("old", 9)]
RETAINED_SHARED = [volume("old", 9, handle="1.c/shared/pvc-1")]
REPLACEABLE = [bound_claim("db"), volume("db", 9, "Bound", uid="live"), *snapshot(7)]
READY = {"name": "shared", "status": "ready"}


@pytest.mark.parametrize(
    ("objects", "curve", "source"),
    [
        ([], with_live(volume=[deleted_volume(has_lost_data=True)]), "trash/db"),
        (RETAINED, with_live(live_volume(9, has_lost_data=True)), "retained/old"),
        (RETAINED_SHARED, with_live(fs=[READY | {"has_lost_data": True}], shared=usage("pvc-1")), "retained/old"),
        (REPLACEABLE, with_live(live_volume(9, has_lost_data=True)), "snapshot/daily"),
    ],
)
def test_source_with_lost_data_is_used_only_if_it_is_named(
    objects: list[Any], curve: Any, source: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert plan(*objects, curve=curve, replace=True).result == "failed"
    assert f"--from backup. To use it anyway, add --from {source}" in capsys.readouterr().err
    assert plan(*objects, curve=curve, replace=True, sources=[source]).result == "planned"
    assert "lost disks" in capsys.readouterr().err
    assert plan(*objects, curve=curve, replace=True, sources=["backup"]).result == "planned"


@pytest.mark.parametrize(
    ("objects", "curve", "warning"),
    [
        (REPLACEABLE, with_live(live_volume(9), snapshot=[snapshot_row(predates_rescue=True)]), "in a rescue"),
        ([], with_live(volume=[deleted_volume(rescued_ms=1)]), "in a rescue"),
        (RETAINED, with_live(live_volume(9, rescued_ms=1)), "in a rescue"),
        (RETAINED_SHARED, with_live(fs=[READY | {"rescued": "1970"}], shared=usage("pvc-1")), "in a rescue"),
        (snapshot(7, handle="1.c/shared@daily"), with_live(fs=[READY | {"rescued": "1970"}]), "in a rescue"),
        (RETAINED, with_live(live_volume(9, labels={LOST_LABEL: "0-4095"})), "lacks blocks"),
    ],
)
def test_source_that_may_lack_writes_is_used_with_a_warning(
    objects: list[Any], curve: Any, warning: str, capsys: pytest.CaptureFixture[str]
) -> None:
    planned = plan(*objects, curve=curve, replace=True)
    assert planned.result == "planned" and planned.source.kind is not Kind.BACKUP
    assert warning in capsys.readouterr().err


@pytest.mark.parametrize(
    ("objects", "curve"),
    [
        (RETAINED, with_live()),
        (RETAINED_SHARED, with_live(fs=[READY])),
        (RETAINED_SHARED, with_live()),
        (snapshot(7, handle="1.c/shared@daily"), with_live(fs=[READY], shared_snapshots=[])),
        (REPLACEABLE, with_live(live_volume(9), snapshot=[])),
        (
            [
                bound_claim("old"),
                volume("old", 9, "Bound", uid="live", annotations={ORIGIN_ANNOTATION: f"retained {at(9)}"}),
            ],
            with_live(),
        ),
    ],
    ids=["volume", "directory", "file system", "shared snapshot", "snapshot", "bound by an earlier command"],
)
def test_source_that_is_gone_is_neither_used_nor_passed_over(
    objects: list[Any], curve: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    refused = plan(*objects, curve=curve, replace=True)
    assert refused.result == "failed" and "no longer exists" in capsys.readouterr().err
    assert plan(*objects, curve=curve, replace=True, sources=[refused.source.reference]).result == "failed"
    assert plan(*objects, curve=curve, replace=True, sources=["backup"]).result == "planned"


def test_defect_of_an_older_source_is_no_obstacle(capsys: pytest.CaptureFixture[str]) -> None:
    planned = plan(volume("old", 3), curve=with_live())
    assert (planned.source.kind, planned.result) == (Kind.BACKUP, "planned")
    assert "no longer exists" not in capsys.readouterr().err


def unclaimed(second: int, annotations: dict[str, str]) -> PersistentVolume:
    """Return pv/db, whose `claimRef` was removed in that second."""
    available = volume("db", second, "Available", annotations=annotations)
    return replace(available, spec=replace(available.spec, claim_ref=None))


RECORDED = {RECORD_ANNOTATION: backup("a/db", 1)["labels"][MANIFEST_LABEL]}


@pytest.mark.parametrize(
    ("available", "sources", "source", "result"),
    [
        (unclaimed(9, RECORDED), [], "retained/db", "failed"),
        (unclaimed(9, RECORDED | {ORIGIN_ANNOTATION: f"trash {at(1)}"}), [], "retained/db", "failed"),
        (unclaimed(9, RECORDED), ["retained/db"], "retained/db", "planned"),
        (unclaimed(9, RECORDED), ["backup"], "backup/a-db5", "planned"),
        (unclaimed(3, RECORDED), [], "backup/a-db5", "planned"),
    ],
)
def test_volume_whose_claim_ref_was_removed_is_a_source_that_must_be_named(
    available: PersistentVolume, sources: list[str], source: str, result: str
) -> None:
    planned = plan(available, sources=sources)
    assert (planned.source.reference, planned.result) == (source, result)


def test_volume_without_a_claim_ref_or_a_record_is_not_passed_over_silently(capsys: pytest.CaptureFixture[str]) -> None:
    plan(unclaimed(9, {}))
    assert "pv/db is ignored, and may have newer data of a/db" in capsys.readouterr().err


def with_lost_filesystem(*words: str) -> Any:
    if words[0] == "fs" and words[1] != "list":
        raise DataLost("a partition was only on lost disks")
    return with_live(volume=[deleted_volume()], fs=[READY])(*words)


def test_named_source_is_used_although_a_file_system_is_lost(capsys: pytest.CaptureFixture[str]) -> None:
    def run(*sources: str) -> list[restore.Restore]:
        request = restore.Request("a", sources=sources)
        drivers = {"block": False, "fs": True}
        return restore.run(kubernetes(FAST), with_lost_filesystem, drivers, request, 0, dry_run=True)

    for kinds in ([], ["trash"]):
        with pytest.raises(DataLost, match=r"file system shared.*--from KIND/NAME"):
            run(*kinds)
    assert [each.result for each in run("trash/db")] == ["planned"]
    assert "file system shared" in capsys.readouterr().err


def test_volume_in_a_lost_file_system_is_listed_as_unreadable() -> None:
    kubectl = kubernetes(*RETAINED_SHARED)
    listed = restore_search.search(kubectl, with_lost_filesystem, {"block": True}, "a", set(Kind), skip_unreadable=True)
    assert [each.defects for each in listed.sources] == [(), (UNREADABLE,)]


@pytest.mark.parametrize(
    ("status", "place"),
    [
        (metadata_status("filesystem_found"), "the file system 7"),
        (metadata_status("volume_found"), "the volume 7"),
        (metadata_status(restoring="waiting for the disks"), "the cluster"),
    ],
)
def test_data_that_awaits_its_adoption_is_not_passed_over(
    status: dict[str, Any], place: str, capsys: pytest.CaptureFixture[str]
) -> None:
    curve = with_live(metadata=status)
    with pytest.raises(FailedPrecondition, match=f"{place}, which may have the newest data.*--from backup"):
        plan(curve=curve)
    assert plan(curve=curve, sources=["backup"]).result == "planned"
    assert plan(curve=curve, sources=["backup/a-db5"]).result == "planned"
    assert place in capsys.readouterr().err


def test_finding_that_hides_no_data_is_no_obstacle() -> None:
    assert plan(curve=with_live(metadata=metadata_status("pool_found"))).result == "planned"


@pytest.mark.parametrize(
    ("curve", "is_purged"),
    [
        (with_live(metadata=metadata_status("filesystem_found")), False),
        (with_live(metadata=metadata_status("filesystem_found"), fs=[READY]), False),
        (with_live(fs=[READY | {"status": "creating"}]), False),
        (with_live(fs=[READY | {"status": "deleting"}]), True),
    ],
    ids=["not adopted", "name taken", "being created", "being deleted"],
)
def test_bound_volume_counts_as_purged_only_if_it_is_certainly_gone(curve: Any, is_purged: bool) -> None:
    bound = volume("old", 1, "Bound", uid="live", annotations=TAKEN_BACK, handle="1.c/shared/pvc-1")
    kubectl = kubernetes(bound, bound_claim("old"))
    listed = restore_search.search(kubectl, curve, {"block": True}, "a", set(Kind), skip_unreadable=True)
    assert bool(listed.purged) == is_purged
    assert [each.defects for each in listed.origins] == ([] if is_purged else [(UNREADABLE,)])


@pytest.mark.parametrize(("problem", "result"), [("the backup is damaged", "failed"), ("", "planned")])
def test_deleted_volume_whose_own_restore_is_stuck_is_used_only_if_it_is_named(
    problem: str, result: str, capsys: pytest.CaptureFixture[str]
) -> None:
    curve = with_live(volume=[deleted_volume(restore=mds.VolumeRestore(percent=50, problem=problem))])
    assert plan(curve=curve).result == result
    assert ("is stuck" in capsys.readouterr().err) == bool(problem)
    assert plan(curve=curve, sources=["trash/db"]).result == "planned"


@pytest.mark.parametrize("handle", ["1.c.default.9.1", "1.c/shared@daily"])
def test_search_repeats_no_request_for_further_sources(handle: str) -> None:
    requests: list[tuple[str, ...]] = []

    def curve(*words: str) -> Any:
        requests.append(words)
        return with_live(volume=[deleted_volume()], fs=[READY])(*words)

    volumes = [volume(f"old{second}", second) for second in (1, 2)]
    directories = [volume(name, 3, handle=f"1.c/shared/{name}") for name in ("one", "two")]
    # All of these VolumeSnapshots refer to the last content.
    kubectl = kubernetes(*volumes, *directories, *snapshot(6, handle=handle), *snapshot(7, handle=handle))
    restore_search.search(kubectl, curve, {"block": False, "fs": True}, "a", set(Kind))
    assert len(requests) == len(set(requests))


@pytest.mark.parametrize(("directory", "is_purged"), [("pvc-1", False), ("pvc-2", True)])
def test_shared_volume_that_was_taken_back_must_exist(directory: str, is_purged: bool) -> None:
    reserved = volume("old", 2, "Available", uid="", annotations=TAKEN_BACK, handle="1.c/shared/pvc-1")
    curve = answering([], fs=[{"name": "shared", "status": "ready"}], shared=usage(directory))
    findings = restore_search.search(kubernetes(reserved), curve, {"block": True}, "a", set(Kind))
    assert (len(findings.purged), len(findings.sources)) == (is_purged, not is_purged)


@pytest.mark.parametrize(("annotations", "result"), [({MIGRATION_KEY: "{}"}, "failed"), ({}, "planned")])
def test_claim_that_was_deleted_during_its_migration_does_not_get_an_older_source(
    annotations: dict[str, str], result: str
) -> None:
    source = volume("old", 9, annotations=annotations, labels={MIGRATION_KEY: key_of("a", "db")})
    assert plan(source).result == result


@pytest.mark.parametrize("is_gone", [False, True])
def test_claim_that_is_still_being_deleted_does_not_get_an_older_source(
    is_gone: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(restore_search, "RELEASE_SECONDS", 0)
    claim = PersistentVolumeClaim(ObjectMeta("db", "a", uid="live", deletion_timestamp=at(9).isoformat()))
    objects = [FAST, volume("old", 1, "Bound", uid="live", policy="Delete"), claim]

    def curve(*words: str) -> Any:
        # Its last pod may end while the bucket is being listed.
        if is_gone and words[0] == "backup":
            objects.remove(claim)
        return with_live(live_volume(1))(*words)

    kubectl = kubernetes_with(objects)
    (planned,) = restore.run(kubectl, curve, {"block": False}, restore.Request("a", names=["db"]), 0, dry_run=True)
    assert (planned.source.reference, planned.result) == ("retained/old", "planned" if is_gone else "failed")


def vanished_backup(claim: str, second: int) -> dict[str, Any]:
    row = backup(claim, second, state=pb.STATE_FAILED, error=pb.Error(code=Corruption.code, what="it has vanished"))
    del row["labels"][MANIFEST_LABEL]
    return row


def test_newest_backup_that_has_vanished_is_neither_used_nor_passed_over(capsys: pytest.CaptureFixture[str]) -> None:
    never_made = backup("a/db", 9, state=pb.STATE_FAILED, error=pb.Error(code=Unavailable.code))
    curve = answering([vanished_backup("a/db", 2), backup("a/db", 5), vanished_backup("a/db", 8), never_made])
    for sources in ([], ["backup"], ["backup/a-db8"]):
        assert plan(curve=curve, sources=sources).result == "failed"
        assert "cannot restore the PVC: backup/a-db8 no longer exists" in capsys.readouterr().err
    assert plan(curve=curve, sources=["backup/a-db5"]).result == "planned"
    assert plan(curve=curve, at=at(7)).result == "planned"


def test_claim_whose_only_backup_has_vanished_is_not_left_out_of_its_namespace() -> None:
    curve = answering([backup("a/log", 5), vanished_backup("a/db", 5)])
    restores = restore.run(kubernetes(FAST), curve, {"block": False}, restore.Request("a"), 0, dry_run=True)
    assert {each.source.name: each.result for each in restores} == {"db": "failed", "log": "planned"}


@pytest.mark.parametrize(("claim", "is_warned"), [("a/db", True), ("other/db", False), ("", False)])
def test_deleted_volume_without_a_record_is_not_passed_over_silently(
    claim: str, is_warned: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    plan(curve=answering([backup("a/db", 5)], volume=[{"id": 7, "labels": {CLAIM_LABEL: claim}}]))
    assert ("may have newer data" in capsys.readouterr().err) == is_warned


def test_volume_that_was_set_aside_is_not_passed_over_silently(capsys: pytest.CaptureFixture[str]) -> None:
    plan(SET_ASIDE)
    assert "--from retained/old" in capsys.readouterr().err


@pytest.mark.parametrize(("volume_name", "names", "count"), [("db", [], 0), ("db", ["db"], 1), ("empty", [], 1)])
def test_existing_claim_is_a_failure_unless_it_has_lost_nothing(volume_name: str, names: list[str], count: int) -> None:
    planned = plan(bound_claim(volume_name), names=names)
    assert restore.count_unfinished([planned], restore.Request("a", names=names), dry_run=False) == count


def test_bucket_that_cannot_be_read_is_not_taken_for_an_empty_one() -> None:
    def without_bucket(store: str | None) -> Any:
        def curve(*words: str) -> Any:
            if words[0] == "backup":
                raise Unavailable("the bucket is down")
            return answering([], store, **{"--recursive": [live_volume(9)]})(*words)

        return curve

    with pytest.raises(Unavailable, match=r"the bucket is down.*--from retained"):
        plan(volume("old", 9), curve=without_bucket(None))
    assert plan(volume("old", 9), curve=without_bucket(None), sources=["retained"]).result == "planned"
    assert plan(volume("old", 9), curve=without_bucket("")).result == "planned"


@pytest.mark.parametrize(
    ("row", "objects"),
    [
        (live_volume(9, "a/db"), []),
        (live_volume(9, "a/db"), [bound_claim("empty")]),
        # The driver has cleared the labels, so only the backup or the snapshot tells whose volume it is.
        (live_volume(9, path="/csi/db"), []),
        (live_volume(9), snapshot(7)),
    ],
)
def test_volume_without_a_persistent_volume_is_not_passed_over(
    row: dict[str, Any], objects: list[Any], capsys: pytest.CaptureFixture[str]
) -> None:
    assert plan(*objects, curve=with_live(row), replace=True).result == "failed"
    messages = capsys.readouterr().err
    assert "volumeHandle: 1.c.default.9, storage: 1Gi" in messages and "existing-volume.yaml" in messages
    for choice in ({"sources": ["backup"]}, {"at": at(5)}, {"to": "copy"}):
        assert plan(*objects, curve=with_live(row), replace=True, **choice).result == "planned"


@pytest.mark.parametrize("row", [live_volume(9, "a/db"), live_volume(9, path="/csi/db")])
def test_picking_one_source_as_the_dashboard_does_passes_over_no_live_volume(row: dict[str, Any]) -> None:
    picked = {"sources": ["backup/a-db5"], "names": ["db"]}
    refused = plan(curve=with_live(row), **picked)
    assert restore.count_unfinished([refused], restore.Request("a"), dry_run=True) == 1
    for choice in ({"at": at(5)}, {"to": "copy"}):
        assert plan(curve=with_live(row), **picked, **choice).result == "planned"
    assert plan(curve=with_live(live_volume(9, "a/other")), sources=["backup/a-db5"]).result == "planned"


@pytest.mark.parametrize(("handle", "results"), [("/shared/other", ["failed"]), ("/shared/pvc-1", [])])
def test_shared_volume_without_a_persistent_volume_is_reported_although_it_has_no_backup(
    handle: str, results: list[str]
) -> None:
    curve = answering([backup("a/log", 5)], fs=[{"name": "shared", "status": "ready"}], shared=usage("pvc-1", "a/db"))
    findings = restore_search.search(kubernetes(volume("pv", 1, handle=handle)), curve, {"block": True}, "", set(Kind))
    assert [each.result for each in restore.select(findings, restore.Request(""))] == [*results, "planned"]


STANDBY = holder_messages.encode(ReplicationHolder("shop", Empty()))
UNBOUND = PersistentVolumeClaim(ObjectMeta("new", "a", uid="live"))


@pytest.mark.parametrize(
    ("row", "objects"),
    [
        (live_volume(9), []),
        (live_volume(9, "other/db"), []),
        (live_volume(9, "a/db", holder=STANDBY), []),
        (live_volume(9, "a/new"), [UNBOUND]),
        (live_volume(9, path="/staging/task", labels=labels_for("a", "new", "pvc-live")), [UNBOUND]),
        (live_volume(9, "a/db"), [volume("old", 9, labels={MIGRATION_KEY: key_of("a", "db")})]),
    ],
    ids=["of no PVC", "of another namespace", "standby", "being provisioned", "being copied", "migrated"],
)
def test_volume_that_has_lost_no_persistent_volume_is_no_obstacle(row: dict[str, Any], objects: list[Any]) -> None:
    assert plan(*objects, curve=with_live(row)).result == "planned"


def test_volume_that_gets_its_persistent_volume_during_the_search_is_no_obstacle() -> None:
    objects: list[Any] = []

    def curve(*words: str) -> Any:
        if "--recursive" in words:
            objects.append(volume("new", 9, "Bound"))
        return with_live(live_volume(9, "a/db"))(*words)

    assert not restore_search.search(kubernetes_with(objects), curve, {"block": False}, "a", set(Kind)).orphans
