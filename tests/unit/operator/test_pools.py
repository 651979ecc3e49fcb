"""Tests for planning a cluster with several block pools."""

from dataclasses import replace
from typing import Any

import pytest

from curve_operator import names
from curve_operator.model.observed import MdsView, PoolView
from tests.unit.operator.plan_view import applied

POOLS = tuple(PoolView(name, 3, 24, 24, 3 << 40, 0) for name in ("default", "hdd"))
SSD = {"path": "/ssd"}
HDD = {"path": "/hdd", "pool": "hdd"}


def spec(*directories: Any, **pools: int) -> dict[str, Any]:
    listed = [{"name": name, "replicas": replicas} for name, replicas in {"default": 3, **pools}.items()]
    return {"storage": {"nodeSelector": {}, "directories": list(directories), "pools": listed}}


def condition(world: Any, name: str) -> Any:
    return next(each for each in world.status().conditions if each.type == name)


def running(world: Any, pools: tuple[PoolView, ...] = POOLS) -> Any:
    for _ in range(4):
        world.step()
        world.run_all()
    world.register(pool=True, pools=pools)
    world.step()
    return world


@pytest.mark.parametrize(
    ("wanted", "words"),
    [(spec(SSD, HDD), "not in storage.pools"), (spec(HDD, hdd=3), "has no disks"), (spec(SSD, hdd=2), "2 replicas")],
)
def test_inconsistent_pools_are_refused(make_world: Any, wanted: Any, words: str) -> None:
    world = make_world(wanted)
    assert not applied(world.step()) and words in world.status().message


def test_default_pool_comes_first_and_a_pool_without_disks_blocks_no_other(make_world: Any) -> None:
    world = running(make_world(spec(SSD, HDD, empty=3, hdd=1)), ())
    world.register(pool=True)
    world.step()
    assert [(pool.name, pool.replicas) for pool in world.pools_made] == [("default", 3), ("hdd", 1)]
    assert "pool empty needs 3 chunkservers" in condition(world, "PoolReady").message
    assert condition(world, "Ready").status == "True"


def test_each_pool_on_a_single_node_gets_all_its_zones(make_world: Any) -> None:
    disks = [{**disk, "path": f"/d{n}-{m}"} for n in range(3) for m, disk in enumerate((SSD, SSD, HDD))]
    world = running(make_world(spec(*disks, hdd=3), nodes=1))
    for pool in POOLS:
        assert len({disk.zone for disk in world.status().disks if disk.pool == pool.name}) == 3


def test_disk_cannot_move_to_another_pool(make_world: Any) -> None:
    world = running(make_world(spec(SSD, HDD, hdd=3)))
    world.resource["spec"] = spec(SSD, {"path": "/hdd"}, hdd=3)
    assert not world.step().actions
    assert "cannot move from pool hdd to pool default" in world.status().message


@pytest.mark.parametrize(("pools", "words"), [({"hdd": 3}, "only 0 in 0"), ({}, "curve pool delete hdd")])
def test_last_disks_of_a_pool_are_drained_only_after_its_deletion(make_world: Any, pools: Any, words: str) -> None:
    world = running(make_world(spec(SSD, HDD, hdd=3)))
    world.resource["spec"] = spec(SSD, **pools)
    world.step()
    world.later(minutes=6)
    world.step()
    assert words in condition(world, "DisksRemoved").message
    assert not any(view.draining for view in world.mds.chunkservers)
    world.mds = replace(world.mds, pools=POOLS[:1])
    world.step()
    assert [view.pool for view in world.mds.chunkservers if view.draining] == ["hdd"] * 3


def test_pool_that_exists_with_other_replicas_is_reported(make_world: Any) -> None:
    world = running(make_world(spec(SSD, HDD, hdd=3)), (POOLS[0], replace(POOLS[1], replicas=1)))
    assert condition(world, "PoolReady").reason == "ReplicasDiffer"


def test_status_keeps_its_pools_while_the_mds_is_unreachable(make_world: Any) -> None:
    world = running(make_world(spec(SSD, HDD, hdd=3)))
    world.mds = MdsView(error="timeout")
    world.step()
    assert [pool.name for pool in world.status().pools] == ["default", "hdd"]


def test_node_can_be_drained_although_its_pools_put_it_in_different_zones(make_world: Any) -> None:
    world = running(make_world(spec(SSD, HDD, hdd=5), nodes=5, zones=lambda number: "abc"[number % 3]))
    disks = [disk for disk in world.status().disks if disk.node == "n0"]
    assert {disk.zone for disk in disks} == {"a", "n0"}
    world.nodes[0] = replace(world.nodes[0], unschedulable=True)
    world.run(disks[0].name, ready=False)
    world.step()
    selector = world.objects["PodDisruptionBudget", "demo-chunkserver"]["spec"]["selector"]
    assert {*selector["matchExpressions"][0]["values"]} & {*world.chunkservers()} == {disk.name for disk in disks}


def test_chunkservers_on_claims_avoid_only_the_nodes_of_their_own_pool(make_world: Any) -> None:
    sets = [{"name": pool.name, "pool": pool.name, "storageClassName": "cloud", "size": "1Ti"} for pool in POOLS]
    storage = {"volumeClaimSets": sets, "pools": [{"name": pool.name} for pool in POOLS]}
    world = running(make_world({"nodes": ["n0"], "storage": storage}))
    assert [disk.pool for disk in world.status().disks] == ["default"] * 3 + ["hdd"] * 3
    for disk in world.status().disks:
        pod = world.objects["StatefulSet", disk.name]["spec"]["template"]
        (term,) = pod["spec"]["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
        labels = term["labelSelector"]["matchLabels"]
        assert labels[names.LABEL_POOL] == disk.pool and labels.items() <= pod["metadata"]["labels"].items()
