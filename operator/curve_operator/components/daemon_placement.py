"""Combine the placement of all components into one layout. Both observation and planning use it.

A *slot* is one disk with its daemon. If a pool has fewer nodes than it needs zones, the disks of one node get
*simulated* zones. Once there are enough nodes, `own_zones` and `meta_zones` give the real zone of each node.
"""

from collections.abc import Mapping
from dataclasses import replace

from curve_operator.components import chunkserver, metaserver
from curve_operator.model.observed import ObservedCluster
from curve_operator.model.placement import ClusterLayout, Slot
from curve_operator.model.settings import ClusterSettings
from curve_operator.planning import zone_spread
from curve_operator.planning.chunkserver_placement import compute_layout
from curve_operator.planning.metaserver_placement import with_metaservers


def place_daemons(settings: ClusterSettings, observed: ObservedCluster) -> ClusterLayout:
    """Return the desired placement of all daemons, taking the existing ones into account."""
    nodes = observed.nodes
    # These (node, path) pairs belong to another cluster.
    taken = observed.path_conflicts
    etcd = _initial_etcd_nodes(settings, observed.etcd_nodes())
    # The status remembers the chunkservers whose StatefulSets were deleted.
    layout = compute_layout(
        settings, nodes, observed.existing("chunkserver"), etcd, observed.recorded_in_status("chunkserver"), taken
    )
    layout = with_metaservers(layout, settings, observed)
    # While this is set, no disk changes its zone.
    frozen = bool(settings.paused or settings.problems or layout.problems)
    slots: tuple[Slot, ...] = ()
    remaining_work = []
    # Each replicated pool takes its next step from simulated zones to real ones (see `planning.zone_spread`).
    for pool in chunkserver.pools_of(settings.storage):
        placed, work = zone_spread.advance_spread(
            observed, layout.slots_in(pool.name), layout.own_zones[pool.name], pool, frozen=frozen
        )
        slots += placed
        remaining_work.append(work)
    # The disks of local pools have no zones to spread over, and are added unchanged.
    replicated = {slot.name for slot in slots}
    slots += tuple(slot for slot in layout.slots if slot.name not in replicated)
    metaservers = layout.metaservers
    meta_left = None
    if settings.metaserver is not None:
        pool = metaserver.pool_of(settings.metaserver)
        metaservers, meta_left = zone_spread.advance_spread(
            observed, metaservers, layout.meta_zones, pool, frozen=frozen
        )
    # `spread` describes the remaining work of each pool that is still moving to real zones.
    return replace(
        layout, slots=slots, metaservers=metaservers, spread=tuple(filter(None, (*remaining_work, meta_left)))
    )


def _initial_etcd_nodes(settings: ClusterSettings, nodes: Mapping[str, str]) -> dict[int, str]:
    """Return the node of each initial etcd member that exists, by its index. `nodes` is keyed by member name."""
    members = {index: settings.etcd_member(index) for index in range(settings.etcd.count)}
    return {index: nodes[name] for index, name in members.items() if name in nodes}
