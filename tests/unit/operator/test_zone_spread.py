"""Tests that the server and zone names chosen by the operator stay valid for the MDS as nodes change."""

import random
from pathlib import Path
from typing import Any

import pytest

from curve_kube.objects.custom import CurveCluster
from curve_kube.objects.decoding import from_manifest
from curve_operator import names
from curve_operator.controllers.cluster.parse_spec import parse_cluster
from curve_operator.model.placement import ClusterLayout, ExistingDaemon, Node, Slot
from curve_operator.planning.chunkserver_placement import compute_layout
from curve_storage.clock import ManualClock
from curve_storage.mds.config import MdsConfig
from curve_storage.mds.leader_term import LeaderTerm
from curve_storage.mds.topology.registry import Registration
from curve_storage.startup.config import EtcdConfig
from tests.support.memory_store import MemoryStore

DISKS = [{"path": "/d0"}, {"path": "/d1"}, {"path": "/d2"}]


def place(count: int, existing: list[ExistingDaemon], disks: Any = DISKS) -> ClusterLayout:
    """Compute a layout. `disks` applies to every node except the first, which has at least three."""
    first = {"name": "n0", "directories": disks if len(disks) > 1 else DISKS}
    spec = {"storage": {"nodeSelector": {}, "directories": disks, "nodes": [first]}}
    settings = parse_cluster(
        from_manifest(CurveCluster, {"metadata": {"name": "demo", "namespace": "curve", "uid": "u"}, "spec": spec}),
        default_image="",
    )
    return compute_layout(settings, [Node(f"n{index}", {}) for index in range(count)], existing, {})


def running(found: ClusterLayout) -> list[ExistingDaemon]:
    return [ExistingDaemon(slot.name, slot.node, slot.disk.path, slot.zone, slot.server) for slot in found.slots]


class Quiet:
    """A stub transport. These tests never call a chunkserver."""

    async def call(self, address: str, type: int, meta: bytes, timeout: float) -> None:
        raise AssertionError(address)


class NoTokens:
    def sign(self, scope: str, *, epoch: int, rights: str, expires: float) -> bytes:
        raise AssertionError(scope)


class Mds:
    """The real MDS topology service on an in-memory store."""

    def __init__(self, directory: Path) -> None:
        etcd = EtcdConfig(endpoints=["127.0.0.1:2379"])
        config = MdsConfig(name="m", advertise="127.0.0.1:6700", etcd=etcd, keyring=directory / "keys")
        self.term = LeaderTerm(config, ManualClock(), MemoryStore({}), NoTokens(), Quiet(), rng=random.Random(1))
        self.secrets: dict[str, str] = {}

    async def restart(self, slot: Slot) -> None:
        """Register the slot's chunkserver, as happens on every start. Raise the MDS's error if it is rejected."""
        record = await self.term.topology.register(
            Registration(
                uuid=slot.name,
                secret=self.secrets.get(slot.name, ""),
                address=slot.name,
                server=slot.server,
                zone=slot.zone,
                capacity=1 << 40,
            )
        )
        self.secrets[slot.name] = record.secret


@pytest.fixture
async def mds(tmp_path: Path) -> Mds:
    made = Mds(tmp_path)
    await made.term.start(background=False)
    return made


@pytest.mark.parametrize("sizes", [(1, 3, 1), (3, 2, 3), (2, 5), (1, 2, 3, 4)])
async def test_every_chunkserver_can_register_again_after_nodes_are_added_or_removed(
    mds: Mds, sizes: tuple[int, ...]
) -> None:
    known: dict[str, ExistingDaemon] = {}
    for number, size in enumerate(sizes):
        # Each change also adds a new disk to every node.
        found = place(size, list(known.values()), [*DISKS, *({"path": f"/more{index}"} for index in range(number))])
        for slot in found.slots:
            await mds.restart(slot)
        for item in running(found):
            before = known.setdefault(item.name, item)
            assert (item.zone, item.server) == (before.zone, before.server)


def test_server_name_is_stored_on_statefulset(make_world: Any) -> None:
    world = make_world({"storage": {"nodeSelector": {}, "directories": DISKS}}, nodes=1)
    world.step()
    servers = {item.server for item in world.observed().existing("chunkserver")}
    assert servers == {"n0-zone1", "n0-zone2", "n0-zone3"}


def test_placement_survives_deletion_of_all_workloads(make_world: Any) -> None:
    world = make_world({"storage": {"nodeSelector": {}, "directories": DISKS}}, nodes=1)
    world.settle()
    before = world.observed().existing("chunkserver")
    world.nodes.extend([Node("n1", {}), Node("n2", {})])
    for name in world.chunkservers():
        del world.objects["StatefulSet", name]
        del world.objects["ConfigMap", name]
    world.step()
    assert [item for item in world.observed().existing("chunkserver") if item.node == "n0"] == before


def test_recreated_etcd_members_return_to_node_with_their_data(make_world: Any) -> None:
    """All three members were created on one node, other nodes joined, and then their StatefulSets are deleted."""
    world = make_world({"storage": {"nodeSelector": {}, "directories": DISKS}}, nodes=1)
    world.settle()
    world.nodes.extend([Node("n1", {}), Node("n2", {})])

    def delete() -> dict[str, str]:
        """Delete the members' StatefulSets, run one reconcile, and return the node of each member."""
        members = [f"demo-etcd-{letter}" for letter in "abc"]
        for name in members:
            del world.objects["StatefulSet", name]
        world.step()
        return {name: world.objects["StatefulSet", name]["metadata"]["annotations"][names.ANNOTATION_NODE]
                for name in members}  # fmt: skip

    assert set(delete().values()) == {"n0"}
    assert set(delete().values()) == {"n0"}, "nor does the round that made them anew forget"
    del world.objects["ConfigMap", "demo-etcd"]
    world.nodes = world.nodes[1:]
    assert set(delete().values()) == {"n0"}, "elsewhere they would have no data"


def test_recreated_etcd_members_keep_their_nodes_despite_changed_node_list(make_world: Any) -> None:
    world = make_world({"storage": {"nodeSelector": {}, "directories": DISKS}}, nodes=6)
    world.settle()
    members = [f"demo-etcd-{letter}" for letter in "abc"]

    def places() -> list[str]:
        found = [world.objects["StatefulSet", name] for name in members]
        return [item["metadata"]["annotations"][names.ANNOTATION_NODE] for item in found]

    before = places()
    world.resource["spec"] = {**world.resource["spec"], "nodes": ["n3", "n4", "n5"]}
    world.step()
    for name in members:
        del world.objects["StatefulSet", name]
    world.step()
    assert places() == before == ["n0", "n1", "n2"]
    world.settle()
    for name in members:
        del world.objects["StatefulSet", name]
        world.step()
    assert places() == before, "also one after the other"


def test_cluster_recreated_on_wrong_nodes_can_be_pointed_at_its_data(make_world: Any) -> None:
    """The cluster was recreated without `spec.nodes`, so etcd started empty and no chunkserver can register."""
    world = make_world({"storage": {"nodeSelector": {}, "directories": DISKS}}, nodes=5)
    for _ in range(3):
        world.step()
        world.run_all()
    world.register(only=0, cluster_id="c-2")
    world.step()
    world.resource["spec"]["nodes"] = ["n2", "n3", "n4"]
    members = [f"demo-etcd-{letter}" for letter in "abc"]
    for name in members:
        del world.objects["StatefulSet", name]
    world.step()
    found = [world.objects["StatefulSet", name]["metadata"]["annotations"][names.ANNOTATION_NODE] for name in members]
    assert found == ["n2", "n3", "n4"]
    world.run_all()
    world.register(pool=True, cluster_id="c-1")
    world.later(minutes=1)
    world.step()
    assert (world.status().cluster_id, world.status().health) == ("c-1", "Healthy")
