"""What schedulers see: a picture of the cluster at one moment. Plain data, so that decisions can be simulated."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple

from curve_storage.feature_level import LEVEL
from curve_storage.mds.state.records import BLOCK, Place
from curve_storage.mds.state.tables import CopysetKey

_DOUBTS_PER_TURN = 4


class StepKind(Enum):
    TRANSFER_LEADER = "transfer_leader"
    ADD_PEER = "add_peer"
    REMOVE_PEER = "remove_peer"
    CHANGE_PEER = "change_peer"


@dataclass(frozen=True, slots=True)
class Step:
    """One thing to be done to one copyset. target: the new member, the new leader, or the member to remove; old: the
    member that CHANGE_PEER replaces."""

    copyset: CopysetKey
    kind: StepKind
    target: int
    old: int = 0
    scheduler: str = ""
    why: str = ""

    def __str__(self) -> str:
        match self.kind:
            case StepKind.CHANGE_PEER:
                return f"replace chunkserver {self.old} by {self.target}"
            case StepKind.ADD_PEER:
                return f"add chunkserver {self.target}"
            case StepKind.REMOVE_PEER:
                return f"remove chunkserver {self.target}"
            case StepKind.TRANSFER_LEADER:
                return f"move the leader to chunkserver {self.target}"


@dataclass(frozen=True, slots=True)
class Node:
    """A chunkserver. online: heard of lately. offline: given up. draining: to be emptied. writable: its disk takes
    new data. settled: online for long enough to be given leaders. level: the feature level that its version knows.
    free, capacity: bytes, None when not known; per_copyset: bytes that its replicas have on average. failed: it is
    draining because its disk stores nothing any more. chunks: given to volumes in its copysets, written or not."""

    id: int
    zone: str
    server: str = ""
    place: Place = (BLOCK, "default")
    online: bool = True
    offline: bool = False
    draining: bool = False
    writable: bool = True
    settled: bool = True
    level: int = LEVEL
    free: int | None = None
    capacity: int | None = None
    per_copyset: int = 0
    failed: bool = False
    chunks: int = 0

    @property
    def takes_replicas(self) -> bool:
        return self.online and not self.draining and self.writable

    def size_of(self, group: Group) -> int:
        """Bytes that its replica of this copyset may have: its share of what is used, by the chunks given to it."""
        if not self.chunks or self.capacity is None or self.free is None:
            return self.per_copyset
        return (self.capacity - self.free) * group.chunks // self.chunks


@dataclass(frozen=True, slots=True)
class Group:
    """A copyset. leader: 0 when there is none that is online. lost: members whose replica is gone or corrupt. ghosts:
    nodes that still hold a replica although they are not members. learners: those that are about to become one, or were
    when the change ended. unreached: members that should not lead, since a client does not reach them or they wait for
    a newer version. chunks: given to volumes, written or not."""

    key: CopysetKey
    members: tuple[int, ...]
    leader: int
    replicas: int = 3
    zones: int = 3
    place: Place = (BLOCK, "default")
    changing: bool = False
    lost: frozenset[int] = frozenset()
    ghosts: frozenset[int] = frozenset()
    learners: frozenset[int] = frozenset()
    unreached: frozenset[int] = frozenset()
    chunks: int = 0


Keys = Collection[CopysetKey]


@dataclass(slots=True)
class View:
    """nodes, groups: what there is. on, led: copysets by member, and by leader; attention: all copysets that may need
    another member or have no leader, and perhaps more. Where these three are not given they are made of the groups. In
    a large cluster they are given, and `groups` makes a group when it is asked for.

    steps: what is under way already, one per copyset at most; `copying` counts replicas on their way to a node.
    """

    nodes: dict[int, Node]
    groups: Mapping[CopysetKey, Group]
    steps: dict[CopysetKey, Step] = field(default_factory=dict)
    per_node: int = 1
    on: Mapping[int, Keys] | None = None
    led: Mapping[int, Keys] | None = None
    attention: Keys | None = None
    load: dict[int, int] = field(default_factory=dict)  # copysets per node, as if all steps were done
    copying: dict[int, int] = field(default_factory=dict)
    tried: Mapping[CopysetKey, Mapping[int, int]] = field(default_factory=dict)  # see `Operators`
    _places: dict[Place, Places] = field(default_factory=dict)

    def __post_init__(self) -> None:
        if self.on is None or self.led is None:
            on: dict[int, list[CopysetKey]] = {}
            led: dict[int, list[CopysetKey]] = {}
            for group in self.groups.values():
                for member in group.members:
                    on.setdefault(member, []).append(group.key)
                if group.leader:
                    led.setdefault(group.leader, []).append(group.key)
            self.on, self.led = on, led
        self.load = dict.fromkeys(self.nodes, 0)
        for node, keys in self.on.items():
            self.load[node] = len(keys)
        self.copying = {}
        for step in self.steps.values():
            self._count(step)

    def _count(self, step: Step) -> None:
        if step.kind in (StepKind.ADD_PEER, StepKind.CHANGE_PEER):
            self.copying[step.target] = self.copying.get(step.target, 0) + 1
            self._add(step.target, 1)
        if step.kind is StepKind.REMOVE_PEER:
            self._add(step.target, -1)
        if step.kind is StepKind.CHANGE_PEER:
            self._add(step.old, -1)

    def _add(self, number: int, change: int) -> None:
        before = self.load.get(number, 0)
        self.load[number] = before + change
        node = self.nodes.get(number)
        places = self._places.get(node.place) if node is not None else None
        if node is not None and places is not None:
            places.move(node, before, self.load[number], self._takes(node))

    def _takes(self, node: Node) -> bool:
        return node.takes_replicas and self.copying.get(node.id, 0) < self.per_node

    def take(self, step: Step) -> Step:
        """Counts a step as under way, so that the rest of the round sees it."""
        self.steps[step.copyset] = step
        self._count(step)
        return step

    def groups_on(self, node: int) -> Iterable[Group]:
        assert self.on is not None
        return (self.groups[key] for key in sorted(self.on.get(node, ())))

    def groups_led(self, node: int) -> Iterable[Group]:
        """By what is said of the leader; whether it is online is another question."""
        assert self.led is not None
        return (self.groups[key] for key in sorted(self.led.get(node, ())))

    def noticed(self) -> list[Group]:
        """All groups that may need another member, in order. Those with attempts in vain come last, or they would keep
        the only target busy for ever."""
        keys = sorted(self.groups if self.attention is None else self.attention)
        if self.tried:
            keys.sort(key=lambda key: sum(self.tried.get(key, {}).values()))
        return [self.groups[key] for key in keys]

    def idle(self, group: Group) -> bool:
        """It can be changed now: a leader that is online, no change and no step under way."""
        return bool(group.leader) and not group.changing and group.key not in self.steps

    def drains(self, number: int) -> bool:
        """Whether this chunkserver is there and to be emptied."""
        node = self.nodes.get(number)
        return node is not None and node.draining and not node.offline

    def alive(self, group: Group) -> list[int]:
        return [m for m in group.members if m in self.nodes and self.nodes[m].online and m not in group.lost]

    def has_quorum(self, group: Group) -> bool:
        return len(self.alive(group)) > len(group.members) // 2

    def unhurried(self) -> View:
        """The same, as if no chunkserver were busy with copies, to see whether there is a place at all."""
        return View(self.nodes, self.groups, per_node=1 << 30, on=self.on, led=self.led, attention=self.attention)

    def places(self, place: Place) -> Places:
        """Where replicas can go now."""
        found = self._places.get(place)
        if found is None:
            found = self._places[place] = Places()
            for node in self.nodes.values():
                if node.place == place and self._takes(node):
                    found.zones.setdefault(node.zone, []).append((self.load.get(node.id, 0), node.id))
            for ranked in found.zones.values():
                ranked.sort()
        return found

    def _has_room(self, number: int, size: int, replicas: int) -> bool:
        """For so many of `size` bytes, beside those on their way to it."""
        free = self.nodes[number].free
        return free is None or free >= size * (replicas + self.copying.get(number, 0))

    def _too_small(self, number: int, size: int, chunks: int) -> bool:
        """For one more replica of `size` bytes in so many chunks, by its free space and by what it has been given.
        Sizes are estimates: by the free space alone, a disk as large as a full one would not get its last replica."""
        node = self.nodes[number]
        if node.capacity is None or self._has_room(number, size, 1):
            return False
        held = size * node.chunks // chunks + size * self.copying.get(number, 0) if chunks else size * self.load[number]
        return node.capacity < held + size

    def target_for(self, group: Group, remaining: Iterable[int], *, below: int | None = None) -> int:
        """The node to get a new replica beside `remaining`; 0 when there is none. below: only nodes with fewer
        copysets.

        The copyset must reach its number of zones; a zone that is used already is taken only when the others suffice.
        Among the rest `Rank` decides. With `below`, for a move that need not be, only a node with room for the replica
        twice: a full member makes writes wait, and so does a learner. Therefore never one that is too small.
        """
        keep = [self.nodes[m] for m in remaining if m in self.nodes]
        used_zones = {node.zone for node in keep}
        used_servers = {node.server for node in keep if node.server}
        strict = group.zones - len(used_zones) >= group.replicas - len(keep)
        size = max((max(node.per_copyset, node.size_of(group)) for node in keep), default=0)
        least = min((node.size_of(group) for node in keep), default=0)
        tried = self.tried.get(group.key, {})
        learners = group.learners if below is None else ()

        def rank(node: Node) -> Rank:
            tight = not self._has_room(node.id, size, 1 if below is None else 2)
            return Rank(
                0 if node.id in learners else (tried.get(node.id, 0) + tight) // _DOUBTS_PER_TURN,
                node.zone in used_zones, node.server in used_servers, node.id not in learners,
                tried.get(node.id, 0) + tight, tight, self.load.get(node.id, 0), node.id,
            )  # fmt: skip

        best: Rank | None = None
        for zone, ranked in self.places(group.place).zones.items():
            if zone in used_zones and strict:
                continue
            for load, number in ranked:
                if below is not None and load >= below:
                    break
                if number in group.members or number in group.ghosts:
                    continue
                found = rank(self.nodes[number])
                if found.tight and (
                    below is not None or (found.blank and self._too_small(number, least, group.chunks))
                ):
                    continue
                if best is None or found < best:
                    best = found
                if not (found.server_used or learners or found.doubts):
                    break  # the best of its zone
        if best is None:
            return 0
        if best.blank and best.tight:  # one with room may only be busy
            busy = [self.nodes[n] for n in (self.copying.keys() & self.nodes.keys()) - {*group.members, *group.ghosts}]
            ranks = [rank(node) for node in busy if node.place == group.place and node.takes_replicas]
            if any(other < best and not other.tight and not (strict and other.zone_used) for other in ranks):
                return 0
        return best.node


class Rank(NamedTuple):
    """Of a node as the place of a new replica; the least is the best. blank: it is no learner, which would have most of
    the data. tight: it seems to lack the room. doubts: that, and each attempt in vain. load: copysets.
    turns: after a few doubts, a zone or server that is used already is better than no replica."""

    turns: int
    zone_used: bool
    server_used: bool
    blank: bool
    doubts: int
    tight: bool
    load: int
    node: int


@dataclass(slots=True)
class Places:
    """Nodes that can take a replica now, by zone: (copysets, node), the emptiest first."""

    zones: dict[str, list[tuple[int, int]]] = field(default_factory=dict)

    def move(self, node: Node, before: int, after: int, takes: bool) -> None:
        ranked = self.zones.setdefault(node.zone, [])
        at = bisect_left(ranked, (before, node.id))
        if at < len(ranked) and ranked[at] == (before, node.id):
            del ranked[at]
        if takes:
            insort(ranked, (after, node.id))

    def least(self) -> int | None:
        """The fewest copysets of a node that can take one more; None when there is none."""
        return min((ranked[0][0] for ranked in self.zones.values() if ranked), default=None)
