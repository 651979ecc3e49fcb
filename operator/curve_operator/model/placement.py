"""The records that say where a cluster's daemons run, and where they should run.

Each reconcile computes a `ClusterLayout` from the spec, the nodes and the daemons that exist. It has a *slot* for each
wanted disk, and the operator then creates a StatefulSet for each slot.

The daemon of a slot registers with the MDS under a zone and a *server* name. The MDS puts the replicas of each piece of
data into different zones, and allows a server in only one zone. A disk of the node n1 has, for example:

    Zone    Server     Kind of zone
    rack1   n1         real: from the spec or the node's label, or else the node's name
    zone2   n1-zone2   simulated: the pool has fewer nodes than it needs zones, so each node's disks are divided up

`planning.pool_zones` chooses these for a new disk. The disk keeps them, until the cluster has enough nodes and
`planning.zone_spread` moves it from its simulated zone to the real one, its `target_zone`.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, NamedTuple

import msgspec

from curve_kube.objects.core import Taint
from curve_kube.objects.scheduling import Toleration, find_untolerated
from curve_operator.model.replacement import is_marked_compromised
from curve_operator.model.settings import DiskRequest
from curve_storage.model.pool_names import DEFAULT_POOL, is_local_pool

ZONE_LABEL = "topology.kubernetes.io/zone"
OS_LABEL = "kubernetes.io/os"


@dataclass(frozen=True)
class Node:
    """The properties of a Kubernetes node that the operator needs. `ready_since` is None if unknown or not ready."""

    name: str
    labels: Mapping[str, str]
    taints: tuple[Taint, ...] = ()
    unschedulable: bool = False
    ready: bool = True
    ready_since: datetime | None = None
    kernel: str = ""
    allocatable: Mapping[str, str] = field(default_factory=dict)

    @property
    def is_compromised(self) -> bool:
        """Whether the node is labeled or tainted as compromised."""
        return is_marked_compromised(self.labels, self.taints)

    @property
    def is_linux(self) -> bool:
        """Whether Curve's pods can run on the node's operating system."""
        return self.labels.get(OS_LABEL, "linux") == "linux"


class FailureDomain(NamedTuple):
    """The zone and the server name under which a daemon registers with the MDS."""

    zone: str
    server: str


@dataclass(frozen=True)
class Slot:
    """One disk and the chunkserver or metaserver that should run on it.

    If a pool has fewer nodes than it needs zones, the disks of one node are assigned to simulated zones.

    Attributes:
        node: The node with the disk, or "" if the disk is a PVC.
        zone: The zone of its failure domain.
        server: The server name of its failure domain. It differs from `node` if the zone is simulated.
        target_zone: The real zone to which it is moving, if any; see `planning.zone_spread`.
    """

    name: str
    node: str
    disk: DiskRequest
    zone: str
    server: str
    target_zone: str = ""

    @property
    def is_local(self) -> bool:
        """Whether the disk is in a local pool."""
        return is_local_pool(self.disk.pool)

    @property
    def has_simulated_zone(self) -> bool:
        """Whether the disk is in a made-up zone, which is needed when the cluster has fewer nodes than zones."""
        return bool(self.node) and self.server != self.node

    @property
    def reported_domain(self) -> FailureDomain:
        """The zone and server that the daemon reports to the MDS."""
        if self.target_zone:
            return FailureDomain(zone=self.target_zone, server=self.node)
        return FailureDomain(zone=self.zone, server=self.server)


@dataclass(frozen=True)
class ExistingDaemon:
    """A chunkserver or metaserver that already exists.

    Only `planning.zone_spread` changes its zone and server. `node` is "" if the data is on a PVC, whose name is then in
    `path`.
    """

    name: str
    node: str
    path: str
    zone: str
    server: str = ""
    target_zone: str = ""
    pool: str = DEFAULT_POOL

    @property
    def is_local(self) -> bool:
        """Whether the disk is in a local pool."""
        return is_local_pool(self.pool)

    @property
    def location(self) -> str:
        """Where the daemon's data is, for messages."""
        return f"{self.path} on {self.node}" if self.node else f"PersistentVolumeClaim {self.path}"


class SpreadProgress(NamedTuple):
    """Work that remains until replicas are on separate nodes, as the reason and message of a condition."""

    reason: str
    text: str


@dataclass(frozen=True)
class ClusterLayout:
    """The desired placement of a cluster's daemons.

    Attributes:
        slots: The desired chunkservers.
        removed: Existing chunkservers that are no longer in the spec.
        etcd_nodes: The nodes of the initial etcd members.
        missing_nodes: Nodes that the spec lists but that do not exist.
        notes: Informational messages for the cluster's status.
        own_zones: For each block pool, the real zone of each of its nodes, if it has enough nodes. Disks in simulated
            zones are moved there.
        meta_zones: The same for metaserver nodes.
        crowding: Metaservers that are being removed because their node has another one.
        etcd_candidates: The nodes on which etcd members should run.
        problems: Changes of the spec that existing daemons cannot follow.
        spread: The work that remains in moving disks from simulated zones to real ones.
        metaservers: The desired metaservers. `planning.metaserver_placement` adds all that concerns metaservers.
    """

    slots: tuple[Slot, ...]
    removed: tuple[ExistingDaemon, ...]
    etcd_nodes: tuple[str, ...]
    missing_nodes: tuple[str, ...]
    notes: tuple[str, ...]
    metaservers: tuple[Slot, ...] = ()
    metaservers_removed: tuple[ExistingDaemon, ...] = ()
    own_zones: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    meta_zones: Mapping[str, str] = field(default_factory=dict)
    crowding: frozenset[str] = frozenset()
    spread: tuple[SpreadProgress, ...] = ()
    etcd_candidates: tuple[str, ...] = ()
    problems: tuple[str, ...] = ()

    def slots_in(self, pool: str) -> list[Slot]:
        """Return the desired chunkservers of a pool."""
        return [slot for slot in self.slots if slot.disk.pool == pool]


def admits_pod(node: Node, tolerations: Sequence[Mapping[str, Any]]) -> bool:
    """Return whether a node may get a pod with these tolerations. A compromised node gets none."""
    typed = msgspec.convert(tolerations, tuple[Toleration, ...]) if node.taints else ()
    return not node.is_compromised and find_untolerated(node.taints, typed) is None
