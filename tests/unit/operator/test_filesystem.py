"""Tests for CurveFilesystem plans, especially that data is never deleted without confirmation."""

from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest

from curve_kube.objects.custom import CurveFilesystem
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.meta import Manifest
from curve_kube.objects.storage import PersistentVolume
from curve_operator import names
from curve_operator.controllers.filesystem.actions import (
    AddPartitions,
    CreateFilesystem,
    CreateVolume,
    DeleteFilesystem,
    DeleteVolume,
    LabelVolume,
    SetLimits,
)
from curve_operator.controllers.filesystem.observe import is_in_filesystem
from curve_operator.controllers.filesystem.observed import DELETED, ReportedState
from curve_operator.model.actions import SetFinalizers
from curve_operator.runtime.watches import FilesystemEventFilter
from curve_storage.fs.protocol.model import QuotaUsage
from tests.support.filesystem_harness import EMPTY, RECORD, START, FilesystemHarness
from tests.unit.operator.test_store_volume import NEW, NOTHING, PAIR, VOLUME, calls, run

SERVING = replace(EMPTY, volume=VOLUME)


@pytest.fixture
def made() -> FilesystemHarness:
    place = FilesystemHarness()
    place.answers = SERVING
    place.step()
    run(place)
    place.step()
    assert place.status.phase == "Ready"
    return place


def test_creation_order_is_cluster_then_store_then_filesystem() -> None:
    place = FilesystemHarness()
    place.answers = ReportedState(error="no pool yet")
    assert not place.step().actions and (place.status.phase, place.status.message) == ("Pending", "no pool yet")
    place.answers = ReportedState(cluster_id="c-1")
    plan = place.step()
    assert isinstance(plan.actions[0], SetFinalizers) and [type(call) for call in plan.calls] == [CreateVolume]
    place.answers = replace(NOTHING, volume=NEW)
    assert not calls(place)
    assert not [item for item in place.objects.values() if item["metadata"].get("ownerReferences")]
    assert not names.labels("curve").items() <= place.objects[PAIR]["metadata"]["labels"].items()
    run(place)
    (call,) = place.step().calls
    assert isinstance(call, CreateFilesystem) and (call.store, call.partitions) == (RECORD.store, 3)


def test_encrypted_resource_never_accepts_a_plain_filesystem() -> None:
    place = FilesystemHarness({"encrypted": True})
    place.answers = replace(NOTHING, volume=NEW)
    place.step()
    run(place)
    (call,) = place.step().calls
    assert isinstance(call, CreateFilesystem) and call.encrypted
    place.answers = SERVING
    assert not place.step().calls and "which is not encrypted" in place.status.message
    place.answers = replace(SERVING, record=replace(RECORD, encrypted=True))
    place.step()
    assert place.status.phase == "Ready"


def test_refusal_of_a_new_object_server_pod_is_reported(made: FilesystemHarness) -> None:
    """The previous pods stay ready, and no new pod exists that could show the cause."""
    refusal = {"type": "ReplicaFailure", "status": "True", "message": "exceeded quota: cores"}
    made.objects[PAIR]["status"] |= {"updatedReplicas": 0, "conditions": [refusal]}
    made.step()
    assert made.status.phase == "Ready" and "exceeded quota: cores" in " ".join(made.status.notes)


def test_nothing_is_created_in_cluster_being_deleted() -> None:
    place = FilesystemHarness()
    place.cluster["metadata"]["deletionTimestamp"] = START.isoformat()
    assert not place.step().actions


def test_quota_is_applied_and_last_known_usage_is_reported(made: FilesystemHarness) -> None:
    assert not made.step().actions and not made.step().calls
    made.resource["spec"] = {"quota": {"size": "1Gi", "files": 10}}
    made.answers = replace(SERVING, usage=QuotaUsage(2048, 4))
    assert made.step().calls == [SetLimits("shared", 1 << 30, 11, "the quota differs from spec")]
    assert (made.status.used, made.status.files) == ("2 KiB", 3)
    made.answers = ReportedState(error="silence")
    made.step()
    assert (made.status.phase, made.status.files) == ("Unavailable", 3) and "holds 3 files" in made.status.in_use


def test_partitions_follow_the_metaservers_or_the_spec_and_are_never_removed(made: FilesystemHarness) -> None:
    made.cluster["spec"]["metaserver"] = {"count": 5}
    assert made.step().calls == [AddPartitions("shared", 5, "it has 3 of 5 partitions")]
    made.cluster["spec"]["metaserver"] = {"count": 9}
    assert made.step().calls == [AddPartitions("shared", 6, "it has 3 of 6 partitions")]
    made.cluster.setdefault("status", {})["pools"] = [{"name": names.META_POOL, "copysets": 18}]
    assert made.step().calls == [AddPartitions("shared", 9, "it has 3 of 9 partitions")]
    made.resource["spec"] = {"metadataPartitions": 4}
    assert made.step().calls == [AddPartitions("shared", 4, "it has 3 of 4 partitions")]
    made.resource["spec"] = {"metadataPartitions": 2}
    assert not made.step().calls and "cannot be removed" in made.status.notes[0]
    assert made.status.metadata_partitions == 3


def test_usage_change_does_not_trigger_reconcile() -> None:
    needs_reconcile = FilesystemEventFilter()

    def news(manifest: Manifest, *, deleted: bool) -> bool:
        return needs_reconcile(from_manifest(CurveFilesystem, manifest), deleted=deleted)

    metadata = {"uid": "u", "generation": 1}
    assert news({"metadata": metadata}, deleted=False)
    assert news({"metadata": metadata, "status": {"inUse": "it holds 1 files"}}, deleted=False)
    more = {"status": {"inUse": "it holds 2 files", "usedBytes": 9}}
    assert not news({"metadata": metadata, **more}, deleted=False)
    confirmed = {"metadata": {**metadata, "annotations": {names.ANNOTATION_CONFIRM: "shared"}}, **more}
    assert news(confirmed, deleted=False) and news(confirmed, deleted=True)


@pytest.mark.parametrize(
    ("answers", "words"),
    [
        (ReportedState(cluster_id="c-1"), "was deleted in the MDS"),
        (ReportedState(cluster_id="c-2"), "was created in cluster c-1"),
        (replace(SERVING, record=replace(RECORD, store="s3://other")), "use another name"),
    ],
)
def test_lost_filesystem_is_not_recreated(made: FilesystemHarness, answers: ReportedState, words: str) -> None:
    made.answers = answers
    assert not made.step().calls and made.status.phase == "Failed" and words in made.status.message
    made.delete()
    assert not made.step().calls, "somebody else's is deleted"


class TestDeletion:
    def test_empty_filesystem_is_deleted_without_touching_its_store(self, made: FilesystemHarness) -> None:
        made.delete()
        assert made.step().calls == [
            LabelVolume("shared", VOLUME.id, DELETED, "the file system is about to be deleted"),
            DeleteFilesystem("shared", True, False, "the CurveFilesystem is being deleted"),
        ]

    @pytest.mark.parametrize(
        ("answers", "volumes", "words"),
        [
            (SERVING, ("pv-1",), "1 PersistentVolume(s) use the file system: pv-1"),
            (replace(SERVING, record=replace(RECORD, mounts=("n1:/m",))), (), "mounted at n1:/m"),
            (replace(SERVING, usage=QuotaUsage(0, 2)), (), "holds 1 files"),
            (replace(SERVING, snapshots=("monday",)), (), "has 1 snapshot(s): monday"),
            (replace(SERVING, sharing=(replace(RECORD, name="own"),)), (), "use the same object store: own"),
            (
                ReportedState(cluster_id="c-1", sharing=(replace(RECORD, name="own"),)),
                (),
                "use the same object store: own",
            ),
            (
                replace(SERVING, usage=None, usage_error="no leader"),
                (),
                "cannot check whether the file system is empty (no leader)",
            ),
            (ReportedState(error="silence"), (), "cannot check whether the file system is empty (silence)"),
        ],
    )
    def test_filesystem_deletion_blockers_are_reported(
        self, made: FilesystemHarness, answers: ReportedState, volumes: tuple[str, ...], words: str
    ) -> None:
        made.answers = answers
        made.volumes = volumes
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
        volume = NEW if lost == "mark" else VOLUME
        made.answers = replace(NOTHING, record=record, volume=volume)
        assert not made.step().calls and made.status.phase == "Failed"
        assert "the MDS has no record" in made.status.in_use
        made.delete()
        assert not made.step().calls and not made.released() and PAIR in made.objects
        made.answers = replace(NOTHING, volume=volume)
        made.delete(confirmed=True)
        assert not calls(made) and not made.objects and calls(made) == [DeleteVolume]

    def test_filesystem_written_during_deletion_is_protected_again(self, made: FilesystemHarness) -> None:
        made.delete()
        assert made.step().calls
        made.answers = replace(SERVING, usage=QuotaUsage(0, 2), volume=replace(VOLUME, data=DELETED))
        (label,) = made.step().calls
        assert isinstance(label, LabelVolume)
        made.answers = replace(NOTHING, volume=replace(VOLUME, data=label.data))
        assert not made.released() and PAIR in made.objects

    def test_volume_is_deleted_if_filesystem_was_never_created(self) -> None:
        place = FilesystemHarness()
        place.answers = replace(NOTHING, volume=NEW)
        place.step()
        place.delete()
        assert not calls(place) and not place.objects and calls(place) == [DeleteVolume]

    def test_volume_is_kept_when_cluster_is_missing(self, made: FilesystemHarness) -> None:
        made.cluster, made.answers = None, ReportedState(error="there is no cluster")
        made.delete()
        assert not calls(made) and not made.objects
        assert any(f"volume {VOLUME.path} is kept" in each.message for each in made.status.conditions)
        assert not calls(made) and made.released()

    def test_confirmed_deletion_waits_briefly_for_unreachable_cluster(self, made: FilesystemHarness) -> None:
        made.answers = ReportedState(error="silence")
        made.delete(confirmed=True)
        assert not made.released() and PAIR in made.objects
        made.now += timedelta(minutes=3)
        assert made.released() and not made.objects


@pytest.mark.parametrize(
    ("handle", "expected"),
    [
        ("1.c-1/shared/claim", True),
        ("/shared/by-hand", True),
        ("1.c-2/shared/claim", False),
        ("1.c-1/other/shared", False),
        ("1.c-1.default.5", False),
    ],
)
def test_persistent_volumes_are_matched_to_their_filesystem(handle: str, expected: bool) -> None:
    csi = {"driver": "fs.csi.curve.io", "volumeHandle": handle}
    assert is_in_filesystem(from_manifest(PersistentVolume, {"spec": {"csi": csi}}), "c-1", "shared") is expected
