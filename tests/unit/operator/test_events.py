"""Tests that one cause produces one event, and that the phase never contradicts the health."""

from dataclasses import replace
from typing import Any

import pytest

from curve_operator import names
from curve_operator.clients.mds import describe_error
from curve_operator.controllers.filesystem.observed import ReportedState
from curve_operator.model.observed import NO_MDS, PoolView
from curve_operator.status.events import transitions
from curve_storage.errors import PermissionDenied, Unavailable
from tests.support.filesystem_harness import EMPTY, FilesystemHarness
from tests.unit.operator.test_store_volume import VOLUME, run

ETCD_MEMBERS = ("demo-etcd-a", "demo-etcd-b", "demo-etcd-c")


def reconcile(world: Any) -> list[tuple[str, str]]:
    """Run one reconcile, check that phase and health agree, and return the type and reason of each event."""
    before = world.status() if "status" in world.resource else None
    world.step()
    status = world.status()
    assert (status.phase, status.health) != ("Ready", "Unavailable")
    return [(event.type, event.reason) for event in transitions(before, status)]


def test_mds_leader_change_produces_one_warning_and_one_recovery(world: Any) -> None:
    world.settle()
    serving = world.mds
    world.mds = replace(NO_MDS, error="the new leader is not ready")
    assert reconcile(world) == [("Warning", "ClusterUnavailable")]
    assert world.status().phase == "Unavailable" and "the new leader is not ready" in world.status().message
    assert reconcile(world) == []
    world.mds = serving
    assert reconcile(world) == [("Normal", "ClusterHealthy")]
    assert world.status().phase == "Ready"


def test_etcd_outage_is_reported_once_and_names_etcd(world: Any) -> None:
    world.settle()
    for name in (*ETCD_MEMBERS, "demo-mds"):
        world.run(name, ready=False)
    world.mds = NO_MDS
    assert reconcile(world) == [("Warning", "EtcdUnavailable")]
    world.run(world.chunkservers()[0], ready=False)
    assert reconcile(world) == [], "chunkservers depend on the MDS, so this is the same outage"


def test_more_fundamental_failure_gets_its_own_event(world: Any) -> None:
    world.settle()
    world.run(world.chunkservers()[0], ready=False)
    assert reconcile(world) == [("Warning", "ChunkserverUnavailable")]
    for name in ETCD_MEMBERS:
        world.run(name, ready=False)
    assert reconcile(world) == [("Warning", "EtcdUnavailable")]


def test_failure_that_the_mds_notices_before_kubernetes_is_reported_once(world: Any) -> None:
    world.settle()
    world.register(pool=True, health="degraded", reasons=("chunkserver 1 has missed heartbeats",))
    assert reconcile(world) == [("Warning", "ClusterDegraded")]
    world.run(world.chunkservers()[0], ready=False)
    assert reconcile(world) == []


def test_installation_stays_creating_without_warnings_until_the_metaservers_serve(make_world: Any) -> None:
    world = make_world({"storage": {"nodeSelector": {}, "directories": [{"path": "/d0"}]}, "metaserver": {}})
    events = []
    for _ in range(4):
        events += reconcile(world)
        world.run_all()
    for name in world.metaservers():
        world.run(name, ready=False)
    world.register(pool=True, health="unavailable", reasons=("there is no metaserver pool",))
    events += reconcile(world)
    assert (world.status().phase, world.status().health) == ("Creating", "Unavailable")
    world.register(pool=True)
    events += reconcile(world)
    assert world.status().phase == "Creating" and "0/3 metaservers ready" in world.status().message
    world.run_all()
    world.register(pool=True, pools=(PoolView("default", 3, 6, 6, 1, 0), PoolView(names.META_POOL, 3, 6, 6, 1, 0)))
    events += reconcile(world)
    assert events == [("Normal", "ClusterPending"), ("Normal", "ClusterCreating"), ("Normal", "ClusterReady")]


def test_invalid_spec_and_its_correction_produce_one_event_each(world: Any) -> None:
    world.settle()
    valid = world.resource["spec"]
    world.resource["spec"] = {**valid, "mds": {"port": 6701}}
    assert reconcile(world) == [("Warning", "SpecRejected")]
    world.resource["spec"] = valid
    assert reconcile(world) == [("Normal", "SpecAccepted")]


def test_message_names_the_failed_node_of_an_unready_pod(world: Any) -> None:
    world.settle()
    world.run("demo-etcd-c", ready=False)
    (failed,) = (pod["spec"]["nodeName"] for pod in world.pods if pod["owner"] == "demo-etcd-c")
    world.nodes = [replace(node, ready=node.name != failed) for node in world.nodes]
    assert reconcile(world) == [("Warning", "ClusterDegraded")]
    assert f"node {failed} is not ready" in world.status().message


def test_file_system_with_an_unreachable_cluster_produces_one_warning_and_one_recovery() -> None:
    place = FilesystemHarness()
    place.answers = ready = replace(EMPTY, volume=VOLUME)
    place.step()
    run(place)
    place.step()
    events = []
    for reported in (ReportedState(error="the MDS is unreachable"), ready):
        before = place.status
        place.answers = reported
        place.step()
        events += [(event.type, event.reason) for event in transitions(before, place.status)]
    assert events == [("Warning", "ClusterUnavailable"), ("Normal", "FilesystemHealthy")]


@pytest.mark.parametrize(
    ("kind", "text"), [(Unavailable, "mds-1: refused"), (PermissionDenied, "mds-1: refused. Do this")]
)
def test_status_keeps_advice_only_for_errors_that_a_retry_cannot_fix(kind: Any, text: str) -> None:
    assert describe_error(kind("refused", where="mds-1", todo="Do this")) == text
