"""Combine the placement of all components into one layout. Both observation and planning use it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from curve_operator.components import chunkserver, metaserver
from curve_operator.model.observed import Observed
from curve_operator.model.placement import Layout, layout
from curve_operator.model.settings import Settings
from curve_operator.planning import zone_spread
from curve_operator.planning.metaserver_placement import with_metaservers


def place(settings: Settings, observed: Observed) -> Layout:
    """Return the desired placement of all daemons, taking the existing ones into account."""
    nodes, taken = observed.nodes, observed.taken
    etcd = _etcd_now(settings, observed.etcd_nodes())
    where = layout(settings, nodes, observed.existing("chunkserver"), etcd, observed.remembered("chunkserver"), taken)
    where = with_metaservers(where, settings, observed)
    frozen = bool(settings.paused or settings.problems)
    pool = chunkserver.pool_of(settings.storage)
    slots, left = zone_spread.grow(observed, where.slots, where.own_zones, pool, frozen=frozen)
    metaservers, meta_left = where.metaservers, None
    if settings.metaserver is not None:
        pool = metaserver.pool_of(settings.metaserver)
        metaservers, meta_left = zone_spread.grow(observed, metaservers, where.meta_zones, pool, frozen=frozen)
    return replace(where, slots=slots, metaservers=metaservers, spread=tuple(filter(None, (left, meta_left))))


def _etcd_now(settings: Settings, nodes: Mapping[str, str]) -> dict[int, str]:
    members = {index: settings.etcd_member(index) for index in range(settings.etcd.count)}
    return {index: nodes[name] for index, name in members.items() if name in nodes}
