"""Simulated etcd members and kubelets that execute the operator's plans and fail on any step that loses data."""

import random
from dataclasses import replace
from datetime import datetime
from typing import Any

from curve_operator import names
from curve_operator.components import etcd
from curve_operator.components.base import PlanContext
from curve_operator.components.daemon_placement import place_daemons
from curve_operator.components.disruption_budget import plan_budget
from curve_operator.controllers.cluster.etcd_ca import plan_etcd_ca
from curve_operator.controllers.cluster.etcd_cleanup import plan_etcd_cleanup
from curve_operator.etcd import member_list
from curve_operator.etcd.context import DATA_LOST_MESSAGE
from curve_operator.model.actions import Apply, ChangeEtcd, Delete, Plan
from curve_operator.model.etcd_status import FORCE_FLAG, NO_ETCD, EtcdView, MemberStatus, ReportedMember
from curve_operator.model.observed import MdsView, ObservedCluster, PoolView
from curve_operator.planning.rollout import plan_objects


class FakeEtcd:
    """A simulated etcd cluster.

    `data` holds the members with a non-empty directory or PVC, and `sizes` holds (size, used) of large databases.
    """

    def __init__(self, world: Any) -> None:
        self.world = world
        self.members: dict[str, ReportedMember] = {}
        self.data: set[str] = set()
        self.running: set[str] = set()
        self.leader = ""
        self.sizes: dict[str, tuple[int, int]] = {}
        self.alarms: set[tuple[int, int]] = set()
        self.broken: set[str] = set()
        """Nodes on which etcd does not start."""
        self.forgotten: set[str] = set()
        """Members whose pod Kubernetes reports as not ready until the pod is recreated."""
        self.foreign: set[str] = set()
        """Members whose directory or PVC holds the data of another etcd cluster."""
        self.unheard: set[str] = set()
        """Nodes whose pods keep running while the node is not ready, because only the kubelet has stopped."""
        self.started: dict[str, datetime] = {}
        """The start time of each member's container."""
        self.budgets = False
        """Whether each reconcile also plans the PodDisruptionBudgets."""
        self.changes: list[tuple[str, str]] = []
        self.foundings = 0
        self.forced: set[str] = set()
        """The running members that have the flag with which they form a cluster of their own."""
        self.is_unmarked = False
        """Whether etcd was restarted from a minority, and does not have the key that tells the MDS so."""
        self.plan = Plan()
        self._ids = 0
        self._issue_certificates()
        self.run(3)
        world.resource["status"] = {"poolCreated": True, "clusterId": "c"}
        world.mds = MdsView(cluster_id="c", pools=(PoolView("default", 3, 1, 1, 1, 0),))

    def _issue_certificates(self) -> None:
        # The first reconcile creates the CA.
        for _ in range(2):
            plan = Plan()
            plan_etcd_ca(self.world.settings, self.world.observed(), [], self.world.now, plan)
            self.world.carry_out(plan)

    @property
    def voters(self) -> list[str]:
        return [name for name, each in self.members.items() if not each.learner]

    @property
    def majority(self) -> bool:
        return 2 * len(self.running.intersection(self.voters)) > len(self.voters)

    def safe_without(self, member: str) -> bool:
        return 2 * len(self.data.intersection(self.voters) - {member}) > len(self.voters)

    def node_of(self, member: str) -> str:
        workload = self.world.objects["StatefulSet", member]
        return str(workload["metadata"]["annotations"].get(names.ANNOTATION_NODE, ""))

    def nodes(self) -> list[str]:
        return sorted(map(self.node_of, self.members))

    def set_node(self, name: str, **fields: Any) -> None:
        """Update a node. Cordoning it also drains it."""
        self.world.nodes = [replace(node, **fields) if node.name == name else node for node in self.world.nodes]

    def edit(self, **fields: Any) -> None:
        self.world.resource["spec"]["etcd"] = {**self.world.resource["spec"].get("etcd", {}), **fields}

    def empty(self, member: str) -> None:
        self.data.discard(member)
        self.running.discard(member)

    def run(self, rounds: int, seconds: float = 5) -> None:
        for _ in range(rounds):
            self.round(seconds)

    def round(self, seconds: float = 5, dies: random.Random | None = None) -> None:
        """Run one reconcile. `dies` randomly selects actions that fail or are lost in an operator crash."""
        world = self.world
        world.later(seconds=seconds)
        self._kubelets()
        settings = world.settings
        observed = self.observed()
        here = PlanContext(settings, observed, place_daemons(settings, observed), world.now)
        self.plan = Plan()
        if self.budgets:
            plan_objects(self.plan, etcd.objects(here), observed.objects)
            plan_budget(here, self.plan)
        etcd.advance(here, self.plan, {})
        plan_etcd_cleanup(settings, observed, here.membership, self.plan)
        assert sum(isinstance(action, ChangeEtcd) for action in self.plan.actions) <= 1
        for action in self.plan.actions:
            if dies and dies.random() < 0.5:
                continue
            if isinstance(action, ChangeEtcd):
                self._change(action)
            elif isinstance(action, Delete) and action.kind == "PersistentVolumeClaim":
                self._wipe(action.name.removeprefix("data-").removesuffix("-0"))
            else:
                world.carry_out(Plan([action]))
            if isinstance(action, Apply) and action.manifest["kind"] == "Job":
                self._wipe(action.manifest["metadata"]["name"].removesuffix("-wipe"))
                world.objects["Job", action.manifest["metadata"]["name"]]["status"] = {"succeeded": 1}

    def observed(self) -> ObservedCluster:
        is_forced = member_list.load_or_rebuild(self.world.settings, self.world.observed()).is_forced
        # The operator reaches only the members that listen on the port that it expects.
        reached = {name for name in self.running if (name in self.forced) == is_forced}
        view = replace(NO_ETCD, applied=dict.fromkeys(reached, 1))
        if self.majority and reached:
            self.leader = self.leader if self.leader in self.running else min(self.running.intersection(self.voters))
            answers = {
                name: MemberStatus(name, name == self.leader, *self.sizes.get(name, (0, 0))) for name in self.running
            }
            view = EtcdView("", tuple(self.members.values()), answers, tuple(sorted(self.alarms)))
            view = replace(view, is_marked=is_forced and not self.is_unmarked)
        claims = tuple(map(names.data_claim, self.data)) if self.world.settings.etcd.claim is not None else ()
        return replace(self.world.observed(), etcd=view, claims=claims)

    def _kubelets(self) -> None:
        world = self.world
        usable = {node.name for node in world.nodes if node.ready and not node.unschedulable} - self.broken
        usable |= self.unheard
        there = {name: item for (kind, name), item in world.objects.items() if kind == "StatefulSet"}
        placed = [
            name for name, item in there.items() if item["spec"]["replicas"] and self.node_of(name) in {"", *usable}
        ]
        refused = [name for name in placed if name not in self.data and not self._begin(name)]
        forced = {name for name in self.data.intersection(placed) if FORCE_FLAG in str(there[name]["spec"])}
        for name in forced - self.forced:
            self.members = {name: self.members[name]}
            self.is_unmarked = True
        self.forced = forced
        self.running = self.data.intersection(placed, self.members) - self.foreign
        assert not (self.is_unmarked and self.running - forced), "the MDS can reach an etcd that may have lost changes"
        for name in there:
            if there[name]["status"].get("observedGeneration") != there[name]["metadata"]["generation"]:
                self.forgotten.discard(name)
            world.run(name, ready=name in self.running.intersection(self.voters) - self.forgotten and self.majority)
            if name in refused:
                world.pods[-1]["status"]["containerStatuses"] = [
                    {"name": "etcd", "state": {"terminated": {"message": DATA_LOST_MESSAGE}}}
                ]
            elif name in self.started and name in self.running:
                state = {"running": {"startedAt": self.started[name].isoformat()}}
                world.pods[-1]["status"]["containerStatuses"] = [{"name": "etcd", "state": state}]

    def _begin(self, name: str) -> bool:
        """Start a member that has no data."""
        files = self.world.objects.get(("ConfigMap", "demo-etcd"), {}).get("data", {})
        peers = {peer.partition("=")[0] for peer in files.get(f"{name}.peers", "").split(",")}
        if files.get(f"{name}.state") == "new" and name not in self.members:
            self.foundings += 1
            self.members = {peer: self._listed(peer, learner=False) for peer in sorted(peers)}
        if name not in self.members or peers != set(self.members):
            return False
        if files[f"{name}.state"] == "existing" and not self.running.intersection(peers - {name}):
            return False
        listed = self.members[name]
        assert listed.learner or not listed.started, f"{name} votes again without what it has promised"
        self.members[name] = replace(listed, started=True)
        self.data.add(name)
        return True

    def _listed(self, name: str, *, learner: bool) -> ReportedMember:
        self._ids += 1
        return ReportedMember(self._ids, name, learner, started=False)

    def _wipe(self, name: str) -> None:
        assert name not in self.members and self.majority
        self.data.discard(name)

    def _change(self, action: ChangeEtcd) -> None:
        name = action.member
        assert action.address in self.running.intersection(self.voters)
        self.changes.append((action.step, name))
        if action.step == "mark":
            self.is_unmarked = False
        elif action.step == "add":
            assert not self.forced, "the next restart would remove the new member"
            assert self.running == set(self.members) == set(self.voters) and name not in self.data
            self.members[name] = self._listed(name, learner=True)
        elif action.step == "promote":
            self.members[name] = replace(self.members[name], learner=False)
        elif action.step == "remove":
            assert name != self.leader and self.members.pop(name).id == action.id
        elif action.step == "elect":
            assert action.address == self.leader and name in self.running
            self.leader = name
        elif action.step == "defragment":
            assert self.running == set(self.members) and (name != self.leader or len(self.members) == 1)
            self.sizes[name] = (self.sizes[name][1],) * 2
        else:
            self.alarms.remove((action.id, action.alarm))
        assert self.majority, f"{action.reason}: that has cost the majority"
