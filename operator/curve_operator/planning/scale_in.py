"""Disks that leave: drained through the MDS, and their daemons removed once it has retired them. Pure.

A drain adds a copy before it drops one, and the MDS retires only what holds none: data are safe by that. What is
decided here is whether a drain may begin, since its end cannot be taken back."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta

from curve_operator import names
from curve_operator.model.actions import CreatePool, Delete, Finding, Plan, SetAdminState
from curve_operator.model.daemon_ids import Identity, identities, recorded
from curve_operator.model.observed import ChunkserverView, Observed, PoolView, moment, ready_replicas
from curve_operator.model.placement import Existing, Slot
from curve_storage.units import format_size

GRACE = timedelta(minutes=5)
"""To take back a typo, and for a node that has registered anew to get its labels."""
FULLEST = 0.9
"""Of the disks that stay, after the drain."""


@dataclass(frozen=True)
class Disks:
    """Of one role. condition: that tells of the removed ones. pool: as it is wanted; None: the role is not.

    missing_nodes: named in the resource, and unknown to Kubernetes. at_once: not removed by an edit."""

    condition: str
    slots: Sequence[Slot]
    removed: Sequence[Existing]
    pool: CreatePool | None
    missing_nodes: Sequence[str] = ()
    at_once: Container[str] = ()


def plan_scale_in(observed: Observed, disks: Disks, now: datetime, plan: Plan) -> list[Existing]:
    """Plans drains, their reversal and the removal of daemons. Returns the removed ones that must run on."""
    doubt = doubt_of(observed)
    if doubt:
        kept = list(disks.removed)
        plan.leaving |= {item.name: f"kept running: {doubt}" for item in kept}
        reason = "KeptRunning"
    else:
        this = _Round(observed, disks, now, plan)
        this.plan_staying()
        kept = [item for item in disks.removed if not this.release(item)]
        held = [item for item in kept if not this.drain(item)]
        reason = "KeptRunning" if held else "Draining"
    if disks.removed:
        places: dict[str, list[str]] = {}
        for item in disks.removed:
            places.setdefault(plan.leaving[item.name], []).append(f"{item.path} on {item.node}")
        text = "; ".join(f"{names.some(where)}: {what}" for what, where in places.items())
        plan.findings.append(Finding(disks.condition, True, reason, f"no longer wanted: {text}"))
    return kept


def doubt_of(observed: Observed) -> str:
    """Why nothing may be done; empty: the MDS's word counts."""
    mds, status = observed.mds, observed.status
    if observed.deleting:
        return "the cluster is being deleted"
    if not mds.known:
        return f"the MDS must answer first ({mds.error})"
    # without a pool this may be an MDS whose etcd has come up empty
    if not (mds.pools and status.get("poolCreated") and mds.cluster_id and mds.cluster_id == status.get("clusterId")):
        return "the cluster must have its pool first"
    return ""


def no_room(capacities: Mapping[str, int], pool: PoolView, zones: int) -> str:
    """What lacks when disks of so many bytes, by zone, are to hold the pool's data; empty: nothing."""
    most = (pool.replicas - zones + 1) * pool.used
    if sum(min(int(size * FULLEST), most) for size in capacities.values()) >= pool.replicas * pool.used:
        return ""
    return f"no room for {pool.replicas} copies of {format_size(pool.used)} in {zones} zones"


class _Round:
    def __init__(self, observed: Observed, disks: Disks, now: datetime, plan: Plan) -> None:
        self._observed, self._disks, self._now, self._plan = observed, disks, now, plan
        self._identities = identities(observed)
        self._recorded = recorded(observed)
        self._views = {item.id: item for item in observed.mds.chunkservers}
        claimed = {each for item in self._identities.values() for each in (item.id, *item.replaces)}
        self._strangers = [item for item in self._views.values() if item.id not in claimed]
        self._marks = {item.name: self._marked(item.name) for item in _all(disks)}
        self._shortage = self._what_lacks() if disks.removed else ""

    def plan_staying(self) -> None:
        """Takes back our own drains of what is wanted again, and empties what a new disk has replaced."""
        wanted = {self._identity(slot.name).id for slot in self._disks.slots}
        for name, marks in self._marks.items():
            for number in sorted(marks & wanted):
                marks.discard(number)
                view = self._views.get(number)
                left, why = tuple(sorted(marks)), "its disk is wanted again"
                self._plan.add(SetAdminState(number, "active" if view and view.draining else "", name, left, why))
            for number in self._identity(name).replaces:
                view = self._views.get(number)
                if view is not None and not view.serving and self._observed.get("StatefulSet", name):
                    self._empty(name, view, f"a new disk has taken its place in {name}")

    def release(self, item: Existing) -> bool:
        """Removes the daemon if the MDS has no use for it. Its data stay where they are."""
        identity, workload = self._identity(item.name), self._observed.get("StatefulSet", item.name)
        assert workload is not None
        if identity.replaces:
            return False
        if identity.id in self._observed.mds.retired:
            # it may have been emptied since, and have registered anew
            if any(each.id > identity.id and each.zone in (item.zone, item.joins) for each in self._strangers):
                return False
            why = f"the MDS has retired number {identity.id}"
        elif not identity.id and not self._strangers and not ready_replicas(workload):
            why = "it does not run, and all that the MDS knows are other daemons"
        else:
            return False
        if any(each.draining and each.id in self._marks[item.name] for each in self._views.values()):
            return False  # its note is needed to take that drain back
        # the StatefulSet last: by it the next round knows what is left to do
        if self._observed.get("ConfigMap", item.name):
            self._plan.add(Delete("v1", "ConfigMap", item.name, why))
        self._plan.add(Delete("apps/v1", "StatefulSet", item.name, why))
        self._plan.leaving[item.name] = f"released, since {why}"
        self._plan.released.add(item.name)
        return True

    def drain(self, item: Existing) -> bool:
        """False: it is held, and `plan.leaving` says by what."""
        view = self._views.get(self._identity(item.name).id)
        if view is None:
            self._plan.leaving[item.name] = self._unknown()
            return False
        hold = "" if view.draining else self._hold(item, view)
        if hold:
            self._plan.leaving[item.name] = f"kept running: {hold}"
            return False
        self._empty(item.name, view, f"{item.path} on {item.node} is no longer wanted")
        text = f"number {view.id} is drained, {view.copysets} copysets are left"
        stuck = bool(view.copysets and self._shortage)
        if stuck:
            text += f", but {self._shortage}"
        elif view.draining and not view.copysets:
            text += f" (if it stays so: curve chunkserver retire {view.id})"
        self._plan.leaving[item.name] = text
        self._plan.wait(f"{item.path} on {item.node} to be drained")
        return not stuck

    def _empty(self, name: str, view: ChunkserverView, why: str) -> None:
        mds = self._observed.mds
        if not view.draining:
            self._marks[name].add(view.id)
            self._plan.add(SetAdminState(view.id, "draining", name, tuple(sorted(self._marks[name])), why))
        elif not view.copysets and not view.online and mds.copysets_available == mds.copysets:
            # The MDS does not by itself retire a disk that it has given up for its failures. A copyset without a
            # leader may be on its way there, unknown to the MDS.
            self._plan.add(SetAdminState(view.id, "retired", name, None, f"{why}, and it is empty"))

    def _hold(self, item: Existing, view: ChunkserverView) -> str:
        """Why its drain must not begin; empty: it may."""
        if view.online or view.copysets:
            if view.online and view.silent:
                return "it is silent, and is drained when it is back or counts as lost"
            new = [slot for slot in self._disks.slots if slot.node == item.node and not self._identity(slot.name).id]
            if new:
                return (
                    f"{new[0].disk.path} on that node must start first. If that is the same disk by another name, "
                    f"put the old name back, or hand the disk over: kubectl delete sts,cm {item.name}"
                )
            used = {each.node for each in _all(self._disks)}
            if missing := [node for node in self._disks.missing_nodes if node not in used]:
                return f"spec names the node {missing[0]}, which does not exist: correct that first"
            if self._shortage:
                return self._shortage
        since = self._recorded.get(item.name, {}).get("removedAt")
        if item.name not in self._disks.at_once and (not since or self._now - moment(since) < GRACE):
            return f"the drain begins {GRACE.seconds // 60} minutes after the removal, unless it is put back"
        return ""

    def _what_lacks(self) -> str:
        """Why the disks in the resource cannot hold all copies as safely as now; empty: they can."""
        wanted, mds = self._disks.pool, self._observed.mds
        pool = mds.pool(wanted.name) if wanted else None
        todo = "put it back, or add disks or nodes"
        if wanted is None or pool is None:
            views = [self._views.get(self._identity(item.name).id) for item in self._disks.removed]
            return "spec has no pool for its copysets: put it back" if any(v and v.copysets for v in views) else ""
        staying = [
            (slot.node, view)
            for slot in self._disks.slots
            if (view := self._views.get(self._identity(slot.name).id)) and view.takes_copies
        ]
        room: Counter[str] = Counter()
        for _, view in staying:
            room[view.zone] += view.capacity
        if len(staying) < pool.replicas or len(room) < wanted.zones:
            return (
                f"pool {pool.name} needs {pool.replicas} disks in {wanted.zones} zones, and {len(staying)} in "
                f"{len(room)} would be left to serve: {todo}"
            )
        # disks of one node may stand in several zones
        nodes = len({node for node, _ in staying})
        if nodes < min(pool.replicas, len({each.node for each in _all(self._disks) if self._identity(each.name).id})):
            return f"{pool.replicas} copies would share {nodes} node(s): {todo}"
        lack = no_room(room, pool, wanted.zones)
        return lack and f"the other disks have {lack}: {todo}"

    def _unknown(self) -> str:
        text = "kept running: it is not known which of the MDS's numbers is its own"
        if self._strangers:
            numbers = names.some([str(each.id) for each in self._strangers])
            text += f". No daemon is known of {numbers}: start them, or curve chunkserver drain those that are gone"
        return text

    def _identity(self, name: str) -> Identity:
        return self._identities.get(name, Identity())

    def _marked(self, name: str) -> set[int]:
        metadata = (self._observed.get("StatefulSet", name) or {}).get("metadata") or {}
        text = (metadata.get("annotations") or {}).get(names.ANNOTATION_DRAINED, "")
        return {int(word) for word in text.split(",") if word.isdecimal()}


def _all(disks: Disks) -> list[Slot | Existing]:
    return [*disks.slots, *disks.removed]
