"""The one change that etcd gets next, if any. Pure, and derived anew each time: the operator may end at any point.

A member that is lost goes first, for etcd adds none while one is missing. One that is healthy goes last, when its
successor votes. A new one joins as a learner, which counts for no majority until it has caught up.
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
"""The least that a member on a cordoned node is waited for, and a learner that runs and has yet to catch up."""
JOINING = timedelta(minutes=5)
"""The least that a new member gets on a node that is ready, for its image and its copy of the data."""
TOLD = timedelta(minutes=2)
"""Every MDS has found a new member in its configuration by then."""
WASTE = 64 * MiB
"""A database is defragmented when so much of it, and half of it, is unused."""
DEFRAGMENT_PAUSE = timedelta(minutes=1)


class Next(NamedTuple):
    """waiting: what for, and until when."""

    change: ChangeEtcd | None = None
    waiting: str = ""


def next_change(scene: Scene, roster: Roster) -> Next:
    """roster: of `upkeep.current`."""
    view, count, voters = scene.observed.etcd, scene.settings.etcd.count, roster.voters
    if not view.known:
        changes = len(voters) != count and roster.lost_since is None
        return Next(waiting=f"etcd to answer before it gets {count} member(s) ({view.error})" if changes else "")
    if not _answering(scene, roster):
        return Next(waiting="the members of etcd to answer the operator")
    waits = []
    for member in roster.members:
        if why := _lost(scene, member):
            if not (hindrance := _hindrance(scene, roster, member)):
                return _remove(scene, roster, member, why)
            waits.append(f"{member.name} {why}, and is replaced when {hindrance}")
        elif member.votes and member.down_since:
            waits.append(f"{member.name} is replaced at {_stamp(_deadline(scene, member))} unless it is back by then")
    for number, kind in view.alarms:
        if kind == CORRUPT and number and all(number != each.id for each in view.members):
            return _disarm(scene, roster, number, kind, "the damaged member is gone")
    for member in roster.members:
        if not member.votes:
            waiting = "; ".join([*waits, f"{member.name} to join etcd, until {_stamp(_deadline(scene, member))}"])
            if member.start or member.name not in view.answers:
                return Next(waiting=waiting)
            address, reason = _via(scene, roster), f"{member.name} runs: it votes once it has caught up"
            return Next(ChangeEtcd("promote", address, member.name, _id(scene, member), reason), waiting)
    if waits:
        return Next(waiting="; ".join(waits))
    workloads = [scene.observed.get("StatefulSet", each.name) for each in voters]
    if len(_answering(scene, roster)) < len(voters) or not all(item and not restarting(item) for item in workloads):
        return Next(waiting=f"all members of etcd to run before it gets {count}" if len(voters) != count else "")
    return _reshape(scene, roster) or _defragment(scene, roster)


def _deadline(scene: Scene, member: Member) -> datetime:
    patience, node = timedelta(seconds=scene.settings.etcd.replace_after), scene.node_of(member)
    if member.cordoned if member.votes else member.name in scene.observed.etcd.answers:
        patience = max(patience, MAINTENANCE)
    elif (member.start or not member.votes) and (node.ready if node else not scene.pinned):
        patience = max(patience, JOINING)
    return (member.down_since or scene.now) + patience


def _lost(scene: Scene, member: Member) -> str:
    if (_id(scene, member), CORRUPT) in scene.observed.etcd.alarms:
        return "has a damaged database"
    if member.down_since and scene.emptied(member):
        return "has lost its data"
    if member.down_since and scene.now >= _deadline(scene, member):
        return f"has {'been away' if member.votes else 'not joined'} since {_stamp(member.down_since)}"
    return ""


def _hindrance(scene: Scene, roster: Roster, member: Member) -> str:
    if not member.votes:
        return ""
    if 2 * len(_answering(scene, roster, but=member)) <= len(roster.voters) - 1 or len(roster.voters) == 1:
        return "the others have a majority without it"
    if scene.pinned and not scene.sites.usable and len(roster.voters) <= scene.settings.etcd.count:
        return "a node of the resource is ready and not cordoned"
    return ""


def _reshape(scene: Scene, roster: Roster) -> Next | None:
    """All members are healthy: their number and their nodes."""
    observed, count, voters = scene.observed, scene.settings.etcd.count, roster.voters
    nodes = [each.node for each in voters]
    if len(voters) < count:
        if scene.pinned and not scene.sites.usable:
            return Next(waiting="a node for a new member of etcd: none of the resource is ready and not cordoned")
        return _add(scene, roster, f"etcd has {len(voters)} of {count} members")
    if len(voters) > count:

        def rank(member: Member) -> tuple[object, ...]:
            rest = scene.sites.cost([each.node for each in voters if each is not member])
            return rest if scene.pinned else (), -voters.index(member)

        spare = min(voters, key=rank)
        told = min(each.voting_since + TOLD if each.voting_since else scene.now for each in voters if each is not spare)
        if told > scene.now:
            return Next(waiting=f"the MDS to learn of etcd's new members: {spare.name} leaves at {_stamp(told)}")
        return _remove(scene, roster, spare, f"is one more than {count}")
    # one that came up empty on wrong nodes is led to its data, not moved onto them
    moves = scene.pinned and observed.status.get("poolCreated") and not observed.another_cluster
    if moves and not roster.inherited and (node := scene.sites.better(nodes, roster.shunned, scene.now)):
        return _add(scene, roster, f"a member of etcd moves to {node}")
    return None


def _defragment(scene: Scene, roster: Roster) -> Next:
    """A member serves nobody meanwhile, so it must not lead."""
    view = scene.observed.etcd
    full = [number for number, kind in view.alarms if kind == NOSPACE]

    def wasteful(member: Member) -> bool:
        answer = view.answers[member.name]
        waste = answer.size - answer.used
        return waste >= answer.size // 10 > 0 if full else waste >= max(WASTE, answer.size // 2)

    member = min(filter(wasteful, roster.voters), key=lambda each: view.answers[each.name].leads, default=None)
    if member is not None:
        answer, reason = view.answers[member.name], f"most of the database of {member.name} is unused"
        waiting = "etcd, which is full, to be defragmented" if full else ""
        if roster.defragmented and scene.now - roster.defragmented < DEFRAGMENT_PAUSE / (10 if full else 1):
            return Next(waiting=waiting)
        if answer.leads and len(roster.voters) > 1:
            return Next(_hand_over(scene, roster, member, reason), waiting)
        return Next(ChangeEtcd("defragment", answer.address, member.name, _id(scene, member), reason), waiting)
    if not full:
        return Next()
    size, quota = max(answer.size for answer in view.answers.values()), scene.settings.etcd.quota
    if size < 0.95 * quota:
        return _disarm(scene, roster, full[0], NOSPACE, "etcd has room again")
    used = f"{format_size(size)} of {format_size(quota)}"
    return Next(waiting=f"room in etcd, which is full with {used}: raise quota-backend-bytes in spec.etcd.config")


def _add(scene: Scene, roster: Roster, reason: str) -> Next:
    name = new_name(scene.settings, scene.now.isoformat())
    return Next(ChangeEtcd("add", _via(scene, roster), name, 0, reason), f"a new member: {reason}")


def _remove(scene: Scene, roster: Roster, member: Member, why: str) -> Next:
    reason, answer = f"{member.name} {why}", scene.observed.etcd.answers.get(member.name)
    waiting = f"{member.name} to leave etcd: it {why}"
    if answer and answer.leads:  # else all would wait for an election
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
    answers = [scene.observed.etcd.answers[each.name] for each in _answering(scene, roster, but)]
    return max(answers, key=lambda answer: answer.leads).address


def _id(scene: Scene, member: Member) -> int:
    return next(each.id for each in scene.observed.etcd.members if each.name == member.name)


def _stamp(moment: datetime) -> str:
    return moment.strftime("%Y-%m-%dT%H:%M:%SZ")
