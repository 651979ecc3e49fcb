"""Place metaservers on the chunkservers' nodes, or on the nodes that the spec lists.

An existing metaserver stays where it is, unless there are too many, or it shares a node although there are enough
nodes.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from curve_operator import names
from curve_operator.model.daemon_ids import recorded
from curve_operator.model.observed import Observed
from curve_operator.model.placement import Layout, Node, Slot, zones_of
from curve_operator.model.settings import DiskRequest, MetaserverSettings, NodeRequest, Settings


class _Place(NamedTuple):
    """A node on which a metaserver can run, with the zone and server that it would report to the MDS."""

    node: str
    zone: str
    server: str


def with_metaservers(where: Layout, settings: Settings, observed: Observed) -> Layout:
    """Return the layout with the metaservers added."""
    wanted, existing, known = settings.metaserver, observed.existing("metaserver"), observed.nodes_by_name
    if wanted is None:
        return replace(where, metaservers_removed=tuple(existing))
    places = _named(wanted, known) if wanted.nodes else _beside(where)
    allowed = set(wanted.nodes) or {place.node for place in places}
    own = {place.node: place.zone for place in places if place.server == place.node}
    released = set(observed.status.get("metaserversReleased") or ())
    held = [slot for slot in _held(observed) if slot.node in allowed and slot.name not in released]
    selector = wanted.pods.node_selector.items()
    places = [place for place in places if place.node in known and selector <= known[place.node].labels.items()]
    nodes = {slot.node for slot in held} | {place.node for place in places}
    enough = len(nodes) >= wanted.replicas and len({own[node] for node in nodes & own.keys()}) >= wanted.zones
    first = {slot.node: slot for slot in reversed(held)}
    apart = [slot for slot in held if slot is first[slot.node] or not enough]
    slots = _at_most(wanted.count, apart, own)
    while len(slots) < wanted.count and (place := _next(places, slots, wanted, known, own)):
        used = released | {slot.name for slot in (*held, *slots)}
        paths = (f"{wanted.directory}/meta{index}" for index in itertools.count())
        path = next(each for each in paths if names.metaserver_name(settings.name, place.node, each) not in used)
        if (place.node, path) in observed.taken:
            places = [other for other in places if other.node != place.node]
            continue
        name = names.metaserver_name(settings.name, place.node, path)
        slots.append(Slot(name, place.node, DiskRequest(path, device=False), place.zone, place.server))
    crowded = [node for node, count in sorted(Counter(slot.node for slot in slots).items()) if count > 1]
    notes = [f"several metaservers share node {node}: file systems may be lost with it" for node in crowded]
    kept = {slot.name for slot in slots}
    return replace(
        where,
        metaservers=tuple(sorted(slots, key=lambda slot: (slot.node, slot.disk.path))),
        metaservers_removed=tuple(item for item in existing if item.name not in kept),
        meta_zones=own,
        crowding=frozenset({slot.name for slot in held if slot not in apart} & {item.name for item in existing}),
        missing_nodes=tuple(dict.fromkeys((*where.missing_nodes, *(n for n in wanted.nodes if n not in known)))),
        notes=(*where.notes, *notes),
    )


def _beside(where: Layout) -> list[_Place]:
    own = where.own_zones
    found = (
        _Place(slot.node, own[slot.node], slot.node) if slot.node in own else _Place(slot.node, slot.zone, slot.server)
        for slot in where.slots
    )
    return list(dict.fromkeys(found))


def _held(observed: Observed) -> list[Slot]:
    """Return the existing metaservers, including those whose StatefulSet was deleted, best ones to keep first."""
    known, before = observed.nodes_by_name, recorded(observed)
    remembered = [item for item in observed.remembered("metaserver") if item.node in known]
    joins = {item.name: item.joins for item in remembered}

    def rank(slot: Slot) -> tuple[bool, bool, str, str, str]:
        metadata = (observed.get("StatefulSet", slot.name) or {}).get("metadata") or {}
        drained = (metadata.get("annotations") or {}).get(names.ANNOTATION_DRAINED)
        leaves = bool(drained if metadata else before[slot.name].get("removedAt"))
        away = slot.node not in known or not known[slot.node].ready
        return leaves, away, metadata.get("creationTimestamp", ""), slot.node, slot.disk.path

    found = []
    for item in {item.name: item for item in (*remembered, *observed.existing("metaserver"))}.values():
        slot = Slot(item.name, item.node, DiskRequest(item.path, device=False), item.zone, item.server or item.node)
        found.append(replace(slot, joins=item.joins or joins.get(item.name, "")) if slot.pretended else slot)
    return sorted(found, key=rank)


def _zone(slot: Slot, own: Mapping[str, str]) -> str:
    """Return the zone that the slot will have once replicas are spread over real zones."""
    return (slot.joins or own.get(slot.node, slot.zone)) if slot.pretended else slot.zone


def _at_most(count: int, slots: Sequence[Slot], own: Mapping[str, str]) -> list[Slot]:
    """Return up to `count` slots, preferring earlier ones but covering as many zones as possible."""
    seen: Counter[str] = Counter()
    turns = {}
    for slot in slots:
        turns[slot.name] = seen[_zone(slot, own)]
        seen[_zone(slot, own)] += 1
    return sorted(slots, key=lambda slot: turns[slot.name])[:count]


def _named(wanted: MetaserverSettings, known: Mapping[str, Node]) -> list[_Place]:
    """Return the locations on the nodes that the spec lists.

    If there are fewer nodes than zones, the zones are simulated. A listed node that does not exist still counts, and
    the operator waits for it.
    """
    if len(wanted.nodes) < wanted.zones:
        spread = zip(itertools.cycle(wanted.nodes), (f"zone{number + 1}" for number in range(wanted.zones)))
        return [_Place(node, zone, f"{node}-{zone}") for node, zone in spread]
    zones, _ = zones_of([NodeRequest(node, "", ()) for node in wanted.nodes], known, wanted.zones)
    return [_Place(node, zones.get(node, node), node) for node in wanted.nodes]


def _next(
    places: Sequence[_Place],
    slots: Sequence[Slot],
    wanted: MetaserverSettings,
    known: Mapping[str, Node],
    own: Mapping[str, str],
) -> _Place | None:
    """Return the location for one more metaserver, in the zone and on the node that have the fewest.

    A server gets a second metaserver only if the pool has more replicas than zones.
    """
    zones, nodes = Counter(_zone(slot, own) for slot in slots), Counter(slot.node for slot in slots)
    servers = {slot.server for slot in slots}
    free = [place for place in places if place.server not in servers and not nodes[place.server]]
    if not free and len(slots) < wanted.replicas and len(zones) >= wanted.zones:
        free = [_Place(slot.node, slot.zone, slot.server) for slot in slots if slot.node in {p.node for p in places}]
    return min(free, key=lambda at: (zones[at.zone], nodes[at.node], not known[at.node].ready), default=None)
