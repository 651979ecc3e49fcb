"""Keep the number of members of each copyset equal to its pool's replica count, and remove leftover learners.

A *learner* is a joining member that receives data but does not vote yet. As in `view.model`, a *group* is a copyset and
a *node* is a chunkserver or metaserver. Only the *suspect* copysets, which may have a problem, are examined, and only
while they are *idle*: with a leader, and with no other change in progress.
"""

from curve_storage.mds.schedulers.target_choice import choose_target
from curve_storage.mds.view.model import ClusterView, CopysetView, Step, StepKind

NAME = "replica"


def adjust_replica_counts(view: ClusterView) -> list[Step]:
    """Return steps that add a missing replica, or remove a surplus replica or learner."""
    steps: list[Step] = []
    for group in view.suspect_groups():
        if not view.is_idle(group):
            continue
        if len(group.members) < group.replicas and view.has_quorum(group):
            target = choose_target(view, group, group.members)
            if target:
                steps.append(
                    view.add_step(Step(group.key, StepKind.ADD_PEER, target, scheduler=NAME, why="too few replicas"))
                )
        elif len(group.members) > group.replicas and view.has_quorum(group):
            surplus = _surplus(view, group)
            steps.append(view.add_step(Step(group.key, StepKind.REMOVE_PEER, surplus, scheduler=NAME, why="surplus")))
        elif group.learners and len(view.alive(group)) == len(group.members):
            # The learner was left behind when the leader changed during a membership change. It is kept while any
            # member is down, because its data may still be useful.
            learner = min(group.learners)
            steps.append(
                view.add_step(Step(group.key, StepKind.REMOVE_PEER, learner, scheduler=NAME, why="leftover learner"))
            )
    return steps


def _surplus(view: ClusterView, group: CopysetView) -> int:
    """Choose the member to remove from a copyset that has too many replicas.

    Prefer one that is not online, then one that is draining, then one that shares its zone, then a follower, and then
    the one with the most copysets.
    """

    def rank(member: int) -> tuple[bool, bool, bool, bool, int]:
        node = view.nodes.get(member)
        if node is None:
            return (True, True, True, True, 0)
        others = [view.nodes[m].zone for m in group.members if m != member and m in view.nodes]
        return (not node.online, node.draining, node.zone in others, member != group.leader, view.load.get(member, 0))

    return max(group.members, key=rank)
