"""Restart etcd from one surviving member after its majority was permanently lost. This module performs no I/O.

An administrator orders this by naming the *survivor* in the `recreate-etcd` annotation. The steps are:

1. The survivor becomes the only entry of the member list, which is marked as `is_forced`. The others are stopped.
2. It restarts with `--force-new-cluster`, which removes the other members from etcd. If they return, it rejects them.
   Meanwhile it serves clients only on `FORCED_PORT`, where no MDS looks for it.
3. The survivor may lack changes that etcd has acknowledged. The operator therefore *marks* etcd: it ends all leases, so
   that no leader continues, and sets the key that makes the next MDS leader restore the metadata from the disks.
4. The survivor restarts with its usual flags, and members are added as usual.

The flag would remove new members too. None is added before the survivor answers on the usual port, which proves that
its pod no longer has the flag.
"""

from dataclasses import replace
from datetime import timedelta

from curve_operator.etcd.context import DATA_LOST_MESSAGE, EtcdContext
from curve_operator.etcd.member_list import FormerMember, Member, MemberList
from curve_operator.model.observed import parse_time

MIN_RUN_TIME = timedelta(seconds=30)
"""For how long a member that does not answer must have run to count as a survivor. One without data exits sooner."""


def find_survivors(context: EtcdContext, membership: MemberList) -> list[str]:
    """Return the voters that are running with their data while etcd has no quorum, the most up to date first."""
    if membership.lost_since is None or membership.is_forced:
        return []
    applied = context.observed.etcd.applied
    compromised = context.settings.credentials.compromised_nodes
    found = [
        each.name
        for each in membership.voters
        # A member that was never seen running has nothing that is worth keeping.
        if not each.start
        and each.node not in compromised
        and (each.name in applied or _is_waiting_for_quorum(context, each))
    ]
    return sorted(found, key=lambda name: -applied.get(name, 0))


def _is_waiting_for_quorum(context: EtcdContext, member: Member) -> bool:
    """Return whether a member has restarted with its data. It then answers no client until it has a quorum."""
    node = context.node_of(member)
    # Without a quorum, a pod is ready only if its node has failed and Kubernetes has not noticed that yet.
    if node is None or not node.ready or context.is_ready(member):
        return False
    for container in (one for pod in context.observed.pods_of(member.name) for one in pod.status.container_statuses):
        running = container.state.running
        ended = container.last_state.terminated
        if running and running.started_at and not (ended and DATA_LOST_MESSAGE in ended.message):
            return context.now - parse_time(running.started_at) >= MIN_RUN_TIME
    return False


def force_survivor(context: EtcdContext, membership: MemberList) -> MemberList:
    """Make the member that the annotation names the only one, and keep the data of the others.

    It may be a former member whose data was kept, so that a wrong choice can be corrected. Any other name is ignored.
    """
    name = context.settings.etcd.survivor
    current = [FormerMember(each.name, each.node, context.now, kept=True) for each in membership.voters]
    learners = [FormerMember(each.name, each.node, context.now) for each in membership.members if not each.votes]
    known = [*membership.former, *current, *learners]
    chosen = next((each for each in known if each.name == name and each.kept), None)
    if chosen is None:
        return membership
    # This gives a new token, so the annotation is used only once.
    next_outage = max(context.now, (membership.lost_since or context.now) + timedelta(seconds=1))
    return replace(
        membership,
        members=(Member(name, chosen.node, seen=True),),
        former=tuple(each for each in known if each is not chosen),
        is_forced=True,
        lost_since=next_outage,
    )
