"""Tests for CurveFilesystem plans, especially that data is never deleted without confirmation."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest

from curve_operator import names
from curve_operator.controllers.filesystem.actions import AddPartitions, CreateFilesystem, DeleteFilesystem, SetLimits
from curve_operator.controllers.filesystem.observe import is_in_filesystem
from curve_operator.controllers.filesystem.observed import ReportedState
from curve_operator.model.actions import AnnotateClaim, SetFinalizers
from curve_operator.runtime.watches import FilesystemEventFilter
from curve_storage.fs.protocol.model import QuotaUsage
from tests.support.filesystem_harness import CLAIM, EMPTY, POD, RECORD, START, FilesystemHarness
from tests.unit.operator.plan_view import applied


@pytest.fixture
def made() -> FilesystemHarness:
    place = FilesystemHarness()
    place.step()
    place.run()
    place.answers = EMPTY
    place.step()
    assert place.status.phase == "Ready"
    return place


def test_creation_order_is_cluster_then_store_then_filesystem() -> None:
    place = FilesystemHarness()
    place.answers = ReportedState(error="no pool yet")
    assert not place.step().actions and (place.status.phase, place.status.message) == ("Pending", "no pool yet")
    place.answers = ReportedState(cluster_id="c-1")
    plan = place.step()
    assert isinstance(plan.actions[0], SetFinalizers) and not plan.calls
    assert "is not bound. It needs StorageClass curve-block" in place.status.message
    assert not [item for item in place.objects.values() if item["metadata"].get("ownerReferences")]
    assert not names.labels("curve").items() <= place.objects[POD]["metadata"]["labels"].items()
    place.run()
    (call,) = place.step().calls
    assert isinstance(call, CreateFilesystem) and (call.store, call.partitions) == (RECORD.store, 3)


def test_nothing_is_created_in_cluster_being_deleted() -> None:
    place = FilesystemHarness()
    place.cluster["metadata"]["deletionTimestamp"] = START.isoformat()
    assert not place.step().actions


def test_quota_is_applied_and_last_known_usage_is_reported(made: FilesystemHarness) -> None:
    assert not made.step().actions and not made.step().calls
    made.resource["spec"] = {"quota": {"size": "1Gi", "files": 10}}
    made.answers = replace(EMPTY, usage=QuotaUsage(2048, 4))
    assert made.step().calls == [SetLimits("shared", 1 << 30, 11, "the quota differs from spec")]
    assert (made.status.used, made.status.files) == ("2 KiB", 3)
    made.answers = ReportedState(error="silence")
    made.step()
    assert (made.status.phase, made.status.files) == ("Unavailable", 3) and "holds 3 files" in made.status.in_use


def test_partitions_follow_the_metaservers_or_the_spec_and_are_never_removed(made: FilesystemHarness) -> None:
    made.cluster["spec"]["metaserver"] = {"count": 5}
    assert made.step().calls == [AddPartitions("shared", 5, "it has 3 of 5 partitions")]
    made.resource["spec"] = {"metadataPartitions": 4}
    assert made.step().calls == [AddPartitions("shared", 4, "it has 3 of 4 partitions")]
    made.resource["spec"] = {"metadataPartitions": 2}
    assert not made.step().calls and "cannot be removed" in made.status.notes[0]
    assert made.status.metadata_partitions == 3


def test_usage_change_does_not_trigger_reconcile() -> None:
    news, metadata = FilesystemEventFilter(), {"uid": "u", "generation": 1}
    assert news({"metadata": metadata}, deleted=False)
    assert news({"metadata": metadata, "status": {"inUse": "it holds 1 files"}}, deleted=False)
    more = {"status": {"inUse": "it holds 2 files", "usedBytes": 9}}
    assert not news({"metadata": metadata, **more}, deleted=False)
    confirmed = {"metadata": {**metadata, "annotations": {names.ANNOTATION_CONFIRM: "shared"}}, **more}
    assert news(confirmed, deleted=False) and news(confirmed, deleted=True)


def test_store_pvc_grows_and_never_shrinks(made: FilesystemHarness) -> None:
    made.resource["spec"] = {"objectServer": {"size": "1Ti"}}
    assert applied(made.step(), CLAIM[0]) == [CLAIM[1]]
    made.resource["spec"] = {"objectServer": {"size": "20Gi"}}
    assert not made.step().actions and "cannot shrink" in made.status.notes[0]


def test_object_server_is_upgraded_after_cluster(made: FilesystemHarness) -> None:
    made.cluster["spec"]["image"] = "curve:2"
    made.cluster["status"]["phase"] = "Updating"
    assert not made.step().actions
    made.cluster["status"]["phase"] = "Ready"
    assert applied(made.step()) == [POD[1]]


def test_never_ready_pod_is_deleted_to_apply_corrected_image(made: FilesystemHarness) -> None:
    made.objects[POD]["status"] = {"currentRevision": "bad", "updateRevision": "good"}
    made.pods = ({"metadata": {"name": "shared-objects-0", "labels": {"controller-revision-hash": "bad"}}},)
    made.objects["Pod", "shared-objects-0"] = made.pods[0]
    made.step()
    assert ("Pod", "shared-objects-0") not in made.objects


def test_deleted_pvc_keeps_its_pod_and_is_not_recreated_empty(made: FilesystemHarness) -> None:
    made.objects[CLAIM]["metadata"]["deletionTimestamp"] = START.isoformat()
    made.cluster["spec"]["image"] = "curve:2"
    assert not made.step().actions and "to Retain now" in made.status.message
    del made.objects[CLAIM]
    assert not made.step().actions and made.status.phase == "Unavailable"


@pytest.mark.parametrize(
    ("answers", "words"),
    [
        (ReportedState(cluster_id="c-1"), "was deleted in the MDS"),
        (ReportedState(cluster_id="c-2"), "was created in cluster c-1"),
        (replace(EMPTY, record=replace(RECORD, store="s3://other")), "use another name"),
    ],
)
def test_lost_filesystem_is_not_recreated(made: FilesystemHarness, answers: ReportedState, words: str) -> None:
    made.answers = answers
    assert not made.step().calls and made.status.phase == "Failed" and words in made.status.message
    made.delete()
    assert not made.step().calls, "somebody else's is deleted"


def test_no_pvc_is_created_while_existence_of_data_is_unknown(made: FilesystemHarness) -> None:
    """A resource that was restored from a backup has its finalizers but no status."""
    del made.objects[CLAIM], made.resource["status"]
    made.answers = ReportedState(error="silence")
    made.step()
    assert CLAIM not in made.objects


@pytest.mark.parametrize("confirmed", [False, True])
@pytest.mark.parametrize("spec", [{}, {"s3": {"bucket": "b"}}])
def test_pvc_retained_for_one_cluster_is_neither_used_nor_deleted_by_another(
    made: FilesystemHarness, spec: Any, *, confirmed: bool
) -> None:
    """Both clusters number their objects from the start, so the second would overwrite the first's data."""
    made.resource["spec"] = {"objectServer": {"size": "1Ti"}}
    made.answers = ReportedState(error="silence")
    # Expanding the PVC must preserve the annotation that names its cluster.
    made.step()
    place = FilesystemHarness()
    place.resource["spec"], place.answers = spec, ReportedState(cluster_id="c-2")
    place.objects = {CLAIM: made.objects[CLAIM]}
    place.step()
    if not spec:
        assert list(place.objects) == [CLAIM] and "has data of cluster c-1" in place.status.message
    place.delete(confirmed=confirmed)
    assert place.released() and list(place.objects) == [CLAIM]


def test_retained_pvc_is_reused_by_cluster_recreated_from_its_disks(made: FilesystemHarness) -> None:
    place = FilesystemHarness()
    place.objects, place.answers = {CLAIM: made.objects[CLAIM]}, EMPTY
    place.step()
    place.run()
    place.step()
    assert place.status.phase == "Ready"


class TestDeletion:
    def test_pvc_is_kept_when_same_named_filesystem_uses_another_store(self, made: FilesystemHarness) -> None:
        """After a restore into another namespace, the store's address differs, but the PVC still holds the data."""
        made.answers = ReportedState(
            cluster_id="c-1", record=replace(RECORD, store="curve://shared-objects.old.svc:6900")
        )
        made.delete()
        assert made.released() and list(made.objects) == [CLAIM]

    def test_empty_filesystem_is_deleted_before_its_store(self, made: FilesystemHarness) -> None:
        made.delete()
        plan = made.step()
        assert plan.calls == [DeleteFilesystem("shared", True, False, "the CurveFilesystem is being deleted")]
        assert [type(action) for action in plan.actions] == [AnnotateClaim]
        made.answers = ReportedState(cluster_id="c-1")
        assert made.released() and not made.objects

    @pytest.mark.parametrize(
        ("answers", "volumes", "words"),
        [
            (EMPTY, ("pv-1",), "1 PersistentVolume(s) use the file system: pv-1"),
            (replace(EMPTY, record=replace(RECORD, mounts=("n1:/m",))), (), "mounted at n1:/m"),
            (replace(EMPTY, usage=QuotaUsage(0, 2)), (), "holds 1 files"),
            (replace(EMPTY, snapshots=("monday",)), (), "has 1 snapshot(s): monday"),
            (replace(EMPTY, sharing=(replace(RECORD, name="own"),)), (), "use the same object store: own"),
            (
                ReportedState(cluster_id="c-1", sharing=(replace(RECORD, name="own"),)),
                (),
                "use the same object store: own",
            ),
            (
                replace(EMPTY, usage=None, usage_error="no leader"),
                (),
                "cannot check whether the file system is empty (no leader)",
            ),
            (ReportedState(error="silence"), (), "cannot check whether the file system is empty (silence)"),
        ],
    )
    def test_filesystem_deletion_blockers_are_reported(
        self, made: FilesystemHarness, answers: ReportedState, volumes: tuple[str, ...], words: str
    ) -> None:
        made.answers, made.volumes = answers, volumes
        made.delete()
        made.now = START + timedelta(days=1)
        plan = made.step()
        assert not plan.calls and not plan.actions
        said = next(item.message for item in made.status.conditions if item.type == "DeletionBlocked")
        assert words in said and f"{names.ANNOTATION_CONFIRM}=shared" in said

    @pytest.mark.parametrize("record", [None, replace(RECORD, state="creating")])
    @pytest.mark.parametrize("lost", ["nothing else", "status", "mark"])
    def test_data_unknown_to_mds_is_deleted_only_when_confirmed(
        self, made: FilesystemHarness, record: Any, lost: str
    ) -> None:
        """This happens after etcd is restored from an older backup. A restored resource also has no status."""
        if lost == "status":
            del made.resource["status"]
        if lost == "mark":
            del made.objects[CLAIM]["metadata"]["annotations"]
        made.answers = ReportedState(cluster_id="c-1", record=record)
        assert not made.step().calls and made.status.phase == "Failed"
        assert "the MDS has no record" in made.status.in_use
        made.delete()
        assert not made.step().calls and not made.released() and CLAIM in made.objects
        made.answers = ReportedState(cluster_id="c-1")
        made.delete(confirmed=True)
        assert made.released() and not made.objects

    def test_filesystem_written_during_deletion_is_protected_again(self, made: FilesystemHarness) -> None:
        made.delete()
        assert made.step().calls
        made.answers = replace(EMPTY, usage=QuotaUsage(0, 2))
        made.step()
        made.answers = ReportedState(cluster_id="c-1")
        assert not made.released() and CLAIM in made.objects

    def test_pvc_is_deleted_if_filesystem_was_never_created(self) -> None:
        place = FilesystemHarness()
        place.step()
        place.delete()
        assert place.released() and not place.objects

    def test_pvc_is_kept_when_cluster_is_missing(self, made: FilesystemHarness) -> None:
        made.cluster, made.answers = None, ReportedState(error="there is no cluster")
        made.delete()
        assert made.released() and list(made.objects) == [CLAIM]

    def test_confirmed_deletion_waits_briefly_for_unreachable_cluster(self, made: FilesystemHarness) -> None:
        made.answers = ReportedState(error="silence")
        made.delete(confirmed=True)
        assert not made.released() and CLAIM in made.objects
        made.now += timedelta(minutes=3)
        assert made.released() and not made.objects


@pytest.mark.parametrize(
    ("handle", "attributes", "expected"),
    [
        ("1.c-1/shared/claim", {}, True),
        ("1.c-1/csi.claim", {"filesystem": "shared"}, True),
        ("/shared/by-hand", {}, True),
        ("1.c-2/shared/claim", {"filesystem": "shared"}, False),
        ("1.c-1/other/shared", {}, False),
        ("1.c-1.default.5", {}, False),
    ],
)
def test_persistent_volumes_are_matched_to_their_filesystem(handle: str, attributes: Any, expected: bool) -> None:
    csi = {"driver": "fs.csi.curve.io", "volumeHandle": handle, "volumeAttributes": attributes}
    assert is_in_filesystem({"spec": {"csi": csi}}, "c-1", "shared") is expected
