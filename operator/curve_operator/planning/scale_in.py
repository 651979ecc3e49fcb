"""Remove disks from a cluster: drain them through the MDS, and delete their daemons once the MDS has retired them.

A disk's daemon has a name in Kubernetes and an ID in the MDS. A *view* is the MDS's report on one ID, and
`view.copysets` is the number of its replicas. A disk that is removed from the spec goes through these stages:

1. It keeps running for GRACE_PERIOD, and for as long as `drain_blockers` finds a reason.
2. It is drained. The MDS adds each new replica before it drops the old one, so no data is at risk.
3. The MDS *retires* the empty disk, and never accepts its ID again.
4. `disk_release` deletes its StatefulSet.

The operator records its *own drains* in an annotation of the StatefulSet. If a disk returns to the spec, it cancels
only those, and not the drains of an administrator.

A disk that is exchanged for an empty one registers under a new ID. The old, *replaced* ID is drained too.

A *local* disk belongs to a pool with one replica on one node, so it can be drained only while it works.
"""

from datetime import datetime, timedelta

from curve_kube.objects.workloads import StatefulSet
from curve_operator import names
from curve_operator.model.actions import ConditionUpdate, DeletePool, Plan, SetAdminState
from curve_operator.model.daemon_ids import status_entries
from curve_operator.model.observed import ChunkserverView, ObservedCluster, parse_time
from curve_operator.model.placement import ExistingDaemon
from curve_operator.planning.disk_release import plan_release
from curve_operator.planning.disk_set import DiskSet, RegisteredDisks
from curve_operator.planning.drain_blockers import DrainBlockers
from curve_storage.model.pool_names import is_local_pool
from curve_storage.untrusted import shell_word

GRACE_PERIOD = timedelta(minutes=5)
"""The delay between removing a disk from the spec and starting to drain it.

It allows a typo to be reverted, or a re-registered node to get its labels.
"""


def plan_scale_in(observed: ObservedCluster, disks: DiskSet, now: datetime, plan: Plan) -> list[ExistingDaemon]:
    """Plan drains, their cancellation and daemon deletions. Return the removed daemons that must keep running."""
    blocker = mds_untrusted_reason(observed)
    if blocker:
        running = list(disks.removed)
        plan.removal_messages |= {item.name: f"kept running: {blocker}" for item in running}
        reason = "KeptRunning"
    else:
        planner = _ScaleInPlanner(observed, disks, now, plan)
        planner.cancel_and_replace()
        running = [item for item in disks.removed if not planner.release(item)]
        blocked = [item for item in running if not planner.drain(item)]
        reason = "KeptRunning" if blocked else "Draining"
    if disks.removed:
        places: dict[str, list[str]] = {}
        for item in disks.removed:
            places.setdefault(plan.removal_messages[item.name], []).append(item.location)
        text = "; ".join(f"{names.abbreviate(where)}: {what}" for what, where in places.items())
        plan.conditions.append(ConditionUpdate(disks.condition, True, reason, f"removed from spec: {text}"))
    return running


def mds_untrusted_reason(observed: ObservedCluster) -> str:
    """Return why the MDS's state cannot be used to drain or move disks now, or "" if it can."""
    mds = observed.mds
    status = observed.status
    if observed.deleting:
        return "the cluster is being deleted"
    if not mds.known:
        return f"the MDS is unreachable ({mds.error})"
    # An MDS without a pool may be running on an etcd that started empty.
    if not (mds.pools and status.pool_created and mds.cluster_id and mds.cluster_id == status.cluster_id):
        return "the cluster's pool must be created first"
    return ""


class _ScaleInPlanner:
    """The state of planning one component's scale-in during one reconcile."""

    def __init__(self, observed: ObservedCluster, disks: DiskSet, now: datetime, plan: Plan) -> None:
        self._observed = observed
        self._disks = disks
        self._now = now
        self._plan = plan
        self._status_entries = status_entries(observed)
        self._registered = RegisteredDisks(observed)
        self._blockers = DrainBlockers(observed.mds, disks, self._registered)
        self._own_drains = {item.name: self._read_own_drains(item.name) for item in disks.all}

    def _read_own_drains(self, name: str) -> set[int]:
        workload = self._observed.get(StatefulSet, name)
        text = workload.metadata.annotations.get(names.ANNOTATION_DRAINED, "") if workload else ""
        return {int(word) for word in text.split(",") if word.isdecimal()}

    def cancel_and_replace(self) -> None:
        """Cancel the own drains of disks that are back in the spec, and drain the replaced IDs of all daemons."""
        ids_in_spec = {self._registered.id_of(slot.name) for slot in self._disks.slots}
        for name, own_drains in self._own_drains.items():
            for daemon_id in sorted(own_drains & ids_in_spec):
                self._cancel_drain(name, daemon_id)
            for daemon_id in self._registered.replaced_ids_of(name):
                self._drain_replaced(name, daemon_id)

    def _cancel_drain(self, name: str, daemon_id: int) -> None:
        self._own_drains[name].discard(daemon_id)
        annotation = tuple(sorted(self._own_drains[name]))
        view = self._registered.views.get(daemon_id)
        # If the drain has already ended, the state "" leaves the MDS alone, and only the annotation is updated.
        why = "the disk is back in spec"
        self._plan.add(SetAdminState(daemon_id, "active" if view and view.draining else "", name, annotation, why))

    def _drain_replaced(self, name: str, daemon_id: int) -> None:
        view = self._registered.views.get(daemon_id)
        # Drain the old ID only once it has stopped serving.
        if view is None or view.serving:
            return
        # Nothing can rebuild the replicas of a local disk. It must come back, or be declared lost.
        if is_local_pool(view.pool) and view.copysets:
            return
        # The drain is recorded on the StatefulSet, which must therefore exist.
        if self._observed.get(StatefulSet, name):
            self._drain_or_retire(name, view, f"the disk of {name} has been replaced")

    def release(self, item: ExistingDaemon) -> bool:
        """Plan the deletion of a removed disk's StatefulSet if nothing needs it, and return whether it is planned."""
        return plan_release(self._observed, self._registered, item, self._own_drains[item.name], self._plan)

    def drain(self, item: ExistingDaemon) -> bool:
        """Plan the next step in draining a removed disk. Return False if it is blocked, and tell the user why."""
        view = self._registered.view_of(item.name)
        if view is None:
            self._plan.removal_messages[item.name] = self._explain_unknown_id()
            return False
        # A blocker only keeps a drain from starting, and does not cancel one.
        if not view.draining and (blocker := self._blockers.find(item, view) or self._check_grace_period(item)):
            self._plan.removal_messages[item.name] = f"kept running: {blocker}"
            return False
        # A pool is obsolete if it is empty and no longer in the spec.
        if item.is_local and self._blockers.is_obsolete(item.pool):
            self._delete_local_pool(item)
            return True
        self._drain_or_retire(item.name, view, f"{item.location} was removed from spec")
        return self._report_progress(item, view)

    def _explain_unknown_id(self) -> str:
        text = "kept running: the daemon's ID in the MDS is unknown"
        if self._registered.unmatched:
            daemon_ids = names.abbreviate([str(each.id) for each in self._registered.unmatched])
            text += (
                f". No daemon is known for the IDs {daemon_ids}: start those daemons, or run curve chunkserver "
                "drain for those that are gone"
            )
        return text

    def _check_grace_period(self, item: ExistingDaemon) -> str:
        """Return a message while the disk is in its grace period, and "" afterwards."""
        # The operator itself is replacing these daemons, so there is no mistake in the spec to revert.
        if item.name in self._disks.drain_immediately:
            return ""
        entry = self._status_entries.get(item.name)
        if entry and entry.removed_at and self._now - parse_time(entry.removed_at) >= GRACE_PERIOD:
            return ""
        return f"the drain starts {GRACE_PERIOD.seconds // 60} minutes after the removal, unless the disk is added back"

    def _delete_local_pool(self, item: ExistingDaemon) -> None:
        deletion = DeletePool(item.pool, "it is empty, and its disks were removed from spec")
        # Another disk of the pool may have planned this already.
        if deletion not in self._plan.actions:
            self._plan.add(deletion)
        self._plan.removal_messages[item.name] = "its empty local pool is being deleted"

    def _drain_or_retire(self, name: str, view: ChunkserverView, why: str) -> None:
        """Start the drain of an ID, or retire it if it has been drained and the MDS will not do so."""
        if not view.draining:
            self._own_drains[name].add(view.id)
            annotation = tuple(sorted(self._own_drains[name]))
            self._plan.add(SetAdminState(view.id, "draining", name, annotation, why))
        # The MDS retires a drained disk itself only if it is online. None leaves the annotation as it is.
        elif not view.online and self._is_certainly_empty(view):
            self._plan.add(SetAdminState(view.id, "retired", name, None, f"{why}, and it is empty"))

    def _is_certainly_empty(self, view: ChunkserverView) -> bool:
        """Return whether a disk has no replicas, and none can be moving to it unnoticed.

        Only leaders report the members of copysets, so every copyset of the disk's pool must have a leader.
        """
        if view.copysets:
            return False
        mds = self._observed.mds
        # An *available* copyset has a leader, but the MDS reports their number only for the whole cluster.
        if mds.copysets_available == mds.copysets:
            return True
        # The copysets without a leader may all be in other pools. For a pool, the MDS reports only the number of
        # *healthy* copysets, which is a stricter test.
        pool = mds.pool(view.pool)
        return pool is None or pool.copysets_healthy == pool.copysets

    def _report_progress(self, item: ExistingDaemon, view: ChunkserverView) -> bool:
        """Describe a running drain. Return False if it is stuck, because the other disks cannot take its replicas."""
        shortage = self._blockers.shortages[item.pool]
        is_stuck = bool(view.copysets and shortage)
        text = f"daemon ID {view.id} is draining, {view.copysets} copysets are left"
        if is_stuck:
            text += f", but {shortage}"
        elif view.draining and not view.copysets:
            text += f" (if this persists: curve chunkserver retire {shell_word(view.id)})"
        self._plan.removal_messages[item.name] = text
        # Waiting marks the cluster as still progressing. A local disk's drain is left out while it is stuck, because
        # that can last for weeks if the disk is lost.
        if not item.is_local:
            self._plan.wait_for(f"{item.location} to be drained")
        elif not is_stuck:
            self._plan.wait_for("the removed local disks to be drained")
        return not is_stuck
