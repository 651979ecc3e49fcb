"""A simulated cluster in which the real plans of the operator and the real schedulers of the MDS work together."""

import random
from collections.abc import Collection
from dataclasses import dataclass, replace

from curve_operator import names
from curve_operator.api.cluster_status import Condition
from curve_operator.model.observed import ChunkserverView, MdsView, PoolView
from curve_operator.model.placement import Node
from curve_storage.mds.schedulers.copyset_balance import balance
from curve_storage.mds.schedulers.relocation import drain, find_zone_violations, spread
from curve_storage.mds.state.records import ChunkServerRecord
from curve_storage.mds.topology import placement
from curve_storage.mds.view import model as scheduler_model
from curve_storage.mds.view.model import ClusterView, CopysetView, Step, StepKind
from tests.unit.operator.conftest import World
from tests.unit.operator.plan_view import applied

TiB = 1 << 40
REPLICAS = 3
# There is one pool of each kind, whose ID is the number of that kind.
BLOCK_POOL = 0
METADATA_POOL = 1
COPYSET_COUNTS = {BLOCK_POOL: 24, METADATA_POOL: 6}


@dataclass(frozen=True)
class Daemon:
    """A registered chunkserver or metaserver."""

    statefulset: str
    node: str


def _pool_id(is_metadata: bool) -> int:
    return METADATA_POOL if is_metadata else BLOCK_POOL


class SimulatedCluster:
    """A cluster whose daemons register with the settings in their ConfigMaps, and whose replicas move instantly.

    Every round asserts that no copyset can lose two members at once, and that none spans fewer nodes than before.

    Attributes:
        world: The Kubernetes objects, and what the MDS reports to the operator.
        disk_size_by_node: The capacity of each disk of a node, if it is not 4 TiB.
        copysets: The copysets, by pool ID and number.
    """

    def __init__(self, world: World) -> None:
        self.world = world
        self.disk_size_by_node: dict[str, int] = {}
        self.copysets: dict[tuple[int, int], CopysetView] = {}
        self._daemons: dict[int, Daemon] = {}
        self._pool_names: dict[int, str] = {}
        self._running_templates: dict[str, str] = {}

    def add_nodes(self, *node_names: str) -> None:
        self.world.nodes.extend(Node(name, {}) for name in node_names)

    def rescue_without(self, *node_names: str) -> None:
        """Delete nodes, and do what the MDS does when their disks are declared lost."""
        world = self.world
        world.nodes = [node for node in world.nodes if node.name not in node_names]
        lost = {daemon_id for daemon_id, daemon in self._daemons.items() if daemon.node in node_names}
        for daemon_id in lost:
            statefulset = self._daemons[daemon_id].statefulset
            world.run(statefulset, ready=False)
            world.retire(daemon_id)
            # An empty disk in the same place is a new disk, and registers under a new ID.
            del self._running_templates[statefulset]
            self._daemons[daemon_id] = Daemon("", "")
        for key, copyset in self.copysets.items():
            (survivor,) = set(copyset.members) - lost
            self.copysets[key] = replace(copyset, members=(survivor,), leader=survivor)

    def run(self, rounds: int = 100) -> None:
        """Alternate between a reconcile and the schedulers until nothing changes, but at most `rounds` times."""
        for _ in range(rounds):
            plan = self.world.step()
            self._assert_no_copyset_loses_two([name for name in applied(plan) if self._is_outdated(name)], "restart")
            self._assert_no_copyset_loses_two(self.evictable_daemons(), "may be evicted")
            self._start_daemons()
            self._create_pools()
            has_moved = self._run_schedulers()
            self._report_to_operator()
            self.world.later(seconds=20)
            if not plan.actions and not has_moved and not plan.updating:
                # One more reconcile brings the status up to date.
                self.world.step()
                return

    # ---- What tests observe

    def is_spread(self) -> bool:
        """Return whether both pools exist, and each of their copysets has its replicas on three nodes."""
        return len(self.copysets) == sum(COPYSET_COUNTS.values()) and all(
            self._count_nodes(copyset.members) == REPLICAS for copyset in self.copysets.values()
        )

    def spread_condition(self) -> Condition:
        return next(each for each in self.world.status().conditions if each.type == "ZonesSpread")

    def metaserver_directories(self) -> list[str]:
        """Return "NODE/DIRECTORY" for each metaserver in the status."""
        return [f"{each.node}/{each.path.rpartition('/')[2]}" for each in self.world.status().metaservers]

    def evictable_daemons(self) -> list[str]:
        """Return the StatefulSets that the disruption budget exempts."""
        budget = self.world.objects["PodDisruptionBudget", "demo-chunkserver"]
        return list(budget["spec"]["selector"]["matchExpressions"][0].get("values", []))

    def _count_nodes(self, members: tuple[int, ...]) -> int:
        return len({self._daemons[member].node for member in members})

    def _assert_no_copyset_loses_two(self, statefulsets: Collection[str], action: str) -> None:
        for copyset in self.copysets.values():
            affected = [member for member in copyset.members if self._daemons[member].statefulset in statefulsets]
            assert len(affected) < 2, f"{statefulsets} {action} together"

    # ---- Kubernetes and the daemons

    def _annotation(self, statefulset: str, key: str) -> str:
        return str(self.world.objects["StatefulSet", statefulset]["metadata"]["annotations"][key])

    def _is_outdated(self, statefulset: str) -> bool:
        """Return whether the StatefulSet's pods have to be started or restarted to run its current template."""
        return self._running_templates.get(statefulset) != self._annotation(statefulset, names.ANNOTATION_TEMPLATE)

    def _start_daemons(self) -> None:
        world = self.world
        world.run_deployments()
        registered = {view.id: view for view in world.mds.chunkservers}
        for name in [name for kind, name in world.objects if kind == "StatefulSet"]:
            statefulset = world.objects["StatefulSet", name]
            node = statefulset["metadata"]["annotations"].get(names.ANNOTATION_NODE)
            if node and all(each.name != node for each in world.nodes):
                continue
            if not self._is_outdated(name):
                statefulset["status"]["observedGeneration"] = statefulset["metadata"]["generation"]
                continue
            self._running_templates[name] = self._annotation(name, names.ANNOTATION_TEMPLATE)
            world.run(name)
            role = statefulset["metadata"]["labels"][names.LABEL_COMPONENT]
            if role in ("chunkserver", "metaserver"):
                self._register(name, role, registered)
        world.mds = MdsView(
            cluster_id="c-1", health="healthy", chunkservers=tuple(registered.values()), retired=world.mds.retired
        )

    def _register(self, statefulset: str, role: str, registered: dict[int, ChunkserverView]) -> None:
        """Add a daemon that has just started to `registered`. After a restart, it keeps its ID and a drain goes on."""
        known_ids = {daemon.statefulset: daemon_id for daemon_id, daemon in self._daemons.items()}
        daemon_id = known_ids.get(statefulset, len(self._daemons) + 1)
        self._daemons[daemon_id] = Daemon(statefulset, self._annotation(statefulset, names.ANNOTATION_NODE))
        pod = next(pod for pod in self.world.pods if pod["owner"] == statefulset)
        config = self.world.observed().configuration(statefulset, role)
        registered[daemon_id] = ChunkserverView(
            id=daemon_id,
            address=f"{pod['status']['podIP']}:1",
            server=config["server"],
            zone=config["zone"],
            pool=config["pool"],
            online=True,
            state="normal",
            format_percent=100,
            meta=role == "metaserver",
            draining=daemon_id in registered and registered[daemon_id].draining,
        )

    # ---- The MDS

    def _create_pools(self) -> None:
        while self.world.pools_made:
            request = self.world.pools_made.pop()
            pool_id = _pool_id(request.meta)
            self._pool_names[pool_id] = request.name
            candidates = [
                placement.PlacementCandidate(view.id, view.zone, view.server)
                for view in self.world.mds.chunkservers
                if view.meta == request.meta
            ]
            generated = placement.generate(
                candidates, replicas=REPLICAS, zones=REPLICAS, count=COPYSET_COUNTS[pool_id], rng=random.Random(1)
            )
            for number, members in enumerate(generated.copysets):
                key = (pool_id, number)
                self.copysets[key] = CopysetView(key, members, leader=members[0], place=(pool_id, request.name))

    def _scheduler_view(self) -> ClusterView:
        servers = {}
        for each in self.world.mds.chunkservers:
            record = ChunkServerRecord(
                id=each.id, server=each.server, zone=each.zone, uuid="", secret="", address="", pool=""
            )
            place = (_pool_id(each.meta), each.pool)
            servers[each.id] = scheduler_model.ChunkServerView(
                each.id, each.zone, record.machine, place, draining=each.draining
            )
        return ClusterView(servers, dict(self.copysets))

    def _run_schedulers(self) -> bool:
        """Carry out one round of the schedulers' steps, and return whether there were any."""
        self._add_missing_replicas()
        view = self._scheduler_view()
        steps = [*drain(view), *spread(view), *balance(view, 0.05)]
        for step in steps:
            self._carry_out(step)
        return bool(steps)

    def _add_missing_replicas(self) -> None:
        views = {each.id: each for each in self.world.mds.chunkservers}
        for key, copyset in self.copysets.items():
            members = copyset.members
            for each in views.values():
                is_free = _pool_id(each.meta) == key[0] and all(views[one].zone != each.zone for one in members)
                if len(members) < REPLICAS and is_free and not each.draining:
                    members += (each.id,)
            self.copysets[key] = replace(copyset, members=members)

    def _carry_out(self, step: Step) -> None:
        copyset = self.copysets[step.copyset]
        if step.kind is StepKind.TRANSFER_LEADER:
            self.copysets[copyset.key] = replace(copyset, leader=step.target)
            return
        members = tuple(step.target if member == step.old else member for member in copyset.members)
        assert self._count_nodes(members) >= self._count_nodes(copyset.members), f"{step} puts replicas on one node"
        self.copysets[copyset.key] = replace(copyset, members=members)

    def _report_to_operator(self) -> None:
        """Update the MDS's report of disks and pools, and retire the disks whose drain has finished."""
        world = self.world
        view = self._scheduler_view()
        for each in world.mds.chunkservers:
            capacity = self.disk_size_by_node.get(self._daemons[each.id].node, 4 * TiB)
            world.change(each.id, copysets=view.load[each.id], capacity=capacity)
            if each.draining and not view.load[each.id]:
                world.retire(each.id)
        crowded_pools = [pool_id for pool_id, _ in (copyset.key for copyset in find_zone_violations(view))]
        pools = [
            PoolView(
                name=name,
                replicas=REPLICAS,
                copysets=COPYSET_COUNTS[pool_id],
                copysets_healthy=COPYSET_COUNTS[pool_id],
                capacity=4 * TiB,
                used=TiB if pool_id == BLOCK_POOL else 0,
                crowded=crowded_pools.count(pool_id),
            )
            for pool_id, name in self._pool_names.items()
        ]
        world.mds = replace(world.mds, pools=tuple(pools))
