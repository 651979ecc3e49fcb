"""Tests for spreading replicas when nodes join a small cluster, using the real operator plans and MDS schedulers."""

from __future__ import annotations

import random
from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest

from curve_operator import names
from curve_operator.model.actions import Delete
from curve_operator.model.observed import ChunkserverView, MdsView, PoolView
from curve_operator.model.placement import ZONE_LABEL, Node
from curve_storage.mds.schedulers.copyset_balance import balance, drain, find_zone_violations, spread
from curve_storage.mds.state.records import ChunkServerRecord
from curve_storage.mds.topology import placement
from curve_storage.mds.view import model as scheduled
from curve_storage.mds.view.model import ClusterView, CopysetView, StepKind
from tests.unit.operator.plan_view import applied

TiB = 1 << 40
THREE = [{"path": f"/d{number}"} for number in range(3)]


def spec(first: Any = THREE, others: Any = THREE[:1], **metaserver: Any) -> dict[str, Any]:
    selected = [{"name": "n0", "directories": first}]
    return {
        "storage": {"nodeSelector": {}, "directories": others, "nodes": selected},
        "metaserver": metaserver,
    }


class Cluster:
    """A simulated cluster. Daemons register from their ConfigMaps, and each MDS step takes one round."""

    def __init__(self, world: Any) -> None:
        self.world = world
        self.capacity: dict[str, int] = {}
        self.groups: dict[tuple[int, int], CopysetView] = {}
        self.daemons: dict[int, str] = {}
        self.nodes: dict[int, str] = {}
        self._pools: dict[int, str] = {}
        self._started: dict[str, str] = {}

    def run(self, rounds: int = 100) -> None:
        """Run reconciles and scheduler rounds until nothing changes, but at most `rounds` times."""
        for _ in range(rounds):
            plan = self.world.step()
            self._never_two([name for name in applied(plan) if self._restarts(name)], "restart")
            budget = self.world.objects["PodDisruptionBudget", "demo-chunkserver"]["spec"]["selector"]
            self._never_two(budget["matchExpressions"][0].get("values", []), "may be evicted")
            self._start()
            moved = self._schedule()
            self.world.later(seconds=20)
            if not plan.actions and not moved and not plan.updating:
                self.world.step()
                return

    def _restarts(self, name: str) -> bool:
        annotations = self.world.objects["StatefulSet", name]["metadata"]["annotations"]
        return bool(self._started.get(name) != annotations[names.ANNOTATION_TEMPLATE])

    def _never_two(self, daemons: list[str], what: str) -> None:
        for group in self.groups.values():
            assert sum(self.daemons[member] in daemons for member in group.members) < 2, f"{daemons} {what} together"

    def _start(self) -> None:
        world = self.world
        world.run_deployments()
        views = {view.id: view for view in world.mds.chunkservers}
        for name in [name for kind, name in world.objects if kind == "StatefulSet"]:
            item = world.objects["StatefulSet", name]
            fresh = self._restarts(name)
            self._started[name] = item["metadata"]["annotations"][names.ANNOTATION_TEMPLATE]
            role = item["metadata"]["labels"][names.LABEL_COMPONENT]
            if not fresh:
                item["status"]["observedGeneration"] = item["metadata"]["generation"]
                continue
            world.run(name)
            if role in ("chunkserver", "metaserver"):
                number = next((n for n, each in self.daemons.items() if each == name), len(self.daemons) + 1)
                node = item["metadata"]["annotations"][names.ANNOTATION_NODE]
                self.daemons[number] = name
                self.nodes[number] = node
                config = world.observed().configuration(name, role)
                views[number] = ChunkserverView(
                    number, f"{world.pods[-1]['status']['podIP']}:1", config["server"], config["zone"],
                    config["pool"], True, "normal", 100, meta=role == "metaserver",
                    draining=number in views and views[number].draining,
                )  # fmt: skip
        world.mds = MdsView(
            cluster_id="c-1", health="healthy", chunkservers=tuple(views.values()), retired=world.mds.retired
        )
        while world.pools_made:
            pool = world.pools_made.pop()
            self._pools[int(pool.meta)] = pool.name
            disks = [
                placement.PlacementCandidate(v.id, v.zone, v.server) for v in views.values() if v.meta == pool.meta
            ]
            made = placement.generate(disks, replicas=3, zones=3, count=6 if pool.meta else 24, rng=random.Random(1))
            for number, members in enumerate(made.copysets):
                key = (int(pool.meta), number)
                self.groups[key] = CopysetView(key, members, members[0], place=(int(pool.meta), pool.name))

    def _view(self) -> ClusterView:
        nodes = {}
        for each in self.world.mds.chunkservers:
            texts = dict.fromkeys(("uuid", "secret", "address", "pool"), "")
            machine = ChunkServerRecord(id=each.id, server=each.server, zone=each.zone, **texts).machine  # type: ignore[arg-type]
            place = (int(each.meta), each.pool)
            nodes[each.id] = scheduled.ChunkServerView(each.id, each.zone, machine, place, draining=each.draining)
        return ClusterView(nodes, dict(self.groups))

    def _schedule(self) -> bool:
        world = self.world
        view = self._view()
        steps = [*drain(view), *spread(view), *balance(view, 0.05)]
        for step in steps:
            group = self.groups[step.copyset]
            if step.kind is StepKind.TRANSFER_LEADER:
                self.groups[group.key] = replace(group, leader=step.target)
                continue
            members = tuple(step.target if member == step.old else member for member in group.members)
            self.groups[group.key] = replace(group, members=members)
            assert self._apart(members) >= self._apart(group.members), f"{step}, which {step.why}, gathers copies"
        view = self._view()
        for each in world.mds.chunkservers:
            size = self.capacity.get(self.nodes[each.id], 4 * TiB)
            world.change(each.id, copysets=view.load[each.id], capacity=size)
            if each.draining and not view.load[each.id]:
                world.retire(each.id)
        pools = []
        for kind, name in self._pools.items():
            count = sum(key[0] == kind for key in self.groups)
            shared = sum(group.key[0] == kind for group in find_zone_violations(view))
            pools.append(PoolView(name, 3, count, count, 4 * TiB, 0 if kind else TiB, shared))
        world.mds = replace(world.mds, pools=tuple(pools))
        return bool(steps)

    def _apart(self, members: tuple[int, ...]) -> int:
        return len({self.nodes[member] for member in members})

    def is_apart(self) -> bool:
        return len(self.groups) == 30 and all(self._apart(group.members) == 3 for group in self.groups.values())

    def said(self) -> tuple[str, str]:
        found = next(item for item in self.world.status().conditions if item.type == "ZonesSpread")
        return found.reason, found.message

    def metaservers(self) -> list[tuple[str, str]]:
        return [(item.node, item.path.rpartition("/")[2]) for item in self.world.status().metaservers]


def started(make_world: Any, wanted: Any, nodes: int = 1) -> Cluster:
    cluster = Cluster(make_world(wanted, nodes=nodes))
    cluster.run()
    return cluster


@pytest.mark.parametrize(
    ("others", "arrivals"),
    [(THREE[:1], [["n1", "n2"]]), (THREE, [["n1"], ["n2"]]), (THREE[:1], [["a"], ["b", "c"]])],
    ids=["at-once", "one-by-one", "other-names"],
)
def test_every_replica_ends_up_on_a_separate_node(make_world: Any, others: Any, arrivals: list[list[str]]) -> None:
    """Meanwhile, no copyset may span fewer nodes than before or have two members down."""
    cluster = started(make_world, spec(others=others))
    world = cluster.world
    first = cluster.world.chunkservers()
    assert (world.status().health, cluster.said()[0]) == ("Healthy", "TooFewNodes")
    for nodes in arrivals:
        world.nodes.extend(Node(name, {}) for name in nodes)
        # Change a setting too, so that a rollout runs concurrently with the spreading.
        world.resource["spec"]["logLevel"] = "debug" if len(world.nodes) > 2 else "info"
        cluster.run()
    assert cluster.is_apart() and cluster.said()[0] == "SpreadComplete"
    status = world.status()
    assert all((disk.zone, disk.server, disk.target_zone) == (disk.node, disk.node, "") for disk in status.disks)
    assert len({node for node, _ in cluster.metaservers()}) == len(world.metaservers()) == 3
    assert (status.health, status.notes, status.waiting_for) == ("Healthy", [], [])
    assert all(view.copysets for view in world.mds.chunkservers), "the first node's disks stay in use"
    world.nodes[0] = replace(world.nodes[0], unschedulable=True)
    world.run(first[0], ready=False)
    world.step()
    free = world.objects["PodDisruptionBudget", "demo-chunkserver"]["spec"]["selector"]["matchExpressions"][0]["values"]
    assert {*first} <= {*free} and len([name for name in free if "-ms-n0" in name]) == 1


def test_rollout_during_spreading_never_restarts_two_members_of_a_copyset(make_world: Any) -> None:
    cluster = started(make_world, spec())
    cluster.world.nodes.extend([Node("n1", {}), Node("n2", {})])
    while "still have two replicas in one zone" not in cluster.said()[1]:
        cluster.run(rounds=1)
        assert cluster.said()[0] != "SpreadComplete"
    cluster.world.resource["spec"]["storage"]["config"] = {"open_chunks": "99"}
    cluster.run()
    assert cluster.is_apart()


def test_zone_labels_are_adopted_without_colocating_replicas(make_world: Any) -> None:
    cluster = Cluster(make_world(spec(), nodes=1, zones=lambda _: "a"))
    cluster.run()
    cluster.world.nodes.extend(Node(f"n{index}", {ZONE_LABEL: zone}) for index, zone in enumerate("abc", 1))
    cluster.run()
    zones = {view.id: view.zone for view in cluster.world.mds.chunkservers}
    assert all(sorted(zones[member] for member in group.members) == [*"abc"] for group in cluster.groups.values())


def test_status_explains_why_spreading_is_blocked(make_world: Any) -> None:
    cluster = started(make_world, spec())
    cluster.capacity = {"n2": TiB}
    cluster.world.nodes.extend([Node("n1", {}), Node("n2", {})])
    cluster.run()
    assert cluster.said()[0] == "InsufficientSpace"
    assert "insufficient space for 3 replicas of 1 TiB in 3 zones: add disks" in cluster.said()[1]
    assert cluster.world.status().health == "Healthy" and not any(d.target_zone for d in cluster.world.status().disks)
    cluster.capacity = {}
    cluster.run(rounds=1)
    cluster.run()
    assert cluster.is_apart()


@pytest.mark.parametrize("arrivals", [[["n1", "n2"]], [["a"], ["z"]]], ids=["at-once", "into-the-same-zone"])
def test_chart_defaults_wait_on_one_node_and_form_healthy_cluster_on_three(make_world: Any, arrivals: Any) -> None:
    wanted = {"storage": {"nodeSelector": {}, "directories": [{"percentage": 50}]}, "metaserver": {}}
    cluster = started(make_world, wanted)
    assert any("needs 3 chunkservers in 3 zones" in each for each in cluster.world.status().waiting_for)
    for nodes in arrivals:
        cluster.world.nodes.extend(Node(name, {}) for name in nodes)
        cluster.run()
    assert cluster.is_apart() and (cluster.world.status().health, cluster.said()[0]) == ("Healthy", "SpreadComplete")


def test_metaservers_move_when_their_node_list_changes(make_world: Any) -> None:
    cluster = started(make_world, spec(nodes=["n0"]), nodes=3)
    assert cluster.metaservers() == [("n0", f"meta{number}") for number in range(3)]
    cluster.world.resource["spec"] = spec(nodes=["n0", "n1", "n2"])
    cluster.run()
    assert cluster.is_apart() and cluster.metaservers() == [(node, "meta0") for node in ("n0", "n1", "n2")]


def test_metaserver_count_can_be_lowered_and_raised_again(make_world: Any) -> None:
    cluster = started(make_world, spec(THREE[:1], count=5), nodes=5)
    cluster.world.resource["spec"] = spec(THREE[:1], count=3)
    cluster.run()
    assert len(cluster.world.metaservers()) == 5, "it may be a typo"
    cluster.world.later(minutes=5)
    cluster.run()
    assert cluster.is_apart() and [node for node, _ in cluster.metaservers()] == ["n0", "n1", "n2"]
    cluster.world.resource["spec"] = spec(THREE[:1], count=4)
    cluster.run()
    assert cluster.metaservers()[3] == ("n3", "meta1")


def test_colocated_mds_pods_are_moved_one_at_a_time_without_looping(make_world: Any) -> None:
    world = make_world({"storage": {"nodes": [{"name": "n0"}], "directories": THREE}}, nodes=1)
    world.settle()
    pods = {pod["metadata"]["name"]: pod for pod in world.pods if pod["owner"] == "demo-mds"}

    def deleted() -> list[str]:
        return [action.name for action in world.plan().actions if isinstance(action, Delete)]

    def placed(name: str, node: str) -> None:
        pods[name]["spec"]["nodeName"] = node
        pods[name]["metadata"]["creationTimestamp"] = world.now.isoformat()
        pods[name]["status"]["conditions"][0]["lastTransitionTime"] = world.now.isoformat()

    for name in pods:
        placed(name, "n0")
    world.later(minutes=1)
    since = world.now - timedelta(seconds=1)
    world.nodes.append(Node("tainted", {}, ({"key": "k", "effect": "NoSchedule"},), ready_since=since))
    assert deleted() == []
    world.nodes.extend(Node(name, {}, ready_since=since) for name in ("n1", "n2"))
    assert deleted() == ["demo-mds-1"], "the first one leads"
    placed("demo-mds-1", "n1")
    assert deleted() == []
    world.later(seconds=20)
    assert deleted() == ["demo-mds-2"]
    # The Kubernetes scheduler may put the recreated pod on the same node again.
    placed("demo-mds-2", "n0")
    world.later(minutes=30)
    assert deleted() == []
    world.later(minutes=31)
    assert deleted() == ["demo-mds-2"]
    placed("demo-mds-2", "n0")
    world.later(minutes=1)
    # A node gets its first chunkserver, as happens with `nodeSelector` when the node is uncordoned.
    world.resource["spec"]["storage"]["nodes"] = [{"name": "n0"}, {"name": "n2"}]
    world.step()
    world.objects["StatefulSet", world.chunkservers()[-1]]["metadata"]["creationTimestamp"] = world.now.isoformat()
    assert deleted() == ["demo-mds-2"]
