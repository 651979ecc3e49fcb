"""Find the reasons why the drain of a disk that was removed from the spec must not start.

A drain ends with the retirement of the disk's ID, which cannot be undone, so none starts in doubt.

A *slot* is a disk that the spec asks for, and a *view* is the MDS's report on a disk. A *local* pool has one replica
and lies on one node. Its data can move only to another disk of that node, and only while the disk itself works.
"""

from curve_operator.model.observed import ChunkserverView, MdsView
from curve_operator.model.placement import ExistingDaemon, Slot
from curve_operator.planning.disk_set import DiskSet, RegisteredDisks
from curve_operator.planning.pool_shortage import RemainingDisk, find_local_obstacle, find_shortage
from curve_storage.model.pool_names import is_local_pool
from curve_storage.untrusted import shell_word


class DrainBlockers:
    """Checks the removed disks of one component.

    Attributes:
        shortages: For each pool with a removed disk, why its other disks cannot take over the replicas, or "".
    """

    def __init__(self, mds: MdsView, disks: DiskSet, registered: RegisteredDisks) -> None:
        self._mds = mds
        self._disks = disks
        self._registered = registered
        self.shortages = {pool: self._find_shortage(pool) for pool in {disk.pool for disk in disks.removed}}

    def find(self, disk: ExistingDaemon, view: ChunkserverView) -> str:
        """Return why a disk's drain must not start, or "" if it may. The order only decides which reason is shown."""
        # A disk that is offline and has no replicas contributes nothing to its pool.
        if not view.online and not view.copysets:
            return ""
        shortage = self.shortages[disk.pool]
        # This comes first because the next message would mislead: a local disk cannot be drained once it is offline.
        if disk.is_local and shortage:
            return shortage
        if view.online and view.missed_heartbeats:
            return "the daemon has missed heartbeats, and will be drained when it recovers or is declared offline"
        return self._find_renamed_disk(disk) or self._find_misspelled_node() or shortage

    def is_obsolete(self, pool_name: str) -> bool:
        """Return whether a pool exists although it is empty and no longer in the spec."""
        pool = self._mds.pool(pool_name)
        is_empty = pool is not None and not pool.volumes and not pool.allocated
        return is_empty and all(each.name != pool_name for each in self._disks.pools)

    def _find_renamed_disk(self, disk: ExistingDaemon) -> str:
        """Report a new disk on the same node that has not registered. It may be this very disk under another path."""
        # A disk without a node is a PVC, which has no path.
        if not disk.node:
            return ""
        for slot in self._disks.slots:
            if slot.node == disk.node and slot.is_local == disk.is_local and not self._registered.id_of(slot.name):
                return (
                    f"{slot.disk.path} on that node must start first. If that is the same disk by another name, "
                    f"restore the old name, or hand the disk over: kubectl delete sts,cm {shell_word(disk.name)}"
                )
        return ""

    def _find_misspelled_node(self) -> str:
        """Report a node in the spec that does not exist. A typo in its name looks like the removal of its disks."""
        # A missing node that has a daemon did exist once, so its name is no typo.
        nodes_with_daemons = {each.node for each in self._disks.all}
        for node in self._disks.missing_nodes:
            if node not in nodes_with_daemons:
                return f"spec names the node {node}, which does not exist: correct that first"
        return ""

    def _find_shortage(self, pool_name: str) -> str:
        """Return why a pool's remaining disks cannot hold all replicas as safely as now, or "" if they can."""
        if (pool := self._mds.pool(pool_name)) is None:
            return ""
        desired = next((each for each in self._disks.pools if each.name == pool_name), None)
        if is_local_pool(pool_name):
            # An obsolete local pool is deleted, so nothing has to move.
            if self.is_obsolete(pool_name):
                return ""
            if obstacle := find_local_obstacle(pool, self._registered.views.values(), is_desired=desired is not None):
                return obstacle
        slots = [slot for slot in self._disks.slots if slot.disk.pool == pool_name]
        remaining = [
            # A PVC has no node, and counts as a node of its own.
            RemainingDisk(slot.node or slot.name, view)
            for slot in slots
            if (view := self._registered.view_of(slot.name)) and view.accepts_replicas
        ]
        removed = [disk for disk in self._disks.removed if disk.pool == pool_name]
        members: list[Slot | ExistingDaemon] = [*slots, *removed]
        # The pool need not keep more nodes than its registered disks have now.
        nodes_now = len({each.node or each.name for each in members if self._registered.id_of(each.name)})
        return find_shortage(pool, desired, remaining, nodes_now=nodes_now)
