"""Bring the stored list of etcd members up to date with etcd's replies and the state of the pods."""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from functools import cached_property

from curve_operator import names
from curve_operator.etcd import member_list as rosters
from curve_operator.etcd.member_list import Former, Member, Roster
from curve_operator.etcd.placement import Sites, sites
from curve_operator.model.etcd_status import CORRUPT
from curve_operator.model.observed import Observed, moment, ready_replicas
from curve_operator.model.placement import Layout, Node
from curve_operator.model.settings import Settings
from curve_operator.planning import downgrade_guard

SHUNNED = timedelta(hours=1)
"""How long a node is avoided after a new member failed to join on it."""
FORGOTTEN = timedelta(days=30)
"""How long to track a former member's directory on a node that no longer exists in Kubernetes."""
EMPTIED = "cannot fetch cluster info from peer urls"
"""Part of the termination message of a member that has no data and is not allowed to join."""


@dataclass(frozen=True)
class Scene:
    """The inputs of every decision about etcd members."""

    settings: Settings
    observed: Observed
    where: Layout
    now: datetime

    @cached_property
    def sites(self) -> Sites:
        return sites(self.settings.etcd, self.observed.nodes, self.where.etcd_candidates)

    @property
    def pinned(self) -> bool:
        """Whether the members store their data in host directories rather than on PVCs."""
        return self.settings.etcd.claim is None

    def node_of(self, member: Member) -> Node | None:
        placed = ((pod.get("spec") or {}).get("nodeName", "") for pod in self.observed.pods_of(member.name))
        return self.sites.nodes.get(member.node or next(placed, ""))

    def ready(self, member: Member) -> bool:
        return ready_replicas(self.observed.get("StatefulSet", member.name)) > 0

    def heard(self, member: Member) -> bool:
        """Return whether the member's pod is ready, or the member responds and its node is ready."""
        node = self.node_of(member)
        return self.ready(member) or (member.name in self.observed.etcd.answers and node is not None and node.ready)

    def emptied(self, member: Member) -> bool:
        """Return whether the member has run before and cannot restart because its data is gone."""
        pods = [] if member.start or member.name in self.observed.etcd.answers else self.observed.pods_of(member.name)
        for container in (one for pod in pods for one in (pod.get("status") or {}).get("containerStatuses") or ()):
            state = container.get("state") or {}
            ended = state.get("terminated") or (container.get("lastState") or {}).get("terminated") or {}
            if "running" not in state and EMPTIED in str(ended.get("message")):
                return True
        return False


def current(scene: Scene) -> Roster:
    """Return the up-to-date member list.

    It has no members if etcd is external, or while no node can hold the initial members.
    """
    settings, observed = scene.settings, scene.observed
    if settings.etcd.external:
        return Roster()
    roster = rosters.recalled(settings, observed)
    # A resource restored from a backup has no status, and may be created before its StatefulSets.
    has_run = any(each.seen for each in roster.members) and rosters.told(settings) in ("", roster.told)
    if not roster.members or not (observed.status.get("poolCreated") or observed.workloads("etcd") or has_run):
        return _first(scene, roster)
    if not (observed.status.get("poolCreated") or observed.cluster_id or rosters.stored(settings, observed)):
        roster = _unfinished(scene, roster)
    if observed.etcd.known:
        roster = _as_listed(scene, roster)
    roster = replace(
        roster,
        members=tuple(_timed(scene, roster, each) for each in roster.members),
        former=_former(scene, roster),
        shunned={node: when for node, when in roster.shunned.items() if scene.now - when < SHUNNED},
        inherited=_inherited(scene, roster),
    )
    roster = replace(roster, lost_since=(roster.lost_since or scene.now) if _lost(scene, roster) else None)
    confirmed = roster.lost_since and settings.etcd.anew == rosters.confirmation(settings, roster)
    return _anew(scene, roster) if confirmed else roster


def _inherited(scene: Scene, roster: Roster) -> bool:
    """Return whether the members must stay as they are, so that an older operator can take over again.

    Members created by an older operator do not read the member list. Once any member has been replaced, there is
    nothing left to preserve.
    """
    settings, observed = scene.settings, scene.observed
    containers = (item["spec"]["template"]["spec"]["containers"][0] for item in observed.workloads("etcd"))
    older = roster.inherited or not all(each.get("env") for each in containers)
    first = {settings.etcd_member(index) for index in range(settings.etcd.count)}
    return older and set(roster.names) == first and downgrade_guard.may_be_open(observed)


def _first(scene: Scene, before: Roster) -> Roster:
    """Return the initial members.

    Members listed in the `etcd-members` annotation must not bootstrap a cluster: on the wrong node they would create an
    empty one.
    """
    settings = scene.settings
    members = [Member(f"{settings.etcd_service}-{suffix}", node) for suffix, node in settings.etcd.earlier]
    if not members:
        nodes = scene.where.etcd_nodes if scene.pinned else ("",) * settings.etcd.count
        members = [Member(settings.etcd_member(index), node, "new") for index, node in enumerate(nodes)]
    told, old = rosters.told(settings), list(before.former)
    if told and told != before.told:
        old += [Former(each.name, each.node, scene.now, kept=True) for each in before.members]
    former = tuple(one for one in old if all(one.name != each.name for each in members))
    return Roster(tuple(members), former, told=told)


def _unfinished(scene: Scene, roster: Roster) -> Roster:
    """Return the initial members if the bootstrap was interrupted before all were created or had started."""
    first = _first(scene, roster)
    return first if set(roster.names) <= set(first.names) else roster


def _as_listed(scene: Scene, roster: Roster) -> Roster:
    """Update the member list to match the membership that etcd reports."""
    listed = {each.name: each for each in scene.observed.etcd.members}
    gone = [each for each in roster.members if each.name not in listed]
    members = [each for each in roster.members if each.name in listed]
    members += [Member(name, start="existing", votes=False) for name in listed if name not in roster.names]
    for index, member in enumerate(members):
        seen = listed[member.name]
        if not seen.learner and not member.votes:
            member = replace(member, votes=True, voting_since=scene.now, down_since=None)
        member = replace(member, votes=not seen.learner, start="" if seen.started else "existing", seen=seen.started)
        if scene.pinned and not member.node:
            workload = scene.observed.get("StatefulSet", member.name) or {"metadata": {}}
            node = (workload["metadata"].get("annotations") or {}).get(names.ANNOTATION_NODE, "")
            others = [each.node for each in members if each.name != member.name]
            member = replace(member, node=node or ("" if seen.started else scene.sites.best(others, roster.shunned)))
        members[index] = member
    former = [each for each in roster.former if each.name not in listed]
    former += [Former(each.name, each.node, scene.now, kept=each.votes and not each.seen) for each in gone]
    failed = {each.node: scene.now for each in gone if each.node and not each.votes}
    return replace(roster, members=tuple(members), former=tuple(former), shunned={**roster.shunned, **failed})


def _timed(scene: Scene, roster: Roster, member: Member) -> Member:
    """Update `down_since` for one member.

    Downtime does not count while etcd has no quorum, so that after a power failure every member gets the full timeout
    to return.
    """
    view, node, ready = scene.observed.etcd, scene.node_of(member), scene.ready(member)
    if ready and not view.known:
        member = replace(member, start="")
    others = all(scene.heard(each) for each in roster.members if each is not member)
    needed = not others or len(roster.voters) < scene.settings.etcd.count
    # A member keeps serving when only its kubelet has failed.
    there = scene.heard(member) or (needed and member.name in view.answers)
    if (there and member.votes) or not view.known:
        return replace(member, down_since=None, cordoned=False)
    cordoned = node is not None and node.unschedulable
    # The pod is pending until the node with its volume is schedulable, and that node is unknown.
    if not scene.pinned and node is None:
        cordoned = any(each.unschedulable for each in scene.observed.nodes)
    since = member.down_since if cordoned == member.cordoned else None
    since = min(max(since, _majority_since(scene, roster) or since), scene.now) if since else scene.now
    return replace(member, down_since=since, cordoned=cordoned)


def _majority_since(scene: Scene, roster: Roster) -> datetime | None:
    """Return when the current quorum formed, based on the start times of the containers.

    The operator cannot rely on its own observations, because it may have been down or paused too.
    """
    starts = sorted(
        moment(started)
        for each in roster.voters
        if each.name in scene.observed.etcd.answers
        for pod in scene.observed.pods_of(each.name)
        for container in (pod.get("status") or {}).get("containerStatuses") or ()
        if container["name"] == "etcd"
        and (started := ((container.get("state") or {}).get("running") or {}).get("startedAt"))
    )
    last = len(roster.voters) // 2
    return starts[last] if last < len(starts) else None


def _former(scene: Scene, roster: Roster) -> tuple[Former, ...]:
    """Return the former members that still have data or a StatefulSet.

    An etcd StatefulSet that is not in the member list is added, so that it is stopped and its data is kept.
    """
    observed, found = scene.observed, []
    for each in roster.former:
        job = (observed.get("Job", rosters.wipe_job(each.name)) or {}).get("status") or {}
        unknown = each.node not in scene.sites.nodes and scene.now - each.since > FORGOTTEN
        has_data = (
            not job.get("succeeded") and not unknown if each.node else rosters.claim(each.name) in observed.claims
        )
        if has_data or observed.get("StatefulSet", each.name):
            found.append(each)
    known = {*roster.names, *(each.name for each in found)}
    for metadata in (item["metadata"] for item in observed.workloads("etcd")):
        if metadata["name"] not in known:
            node = (metadata.get("annotations") or {}).get(names.ANNOTATION_NODE, "")
            found.append(Former(metadata["name"], node, scene.now, kept=True))
    return tuple(found)


def _lost(scene: Scene, roster: Roster) -> bool:
    """Return whether etcd has run before and now has no working quorum."""
    view = scene.observed.etcd
    serves = view.known and all(kind != CORRUPT for _, kind in view.alarms)
    begun = bool(roster.origin) or any(each.start != "new" for each in roster.members)
    return begun and not serves and 2 * sum(map(scene.ready, roster.voters)) <= len(roster.voters)


def _anew(scene: Scene, roster: Roster) -> Roster:
    """Replace all members with new, empty ones and keep the old data. Do nothing if no node is usable."""
    settings = scene.settings
    members: list[Member] = []
    for index in range(settings.etcd.count):
        node = scene.sites.best([each.node for each in members]) if scene.pinned else ""
        if scene.pinned and not node:
            return roster
        members.append(Member(rosters.new_name(settings, f"{settings.etcd.anew}{index}"), node, "new"))
    old = [*roster.former, *(Former(each.name, each.node, scene.now) for each in roster.members)]
    former = tuple(replace(one, kept=True) for one in old if all(one.name != each.name for each in members))
    return Roster(tuple(members), former, origin=settings.etcd.anew, told=roster.told)
