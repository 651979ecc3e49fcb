"""Tests for the cluster's status, conditions and events."""

from dataclasses import replace
from datetime import timedelta
from typing import Any

from curve_kube.objects.custom import CurveCluster
from curve_kube.objects.decoding import from_manifest
from curve_operator import names
from curve_operator.api.cluster_status import ClusterStatus
from curve_operator.model.observed import NO_MDS
from curve_operator.status.events import transitions
from curve_operator.status.publisher import has_changed, rejected_status


def test_healthy_cluster_status_reports_readiness_capacity_and_endpoints(world: Any) -> None:
    world.settle()
    status = world.status()
    assert (status.phase, status.health, status.ready) == ("Ready", "Healthy", "10/10")
    assert status.pool_usage == "default: 1 TiB of 3 TiB"
    assert status.mds_leader == "demo-mds-0" and status.version == "1.2.3" and status.cluster_id == "c-1"
    assert [disk.state for disk in status.disks] == ["Ready"] * 3
    assert status.endpoints.client_config_map == "demo-client"
    conditions = {item.type: item.status for item in status.conditions}
    assert conditions["Ready"] == "True" and conditions["Progressing"] == "False"
    assert status.message == "the cluster serves volumes"


def test_disk_preparation_error_appears_in_status(world: Any) -> None:
    world.step()
    name = world.chunkservers()[0]
    world.run(name, ready=False)
    pod = next(pod for pod in world.pods if pod["owner"] == name)
    text = "/dev/vdb on n0 holds other data (TYPE xfs): it is left alone"
    pod["status"]["initContainerStatuses"] = [
        {"name": "prepare", "ready": False, "state": {"terminated": {"exitCode": 1, "message": text}}}
    ]
    world.step()
    disk = world.status().disks[0]
    assert disk.state == "Failed" and disk.message == text
    assert any(text in sentence for sentence in world.status().waiting_for)


def test_status_shows_what_creation_is_waiting_for(world: Any) -> None:
    world.step()
    status = world.status()
    assert status.health == "Unknown"
    assert status.message.startswith("waiting for 0/3 etcd members")
    world.step()
    assert world.status().phase == "Creating"


def test_missing_node_is_reported_first(make_world: Any) -> None:
    world = make_world({"nodes": ["gone"], "storage": {"nodes": [{"name": "gone"}], "devices": [{"name": "vdb"}]}})
    world.step()
    message = world.status().message
    assert "node gone: no such node" in message and "n0" in message


def test_health_follows_mds_report_and_is_unavailable_without_mds(world: Any) -> None:
    world.settle()
    world.register(pool=True, health="degraded", reasons=("chunkserver 2 is offline; check its node",))
    world.step()
    assert world.status().health == "Degraded"
    assert world.status().message == "chunkserver 2 is offline; check its node"
    world.mds = replace(NO_MDS, error="connection refused")
    world.step()
    assert world.status().health == "Unavailable"
    assert "connection refused" in world.status().message
    assert world.status().pool_usage == "default: 1 TiB of 3 TiB", "what was known stays"
    assert world.status().pool_created


def test_time_of_a_rescue_is_kept_until_the_mds_reports_its_acceptance(world: Any) -> None:
    world.settle()
    world.register(pool=True)
    accepted = world.mds
    times = []
    for mds in (accepted, replace(accepted, rescued=True), NO_MDS, replace(accepted, rescued=True), accepted):
        world.mds = mds
        world.now += timedelta(minutes=1)
        world.step()
        times.append(world.status().rescue_time)
    assert "" == times[0] == times[4] < times[1] == times[2] == times[3]


def test_missing_etcd_or_mds_member_degrades_cluster(world: Any) -> None:
    """The MDS itself reports healthy, because it tracks neither."""
    world.settle()
    world.run("demo-etcd-c", ready=False)
    world.step()
    assert (world.status().health, world.status().message) == ("Degraded", "2/3 etcd members ready")
    assert {item.type: item.status for item in world.status().conditions}["Ready"] == "True"
    (pod,) = [pod for pod in world.pods if pod["owner"] == "demo-etcd-c"]
    pod["status"]["conditions"].append({"type": "ContainersReady", "status": "True"})
    world.step()
    assert world.status().health == "Healthy", "it runs, and Kubernetes has only forgotten that"
    nodes = world.nodes
    world.nodes = [replace(node, ready=node.name != pod["spec"]["nodeName"]) for node in world.nodes]
    world.step()
    assert world.status().health == "Degraded", "that is the last word of a node that is lost"
    world.nodes = nodes
    world.run("demo-etcd-c")
    world.objects["StatefulSet", "demo-mds"]["status"]["readyReplicas"] = 2
    world.step()
    assert (world.status().health, world.status().message) == ("Degraded", "2/3 MDS ready")


def test_cluster_id_is_kept_when_etcd_comes_up_empty(world: Any) -> None:
    """The MDS then starts a new, empty cluster, but the original volumes must still block deletion."""
    world.settle()
    world.register(pool=True, volumes=3)
    world.step()
    before = world.status()
    world.register(cluster_id="c-2")
    plan = world.step()
    kinds = {getattr(action, "manifest", {}).get("kind") for action in plan.actions}
    assert kinds <= {"PodDisruptionBudget"}, "no pool is made there, and no disk is told the new id"
    status = world.status()
    assert (status.cluster_id, status.volumes, status.health) == ("c-1", 3, "Unavailable")
    assert "leave the chunkservers' disks as they are" in status.message
    events = {event.reason: event for event in transitions(before, status)}
    assert "metadata of cluster c-2" in events["MdsUnavailable"].message
    world.resource["metadata"]["deletionTimestamp"] = "2026-01-02T00:00:00Z"
    assert world.step().actions == []
    assert next(item.status for item in world.status().conditions if item.type == "DeletionBlocked") == "True"
    world.resource["metadata"].pop("deletionTimestamp")
    world.register(pool=True, volumes=3)
    world.step()
    assert world.status().health == "Healthy"


def test_status_is_written_only_when_it_changed(world: Any) -> None:
    world.settle()
    world.step()
    before = world.resource["status"]
    world.later(minutes=5)
    world.step()
    assert not has_changed(before, world.resource["status"])


def test_transition_time_changes_only_for_conditions_that_changed(world: Any) -> None:
    world.settle()
    before = {item.type: item.last_transition_time for item in world.status().conditions}
    world.later(hours=1)
    world.run("demo-mds", ready=False)
    world.step()
    after = {item.type: item.last_transition_time for item in world.status().conditions}
    assert after["EtcdReady"] == before["EtcdReady"]
    assert after["MdsReady"] != before["MdsReady"]


def test_events_are_emitted_only_on_transitions(world: Any) -> None:
    world.settle()
    settled = world.status()
    world.step()
    assert transitions(settled, world.status()) == []
    world.register(pool=True, health="degraded", reasons=("copyset 3 lacks a member",))
    world.step()
    (event,) = transitions(settled, world.status())
    assert (event.type, event.reason) == ("Warning", "ClusterDegraded")
    assert "copyset 3" in event.message


def test_first_reconcile_emits_no_warnings(world: Any) -> None:
    world.step()
    assert [event for event in transitions(None, world.status()) if event.type == "Warning"] == []


def test_failed_actions_appear_in_reconciled_condition(world: Any) -> None:
    from curve_operator.controllers.cluster.plan import make_plan
    from curve_operator.controllers.cluster.status import build_status

    plan, where = make_plan(world.settings, world.observed(), world.now)
    status = build_status(world.settings, world.observed(), plan, where, world.now, ["apply Service x: forbidden"])
    condition = next(item for item in status.conditions if item.type == "Reconciled")
    assert condition.status == "False" and "forbidden" in condition.message


def test_malformed_spec_keeps_rest_of_status(world: Any) -> None:
    world.settle()
    status = rejected_status(
        ClusterStatus, from_manifest(CurveCluster, world.resource), "spec.etcd.count: is 2", world.now
    )
    assert status.phase == "Failed" and status.cluster_id == "c-1" and "etcd.count" in status.message
    assert {item.type for item in status.conditions} >= {"Accepted", "EtcdReady"}


def test_status_with_unknown_fields_can_be_parsed() -> None:
    ClusterStatus.model_validate({"phase": "Ready", "somethingNew": 1})


def test_removed_disk_is_listed(world: Any) -> None:
    world.settle()
    name = world.chunkservers()[0]
    annotations = world.objects["StatefulSet", name]["metadata"]["annotations"]
    world.resource["spec"] = {"storage": {"nodeSelector": {}, "directories": [{"path": "/other"}]}}
    world.step()
    assert annotations[names.ANNOTATION_PATH] == "/d0"
    removed = [disk for disk in world.status().disks if disk.state == "Removed"]
    assert len(removed) == 3 and len(world.chunkservers()) == 6


def test_disk_with_missed_heartbeats_is_reported_as_failed(world: Any) -> None:
    """The MDS counts it as online for ten more minutes."""
    world.settle()
    world.run(world.chunkservers()[0], ready=False)
    world.register(pool=True)
    world.step()
    assert [disk.state for disk in world.status().disks] == ["Failed", "Ready", "Ready"]


def test_feature_level_is_kept_while_mds_is_unreachable(world: Any) -> None:
    """The operator uses it to refuse a rollback, which is most likely to be tried during an outage."""
    world.settle()
    world.register(pool=True, level=2)
    world.step()
    world.mds = NO_MDS
    world.step()
    assert world.status().feature_level == 2
