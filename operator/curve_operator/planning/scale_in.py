"""Remove disks from a cluster: drain them through the MDS, and delete their daemons once the MDS has retired them.

A drain adds each new replica before it drops the old one, and the MDS retires only disks without replicas, so no data
is at risk. This module decides whether a drain may start, because retirement cannot be undone.

A disk's daemon is known by name in Kubernetes and by ID in the MDS (see `model.daemon_ids`). A view is the MDS's report
on one ID, and a copyset is a Raft group of which the disk holds one replica.

A disk that is removed from the spec goes through these stages:

1. It keeps running for GRACE_PERIOD, and for as long as `_drain_blocker` finds a reason.
2. It is drained. The operator records the ID in an annotation of the StatefulSet. If the disk returns to the spec, it
   cancels only such drains of its own, and not those of an administrator.
3. The MDS *retires* the empty disk, and never accepts its ID again.
4. The operator *releases* it, which means that it deletes the StatefulSet.

A disk that was exchanged for an empty one leaves its old ID behind, in `DaemonIds.replaces`. That is drained too.

A *slot* is a disk that the spec asks for. A *local* disk belongs to a pool that has one replica and lies on one node.
Its data can move only to another disk of that node, and only while the disk itself works.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta

from curve_kube.objects.core import ConfigMap
from curve_kube.objects.storage import PersistentVolumeClaim
from curve_kube.objects.workloads import StatefulSet
from curve_operator import names
from curve_operator.model.actions import ConditionUpdate, CreatePool, Delete, DeletePool, Plan, SetAdminState
from curve_operator.model.daemon_ids import DaemonIds, match_daemon_ids, status_entries
from curve_operator.model.observed import (
    ChunkserverView,
    ObservedCluster,
    parse_time,
    ready_replicas,
)
from curve_operator.model.placement import ExistingDaemon, Slot
from curve_operator.planning.pool_shortage import RemainingDisk, find_local_obstacle, find_shortage
from curve_storage.model.pool_names import is_local_pool
from curve_storage.untrusted import shell_word

GRACE_PERIOD = timedelta(minutes=5)
"""The delay between removing a disk from the spec and starting to drain it.

It allows a typo to be reverted, or a re-registered node to get its labels.
"""


@dataclass(frozen=True)
class DiskSet:
    """The desired and removed disks of the chunkservers or the metaservers.

    Attributes:
        condition: The type of the condition that reports the removed disks.
        pools: The desired pools.
        missing_nodes: Nodes that the spec lists but that do not exist.
        drain_immediately: Daemons that the operator itself replaces, so that no grace period applies.
    """

    condition: str
    slots: Sequence[Slot]
    removed: Sequence[ExistingDaemon]
    pools: Sequence[CreatePool]
    missing_nodes: Sequence[str] = ()
    drain_immediately: Container[str] = ()


def plan_scale_in(observed: ObservedCluster, disks: DiskSet, now: datetime, plan: Plan) -> list[ExistingDaemon]:
    """Plan drains, their cancellation and daemon deletions. Return the removed daemons that must keep running."""
    blocker = mds_untrusted_reason(observed)
    if blocker:
        running = list(disks.removed)
        plan.removal_messages |= {item.name: f"kept running: {blocker}" for item in running}
        reason = "KeptRunning"
    else:
        planner = _ScaleInPlanner(observed, disks, now, plan)
        planner.plan_staying()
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
        self._identities = match_daemon_ids(observed)
        self._recorded = status_entries(observed)
        self._views = {item.id: item for item in observed.mds.chunkservers}
        claimed = {each for item in self._identities.values() for each in (item.id, *item.replaces)}
        # These IDs belong to no known daemon. Any daemon whose ID is unknown may be one of them.
        self._unmatched = [item for item in self._views.values() if item.id not in claimed]
        self._own_drains = {item.name: self._recorded_drains(item.name) for item in _all(disks)}
        self._shortages = {pool: self._find_shortage(pool) for pool in {item.pool for item in disks.removed}}

    def plan_staying(self) -> None:
        """Cancel the operator's drains of disks that are back in the spec, and drain disks that have been replaced."""
        desired = {self._identity(slot.name).id for slot in self._disks.slots}
        for name, drained_ids in self._own_drains.items():
            for daemon_id in sorted(drained_ids & desired):
                drained_ids.discard(daemon_id)
                view = self._views.get(daemon_id)
                left = tuple(sorted(drained_ids))
                why = "the disk is back in spec"
                # The empty state only updates the annotation, because there is no drain left to cancel.
                self._plan.add(SetAdminState(daemon_id, "active" if view and view.draining else "", name, left, why))
            for daemon_id in self._identity(name).replaces:
                view = self._views.get(daemon_id)
                # Nothing can rebuild the replicas of a local disk. It must come back, or its pool must be abandoned.
                if view is None or (is_local_pool(view.pool) and view.copysets):
                    continue
                # Drain the old ID only once it has stopped serving. The drain is recorded on the StatefulSet, which
                # must therefore exist.
                if not view.serving and self._observed.get(StatefulSet, name):
                    self._empty(name, view, f"the disk of {name} has been replaced")

    def release(self, item: ExistingDaemon) -> bool:
        """Plan the deletion of a removed disk's StatefulSet if the MDS no longer needs it, and return whether it did.

        The data stays on a node's disk. A PVC is deleted, but only if the MDS has retired its daemon.
        """
        identity = self._identity(item.name)
        workload = self._observed.get(StatefulSet, item.name)
        assert workload is not None
        # The StatefulSet is still needed to drain the disks that this one has replaced.
        if identity.replaces:
            return False
        if identity.id in self._observed.mds.retired:
            # The disk may have been emptied since, and have registered again. Its new ID would be a higher one in the
            # same zone that belongs to no known daemon.
            if any(each.id > identity.id and each.zone in (item.zone, item.target_zone) for each in self._unmatched):
                return False
            why = f"the MDS has retired daemon ID {identity.id}"
        elif not identity.id and not self._unmatched and not ready_replicas(workload):
            why = "the daemon is not running and every ID in the MDS belongs to another daemon"
        else:
            return False
        if any(each.draining and each.id in self._own_drains[item.name] for each in self._views.values()):
            # The StatefulSet's annotation is still needed to cancel that drain.
            return False
        if workload.spec.volume_claim_templates:
            if identity.id in self._observed.mds.retired:
                # Kubernetes keeps the PVC until the pod is gone.
                self._plan.add(Delete(PersistentVolumeClaim, names.data_claim(item.name), why))
            else:
                why += ". The PVC is kept: delete it if it holds no data"
        # Delete the StatefulSet last, because it is how the next reconcile finds unfinished work.
        if self._observed.get(ConfigMap, item.name):
            self._plan.add(Delete(ConfigMap, item.name, why))
        self._plan.add(Delete(StatefulSet, item.name, why))
        self._plan.removal_messages[item.name] = f"released because {why}"
        self._plan.released.add(item.name)
        return True

    def drain(self, item: ExistingDaemon) -> bool:
        """Plan the next step in draining a disk that was removed from the spec.

        Return False if the drain is blocked; `plan.removal_messages` then says why.
        """
        view = self._views.get(self._identity(item.name).id)
        if view is None:
            self._plan.removal_messages[item.name] = self._unknown_id_message()
            return False
        # The blockers only keep a drain from starting.
        blocker = "" if view.draining else self._drain_blocker(item, view)
        if blocker:
            self._plan.removal_messages[item.name] = f"kept running: {blocker}"
            return False
        if item.is_local and self._is_obsolete(item.pool):
            deletion = DeletePool(item.pool, "it is empty, and its disks were removed from spec")
            if deletion not in self._plan.actions:
                self._plan.add(deletion)
            self._plan.removal_messages[item.name] = "its empty local pool is being deleted"
            return True
        self._empty(item.name, view, f"{item.location} was removed from spec")
        text = f"daemon ID {view.id} is draining, {view.copysets} copysets are left"
        # A drain that has begun is not cancelled by a later shortage, which is only reported.
        stuck = bool(view.copysets and self._shortages[item.pool])
        if stuck:
            text += f", but {self._shortages[item.pool]}"
        elif view.draining and not view.copysets:
            text += f" (if this persists: curve chunkserver retire {shell_word(view.id)})"
        self._plan.removal_messages[item.name] = text
        # Waiting marks the cluster as still progressing. A local disk's drain is left out while it is stuck, because
        # that can last for weeks if the disk is lost.
        if not item.is_local:
            self._plan.wait_for(f"{item.location} to be drained")
        elif not stuck:
            self._plan.wait_for("the removed local disks to be drained")
        return not stuck

    def _is_obsolete(self, name: str) -> bool:
        """Return whether a pool exists although it has no volumes and is no longer desired."""
        pool = self._observed.mds.pool(name)
        is_empty = pool is not None and not pool.volumes and not pool.allocated
        return is_empty and all(each.name != name for each in self._disks.pools)

    def _empty(self, name: str, view: ChunkserverView, why: str) -> None:
        """Plan the next step in emptying a disk: start its drain, or retire it if it is offline and empty."""
        mds = self._observed.mds
        pool = mds.pool(view.pool)
        # Only leaders report a copyset's members, so one without a leader may be moving to this disk unnoticed.
        are_members_known = (
            mds.copysets_available == mds.copysets or pool is None or pool.copysets_healthy == pool.copysets
        )
        if not view.draining:
            self._own_drains[name].add(view.id)
            self._plan.add(SetAdminState(view.id, "draining", name, tuple(sorted(self._own_drains[name])), why))
        elif not view.copysets and not view.online and are_members_known:
            # The MDS retires a drained disk itself, unless the disk has failed. The operator does it in that case.
            self._plan.add(SetAdminState(view.id, "retired", name, None, f"{why}, and it is empty"))

    def _drain_blocker(self, item: ExistingDaemon, view: ChunkserverView) -> str:
        """Return why the daemon's drain must not start, or "" if it may."""
        # A disk that is offline and empty contributes nothing, so only the grace period applies to it.
        if view.online or view.copysets:
            shortage = self._shortages[item.pool]
            if item.is_local and shortage:
                return shortage
            if view.online and view.missed_heartbeats:
                return "the daemon has missed heartbeats, and will be drained when it recovers or is declared offline"
            if reason := self._find_possible_typo(item) or shortage:
                return reason
        removed_at = self._recorded[item.name].removed_at if item.name in self._recorded else ""
        is_grace_over = bool(removed_at) and self._now - parse_time(removed_at) >= GRACE_PERIOD
        if is_grace_over or item.name in self._disks.drain_immediately:
            return ""
        return f"the drain starts {GRACE_PERIOD.seconds // 60} minutes after the removal, unless the disk is added back"

    def _find_possible_typo(self, item: ExistingDaemon) -> str:
        """Return why a disk's removal may only be a change of its path or of its node's name in the spec, or ""."""
        # A new disk on the same node that has not registered may be this very disk under another path.
        new = [
            slot
            for slot in self._disks.slots
            if (slot.node, slot.is_local) == (item.node, item.is_local) and not self._identity(slot.name).id
        ]
        if new and item.node:
            return (
                f"{new[0].disk.path} on that node must start first. If that is the same disk by another name, "
                f"restore the old name, or hand the disk over: kubectl delete sts,cm {shell_word(item.name)}"
            )
        # A misspelled node name looks like the removal of one node and the addition of one that does not exist. A
        # missing node that still has a daemon did exist once, so its name is no such mistake.
        used = {each.node for each in _all(self._disks)}
        if missing := [node for node in self._disks.missing_nodes if node not in used]:
            return f"spec names the node {missing[0]}, which does not exist: correct that first"
        return ""

    def _find_shortage(self, name: str) -> str:
        """Return why a pool's remaining disks cannot hold all replicas as safely as now, or "" if they can."""
        desired = next((each for each in self._disks.pools if each.name == name), None)
        if (pool := self._observed.mds.pool(name)) is None:
            return ""
        if is_local_pool(name):
            if self._is_obsolete(name):
                return ""
            if obstacle := find_local_obstacle(pool, self._views.values(), is_desired=desired is not None):
                return obstacle
        slots = [slot for slot in self._disks.slots if slot.disk.pool == name]
        remaining = [
            RemainingDisk(slot.node or slot.name, view)
            for slot in slots
            if (view := self._views.get(self._identity(slot.name).id)) and view.accepts_replicas
        ]
        members: list[Slot | ExistingDaemon] = [*slots, *(item for item in self._disks.removed if item.pool == name)]
        nodes_now = len({each.node for each in members if self._identity(each.name).id})
        return find_shortage(pool, desired, remaining, nodes_now=nodes_now)

    def _unknown_id_message(self) -> str:
        text = "kept running: the daemon's ID in the MDS is unknown"
        if self._unmatched:
            daemon_ids = names.abbreviate([str(each.id) for each in self._unmatched])
            text += (
                f". No daemon is known for the IDs {daemon_ids}: start those daemons, or run curve chunkserver "
                "drain for those that are gone"
            )
        return text

    def _identity(self, name: str) -> DaemonIds:
        return self._identities.get(name, DaemonIds())

    def _recorded_drains(self, name: str) -> set[int]:
        """Return the IDs that the operator has recorded as draining on this StatefulSet."""
        workload = self._observed.get(StatefulSet, name)
        text = workload.metadata.annotations.get(names.ANNOTATION_DRAINED, "") if workload else ""
        return {int(word) for word in text.split(",") if word.isdecimal()}


def _all(disks: DiskSet) -> list[Slot | ExistingDaemon]:
    return [*disks.slots, *disks.removed]
