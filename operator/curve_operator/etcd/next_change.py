"""Choose the next change to etcd, at most one for each reconcile.

The choice is derived from the current state every time, so the operator can be stopped at any point. A lost member is
removed before its replacement is added, because etcd adds no member while one is missing. A healthy member is removed
only after its replacement votes. New members join as learners, which do not count towards the quorum until they have
caught up.
"""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import NamedTuple

from curve_operator.etcd.member_list import Member, Roster, new_name
from curve_operator.etcd.member_sync import Scene
from curve_operator.model.actions import ChangeEtcd
from curve_operator.model.etcd_status import CORRUPT, NOSPACE
from curve_operator.model.observed import restarting
from curve_storage.units import MiB, format_size

MAINTENANCE = timedelta(hours=2)
"""The minimum wait for a member on a cordoned node, and for a running learner that is still catching up."""
JOINING = timedelta(minutes=5)
"""The minimum time that a new member on a ready node gets to pull its image and receive the data."""
TOLD = timedelta(minutes=2)
"""The time within which every MDS sees a new member in its configuration file."""
WASTE = 64 * MiB
"""A database is defragmented when at least this many bytes, and at least half of it, are unused."""
DEFRAGMENT_PAUSE = timedelta(minutes=1)
"""The minimum time between the defragmentations of two members."""


class Next(NamedTuple):
    """The change to apply now, if any, and a message about what the operator is waiting for."""

    change: ChangeEtcd | None = None
    waiting: str = ""


def next_change(scene: Scene, roster: Roster) -> Next:
    """Return the next change for the member list that `member_sync.sync_members` computed."""
    view, count, voters = scene.observed.etcd, scene.settings.etcd.count, roster.voters
    if not view.known:
        changes = len(voters) != count and roster.lost_since is None
        return Next(
            waiting=f"etcd to respond before it is scaled to {count} member(s) ({view.error})" if changes else ""
        )
    if not _answering(scene, roster):
        return Next(waiting="the etcd members to respond to the operator")
    waits = []
    for member in roster.members:
        if why := _lost(scene, member):
            if not (hindrance := _hindrance(scene, roster, member)):
                return _remove(scene, roster, member, why)
            waits.append(f"{member.name} {why}, and will be replaced when {hindrance}")
        elif member.votes and member.down_since:
            waits.append(
                f"{member.name} to recover; it will be replaced at {_stamp(_deadline(scene, member))} unless it "
                "is back by then"
            )
    for number, kind in view.alarms:
        if kind == CORRUPT and number and all(number != each.id for each in view.members):
            return _disarm(scene, roster, number, kind, "the corrupt member has been removed")
    for member in roster.members:
        if not member.votes:
            waiting = "; ".join([*waits, f"{member.name} to join etcd, until {_stamp(_deadline(scene, member))}"])
            if member.start or member.name not in view.answers:
                return Next(waiting=waiting)
            address, reason = _via(scene, roster), f"{member.name} is running and can vote once it has caught up"
            return Next(ChangeEtcd("promote", address, member.name, _id(scene, member), reason), waiting)
    if waits:
        return Next(waiting="; ".join(waits))
    workloads = [scene.observed.get("StatefulSet", each.name) for each in voters]
    if len(_answering(scene, roster)) < len(voters) or not all(item and not restarting(item) for item in workloads):
        return Next(waiting=f"all etcd members to run before scaling to {count}" if len(voters) != count else "")
    return _reshape(scene, roster) or _defragment(scene, roster)


def _deadline(scene: Scene, member: Member) -> datetime:
    """Return the time at which a member that is down, or has not joined, counts as lost."""
    patience, node = timedelta(seconds=scene.settings.etcd.replace_after), scene.node_of(member)
    if member.cordoned if member.votes else member.name in scene.observed.etcd.answers:
        patience = max(patience, MAINTENANCE)
    elif (member.start or not member.votes) and (node.ready if node else not scene.pinned):
        patience = max(patience, JOINING)
    return (member.down_since or scene.now) + patience


def _lost(scene: Scene, member: Member) -> str:
    """Return why the member must be replaced, or "" if it need not be."""
    if (_id(scene, member), CORRUPT) in scene.observed.etcd.alarms:
        return "has a corrupt database"
    if member.down_since and scene.emptied(member):
        return "has lost its data"
    if member.down_since and scene.now >= _deadline(scene, member):
        return f"has {'been unavailable' if member.votes else 'not joined'} since {_stamp(member.down_since)}"
    return ""


def _hindrance(scene: Scene, roster: Roster, member: Member) -> str:
    """Return the precondition that is missing for removing the member, or "" if it can be removed."""
    if not member.votes:
        return ""
    if 2 * len(_answering(scene, roster, but=member)) <= len(roster.voters) - 1 or len(roster.voters) == 1:
        return "the other members have a quorum without it"
    if scene.pinned and not scene.sites.usable and len(roster.voters) <= scene.settings.etcd.count:
        return "one of the cluster's nodes is ready and not cordoned"
    return ""


def _reshape(scene: Scene, roster: Roster) -> Next | None:
    """Return the change that corrects the number or placement of the members, all of which are healthy."""
    observed, count, voters = scene.observed, scene.settings.etcd.count, roster.voters
    nodes = [each.node for each in voters]
    if len(voters) < count:
        if scene.pinned and not scene.sites.usable:
            return Next(waiting="a node for a new etcd member: none of the cluster's nodes is ready and uncordoned")
        return _add(scene, roster, f"etcd has {len(voters)} of {count} members")
    if len(voters) > count:

        def rank(member: Member) -> tuple[object, ...]:
            rest = scene.sites.cost([each.node for each in voters if each is not member])
            return rest if scene.pinned else (), -voters.index(member)

        spare = min(voters, key=rank)
        told = min(each.voting_since + TOLD if each.voting_since else scene.now for each in voters if each is not spare)
        if told > scene.now:
            return Next(
                waiting=f"the MDS to learn of the new etcd members: {spare.name} will be removed at {_stamp(told)}"
            )
        return _remove(scene, roster, spare, f"exceeds the desired count of {count}")
    # An etcd that started empty on the wrong nodes must be pointed to its data, not moved onto the nodes that hold it.
    moves = scene.pinned and observed.status.get("poolCreated") and not observed.another_cluster
    if moves and not roster.inherited and (node := scene.sites.better(nodes, roster.shunned, scene.now)):
        return _add(scene, roster, f"moving an etcd member to {node}")
    return None


def _defragment(scene: Scene, roster: Roster) -> Next:
    """Return the next step of defragmenting the members and clearing a NOSPACE alarm.

    A member serves no requests while it is defragmented, so the leader transfers its leadership first.
    """
    view = scene.observed.etcd
    full = [number for number, kind in view.alarms if kind == NOSPACE]

    def wasteful(member: Member) -> bool:
        answer = view.answers[member.name]
        waste = answer.size - answer.used
        return waste >= answer.size // 10 > 0 if full else waste >= max(WASTE, answer.size // 2)

    member = min(filter(wasteful, roster.voters), key=lambda each: view.answers[each.name].leads, default=None)
    if member is not None:
        answer, reason = view.answers[member.name], f"most of the database of {member.name} is unused"
        waiting = "etcd to be defragmented, because its database is full" if full else ""
        if roster.defragmented and scene.now - roster.defragmented < DEFRAGMENT_PAUSE / (10 if full else 1):
            return Next(waiting=waiting)
        if answer.leads and len(roster.voters) > 1:
            return Next(_hand_over(scene, roster, member, reason), waiting)
        return Next(ChangeEtcd("defragment", answer.address, member.name, _id(scene, member), reason), waiting)
    if not full:
        return Next()
    size, quota = max(answer.size for answer in view.answers.values()), scene.settings.etcd.quota
    if size < 0.95 * quota:
        return _disarm(scene, roster, full[0], NOSPACE, "etcd has free space again")
    used = f"{format_size(size)} of {format_size(quota)}"
    return Next(waiting=f"free space in etcd, which is full ({used}): raise quota-backend-bytes in spec.etcd.config")


def _add(scene: Scene, roster: Roster, reason: str) -> Next:
    name = new_name(scene.settings, scene.now.isoformat())
    return Next(ChangeEtcd("add", _via(scene, roster), name, 0, reason), f"a new etcd member: {reason}")


def _remove(scene: Scene, roster: Roster, member: Member, why: str) -> Next:
    reason, answer = f"{member.name} {why}", scene.observed.etcd.answers.get(member.name)
    waiting = f"{member.name} to leave etcd, because it {why}"
    # Removing the leader would stall all requests until an election.
    if answer and answer.leads:
        return Next(_hand_over(scene, roster, member, reason), waiting)
    return Next(ChangeEtcd("remove", _via(scene, roster, member), member.name, _id(scene, member), reason), waiting)


def _hand_over(scene: Scene, roster: Roster, leader: Member, reason: str) -> ChangeEtcd:
    heir = _answering(scene, roster, but=leader)[0]
    return ChangeEtcd("elect", scene.observed.etcd.answers[leader.name].address, heir.name, _id(scene, heir), reason)


def _disarm(scene: Scene, roster: Roster, number: int, kind: int, reason: str) -> Next:
    return Next(ChangeEtcd("disarm", _via(scene, roster), f"{number:x}", number, reason, kind))


def _answering(scene: Scene, roster: Roster, but: Member | None = None) -> list[Member]:
    return [each for each in roster.voters if each is not but and each.name in scene.observed.etcd.answers]


def _via(scene: Scene, roster: Roster, but: Member | None = None) -> str:
    """Return the address to which to send a change: that of a responding voter, preferably the leader."""
    answers = [scene.observed.etcd.answers[each.name] for each in _answering(scene, roster, but)]
    return max(answers, key=lambda answer: answer.leads).address


def _id(scene: Scene, member: Member) -> int:
    return next(each.id for each in scene.observed.etcd.members if each.name == member.name)


def _stamp(moment: datetime) -> str:
    return moment.strftime("%Y-%m-%dT%H:%M:%SZ")
