"""Test how replicas and MDS pods spread when nodes join a small cluster.

In addition to each test's own assertions, `SimulatedCluster` checks in every round that no copyset is put at risk.
"""

import copy
from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import timedelta

import pytest

from curve_kube.objects.core import Taint
from curve_operator.model.actions import Delete
from curve_operator.model.placement import ZONE_LABEL, Node
from tests.unit.operator.conftest import World
from tests.unit.operator.simulated_cluster import SimulatedCluster, TiB

pytestmark = pytest.mark.medium


def directories(count: int) -> list[dict[str, str]]:
    return [{"path": f"/d{number}"} for number in range(count)]


def cluster_spec(
    *, disks_on_first_node: int = 3, disks_on_others: int = 1, metaserver: dict[str, object] | None = None
) -> dict[str, object]:
    """Return a CurveCluster spec that uses every node. The first node is n0."""
    return {
        "storage": {
            "nodeSelector": {},
            "directories": directories(disks_on_others),
            "nodes": [{"name": "n0", "directories": directories(disks_on_first_node)}],
        },
        "metaserver": metaserver or {},
    }


def start_cluster(spec: dict[str, object], *, nodes: int = 1) -> SimulatedCluster:
    cluster = SimulatedCluster(World(spec, nodes=nodes))
    cluster.run()
    return cluster


# ---- From one node to three


@dataclass(frozen=True)
class Growth:
    """How a cluster grows from one node. It settles after each group of new nodes."""

    disks_on_new_nodes: int
    node_groups: Sequence[Sequence[str]]


GROWTHS = {
    "at-once": Growth(disks_on_new_nodes=1, node_groups=[["n1", "n2"]]),
    "one-by-one": Growth(disks_on_new_nodes=3, node_groups=[["n1"], ["n2"]]),
    "other-names": Growth(disks_on_new_nodes=1, node_groups=[["a"], ["b", "c"]]),
}


@pytest.fixture(scope="module", params=GROWTHS)
def grown(request: pytest.FixtureRequest) -> SimulatedCluster:
    """Return a cluster that has grown from one node. Tests share it, and must copy it before they change it."""
    growth = GROWTHS[request.param]
    cluster = start_cluster(cluster_spec(disks_on_others=growth.disks_on_new_nodes))
    for nodes in growth.node_groups:
        cluster.add_nodes(*nodes)
        # Change a setting too, so that a rollout runs concurrently with the spreading.
        cluster.world.resource["spec"]["logLevel"] = "debug" if len(cluster.world.nodes) > 2 else "info"
        cluster.run()
    return cluster


def test_cluster_on_one_node_is_healthy_but_reports_too_few_nodes() -> None:
    cluster = start_cluster(cluster_spec())
    assert cluster.world.status().health == "Healthy"
    assert cluster.spread_condition().reason == "TooFewNodes"


def test_every_replica_ends_up_on_a_separate_node(grown: SimulatedCluster) -> None:
    assert grown.is_spread()
    assert grown.spread_condition().reason == "SpreadComplete"


def test_grown_cluster_is_healthy_and_waits_for_nothing(grown: SimulatedCluster) -> None:
    status = grown.world.status()
    assert status.health == "Healthy"
    assert status.notes == []
    assert status.waiting_for == []


def test_every_disk_ends_up_in_the_zone_of_its_node(grown: SimulatedCluster) -> None:
    for disk in grown.world.status().disks:
        assert (disk.zone, disk.server, disk.target_zone) == (disk.node, disk.node, "")


def test_three_metaservers_end_up_on_three_nodes(grown: SimulatedCluster) -> None:
    assert len(grown.world.metaservers()) == 3
    assert len({metaserver.node for metaserver in grown.world.status().metaservers}) == 3


def test_all_disks_of_the_first_node_stay_in_use(grown: SimulatedCluster) -> None:
    assert all(disk.copysets for disk in grown.world.mds.chunkservers)


def test_first_node_can_be_drained_after_spreading(grown: SimulatedCluster) -> None:
    cluster = copy.deepcopy(grown)
    world = cluster.world
    chunkservers = [name for name in world.chunkservers() if "-n0-" in name]
    assert len(chunkservers) == 3

    # A drain cordons the node, and has evicted its first pod.
    world.nodes[0] = replace(world.nodes[0], unschedulable=True)
    world.run(chunkservers[0], ready=False)
    world.step()

    evictable = cluster.evictable_daemons()
    assert set(chunkservers) <= set(evictable)
    assert len([name for name in evictable if "-ms-n0" in name]) == 1


def test_rollout_during_spreading_never_restarts_two_members_of_a_copyset() -> None:
    cluster = start_cluster(cluster_spec())
    cluster.add_nodes("n1", "n2")
    while "still have two replicas in one zone" not in cluster.spread_condition().message:
        cluster.run(rounds=1)
        assert cluster.spread_condition().reason != "SpreadComplete", "the rollout must begin before spreading ends"

    cluster.world.resource["spec"]["storage"]["config"] = {"open_chunks": "99"}
    cluster.run()

    assert cluster.is_spread()


def test_zone_labels_are_adopted_without_colocating_replicas() -> None:
    cluster = SimulatedCluster(World(cluster_spec(), nodes=1, zones=lambda _: "a"))
    cluster.run()

    cluster.world.nodes += [Node("n1", {ZONE_LABEL: "a"}), Node("n2", {ZONE_LABEL: "b"}), Node("n3", {ZONE_LABEL: "c"})]
    cluster.run()

    zone_of = {disk.id: disk.zone for disk in cluster.world.mds.chunkservers}
    for copyset in cluster.copysets.values():
        assert sorted(zone_of[member] for member in copyset.members) == ["a", "b", "c"]


# ---- A new disk that is too small


@pytest.fixture(scope="module")
def short_of_space() -> SimulatedCluster:
    """Return a cluster whose third node is too small for a replica of its 1 TiB of data. Tests share it."""
    cluster = start_cluster(cluster_spec())
    cluster.disk_size_by_node["n2"] = TiB
    cluster.add_nodes("n1", "n2")
    cluster.run()
    return cluster


def test_status_explains_why_spreading_is_blocked(short_of_space: SimulatedCluster) -> None:
    condition = short_of_space.spread_condition()
    assert condition.reason == "InsufficientSpace"
    assert "insufficient space for 3 replicas of 1 TiB in 3 zones: add disks" in condition.message


def test_blocked_spreading_leaves_the_cluster_healthy_and_its_zones_unchanged(short_of_space: SimulatedCluster) -> None:
    status = short_of_space.world.status()
    assert status.health == "Healthy"
    assert not any(disk.target_zone for disk in status.disks)


def test_spreading_resumes_when_there_is_enough_space(short_of_space: SimulatedCluster) -> None:
    cluster = copy.deepcopy(short_of_space)
    cluster.disk_size_by_node.clear()
    # The first round changes nothing, and only reports the new size to the operator.
    cluster.run(rounds=1)
    cluster.run()
    assert cluster.is_spread()


# ---- The chart's defaults, which have one disk on each node


def chart_defaults() -> dict[str, object]:
    return {"storage": {"nodeSelector": {}, "directories": [{"percentage": 50}]}, "metaserver": {}}


def test_chart_defaults_wait_on_one_node() -> None:
    cluster = start_cluster(chart_defaults())
    assert any("needs 3 chunkservers in 3 zones" in reason for reason in cluster.world.status().waiting_for)


@pytest.mark.parametrize("node_groups", [[["n1", "n2"]], [["a"], ["z"]]], ids=["at-once", "into-the-same-zone"])
def test_chart_defaults_form_a_healthy_cluster_on_three_nodes(node_groups: list[list[str]]) -> None:
    cluster = start_cluster(chart_defaults())
    for nodes in node_groups:
        cluster.add_nodes(*nodes)
        cluster.run()
    assert cluster.is_spread()
    assert cluster.spread_condition().reason == "SpreadComplete"
    assert cluster.world.status().health == "Healthy"


# ---- Metaservers


def test_metaservers_move_when_their_node_list_changes() -> None:
    cluster = start_cluster(cluster_spec(metaserver={"nodes": ["n0"]}), nodes=3)
    assert cluster.metaserver_directories() == ["n0/meta0", "n0/meta1", "n0/meta2"]

    cluster.world.resource["spec"] = cluster_spec(metaserver={"nodes": ["n0", "n1", "n2"]})
    cluster.run()

    assert cluster.metaserver_directories() == ["n0/meta0", "n1/meta0", "n2/meta0"]
    assert cluster.is_spread()


def set_metaserver_count(cluster: SimulatedCluster, count: int) -> None:
    cluster.world.resource["spec"]["metaserver"] = {"count": count}
    cluster.run()


@pytest.fixture
def lowered_from_five_to_three() -> SimulatedCluster:
    cluster = start_cluster(cluster_spec(disks_on_first_node=1, metaserver={"count": 5}), nodes=5)
    set_metaserver_count(cluster, 3)
    return cluster


def test_lower_metaserver_count_takes_effect_only_after_a_delay(lowered_from_five_to_three: SimulatedCluster) -> None:
    cluster = lowered_from_five_to_three
    assert len(cluster.world.metaservers()) == 5, "the new count may be a typo"

    cluster.world.later(minutes=5)
    cluster.run()

    assert [metaserver.node for metaserver in cluster.world.status().metaservers] == ["n0", "n1", "n2"]
    assert cluster.is_spread()


def test_new_metaserver_does_not_reuse_a_retired_directory(lowered_from_five_to_three: SimulatedCluster) -> None:
    cluster = lowered_from_five_to_three
    cluster.world.later(minutes=5)
    cluster.run()

    set_metaserver_count(cluster, 4)

    assert cluster.metaserver_directories()[-1] == "n3/meta1"


# ---- MDS pods, which the operator moves by deleting them


def deleted_pods(world: World) -> list[str]:
    return [action.name for action in world.plan().actions if isinstance(action, Delete)]


def recreate_pod(world: World, name: str, node: str) -> None:
    """Let Kubernetes start a pod again on `node`, where it is ready at once."""
    pod = next(pod for pod in world.pods if pod["metadata"]["name"] == name)
    pod["spec"]["nodeName"] = node
    pod["metadata"]["creationTimestamp"] = world.now.isoformat()
    pod["status"]["conditions"][0]["lastTransitionTime"] = world.now.isoformat()


def add_ready_node(world: World, name: str, *, tainted: bool = False) -> None:
    taints = (Taint(key="k", effect="NoSchedule"),) if tainted else ()
    world.nodes.append(Node(name, {}, taints, ready_since=world.now - timedelta(seconds=1)))


@pytest.fixture
def one_node() -> World:
    """Return a cluster whose three MDS pods have run on its only node for a minute. The pod demo-mds-0 leads."""
    world = World({"storage": {"nodes": [{"name": "n0"}], "directories": directories(3)}}, nodes=1)
    world.settle()
    for name in ("demo-mds-0", "demo-mds-1", "demo-mds-2"):
        recreate_pod(world, name, "n0")
    world.later(minutes=1)
    return world


@pytest.fixture
def three_nodes(one_node: World) -> World:
    """Return that cluster after two nodes have joined."""
    add_ready_node(one_node, "n1")
    add_ready_node(one_node, "n2")
    return one_node


@pytest.fixture
def after_failed_move(three_nodes: World) -> World:
    """Return that cluster after demo-mds-1 has moved, but Kubernetes has put demo-mds-2 on the first node again."""
    recreate_pod(three_nodes, "demo-mds-1", "n1")
    three_nodes.later(seconds=20)
    recreate_pod(three_nodes, "demo-mds-2", "n0")
    return three_nodes


def test_mds_pod_is_not_moved_for_a_tainted_node(one_node: World) -> None:
    add_ready_node(one_node, "tainted", tainted=True)
    assert deleted_pods(one_node) == []


def test_one_standby_mds_is_moved_when_nodes_join(three_nodes: World) -> None:
    assert deleted_pods(three_nodes) == ["demo-mds-1"]


def test_next_mds_is_moved_only_after_the_previous_one_has_been_ready_for_a_while(three_nodes: World) -> None:
    recreate_pod(three_nodes, "demo-mds-1", "n1")
    assert deleted_pods(three_nodes) == []
    three_nodes.later(seconds=20)
    assert deleted_pods(three_nodes) == ["demo-mds-2"]


def test_failed_move_of_an_mds_is_retried_only_after_an_hour(after_failed_move: World) -> None:
    after_failed_move.later(minutes=30)
    assert deleted_pods(after_failed_move) == []
    after_failed_move.later(minutes=31)
    assert deleted_pods(after_failed_move) == ["demo-mds-2"]


def test_failed_move_of_an_mds_is_retried_when_a_node_gets_its_first_chunkserver(after_failed_move: World) -> None:
    world = after_failed_move
    world.later(minutes=1)
    assert deleted_pods(world) == []

    # With `nodeSelector`, the same happens when a node is uncordoned.
    world.resource["spec"]["storage"]["nodes"] = [{"name": "n0"}, {"name": "n2"}]
    world.step()
    new_chunkserver = world.objects["StatefulSet", world.chunkservers()[-1]]
    new_chunkserver["metadata"]["creationTimestamp"] = world.now.isoformat()

    assert deleted_pods(world) == ["demo-mds-2"]
