"""List the metaservers that already have data on nodes, in the order in which they should be kept.

There are two sources: the StatefulSets, and the resource's status, which also remembers a metaserver whose StatefulSet
someone has deleted. Where both describe a metaserver, the StatefulSet wins, with the exception that `_to_slot` makes.
"""

from dataclasses import replace
from typing import NamedTuple

from curve_kube.objects.workloads import StatefulSet
from curve_operator import names
from curve_operator.model.daemon_ids import status_entries
from curve_operator.model.observed import ObservedCluster
from curve_operator.model.placement import ExistingDaemon, Slot
from curve_operator.model.settings import DiskRequest


class _Rank(NamedTuple):
    """Sorts first the metaservers that are not being removed, then those on ready nodes, and then the oldest."""

    is_leaving: bool
    is_node_down: bool
    created: str
    node: str
    path: str


def list_existing(observed: ObservedCluster) -> list[Slot]:
    """Return a slot, which is a metaserver with its directory, for each existing metaserver. The best come first."""
    nodes = observed.nodes_by_name
    from_status = {item.name: item for item in observed.recorded_in_status("metaserver") if item.node in nodes}
    from_stateful_sets = {item.name: item for item in observed.existing("metaserver")}
    entries = status_entries(observed)

    def rank(slot: Slot) -> _Rank:
        if workload := observed.get(StatefulSet, slot.name):
            # The operator sets this annotation when it drains a daemon.
            is_leaving = bool(workload.metadata.annotations.get(names.ANNOTATION_DRAINED))
            created = workload.metadata.creation_timestamp
        else:
            is_leaving = bool(entries[slot.name].removed_at)
            created = ""
        is_node_down = slot.node not in nodes or not nodes[slot.node].ready
        return _Rank(is_leaving, is_node_down, created, slot.node, slot.disk.path)

    slots = [_to_slot(item, from_status.get(name)) for name, item in (from_status | from_stateful_sets).items()]
    return sorted(slots, key=rank)


def directory_disk(path: str) -> DiskRequest:
    """Return the disk of a metaserver that stores its data in this directory of its node."""
    return DiskRequest(path, device=False, pool=names.META_POOL)


def _to_slot(item: ExistingDaemon, in_status: ExistingDaemon | None) -> Slot:
    slot = Slot(item.name, item.node, directory_disk(item.path), item.zone, item.server or item.node)
    if not slot.has_simulated_zone:
        return slot
    # A metaserver in a made-up zone may be moving to a real one, its `target_zone`. The move continues if either
    # source records it.
    return replace(slot, target_zone=item.target_zone or (in_status.target_zone if in_status else ""))
