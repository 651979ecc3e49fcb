"""Tests for etcd management under administrator mistakes and power failures, using a simulated etcd."""

from dataclasses import replace
from typing import Any

import pytest

from curve_operator import names
from curve_operator.etcd.member_list import load_or_rebuild
from curve_operator.model.observed import NO_MDS, MdsView
from tests.unit.operator.fake_etcd import FakeEtcd

A, B, C = (f"demo-etcd-{letter}" for letter in "abc")


@pytest.fixture
def start(make_world: Any) -> Any:
    def made(nodes: int = 3, **etcd: Any) -> FakeEtcd:
        listed = [f"n{index}" for index in range(nodes)]
        spec = {
            "storage": {"nodes": [{"name": name} for name in listed], "directories": [{}]},
            "nodes": listed,
            "etcd": etcd,
        }
        return FakeEtcd(make_world(spec, nodes))

    return made


@pytest.mark.parametrize("spec", [{}, {"volumeClaim": {}}])
def test_data_from_previous_etcd_cluster_is_kept(start: Any, spec: Any) -> None:
    """After the cluster is recreated, b and c bootstrap an empty etcd while only a has the metadata."""
    etcd = start(**spec)
    etcd.world.objects.clear()
    etcd.members[A] = replace(etcd.members[A], started=False)
    etcd.foreign.add(A)
    status = etcd.world.resource["status"]
    etcd.world.resource["status"] = {}
    etcd.run(3)
    # Simulate that the empty cluster has created a pool on new disks.
    etcd.world.resource["status"] = status
    etcd.run(15, 120)
    assert A not in etcd.members and len(etcd.running) == 3 and A in etcd.data
    assert [(each.name, each.kept) for each in load_or_rebuild(etcd.world.settings, etcd.observed()).former] == [
        (A, True)
    ]


def test_data_of_annotated_member_unknown_to_etcd_is_kept(start: Any) -> None:
    etcd = start()
    etcd.world.objects.clear()
    etcd.data.add("demo-etcd-x")
    named = "etcd-a=n0,etcd-b=n1,etcd-c=n2,etcd-x=n0"
    etcd.world.resource["metadata"]["annotations"] = {names.ANNOTATION_ETCD_MEMBERS: named}
    status = etcd.world.resource["status"]
    etcd.world.resource["status"] = {}
    etcd.run(3)
    etcd.world.resource["status"] = status
    etcd.run(8)
    assert etcd.data == {A, B, C, "demo-etcd-x"}


def test_resource_restored_without_status_or_statefulsets_finds_its_etcd_members(start: Any) -> None:
    """Velero restores the ConfigMap and the resource before the StatefulSets."""
    etcd = start()
    for name in (B, C):
        etcd.empty(name)
        etcd.run(12)
    members = set(etcd.members)
    world = etcd.world
    world.objects = {key: item for key, item in world.objects.items() if key[0] == "ConfigMap"}
    world.pods = []
    world.resource["status"] = {}
    etcd.run(4)
    assert etcd.foundings == 1 and etcd.running == members


def test_working_members_on_nodes_with_stopped_kubelets_are_not_removed_together(start: Any) -> None:
    etcd = start()
    etcd.unheard = {"n1", "n2"}
    for node in etcd.unheard:
        etcd.set_node(node, ready=False)
    etcd.forgotten = {B, C}
    etcd.run(8, 300)
    assert etcd.voters == [A, B, C]
    etcd.set_node("n1", ready=True)
    etcd.run(12, 120)
    assert C not in etcd.members and len(etcd.voters) == 3


def test_member_with_dead_kubelet_stays_until_dead_member_is_replaced(start: Any) -> None:
    etcd = start()
    etcd.unheard = {"n1"}
    etcd.forgotten = {B}
    for node in ("n1", "n2"):
        etcd.set_node(node, ready=False)
    etcd.run(30, 120)
    assert [step for step, _ in etcd.changes] == ["remove", "add", "promote"] * 2


def test_power_outage_including_operator_replaces_no_member(start: Any) -> None:
    """The operator sees the first node fail and then nothing until most nodes are back."""
    etcd = start()
    etcd.set_node("n2", ready=False)
    etcd.run(2)
    etcd.world.later(hours=3)
    etcd.started = dict.fromkeys((A, B), etcd.world.now)
    etcd.run(9, 60)
    assert not etcd.changes
    etcd.run(3, 60)
    assert C not in etcd.members


def test_members_on_one_node_move_to_added_nodes(start: Any) -> None:
    etcd = start(1)
    world = etcd.world
    world.nodes += [replace(world.nodes[0], name=name) for name in ("n1", "n2")]
    world.resource["spec"]["nodes"] = ["n0", "n1", "n2"]
    etcd.run(30, 120)
    assert etcd.nodes() == ["n0", "n1", "n2"]


def test_recreated_resource_asks_for_annotation_and_then_finds_its_members(start: Any) -> None:
    etcd = start()
    for name in (B, C):
        etcd.empty(name)
        etcd.run(12)
    world = etcd.world
    members = dict(etcd.members)
    named = ",".join(f"{name.removeprefix('demo-')}={etcd.node_of(name)}" for name in members)
    world.objects = {}
    world.pods = []
    world.resource["status"] = {}
    world.mds = MdsView(cluster_id="empty", lost=True)
    etcd.members = {}
    etcd.foreign = set(members)
    etcd.run(15, 120)
    assert etcd.foundings == 2 and etcd.data >= set(members)
    assert names.ANNOTATION_ETCD_MEMBERS in etcd.plan.waiting[0] and "/curve-demo/etcd-*/" in etcd.plan.waiting[0]
    empty = set(etcd.members)
    world.resource["metadata"]["annotations"] = {names.ANNOTATION_ETCD_MEMBERS: named}
    etcd.run(2)
    assert not etcd.running
    etcd.members = members
    etcd.foreign = empty
    world.mds = NO_MDS
    etcd.run(4)
    assert etcd.running == set(members) and etcd.foundings == 2
    assert {each.name for each in load_or_rebuild(world.settings, etcd.observed()).former if each.kept} == empty


@pytest.mark.parametrize(("spec", "budget"), [({}, "demo-chunkserver"), ({"volumeClaim": {}}, "demo-etcd")])
def test_evictions_are_blocked_before_and_while_etcd_has_two_voters(start: Any, spec: Any, budget: str) -> None:
    etcd = start(**spec)
    etcd.budgets = True

    def allowed() -> int:
        return int(etcd.world.objects["PodDisruptionBudget", budget]["spec"]["maxUnavailable"])

    etcd.run(2)
    for count in (1, 3):
        etcd.edit(count=count)
        for _ in range(16):
            before = allowed()
            etcd.round(60)
            assert len(etcd.voters) != 2 or before == allowed() == 0
        assert len(etcd.voters) == count and allowed() == 1


def test_stale_members_annotation_does_not_bring_back_replaced_members(start: Any) -> None:
    """The resource is restored from a backup that has its ConfigMap but not its status."""
    etcd = start()
    world = etcd.world
    world.resource["metadata"]["annotations"] = {names.ANNOTATION_ETCD_MEMBERS: "etcd-a=n0,etcd-b=n1,etcd-c=n2"}
    world.objects.clear()
    status = world.resource["status"]
    world.resource["status"] = {}
    etcd.run(3)
    world.resource["status"] = status
    for name in (B, C):
        etcd.empty(name)
        etcd.run(12)
    world.objects = {key: item for key, item in world.objects.items() if key[0] == "ConfigMap"}
    world.pods = []
    world.resource["status"] = {}
    world.mds = NO_MDS
    etcd.run(4)
    assert etcd.running == set(etcd.members)
