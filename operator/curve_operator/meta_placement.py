"""Where the metaservers stand: beside chunkservers, or on the nodes that are named. One that is there stays. Pure."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Container, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from curve_operator import names
from curve_operator.placement import Existing, Layout, Node, Slot, zones_of
from curve_operator.settings import DiskRequest, MetaserverSettings, NodeRequest, Settings


class _Place(NamedTuple):
    node: str
    zone: str
    server: str


def with_metaservers(
    where: Layout,
    settings: Settings,
    nodes: Sequence[Node],
    existing: Sequence[Existing],
    remembered: Sequence[Existing] = (),
    taken: Container[tuple[str, str]] = (),
) -> Layout:
    """`where` completed. existing, remembered, taken: as for `placement.layout`, of metaservers."""
    wanted = settings.metaserver
    if wanted is None:
        return replace(where, metaservers_removed=tuple(existing))
    known = {node.name: node for node in nodes}
    if wanted.nodes:
        places = _named(wanted, known)
    else:
        places = list(dict.fromkeys(_Place(slot.node, slot.zone, slot.server) for slot in where.slots))
    allowed = set(wanted.nodes) or {place.node for place in places}
    held = {item.name: item for item in (*(each for each in remembered if each.node in known), *existing)}
    slots = [
        Slot(item.name, item.node, DiskRequest(item.path, device=False), item.zone, item.server or item.node)
        for item in sorted(held.values(), key=lambda item: (item.node, item.path))
        if item.node in allowed
    ]
    selector = wanted.pods.node_selector.items()
    places = [place for place in places if place.node in known and selector <= known[place.node].labels.items()]
    while len(slots) < wanted.count and (place := _next(places, slots, wanted, known)):
        used = {slot.disk.path for slot in slots if slot.node == place.node}
        path = next(each for index in itertools.count() if (each := f"{wanted.directory}/meta{index}") not in used)
        if (place.node, path) in taken:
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
        missing_nodes=tuple(dict.fromkeys((*where.missing_nodes, *(n for n in wanted.nodes if n not in known)))),
        notes=(*where.notes, *notes),
    )


def _named(wanted: MetaserverSettings, known: Mapping[str, Node]) -> list[_Place]:
    """Too few nodes share the zones. One that is named and missing is waited for: it is not one too few."""
    if len(wanted.nodes) < wanted.zones:
        spread = zip(itertools.cycle(wanted.nodes), (f"zone{number + 1}" for number in range(wanted.zones)))
        return [_Place(node, zone, f"{node}-{zone}") for node, zone in spread]
    zones, _ = zones_of([NodeRequest(node, "", ()) for node in wanted.nodes], known, wanted.zones)
    return [_Place(node, zones.get(node, node), node) for node in wanted.nodes]


def _next(
    places: Sequence[_Place], slots: Sequence[Slot], wanted: MetaserverSettings, known: Mapping[str, Node]
) -> _Place | None:
    """In the zone and on the node that have the fewest. A server gets a second one only for a pool that allows it."""
    zones, nodes = Counter(slot.zone for slot in slots), Counter(slot.node for slot in slots)
    servers = {slot.server for slot in slots}
    free = [place for place in places if place.server not in servers and not nodes[place.server]]
    if not free and len(slots) < wanted.replicas and len(zones) >= wanted.zones:
        free = [_Place(slot.node, slot.zone, slot.server) for slot in slots if slot.node in {p.node for p in places}]
    return min(free, key=lambda at: (zones[at.zone], nodes[at.node], not known[at.node].ready), default=None)
