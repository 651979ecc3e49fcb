"""Tests for planning a cluster with local pools."""

import copy
from dataclasses import replace
from typing import Any

import pytest

from curve_kube.objects.core import Taint
from curve_operator import names
from curve_operator.clients import mds
from curve_operator.controllers.cluster import renaming
from curve_operator.model.actions import DeletePool, SetAdminState
from curve_operator.model.observed import MdsView, PoolView
from curve_storage.proto import mds_pb2 as pb
from tests.unit.operator.conftest import World
from tests.unit.operator.plan_view import applied
from tests.unit.operator.test_pools import condition

DISK = {"path": "/local", "pool": "local"}
POOLS = [{"name": "default", "replicas": 1}, {"name": "local", "local": True}]
LOCAL = [names.chunkserver_name("demo", f"n{number}", "/local") for number in range(4)]
"""The names of the local chunkservers on nodes n0 to n3, whose IDs are 1 to 4. The default pool is on n4."""


@pytest.fixture(scope="module")
def settled() -> World:
    nodes = [*({"name": f"n{number}"} for number in range(4)), {"name": "n4", "directories": [{"path": "/d"}]}]
    storage = {"nodes": nodes, "directories": [DISK], "pools": POOLS}
    world = World({"storage": storage, "etcd": {"count": 1}}, nodes=5)
    for _ in range(4):
        world.step()
        world.run_all()
    local = [PoolView(f"local@n{number}", 1, 9, 9, 1 << 30, 0, volumes=1, volumes_attached=1) for number in range(4)]
    world.register(pool=True, pools=(PoolView("default", 1, 24, 24, 1 << 40, 0), *local))
    world.later(minutes=11)
    world.step()
    world.step()
    return world


@pytest.fixture
def world(settled: World) -> World:
    return copy.deepcopy(settled)


def change_pool(world: World, number: int, **fields: int) -> None:
    """Change a node's local pool in the MDS, or delete it if no field is given."""
    name = f"local@n{number}"
    pools = [replace(p, **fields) if p.name == name else p for p in world.mds.pools if fields or p.name != name]
    total = sum(p.copysets for p in pools)
    healthy = sum(p.copysets_healthy for p in pools)
    world.mds = replace(
        world.mds, pools=tuple(pools), copysets=total, copysets_healthy=healthy, copysets_available=healthy
    )


def set_running(world: World, name: str, running: bool) -> None:
    world.run(name, ready=running)
    if name in LOCAL:
        address = f"{world.pods[-1]['status']['podIP']}:8200"
        world.change(LOCAL.index(name) + 1, online=running, missed_heartbeats=not running, address=address)
        change_pool(world, LOCAL.index(name), copysets_healthy=9 * running)


def upgrade(world: World, image: str, broken: Any = ()) -> list[list[str]]:
    """Roll out an image with which the `broken` daemons do not start. Return the restarts of each reconcile."""
    world.resource["spec"]["image"] = image
    rounds: list[list[str]] = []
    idle = 0
    while idle < 3:
        changed = applied(world.step())
        restarted = [name for name in changed if not any(name in each for each in rounds)]
        rounds += [restarted] if restarted else []
        for name in changed:
            set_running(world, name, name not in broken)
        world.run_deployments()
        world.later(minutes=6)
        idle = 0 if changed else idle + 1
    return rounds


def evictable(world: World) -> list[str]:
    world.step()
    selector = world.objects["PodDisruptionBudget", "demo-local-chunkserver"]["spec"]["selector"]
    return selector["matchExpressions"][0].get("values", [])


def removal_actions(world: World) -> list[Any]:
    world.step()
    world.later(minutes=6)
    return [each for each in world.step().actions if isinstance(each, (DeletePool, SetAdminState))]


def test_each_node_gets_its_own_pool_and_the_status_sums_them(world: World) -> None:
    assert world.observed().configuration(LOCAL[1], "chunkserver")["pool"] == "local@n1"
    assert [(pool.name, pool.copysets) for pool in world.status().pools] == [("default", 24), ("local", 36)]
    assert world.status().health == "Healthy" and not world.plan().actions
    change_pool(world, 1)
    world.step()
    assert [(pool.name, pool.replicas, pool.copysets) for pool in world.pools_made] == [("local@n1", 1, 0)]


def test_etcd_and_metaservers_avoid_nodes_with_only_local_disks(world: World) -> None:
    world.resource["spec"]["metaserver"] = {}
    world.step()
    world.step()
    assert [each.node for each in (*world.status().etcd_members, *world.status().metaservers)] == ["n4", "n4"]


def test_volume_claim_set_in_a_local_pool_is_refused() -> None:
    sets = [{"name": each["name"], "pool": each["name"], "storageClassName": "cloud", "size": "1Ti"} for each in POOLS]
    world = World({"nodes": ["n0"], "storage": {"volumeClaimSets": sets, "pools": POOLS}})
    assert not applied(world.step()) and "cannot use the local pool" in world.status().message


def test_local_chunkservers_restart_last_and_one_node_at_a_time(world: World) -> None:
    assert upgrade(world, "curve:2")[-4:] == [[name] for name in LOCAL]
    world.resource["spec"]["storage"]["directories"] = [{**DISK, "size": "1Gi"}]
    assert applied(world.step()) == LOCAL[:1]
    set_running(world, LOCAL[0], True)
    change_pool(world, 0, copysets_healthy=8)
    world.later(minutes=9)
    assert not applied(world.step()) and world.status().phase == "Updating"


def test_lost_disks_and_nodes_hold_up_neither_an_upgrade_nor_a_drain(world: World) -> None:
    for name in LOCAL[:3]:
        set_running(world, name, False)
    del world.nodes[0]
    assert upgrade(world, "curve:2", LOCAL[:3])[-1] == [LOCAL[3]]
    status = world.status()
    assert (status.phase, status.health, status.waiting_for) == ("Ready", "Degraded", [])
    assert world.objects["PodDisruptionBudget", "demo-chunkserver"]["spec"]["maxUnavailable"] == 1


def test_upgrade_passes_a_chunkserver_that_does_not_return_and_a_cordoned_node(world: World) -> None:
    world.nodes[1] = replace(world.nodes[1], unschedulable=True)
    assert upgrade(world, "curve:2", LOCAL[:1])[-3:] == [[LOCAL[0]], [LOCAL[2]], [LOCAL[3]]]
    (waiting,) = world.status().waiting_for
    assert world.status().phase == "Ready" and "node n1 is cordoned" in waiting


def test_chunkserver_is_not_restarted_while_a_taint_would_keep_its_new_pod_away(world: World) -> None:
    world.nodes[1] = replace(world.nodes[1], taints=(Taint(key="dedicated", effect="NoSchedule"),))
    assert upgrade(world, "curve:2")[-3:] == [[LOCAL[0]], [LOCAL[2]], [LOCAL[3]]]
    assert world.status().phase == "Ready" and "n1 has the taint dedicated:NoSchedule" in world.status().waiting_for[0]
    world.resource["spec"]["storage"]["placement"] = {"tolerations": [{"key": "dedicated", "operator": "Exists"}]}
    assert [LOCAL[1]] in upgrade(world, "curve:2") and not world.status().waiting_for


@pytest.mark.parametrize(("lost", "survivors"), [(0, 2), (2, 1)])
def test_bad_images_stop_the_rollout_until_a_good_one_follows(world: World, lost: int, survivors: int) -> None:
    for name in LOCAL[:lost]:
        set_running(world, name, False)
    for image in ("curve:bad", "curve:worse"):
        upgrade(world, image, LOCAL)
        assert condition(world, "LocalPoolsReady").message.startswith(f"{survivors}/4")
        assert "have not recovered" in world.status().message
    assert upgrade(world, "curve:good")[-1] == [LOCAL[3]] and world.status().health == "Healthy"


def test_chunkserver_can_be_evicted_once_its_volumes_are_detached_from_a_cordoned_node(world: World) -> None:
    change_pool(world, 1, volumes_attached=0)
    change_pool(world, 2, volumes=0, volumes_attached=0)
    world.nodes[0] = replace(world.nodes[0], unschedulable=True)
    assert evictable(world) == [LOCAL[2]] and world.plan().polling
    change_pool(world, 0, volumes_attached=0)
    assert evictable(world) == [LOCAL[0], LOCAL[2]] and not world.plan().polling
    world.mds = MdsView(error="timeout")
    assert evictable(world) == [LOCAL[0], LOCAL[2]]


def test_last_disk_of_a_node_is_removed_only_when_its_pool_is_empty(world: World) -> None:
    del world.resource["spec"]["storage"]["nodes"][0]
    assert not removal_actions(world) and "local@n0 has 1 volume(s)" in condition(world, "DisksRemoved").message
    change_pool(world, 0, volumes=0)
    assert [each.name for each in removal_actions(world)] == ["local@n0"]
    change_pool(world, 0)
    world.step()
    assert world.mds.chunkservers[0].draining and not world.pools_made


def test_removed_dead_node_stays_until_its_disk_is_declared_lost(world: World) -> None:
    set_running(world, LOCAL[0], False)
    del world.resource["spec"]["storage"]["nodes"][0], world.nodes[0]
    assert not removal_actions(world) and not world.status().waiting_for
    assert "curve rescue 1" in condition(world, "DisksRemoved").message
    change_pool(world, 0)
    world.retire(1)
    world.step()
    assert LOCAL[0] not in world.chunkservers()


@pytest.mark.parametrize("capacity", [100, 200])
def test_disk_is_drained_if_another_on_its_node_has_room(world: World, capacity: int) -> None:
    change_pool(world, 0, used=100)
    world.resource["spec"]["storage"]["nodes"][0]["directories"] = [{**DISK, "path": "/new"}]
    world.run(*applied(world.step()))
    old = world.mds.chunkservers
    address = f"{world.pods[-1]['status']['podIP']}:8200"
    world.mds = replace(world.mds, chunkservers=(*old, replace(old[0], id=9, address=address, capacity=capacity)))
    assert [each.id for each in removal_actions(world)] == ([1] if capacity > 100 else [])


def test_crashing_pod_is_recreated_only_after_its_disk_is_declared_lost(world: World) -> None:
    set_running(world, LOCAL[0], False)
    pod = world.pods[-1]
    state = {"waiting": {"reason": "CrashLoopBackOff"}}
    pod["status"]["containerStatuses"] = [{"name": "chunkserver", "restartCount": 9, "state": state}]
    assert not world.step().actions
    change_pool(world, 0)
    world.retire(1)
    world.step()
    assert pod not in world.pods and not world.pools_made


def test_reasons_about_many_local_pools_are_cut_short_and_come_last() -> None:
    status = pb.StatusReply()
    for number in range(1, 501):
        status.pools.add(id=number, name=f"local@n{number}")
        status.reasons.add(pool_id=number, message=f"n{number} is lost")
    status.reasons.add(message="other")
    reasons = mds.view(status, pb.ListChunkServersReply()).reasons
    assert len(reasons) == 8 and reasons[0] == "other" and "494 more" in reasons[-1]


def test_replacement_of_credentials_names_the_cordon_that_keeps_a_local_chunkserver_from_restarting(
    world: World,
) -> None:
    settings = replace(world.settings, secret_suffix="-1-0123456789abcdef")
    assert "cordon" not in renaming.find_unfinished_restarts(settings, world.observed())
    world.nodes[1] = replace(world.nodes[1], unschedulable=True)
    assert renaming.find_unfinished_restarts(settings, world.observed()).endswith("uncordon n1")
