"""Tests that disruption budgets let a multi-disk node drain, but never two failure domains at once."""

from dataclasses import replace
from typing import Any

import pytest

from curve_operator import names
from curve_operator.model.observed import NO_MDS, PoolView

TWO_DISKS = {"storage": {"nodeSelector": {}, "directories": [{"path": "/d0"}, {"path": "/d1"}]}}


@pytest.fixture
def world(make_world: Any) -> Any:
    made = make_world(TWO_DISKS, 4)
    made.settle()
    return made


def on(world: Any, node: str) -> list[str]:
    annotations = {name: world.objects["StatefulSet", name]["metadata"]["annotations"] for name in world.chunkservers()}
    return [name for name in annotations if annotations[name][names.ANNOTATION_NODE] == node]


def budget(world: Any, of: str = "-cs-") -> tuple[int, list[str]]:
    world.step()
    spec = world.objects["PodDisruptionBudget", "demo-chunkserver"]["spec"]
    return spec["maxUnavailable"], [
        name for name in spec["selector"]["matchExpressions"][0].get("values", []) if of in name
    ]


def cordon(world: Any, *nodes: str) -> None:
    world.nodes = [replace(node, unschedulable=node.name in nodes) for node in world.nodes]


def heard(world: Any, healthy: int, empty: str = "") -> None:
    """Report the running chunkservers to the MDS. `empty` names a node whose replicas have moved away."""
    world.register(pool=True, pools=(PoolView("default", 3, 24, healthy, 1, 1),))
    views = (replace(each, copysets=0) if each.server == empty else each for each in world.mds.chunkservers)
    world.mds = replace(world.mds, chunkservers=tuple(views))


def test_drain_evicts_all_disks_of_one_node_and_next_drain_waits_for_health(world: Any) -> None:
    assert budget(world) == (1, [])
    cordon(world, "n0", "n1")
    world.run(on(world, "n0")[0], ready=False)
    assert budget(world) == (0, on(world, "n0")), "also before the MDS has noticed"
    heard(world, 15)
    assert budget(world) == (0, on(world, "n0"))
    cordon(world, "n1")
    world.run_all()
    heard(world, 12)
    assert budget(world) == (0, []), "it is back, and catches up"
    heard(world, 24)
    assert budget(world) == (1, [])


def test_first_evicted_daemon_unblocks_its_whole_node(world: Any) -> None:
    """With one budget per role, two drains could each evict one daemon and then block each other."""
    cordon(world, "n0", "n1")
    world.run("demo-etcd-b", ready=False)
    assert budget(world, of="") == (0, [*on(world, "n1"), "demo-etcd-b"])


def test_pinned_components_share_one_budget(world: Any) -> None:
    world.step()
    assert sorted(name for kind, name in world.objects if kind == "PodDisruptionBudget") == [
        "demo-chunkserver",
        "demo-mds",
    ]


def test_failed_disk_does_not_allow_evictions_on_schedulable_node(world: Any) -> None:
    world.run(on(world, "n0")[0], ready=False)
    assert budget(world) == (0, [])


def test_no_eviction_while_two_domains_are_degraded(world: Any) -> None:
    cordon(world, "n0")
    for node in ("n0", "n1"):
        world.run(on(world, node)[0], ready=False)
    assert budget(world) == (0, [])


def test_no_further_eviction_while_another_node_catches_up(world: Any) -> None:
    cordon(world, "n0")
    world.run(on(world, "n0")[0], ready=False)
    heard(world, 10)
    assert budget(world) == (0, on(world, "n0")[:1]), "its 9 copysets are not all that lack a copy"
    heard(world, 15)
    assert budget(world) == (0, on(world, "n0"))
    world.mds = NO_MDS
    assert budget(world) == (0, on(world, "n0")[:1])
    world.later(minutes=10)
    assert budget(world) == (0, on(world, "n0"))


def test_failed_disk_with_running_daemon_counts_as_unavailable(world: Any) -> None:
    heard(world, 15)
    first, *others = world.mds.chunkservers
    world.mds = replace(world.mds, chunkservers=(replace(first, state="error"), *others))
    cordon(world, first.server)
    assert budget(world) == (0, on(world, first.server)), "the node can be drained to replace it"
    cordon(world, elsewhere := next(each.server for each in others if each.server != first.server))
    world.run(on(world, elsewhere)[0], ready=False)
    assert budget(world) == (0, [])


def test_lost_node_blocks_drains_only_until_replicas_are_rebuilt(world: Any) -> None:
    lost = on(world, "n3")
    world.nodes = world.nodes[:3]
    for name in lost:
        world.run(name, ready=False)
    heard(world, 6)
    assert budget(world) == (0, lost)
    heard(world, 24, empty="n3")
    assert budget(world) == (1, lost)
    cordon(world, "n0")
    world.run(on(world, "n0")[0], ready=False)
    assert budget(world) == (0, on(world, "n0") + lost)


def test_metaserver_pool_absent_from_spec_does_not_block_evictions(world: Any) -> None:
    world.mds = replace(world.mds, pools=(*world.mds.pools, PoolView("meta", 3, 3, 0, 1, 1)))
    assert budget(world) == (1, [])


def test_evictions_resume_after_delay_when_mds_is_unreachable(world: Any) -> None:
    world.mds = NO_MDS
    assert budget(world) == (0, [])
    world.later(minutes=10)
    assert budget(world) == (1, [])
