"""Balance the number of Raft leaders per chunkserver.

Leadership can move only to another member of the same copyset. Where a single transfer does not help, a chain can: a →
b for one copyset and b → c for another. The scheduler repeatedly searches for the shortest chain from the chunkserver
with the most leaders to one with at least two fewer. This reaches the best distribution that the memberships allow, and
then moves nothing.

A difference of one is left alone, because a transfer would only reverse it: 5 and 4 leaders would become 4 and 5.

As in `view.model`, a *node* is a chunkserver or metaserver, and a *group* is a copyset. A copyset is *idle* if it has a
leader and no change in progress. A node is *warmed up* once it has been online for long enough to be given leaders.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterable
from typing import NamedTuple

from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.view.model import ClusterView, CopysetView, Step, StepKind

NAME = "leader"


class _Transfer(NamedTuple):
    """A transfer of a copyset's leadership from one chunkserver to another."""

    group: CopysetView
    source: int
    target: int


def balance_leaders(view: ClusterView, limit: int, pool: int = 0) -> list[Step]:
    """Plan leader transfers that even out the number of Raft leaders per chunkserver.

    At most `limit` transfers are in progress per pool. If `pool` is 0, all pools are balanced.
    """
    transfers = [
        step for step in view.steps.values() if step.kind is StepKind.TRANSFER_LEADER and step.copyset in view.groups
    ]
    running = Counter(step.copyset[0] for step in transfers)
    counts = _count_leaders(view, transfers)
    _add_zero_counts(view, counts)
    steps: list[Step] = []
    for pool_id, count in sorted(counts.items()):
        if pool in (0, pool_id):
            steps += _balance_pool(view, pool_id, count, limit - running[pool_id])
    return steps


def _count_leaders(view: ClusterView, transfers: list[Step]) -> dict[int, dict[int, int]]:
    """Return the number of leaders by pool ID and chunkserver ID, as it will be after the running `transfers`."""
    assert view.by_leader is not None
    counts: dict[int, dict[int, int]] = {}
    for node, keys in view.by_leader.items():
        if node in view.nodes and view.nodes[node].online:
            for pool_id, _ in keys:
                count = counts.setdefault(pool_id, {})
                count[node] = count.get(node, 0) + 1
    for step in transfers:
        pool_id, _ = step.copyset
        count = counts.setdefault(pool_id, {})
        # `leader` is 0 unless the leader is online, so it has been counted above.
        if former := view.groups[step.copyset].leader:
            count[former] -= 1
        count[step.target] = count.get(step.target, 0) + 1
    return counts


def balance_with_partitions(
    view: ClusterView, filesystems: Iterable[Iterable[CopysetKey]], limit: int, pool: int = 0
) -> list[Step]:
    """Plan transfers that spread Raft leaders evenly, treating the copysets of each file system as a separate set.

    Otherwise one metaserver could lead all partitions of a file system, while the others lead empty copysets. A copyset
    that several file systems use is balanced for the first of them.
    """
    taken: set[CopysetKey] = set()
    steps: list[Step] = []
    for copysets in filesystems:
        if len(own := set(copysets) - taken) > 1:
            steps += balance_leaders(_restrict(view, own.__contains__), limit, pool)
            taken |= own
    return steps + balance_leaders(_restrict(view, lambda key: key not in taken) if taken else view, limit, pool)


def _restrict(view: ClusterView, includes: Callable[[CopysetKey], bool]) -> ClusterView:
    """Return a view in which only the leaders of some copysets are counted and moved."""
    assert view.by_leader is not None
    return ClusterView(
        view.nodes,
        view.groups,
        {key: step for key, step in view.steps.items() if includes(key)},
        by_member=view.by_member,
        by_leader={node: list(filter(includes, keys)) for node, keys in view.by_leader.items()},
    )


def _add_zero_counts(view: ClusterView, counts: dict[int, dict[int, int]]) -> None:
    """Add a count of 0 for chunkservers that could lead copysets of a pool but lead none."""
    assert view.by_member is not None
    for node, keys in view.by_member.items():
        if _may_keep_leaders(view, node) and view.nodes[node].warmed_up:
            for pool in counts.keys() & {pool_id for pool_id, _ in keys}:
                counts[pool].setdefault(node, 0)


def _balance_pool(view: ClusterView, pool: int, count: dict[int, int], limit: int) -> list[Step]:
    """Plan about `limit` transfers in one pool. `count` has the leaders of each chunkserver, and is updated."""
    steps: list[Step] = []
    # The sources that are not tried again in this run.
    exhausted: set[int] = set()
    sources, fewest_on_target = _rank_sources(view, pool, count)
    while sources and len(steps) < limit:
        if (source := sources.pop()) in exhausted:
            continue
        if _may_keep_leaders(view, source) and count[source] - fewest_on_target < 2:
            # The other sources have no more leaders than this one, so they are balanced too.
            break
        chain, reached = _find_chain(view, pool, count, source)
        if not chain:
            exhausted.update(_without_chain(view, count, source, reached))
            continue
        # The first chain may exceed the limit, because it could otherwise never run.
        if steps and len(steps) + len(chain) > limit:
            exhausted.add(source)
            continue
        for transfer in chain:
            step = Step(
                transfer.group.key, StepKind.TRANSFER_LEADER, transfer.target, scheduler=NAME, why="balancing leaders"
            )
            steps.append(view.add_step(step))
        # Each chunkserver within the chain gains one leader and loses another.
        count[source] -= 1
        count[chain[-1].target] += 1
        sources, fewest_on_target = _rank_sources(view, pool, count)
    return steps


def _without_chain(view: ClusterView, count: dict[int, int], source: int, reached: Iterable[int]) -> set[int]:
    """Return the chunkservers for which a search is futile, after the one from `source` has `reached` others in vain.

    For example, a source with 5 leaders has found nobody with 3 or fewer. One that it has reached can reach only the
    same chunkservers, so if that one has at most 5 leaders, it has no useful chain either. The exception is one that
    must give up its leaders regardless of the counts.
    """
    return {source, *(node for node in reached if _may_keep_leaders(view, node) and count[node] <= count[source])}


def _rank_sources(view: ClusterView, pool: int, count: dict[int, int]) -> tuple[list[int], int]:
    """Return the chunkservers with the most urgent source last, and the fewest leaders of one that could take more."""

    def urgency(node: int) -> tuple[bool, int, int]:
        # A chunkserver that is draining or has an unwritable disk gives up its leaders regardless of the counts.
        must_give_up = not _may_keep_leaders(view, node) and count[node] > 0
        # The lowest ID wins a tie.
        return must_give_up, count[node], -node

    sources = sorted(count, key=urgency)
    # Only chunkservers that could accept a leader count as targets. Counting another, such as a small disk that leads
    # all of its few copysets (`load` is their number), would make every run search all copysets in vain.
    most = max(count.values(), default=0)
    targets = sorted((led, node) for node, led in count.items() if led <= most - 2 and led < view.load[node])
    # Without any target, the result is `most`, with which every source counts as balanced.
    fewest_on_target = next((led for led, node in targets if _can_take(view, pool, node)), most)
    return sources, fewest_on_target


def _can_take(view: ClusterView, pool: int, node: int) -> bool:
    """Return whether the leadership of any copyset of the pool could be transferred to this chunkserver now."""
    assert view.by_member is not None
    if not _may_keep_leaders(view, node) or not view.nodes[node].warmed_up:
        return False
    groups = (view.groups[key] for key in view.by_member.get(node, ()) if key[0] == pool)
    return any(group.leader != node and view.is_idle(group) and _can_lead(view, group, node) for group in groups)


def _find_chain(
    view: ClusterView, pool: int, count: dict[int, int], source: int
) -> tuple[list[_Transfer], Iterable[int]]:
    """Find the shortest chain of transfers from `source` to a chunkserver with at least two fewer leaders.

    If `source` must give up all its leaders, any other chunkserver will do.

    Returns:
        The chain. If there is none, an empty chain and the chunkservers visited.
    """
    forced = not _may_keep_leaders(view, source)
    goal = count[source] - 2
    # A breadth-first search, which remembers the transfer by which it first reached each chunkserver.
    reached_by: dict[int, _Transfer] = {}
    queue = deque([source])
    while queue:
        current = queue.popleft()
        candidates = [
            _Transfer(group, current, member)
            for group in _movable(view, pool, current)
            for member in group.members
            if member != source and member not in reached_by and _can_lead(view, group, member)
        ]
        for transfer in sorted(candidates, key=lambda each: (count[each.target], each.target)):
            if transfer.target in reached_by:
                continue
            reached_by[transfer.target] = transfer
            if forced or count[transfer.target] <= goal:
                chain = [transfer]
                while chain[0].source != source:
                    chain.insert(0, reached_by[chain[0].source])
                return chain, ()
            queue.append(transfer.target)
    return [], (source, *reached_by)


def _movable(view: ClusterView, pool: int, node: int) -> Iterable[CopysetView]:
    return (g for g in view.groups_led(node) if g.key[0] == pool and g.leader == node and view.is_idle(g))


def _may_keep_leaders(view: ClusterView, node: int) -> bool:
    known = view.nodes.get(node)
    return known is not None and known.online and not known.draining and known.writable


def _can_lead(view: ClusterView, group: CopysetView, member: int) -> bool:
    return (
        _may_keep_leaders(view, member)
        and view.nodes[member].warmed_up
        # Their replica is corrupt or missing.
        and member not in group.lost
        # These lag behind, are halted or cannot be reached by a client, whose I/O would stall under such a leader.
        and member not in group.unreached
    )
