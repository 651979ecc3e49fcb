"""Tests for a CurveFilesystem stored on a volume of its own cluster. An empty volume must never replace data."""

from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest
import yaml

from curve_kube.objects.core import Taint
from curve_operator import names
from curve_operator.controllers.filesystem.actions import (
    CreateFilesystem,
    CreateVolume,
    DeleteFilesystem,
    DeleteVolume,
    ExtendVolume,
    LabelVolume,
)
from curve_operator.controllers.filesystem.observed import DELETED, ReportedState, StoreVolume
from curve_operator.controllers.filesystem.space import WORKER_GRACE
from curve_operator.model.placement import Node
from curve_operator.status.events import transitions
from curve_storage.fs.admin.space import SpaceReport
from curve_storage.fs.protocol.model import SpaceUsage
from curve_storage.model.feature_level import LEVEL
from curve_storage.model.holder import ObjectServerHolder
from curve_storage.units import GiB
from tests.support.filesystem_harness import EMPTY, RECORD, START, FilesystemHarness
from tests.unit.operator.plan_view import applied

PAIR = ("Deployment", "shared-objects")
PATH = "/object-stores/shared"
NEW = StoreVolume(7, PATH, 10 * GiB, "shared")
VOLUME = replace(NEW, data="5", holder=ObjectServerHolder("10.0.0.1:6900", "ab"))
NOTHING = ReportedState(cluster_id="c-1")
HERE = {"stores": "here"}


def run(place: FilesystemHarness, ready: int = 2) -> None:
    place.objects[PAIR]["status"] = {"readyReplicas": ready, "updatedReplicas": 2}


def calls(place: FilesystemHarness) -> list[type]:
    return [type(call) for call in place.step().calls]


def pod(number: int, node: str = "n0", **metadata: str) -> Any:
    ready = {"type": "Ready", "status": "True", "lastTransitionTime": START.isoformat()}
    return {
        "metadata": {"name": f"p{number}", "creationTimestamp": START.isoformat(), **metadata},
        "spec": {"nodeName": node},
        "status": {"podIP": f"10.0.0.{number}", "conditions": [ready]},
    }


@pytest.fixture
def made() -> FilesystemHarness:
    place = FilesystemHarness()
    place.answers = replace(EMPTY, volume=VOLUME)
    place.step()
    run(place)
    plan = place.step()
    assert (place.status.phase, place.status.volume_id, plan.actions, plan.calls) == ("Ready", 7, [], [])
    return place


def test_store_in_a_local_pool_is_refused() -> None:
    place = FilesystemHarness({"objectServer": {"pool": "near"}})
    pools = [{"name": "default"}, {"name": "near", "local": True}]
    place.cluster["spec"]["storage"] = {**place.cluster["spec"]["storage"], "pools": pools}
    assert not calls(place) and "cannot be in the local pool near" in place.status.message


def test_creation_order_is_pool_volume_pods_filesystem() -> None:
    place = FilesystemHarness({"objectServer": {"size": "1500Mi"}})
    place.cluster["status"]["poolCreated"] = False
    assert not calls(place) and "until the chunkserver pool exists" in place.status.message
    place.cluster["status"]["poolCreated"] = True
    assert (
        place.step().calls == [CreateVolume("shared", 2 * GiB, "default", "the volume does not exist yet")]
        and not place.objects
    )
    place.answers = replace(NOTHING, volume=replace(NEW, size=2 * GiB))
    assert not calls(place) and not place.status.notes
    assert {kind for kind, _ in place.objects} == {"ConfigMap", "Service", "PodDisruptionBudget", "Deployment"}
    assert "clusterIP" not in place.objects["Service", PAIR[1]]["spec"]
    run(place, 1)
    assert calls(place) == [CreateFilesystem]
    place.answers = replace(EMPTY, volume=place.answers.volume)
    assert place.step().calls == [
        LabelVolume("shared", 7, "5", "recording that the volume holds the file system's data")
    ]


def test_one_ready_object_server_is_enough_and_is_reported(made: FilesystemHarness) -> None:
    run(made, 1)
    made.step()
    (told,) = (each for each in made.status.conditions if each.type == "StoreReady")
    assert (made.status.phase, told.status) == ("Ready", "True") and "1/2 object servers" in told.message
    run(made, 0)
    made.step()
    assert made.status.phase == "Unavailable"


def test_cluster_without_chunkservers_suggests_s3() -> None:
    place = FilesystemHarness()
    place.cluster |= {"spec": {"nodes": ["n0"], "metaserver": {}}}
    assert not calls(place) and not place.objects
    assert "has no chunkservers" in place.status.message and "recreate it with s3" in place.status.message


def test_store_volume_grows_and_never_shrinks(made: FilesystemHarness) -> None:
    made.resource["spec"] = {"objectServer": {"size": "20G"}}
    assert made.step().calls == [ExtendVolume("shared", 7, 19 * GiB, "spec requests 19 GiB")]
    made.resource["spec"] = {"objectServer": {"size": "1Gi"}}
    assert not calls(made) and not made.status.notes
    made.resource["spec"] = {"objectServer": {"size": "1Gi", "maxSize": "5Gi"}}
    assert not calls(made) and "cannot shrink" in made.status.notes[0]
    assert f"max_size: {5 * GiB}" in made.objects["ConfigMap", PAIR[1]]["data"]["objectserver.yaml"]


def test_object_servers_upgrade_after_cluster_and_prefer_separate_nodes(made: FilesystemHarness) -> None:
    old = made.objects[PAIR]["spec"]["template"]["metadata"]["labels"]
    made.cluster["spec"]["image"] = "curve:2"
    made.cluster["status"]["phase"] = "Updating"
    assert not made.step().actions
    made.cluster["status"]["phase"] = "Ready"
    assert applied(made.step(), PAIR[0]) == [PAIR[1]]
    spec = made.objects[PAIR]["spec"]
    assert spec["strategy"]["rollingUpdate"] == {"maxSurge": 1, "maxUnavailable": 0}
    (terms,) = spec["template"]["spec"]["affinity"]["podAntiAffinity"].values()

    def weight(labels: Any) -> int:
        return sum(t["weight"] for t in terms if t["podAffinityTerm"]["labelSelector"]["matchLabels"].items() <= labels)

    assert weight(spec["template"]["metadata"]["labels"].items()) > 2 * weight(old.items()) > 0


@pytest.mark.parametrize("ready", [2, 0])
def test_operator_below_the_feature_level_replaces_no_object_server(made: FilesystemHarness, ready: int) -> None:
    made.objects[PAIR]["status"]["readyReplicas"] = ready
    made.cluster["spec"]["image"] = "curve:previous"
    made.cluster["status"] |= {"phase": "Failed", "featureLevel": LEVEL + 1}
    assert not made.step().actions
    made.cluster["status"] |= {"phase": "Ready", "featureLevel": LEVEL}
    assert applied(made.step(), PAIR[0]) == [PAIR[1]]


def test_user_toleration_overrides_default(made: FilesystemHarness) -> None:
    own = {"key": "node.kubernetes.io/unreachable", "operator": "Exists"}
    made.resource["spec"] = {"objectServer": {"placement": {"tolerations": [own]}}}
    made.step()
    given, ours = made.objects[PAIR]["spec"]["template"]["spec"]["tolerations"]
    assert (given, ours["key"], ours["tolerationSeconds"]) == (own, "node.kubernetes.io/not-ready", 30)


@pytest.mark.parametrize(
    ("second", "came", "cordoned", "moves"),
    [("n0", 1, False, True), ("n0", -1, False, False), ("n0", 1, True, False), ("n2", 1, False, False)],
)
def test_standby_object_server_moves_to_new_node(
    made: FilesystemHarness, second: str, came: int, *, cordoned: bool, moves: bool
) -> None:
    made.now, made.pods = START + timedelta(minutes=5), (pod(1), pod(2, second))
    made.nodes = (Node("n0", {}), Node("n1", {}, unschedulable=cordoned, ready_since=START + timedelta(minutes=came)))
    made.objects["Pod", "p2"] = {"apiVersion": "v1", "kind": "Pod", **made.pods[1]}
    made.step()
    assert (("Pod", "p2") not in made.objects) == moves


def test_pods_left_by_node_shutdown_are_ignored(made: FilesystemHarness) -> None:
    ended = pod(3, "n1") | {"status": {"phase": "Succeeded"}}
    made.now, made.pods = START + timedelta(minutes=5), (pod(1), pod(2), ended)
    made.nodes = (Node("n0", {}), Node("n1", {}, ready_since=START + timedelta(minutes=1)))
    made.objects["Pod", "p2"] = {"apiVersion": "v1", "kind": "Pod", **made.pods[1]}
    made.step()
    assert ("Pod", "p2") not in made.objects


@pytest.mark.parametrize("second", ["n0", ""])
@pytest.mark.parametrize(
    ("others", "away"),
    [
        ((), 2),
        ((Node("n1", {}),), 2),
        ((Node("n1", HERE, (Taint(key="gpu", effect="NoSchedule"),)),), 2),
        ((Node("n1", HERE, (Taint(key="node.kubernetes.io/unschedulable", effect="NoSchedule"),), True, False),), 1),
    ],
)
def test_only_node_for_object_servers_can_be_drained(
    made: FilesystemHarness, second: str, others: tuple[Node, ...], away: int
) -> None:
    made.resource["spec"] = {"objectServer": {"placement": {"nodeSelector": HERE}}}
    made.pods, made.nodes = (pod(1), pod(2, second)), (Node("n0", HERE, unschedulable=True), *others)
    made.step()
    budget = made.objects["PodDisruptionBudget", PAIR[1]]["spec"]
    assert (budget["maxUnavailable"], budget["unhealthyPodEvictionPolicy"]) == (away, "AlwaysAllow")


def test_stuck_rollout_is_reported(made: FilesystemHarness) -> None:
    waiting = {"name": "objectserver", "state": {"waiting": {"reason": "ImagePullBackOff"}}}
    made.pods = (pod(1), pod(2, "n1"), pod(3) | {"status": {"containerStatuses": [waiting]}})
    made.step()
    assert made.status.phase == "Ready" and "ImagePullBackOff" in "".join(made.status.notes)


@pytest.mark.parametrize("record", [RECORD, None])
def test_older_volume_restored_at_store_path_is_not_served(made: FilesystemHarness, record: Any) -> None:
    before = made.objects["ConfigMap", PAIR[1]]["data"]
    assert yaml.safe_load(before["objectserver.yaml"])["volume"]["id"] == VOLUME.id
    stray = replace(VOLUME, path="/lost+found/7")
    made.answers = replace(
        EMPTY, record=record, volume=replace(VOLUME, id=3, data="2"), stray=stray, found_volumes=(7,)
    )
    assert not calls(made) and f"rename the other volume at {PATH}" in made.status.message
    made.answers = ReportedState(error="silence")
    assert not made.step().actions
    del made.resource["status"]
    assert not made.step().actions


@pytest.mark.parametrize("status", [True, False])
@pytest.mark.parametrize(
    ("answers", "words"),
    [
        (EMPTY, "is gone"),
        (replace(EMPTY, stray=replace(VOLUME, trashed=True)), f"curve volume recover {PATH}"),
        (replace(EMPTY, stray=replace(VOLUME, path="/x")), f"curve volume rename /x {PATH}"),
        (
            replace(EMPTY, stray=StoreVolume(7, "/lost+found/7", GiB), found_volumes=(7,)),
            f"curve metadata adopt 7 {PATH}",
        ),
        (
            replace(NOTHING, stray=StoreVolume(7, "/lost+found/7", GiB), found_volumes=(7,), found_filesystems=(5,)),
            "adopt",
        ),
        (replace(NOTHING, volume=VOLUME), "still has its objects"),
        (ReportedState(error="silence"), "silence"),
    ],
)
def test_lost_store_volume_is_not_replaced_by_empty_one(
    made: FilesystemHarness, answers: ReportedState, words: str, *, status: bool
) -> None:
    if not status:
        del made.resource["status"]
    made.answers = answers
    assert not calls(made) and words in made.status.message and made.status.phase != "Ready"


def test_adopted_volume_is_extended_then_labelled_before_filesystem_is_adopted(
    made: FilesystemHarness,
) -> None:
    made.answers = replace(NOTHING, volume=StoreVolume(7, PATH, GiB))
    assert calls(made) == [ExtendVolume]
    made.answers = replace(NOTHING, volume=StoreVolume(7, PATH, 10 * GiB))
    assert calls(made) == [LabelVolume] and made.status.phase == "Failed"


def test_foreign_volume_is_not_used_or_deleted_unless_annotated() -> None:
    place = FilesystemHarness()
    place.answers = replace(NOTHING, volume=StoreVolume(9, PATH, 10 * GiB))
    assert not calls(place) and not place.objects and f"{names.ANNOTATION_STORE_VOLUME}=9" in place.status.message
    place.resource["metadata"]["annotations"] = {names.ANNOTATION_STORE_VOLUME: "9"}
    assert calls(place) == [LabelVolume]
    # Confirming the deletion also replaces the annotation that selected the volume.
    place.delete(confirmed=True)
    assert not calls(place) and place.released()


def test_empty_filesystem_is_not_created_on_adopted_store_volume() -> None:
    place = FilesystemHarness()
    place.resource["metadata"]["annotations"] = {names.ANNOTATION_STORE_VOLUME: "7"}
    place.answers = replace(NOTHING, volume=StoreVolume(7, PATH, 10 * GiB))
    (mark,) = place.step().calls
    assert isinstance(mark, LabelVolume) and place.status.in_use
    place.answers = replace(NOTHING, volume=replace(NEW, data=mark.data))
    place.step()
    run(place)
    assert not calls(place) and "adopt it" in place.status.message and place.status.in_use
    place.answers = replace(EMPTY, volume=place.answers.volume)
    assert calls(place) == [LabelVolume] and place.status.phase == "Ready"


def test_new_resource_serves_store_unknown_to_mds_and_can_delete_it() -> None:
    """Adoption queries the store, and deleting the resource is the documented way to get an empty file system."""
    place = FilesystemHarness()
    place.answers = replace(NOTHING, volume=VOLUME)
    assert not calls(place) and place.status.phase == "Failed" and PAIR in place.objects
    place.delete(confirmed=True)
    assert not calls(place) and calls(place) == [DeleteVolume]


class TestDeletion:
    def test_unadopted_restored_filesystems_block_deletion(self, made: FilesystemHarness) -> None:
        made.answers = replace(made.answers, found_filesystems=(6,))
        made.delete()
        assert not calls(made) and "a restore has found" in made.status.in_use

    def test_deletion_order_is_filesystem_pods_volume(self, made: FilesystemHarness) -> None:
        made.delete()
        made.pods = (pod(1),)
        assert calls(made) == [LabelVolume, DeleteFilesystem] and PAIR in made.objects
        made.answers = replace(NOTHING, volume=replace(VOLUME, data=DELETED))
        assert not calls(made) and not made.objects
        made.pods = (pod(1, deletionTimestamp=(START + timedelta(seconds=30)).isoformat()),)
        assert not calls(made) and "pods to terminate: p1" in made.status.message
        # The pod stays in Terminating past its grace period, as it does on a lost node.
        made.now += timedelta(minutes=1)
        assert calls(made) == [DeleteVolume] and not made.released()
        made.answers = replace(NOTHING, stray=replace(VOLUME, trashed=True))
        assert made.released()

    @pytest.mark.parametrize("lost", ["status", "mark"])
    def test_data_unknown_to_mds_is_deleted_only_when_confirmed(self, made: FilesystemHarness, lost: str) -> None:
        if lost == "status":
            del made.resource["status"]
        made.answers = replace(NOTHING, volume=NEW if lost == "mark" else VOLUME)
        made.delete()
        assert not calls(made) and not calls(made) and "the MDS has no record" in made.status.in_use
        made.delete(confirmed=True)
        assert not calls(made) and calls(made) == [DeleteVolume]

    @pytest.mark.parametrize(
        "answers",
        [
            ReportedState(cluster_id="c-2", volume=VOLUME),
            replace(EMPTY, record=replace(RECORD, store="curve://shared-objects.old.svc:6900"), volume=VOLUME),
        ],
    )
    def test_volume_possibly_used_by_another_filesystem_is_kept(
        self, made: FilesystemHarness, answers: ReportedState
    ) -> None:
        made.answers = answers
        made.delete()
        assert not calls(made) and not calls(made) and made.released()


def report_space(place: FilesystemHarness, **changed: Any) -> list[str]:
    """Reconcile with a space report, and return the reasons of the resulting events."""
    usage = SpaceUsage(live=1, hidden=2, unlinked=3, garbage=4, trash=5)
    report = SpaceReport(usage, 10 * GiB, GiB, 100 * GiB, nearly_full=False, worker_active=True, directories={})
    before = place.status
    place.answers = replace(place.answers, space=replace(report, **changed))
    place.step()
    return [event.reason for event in transitions(before, place.status)]


def test_status_shows_what_occupies_the_store_and_keeps_it_during_an_outage(made: FilesystemHarness) -> None:
    assert report_space(made) == []
    made.answers = ReportedState(error="the MDS is unreachable")
    made.step()
    space = made.status.space
    assert (space.live_bytes, space.hidden_bytes, space.pending_bytes, space.trash_bytes) == (1, 2, 7, 5)
    assert (space.capacity, space.free_bytes, space.limit_bytes) == ("10 GiB", GiB, 100 * GiB)


@pytest.mark.parametrize(
    ("max_size", "advice"), [("10Gi", "Raise objectServer.maxSize"), ("20Gi", "pool has no space")]
)
def test_nearly_full_store_produces_one_event_with_advice(made: FilesystemHarness, max_size: str, advice: str) -> None:
    made.resource["spec"] = {"objectServer": {"maxSize": max_size}}
    assert report_space(made, limit=10 * GiB) == []
    for expected in (["StoreNearlyFull"], []):
        assert report_space(made, limit=10 * GiB, nearly_full=True) == expected
    assert made.status.phase == "Ready" and advice in made.status.message
    assert report_space(made) == ["SpaceAvailable"]


def test_missing_worker_is_reported_once_it_has_had_time_to_start(made: FilesystemHarness) -> None:
    assert report_space(made, worker_active=False) == report_space(made, worker_active=False) == []
    made.now += WORKER_GRACE
    assert report_space(made, worker_active=False) == ["WorkerInactive"]
    assert made.status.phase == "Ready" and "deploy/curve-fs-worker" in made.status.message
    report_space(made)
    assert report_space(made, worker_active=False) == ["WorkerInactive"]
