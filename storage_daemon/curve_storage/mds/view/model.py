"""The input and output of the schedulers: a view of the cluster at one moment, and the steps to take.

These are plain data structures, so that scheduling decisions can be simulated.

In this module and in the schedulers, a *node* is a chunkserver or metaserver (one disk), a *server* is its machine, a
*group* is a copyset, and a *place* identifies a pool by its kind and name.

A *stale holder* is a former member that has not deleted its replica yet, and a *learner* is a joining member that
receives data but does not vote. A node's *load* is its number of copysets.
"""

from bisect import bisect_left, insort
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from enum import Enum

from curve_storage.mds.state.records import BLOCK, Place, PoolRecord
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.view import capacity
from curve_storage.model.pool_names import is_local_pool
from curve_storage.units import TiB

_NOMINAL_REPLICA = 1 / 256
"""The fraction of an average disk that each replica counts as, in addition to its data, when targets are ranked."""


class StepKind(Enum):
    """The kinds of change that a scheduler can make to a copyset."""

    TRANSFER_LEADER = "transfer_leader"
    ADD_PEER = "add_peer"
    REMOVE_PEER = "remove_peer"
    CHANGE_PEER = "change_peer"


@dataclass(frozen=True, slots=True)
class Step:
    """One change to one copyset.

    Attributes:
        target: The new member, the new leader or the member to remove, depending on `kind`.
        old: The member that CHANGE_PEER replaces.
    """

    copyset: CopysetKey
    kind: StepKind
    target: int
    old: int = 0
    scheduler: str = ""
    why: str = ""

    def __str__(self) -> str:
        match self.kind:
            case StepKind.CHANGE_PEER:
                return f"replace chunkserver {self.old} with {self.target}"
            case StepKind.ADD_PEER:
                return f"add chunkserver {self.target}"
            case StepKind.REMOVE_PEER:
                return f"remove chunkserver {self.target}"
            case StepKind.TRANSFER_LEADER:
                return f"move the leader to chunkserver {self.target}"


@dataclass(frozen=True, slots=True)
class ChunkServerView:
    """A chunkserver or metaserver, as the schedulers see it.

    Attributes:
        online: It has sent a heartbeat recently.
        offline: It has been down for so long that its replicas must be rebuilt elsewhere.
        draining: Its replicas must be moved elsewhere.
        writable: Its disk accepts new data.
        warmed_up: It has been online for long enough to be given leaders.
        free: Its free bytes, or None if unknown.
        capacity: Its total bytes, or None if unknown.
        per_copyset: The average size of its replicas in bytes.
        failed: It is draining because its disk has failed.
        chunks: The number of chunks allocated in its copysets, whether written or not.
        processes: The IDs of all chunkservers on its disk, if there are several. Each can use the others' free space.
    """

    id: int
    zone: str
    server: str = ""
    place: Place = (BLOCK, "default")
    online: bool = True
    offline: bool = False
    draining: bool = False
    writable: bool = True
    warmed_up: bool = True
    free: int | None = None
    capacity: int | None = None
    per_copyset: int = 0
    failed: bool = False
    chunks: int = 0
    processes: tuple[int, ...] = ()

    @property
    def takes_replicas(self) -> bool:
        return self.online and not self.draining and self.writable

    @property
    def weight(self) -> int:
        """The capacity by which replicas are distributed. Metaservers count as equal, because CPU time limits them."""
        kind, _pool_name = self.place
        return self.capacity if kind == BLOCK and self.capacity else TiB

    def size_of(self, group: CopysetView) -> int:
        """Estimate the bytes of this chunkserver's replica of a copyset from its share of the allocated chunks."""
        if not self.chunks or self.capacity is None or self.free is None:
            return self.per_copyset
        return (self.capacity - self.free) * group.chunks // self.chunks


@dataclass(frozen=True, slots=True)
class CopysetView:
    """A copyset, as the schedulers see it.

    Attributes:
        leader: The leader, or 0 if there is none that is online.
        lost: Members whose replica is missing or corrupt.
        stale_holders: Chunkservers that still hold a replica although they are not members.
        learners: Chunkservers that are joining, or were joining when a membership change was interrupted.
        unreached: Members that should not lead, because a client cannot reach them, they are lagging, or they have
            halted at a log entry that only a newer version understands.
        chunks: The number of chunks allocated to volumes, whether written or not.
        replicas, zones: The numbers of replicas and of zones that its pool requires.
        changing: Its leader reports a membership change in progress.
    """

    key: CopysetKey
    members: tuple[int, ...]
    leader: int
    replicas: int = 3
    zones: int = 3
    place: Place = (BLOCK, "default")
    changing: bool = False
    lost: frozenset[int] = frozenset()
    stale_holders: frozenset[int] = frozenset()
    learners: frozenset[int] = frozenset()
    unreached: frozenset[int] = frozenset()
    chunks: int = 0

    @property
    def is_local(self) -> bool:
        _kind, pool_name = self.place
        return is_local_pool(pool_name)


Keys = Collection[CopysetKey]


def placement_rules(pools: Iterable[PoolRecord | CopysetView]) -> dict[Place, tuple[int, int]]:
    """Return the number of replicas and of zones that each pool requires, given the pools or their copysets."""
    return {pool.place: (pool.replicas, pool.zones) for pool in pools}


def shares_of(nodes: Iterable[ChunkServerView], replicas: int, zones: int) -> dict[int, float]:
    """Return the part of a pool that each chunkserver should hold, in the unit of its `weight`."""
    disks = {node.id: capacity.Disk(node.zone, node.server, node.weight) for node in nodes}
    return capacity.shares(disks, replicas, zones)


@dataclass(slots=True)
class ClusterView:
    """The chunkservers and copysets of the cluster at one moment, and the steps that are in progress.

    The two indices are computed from `groups` if they are not given. For a large cluster they are given, and `groups`
    builds each value on first access.

    Attributes:
        nodes: The chunkservers that are not retired.
        groups: The copysets.
        steps: The steps in progress, at most one per copyset.
        per_node: The maximum number of replicas that are copied to one chunkserver at a time.
        by_member: An index of the copysets that each chunkserver is a member of.
        by_leader: An index of the copysets that each chunkserver leads.
        suspects: A superset of the copysets that need a new member or have no leader. None means all.
        sizes: Returns the total bytes of one replica of each of the given copysets.
        rules: See `placement_rules`. It is computed from `groups` if it is not given.
        copying: The number of replicas that are being copied to each chunkserver.
    """

    nodes: dict[int, ChunkServerView]
    groups: Mapping[CopysetKey, CopysetView]
    steps: dict[CopysetKey, Step] = field(default_factory=dict)
    per_node: int = 1
    by_member: Mapping[int, Keys] | None = None
    by_leader: Mapping[int, Keys] | None = None
    suspects: Keys | None = None
    sizes: Callable[[Iterable[CopysetKey]], int] = lambda keys: 0
    rules: Mapping[Place, tuple[int, int]] | None = None
    # The number of copysets on each chunkserver once all steps have finished.
    load: dict[int, int] = field(default_factory=dict)
    copying: dict[int, int] = field(default_factory=dict)
    # For each copyset, how often each chunkserver has failed to join it.
    failed_attempts: Mapping[CopysetKey, Mapping[int, int]] = field(default_factory=dict)
    _by_place: dict[Place, list[ChunkServerView]] = field(default_factory=dict)
    _targets: dict[Place, ReplicaTargets] = field(default_factory=dict)
    # The bytes of each chunkserver's recorded replicas, computed on first use, and how the steps will change them.
    _recorded_bytes: dict[int, int] = field(default_factory=dict)
    _moving_bytes: dict[int, int] = field(default_factory=dict)

    def __post_init__(self) -> None:
        if self.by_member is None or self.by_leader is None:
            by_member: dict[int, list[CopysetKey]] = {}
            by_leader: dict[int, list[CopysetKey]] = {}
            for group in self.groups.values():
                for member in group.members:
                    by_member.setdefault(member, []).append(group.key)
                if group.leader:
                    by_leader.setdefault(group.leader, []).append(group.key)
            self.by_member = by_member
            self.by_leader = by_leader
        self.load = dict.fromkeys(self.nodes, 0)
        for node, keys in self.by_member.items():
            self.load[node] = len(keys)
        self.copying = {}
        for step in self.steps.values():
            self._count(step)

    def _count(self, step: Step) -> None:
        """Count a step in `load`, as if it had finished, and in `copying`."""
        if step.kind in (StepKind.ADD_PEER, StepKind.CHANGE_PEER):
            self.copying[step.target] = self.copying.get(step.target, 0) + 1
            self._add(step.target, step.copyset, 1)
        if step.kind is StepKind.REMOVE_PEER:
            self._add(step.target, step.copyset, -1)
        if step.kind is StepKind.CHANGE_PEER:
            self._add(step.old, step.copyset, -1)

    def _add(self, chunkserver_id: int, key: CopysetKey, change: int) -> None:
        self.load[chunkserver_id] = self.load.get(chunkserver_id, 0) + change
        self._moving_bytes[chunkserver_id] = self._moving_bytes.get(chunkserver_id, 0) + change * self.sizes((key,))
        node = self.nodes.get(chunkserver_id)
        if node is not None and (targets := self._targets.get(node.place)) is not None:
            targets.remove(node)
            if self.can_receive(node):
                targets.add(node, self.stored(node.id), self.load[node.id])

    def stored(self, chunkserver_id: int) -> int:
        """Return the bytes that a chunkserver's replicas will take once the replica moves in progress have finished."""
        assert self.by_member is not None
        if chunkserver_id not in self._recorded_bytes:
            self._recorded_bytes[chunkserver_id] = self.sizes(self.by_member.get(chunkserver_id, ()))
        return self._recorded_bytes[chunkserver_id] + self._moving_bytes.get(chunkserver_id, 0)

    def _nodes_in(self, place: Place) -> list[ChunkServerView]:
        if not self._by_place:
            for node in self.nodes.values():
                self._by_place.setdefault(node.place, []).append(node)
        return self._by_place.get(place, [])

    def shares(self, place: Place) -> dict[int, float]:
        """Return the part of a pool that each chunkserver should hold, leaving out draining and offline ones.

        The result is empty if the pool does not exist. See `shares_of` for the unit.
        """
        if self.rules is None:
            self.rules = placement_rules(self.groups.values())
        staying = (n for n in self._nodes_in(place) if not n.draining and not n.offline)
        return shares_of(staying, *self.rules[place]) if place in self.rules else {}

    def can_receive(self, node: ChunkServerView) -> bool:
        """Return whether a replica may start to be copied to the chunkserver now."""
        return node.takes_replicas and self.copying.get(node.id, 0) < self.per_node

    def add_step(self, step: Step) -> Step:
        """Register a planned copyset change as in progress, so that later decisions account for it, and return it."""
        self.steps[step.copyset] = step
        self._count(step)
        return step

    def groups_on(self, node: int) -> Iterable[CopysetView]:
        assert self.by_member is not None
        return (self.groups[key] for key in sorted(self.by_member.get(node, ())))

    def groups_led(self, node: int) -> Iterable[CopysetView]:
        """Return the copysets that a chunkserver was last reported to lead, even if it is no longer online."""
        assert self.by_leader is not None
        return (self.groups[key] for key in sorted(self.by_leader.get(node, ())))

    def suspect_groups(self) -> list[CopysetView]:
        """Return the copysets that may need a new member, in the order in which to handle them.

        Those with failed attempts come last, because they could otherwise occupy the only target forever.
        """
        keys = sorted(self.groups if self.suspects is None else self.suspects)
        if self.failed_attempts:
            keys.sort(key=lambda key: sum(self.failed_attempts.get(key, {}).values()))
        return [self.groups[key] for key in keys]

    def is_idle(self, group: CopysetView) -> bool:
        """Return whether the copyset can be changed now: it has an online leader and no change or step in progress."""
        return bool(group.leader) and not group.changing and group.key not in self.steps

    def is_draining(self, chunkserver_id: int) -> bool:
        """Return whether the chunkserver is being drained and is not offline."""
        node = self.nodes.get(chunkserver_id)
        return node is not None and node.draining and not node.offline

    def alive(self, group: CopysetView) -> list[int]:
        """Return the members that are online and have an intact replica."""
        return [m for m in group.members if m in self.nodes and self.nodes[m].online and m not in group.lost]

    def has_quorum(self, group: CopysetView) -> bool:
        return len(self.alive(group)) > len(group.members) // 2

    def without_copy_limits(self) -> ClusterView:
        """Return a copy of this view that ignores running moves and concurrency limits.

        It is used to find out whether a replica has any possible target at all.
        """
        return ClusterView(
            self.nodes,
            self.groups,
            per_node=1 << 30,
            by_member=self.by_member,
            by_leader=self.by_leader,
            suspects=self.suspects,
            rules=self.rules,
        )

    def targets(self, place: Place) -> ReplicaTargets:
        """Return the chunkservers of a pool that can take a replica now."""
        found = self._targets.get(place)
        if found is None:
            nodes = self._nodes_in(place)
            nominal = _NOMINAL_REPLICA * sum(node.weight for node in nodes) / max(1, len(nodes))
            found = self._targets[place] = ReplicaTargets(nominal)
            for node in filter(self.can_receive, nodes):
                found.add(node, self.stored(node.id), self.load[node.id])
        return found

    def on_same_disk(self, chunkserver_id: int) -> list[ChunkServerView]:
        """Return a chunkserver and the other processes of its disk."""
        return [self.nodes[each] for each in self.nodes[chunkserver_id].processes or (chunkserver_id,)]

    def has_free_space(self, chunkserver_id: int, size: int, replicas: int) -> bool:
        """Return whether `replicas` more replicas of `size` bytes fit on the disk, besides those being copied there."""
        if self.nodes[chunkserver_id].free is None:
            return True
        disk = self.on_same_disk(chunkserver_id)
        copying = sum(self.copying.get(each.id, 0) for each in disk)
        return sum(each.free or 0 for each in disk) >= size * (replicas + copying)


class ReplicaTargets:
    """The chunkservers of a pool that can take a replica now.

    Attributes:
        ranked: Their sorted (fullness, ID) pairs.
        zones: How many of them are in each zone.
    """

    def __init__(self, nominal_bytes: float) -> None:
        self._nominal_bytes = nominal_bytes
        self._fullness: dict[int, float] = {}
        self.ranked: list[tuple[float, int]] = []
        self.zones: dict[str, int] = {}

    def fullness(self, node: ChunkServerView, stored: int, copysets: int) -> float:
        """Return how full a chunkserver would be with one more replica. Empty replicas count too, because they grow."""
        return (stored + (copysets + 1) * self._nominal_bytes) / node.weight

    def add(self, node: ChunkServerView, stored: int, copysets: int) -> None:
        self._fullness[node.id] = self.fullness(node, stored, copysets)
        insort(self.ranked, (self._fullness[node.id], node.id))
        self.zones[node.zone] = self.zones.get(node.zone, 0) + 1

    def remove(self, node: ChunkServerView) -> None:
        if node.id in self._fullness:
            del self.ranked[bisect_left(self.ranked, (self._fullness.pop(node.id), node.id))]
            self.zones[node.zone] -= 1
            if not self.zones[node.zone]:
                del self.zones[node.zone]
