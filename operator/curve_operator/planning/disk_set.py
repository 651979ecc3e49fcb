"""The inputs of a scale-in: the disks that should stay or go, and what the MDS knows about them.

A disk's daemon has a name in Kubernetes and an ID in the MDS. A *view* is the MDS's report on one ID. A *slot* is a
disk that the spec asks for.
"""

from collections.abc import Container, Sequence
from dataclasses import dataclass

from curve_operator.model.actions import CreatePool
from curve_operator.model.daemon_ids import DaemonIds, match_daemon_ids
from curve_operator.model.observed import ChunkserverView, ObservedCluster
from curve_operator.model.placement import ExistingDaemon, Slot


@dataclass(frozen=True)
class DiskSet:
    """The desired and removed disks of the chunkservers or the metaservers.

    Attributes:
        condition: The type of the condition that reports the removed disks.
        pools: The desired pools.
        missing_nodes: Nodes that the spec lists but that do not exist.
        drain_immediately: Daemons that the operator itself replaces, so that no grace period applies.
    """

    condition: str
    slots: Sequence[Slot]
    removed: Sequence[ExistingDaemon]
    pools: Sequence[CreatePool]
    missing_nodes: Sequence[str] = ()
    drain_immediately: Container[str] = ()

    @property
    def all(self) -> list[Slot | ExistingDaemon]:
        return [*self.slots, *self.removed]


class RegisteredDisks:
    """Finds the IDs and views of daemons by name.

    Attributes:
        views: The views of all IDs that the MDS has not retired.
        unmatched: The views that belong to no known daemon. A daemon whose ID is unknown may be any of them.
    """

    def __init__(self, observed: ObservedCluster) -> None:
        self._ids = match_daemon_ids(observed)
        self.views = {view.id: view for view in observed.mds.chunkservers}
        matched = {each for ids in self._ids.values() for each in (ids.id, *ids.replaces)}
        self.unmatched = [view for view in self.views.values() if view.id not in matched]

    def id_of(self, name: str) -> int:
        """Return a daemon's present ID, or 0 if it has not registered or its ID is unknown."""
        return self._ids.get(name, DaemonIds()).id

    def replaced_ids_of(self, name: str) -> tuple[int, ...]:
        """Return the IDs that a daemon had before its disk was exchanged for an empty one, until they are retired."""
        return self._ids.get(name, DaemonIds()).replaces

    def view_of(self, name: str) -> ChunkserverView | None:
        return self.views.get(self.id_of(name))
