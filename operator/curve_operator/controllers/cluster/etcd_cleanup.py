"""Plan the cleanup after former etcd members: first their StatefulSets, then their data.

A *former* member has been removed from etcd, but still has data: on a PVC, or in a directory of its node, which a
*wipe Job* erases. `membership` is the member list as this reconcile has computed it, and may not be stored yet.
"""

from curve_kube.objects.storage import PersistentVolumeClaim
from curve_kube.objects.workloads import Job, StatefulSet
from curve_operator import names
from curve_operator.components import etcd
from curve_operator.controllers.cluster.deletion import wipe_job
from curve_operator.etcd import member_list
from curve_operator.etcd.member_list import MemberList
from curve_operator.model.actions import Apply, Delete, Plan, Scale
from curve_operator.model.observed import ObservedCluster, component_of
from curve_operator.model.settings import ClusterSettings

WIPE_RETRY_SECONDS = 3600
"""Seconds after which a failed wipe Job is deleted, so that the next reconcile recreates it."""


def plan_etcd_cleanup(settings: ClusterSettings, observed: ObservedCluster, membership: MemberList, plan: Plan) -> None:
    """Plan the next step in removing the StatefulSet and the data of each former etcd member.

    A member is cleaned up only after the member list in the ConfigMap also records it as former, because later
    reconciles rely on that list. Its data is deleted only while etcd has all its members and holds this cluster's
    metadata. Until then the data may be the last copy.
    """
    stored_former = {each.name for each in (member_list.load_stored(settings, observed) or MemberList()).former}
    ready = {node.name for node in observed.nodes if node.ready}
    complete = len(membership.voters) >= settings.etcd.count and all(
        one.name in observed.etcd.statuses for one in membership.voters
    )
    # An MDS that reports pools shows that etcd has the cluster's metadata, and has not started empty.
    may_delete_data = complete and bool(observed.mds.pools)
    for each in membership.former:
        if each.name not in stored_former:
            continue
        reason = f"{each.name} is no longer an etcd member"
        job = member_list.wipe_job_name(each.name)
        workload = observed.get(StatefulSet, each.name)
        if workload is not None and workload.spec.replicas != 0:
            plan.add(Scale(each.name, 0, reason))
        elif observed.pods_of(each.name):
            # The pod has not stopped, probably because its node has failed. Keep its StatefulSet, because Kubernetes
            # cannot compute a PodDisruptionBudget that selects a pod whose controller is gone.
            continue
        elif workload is not None:
            plan.add(Delete(StatefulSet, each.name, reason))
        # `kept` marks data that the present members may not have, as when etcd was recreated with new members. It stays
        # until the whole cluster is wiped.
        elif each.kept or not may_delete_data:
            continue
        # A member without a node has its data on a PVC.
        elif not each.node:
            plan.add(Delete(PersistentVolumeClaim, names.data_claim(each.name), reason))
        elif each.node in ready and observed.get(Job, job) is None:
            places = [(etcd.WIPE_OPTION, member_list.directory(settings, each.name))]
            manifest = wipe_job(settings, observed, each.node, places, job)
            manifest["spec"]["ttlSecondsAfterFinished"] = WIPE_RETRY_SECONDS
            plan.add(Apply(manifest, reason))
    # A finished Job is the record that a directory was wiped, so it stays until its member has left the list.
    needed = {member_list.wipe_job_name(name) for name in (*stored_former, *(each.name for each in membership.former))}
    for item in observed.objects.of_kind(Job):
        ours = component_of(item) == "wipe" and item.name.startswith(f"{settings.etcd_service}-")
        if ours and item.name not in needed:
            plan.add(Delete(Job, item.name, "the former etcd member's directory has been wiped"))
