"""Test that the operator settles after the disks of two of three nodes were declared lost and the nodes replaced."""

import pytest

from tests.unit.operator.conftest import World
from tests.unit.operator.simulated_cluster import SimulatedCluster

pytestmark = pytest.mark.medium


def spec_for(nodes: list[str], *, is_listed: bool) -> dict[str, object]:
    selection = {"nodes": [{"name": name} for name in nodes]} if is_listed else {"nodeSelector": {}}
    return {"storage": {**selection, "directories": [{"path": "/d0"}]}, "metaserver": {}}


@pytest.mark.parametrize("is_listed", [False, True])
@pytest.mark.parametrize("new_nodes", [["n1", "n2"], ["x1", "x2"]])
def test_replaced_nodes_get_replicas_and_nothing_of_the_lost_ones_is_left(
    is_listed: bool, new_nodes: list[str]
) -> None:
    cluster = SimulatedCluster(World(spec_for(["n0", "n1", "n2"], is_listed=is_listed), nodes=3))
    world = cluster.world
    cluster.run()
    cluster.rescue_without("n1", "n2")
    cluster.run(10)

    nodes = ["n0", *new_nodes]
    cluster.add_nodes(*new_nodes)
    world.resource["spec"] = spec_for(nodes, is_listed=is_listed)
    cluster.run()
    status = world.status()
    assert cluster.is_spread()
    assert [each.node for each in status.disks] == [each.node for each in status.metaservers] == nodes
    assert len(world.chunkservers()) == len(world.metaservers()) == 3
    assert (status.health, status.waiting_for) == ("Healthy", [])
