"""Choose the disk (*node*) that gets a new replica of a copyset (*group*).

The copyset must reach its required number of zones, so a zone is used twice only if the others suffice. Among the
eligible disks, `_Rank` decides. A disk that is too small is never chosen, because a full member blocks writes.

A *learner* is a joining member that has received data but does not vote. A *stale holder* is a former member that has
not deleted its replica yet, and cannot join until it has.

A `place` identifies a pool. For each disk, `view.load` counts its replicas, and `view.copying` those being copied to
it. `node.per_copyset` is their average size, and `node.size_of` estimates one copyset's from its allocated chunks.
"""

from collections.abc import Iterable
from typing import NamedTuple

from curve_storage.mds.view.model import ChunkServerView, ClusterView, CopysetView

_PENALTIES_PER_TIER = 4
"""The number of penalties after which a chunkserver is a worse target than one that shares a zone or server.

A chunkserver gets a penalty for each failed attempt to join the copyset, and one if it is low on space.
"""


class _Rank(NamedTuple):
    """The sort key of a chunkserver as the target of a new replica. The lowest is the best.

    Attributes:
        penalty_tier: The penalties in coarse steps. After several, sharing a zone or server is better than having no
            replica.
        needs_full_copy: It is not a learner, which would already have most of the data.
        penalties: The number of its failed attempts, plus one if it is low on space.
        low_on_space: It appears to lack the free space for the replica.
        fullness: How full it would be with one more replica.
    """

    penalty_tier: int
    zone_used: bool
    server_used: bool
    needs_full_copy: bool
    penalties: int
    low_on_space: bool
    fullness: float
    node: int


def choose_target(view: ClusterView, group: CopysetView, remaining: Iterable[int]) -> int:
    """Return the disk for a new replica alongside the `remaining` members, or 0 if there is none at present."""
    return _TargetSearch(view, group, remaining).choose()


class _TargetSearch:
    """One search for a target."""

    def __init__(self, view: ClusterView, group: CopysetView, remaining: Iterable[int]) -> None:
        self._view = view
        self._group = group
        self._targets = view.targets(group.place)
        self._failures = view.failed_attempts.get(group.key, {})
        members = [view.nodes[each] for each in remaining if each in view.nodes]
        self._used_zones = {node.zone for node in members}
        self._used_servers = {node.server for node in members if node.server}
        self._has_unused_zone = not self._targets.zones.keys() <= self._used_zones
        # With three replicas in two zones, for example, the third needs a new zone only if the two others share one.
        missing_zones = group.zones - len(self._used_zones)
        missing_replicas = group.replicas - len(members)
        self._needs_new_zone = missing_zones >= missing_replicas
        # The replica's size is estimated. The highest estimate lowers a rank, but only the lowest rules a disk out.
        self._highest_size = max((max(node.per_copyset, node.size_of(group)) for node in members), default=0)
        self._lowest_size = min((node.size_of(group) for node in members), default=0)

    def choose(self) -> int:
        if self._needs_new_zone and not self._has_unused_zone:
            return 0
        best: _Rank | None = None
        # These are the disks that can receive a copy now, with the emptiest first.
        for _fullness, node_id in self._targets.ranked:
            node = self._view.nodes[node_id]
            if not self._is_eligible(node):
                continue
            rank = self._rank(node)
            if rank.low_on_space and rank.needs_full_copy and self._is_too_small(node):
                continue
            if best is None or rank < best:
                best = rank
            if self._only_emptier_is_better(rank):
                break
        if best is None or self._is_worth_waiting(best):
            return 0
        return best.node

    def _is_eligible(self, node: ChunkServerView) -> bool:
        if self._needs_new_zone and node.zone in self._used_zones:
            return False
        return node.id not in self._group.members and node.id not in self._group.stale_holders

    def _rank(self, node: ChunkServerView) -> _Rank:
        view = self._view
        low_on_space = not view.has_free_space(node.id, self._highest_size, replicas=1)
        penalties = self._failures.get(node.id, 0) + low_on_space
        is_learner = node.id in self._group.learners
        return _Rank(
            penalty_tier=0 if is_learner else penalties // _PENALTIES_PER_TIER,
            zone_used=node.zone in self._used_zones,
            server_used=node.server in self._used_servers,
            needs_full_copy=not is_learner,
            penalties=penalties,
            low_on_space=low_on_space,
            fullness=self._targets.fullness(node, view.stored(node.id), view.load[node.id]),
            node=node.id,
        )

    def _only_emptier_is_better(self, rank: _Rank) -> bool:
        """Return whether no disk can beat this rank in any of the fields before `fullness`."""
        may_find_better_zone = rank.zone_used and self._has_unused_zone
        return not (may_find_better_zone or rank.server_used or self._group.learners or rank.penalties)

    def _is_worth_waiting(self, best: _Rank) -> bool:
        """Return whether the best free disk is low on space, while a better one is merely busy with another copy."""
        if not (best.needs_full_copy and best.low_on_space):
            return False
        view = self._view
        busy = (view.nodes[each] for each in view.copying if each in view.nodes)
        usable = (node for node in busy if node.place == self._group.place and node.takes_replicas)
        ranks = (self._rank(node) for node in usable if self._is_eligible(node))
        return any(rank < best and not rank.low_on_space for rank in ranks)

    def _is_too_small(self, node: ChunkServerView) -> bool:
        """Return whether a disk cannot hold the replica.

        Both its free space and its allocated chunks must indicate this. Sizes are estimates, and by free space alone a
        disk of the same size as a full one would never receive its last replica.
        """
        view = self._view
        size = self._lowest_size
        if node.capacity is None or view.has_free_space(node.id, size, replicas=1):
            return False
        disk = view.on_same_disk(node.id)
        if self._group.chunks:
            # The disk's chunks are assumed to be as full as those of this copyset.
            copying = sum(view.copying.get(each.id, 0) for each in disk)
            other_replicas = size * sum(each.chunks for each in disk) // self._group.chunks + size * copying
        else:
            # Each of its replicas is assumed to be as large as this one.
            other_replicas = size * sum(view.load[each.id] for each in disk)
        return sum(each.capacity or 0 for each in disk) < other_replicas + size
