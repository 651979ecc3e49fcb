"""Plan the local pools: their creation, the restarts of their chunkservers, and their PodDisruptionBudget.

A local pool has one replica on one node. Its loss concerns only its own volumes, so nothing else waits for it. But each
restart of its chunkserver pauses those volumes, so these restarts come last. `planning.scale_in` removes local disks.

A slot is one disk with its chunkserver, and a copyset is a Raft group on it. An administrator can declare a disk
lost with `curve rescue`. The MDS then *retires* the disk's ID and never accepts it again, so that chunkserver keeps
failing until its disk is replaced or emptied.

A rollout restarts the running chunkservers one failure domain at a time, which is called a node's *turn*. It does not
wait for those that were down before. It records the time of each restart in an annotation of the StatefulSet, and so
can tell which chunkservers the new settings may have broken.
"""

from collections.abc import Mapping, Sequence
from datetime import timedelta

from curve_kube.objects.meta import Manifest
from curve_kube.objects.pods import ContainerStatus, Pod
from curve_kube.objects.workloads import PodDisruptionBudget, StatefulSet
from curve_operator import names
from curve_operator.components import chunkserver, snapshotclone
from curve_operator.components.base import MAX_REASONS_SHOWN, PlanContext, Progress
from curve_operator.components.pool_creation import first_started
from curve_operator.components.replica_server import CATCH_UP_DELAY
from curve_operator.model.actions import ConditionUpdate, CreatePool, Delete, Plan
from curve_operator.model.daemon_ids import DaemonIds, match_daemon_ids
from curve_operator.model.observed import containers_ready, is_rolled_out, is_up, parse_time, pod_failure, ready_since
from curve_operator.model.placement import Slot
from curve_operator.planning import manifests
from curve_operator.planning.mds_spread import can_schedule
from curve_operator.planning.rollout import Independence, plan_objects, plan_rollout
from curve_storage.model.pool_names import DEFAULT_POOL
from curve_storage.untrusted import shell_word

CONDITION = "LocalPoolsReady"
MAX_CREATIONS = 8
"""The most pools that one reconcile creates. Each takes seconds, during which the operator does nothing else."""
START_TIMEOUT = timedelta(minutes=10)
"""How long the operator waits for a local chunkserver that it has created or restarted."""
MAX_FAILED_NODES = 2
"""A rollout stops when the chunkservers of this many nodes have not come back, because the change is then suspect."""
_SLOW_RESTARTS = 4
"""After this many restarts of a container, the kubelet waits more than a minute before the next."""


def plan_local_pools(context: PlanContext, plan: Plan, earlier: Mapping[str, Progress]) -> None:
    """Plan the creation of the local pools, the rollout of their chunkservers, and their disruption budget.

    `earlier` has the rollout progress of the other components, which are updated first.
    """
    observed = context.observed
    slots = [slot for slot in context.layout.slots if slot.is_local]
    # Disks that were removed from the spec keep running, until a reconcile *releases* them by deleting the StatefulSet.
    leaving = [item for item in context.layout.removed if item.is_local and item.name not in plan.released]
    if not slots and not leaving:
        if observed.get(PodDisruptionBudget, name := f"{context.settings.name}-{names.LOCAL_CHUNKSERVER}"):
            plan.add(Delete(PodDisruptionBudget, name, "there are no local disks"))
        return
    _plan_budget(context, plan)
    identities = match_daemon_ids(observed)
    retired = {name for name, each in identities.items() if each.id in observed.mds.retired}
    blocker = "" if observed.mds.known else f"the MDS is unreachable ({observed.mds.error})"
    # The snapshotclone service is not waited for. An outage of its bucket makes it unready, even with good settings.
    if plan.updating or not all(each.done for name, each in earlier.items() if name != snapshotclone.NAME):
        blocker = "the other daemons must be updated first"
    daemons = chunkserver.daemons_of(context.settings)
    desired = [*map(daemons.workload, slots), *(daemons.removed_workload(context, plan, item) for item in leaving)]
    _plan_chunkservers(context, plan, desired, retired=retired, blocker=blocker)
    _plan_retries(context, plan, [slot for slot in slots if slot.name in retired])
    _plan_creation(context, plan, slots)
    _report(context, plan, slots, identities)


def _plan_chunkservers(
    context: PlanContext, plan: Plan, desired: Sequence[Manifest], *, retired: set[str], blocker: str
) -> None:
    """Plan the StatefulSets of the local chunkservers.

    Args:
        retired: The chunkservers whose disks have been given up. They never recover, so they are not waited for.
        blocker: Why no node may have its turn now, or "".
    """
    observed = context.observed
    nodes = {each["metadata"]["name"]: each["metadata"]["annotations"][names.ANNOTATION_NODE] for each in desired}
    # From its restart until it serves again, a chunkserver is *unrecovered*.
    unrecovered = {
        name: since
        for name in nodes
        if (live := context.workload(name))
        and (since := live.metadata.annotations.get(names.ANNOTATION_RESTARTED))
        and name not in retired
        and not _has_recovered(context, name)
    }
    running = {name for name in nodes if _is_running(context, name)}
    starting = sorted(name for name, since in unrecovered.items() if context.now - parse_time(since) < START_TIMEOUT)
    # `gate` says why no running chunkserver may be restarted now. A recent restart is waited for. After START_TIMEOUT
    # it counts as failed, and stops the rollout only if too many have.
    if starting:
        plan.updating = True
        plan.wait_for(f"{names.abbreviate(starting)} to recover from the restart with new settings")
        gate = f"{starting[0]} must be ready first"
    else:
        gate = _find_failed_restarts(context, {nodes[name] for name in unrecovered}, {nodes[name] for name in running})
    plan_rollout(
        plan,
        "local chunkserver(s)",
        desired,
        observed.objects,
        gate=gate or blocker,
        scheduler=context.scheduler,
        pods=observed.pods_of,
        unknown_state=lambda name: observed.unknown_state_reason(observed.pods_of(name), context.now),
        serving=running,
        independence=Independence(unrecovered, context.now),
    )


def _find_failed_restarts(context: PlanContext, unrecovered_nodes: set[str], running_nodes: set[str]) -> str:
    """Return why earlier restarts keep the next node from its turn, or "" if they do not."""
    observed = context.observed
    usable = {node.name for node in observed.nodes if can_schedule(node, context.settings.storage.pods)}
    usable -= observed.compromised_nodes(context.settings.credentials)
    failed = unrecovered_nodes & usable
    working = (running_nodes & usable) - failed
    # The rollout continues after one failed node, because the fault may be that node's own. It stops even then if the
    # next restart would affect the last node that works.
    if len(failed) >= MAX_FAILED_NODES or (failed and len(working) <= 1):
        return (
            f"those on {names.abbreviate(sorted(failed))} have not recovered from their restart. Revert the "
            "change, repair them, or cordon those nodes to go on without them"
        )
    return ""


def _is_running(context: PlanContext, name: str) -> bool:
    return any(is_up(pod) or containers_ready(pod) for pod in context.observed.pods_of(name))


def _has_recovered(context: PlanContext, name: str) -> bool:
    """Return whether a restarted chunkserver has been ready for a while, and serves all its copysets."""
    observed = context.observed
    workload = observed.get(StatefulSet, name)
    view = observed.view_of(name)
    if workload is None or not is_rolled_out(workload) or view is None or not view.serving:
        return False
    times = filter(None, map(ready_since, observed.pods_of(name)))
    is_stable = any(context.now - since >= CATCH_UP_DELAY for since in times)
    # All copysets of the pool must be healthy, except for those on another disk that is down.
    return is_stable and observed.mds.is_otherwise_healthy(view.pool)


def _plan_budget(context: PlanContext, plan: Plan) -> None:
    """Keep a drain from evicting a local chunkserver before the applications, whose unmounts would then hang."""
    observed = context.observed
    # The budget allows no eviction. It leaves out the chunkservers that no application can be using.
    exempt = []
    for item in observed.existing(chunkserver.NAME):
        if item.is_local and observed.mds.known:
            pool = observed.mds.pool(item.pool)
            node = observed.nodes_by_name.get(item.node)
            # Until the node is cordoned, a volume can be attached at any moment between two reconciles.
            cordoned = node is not None and node.unschedulable
            if pool is None or not pool.volumes or (cordoned and not pool.volumes_attached):
                exempt.append(item.name)
            else:
                # The drain is waiting for the volumes to be detached, which causes no Kubernetes event for the
                # operator.
                plan.polling |= cordoned
    budget = manifests.local_disruption_budget(context.settings, exempt)
    # Without the MDS, the attachments are unknown, so an existing budget stays as it is.
    if observed.mds.known or observed.get(PodDisruptionBudget, budget["metadata"]["name"]) is None:
        plan_objects(plan, [budget], observed.objects)


def _plan_retries(context: PlanContext, plan: Plan, retired: Sequence[Slot]) -> None:
    """Recreate the crashing pods of retired disks. The kubelet would take up to five minutes to try a new disk."""
    for pod in (pod for slot in retired for pod in context.observed.pods_of(slot.name)):
        containers = (*pod.status.init_container_statuses, *pod.status.container_statuses)
        if not pod.is_deleting and any(map(_is_restarting_slowly, containers)):
            why = "its retired disk may have been replaced"
            plan.add(Delete(Pod, pod.name, why, pod.metadata.resource_version))


def _is_restarting_slowly(container: ContainerStatus) -> bool:
    waiting = container.state.waiting
    return container.restart_count >= _SLOW_RESTARTS and waiting is not None and waiting.reason == "CrashLoopBackOff"


def _plan_creation(context: PlanContext, plan: Plan, slots: Sequence[Slot]) -> None:
    """Create each missing pool that has a working disk. The MDS extends the pool to disks that register later."""
    mds = context.observed.mds
    # `status.poolCreated` is set once the default pool exists, and tells the operator that there may be volumes to
    # protect, for example from a deletion of the cluster. No other pool may therefore be created before that one.
    if mds.pool(DEFAULT_POOL) is None:
        return
    working = {view.pool for view in mds.chunkservers if not view.is_unavailable and not view.draining}
    creations: list[CreatePool] = chunkserver.local_pools_of(slots)
    missing = [action for action in creations if action.name in working and not mds.pool(action.name)]
    plan.actions += missing[:MAX_CREATIONS]


def _report(context: PlanContext, plan: Plan, slots: Sequence[Slot], identities: Mapping[str, DaemonIds]) -> None:
    """Set the condition of the local pools, and wait for new disks but not for lost ones."""
    observed = context.observed
    if not observed.mds.known:
        plan.conditions.append(ConditionUpdate(CONDITION, None, "NoMds", observed.mds.error))
        return
    problems: dict[str, str] = {}
    for slot in slots:
        identity = identities.get(slot.name, DaemonIds())
        if problem := _find_problem(context, slot, identity):
            problems.setdefault(slot.disk.pool, f"{slot.disk.path} on {slot.node}: {problem}")
            # A disk for which no ID in the MDS is known yet counts as new.
            if not identity.id and context.now - first_started(context, [slot]) < START_TIMEOUT:
                plan.wait_for("the chunkservers of new local disks to start")
    total = len({slot.disk.pool for slot in slots})
    text = f"{total - len(problems)}/{total} local pools ready"
    if problems:
        text += f" ({'; '.join(list(problems.values())[:MAX_REASONS_SHOWN])})"
    plan.conditions.append(ConditionUpdate(CONDITION, not problems, "NotReady" if problems else "AllReady", text))


def _find_problem(context: PlanContext, slot: Slot, identity: DaemonIds) -> str:
    """Return why a local disk or its pool does not serve, or "" if both do."""
    observed = context.observed
    name = slot.disk.pool
    pool = observed.mds.pool(name)
    if identity.id in observed.mds.retired and observed.view_of(slot.name) is None:
        return "the disk is retired. Replace or empty it, or remove it from spec"
    if not _is_running(context, slot.name):
        return next(filter(None, map(pod_failure, observed.pods_of(slot.name))), "the chunkserver is not ready")
    # A pool that has lost all its copysets gets new ones on the new disk.
    if pool is None or not pool.copysets:
        return f"pool {name} is being created"
    if pool.copysets_healthy == pool.copysets:
        return ""
    # The chunkserver has registered with a new ID, so its disk was exchanged for an empty one.
    if identity.replaces:
        return (
            f"the data is on the previous disk. Put that back, or declare it lost: curve rescue {shell_word(slot.node)}"
        )
    return f"{pool.copysets_healthy} of {pool.copysets} copysets of pool {name} are healthy"
