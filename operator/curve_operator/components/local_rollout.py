"""Restart the chunkservers of local pools with new settings, one node at a time.

A local pool has one replica on one node, so each restart pauses its volumes. A chunkserver that is down interrupts
nothing and gets new settings at once. One that is running waits for its node's turn.

From its restart until it serves again, a chunkserver is *unrecovered*, and its StatefulSet has an annotation with the
time of the restart. That tells one that the new settings may have broken from one that was down before.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta

from curve_kube.objects.meta import Manifest
from curve_kube.objects.workloads import StatefulSet
from curve_operator import names
from curve_operator.components import replica_server
from curve_operator.components.base import PlanContext
from curve_operator.model.actions import Action, Plan
from curve_operator.model.observed import containers_ready, is_rolled_out, is_up, parse_time, ready_since
from curve_operator.model.placement import admits_pod
from curve_operator.planning.rollout import has_same_template, plan_rollout

START_TIMEOUT = timedelta(minutes=10)
"""How long the operator waits for a local chunkserver that it has created or restarted."""
MAX_FAILED_NODES = 2
"""A rollout stops when the chunkservers of this many nodes have not come back, because the change is then suspect."""


def plan_local_rollout(
    context: PlanContext, plan: Plan, desired: Mapping[str, Manifest], *, retired: set[str], blocker: str
) -> None:
    """Plan the StatefulSets of the local chunkservers.

    Args:
        desired: The StatefulSets, by name.
        retired: The chunkservers whose disks have been given up. They never recover, so they are not waited for.
        blocker: Why no node may have its turn now, or "".
    """
    rollout = _observe_rollout(context, desired, retired)
    blocker = rollout.find_blocker() or blocker
    _report_rollout(plan, rollout, blocker)
    due = rollout.choose_restarts(is_blocked=bool(blocker))
    restart_times = rollout.unrecovered | dict.fromkeys(due, context.now.isoformat(timespec="seconds"))
    for name, manifest in desired.items():
        manifest["metadata"]["annotations"][names.ANNOTATION_RESTARTED] = restart_times.get(name, "")
        plan.actions += _plan_chunkserver(context, manifest, may_restart=name in due, running=rollout.running)


def _plan_chunkserver(
    context: PlanContext, manifest: Manifest, *, may_restart: bool, running: set[str]
) -> list[Action]:
    """Return the actions that create or update one StatefulSet.

    Unless `may_restart` is set, they do not restart a chunkserver that is running or might be.
    """
    observed = context.observed
    # Only the actions of this plan are used, because the cluster must not wait for a local chunkserver that is down.
    separate_plan = Plan()
    # `gate` says why no healthy daemon may be restarted now. An empty one permits it.
    plan_rollout(
        separate_plan,
        "local chunkserver",
        [manifest],
        observed.objects,
        gate="" if may_restart else "another node comes first",
        pods=observed.pods_of,
        unknown_state=lambda name: observed.unknown_state_reason(observed.pods_of(name), context.now),
        serving=running,
    )
    return separate_plan.actions


@dataclass(frozen=True)
class _Rollout:
    """How far the local chunkservers are in getting new settings.

    Attributes:
        nodes: The node of each chunkserver.
        running: The chunkservers that are up.
        unrecovered: When each unrecovered chunkserver was restarted. It may be down, or running without serving.
        starting: Those of `unrecovered` that are still waited for.
        outdated: The running chunkservers on usable nodes that need a restart.
        usable_nodes: The nodes that can start a new pod. The others get their turn when they are back.
        tainted_nodes: The nodes on which only a taint prevents a necessary restart.
    """

    nodes: Mapping[str, str]
    running: set[str]
    unrecovered: dict[str, str]
    starting: list[str]
    outdated: list[str]
    usable_nodes: set[str]
    tainted_nodes: list[str]

    def find_blocker(self) -> str:
        """Return why earlier restarts keep the next node from its turn, or "" if they do not."""
        if self.starting:
            return f"{self.starting[0]} must be ready first"
        failed = {self.nodes[name] for name in self.unrecovered} & self.usable_nodes
        working = ({self.nodes[name] for name in self.running} & self.usable_nodes) - failed
        # One failed node is passed over, since the fault may be its own, unless the next would be the last that works.
        if len(failed) >= MAX_FAILED_NODES or (failed and len(working) <= 1):
            return (
                f"those on {names.abbreviate(sorted(failed))} have not recovered from their restart. Revert the "
                "change, repair them, or cordon those nodes to go on without them"
            )
        return ""

    def choose_restarts(self, *, is_blocked: bool) -> set[str]:
        """Return the chunkservers to restart now, which are normally the outdated ones of a single node."""
        # One that runs but has not recovered from its last restart skips the queue, because the newer settings may be
        # the fix.
        urgent = {name for name in self.outdated if name in self.unrecovered}
        if urgent or is_blocked:
            return urgent
        return {name for name in self.outdated if self.nodes[name] == self.nodes[self.outdated[0]]}


def _observe_rollout(context: PlanContext, desired: Mapping[str, Manifest], retired: set[str]) -> _Rollout:
    """Compare the StatefulSets with the desired ones."""
    observed = context.observed
    nodes = {name: each["metadata"]["annotations"][names.ANNOTATION_NODE] for name, each in desired.items()}
    live = {name: found for name in desired if (found := observed.get(StatefulSet, name))}
    unrecovered = {
        name: since
        for name, each in live.items()
        if (since := each.metadata.annotations.get(names.ANNOTATION_RESTARTED))
        and name not in retired
        and not _has_recovered(context, name)
    }
    running = {name for name in live if is_running(context, name)}
    changed = [name for name in running if not has_same_template(live[name], desired[name])]

    tolerations = context.settings.storage.pods.tolerations
    schedulable = {node.name for node in observed.nodes if node.ready and not node.unschedulable}
    schedulable -= observed.compromised_nodes(context.settings.credentials)
    usable = schedulable & {node.name for node in observed.nodes if admits_pod(node, tolerations)}
    return _Rollout(
        nodes=nodes,
        running=running,
        unrecovered=unrecovered,
        starting=sorted(name for name, since in unrecovered.items() if context.now - parse_time(since) < START_TIMEOUT),
        outdated=sorted(name for name in changed if nodes[name] in usable),
        usable_nodes=usable,
        tainted_nodes=sorted((schedulable - usable) & {nodes[name] for name in changed}),
    )


def _report_rollout(plan: Plan, rollout: _Rollout, blocker: str) -> None:
    if unfinished := {*rollout.outdated, *rollout.starting}:
        plan.updating = True
        left = f"{len(unfinished)} local chunkserver(s) to restart with new settings"
        plan.wait_for(f"{left}: {blocker}" if blocker else left)
    if rollout.tainted_nodes:
        plan.wait_for(
            f"spec.storage.placement to tolerate the taints of {names.abbreviate(rollout.tainted_nodes)}: the local "
            "chunkservers there cannot restart with new settings"
        )


def is_running(context: PlanContext, name: str) -> bool:
    return any(is_up(pod) or containers_ready(pod) for pod in context.observed.pods_of(name))


def _has_recovered(context: PlanContext, name: str) -> bool:
    """Return whether a restarted chunkserver has been ready for a while, and serves all its copysets."""
    observed = context.observed
    workload = observed.get(StatefulSet, name)
    view = observed.view_of(name)
    if workload is None or not is_rolled_out(workload) or view is None or not view.serving:
        return False
    times = filter(None, map(ready_since, observed.pods_of(name)))
    is_stable = any(context.now - since >= replica_server.CATCH_UP_DELAY for since in times)
    # All copysets of the pool must be healthy, except for those on another disk that is down.
    return is_stable and observed.mds.is_otherwise_healthy(view.pool)
