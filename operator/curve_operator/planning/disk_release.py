"""Decide when a disk that was removed from the spec is *released*, which means that its StatefulSet is deleted.

The MDS knows a disk by an ID. Once the disk has been drained, the MDS *retires* that ID and never accepts it again. An
ID that is not retired, and that the operator cannot link to any daemon, is *unmatched*.

A disk is released when both of these are true:

1. The MDS has no replicas on it: either its ID is retired, or it has no ID at all.
2. Its StatefulSet is not needed as the record of another ID's drain.

For example, the disk with ID 4 is retired. Someone wipes it, and its daemon registers again as ID 9, which is unmatched
at first. The StatefulSet must then stay, because ID 9 may already have received replicas.
"""

from collections.abc import Container

from curve_kube.objects.core import ConfigMap
from curve_kube.objects.storage import PersistentVolumeClaim
from curve_kube.objects.workloads import StatefulSet
from curve_operator import names
from curve_operator.model.actions import Delete, Plan
from curve_operator.model.observed import ObservedCluster, ready_replicas
from curve_operator.model.placement import ExistingDaemon
from curve_operator.planning.disk_set import RegisteredDisks


def plan_release(
    observed: ObservedCluster, registered: RegisteredDisks, disk: ExistingDaemon, own_drains: Container[int], plan: Plan
) -> bool:
    """Plan the release of a removed disk if that is safe, and return whether it is.

    `own_drains` has the IDs whose drains the operator has started, and recorded on the disk's StatefulSet.
    """
    workload = observed.get(StatefulSet, disk.name)
    assert workload is not None
    if _is_needed_for_a_drain(registered, disk, own_drains):
        return False
    daemon_id = registered.id_of(disk.name)
    is_retired = daemon_id in observed.mds.retired
    if is_retired and not _may_have_registered_again(registered, disk):
        why = f"the MDS has retired daemon ID {daemon_id}"
    elif _has_no_id(registered, workload):
        why = "the daemon is not running and every ID in the MDS belongs to another daemon"
    else:
        return False
    # Only retirement proves that a PVC has no data that is needed. The data on a node's disk is never deleted.
    if workload.spec.volume_claim_templates:
        if is_retired:
            # Kubernetes keeps the PVC until the pod is gone.
            plan.add(Delete(PersistentVolumeClaim, names.data_claim(disk.name), why))
        else:
            why += ". The PVC is kept: delete it if it holds no data"
    if observed.get(ConfigMap, disk.name):
        plan.add(Delete(ConfigMap, disk.name, why))
    # Delete the StatefulSet last, because it is how the next reconcile finds unfinished work.
    plan.add(Delete(StatefulSet, disk.name, why))
    plan.removal_messages[disk.name] = f"released because {why}"
    plan.released.add(disk.name)
    return True


def _is_needed_for_a_drain(registered: RegisteredDisks, disk: ExistingDaemon, own_drains: Container[int]) -> bool:
    """Return whether a drain depends on the disk's StatefulSet, in whose annotation the operator records drains."""
    # The daemon had another disk before this one, and that must still be drained.
    if registered.replaced_ids_of(disk.name):
        return True
    # Without the annotation, the operator could not cancel a drain that it has started.
    return any(view.draining and view.id in own_drains for view in registered.views.values())


def _may_have_registered_again(registered: RegisteredDisks, disk: ExistingDaemon) -> bool:
    """Return whether an unmatched ID may be the new ID of a retired disk. It would be higher, and in the same zone."""
    retired_id = registered.id_of(disk.name)
    # A disk that is moving from one zone to another may register in either.
    possible_zones = (disk.zone, disk.target_zone)
    return any(view.id > retired_id and view.zone in possible_zones for view in registered.unmatched)


def _has_no_id(registered: RegisteredDisks, workload: StatefulSet) -> bool:
    """Return whether a daemon certainly has no ID in the MDS, as opposed to one that the operator does not know."""
    if registered.id_of(workload.name):
        return False
    # Any unmatched ID could be its own, and a pod is ready only after it has registered.
    return not registered.unmatched and not ready_replicas(workload)
