"""A rollout never stops a pod whose successor could not start."""

import copy
from dataclasses import replace
from typing import Any

import msgspec
import pytest

from curve_kube.objects.core import ResourceQuota, Taint
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.pods import Pod
from curve_kube.objects.scheduling import VolumeAffinity
from curve_operator import names
from curve_operator.controllers.cluster.admission import check_quota
from curve_operator.controllers.cluster.plan import make_plan
from curve_operator.model.actions import Restart
from curve_operator.model.obstacles import Obstacle, ObstacleReason
from curve_operator.model.placement import Node
from curve_operator.planning.scheduling import Scheduler
from tests.unit.operator.conftest import World
from tests.unit.operator.plan_view import applied
from tests.unit.operator.test_pools import condition

STORAGE = {"nodes": [{"name": f"n{index}"} for index in range(3)], "directories": [{"path": "/d0"}, {"path": "/d1"}]}
SPEC = {"storage": STORAGE, "metaserver": {}}
LABELED = {"disk": "fast"}


@pytest.fixture
def world() -> World:
    world = World(SPEC)
    world.settle()
    world.nodes = [replace(node, labels=LABELED, allocatable={"cpu": "8", "memory": "64Gi"}) for node in world.nodes]
    return world


def change_everything(world: World, **more: Any) -> None:
    world.resource["spec"] |= {"image": "curve:2", "etcd": {"image": "etcd:2"}, **more}


def roll_out(world: World) -> list[str]:
    """Reconcile until nothing restarts any more, and return the StatefulSets that did."""
    restarted: list[str] = []
    while plan := world.step():
        if not (changed := applied(plan)) and not applied(plan, "Deployment"):
            break
        restarted += changed
        for name in changed:
            world.run(name)
        world.run_deployments()
        world.register(pool=True)
        world.later(minutes=1)
    return restarted


def daemons_on(world: World, node: str) -> set[str]:
    workloads = (item["metadata"] for (kind, _), item in world.objects.items() if kind == "StatefulSet")
    return {each["name"] for each in workloads if each["annotations"].get(names.ANNOTATION_NODE) == node}


@pytest.mark.parametrize(
    ("change", "reason", "cause"),
    [
        ({"unschedulable": True}, "NodeCordoned", "node n1 is cordoned. Uncordon"),
        ({"taints": (Taint("gpu", "yes", "NoSchedule"),)}, "NodeTainted", "n1 has the taint gpu=yes:NoSchedule"),
        ({"labels": {}}, "NodeNotSelected", "n1 does not match"),
        ({"allocatable": {"cpu": "10m", "memory": "64Gi"}}, "InsufficientResources", "n1 has too little cpu"),
    ],
)
def test_node_that_would_refuse_new_pods_is_passed_over_until_it_accepts_them(
    world: World, change: dict[str, Any], reason: str, cause: str
) -> None:
    original = world.nodes[1]
    world.nodes[1] = replace(original, **change)
    change_everything(world, placement={"nodeSelector": LABELED})
    held = daemons_on(world, "n1")
    assert len(held) == 4
    assert set(roll_out(world)) == {name for kind, name in world.objects if kind == "StatefulSet"} - held
    blocked = condition(world, "RolloutBlocked")
    assert (blocked.status, blocked.reason) == ("True", reason)
    assert cause in blocked.message and cause in world.status().waiting_for[0]
    world.nodes[1] = original
    assert set(roll_out(world)) == held
    assert "RolloutBlocked" not in [each.type for each in world.status().conditions]


def test_cordon_holds_up_no_daemon_that_tolerates_it(world: World) -> None:
    world.nodes[1] = replace(world.nodes[1], unschedulable=True)
    change_everything(world, placement={"tolerations": [{"operator": "Exists"}]})
    assert set(roll_out(world)) >= daemons_on(world, "n1")


def test_mds_is_not_restarted_if_no_node_would_accept_it(world: World) -> None:
    change_everything(world, mds={"resources": {"requests": {"cpu": "100"}}})
    assert all("etcd" in name for name in roll_out(world))
    assert "no other node qualifies" in world.status().message


def test_requests_of_daemons_that_restart_together_must_fit_together(world: World) -> None:
    world.resource["spec"]["storage"] = {**STORAGE, "resources": {"requests": {"cpu": "5"}}}
    assert not roll_out(world)


def test_node_that_is_passed_over_can_be_drained_and_returns_with_the_new_settings(world: World) -> None:
    world.nodes[1] = replace(world.nodes[1], unschedulable=True)
    world.step()
    budgets = {key: copy.deepcopy(item["spec"]) for key, item in world.objects.items() if "Budget" in key[0]}
    change_everything(world)
    roll_out(world)
    assert budgets == {key: world.objects[key]["spec"] for key in budgets}
    held = daemons_on(world, "n1")
    for name in held:
        world.run(name, ready=False)
        world.pods[-1]["spec"]["nodeName"] = ""
    assert set(applied(world.step())) == held


def test_unready_pod_keeps_its_place_on_a_cordoned_node_and_holds_up_the_others(world: World) -> None:
    world.nodes[1] = replace(world.nodes[1], unschedulable=True)
    world.run(min(daemons_on(world, "n1") & set(world.chunkservers())), ready=False)
    world.resource["spec"]["storage"] = {**STORAGE, "resources": {"requests": {"cpu": "1"}}}
    assert not applied(world.step())


def test_refusal_stops_the_rollout_instead_of_passing_to_unchecked_daemons(world: World) -> None:
    world.resource["spec"]["image"] = "curve:2"
    refusal = Obstacle(ObstacleReason.POD_REFUSED, "a policy forbids them", "Change it")
    checked = 0
    while restarts := world.plan().restarts:
        observed = replace(world.observed(), refusals={restarts[-1].name: refusal})
        plan = make_plan(world.settings, observed, world.now)[0]
        assert not plan.restarts and not applied(plan) and "a policy forbids them" in plan.waiting[0]
        for name in applied(world.step()):
            world.run(name)
        world.register(pool=True)
        world.later(minutes=1)
        checked += 1
    assert checked == 8


def workload(name: str = "daemon", claims: Any = (), **spec: Any) -> dict[str, Any]:
    template = {"metadata": {}, "spec": spec}
    return {
        "kind": "StatefulSet",
        "metadata": {"name": name},
        "spec": {"template": template, "volumeClaimTemplates": list(claims)},
    }


def pod(name: str = "daemon-0", **spec: Any) -> Pod:
    return from_manifest(Pod, {"metadata": {"name": name}, "spec": {"nodeName": "n0", **spec}})


@pytest.mark.parametrize(("zones", "can_move"), [(None, False), (["a"], False), (["a", "b"], True)])
def test_daemon_on_a_pvc_leaves_a_cordoned_node_only_if_its_volume_can_follow(zones: Any, can_move: bool) -> None:
    nodes = [Node("n0", {"zone": "a"}, unschedulable=True), Node("n1", {"zone": "b"})]
    terms = [{"matchExpressions": [{"key": "zone", "operator": "In", "values": zones or []}]}]
    affinity = msgspec.convert({"required": {"nodeSelectorTerms": terms}}, VolumeAffinity)
    scheduler = Scheduler(nodes, [pod()], {"data-daemon-0": affinity} if zones else {})
    assert (scheduler.find_obstacle([workload(claims=[{"metadata": {"name": "data"}}])]) is None) == can_move


@pytest.mark.parametrize(
    ("cores", "priority", "is_exceeded"),
    [("1", "high", False), ("1.5", "high", False), ("2", "high", True), ("9", "low", False)],
)
def test_quota_counts_the_new_pods_instead_of_the_old_ones(cores: str, priority: str, is_exceeded: bool) -> None:
    selector = {"matchExpressions": [{"scopeName": "PriorityClass", "operator": "In", "values": ["high"]}]}
    status = {"hard": {"pods": "2", "requests.cpu": "3"}, "used": {"pods": "2", "requests.cpu": "2"}}
    quota = from_manifest(ResourceQuota, {"spec": {"scopeSelector": selector}, "status": status})
    old = pod(containers=[{"resources": {"requests": {"cpu": "1"}}}], priorityClassName="high")
    new = {"containers": [{"resources": {"requests": {"cpu": cores}}}], "priorityClassName": priority}
    assert bool(check_quota(quota, [Restart(workload(name, **new), [old]) for name in "ab"])) == is_exceeded
