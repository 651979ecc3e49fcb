"""Plan updates that keep the cluster available: one failure domain at a time, and only while it is healthy.

A workload is a StatefulSet or a Deployment. Applying a changed pod template restarts its pods, so the operator paces a
rollout by choosing which manifests to apply in each reconcile. An annotation holds the hash of the template. If only
other fields differ, nothing restarts, and the manifest is applied at once.

An *obstacle* is a reason why a new pod could not start. `planning.scheduling` finds those of the nodes. Those of the
API server and the images need I/O: the controller checks the plan's `restarts`, and plans again with the `refusals`.

Each reconcile calls `plan_rollout` for each component, which treats each workload as follows:

    Workload                        Action
    Missing                         It is created, and is *busy*.
    Current template, not ready     It is busy. Its pods that are stuck on an old template are deleted.
    Old template, down              It is updated at once, and is busy.
    Old template, possibly running  It restarts with its failure domain, when the gate is open.

The *gate* is a text that says why no running daemon may be restarted now. It is open if the text is empty, and any busy
workload closes it. The exception is the chunkservers of local pools, which share no data (see `Independence`).
"""

from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import NamedTuple

from curve_kube.objects.catalog import kind_of
from curve_kube.objects.meta import Manifest
from curve_kube.objects.pods import Pod
from curve_kube.objects.workloads import Workload
from curve_operator import names
from curve_operator.kube.drift import first_difference
from curve_operator.model.actions import Apply, ConditionUpdate, Delete, Plan, Restart
from curve_operator.model.observed import (
    containers_ready,
    is_restarting,
    is_rolled_out,
    is_stuck_on_old_revision,
    ready_replicas,
)
from curve_operator.model.obstacles import Obstacle, ObstacleReason
from curve_operator.model.owned_objects import OwnedObjects
from curve_operator.planning.scheduling import Scheduler

CONDITION = "RolloutBlocked"
_MAX_OBSTACLES_SHOWN = 3


def plan_objects(plan: Plan, desired: Sequence[Manifest], live: OwnedObjects) -> None:
    """Plan the creation or repair of objects that can be updated at any time."""
    for manifest in desired:
        kind = manifest["kind"]
        name = _name(manifest)
        present = live.get(kind_of(manifest), name)
        if present is None:
            plan.add(Apply(manifest, f"{kind} {name} does not exist yet"))
        elif field := first_difference(manifest, live.manifest_of(present)):
            plan.add(Apply(manifest, f"{kind} {name}: {field} differs from the desired state"))


def plan_rollout(
    plan: Plan,
    component: str,
    desired: Sequence[Manifest],
    live: OwnedObjects,
    *,
    gate: str,
    scheduler: Scheduler | None = None,
    creation_blocker: str = "",
    pods: Callable[[str], Sequence[Pod]] = lambda name: (),
    unknown_state: Callable[[str], str] = lambda name: "",
    serving: Container[str] = (),
    independence: Independence | None = None,
) -> bool:
    """Plan the creation, repair and rolling update of a component's workloads.

    Running daemons are restarted one failure domain at a time. A daemon that is down is updated immediately, because
    the new settings may be what fixes it. No pod is stopped if its successor could not start. Its failure domain is
    passed over instead, and the obstacle is reported.

    Args:
        plan: The plan to add to.
        component: The noun for the daemons in messages.
        desired: The desired workloads.
        live: The objects that exist.
        gate: Why no healthy daemon may be restarted now. If empty, one failure domain may be.
        scheduler: Tells whether new pods could start. Only Deployments need none, because they keep their old pods.
        creation_blocker: Why new workloads must not be created yet, or "".
        pods: Returns the pods of a StatefulSet with ordered pod management. Kubernetes replaces such a pod only when it
            is ready, which a misconfigured pod never is (kubernetes/kubernetes#67250), so this function deletes it.
        unknown_state: Returns why it is unknown whether an unready workload is running, or "" if it is known.
        serving: Workloads that the MDS or etcd reports as working. Like those in an unknown state, they are treated as
            running even if Kubernetes reports them as not ready.
        independence: Given if the daemons share no data, so that one which is down holds up no other.

    Returns:
        True if the next component may be updated: every workload is ready, and is up to date unless its own node keeps
        it from restarting.
    """
    assert scheduler is not None or all(each["kind"] == "Deployment" for each in desired)
    rollout = _Rollout(plan, component, scheduler or Scheduler(), independence)
    # These are the names of the workloads that are being created or are not ready.
    busy: list[str] = []
    outdated: list[_Outdated] = []
    is_any_missing = False
    for manifest in desired:
        name = _name(manifest)
        present = live.get(kind_of(manifest), name)
        if independence:
            manifest = _with_restart_time(manifest, independence.unrecovered.get(name, ""))
        if not isinstance(present, Workload):
            is_any_missing = True
            if creation_blocker:
                plan.wait_for(creation_blocker)
            else:
                plan.add(Apply(manifest, f"{name} does not exist yet"))
                busy.append(name)
        elif not has_same_template(present, manifest):
            outdated.append(_Outdated(name, manifest, is_ready=ready_replicas(present) > 0))
        else:
            if field := first_difference(manifest, live.manifest_of(present)):
                plan.add(Apply(manifest, f"{name}: {field} differs from the desired state"))
            if not is_rolled_out(present):
                plan.updating |= not independence and is_restarting(present)
                busy.append(name)
                if not unknown_state(name):
                    rollout.delete_stuck_pods(manifest, present, pods(name))

    # First update the workloads that are really down, which costs no availability.
    running = []
    for each in outdated:
        doubt = "" if each.is_ready else unknown_state(each.name)
        # While it is unknown whether one daemon runs, no healthy one is restarted either.
        if doubt and not independence:
            gate = doubt
        # Kubernetes can leave a pod unready after its node recovers, although its containers are ready. Such a pod may
        # be serving, so it counts as down only if no workload is busy. Of three etcd members in this state, the first
        # is thus updated now and becomes busy, and the other two count as running and wait.
        may_be_serving = bool(busy) and any(map(containers_ready, pods(each.name)))
        if each.is_ready or doubt or each.name in serving or may_be_serving:
            running.append(each.manifest)
        else:
            rollout.update_stopped(each.manifest)
            busy.append(each.name)
    if busy and not independence:
        gate = f"{busy[0]} must be ready first"
    is_finished = rollout.restart_one_domain(running, gate)
    return is_finished and all(each.is_ready for each in outdated) and not is_any_missing and not busy


class Independence(NamedTuple):
    """What a rollout needs to know about daemons that share no data.

    It does not wait for one that is down. To tell those that new settings may have broken from those that were down
    before, it records the time of each restart in an annotation of the StatefulSet.

    Attributes:
        unrecovered: The recorded time of each daemon that has not recovered from its restart yet.
    """

    unrecovered: Mapping[str, str]
    now: datetime


class _Outdated(NamedTuple):
    """A workload whose pods must restart, and its desired manifest."""

    name: str
    manifest: Manifest
    is_ready: bool


@dataclass(frozen=True)
class _Rollout:
    """The steps of a rollout that stop pods. Each first checks that their successors could start."""

    plan: Plan
    component: str
    scheduler: Scheduler
    independence: Independence | None

    def delete_stuck_pods(self, manifest: Manifest, workload: Workload, pods: Sequence[Pod]) -> None:
        stuck = [pod for pod in pods if is_stuck_on_old_revision(pod, workload)]
        if not stuck:
            return
        # A pod without a node has nothing to lose.
        if any(pod.spec.node_name for pod in stuck) and not self._may_stop(manifest):
            stuck = [pod for pod in stuck if not pod.spec.node_name]
        for pod in stuck:
            why = f"{pod.name} is not ready and has an outdated pod template"
            self.plan.add(Delete(Pod, pod.name, why, pod.metadata.resource_version))

    def update_stopped(self, manifest: Manifest) -> None:
        """Update a workload that is down, unless no new pod could start. The old pod may still recover on its node."""
        self.plan.updating |= not self.independence
        if self._may_stop(manifest):
            self.plan.add(Apply(manifest, f"{_name(manifest)} is not running, so it is updated immediately"))

    def restart_one_domain(self, running: Sequence[Manifest], gate: str) -> bool:
        """Restart the workloads of the first failure domain that can start new pods, unless `gate` forbids it.

        Return True if none is left to restart, except for those that their own node keeps from it.
        """
        domains: dict[str, list[Manifest]] = {}
        for manifest in running:
            domains.setdefault(_failure_domain(manifest), []).append(manifest)
        # These domains still have to restart, and are not passed over.
        due = []
        is_finished = True
        for members in domains.values():
            obstacle = self._find_obstacle(members)
            if obstacle is None:
                due.append(members)
                continue
            self._report(obstacle)
            # A failed node is not passed over, because restarting the other replicas could cost the quorum.
            if obstacle.reason is ObstacleReason.NODE_NOT_READY and not self.independence:
                gate = gate or obstacle.cause
                due.append(members)
            # A blocked workload of one daemon, such as a chunkserver, does not hold up the next component. A blocked
            # workload that runs a whole component does.
            is_finished &= _is_single_daemon(members[0])
        if not due:
            return is_finished
        self.plan.updating = True
        # A daemon that has not recovered from its last restart skips the queue, because newer settings may be the fix.
        unrecovered = self.independence.unrecovered if self.independence else {}
        chosen = [each for members in due for each in members if _name(each) in unrecovered]
        if not chosen and not gate:
            chosen = due[0]
        # After a refusal, the next domain does not get the turn instead, because its pods would be refused too.
        if refusal := next(filter(None, (self.scheduler.refusals.get(_name(each)) for each in chosen)), None):
            self._report(refusal)
        elif not chosen:
            self.plan.wait_for(f"{sum(map(len, due))} {self.component} to restart with new settings: {gate}")
        else:
            for manifest in chosen:
                self._restart(manifest)
        return False

    def _restart(self, manifest: Manifest) -> None:
        if self.independence:
            manifest = _with_restart_time(manifest, self.independence.now.isoformat(timespec="seconds"))
        self._record_restart(manifest)
        self.plan.add(Apply(manifest, f"restarting {_name(manifest)} with new settings"))

    def _may_stop(self, manifest: Manifest) -> bool:
        """Return whether the workload's pods may be stopped, and record either that or the obstacle in the plan."""
        if obstacle := self._find_obstacle([manifest]) or self.scheduler.refusals.get(_name(manifest)):
            self._report(obstacle)
            return False
        self._record_restart(manifest)
        return True

    def _find_obstacle(self, workloads: Sequence[Manifest]) -> Obstacle | None:
        obstacle = self.scheduler.find_obstacle(workloads)
        # A replica on a compromised node is meant to stop permanently, and must not delay the others' new keys.
        is_compromised = obstacle is not None and obstacle.reason is ObstacleReason.NODE_COMPROMISED
        return None if is_compromised and _is_single_daemon(workloads[0]) and not self.independence else obstacle

    def _record_restart(self, manifest: Manifest) -> None:
        if pods := self.scheduler.placed_pods(manifest):
            self.plan.restarts.append(Restart(manifest, pods))

    def _report(self, obstacle: Obstacle) -> None:
        if obstacle.is_transient:
            self.plan.wait_for(f"{self.component} to restart with new settings: {obstacle.cause}")
            return
        # A lost node is no unfinished work if its daemons hold up nothing else. They get their turn when it is back.
        if self.independence and obstacle.reason in (ObstacleReason.NODE_NOT_READY, ObstacleReason.NODE_COMPROMISED):
            return
        self.plan.obstacles.setdefault(obstacle, set()).add(self.component)


def report_obstacles(plan: Plan) -> None:
    """Set the condition that says why daemons keep their previous settings, if any do, and wait for them."""
    messages = [
        f"{', '.join(sorted(components))} to restart with new settings: their new pods could not start, because "
        f"{obstacle.cause}. {obstacle.remedy}"
        for obstacle, components in plan.obstacles.items()
    ]
    if not messages:
        return
    if omitted := messages[_MAX_OBSTACLES_SHOWN:]:
        messages[_MAX_OBSTACLES_SHOWN:] = [f"{len(omitted)} more obstacle(s) to restarts to be removed"]
    reason = next(iter(plan.obstacles)).reason.value
    plan.conditions.append(ConditionUpdate(CONDITION, True, reason, f"waiting for {'; '.join(messages)}"))
    # The status shows only the first entry. Put the obstacles first, because a person must remove them.
    plan.waiting[:0] = messages


def _name(manifest: Manifest) -> str:
    return str(manifest["metadata"]["name"])


def _is_single_daemon(manifest: Manifest) -> bool:
    """Return whether a workload is one of several that each run a single daemon, as opposed to a whole component."""
    return names.LABEL_DAEMON in manifest["spec"]["template"]["metadata"]["labels"]


def _with_restart_time(manifest: Manifest, time: str) -> Manifest:
    metadata = manifest["metadata"]
    annotations = {**metadata["annotations"], names.ANNOTATION_RESTARTED: time}
    return {**manifest, "metadata": {**metadata, "annotations": annotations}}


def has_same_template(live: Workload, desired: Manifest) -> bool:
    """Return whether a live workload has the desired pod template, so that applying the manifest restarts no pod."""
    desired_hash: str = desired["metadata"].get("annotations", {}).get(names.ANNOTATION_TEMPLATE, "")
    return live.metadata.annotations.get(names.ANNOTATION_TEMPLATE, "") == desired_hash


def _failure_domain(manifest: Manifest) -> str:
    """Return the workload's failure domain, whose members may restart together.

    A domain is a node and zone, because the replicas of a chunk are in different zones. The node alone is not enough:
    a cluster with too few nodes divides the disks of one node among simulated zones. A workload that is not tied to a
    node is a domain of its own.
    """
    annotations = manifest["metadata"].get("annotations") or {}
    zone = annotations.get(names.ANNOTATION_ZONE, "")
    node = annotations.get(names.ANNOTATION_NODE, "")
    return f"{node}/{zone}" if node else _name(manifest)
