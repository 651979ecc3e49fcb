"""Tests for replacing, scaling, spreading and defragmenting etcd members, using a simulated etcd."""

import random
from typing import Any

import pytest

from curve_operator import names
from curve_operator.api.cluster_status import EtcdOutage
from curve_operator.components import etcd as role
from curve_operator.components.base import PlanContext
from curve_operator.components.daemon_placement import place_daemons
from curve_operator.components.disruption_budget import compute_budget
from curve_operator.controllers.cluster.deletion import wipe_jobs
from curve_operator.controllers.cluster.health import assess_health, summarize
from curve_operator.controllers.cluster.status import build_status
from curve_operator.model.etcd_status import CORRUPT, NOSPACE
from curve_operator.model.observed import NO_MDS
from curve_operator.model.placement import Node
from curve_storage.units import GiB, MiB
from tests.unit.operator.fake_etcd import FakeEtcd

A, B, C = (f"demo-etcd-{letter}" for letter in "abc")
CLAIMS: dict[str, Any] = {"volumeClaim": {}}


@pytest.fixture
def start(make_world: Any, monkeypatch: pytest.MonkeyPatch) -> Any:
    render = role.workload
    rendered = {}

    def once(settings: Any, name: str, node: str, *more: Any) -> Any:
        """Render each workload only once, because rendering takes most of the time of a reconcile."""
        key = (name, node, settings.etcd.image, *more)
        if key not in rendered:
            rendered[key] = render(settings, name, node, *more)
        return rendered[key]

    monkeypatch.setattr(role, "workload", once)

    def made(nodes: int = 3, zones: Any = None, **etcd: Any) -> FakeEtcd:
        listed = [f"n{index}" for index in range(6)]
        spec = {
            "storage": {"nodes": [{"name": name} for name in listed], "directories": [{}]},
            "nodes": listed,
            "etcd": etcd,
        }
        return FakeEtcd(make_world(spec, nodes, zones))

    return made


def steps(etcd: FakeEtcd) -> list[str]:
    return [step for step, _ in etcd.changes if step != "elect"]


def said(etcd: FakeEtcd) -> str:
    return "; ".join(etcd.plan.waiting)


def outage(etcd: FakeEtcd) -> EtcdOutage:
    settings = etcd.world.settings
    observed = etcd.observed()
    found = build_status(settings, observed, etcd.plan, place_daemons(settings, observed), etcd.world.now).etcd_outage
    assert found is not None
    return found


def order_restart(etcd: FakeEtcd, survivor: str) -> None:
    value = f"{outage(etcd).token}.{survivor}"
    etcd.world.resource["metadata"]["annotations"] = {names.ANNOTATION_RECREATE_ETCD: value}


@pytest.mark.parametrize("spec", [{}, CLAIMS])
def test_member_that_lost_its_data_is_replaced_immediately_without_restarting_others(start: Any, spec: Any) -> None:
    etcd = start(**spec)
    etcd.empty(B)
    etcd.run(15)
    assert steps(etcd) == ["remove", "add", "promote"] and B not in etcd.members
    assert etcd.running == etcd.data == set(etcd.voters) and etcd.foundings == 1
    assert [etcd.world.objects["StatefulSet", name]["metadata"]["generation"] for name in (A, C)] == [1, 1]
    remaining = {name for kind, name in etcd.world.objects if kind != "Secret"}
    assert remaining == {*etcd.members, "demo-etcd"} and not said(etcd)


def test_etcd_is_not_bootstrapped_again_when_all_members_lose_data(start: Any) -> None:
    etcd = start()
    for name in (A, B, C):
        etcd.empty(name)
    etcd.run(10, 600)
    assert not etcd.data and not etcd.changes and "etcd has no quorum" in said(etcd)
    etcd.world.mds = NO_MDS
    health, reasons = assess_health(etcd.world.observed(), etcd.plan, pool_created=True)
    assert health == "Unavailable" and "kubectl annotate" in reasons[0], "the first reason becomes the message"
    assert summarize(etcd.world.settings, "Updating", health, ["a node"], reasons) == reasons[0]


@pytest.mark.parametrize(("nodes", "meanwhile"), [(4, ["n0", "n1", "n3"]), (3, ["n0", "n0", "n1"])])
def test_member_on_dead_node_is_replaced_after_timeout_and_wiped_when_node_returns(
    start: Any, nodes: int, meanwhile: Any
) -> None:
    etcd = start(nodes)
    etcd.set_node("n2", ready=False)
    etcd.run(10, 60)
    assert (
        not etcd.changes
        and f"{C} to recover; it will be replaced at 2026-01-01T00:11:15Z unless it is back" in said(etcd)
    )
    assert etcd.plan.conditions[-1].reason == "SomeMissing"
    etcd.edit(image="etcd:next")
    etcd.run(15, 60)
    assert etcd.nodes() == meanwhile and C in etcd.data
    assert all("etcd:next" in str(etcd.world.objects["StatefulSet", name]) for name in etcd.members)
    etcd.set_node("n2", ready=True)
    jobs = wipe_jobs(etcd.world.settings, etcd.observed())
    assert (
        "/wipe/var/lib/curve/curve-demo/etcd-c"
        in jobs[-1 if nodes == 3 else 2]["spec"]["template"]["spec"]["containers"][0]["command"]
    )
    etcd.run(15, 60)
    assert len(set(etcd.nodes())) == 3 and etcd.data == set(etcd.members)


def test_former_member_on_dead_node_does_not_block_evictions(start: Any) -> None:
    etcd = start(4, replaceAfter=10)
    etcd.set_node("n2", ready=False)
    etcd.run(15)
    world = etcd.world
    # The former member's StatefulSet still exists, because its pod cannot terminate on the dead node.
    world.objects["StatefulSet", C] = role.workload(world.settings, C, "n2")
    here = PlanContext(world.settings, etcd.observed(), place_daemons(world.settings, etcd.observed()), world.now)
    assert C not in etcd.members and compute_budget(here) == (1, ())


def test_only_a_long_drain_moves_an_etcd_member(start: Any) -> None:
    etcd = start(4, replaceAfter=20)
    etcd.set_node("n1", unschedulable=True)
    etcd.run(11, 600)
    # The node is uncordoned but not ready yet. This restarts the replacement timer.
    etcd.set_node("n1", unschedulable=False, ready=False)
    etcd.run(3)
    etcd.set_node("n1", ready=True)
    etcd.run(3)
    assert not etcd.changes
    etcd.set_node("n1", unschedulable=True)
    etcd.run(25, 600)
    assert etcd.nodes() == ["n0", "n2", "n3"]


def test_healthy_member_with_unready_pod_is_kept_and_blocks_nothing(start: Any) -> None:
    etcd = start()
    etcd.forgotten.add(C)
    etcd.edit(count=5)
    etcd.run(12, 200)
    assert steps(etcd) == ["add", "promote"] * 2
    etcd.edit(image="etcd:next")
    etcd.run(12)
    assert all("etcd:next" in str(etcd.world.objects["StatefulSet", name]) for name in etcd.members)


def test_time_without_quorum_does_not_count_towards_replacement(start: Any) -> None:
    etcd = start()
    for node in ("n2", "n1"):
        etcd.set_node(node, ready=False)
        etcd.run(2)
    etcd.run(2, 3600)
    etcd.set_node("n1", ready=True)
    etcd.run(5, 60)
    assert not etcd.changes


@pytest.mark.parametrize("spec", [{}, CLAIMS])
def test_etcd_scales_up_and_down(start: Any, spec: Any) -> None:
    etcd = start(5, count=1, **spec)
    for count in (3, 5, 3, 1):
        etcd.edit(count=count)
        etcd.run(15)
        assert len(etcd.voters) == len(etcd.members) == len(etcd.data) == count
        assert spec or len(set(etcd.nodes())) == count
    assert steps(etcd) == ["add", "promote"] * 4 + ["remove"] * 4 and etcd.voters == [A]


def test_members_spread_to_new_zones_and_are_removed_only_after_successor_is_promoted(start: Any) -> None:
    etcd = start(1, lambda index: "x")
    etcd.world.nodes += [
        Node(f"n{index}", {"topology.kubernetes.io/zone": zone}) for index, zone in enumerate("xyyz", 1)
    ]
    etcd.run(2)
    assert etcd.plan.spread
    etcd.run(28)
    assert not etcd.plan.spread
    assert etcd.nodes() == ["n0", "n2", "n4"] and steps(etcd) == ["add", "promote", "remove"] * 2


def test_member_moves_off_node_removed_from_spec(start: Any) -> None:
    etcd = start(4)
    assert etcd.nodes() == ["n0", "n1", "n2"]
    etcd.world.resource["spec"]["nodes"] = ["n0", "n2", "n3"]
    etcd.run(15)
    assert etcd.nodes() == ["n0", "n2", "n3"] and steps(etcd) == ["add", "promote", "remove"]


def test_single_member_is_removed_only_after_mds_knows_its_successor(start: Any) -> None:
    etcd = start(2, count=1)
    etcd.world.resource["spec"]["nodes"] = ["n1"]
    etcd.run(10)
    assert etcd.nodes() == ["n0", "n1"] and "the MDS to learn" in said(etcd)
    etcd.run(5, 60)
    assert etcd.nodes() == ["n1"]


def test_node_on_which_etcd_fails_to_start_is_skipped(start: Any) -> None:
    etcd = start(4)
    etcd.broken.add("n2")
    etcd.run(40, 60)
    assert etcd.nodes() == ["n0", "n1", "n3"] and len(etcd.voters) == 3


def test_corrupt_member_is_replaced_and_its_alarm_disarmed(start: Any) -> None:
    etcd = start()
    etcd.alarms.add((etcd.members[A].id, CORRUPT))
    etcd.run(12)
    assert steps(etcd) == ["remove", "disarm", "add", "promote"] and A not in etcd.members


def test_only_healthy_fragmented_etcd_is_defragmented(start: Any) -> None:
    etcd = start()
    etcd.sizes = {A: (200 * MiB, 10 * MiB), B: (200 * MiB, 10 * MiB), C: (GiB, 900 * MiB)}
    etcd.set_node("n2", ready=False)
    etcd.run(5)
    assert not etcd.changes
    etcd.set_node("n2", ready=True)
    etcd.run(8)
    assert etcd.changes == [("defragment", B)]
    etcd.run(8, 60)
    assert etcd.changes[1:] == [("elect", B), ("defragment", A)]


@pytest.mark.parametrize("used", [6 * GiB, 8 * GiB])
def test_nospace_alarm_is_disarmed_only_if_defragmentation_frees_space(start: Any, used: int) -> None:
    etcd = start()
    etcd.sizes = dict.fromkeys(etcd.members, (8 * GiB, used))
    etcd.alarms = {(1, NOSPACE)}
    etcd.run(12)
    if used < 8 * GiB:
        assert steps(etcd) == ["defragment"] * 3 + ["disarm"]
    else:
        assert etcd.alarms and "raise quota-backend-bytes" in etcd.plan.conditions[-1].message


@pytest.mark.parametrize("spec", [{}, CLAIMS])
def test_confirmed_rebootstrap_happens_once_and_keeps_old_data(start: Any, spec: Any) -> None:
    etcd = start(**spec)

    def lose() -> str:
        for name in etcd.voters[1:]:
            etcd.empty(name)
        etcd.run(5, 600)
        return outage(etcd).token

    etcd.world.resource["metadata"]["annotations"] = {names.ANNOTATION_RECREATE_ETCD: "yes"}
    etcd.set_node("n2", ready=False)
    word = lose()
    assert etcd.foundings == 1
    etcd.world.resource["metadata"]["annotations"] = {names.ANNOTATION_RECREATE_ETCD: word}
    etcd.run(10, 60)
    assert etcd.foundings == 2 and len(etcd.running) == 3 and etcd.data == {A, *etcd.members}
    assert ("StatefulSet", A) not in etcd.world.objects
    assert lose() != word and etcd.foundings == 2


@pytest.mark.parametrize(("spec", "seed"), [({}, 0), ({}, 1), ({}, 2), ({}, 3), (CLAIMS, 4), ({"count": 5}, 5)])
def test_etcd_restarts_from_its_survivor_only_when_ordered(start: Any, spec: Any, seed: int) -> None:
    """The simulated etcd fails if the MDS can reach it before it is marked, or if a forced member gets a peer."""
    etcd = start(**spec)
    lost = etcd.voters[1:]
    for name in lost:
        etcd.empty(name)
    etcd.run(5, 3600)
    assert "`kubectl curve rescue NODE...`" in said(etcd) and not etcd.changes and outage(etcd).survivors == [A]
    order_restart(etcd, A)
    dice = random.Random(seed)
    for _ in range(20):
        etcd.round(5, dice if seed else None)
    etcd.run(20)
    assert etcd.foundings == 1 and A in etcd.members and not set(lost) & set(etcd.members)
    assert etcd.running == set(etcd.voters) and len(etcd.running) == spec.get("count", 3) and not said(etcd)

    # The annotation has no effect on a later outage.
    for name in etcd.voters[1:]:
        etcd.empty(name)
    etcd.run(5, 3600)
    assert len(etcd.members) > 1 and outage(etcd).survivors == [A]


def test_restart_from_a_member_without_data_can_be_corrected(start: Any) -> None:
    etcd = start()
    etcd.empty(B)
    etcd.empty(C)
    etcd.run(3)
    order_restart(etcd, B)
    etcd.run(10)
    assert f"is being restarted from {B}" in said(etcd) and etcd.data == {A} and not outage(etcd).survivors
    order_restart(etcd, A)
    etcd.run(20)
    assert etcd.foundings == 1 and A in etcd.members and len(etcd.running) == 3


def test_restart_from_survivor_continues_after_the_member_list_is_lost(start: Any) -> None:
    etcd = start()
    etcd.empty(B)
    etcd.empty(C)
    etcd.run(3)
    order_restart(etcd, A)
    etcd.run(2)
    del etcd.world.objects["ConfigMap", "demo-etcd"]
    etcd.run(20)
    assert "mark" in steps(etcd) and len(etcd.running) == 3


def test_survivor_that_has_restarted_is_recognized_without_an_answer(start: Any) -> None:
    etcd = start()
    etcd.empty(B)
    etcd.set_node("n2", ready=False)
    etcd.started = {A: etcd.world.now}
    # A member that starts without a quorum serves no clients.
    etcd.observed = etcd.world.observed
    etcd.run(3)
    assert not outage(etcd).survivors
    etcd.run(4)
    assert outage(etcd).survivors == [A]


def test_recreated_cluster_uses_members_from_annotation(make_world: Any) -> None:
    world = make_world({"storage": {"nodeSelector": {}, "directories": [{}]}})
    world.resource["metadata"]["annotations"] = {names.ANNOTATION_ETCD_MEMBERS: "etcd-a"}
    assert "use the format etcd-a=node-1" in world.settings.problems[0]
    world.resource["metadata"]["annotations"] = {names.ANNOTATION_ETCD_MEMBERS: "etcd-a=n2, etcd-3f09c1=n0,etcd-c=n1"}
    for _ in range(2):
        world.step()
    assert world.observed().etcd_nodes() == {A: "n2", "demo-etcd-3f09c1": "n0", C: "n1"}
    assert "new" not in world.objects["ConfigMap", "demo-etcd"]["data"].values()


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(8))
def test_random_faults_and_operator_crashes_lose_neither_quorum_nor_data(start: Any, seed: int) -> None:
    """The simulated etcd fails on any unsafe step. Faults never destroy the data of a majority."""
    dice = random.Random(seed)
    etcd = start(dice.choice((1, 3, 6)), count=dice.choice((1, 3, 5)), replaceAfter=60, **({} if seed % 4 else CLAIMS))
    world = etcd.world
    for _ in range(120):
        node = dice.choice(world.nodes).name
        member = dice.choice(list(etcd.members))
        fault = dice.randrange(30)
        if fault == 0 and etcd.safe_without(member) and etcd.members[member].started:
            etcd.empty(member)
        elif fault == 1:
            etcd.set_node(node, ready=False)
        elif fault == 2:
            etcd.set_node(node, unschedulable=True)
        elif fault < 9:
            etcd.set_node(node, ready=True, unschedulable=False)
        elif fault == 9:
            etcd.edit(count=dice.choice((1, 3, 5)))
        elif fault == 10 and len(world.nodes) < 6:
            world.nodes.append(Node(f"n{len(world.nodes)}", {}))
        elif fault == 11:
            world.resource["spec"]["nodes"] = ["n0", *(f"n{index}" for index in range(1, 6) if dice.random() < 0.7)]
        elif fault == 12:
            world.objects.pop(("StatefulSet", member), None)
        etcd.round(dice.choice((1, 5, 60, 400)), dice if dice.random() < 0.3 else None)
        assert etcd.foundings == 1 and etcd.safe_without("")
    for each in world.nodes:
        etcd.set_node(each.name, ready=True, unschedulable=False)
    # After an hour, the operator retries nodes on which a member failed to start.
    world.later(hours=1)
    for _ in range(20):
        etcd.run(4, 900)
        if not etcd.plan.actions and not etcd.plan.waiting:
            break
    count = world.settings.etcd.count
    wanted = {each.name for each in world.nodes} & set(world.settings.nodes)
    assert etcd.running == etcd.data == set(etcd.voters) and len(etcd.members) == count
    assert not etcd.plan.actions and not etcd.plan.waiting
    assert not seed % 4 or (set(etcd.nodes()) <= wanted and len(set(etcd.nodes())) == min(count, len(wanted)))
